"""Tests a task's environment variables, and how expressions in its `config` are filled in."""

from pathlib import Path

import pytest

from nodestate.agents.host.launch import plan_launch
from tests.agents.assigned import assigned, given_devices
from tests.agents.hosts import NODE, script

ENV = {"KEY": "v", "N": "12", "a.b": "dot", "LIST": '["x", 2]', "RAW": "${N + 1}%%{"}
AS_IN_NOMAD = {
    "$${UNSET:-d} %%{code} $$ %% $": "${UNSET:-d} %{code} $$ %% $",
    '${env["KEY"]} ${env.KEY} ${ KEY } ${env["a.b"]} ${a["b"]}': "v v v dot dot",
    '${node.attr.kernel.name} ${attr["kernel"].name}': "linux linux",
    '${N + 1} ${N > 3 ? "a}" : "b"} ${int(N / 5)} ${N == "12"}': "13 a} 2 true",
    '${upper("<${env["KEY"]}>")} "\\n" ${hasindex(env, "no")}': '<V> "\\n" false',
    "${jsonencode({a = {b = KEY}})}": '{"a":{"b":"v"}}',
    '%{ if KEY == "v" }"y"\\%{ else }n%{ endif }\n$': '"y"\\\n$',
    "%{ for x in jsondecode(LIST) }${x},%{ endfor }": "x,2,",
    "a ${~ KEY ~} b": "avb",
    '${RAW} ${env["RAW"]}': "${N + 1}%%{ ${N + 1}%%{",
}
"""Each was compared with what the agent of Nomad 1.6.3 makes of it."""


def launch(task, resources=None):
    one = assigned(group={"Tasks": [task]}, AllocatedResources=resources)
    return plan_launch(one, one.group.tasks[0], NODE, Path("/a"))


def filled(text):
    return launch(script(text, Env=ENV))["command"][-1]


@pytest.mark.parametrize(("text", "result"), AS_IN_NOMAD.items())
def test_config_strings_are_evaluated_as_templates(text, result):
    assert filled(text) == result


@pytest.mark.parametrize(
    "text",
    [
        "${meta.nosuch} ${1} ${10} ${env} ${var.x} ${upper(nosuch)} ${md5(KEY)}",
        '${KEY:-d} ${#KEY} ${KEY%.*} ${KEY[@]} ${KEY[*]} ${1+"$@"} ${!KEY} ${}',
        "f() { echo ${KEY#a}\n}; g() { echo ${KEY//a/b}\n}",
        '%{http_code} %{ if } ${{ a }} ${ ${"',
    ],
)
def test_an_invalid_expression_stays_literal_and_the_others_are_interpolated(text):
    assert filled("${X:-${KEY}} ${N + 1} " + text) == "${X:-v} 13 " + text


def test_one_expression_may_supply_the_whole_args_list():
    config = {"command": "c", "args": "${jsondecode(LIST)}"}

    assert launch(script("", Env=ENV, Config=config))["command"] == ["c", "x", "2"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "%{ for x in [1,2,3,4,5,6,7,8,9] }" * 12 + "%{ endfor }" * 12,
        "${" + "(" * 5000 + "}",
        "${a b}" * 50_000,
        '${"\\"' * 50_000,
    ],
    ids=["loops", "nesting", "many", "quotes"],
)
def test_too_costly_an_expression_in_a_config_stays_literal(text):
    assert filled(text + "${KEY}") == text + "v"


def test_nested_variable_interpolation_has_a_size_limit():
    env = {f"V{number}": "${NOMAD_META_a}" * 10 for number in range(100)}

    planned = launch(script("${V0}" * 100, Meta={"a": "x" * 50_000}, Env=env))

    assert sum(map(len, planned["environment"].values())) < 10 << 20
    assert len(planned["command"][-1]) < 10 << 20


def test_assigned_gpus_override_the_jobs_visible_devices_variables():
    env = {"CUDA_VISIBLE_DEVICES": "0", "NVIDIA_VISIBLE_DEVICES": "all"}
    env["OWN"] = "${CUDA_VISIBLE_DEVICES}"

    found = launch(script("", Env=env), given_devices("3"))["environment"]

    assert [found[name] for name in env] == ["3", "3", "3"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("NOMAD_MEMORY_MAX_LIMIT", "64"),
        ("NOMAD_ADDR_my_db_sql", "10.0.0.1:5"),
        ("NOMAD_IP_my_db_sql", "10.0.0.1"),
        ("NOMAD_PORT_my_db_sql", "5"),
        ("NOMAD_HOST_IP_a-b", "::1"),
        ("NOMAD_HOST_IP_a_b", "::1"),
        ("NOMAD_META_my_key", "m"),
        ("NOMAD_META_caf__", "e"),
        ("NOMAD_META_dc7", "k"),
        ("x-y", "z"),
        ("x_y", "z"),
    ],
)
def test_a_task_has_nomads_variables(name, value):
    network = {"IP": "10.0.0.1", "DynamicPorts": [{"Label": "sql", "Value": 5}]}
    resources = {
        "Tasks": {
            "web": {"Memory": {"MemoryMaxMB": 64}},
            "my-db": {"Networks": [network]},
        },
        "Shared": {"Ports": [{"Label": "a-b", "Value": 6, "HostIP": "::1"}]},
    }
    meta = {"my-key": "m", "café": "e", "${node.datacenter}": "k"}
    task = script(f"${{{name}}}", Meta=meta, Env={"x-y": "z"})

    planned = launch(task, resources)

    assert planned["environment"][name] == value
    assert planned["command"][-1] == value or name == "x_y"

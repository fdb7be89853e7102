"""Tests the warning for a text that the agent evaluates although it also looks like a
shell expansion.
"""

import pytest

from nodestate.jobspec.interpolation import filled_config
from nodestate.jobspec.submission import read_submission

ENV = {"N": "110", "M": "2", "F": "a.txt", "PORT": "${meta.port}"}
ENV |= {"V": "1.2.3", "R": "1.5", "DIR": "${NOMAD_TASK_DIR}/x"}


def warnings(config, **fields):
    task = {"Name": "t", "Driver": "docker", "Config": config, "Env": ENV, **fields}
    return read_submission({"ID": "j", "TaskGroups": [{"Tasks": [task]}]}).warnings


def of_script(text, **fields):
    return warnings({"image": "i", "args": ["-c", text]}, **fields)


@pytest.mark.parametrize(
    "text",
    [
        "${N+1}",
        "${N%10}",
        "${1%4}",
        "${1/2}",
        "${N/1/2}",
        "${N+M}",
        "${N+ 1}",
        "${N%1*2}",
        "${R%0.5}",
        '${N+"1"}',
        "${N+(-1)}",
    ],
)
def test_arithmetic_that_looks_like_a_shell_expansion_gets_a_warning(text):
    assert f"{text} is computed before a shell sees it" in of_script(f"echo {text}")
    assert filled_config({"a": f"echo {text}"}, ENV, {}) != {"a": f"echo {text}"}


@pytest.mark.parametrize("text", ["${PORT+1}", "${NOMAD_ALLOC_INDEX%2}"])
def test_arithmetic_on_a_variable_that_the_node_sets_gets_a_warning(text):
    assert text in of_script(f"echo {text}")


def test_arithmetic_on_any_variable_is_warned_of_if_a_template_sets_the_env():
    template = {"EmbeddedTmpl": "X=1", "DestPath": "a"}

    assert "${X+1}" in of_script(
        "echo ${X+1}", Templates=[template | {"Envvars": True}]
    )
    assert not of_script("echo ${X+1}", Templates=[template])
    patterns = "echo ${X%.txt} ${X/a/b} ${X+set}"
    assert not of_script(patterns, Templates=[template | {"Envvars": True}])


PRINTF = "printf '%%{x}'"


@pytest.mark.parametrize("config", [{"command": PRINTF}, {"entrypoint": [1, PRINTF]}])
def test_command_and_entrypoint_are_checked_for_expansions_too(config):
    assert "%%{" in warnings({"image": "i", **config})


@pytest.mark.parametrize(
    "text",
    [
        *("echo ${N + 1}", "echo ${N*2}", "--port=${N+1}", "echo $${N+1}"),
        *("echo ${1} ${F%.*} ${F/a/b} ${F:-d}", "echo ${F+1} ${X+1} ${N+x} ${N-1}"),
        *("echo ${1%.*} ${1%/} ${0%/*} ${R%.*}", "echo ${N%%0*} ${N//1/2} ${N/1/}"),
        *("echo ${V%1} ${DIR/1/2}", "echo ${NOMAD_ALLOC_DIR%/*}"),
        "curl -w '%%{http_code}' a",
    ],
)
def test_an_unambiguous_expression_gets_no_warning(text):
    assert not of_script(text)

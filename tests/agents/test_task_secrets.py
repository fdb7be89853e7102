"""Tests how a task's `secret` blocks are filled in and kept hidden, in virtual time
with real files.
"""

import asyncio
from urllib.parse import quote

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host import task_runner
from nodestate.agents.host.artifacts import Artifacts
from nodestate.agents.host.drivers.interface import TemporaryLaunchError
from nodestate.agents.host.health import checks
from nodestate.agents.host.health.probes import Finding
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.task_secrets import TaskSecrets
from nodestate.agents.host.unpacking import ArtifactError
from nodestate.errors import ResponseError
from tests.agents.assigned import SECOND
from tests.agents.cluster import unreachable
from tests.agents.test_templates import (
    PORTS,
    SERVICE,
    Host,
    block,
    messages,
    starts_with,
    tells,
)
from tests.agents.virtual import task, virtual
from tests.waiting import soon

WORD = "${secret.db.word}"
DB = {"Name": "db", "Provider": "nomad", "Path": "a"}


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def run(host, secret=DB, ports=None, **fields):
    fields = {"Env": {"WORD": WORD}, "Secrets": [secret], **fields}
    host.node.add("service", task(**fields), fields=ports)


@virtual
async def test_a_secret_is_interpolated_once_in_env_meta_config_and_templates(
    node, host
):
    host.start(node)
    value = "${NOMAD_DC}$${x}"
    host.client.words = {"web/a": value}
    run(
        host,
        DB | {"Path": "${NOMAD_TASK_NAME}/a"},
        Meta={"m": WORD},
        Config={"command": "program", "work_dir": "/${upper(secret.db.word)}"},
        Env={"WORD": WORD, "ESCAPED": "$${secret.db.other}"},
        Templates=[block('{{ env "WORD" }}', DestPath="secrets/w", Envvars=False)],
    )
    await starts_with(host, value)

    (launch,) = (one.launch for one in node.machine.runs)
    assert launch["environment"]["NOMAD_META_m"] == host.text("web/secrets/w") == value
    assert launch["environment"]["ESCAPED"] == "${secret.db.other}"
    assert launch["work_dir"] == f"/{value.upper()}"
    assert "secret.db.word" not in launch["environment"]


@pytest.mark.parametrize(
    ("fields", "error", "said"),
    [
        ({"secret": DB | {"Path": "b"}}, None, 'the variable "b" in namespace "default" does not exist'),
        ({"Env": {"P": "${secret.db.pass}"}}, None, 'secret "db": the variable has no item "pass"'),
        ({"Config": {"command": "${secret.db.pass}"}}, None, 'has no item "pass"'),
        ({}, ResponseError(403, "Permission denied"), "Permission denied"),
    ],
)  # fmt: skip
@virtual
async def test_a_missing_secret_fails_the_start_and_is_named(
    node, host, fields, error, said
):
    host.start(node)
    host.client.read_error = error
    run(host, **fields)
    await host.becomes("failed")

    assert said in "".join(messages(host))
    assert not node.machine.runs


@pytest.mark.slow
@virtual
async def test_a_first_start_waits_for_a_server_and_can_be_stopped(node, host):
    host.start(node)
    host.client.read_error = unreachable()
    run(host)
    await asyncio.sleep(300)
    assert node.status() == "pending"

    node.stop()
    await host.becomes("complete")

    assert not node.machine.runs


@virtual
async def test_each_task_start_rereads_its_secrets_and_a_changed_secret_restarts_nothing(
    node, host
):
    host.start(node)
    run(host, Templates=[block('OF_FILE={{ env "WORD" }}')])
    await starts_with(host, "first")
    host.client.put(a="second")
    await starts_with(host, "first")

    await node.work.restart("web")

    await starts_with(host, "first", "second")
    await starts_with(host, "first", "second", name="OF_FILE")


@pytest.mark.sweep
@pytest.mark.parametrize("is_new_agent", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
@virtual
async def test_a_restart_keeps_the_last_secrets_if_they_cannot_be_read(
    node, host, is_new_agent, is_deleted
):
    host.start(node)
    run(host)
    await starts_with(host, "first")
    host.client.put(a=None)
    host.client.read_error = None if is_deleted else unreachable()
    if is_new_agent:
        host.restart()
        await asyncio.sleep(1)
    runner = node.work._runners["web"]
    assert runner.latest_launch()["environment"]["WORD"] == "first"

    await node.work.restart("web")

    await starts_with(host, "first", "first")
    if is_deleted:
        await tells(host, "does not exist; the task keeps its last values")


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [LaunchError, TemporaryLaunchError, OSError])
@virtual
async def test_no_secret_is_in_an_event_or_a_log_line(node, host, kind, monkeypatch):
    def refuse(_, start):
        start.note(f"Downloading image {start.launch['command'][0]}")
        raise kind(f"no such file: {start.launch['command']}")

    host.start(node)
    host.client.words = {"a": "hunter2\nTr0ub4dor"}
    monkeypatch.setattr(
        type(node.agent._machine.drivers["raw_exec"]), "running", refuse
    )
    with capture_logs() as logged:
        run(host, Config={"command": WORD})
        await host.becomes("failed")

    told = repr([node.stored, logged])
    assert "Downloading image [secret]" in told
    assert "no such file" in told
    assert "hunter2" not in told
    assert "Tr0ub4dor" not in told


@virtual
async def test_a_secret_reaches_a_checks_header_but_not_the_registered_service(
    node, host, monkeypatch
):
    probes = []

    async def ask(probe):
        probes.append(probe)
        return Finding("failure", f"unknown key {probe.headers[0][1]}")

    monkeypatch.setattr(checks, "run_probe", ask)
    host.start(node)
    host.client.words = {"a": "hunter2"}
    check = {"Type": "http", "Path": "/", "Name": WORD, "Header": {"Key": [WORD]}}
    check |= {"Interval": SECOND, "Timeout": SECOND}
    service = SERVICE | {"Tags": [WORD, "${WORD}"], "Checks": [check]}
    run(host, Services=[service], ports=PORTS)
    await soon(lambda: probes and node.cluster.instances)
    await asyncio.sleep(5)

    assert probes[-1].headers == (("Key", "hunter2"),)
    assert "hunter2" not in repr([node.cluster.instances, node.stored])
    (result,) = node.work.checks.results().values()
    assert result.output == "unknown key [secret]"


@pytest.mark.sweep
@pytest.mark.parametrize("namer", ["check", "service", "nothing"])
@virtual
async def test_a_groups_check_has_the_secrets_of_the_task_that_it_names(
    node, host, monkeypatch, namer
):
    probes = []

    async def ask(probe):
        probes.append(probe)
        return Finding("failure", f"unknown key {probe.headers[0][1]}")

    monkeypatch.setattr(checks, "run_probe", ask)
    host.start(node)
    host.client.words = {"a": "hunter2"}
    check = {"Type": "http", "Path": f"/${{UP}}{WORD}${{X}}", "Interval": SECOND}
    check |= {"Header": {"Key": [WORD, "${X}"]}, "Timeout": SECOND}
    service = SERVICE | {"Checks": [check]}
    {"check": check, "service": service, "nothing": {}}[namer]["TaskName"] = "web"
    with capture_logs() as logged:
        web = task(Env={"UP": "up", "X": WORD}, Secrets=[DB])
        node.add("service", web, fields=PORTS, Services=[service])
        await soon(lambda: probes and node.cluster.instances)
        await asyncio.sleep(5)

    values, path = ["hunter2", "hunter2"], f"/up{WORD}{WORD}"
    if namer == "nothing":
        values, path = [WORD, "${X}"], check["Path"]
    assert [value for _, value in probes[-1].headers] == values
    assert probes[-1].path == path
    shown = [node.cluster.instances, node.stored, node.work.checks.results(), logged]
    assert "hunter2" not in repr(shown)


@virtual
async def test_secrets_are_masked_in_a_script_checks_output(node, host, monkeypatch):
    async def output(*_):
        return b"no user first"

    monkeypatch.setattr(task_runner, "run_to_end", output)
    host.start(node)
    check = {"Type": "script", "Command": "code=2"}
    check |= {"Interval": SECOND, "Timeout": SECOND}
    service = SERVICE | {"Provider": "consul", "Checks": [check]}
    run(host, Services=[service], ports=PORTS)
    await starts_with(host, "first")

    (result,) = node.work.checks.results().values()
    assert result.output == "no user [secret]"


@virtual
async def test_secrets_are_masked_in_a_download_error(node, host, monkeypatch):
    async def fetch(_):
        raise ArtifactError("no host first")

    monkeypatch.setattr(Artifacts, "fetch", fetch)
    host.start(node)
    run(host, Artifacts=[{"GetterSource": f"https://{WORD}/a"}])

    await tells(host, "no host [secret]")


def test_saved_secrets_are_readable_only_by_the_agent(tmp_path):
    TaskSecrets(tmp_path, "web").save()

    assert [one.stat().st_mode & 0o777 for one in tmp_path.iterdir()] == [0o600]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "value", ["hunter2", "p@ss w0rd/é:x9", "-----\nAbCdEf\n-----", "#!", "7"]
)
@pytest.mark.parametrize("show", [str, ascii, quote, str.upper, lambda x: x[:5]])
def test_a_secret_is_masked_even_if_escaped_upper_cased_or_truncated(
    tmp_path, value, show
):
    secrets = TaskSecrets(tmp_path, "web")
    secrets.values = {"secret.db.word": value, "secret.db.empty": ""}

    masked = secrets.masked(f"cannot open {show(value)}")

    rest = masked.removeprefix("cannot open ").replace("[secret]", "")
    assert not any(map(str.isalnum, rest))
    assert value not in masked

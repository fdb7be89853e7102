"""Tests the templates and the `identity` of fake tasks, in virtual time and with real files."""

import asyncio
import errno
import json
import os
import pwd
import signal
from urllib.parse import unquote

import msgspec
import pytest
from structlog.testing import capture_logs

from nodestate.agents import servers
from nodestate.agents.host import tree
from nodestate.agents.host.folders import LocalFolders, unmount_secrets
from nodestate.agents.host.health import checks
from nodestate.agents.host.health.probes import Finding
from nodestate.agents.host.templates import (
    reads as template_reads,
    rendering as templates,
)
from nodestate.client.messages import Reply
from nodestate.errors import ResponseError
from nodestate.replication.keyring import KEY_MISSING
from nodestate.storage.encryption import DAMAGED
from nodestate.wire.nodes import TaskTokens
from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.cluster import FakeClient, unreachable
from tests.agents.mounting import need_memory
from tests.agents.virtual import task, virtual
from tests.waiting import soon

WORD = '{{ with nomadVar "a" }}{{ .word }}{{ end }}'
RESTARTED = "Template with change_mode restart re-rendered"
SERVICE = {"Name": "web", "Provider": "nomad", "PortLabel": "http"}
PORT = {"Label": "http", "Value": 2000, "HostIP": "127.0.0.1"}
PORTS = {"AllocatedResources": {"Shared": {"Ports": [PORT]}}}
PATIENT = {"Timeout": 60 * SECOND}


class Server(FakeClient):
    """Has variables too. `lagging` is the index and the words of answers to blocking reads."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.words, self.index, self.reads = {"a": "first"}, 1, []
        self.read_error = self.token_error = self.lagging = None
        self.changed = asyncio.Event()

    def put(self, **words):
        self.words, self.index = self.words | words, self.index + 1
        self.wake()

    def wake(self):
        self.changed.set()
        self.changed = asyncio.Event()

    async def task_tokens(self, node_id, secret_id, allocation_id):
        if error := self.token_error or self.read_error:
            raise error
        return TaskTokens(tokens={"web": "task2.web"})

    async def read_as_task(self, token, path, parameters, query):
        assert (token, parameters["namespace"]) == ("task2.web", "default")
        self.reads.append(query)
        if query.index >= self.index and not self.read_error:
            await self.changed.wait()
        if self.read_error:
            raise self.read_error
        index, words = (query.index and self.lagging) or (self.index, self.words)
        if path.startswith("/v1/service/"):
            listed = msgspec.json.encode(list(self.cluster.instances.values()))
            return Reply(200, {"X-Nomad-Index": str(index)}, listed)
        word = words.get(unquote(path.removeprefix("/v1/var/")))
        body = msgspec.json.encode({"Items": {"word": word}})
        return Reply(200 if word else 404, {"X-Nomad-Index": str(index)}, body)

    async def after_reads(self, count=1):
        count += len(self.reads)
        self.wake()
        await soon(lambda: len(self.reads) >= count)


class Host:
    """Gives a node real directories, and servers that have variables."""

    def __init__(self, path):
        self.path, self.files = path, path / ALLOCATION_ID

    def start(self, node):
        self.node = node
        self.client = node.client = Server(node.cluster)
        self.restart()

    def restart(self):
        self.node.start(folders=LocalFolders(self.path))

    def text(self, name):
        return (self.files / name).read_text()

    async def becomes(self, status):
        await soon(lambda: self.node.status() == status)


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def block(text=f"WORD={WORD}", **fields):
    plain = {"EmbeddedTmpl": text, "DestPath": "local/env", "Envvars": True, "Splay": 0}
    return plain | fields


def run(host, *blocks, behaviour="", **fields):
    host.node.add("service", task(behaviour, Templates=list(blocks), **fields))


async def starts_with(host, *words, name="WORD"):
    """Assert the value of a variable at each start of the task, and that no start follows."""
    runs = host.node.machine.runs
    await soon(lambda: len(runs) >= len(words))
    await asyncio.sleep(2 * templates.FRESH_S_MAX)
    assert [one.launch["environment"].get(name) for one in runs] == list(words)


def messages(host):
    states = host.node.stored.task_states or {}
    return [one.display_message for state in states.values() for one in state.events]


async def tells(host, part):
    return await soon(lambda: next((x for x in messages(host) if part in x), None))


async def holds(host, text, name="web/local/env"):
    await soon(lambda: host.text(name) == text)


@virtual
async def test_a_task_gets_files_and_an_environment_without_any_read(node, host):
    host.start(node)
    blocks = [
        block('WORD=[[ env "NOMAD_TASK_NAME" ]]${HOME}', LeftDelim="[[", RightDelim="]]"),
        block('{{ env "node.datacenter" }}', DestPath="${NOMAD_SECRETS_DIR}/a/b", Perms="4750", Envvars=False),
    ]  # fmt: skip
    host.client.token_error = ResponseError(403, "no agent")
    run(host, *blocks, Env={"WORD": "overridden"})
    await starts_with(host, "web${HOME}")

    assert host.text("web/secrets/a/b") == "dc1"
    assert (host.files / "web/secrets/a/b").stat().st_mode & 0o7777 == 0o750


@virtual
async def test_a_source_is_read_from_the_allocation(node, host):
    host.start(node)
    (host.files / "alloc").mkdir(parents=True)
    (host.files / "alloc/source").write_text(f"WORD={WORD}")
    run(host, block("", SourcePath="${NOMAD_ALLOC_DIR}/source"))
    await starts_with(host, "first")


@virtual
async def test_a_template_that_is_the_tasks_command_stays_executable_when_rendered_again(
    node, host
):
    host.start(node)
    text = f"#!/bin/sh\necho {WORD}"
    program = block(text, DestPath="run", Perms="640", Envvars=False, ChangeMode="noop")
    run(host, program, Config={"command": "run"})
    await host.becomes("running")
    host.client.put(a="second")
    await holds(host, text.replace(WORD, "second"), "web/run")

    assert (host.files / "web/run").stat().st_mode & 0o777 == 0o750


@virtual
async def test_a_task_waits_for_its_variable_and_restarts_once_for_two_files(
    node, host
):
    host.start(node)
    host.client.words = {}
    run(host, block(), block(DestPath="local/other"))
    await tells(host, "Missing: nomad.var.block(a@default.")
    assert node.stored.client_status == "pending"
    host.client.put(a="first")
    await starts_with(host, "first")

    host.client.put(other="word")
    await host.client.after_reads()
    host.client.put(a="second")
    await starts_with(host, "first", "second")
    await soon(lambda: node.events().count("Started") == 2)

    assert messages(host).count(RESTARTED) == 1


@virtual
async def test_a_task_that_waits_can_be_stopped(node, host):
    host.start(node)
    host.client.words = {}
    run(host, block())
    await tells(host, "Missing")
    node.stop()
    await host.becomes("complete")

    assert "Started" not in node.events()


@virtual
async def test_a_change_sends_a_signal_runs_a_script_or_does_nothing(node, host):
    host.start(node)
    called = PATIENT | {"Command": "/bin/sh", "Args": ["reload"]}
    plain = {"text": WORD, "Envvars": False}
    run(
        host,
        block(ChangeMode="noop"),
        block(**plain, DestPath="local/signal", ChangeMode="signal", ChangeSignal="sighup"),
        block(**plain, DestPath="local/script", ChangeMode="script", ChangeScript=called),
    )  # fmt: skip
    await starts_with(host, "first")
    host.client.put(a="second")
    await tells(host, "Template successfully ran script /bin/sh")
    await starts_with(host, "first")

    told = [one.detail for one in node.machine.trace[1:]]
    assert told == [signal.SIGHUP, ("/bin/sh", "reload")]
    assert node.events()[-3:] == ["Started", "Signaling", "Task hook message"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("called", "told"),
    [
        ({"Command": "program", "Args": ["code=1"]}, "exited with code: 1"),
        ({"Command": "program", "Args": ["run_s=61"]}, "timeout"),
    ],
)
@virtual
async def test_a_script_that_fails_may_fail_its_task(node, host, called, told):
    host.start(node)
    run(
        host,
        block(
            ChangeMode="script",
            ChangeScript=PATIENT | called | {"FailOnError": True},
        ),
    )
    await starts_with(host, "first")
    host.client.put(a="second")
    await host.becomes("failed")

    await tells(host, told)


@virtual
async def test_a_change_is_rendered_after_wait_min_or_at_the_latest_after_wait_max(
    node, host
):
    host.start(node)
    wait = {"Min": 3600 * SECOND, "Max": 3600 * SECOND}
    run(
        host,
        block(ChangeMode="noop", Wait=wait, DestPath="local/later"),
        block(ChangeMode="noop", Wait=wait | {"Max": 1000}),
    )
    await starts_with(host, "first")
    host.client.put(a="second")
    await holds(host, "WORD=second")

    assert host.text("web/local/later") == "WORD=first"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("faulty", "told"),
    [
        (block("{{ if }}"), "web/local/env: line 1"),
        (block(WORD), 'line 1: missing "="'),
        (block(WORD.replace("word", "other"), ErrMissingKey=True), "web/local/env: line 1"),
        (block(DestPath="../../x"), "destination path escapes alloc directory"),
        (block("", SourcePath="/etc/passwd"), "source path escapes alloc directory"),
        (block("", SourcePath="local/none"), "cannot read web/local/none"),
        (block(SourcePath="local/none"), "both source and data"),
        (block(ChangeMode="signal", ChangeSignal="SIGNONE"), "unknown signal"),
    ],
)  # fmt: skip
@virtual
async def test_a_template_error_before_the_start_fails_the_task(
    node, host, faulty, told
):
    host.start(node)
    run(host, faulty)
    await host.becomes("failed")

    assert (await tells(host, told)).startswith("Template failed: ")
    assert "Started" not in node.events()
    assert "first" not in str(messages(host))


@virtual
async def test_a_template_error_in_a_poststop_task_fails_the_allocation(node, host):
    host.start(node)
    last = task("", Templates=[block("{{ if }}")], Lifecycle={"Hook": "poststop"})
    node.add("batch", task("run_s=1", "main"), last)
    await host.becomes("failed")


@virtual
async def test_a_running_task_outlasts_a_bad_value_a_refusal_and_a_full_disk(
    node, host, monkeypatch
):
    host.start(node)

    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with capture_logs() as logged:
        run(host, block())
        await starts_with(host, "first")
        await host.becomes("running")

        host.client.put(a='"hunter2')
        await tells(host, "the task keeps its last rendering")
        host.client.read_error = ResponseError(403, "Permission denied")
        await host.client.after_reads(3)
        await tells(host, "Cannot read nomad.var.block(a@default.")
        with monkeypatch.context() as disk:
            disk.setattr(tree, "sync_all", full)
            host.client.read_error = None
            host.client.put(a="hunter3")
            await tells(host, "cannot write web/local/env")
            assert host.text("web/local/env") == "WORD=first"
            assert node.events() == ["Started", *["Template"] * 3]

        await starts_with(host, "first", "hunter3")

    assert "hunter" not in f"{messages(host)} {logged}"


@virtual
async def test_an_older_value_restarts_a_task_after_a_restore_but_not_from_server_lag(
    node, host
):
    host.start(node)
    host.client.put(a="second")
    run(host, block())
    await starts_with(host, "second")
    await soon(lambda: host.client.reads[-1].index)

    host.client.lagging = 1, {"a": "first"}
    await host.client.after_reads(2)
    assert host.text("web/local/env") == "WORD=second"

    host.client.index, host.client.words = 1, {"a": "restored"}
    host.client.wake()
    await starts_with(host, "second", "restored")


@virtual
async def test_without_servers_a_task_starts_again_with_its_last_rendering(node, host):
    host.start(node)
    run(host, block(), Identity={"Env": True})
    await starts_with(host, "first")
    host.restart()
    host.client.read_error = unreachable()
    host.client.put(a="second")
    node.machine.runs[0].end(1)

    await starts_with(host, "task2.web", "task2.web", name="NOMAD_TOKEN")
    host.client.read_error = None
    await starts_with(host, "first", "first", "second")


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
@virtual
async def test_a_saved_rendering_is_used_without_a_checksum_but_not_with_a_wrong_one(
    node, host, is_damaged
):
    host.start(node)
    (host.files / "web/secrets").mkdir(parents=True)  # as release 0.3.0 has made it
    run(host, block())
    await starts_with(host, "first")
    (path,) = host.files.glob(".templates-*.json")
    record = json.loads(path.read_text().replace("first", "other"))
    released = {key: record[key] for key in ("told", "environment", "token")}
    path.write_text(json.dumps(record if is_damaged else released))
    host.client.read_error = unreachable()
    node.machine.reboot()
    host.restart()
    await asyncio.sleep(30)

    host.client.read_error = None
    await starts_with(host, "first", "first" if is_damaged else "other")


@pytest.mark.slow
@virtual
async def test_a_reboot_leaves_no_secret_and_the_task_waits_for_new_ones(node, host):
    host.start(node)
    run(host, block(DestPath="secrets/env"), Identity={"Env": True, "File": True})
    await starts_with(host, "first")
    need_memory(host.files / "web/secrets")
    node.machine.reboot()
    unmount_secrets(host.path)
    assert not any(one.is_file() for one in host.files.rglob("*"))

    host.client.read_error = unreachable()
    host.restart()
    await starts_with(host, "first")
    host.client.read_error = None

    await starts_with(host, "first", "first")
    assert host.text("web/secrets/env") == "WORD=first"
    assert host.text("web/secrets/nomad_token") == "task2.web"


@virtual
async def test_a_kept_task_restarts_only_if_its_rendering_has_changed(node, host):
    host.start(node)
    run(host, block())
    await starts_with(host, "first")
    (host.files / "web/local/env").write_text("the task's own")
    host.restart()
    await holds(host, "WORD=first")
    await starts_with(host, "first")

    # As if an agent had written the file, and ended before it restarted the task.
    host.restart()
    (host.files / "web/local/env").write_text("WORD=second")
    host.client.put(a="second")
    await starts_with(host, "first", "second")


@virtual
async def test_reads_beyond_the_limit_of_blocking_queries_poll_instead(
    node, host, monkeypatch
):
    monkeypatch.setattr(template_reads, "BLOCKING_MAX", 1)
    host.start(node)
    host.client.put(b="one")
    both = f"WORD={WORD}" + WORD.replace('"a"', '"b"')
    run(host, block(both, ChangeMode="noop"))
    await starts_with(host, "firstone")
    await soon(lambda: len(host.client.reads) > 6)
    assert sum(bool(one.index) for one in host.client.reads) == 1

    host.client.put(a="second", b="two")
    await holds(host, "WORD=secondtwo")


@virtual
async def test_render_templates_puts_back_what_the_task_has_changed(node, host):
    host.start(node)
    policy = {"Attempts": 1, "Interval": 600 * SECOND, "RenderTemplates": True}
    run(host, block(), behaviour="run_s=20,inf", RestartPolicy=policy)
    await starts_with(host, "first")
    (host.files / "web/local/env").write_text("other")

    await starts_with(host, "first", "first")
    assert host.text("web/local/env") == "WORD=first"


@pytest.mark.parametrize("user", ["", "nobody"])
@virtual
async def test_identity_puts_the_token_in_env_and_in_a_file_private_to_the_task(
    node, host, user
):
    host.start(node)
    if user and os.geteuid() != 0:
        pytest.skip("only root runs tasks as another user")
    more = {"Identity": {"Env": True, "File": True}, "Env": {"COPY": "${NOMAD_TOKEN}"}}
    run(host, User=user, **more)

    for name in ("NOMAD_TOKEN", "COPY"):
        await starts_with(host, "task2.web", name=name)
    assert host.text("web/secrets/nomad_token") == "task2.web"
    status = (host.files / "web/secrets/nomad_token").stat()
    owner = pwd.getpwnam(user).pw_uid if user else os.geteuid()
    assert (status.st_mode & 0o777, status.st_uid) == (0o600, owner)


@virtual
async def test_without_a_task_token_a_task_runs_but_templates_read_nothing(node, host):
    host.start(node)
    host.client.token_error = ResponseError(403, "no agent")
    reading = task("", "reader", Templates=[block()])
    node.add("batch", task(Identity={"Env": True}), reading)
    await starts_with(host, None, name="NOMAD_TOKEN")
    await tells(host, "The task gets no token")
    await tells(host, "Cannot read")

    assert host.client.reads == []


@virtual
async def test_a_variable_that_cannot_be_decrypted_holds_up_no_other(
    node, host, monkeypatch
):
    host.start(node)
    # A server that the agent backs off from would not be asked again in this test.
    monkeypatch.setattr(servers, "BACKOFF_S_MIN", 3600)
    read = host.client.read_as_task
    errors = {
        "/v1/var/lost": ResponseError(503, KEY_MISSING.format("k1")),
        "/v1/var/damaged": ResponseError(500, DAMAGED),
    }

    async def read_or_fail(token, path, parameters, query):
        reply = await read(token, path, parameters, query)
        if path in errors and host.client.index > 2:
            raise errors[path]
        return reply

    host.client.read_as_task = read_or_fail
    host.client.put(lost="1", damaged="2")
    text = "".join(WORD.replace('"a"', f'"{x}"') for x in ("a", "lost", "damaged"))
    run(host, block(f"WORD={text}", ChangeMode="noop"))
    await starts_with(host, "first12")
    host.client.put(lost="3")
    assert "the key k1" in await tells(host, "Cannot read nomad.var.block(lost@")
    await tells(host, DAMAGED)

    host.client.put(a="second")
    await holds(host, "WORD=second12")
    errors.clear()
    await holds(host, "WORD=second32")


@virtual
async def test_a_task_that_reads_too_many_values_is_told_the_limit(
    node, host, monkeypatch
):
    host.start(node)
    monkeypatch.setattr(templates, "WATCHES_MAX", 1)
    run(host, block(WORD + WORD.replace('"a"', '"b"')))
    await host.becomes("failed")

    await tells(host, "(WATCHES_MAX)")


@virtual
async def test_of_two_templates_for_one_destination_the_last_counts(node, host):
    host.start(node)
    last = block("WORD=last", DestPath="${NOMAD_TASK_DIR}/env", Envvars=False)
    run(host, block(), last)
    await starts_with(host, "last")


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "fault", ['"', "", "alloc/source", "web/other", "web/secrets/nomad_token"]
)
@virtual
async def test_a_broken_template_holds_up_no_other(node, host, fault):
    host.start(node)
    (host.files / "alloc").mkdir(parents=True)
    (host.files / "alloc/source").write_text(f"OTHER={OTHER}")
    other = block("", SourcePath="../alloc/source", DestPath="other")
    host.client.put(b="one")
    run(host, other, block(), Identity={"File": True})
    await starts_with(host, "first")

    host.restart()
    if "/" in fault:
        (host.files / fault).unlink()
        (host.files / fault).mkdir()
    else:
        host.client.put(b=fault)

    host.client.put(a="second")
    await starts_with(host, "first", "second")
    host.client.put(a="third")
    await starts_with(host, "first", "second", "third")
    await starts_with(host, "one", "one", "one", name="OTHER")


@virtual
async def test_identity_with_file_alone_keeps_the_token_out_of_the_environment(
    node, host
):
    host.start(node)
    run(host, block(), Identity={"File": True})
    await starts_with(host, None, name="NOMAD_TOKEN")


@virtual
async def test_a_restart_waits_for_its_splay(node, host):
    host.start(node)
    run(host, block(Splay=10**9 * SECOND))
    await starts_with(host, "first")
    await host.becomes("running")
    host.client.put(a="second")
    await holds(host, "WORD=second")
    host.client.put(a="third")
    await holds(host, "WORD=third")

    assert RESTARTED not in messages(host)


@virtual
async def test_a_script_that_fails_is_run_once_and_by_default_stops_nothing(node, host):
    host.start(node)
    failing = PATIENT | {"Command": "program", "Args": ["code=2"]}
    run(host, block(ChangeMode="script", ChangeScript=failing))
    await node.at(10)
    host.client.put(a="second")
    await node.at(20)
    host.restart()
    await node.at(30)
    host.client.put(a="third")
    await node.at(40)

    assert node.times("command") == [10, 30]
    assert node.events() == ["Started", *["Task hook failed"] * 2]


OTHER = WORD.replace('"a"', '"b"')
UNLESS_FIRST = (
    WORD + '{{ if ne (nomadVar "a").word.Value "first" }}' + OTHER + "{{ end }}"
)


@virtual
async def test_a_variable_that_a_template_drops_and_later_needs_is_read_afresh(
    node, host
):
    host.start(node)
    host.client.put(a="second", b="one")
    run(host, block(f"WORD={UNLESS_FIRST}", ChangeMode="noop"))
    await starts_with(host, "secondone")
    host.client.put(a="first")
    await holds(host, "WORD=first")
    read = host.client.read_as_task

    async def refuse(token, path, *more):
        if path.endswith("/b"):
            raise ResponseError(403, "Permission denied")
        return await read(token, path, *more)

    host.client.read_as_task = refuse
    host.client.put(a="third")
    await tells(host, "Cannot read nomad.var.block(b@")
    await host.client.after_reads()

    assert host.text("web/local/env") == "WORD=first"


@pytest.mark.slow
@virtual
async def test_a_change_during_the_first_use_of_a_variable_is_not_lost(
    node, host, monkeypatch
):
    host.start(node)

    async def slow_thread(function, *arguments):
        result = function(*arguments)
        if getattr(result, "text", "") == "WORD=secondone":
            host.client.put(b="two")
            await asyncio.sleep(10)
        return result

    monkeypatch.setattr(templates._RENDERERS, "run", slow_thread)
    host.client.put(b="one")
    other = block(f"OTHER={OTHER}", DestPath="other", ChangeMode="noop")
    run(host, block(f"WORD={UNLESS_FIRST}", ChangeMode="noop"), other)
    await starts_with(host, "first")
    host.client.put(a="second")

    await holds(host, "WORD=secondtwo")


@virtual
async def test_a_variable_read_sends_its_namespace_and_treats_a_proxys_404_as_an_error(
    node, host
):
    host.start(node)

    async def answer(_, path, parameters, __):
        asked.append((path, parameters))
        return Reply(404, {}, b"no route")

    host.client.read_as_task, asked = answer, []
    run(host, block('WORD={{ nomadVarExists "a@other.eu" }}'))
    assert "no route" in await tells(host, "Cannot read nomad.var.block(a@other.eu)")

    assert asked[0] == ("/v1/var/a", {"namespace": "other", "region": "eu"})


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["restart", "noop"])
@virtual
async def test_services_and_checks_see_the_rendered_environment(
    node, host, monkeypatch, mode
):
    host.start(node)

    async def probe(asked):
        probes.append(asked)
        return Finding("success", "")

    async def see(word):
        await asyncio.sleep(10)
        (instance,) = node.cluster.instances.values()
        assert list(instance.tags) == [f"{word} {host.files}/web/local"]
        assert probes
        assert all("${" not in str(one) for one in probes)
        assert instance.tags[0] in str(probes[-1])
        probes.clear()

    probes, text = [], "${WORD} ${NOMAD_TASK_DIR}"
    monkeypatch.setattr(checks, "run_probe", probe)
    check = {"Type": "http", "Path": "/", "Header": {"Word": [text]}}
    check |= {"Interval": SECOND, "Timeout": SECOND}
    service = SERVICE | {"Tags": [text], "Checks": [check]}
    web = task(Templates=[block(ChangeMode=mode)], Services=[service])
    node.add("service", web, fields=PORTS)
    await see("first")

    host.client.put(a="second")
    await see("second")

    host.client.read_error = unreachable()
    host.restart()
    await see("second")


@virtual
async def test_a_templates_first_rendering_lists_the_groups_own_service_instance(
    node, host
):
    host.start(node)

    async def slowly(*arguments, **more):
        await asyncio.sleep(1)
        return await update(*arguments, **more)

    update, host.client.update_services = host.client.update_services, slowly
    listing = block('WORD={{ range nomadService "web" }}{{ .Port }}{{ end }}')
    node.add("service", task(Templates=[listing]), Services=[SERVICE], fields=PORTS)

    await starts_with(host, "2000")


@virtual
async def test_a_script_sees_the_new_file_and_environment(node, host):
    def executing(words, launch, **more):
        seen.append((host.text("web/local/env"), launch["environment"]["WORD"]))
        return usual(words, launch, **more)

    host.start(node)
    run(host, block(ChangeMode="script", ChangeScript=PATIENT | {"Command": "program"}))
    await starts_with(host, "first")
    (process,), seen = node.machine.runs, []
    usual, process.executing = process.executing, executing

    host.client.put(a="second")

    assert await soon(lambda: seen) == [("WORD=second", "second")]


@pytest.mark.slow
@virtual
async def test_a_once_template_is_not_rendered_again_even_after_an_agent_restart(
    node, host
):
    host.start(node)
    other = block(DestPath="local/other", Envvars=False, ChangeMode="noop")
    run(host, block(Once=True), other)
    await starts_with(host, "first")

    for word in ("second", "third"):
        host.client.put(a=word)
        await holds(host, f"WORD={word}", "web/local/other")
        await starts_with(host, "first")
        assert host.text("web/local/env") == "WORD=first"
        host.restart()
    await asyncio.sleep(1)
    await node.work.restart("web")

    await starts_with(host, "first", "first")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("left", "word"), [("WORD=first", "first"), (None, "second"), ("?", "second")]
)
@virtual
async def test_a_once_template_is_rendered_again_after_a_reboot_only_if_its_file_is_lost_or_bad(
    node, host, left, word
):
    host.start(node)
    run(host, block(Once=True))
    await starts_with(host, "first")
    host.client.put(a="second")

    node.machine.reboot()
    for path in (*host.files.rglob(".templates-*"), host.files / "web/local/env"):
        path.unlink()
    if left:
        (host.files / "web/local/env").write_text(left)
    host.restart()

    await starts_with(host, "first", word)


@virtual
async def test_a_once_template_replaces_a_file_from_before_the_first_start(node, host):
    host.start(node)
    host.client.words = {}
    run(host, block(Once=True))
    await tells(host, "Missing: ")
    (host.files / "web/local/env").write_text("WORD=inherited")
    host.restart()
    host.client.put(a="first")

    await starts_with(host, "first")


@virtual
async def test_a_once_template_waits_for_its_input_and_then_reads_no_more(node, host):
    host.start(node)
    host.client.words = {}
    run(host, block(Once=True))
    await tells(host, "Missing: ")
    host.client.put(a="first")
    await starts_with(host, "first")
    count = len(host.client.reads)

    host.client.put(a="second")
    await starts_with(host, "first")

    assert len(host.client.reads) == count

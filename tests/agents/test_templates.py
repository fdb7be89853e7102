"""Templates and `identity` of tasks that are real processes, with servers in memory."""

import asyncio
import errno
import os
import pwd
import sys
from threading import Event
from urllib.parse import unquote

import msgspec
import pytest
from structlog.testing import capture_logs

from nodestate import templating
from nodestate.agents import servers
from nodestate.agents.host import tree
from nodestate.agents.host.templates import (
    reads as template_reads,
    rendering as templates,
)
from nodestate.calls.keyring import DAMAGED, KEY_MISSING
from nodestate.client.transport import Reply
from nodestate.errors import ResponseError
from nodestate.wire.nodes import TaskTokens
from tests.agents.assigned import SECOND
from tests.agents.cluster import FakeClient, unreachable
from tests.agents.hosts import kill_all_in, script, take_pids
from tests.agents.test_host import idle  # noqa: F401  a fixture
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = pytest.mark.slow
WORD = '{{ with nomadVar "a" }}{{ .word }}{{ end }}'
SAYS = (
    'trap "echo hup >>said" HUP; echo "$WORD" >>said; while :; do sleep 9 & wait; done'
)
RESTARTED = "Template with change_mode restart re-rendered"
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
        assert (token, parameters) == ("task2.web", {"namespace": "default"})
        self.reads.append(query)
        if query.index >= self.index and not self.read_error:
            await self.changed.wait()
        if self.read_error:
            raise self.read_error
        index, words = (query.index and self.lagging) or (self.index, self.words)
        word = words.get(unquote(path.removeprefix("/v1/var/")))
        body = msgspec.json.encode({"Items": {"word": word}})
        return Reply(200 if word else 404, {"X-Nomad-Index": str(index)}, body)

    async def after_reads(self, count=1):
        count += len(self.reads)
        self.wake()
        await soon(lambda: len(self.reads) >= count)


@pytest.fixture
def host(idle, monkeypatch):  # noqa: F811  the fixture
    for module, name in (
        (servers, "BACKOFF_S_MIN"),
        (template_reads, "PAUSE_S"),
        (template_reads, "POLL_S"),
        (templates, "RETRY_S"),
    ):
        monkeypatch.setattr(module, name, 0.005)
    # Or a slow machine adds an event, between a first rendering and its read.
    monkeypatch.setattr(templates, "MISSING_AFTER_S", 3600)
    idle.client = Server(idle.cluster)
    return idle


@pytest.fixture
def lacking(host, monkeypatch):
    """The servers have no variable, and the agent says so at once."""
    monkeypatch.setattr(templates, "MISSING_AFTER_S", 0.005)
    host.client.words = {}


def block(text=f"WORD={WORD}", **fields):
    plain = {"EmbeddedTmpl": text, "DestPath": "local/env", "Envvars": True, "Splay": 0}
    return plain | fields


def run(host, *blocks, text=SAYS, kind="service", **fields):
    host.add(kind, script(text, Templates=list(blocks), KillSignal="SIGKILL", **fields))


async def says(host, *lines):
    path = host.files / "web/said"
    await soon(lambda: path.exists() and path.read_text().count("\n") >= len(lines))
    assert path.read_text().splitlines() == list(lines)


def messages(host):
    states = host.stored.task_states or {}
    return [one.display_message for state in states.values() for one in state.events]


async def tells(host, part):
    return await soon(lambda: next((x for x in messages(host) if part in x), None))


async def holds(host, text, name="web/local/env"):
    await soon(lambda: host.text(name) == text)


async def test_a_task_gets_files_and_an_environment_without_any_read(host):
    blocks = [
        block('WORD=[[ env "NOMAD_TASK_NAME" ]]${HOME}', LeftDelim="[[", RightDelim="]]"),
        block('{{ env "node.datacenter" }}', DestPath="${NOMAD_SECRETS_DIR}/a/b", Perms="4750", Envvars=False),
    ]  # fmt: skip
    host.client.token_error = ResponseError(403, "no agent")
    async with host.running():
        run(host, *blocks, Env={"WORD": "overridden"})
        await says(host, "web${HOME}")

    assert host.text("web/secrets/a/b") == "dc1"
    assert (host.files / "web/secrets/a/b").stat().st_mode & 0o7777 == 0o750


async def test_a_source_is_read_from_the_allocation(host):
    first = script(
        f"echo 'WORD={WORD}' >../alloc/source", "first", Lifecycle={"Hook": "prestart"}
    )
    source = block("", SourcePath="${NOMAD_ALLOC_DIR}/source")
    async with host.running():
        host.add(
            "service", first, script(SAYS, Templates=[source], KillSignal="SIGKILL")
        )
        await says(host, "first")


async def test_every_rendering_of_the_command_is_executable(host):
    text = f"#!/bin/sh\necho {WORD} >>said; exec sleep 300"
    program = block(text, DestPath="run", Perms="640", Envvars=False, ChangeMode="noop")
    async with host.running():
        run(host, program, Config={"command": "run"})
        await says(host, "first")
        host.client.put(a="second")
        await holds(host, text.replace(WORD, "second"), "web/run")

    assert (host.files / "web/run").stat().st_mode & 0o777 == 0o750


@pytest.mark.usefixtures("lacking")
async def test_a_task_waits_for_its_variable_and_restarts_once_for_two_files(host):
    async with host.running():
        run(host, block(), block(DestPath="local/other"))
        await tells(host, "Missing: nomad.var.block(a@default.")
        assert host.stored.client_status == "pending"
        host.client.put(a="first")
        await says(host, "first")

        host.client.put(other="word")
        await host.client.after_reads()
        host.client.put(a="second")
        await says(host, "first", "second")
        await soon(lambda: host.events().count("Started") == 2)

        assert messages(host).count(RESTARTED) == 1


@pytest.mark.usefixtures("lacking")
async def test_a_task_that_waits_can_be_stopped(host):
    async with host.running():
        run(host, block())
        await tells(host, "Missing")
        host.stop()
        await host.becomes("complete")

    assert "Started" not in host.events()


async def test_a_change_sends_a_signal_runs_a_script_or_does_nothing(host):
    called = PATIENT | {
        "Command": "/bin/sh",
        "Args": ["-c", "cat local/script >>alloc"],
    }
    plain = {"text": WORD, "Envvars": False}
    async with host.running():
        run(
            host,
            block(ChangeMode="noop"),
            block(**plain, DestPath="local/signal", ChangeMode="signal", ChangeSignal="sighup"),
            block(**plain, DestPath="local/script", ChangeMode="script", ChangeScript=called),
        )  # fmt: skip
        await says(host, "first")
        host.client.put(a="second")
        await tells(host, "Template successfully ran script /bin/sh")
        await says(host, "first", "hup")

        assert host.text("web/alloc") == "second"
        assert host.events()[-3:] == ["Started", "Signaling", "Task hook message"]


@pytest.mark.parametrize(
    ("called", "told"),
    [
        ({"Command": "false"}, "exited with code: 1"),
        ({"Command": "/no/such"}, "failed to run script /no/such"),
        ({"Command": "sleep", "Args": ["99"], "Timeout": 1}, "timeout"),
    ],
)
async def test_a_script_that_fails_may_fail_its_task(host, called, told):
    async with host.running():
        run(
            host,
            block(
                ChangeMode="script",
                ChangeScript=PATIENT | called | {"FailOnError": True},
            ),
        )
        await says(host, "first")
        host.client.put(a="second")
        await host.becomes("failed")

    await tells(host, told)


async def test_a_script_leaves_no_process_behind(host):
    text = "sleep 300 & echo $! >pids; while [ -e pids ]; do sleep 0.02; done"
    called = PATIENT | {"Command": "/bin/sh", "Args": ["-c", text]}
    async with host.running():
        run(host, block(ChangeMode="script", ChangeScript=called))
        await says(host, "first")
        host.client.put(a="second")
        (child,) = await take_pids(host.files / "web/pids")
        await tells(host, "Template successfully ran script")

        await soon(lambda: not is_alive(child))


async def test_a_script_ends_with_an_agent_that_is_killed(tmp_path):
    words = ["/bin/sh", "-c", f"sleep 300 & echo $$ $! >{tmp_path}/pids; wait"]
    program = (
        "import asyncio; from nodestate.agents.host.drivers.commands import run_for_output;"
        f"asyncio.run(run_for_output({words}, {{}}, 0))"
    )
    agent = await asyncio.create_subprocess_exec(sys.executable, "-c", program)
    try:
        processes = await take_pids(tmp_path / "pids")
    finally:
        agent.kill()
        await agent.wait()

    await soon(lambda: not any(map(is_alive, processes)))


async def test_a_change_waits_for_rest_but_no_longer_than_its_maximum(host):
    wait = {"Min": 3600 * SECOND, "Max": 3600 * SECOND}
    async with host.running():
        run(
            host,
            block(ChangeMode="noop", Wait=wait, DestPath="local/later"),
            block(ChangeMode="noop", Wait=wait | {"Max": 1000}),
        )
        await says(host, "first")
        host.client.put(a="second")
        await holds(host, "WORD=second")

        assert host.text("web/local/later") == "WORD=first"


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
async def test_a_fault_before_the_start_fails_the_task(host, faulty, told):
    async with host.running():
        run(host, faulty)
        await host.becomes("failed")

    assert (await tells(host, told)).startswith("Template failed: ")
    assert "Started" not in host.events()
    assert "first" not in str(messages(host))


async def test_a_poststop_task_with_a_fault_ends_its_allocation(host):
    last = script("", Templates=[block("{{ if }}")], Lifecycle={"Hook": "poststop"})
    async with host.running():
        host.add("batch", script("", "main"), last)
        await host.becomes("failed")


async def test_a_running_task_outlasts_a_bad_value_a_refusal_and_a_full_disk(
    host, monkeypatch
):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with capture_logs() as logged:
        async with host.running():
            run(host, block())
            await says(host, "first")
            await host.becomes("running")  # the task may speak before `Started`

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
                assert host.events() == ["Received", "Started", *["Template"] * 3]

            await says(host, "first", "hunter3")

    assert "hunter" not in f"{messages(host)} {logged}"


async def test_a_server_that_lags_restarts_nothing_and_a_restore_does(host):
    host.client.put(a="second")
    async with host.running():
        run(host, block())
        await says(host, "second")
        await soon(lambda: host.client.reads[-1].index)

        host.client.lagging = 1, {"a": "first"}
        await host.client.after_reads(2)
        assert host.text("web/local/env") == "WORD=second"

        host.client.index, host.client.words = 1, {"a": "restored"}
        host.client.wake()
        await says(host, "second", "restored")


async def test_without_servers_a_task_starts_again_with_its_last_rendering(
    host, monkeypatch
):
    monkeypatch.setattr(templates, "FRESH_S_MAX", 0.01)
    text = 'echo "$WORD $NOMAD_TOKEN" >>said; exec sleep 300'
    async with host.running():
        run(host, block(), text=text, Identity={"Env": True})
        await says(host, "first task2.web")
    host.client.read_error = unreachable()
    host.client.put(a="second")

    async with host.running():
        await says(host, "first task2.web", "first task2.web")
        host.client.read_error = None
        await says(host, *["first task2.web"] * 2, "second task2.web")


async def test_a_kept_task_restarts_only_for_a_change_that_it_does_not_know(host):
    try:
        async with host.running(keeps_tasks=True):
            run(host, block())
            await says(host, "first")
        (host.files / "web/local/env").write_text("the task's own")
        async with host.running(keeps_tasks=True):
            await holds(host, "WORD=first")
            await host.client.after_reads()
        assert RESTARTED not in messages(host)
        # As if an agent had written the file, and ended before it restarted the task.
        (host.files / "web/local/env").write_text("WORD=second")
        host.client.put(a="second")

        async with host.running(keeps_tasks=True):
            await says(host, "first", "second")
    finally:
        kill_all_in(host.path)


async def test_reads_beyond_the_limit_poll_and_others_rest(host, monkeypatch):
    monkeypatch.setattr(template_reads, "BLOCKING_MAX", 1)
    host.client.put(b="one")
    both = f"WORD={WORD}" + WORD.replace('"a"', '"b"')
    async with host.running():
        run(host, block(both, ChangeMode="noop"))
        await says(host, "firstone")
        await soon(lambda: len(host.client.reads) > 6)
        assert sum(bool(one.index) for one in host.client.reads) == 1

        host.client.put(a="second", b="two")
        await holds(host, "WORD=secondtwo")


async def test_render_templates_puts_back_what_the_task_has_changed(host):
    policy = {"Attempts": 1, "Interval": 600 * SECOND, "RenderTemplates": True}
    text = "cat local/env >>said; echo >>said; echo other >local/env"
    async with host.running():
        run(host, block(), text=text, RestartPolicy=policy)
        await says(host, "WORD=first", "WORD=first")


@pytest.mark.parametrize("user", ["", "nobody"])
async def test_identity_gives_the_token_to_the_task_alone(host, user):
    if user and os.geteuid() != 0:
        pytest.skip("only root runs tasks as another user")
    text = "echo $NOMAD_TOKEN $COPY $(cat secrets/nomad_token) >said"
    more = {"Identity": {"Env": True, "File": True}, "Env": {"COPY": "${NOMAD_TOKEN}"}}
    async with host.running():
        run(host, text=text, kind="batch", User=user, **more)
        await host.becomes("complete")

    assert host.text("web/said").split() == ["task2.web"] * 3
    status = (host.files / "web/secrets/nomad_token").stat()
    owner = pwd.getpwnam(user).pw_uid if user else os.geteuid()
    assert (status.st_mode & 0o777, status.st_uid) == (0o600, owner)


async def test_a_task_whose_node_gets_no_tokens_runs_without_but_reads_nothing(host):
    host.client.token_error = ResponseError(403, "no agent")
    reading = script("", "reader", Templates=[block()])
    async with host.running():
        host.add(
            "batch", script("echo a$NOMAD_TOKEN >said", Identity={"Env": True}), reading
        )
        await says(host, "a")
        await tells(host, "The task gets no token")
        await tells(host, "Cannot read")

    assert host.client.reads == []


async def test_a_variable_that_cannot_be_decrypted_holds_up_no_other(host, monkeypatch):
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
    async with host.running():
        run(host, block(f"WORD={text}", ChangeMode="noop"))
        await says(host, "first12")
        host.client.put(lost="3")
        assert "the key k1" in await tells(host, "Cannot read nomad.var.block(lost@")
        await tells(host, DAMAGED)

        host.client.put(a="second")
        await holds(host, "WORD=second12")
        errors.clear()
        await holds(host, "WORD=second32")


async def test_a_task_that_reads_too_many_values_is_told_the_limit(host, monkeypatch):
    monkeypatch.setattr(templates, "WATCHES_MAX", 1)
    async with host.running():
        run(host, block(WORD + WORD.replace('"a"', '"b"')))
        await host.becomes("failed")

    await tells(host, "(WATCHES_MAX)")


async def test_of_two_templates_for_one_destination_the_last_counts(host):
    last = block("WORD=last", DestPath="${NOMAD_TASK_DIR}/env", Envvars=False)
    async with host.running():
        run(host, block(), last)
        await says(host, "last")


@pytest.mark.parametrize("fault", ["value", "variable", "source", "folder", "token"])
async def test_a_broken_template_holds_up_no_other(host, fault, monkeypatch):
    monkeypatch.setattr(templates, "FRESH_S_MAX", 0.01)
    source = host.files / "source/text"
    source.parent.mkdir(parents=True)
    source.write_text(f"OTHER={OTHER}")
    other = block("", SourcePath="../source/text", DestPath="local/other")
    host.client.put(b="one")
    try:
        async with host.running(keeps_tasks=True):
            run(
                host,
                other,
                block(),
                text=SAYS.replace("$WORD", "$WORD $OTHER"),
                Identity={"File": True},
            )
            await says(host, "first one")
        host.client.put(a="second", b={"value": '"', "variable": ""}.get(fault, "one"))
        if name := {
            "source": "source/text",
            "folder": "web/local/other",
            "token": "web/secrets/nomad_token",
        }.get(fault):
            (host.files / name).unlink()
            (host.files / name).mkdir()

        async with host.running(keeps_tasks=True):
            await says(host, "first one", "second one")
    finally:
        kill_all_in(host.path)


async def test_a_token_for_a_file_is_not_in_the_environment(host):
    async with host.running():
        text = "echo a$NOMAD_TOKEN >said"
        run(host, block(), text=text, kind="batch", Identity={"File": True})
        await says(host, "a")


async def test_a_restart_waits_for_its_splay(host):
    async with host.running():
        run(host, block(Splay=10**9 * SECOND))
        await says(host, "first")
        await host.becomes("running")
        host.client.put(a="second")
        await holds(host, "WORD=second")
        host.client.put(a="third")
        await holds(host, "WORD=third")

        assert RESTARTED not in messages(host)


async def test_a_script_that_fails_is_run_once_and_by_default_stops_nothing(host):
    failing = PATIENT | {"Command": "/bin/sh", "Args": ["-c", "exit $WORD"]}
    try:
        async with host.running(keeps_tasks=True):
            run(host, block(ChangeMode="script", ChangeScript=failing))
            await says(host, "first")
            host.client.put(a="2")
            await tells(host, "exited with code: 2")
        (host.files / "web/local/env").write_text("")
        async with host.running(keeps_tasks=True):
            await holds(host, "WORD=2")
            await host.client.after_reads()
            host.client.put(a="3")
            await tells(host, "exited with code: 3")

            assert host.events().count("Task hook failed") == 2
            assert host.stored.client_status == "running"
    finally:
        kill_all_in(host.path)


OTHER = WORD.replace('"a"', '"b"')
UNLESS_FIRST = (
    WORD + '{{ if ne (nomadVar "a").word.Value "first" }}' + OTHER + "{{ end }}"
)


async def test_a_variable_that_is_used_again_is_read_again(host):
    host.client.put(a="second", b="one")
    async with host.running():
        run(host, block(f"WORD={UNLESS_FIRST}", ChangeMode="noop"))
        await says(host, "secondone")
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


async def test_a_change_during_the_first_use_of_a_variable_is_not_lost(
    host, monkeypatch
):
    def slow_render(*arguments, **more):
        rendering = render(*arguments, **more)
        if rendering.text == "WORD=secondone":
            is_rendered.set()
            may_end.wait(30)
        return rendering

    render, is_rendered, may_end = templating.render, Event(), Event()
    monkeypatch.setattr(templating, "render", slow_render)
    host.client.put(b="one")
    other = block(f"OTHER={OTHER}", DestPath="other", ChangeMode="noop")
    async with host.running():
        run(host, block(f"WORD={UNLESS_FIRST}", ChangeMode="noop"), other)
        await says(host, "first")
        host.client.put(a="second")
        await soon(is_rendered.is_set)
        host.client.put(b="two")
        reads, index = host.client.reads, host.client.index
        await soon(lambda: sum(one.index == index for one in reads) == 2)
        may_end.set()

        await holds(host, "WORD=secondtwo")


async def test_a_read_names_its_namespace_and_trusts_no_404_of_a_proxy(host):
    async def answer(_, path, parameters, __):
        asked.append((path, parameters))
        return Reply(404, {}, b"no route")

    host.client.read_as_task, asked = answer, []
    async with host.running():
        run(host, block('WORD={{ nomadVarExists "a@other.eu" }}'))
        assert "no route" in await tells(
            host, "Cannot read nomad.var.block(a@other.eu)"
        )

    assert asked[0] == ("/v1/var/a", {"namespace": "other", "region": "eu"})

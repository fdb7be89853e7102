"""Tests the behaviour that all task drivers share. A new driver must add a class to `KINDS`."""

import asyncio
import signal
import sys
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from nodestate.agents.host.drivers.commands import relay_command
from nodestate.agents.host.drivers.docker.driver import Docker
from nodestate.agents.host.facts import DockerSpec
from nodestate.agents.host.templates.changes import tell_task
from nodestate.clock import SystemClock
from nodestate.jobspec.blocks import ChangeScript, Template
from nodestate.jobspec.drivers import TRAITS, Traits
from nodestate.jobspec.features import features_needed
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.engine import FakeEngine
from tests.agents.hosts import kill_all_in, processes_in, script, take_pids
from tests.agents.runs import leave, opened, processes, start_of
from tests.agents.test_commands import Caller
from tests.agents.virtual import task, virtual
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = pytest.mark.slow
ECHO_AND_EXIT = ["/bin/sh", "-c", "cat >&2; exit $0"]
"""Does what each command of the daemon in memory does."""


class Tied:
    """Each kind's task notes SIGHUP, and exits with 143 when it is asked to stop."""

    keeps_tasks = False
    task = script(
        "trap ': >hup' HUP; trap 'exit 143' INT TERM; sleep 300 & : >up; wait; wait"
    )

    def __init__(self, path, engine):
        self.path, self.engine = path, engine
        self.own = path / "alloc" / ALLOCATION_ID / "web"
        self.start = start_of(path, self.task)

    def make(self, directory):
        return processes(directory)

    def is_up(self):
        return (self.own / "up").exists()

    def has_hup(self):
        return (self.own / "hup").exists()

    def remains(self):
        return processes_in(self.path)

    def driver(self):
        return opened(self.path, self.make, keeps_tasks=self.keeps_tasks)

    @asynccontextmanager
    async def running(self):
        async with self.driver() as driver, driver.running(self.start) as run:
            await soon(self.is_up)
            yield run
            run.kill()
            await run.wait()

    async def leave_running(self):
        async with self.driver() as driver:
            id_ = await leave(driver.running(self.start))
        await soon(self.is_up)
        return id_


class Kept(Tied):
    keeps_tasks = True


class Contained(Kept):
    task = script("", Driver="docker", Config={"image": "box:1"})

    def make(self, directory):
        spec = DockerSpec(host=self.engine.host, infra_image="pause:1")
        return Docker(spec, directory, SystemClock())

    def is_up(self):
        return self.engine.running()

    def has_hup(self):
        return self.engine.running().signals == ["1"]

    def remains(self):
        return self.engine.containers


KINDS = [Tied, Kept, Contained]
keeping = pytest.mark.parametrize("kind", KINDS[1:], indirect=True)


@pytest.fixture(params=KINDS)
async def kind(request, tmp_path, tmp_path_factory):
    engine = FakeEngine(tmp_path_factory.mktemp("e") / "s")
    await engine.start()
    yield request.param(tmp_path, engine)
    await engine.stop()
    kill_all_in(tmp_path)


def test_every_driver_of_our_agent_is_tested():
    ours = {name for name, traits in TRAITS.items() if traits.flag}

    assert {one.task["Driver"] for one in KINDS} == ours


async def test_a_driver_signals_stops_and_kills_runs_and_leaves_nothing_behind(kind):
    async with kind.driver() as driver:
        async with driver.running(kind.start) as first:
            await soon(kind.is_up)
            first.send_signal(signal.SIGHUP)
            await soon(kind.has_hup)
            first.ask_to_stop(None)
            assert (await first.wait()).code == 143
        async with driver.running(kind.start) as second:
            second.kill()
            assert (await second.wait()).code in (-9, 137)

    assert first.id != second.id
    assert not kind.remains()


async def test_a_command_gets_the_callers_input_and_returns_its_exit_code(kind):
    caller = Caller(kind.path)
    caller.inputs.put_nowait({"Stdin": {"Data": b"hello", "Close": True}})

    async with kind.running() as run:
        started = run.executing([*ECHO_AND_EXIT, "3"], kind.start.launch, has_tty=False)
        await relay_command(caller, started, asyncio.Event().wait, has_tty=False)

    assert (caller.text("stderr"), caller.code) == ("hello", 3)


async def event_of_script(kind, command, *args, **variables):
    events, launch = [], kind.start.launch
    launch["environment"] |= variables
    called = ChangeScript(command=command, args=args, timeout=120 * SECOND)
    control = SimpleNamespace(note=lambda _, text: events.append(text))
    async with kind.running() as run:
        changed = Template(change_mode="script", change_script=called)
        await tell_task(control, run, launch, [changed])
    return events[0]


async def test_a_change_script_has_variables_filled_in(kind):
    words = ["${BIN}/sh", *ECHO_AND_EXIT[1:], "${NOMAD_PORT_a}"]

    event = await event_of_script(kind, *words, BIN="/bin", NOMAD_PORT_a="80")

    assert event.endswith("${NOMAD_PORT_a}] on change but it exited with code: 80")


@pytest.mark.parametrize("kind", [Tied], indirect=True)
async def test_a_rendered_value_is_neither_run_as_shell_code_nor_shown_in_an_event(
    kind,
):
    values = dict.fromkeys(("WORD", "NOMAD_META_a"), "; exit 7;")
    text = "echo ${WORD} ${NOMAD_META_a}"

    assert "successfully" in await event_of_script(kind, "sh", "-c", text, **values)
    event = await event_of_script(kind, "${WORD}", **values)
    assert "failed to run script" in event
    assert "exit 7" not in event


@pytest.mark.parametrize("kind", [Tied], indirect=True)
async def test_a_script_leaves_no_process_behind(kind, tmp_path):
    path = tmp_path / "child"
    text = f"sleep 300 & echo $! >{path}; while [ -e {path} ]; do sleep 0.02; done"

    event, (child,) = await asyncio.gather(
        event_of_script(kind, "sh", "-c", text), take_pids(path)
    )

    assert "successfully" in event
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


@keeping
async def test_an_ended_run_can_be_taken_up_again_until_its_exit_is_recorded(kind):
    id_ = await kind.leave_running()

    async def stop_and_fail(driver):
        async with driver.taken_up(kind.start) as run:
            assert (run.id, run.has_ended) == (id_, False)
            run.ask_to_stop(signal.SIGTERM)
            await run.wait()
            raise asyncio.CancelledError

    async with kind.driver() as driver:
        with pytest.raises(asyncio.CancelledError):
            await stop_and_fail(driver)
    # A supervisor tells of the exit before it records the exit.
    await soon(lambda: not processes_in(kind.path))
    async with kind.driver() as driver, driver.taken_up(kind.start) as run:
        assert (run.id, run.has_ended, (await run.wait()).code) == (id_, True, 143)
    async with kind.driver() as driver, driver.taken_up(kind.start) as run:
        assert run is None


@keeping
async def test_an_allocation_left_running_is_listed_until_it_is_released(kind):
    await kind.leave_running()

    async with kind.driver() as driver:
        assert await driver.allocation_ids() == {ALLOCATION_ID}
        await driver.release(ALLOCATION_ID)
        assert await driver.allocation_ids() == set()

    await soon(lambda: not kind.remains())


@keeping
async def test_release_with_keeps_exits_stops_a_running_task_and_keeps_no_exit_for_it(
    kind,
):
    await kind.leave_running()

    async with kind.driver() as driver:
        assert not await driver.is_idle()
        await driver.release(ALLOCATION_ID, keeps_exits=True)
        assert await driver.is_idle()
    async with kind.driver() as driver, driver.taken_up(kind.start) as run:
        assert run is None


@keeping
async def test_release_with_keeps_exits_keeps_the_exit_code_of_a_task_that_had_ended(
    kind,
):
    await kind.leave_running()
    async with kind.driver() as driver:
        with suppress(asyncio.CancelledError):
            async with driver.taken_up(kind.start) as run:
                run.ask_to_stop(signal.SIGTERM)
                await run.wait()
                raise asyncio.CancelledError
    await soon(lambda: not processes_in(kind.path))

    async with kind.driver() as driver:
        await driver.release(ALLOCATION_ID, keeps_exits=True)
        assert await driver.is_idle()
    async with kind.driver() as driver, driver.taken_up(kind.start) as run:
        assert (run.has_ended, (await run.wait()).code) == (True, 143)


@virtual
async def test_a_new_driver_needs_only_its_class_and_an_entry_in_the_traits_table(
    node, monkeypatch
):
    traits = Traits("-trial", isolates=True, has_own_paths=True)
    monkeypatch.setitem(TRAITS, "trial", traits)
    node.start(drivers={"trial": node.machine.driver})
    node.add("service", task(Driver="trial"))
    await node.at(5)

    started, _ = node.work.executing("web", ["ls"], has_tty=False)
    async with started:
        node.stop()
    await node.at(10)

    assert [one.kind for one in node.machine.trace] == [
        "start",
        "command",
        "stop",
        "end",
    ]
    assert node.machine.runs[0].launch["environment"]["NOMAD_TASK_DIR"] == "/local"
    assert node.status() == "complete"
    bridged = {"Tasks": [task(Driver="trial")], "Networks": [{"Mode": "bridge"}]}
    assert features_needed(assigned(group=bridged).as_job(), "grp") == {"trial.bridge"}

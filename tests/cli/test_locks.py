"""Tests that `var lock` runs a command under a lock, and that none of its processes
outlasts the lease.
"""

import asyncio
import os
import shutil
import signal
import sys
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import psutil
import pytest

from nodestate.cli.access import lock_guard, locks
from nodestate.cli.session import CommandError
from nodestate.client import LockLostError
from nodestate.clock import SystemClock
from nodestate.errors import ResponseError
from nodestate.server.api.locks import digest_of
from tests.fakes import FakeClock
from tests.scripted_server import Answer
from tests.waiting import soon

LONG = "-ttl 1h"
STUBBORN = 'trap "" TERM; sleep 600 & trap "echo term" TERM; echo ready; wait; wait'
"""Its output ends only when its child has ended too."""


@pytest.fixture
def var(run, api):
    def var(verb, rest, *words):
        address = f"-address http://127.0.0.1:{api.port}"
        environment = {"PATH": os.environ["PATH"]}
        return run(f"var {verb} {address} {rest}", *words, environment=environment)

    return var


async def test_var_lock_passes_the_lock_index_to_its_command_and_returns_its_exit_code(
    var, api, tmp_path
):
    await api.put("/v1/namespace", {"Name": "n"})
    text = 'namespace = "n"\nitems { k = "v" }\nlock { ttl = "2h" }'
    (tmp_path / "a.hcl").write_text(text)
    line = f"echo $NODESTATE_LOCK_INDEX $NODESTATE_LOCK_ID > {tmp_path}/out; exit 7"

    ran = await var("lock", f"-delay 3s a @{tmp_path}/a.hcl", line)

    assert (ran.code, ran.err, api.replica.state().leases) == (7, "", {})
    index, lock_id = (tmp_path / "out").read_text().split()
    assert int(index) == (await api.get("/v1/var/a?namespace=n")).json["CreateIndex"]
    asked = api.proposer.commands[1]
    assert (asked.ttl_ns, asked.delay_ns) == (7200 * 10**9, 3 * 10**9)
    assert asked.lock_sha256 == digest_of(lock_id)
    assert (await var("get", "-namespace n -item k a")).out == "v"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "words", "code"),
    [
        ("", ["test", "old logs", "=", "old logs"], 0),
        ("", ["exit 3"], 3),
        ("-shell", ["true", "&&", "exit", "3"], 3),
    ],
)
async def test_var_lock_gives_a_shell_only_one_word_unless_asked(
    var, flag, words, code
):
    assert (await var("lock", f"{LONG} {flag} a", *words)).code == code


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code"), [(["sh", "-c", "kill -PIPE $$"], 141), (["exit 3"], 127)]
)
async def test_var_lock_with_shell_false_runs_the_command_without_a_shell(
    var, words, code
):
    assert (await var("lock", f"{LONG} -shell=false a", *words)).code == code


@pytest.mark.slow
@pytest.mark.parametrize("is_on_path", [False, True])
async def test_var_lock_gives_a_script_without_a_first_line_to_sh(
    run, api, tmp_path, is_on_path
):
    script = tmp_path / "job.sh"
    script.write_text('test "$1" = "old logs" && exit 7\n')
    script.chmod(0o700)
    line = f"var lock -address http://127.0.0.1:{api.port} {LONG} a"
    program = script.name if is_on_path else str(script)

    ran = await run(line, program, "old logs", environment={"PATH": str(tmp_path)})

    assert ran.code == 7


async def test_a_lock_held_by_another_client_is_shown_and_blocks_lock_and_put(
    var, api, tmp_path
):
    index = (await api.put("/v1/var/a?lock-acquire", {})).index

    ran = await var("lock", f"-early-return a touch {tmp_path}/ran")
    put = await var("put", "a k=v")

    assert (ran.code, "Nothing was run" in ran.err) == (0, True)
    assert not (tmp_path / "ran").exists()
    assert f"held with the index {index} (TTL 15s" in (await var("get", "a")).out
    assert (put.code, "is locked" in put.err, "-force" in put.hint) == (1, True, False)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ("a", "and a <command>"),
        ("a -ttl 1m true", "Flags go before the path"),
        ("-ttl 15 a true", "is not a duration"),
        ("-ttl 1ms a true", "TTL must be between"),
    ],
)
async def test_bad_arguments_take_no_lock(var, api, rest, words):
    ran = await var("lock", rest)

    assert (ran.code, words in ran.err, api.proposer.commands) == (1, True, [])


@pytest.mark.parametrize(("status", "count"), [(503, 3), (403, 1)])
async def test_var_lock_retries_a_503_but_not_a_403(run, scripted, status, count):
    scripted.on("/v1/var/a", Answer("no", status))

    ran = await run("var lock -max-retry 2 -backoff 0 a true", clock=SystemClock())

    assert (ran.code, len(scripted.asked)) == (1, count)


async def test_only_failures_in_a_row_use_up_the_retries():
    clock, waits_s = FakeClock(), [0, 0, locks.CALM_S + 1, 0, 0, 0]
    session = SimpleNamespace(clock=clock, args=SimpleNamespace(max_retry=2))

    async def acquire():
        clock.pause(waits_s.pop(0))
        raise ResponseError(503, "no leader")

    with pytest.raises(ResponseError):
        await locks._acquire(session, SimpleNamespace(acquire=acquire), 0)

    assert len(waits_s) == 1


@pytest.mark.parametrize("line", ["lock -max-retry 0 a true", "unlock a", "put a k=v"])
async def test_an_unknown_outcome_of_a_var_write_exits_with_3_and_hints_at_a_var_command(
    run, scripted, line
):
    unknown = {"X-Nodestate-Outcome": "unknown"}
    scripted.on("/v1/var/a", Answer("timed out", 504, headers=unknown))

    ran = await run(f"var {line}", clock=SystemClock())

    assert (ran.code, "nodestate var " in ran.hint) == (3, True)


async def appears(path, text):
    await soon(lambda: path.exists() and text in path.read_text())


@pytest.mark.slow
async def test_a_lease_that_runs_out_brings_sigterm_and_then_sigkill(tmp_path):
    lock = SimpleNamespace(index=1, id="i", lease_s=100, remaining_s=100)
    lock.ends_at_s, lock.lost_error = SystemClock().monotonic_s() + 1000, LockLostError
    words = ["sh", "-c", f"exec > {tmp_path}/out; {STUBBORN}"]
    session = SimpleNamespace(environment=os.environ)
    running = asyncio.create_task(locks._run(session, lock, words))
    await appears(tmp_path / "out", "ready")

    lock.remaining_s = 19
    await appears(tmp_path / "out", "term")
    lock.remaining_s = 4

    with pytest.raises(CommandError, match="The command was stopped"):
        await asyncio.wait_for(running, 30)


WORKER = """
import os, signal, sys
if sys.argv[1]:
    getattr(os, sys.argv[1])()
signal.alarm(600)  # later than any wait, or a worker that nobody kills would pass
numbers = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print(os.getpid(), os.getppid(), "ready", flush=True)
while True:
    print(signal.sigwait(numbers).name, flush=True)
"""
PLACES = ["", "setpgrp", "setsid"]
"""How a worker leaves its shell's process group: GNU `timeout` calls `setpgrp`."""


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


class Script:
    """A shell that dies of a signal at once, and its worker, which only notes signals."""

    def __init__(self, out):
        self.out, self.signals, self.errors = out, [], []
        self.worker = self.shell = None
        self.clock = FakeClock()
        self.lock = SimpleNamespace(index=1, id="i", lease_s=100, remaining_s=100)
        self.lock.ends_at_s, self.lock.lost_error = 1e12, LockLostError

    def words(self, place):
        line = f'"$@" > {self.out} & wait'
        return ["sh", "-c", line, "sh", sys.executable, "-ISc", WORKER, place]

    async def start(self, place=""):
        console = SimpleNamespace(error=self.errors.append)
        session = SimpleNamespace(
            environment=os.environ, console=console, clock=self.clock
        )
        self.run = asyncio.create_task(
            locks._run(session, self.lock, self.words(place))
        )
        await self.until_ready()

    async def until_ready(self):
        await appears(self.out, "ready")
        pids = map(int, self.out.read_text().split()[:2])
        self.worker, self.shell = map(psutil.Process, pids)

    async def expect_worker_to_outlast_shell(self):
        await soon(lambda: not self.shell.is_running())
        for _ in range(2):  # each takes a turn of the loop that passes signals on
            self.signals.append(signal.SIGWINCH)
            await soon(lambda: self.run.done() or not self.signals)
        assert (self.run.done(), has_ended(self.worker)) == (False, False)


@pytest.fixture
def script(tmp_path, monkeypatch):
    script = Script(tmp_path / "out")
    monkeypatch.setattr(locks, "_noting_signals", lambda: nullcontext(script.signals))
    # The tests may run with these ignored, as under nohup; a shell would inherit that.
    numbers = (signal.SIGHUP, signal.SIGINT)
    before = {one: signal.signal(one, signal.default_int_handler) for one in numbers}
    yield script
    for number, handler in before.items():
        signal.signal(number, handler)
    if script.worker and not has_ended(script.worker):
        script.worker.kill()


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("has_proc", [True, False])
async def test_a_lost_lock_kills_workers_in_any_group(
    script, place, has_proc, monkeypatch
):
    if not (has_proc or shutil.which("ps")):
        pytest.skip("needs ps")
    if not has_proc:
        monkeypatch.setattr(lock_guard, "HAS_PROC", False)
    await script.start(place)

    script.lock.remaining_s = 0

    with pytest.raises(CommandError, match="The command was stopped"):
        await script.run
    assert (has_ended(script.worker), script.errors) == (True, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name"),
    [*((one, "SIGTERM") for one in PLACES), ("setpgrp", "SIGHUP"), ("", "SIGUSR1")],
)
async def test_a_signal_reaches_a_child_process_and_var_lock_waits_for_its_exit(
    script, place, name
):
    await script.start(place)

    script.signals.append(signal.Signals[name])

    await script.expect_worker_to_outlast_shell()
    await appears(script.out, name)
    script.worker.kill()
    assert await script.run == 128 + signal.Signals[name]


@pytest.mark.slow
async def test_a_lost_lock_kills_the_commands_process_group_if_processes_cannot_be_listed(
    script, monkeypatch
):
    await script.start()
    monkeypatch.setattr(lock_guard, "_living", (script.out / "no folder").iterdir)

    script.lock.remaining_s = 0

    with pytest.raises(CommandError, match="The command was stopped"):
        await script.run
    await soon(lambda: has_ended(script.worker))
    assert "could not be killed" in script.errors[0]


@pytest.mark.slow
async def test_a_child_process_is_killed_only_when_the_lease_is_nearly_over(script):
    await script.start("setpgrp")

    script.lock.remaining_s = 19
    await script.expect_worker_to_outlast_shell()
    script.lock.remaining_s = 4

    with pytest.raises(CommandError, match="The command was stopped"):
        await script.run
    assert has_ended(script.worker)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("by", ["limit", "second Ctrl-C"])
async def test_the_wait_for_a_child_process_ends_at_a_timeout_or_a_second_ctrl_c(
    script, by
):
    await script.start()
    script.signals.append(signal.SIGINT)
    await script.expect_worker_to_outlast_shell()

    await soon(lambda: script.errors)
    if by == "limit":
        script.clock.pause(locks.ORDERLY_END_S_MAX - 1)
        await script.expect_worker_to_outlast_shell()
        script.clock.pause(2)
    else:
        script.signals.append(signal.SIGINT)

    assert await asyncio.wait_for(script.run, 30) == 130
    assert (has_ended(script.worker), len(script.errors)) == (True, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("place", "is_killed"), [("setpgrp", True), ("setsid", False)])
async def test_only_a_child_in_its_own_session_survives_the_locked_command(
    script, place, is_killed
):
    await script.start(place)

    script.shell.kill()

    await asyncio.wait_for(script.run, 30)
    assert has_ended(script.worker) is is_killed


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES[1:])
async def test_the_guard_kills_a_worker_whose_shell_has_ended(api, script, place):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "nodestate", "var", "lock", *LONG.split()),
        *(
            "-address",
            f"127.0.0.1:{api.port}",
            "-shell=false",
            "a",
            *script.words(place),
        ),
    )
    await script.until_ready()
    for count in (1, 2):  # no SIGHUP: under nohup it stays ignored
        process.terminate()
        await appears(script.out, "SIGTERM\n" * count)
    assert api.replica.state().leases

    process.kill()

    await process.wait()
    await soon(lambda: has_ended(script.worker))


@pytest.mark.slow
async def test_the_guard_kills_the_group_at_its_deadline():
    pipe, kept_open = os.pipe()
    deadline_s = SystemClock().monotonic_s() + 0.3
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-I", "-S", lock_guard.__file__, str(pipe), str(deadline_s)),
        *("sh", "-c", STUBBORN),
        pass_fds=[pipe],
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )

    await asyncio.wait_for(process.communicate(), 30)

    assert SystemClock().monotonic_s() >= deadline_s
    assert process.returncode in {-signal.SIGKILL, lock_guard.EXIT_NOT_RUN}
    os.close(pipe)
    os.close(kept_open)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code", "lease_count"), [(signal.SIGUSR1, 5, 0), (signal.SIGKILL, -9, 1)]
)
async def test_signals_are_passed_on_and_no_process_is_left(
    api, number, code, lease_count
):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "nodestate", "var", "lock", *LONG.split()),
        *("-address", f"127.0.0.1:{api.port}", "-shell=false", "a", "sh", "-c"),
        'trap "" USR1; sleep 600 & trap "exit 5" USR1; echo ready; wait',
        stdout=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(60):
        assert await process.stdout.readline() == b"ready\n"

        process.send_signal(number)
        await process.communicate()

    assert (process.returncode, len(api.replica.state().leases)) == (code, lease_count)


@pytest.mark.slow
async def test_a_lease_renewal_moves_the_guards_kill_deadline(tmp_path):
    """The first deadline is near; the next is there before the command starts."""

    class Renewed:
        index, id, lease_s, remaining_s = 1, "i", 0, 100
        ends = iter([SystemClock().monotonic_s() + 2.5])

        @property
        def ends_at_s(self):
            return next(self.ends, 1e12)

    session = SimpleNamespace(environment=os.environ)

    assert await locks._run(session, Renewed(), ["sleep", "2.6"]) == 0


async def test_the_command_writes_the_variable_under_its_lock(run, api):
    held = (await api.put("/v1/var/a?lock-acquire", {})).json["Lock"]

    def var(verb, rest, lock_id=held["ID"]):
        line = f"var {verb} -address http://127.0.0.1:{api.port} -locked {rest}"
        return run(line, environment={"NODESTATE_LOCK_ID": lock_id})

    assert "NODESTATE_LOCK_ID" in (await var("put", "a k=v", "")).err
    for refused in (await var("put", "a k=v", "old"), await var("put", "b k=v")):
        assert ("not held" in refused.err, refused.hint) == (True, "")
    assert (await var("put", "-check-index 999 a k=v")).code == 1
    written = await var("put", "-out json a k=v")
    assert (written.code, held["ID"] in written.out) == (0, False)
    assert (await api.get("/v1/var/a")).json["Items"] == {"k": "v"}
    assert (await var("purge", "a")).code == 0


async def test_unlock_waits_for_the_lease_unless_it_is_forced(var, api):
    index = (await api.put("/v1/var/a?lock-acquire", {})).index

    revoked = await var("unlock", "a")
    other = await var("unlock", f"-force -index {index + 1} a")
    assert (revoked.code, "15s" in revoked.out, other.code) == (0, True, 1)
    assert "var unlock" in (await var("purge", "a")).hint

    forced = await var("unlock", f"-force -index {index} a")

    assert (forced.code, "may still be at work" in forced.err) == (0, True)
    assert (await var("purge", "a")).code == 0

"""`var lock` runs a command under the lock, and nothing of the command outlasts the lease."""

import asyncio
import os
import signal
import sys
from types import SimpleNamespace

import pytest

from nodestate.api.locks import digest_of
from nodestate.cli.access import lock_guard, locks
from nodestate.cli.session import CommandError
from nodestate.client import LockLostError
from nodestate.clock import SystemClock
from nodestate.errors import ResponseError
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


async def test_the_command_gets_the_number_and_gives_the_exit_code(var, api, tmp_path):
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


@pytest.mark.parametrize(
    ("words", "code"), [(["sh", "-c", "kill -PIPE $$"], 141), (["exit 3"], 127)]
)
async def test_without_a_shell_the_words_are_arguments(var, words, code):
    assert (await var("lock", f"{LONG} -shell=false a", *words)).code == code


async def test_a_lock_of_another_is_shown_and_respected(var, api, tmp_path):
    index = (await api.put("/v1/var/a?lock-acquire", {})).index

    ran = await var("lock", f"-early-return a touch {tmp_path}/ran")
    put = await var("put", "a k=v")

    assert (ran.code, "Nothing was run" in ran.err) == (0, True)
    assert not (tmp_path / "ran").exists()
    assert f"held with the index {index} (TTL 15s" in (await var("get", "a")).out
    assert (put.code, "is locked" in put.err, "-force" in put.hint) == (1, True, False)


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ("a", "and a <command>"),
        ("a -ttl 1m true", "Flags go before the path"),
        ("-ttl 15 a true", "is no duration"),
        ("-ttl 1ms a true", "TTL must be between"),
    ],
)
async def test_bad_arguments_take_no_lock(var, api, rest, words):
    ran = await var("lock", rest)

    assert (ran.code, words in ran.err, api.proposer.commands) == (1, True, [])


@pytest.mark.parametrize(("status", "count"), [(503, 3), (403, 1)])
async def test_only_what_may_pass_is_tried_again(run, scripted, status, count):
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
async def test_an_unknown_outcome_points_to_the_variable(run, scripted, line):
    unknown = {"X-Nodestate-Outcome": "unknown"}
    scripted.on("/v1/var/a", Answer("timed out", 504, headers=unknown))

    ran = await run(f"var {line}", clock=SystemClock())

    assert (ran.code, "nodestate var " in ran.hint) == (3, True)


async def appears(path, text):
    await soon(lambda: path.exists() and text in path.read_text())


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
async def test_the_guard_hears_of_renewals(tmp_path):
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

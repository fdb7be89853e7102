"""Tests the commands that `alloc exec` runs, as real processes whose caller is in memory."""

import asyncio
import json
import os
import pwd
from base64 import b64decode

import psutil
import pytest

from nodestate.agents.host.drivers.commands import executing, relay_command
from nodestate.errors import RpcError
from tests.agents.hosts import take_pids
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = pytest.mark.slow
WITH_A_DAEMON = "(setsid sleep 300 & echo $! >daemon); echo $$ $(cat daemon) >pids"


class Caller:
    def __init__(self, directory):
        self.inputs, self.outputs = asyncio.Queue(), []
        self.task_ended, self.reads = asyncio.Event(), asyncio.Event()
        self.reads.set()
        self.launch = {
            "environment": {"PATH": os.environ["PATH"], "OWN": "of the task"},
            "directory": str(directory),
            **dict.fromkeys(("user", "group", "groups")),
        }

    async def receive(self, **_):
        return await self.inputs.get()

    async def send(self, message):
        self.outputs.append(json.loads(message["Payload"]))
        await self.reads.wait()

    def start(self, text, *inputs, has_tty=False, program="sh"):
        for one in inputs:
            self.inputs.put_nowait(one)
        started = executing([program, "-c", text], self.launch, has_tty=has_tty)
        return asyncio.create_task(
            relay_command(self, started, self.task_ended.wait, has_tty=has_tty)
        )

    def text(self, name="stdout"):
        pieces = (one[name]["data"] for one in self.outputs if name in one)
        return b"".join(map(b64decode, pieces)).decode()

    @property
    def code(self):
        return self.outputs[-1]["result"]["exit_code"]


@pytest.fixture
async def caller(tmp_path):
    before = psutil.Process().num_fds()
    yield Caller(tmp_path)
    await soon(lambda: psutil.Process().num_fds() <= before)


async def test_a_command_has_the_tasks_environment_and_the_callers_input(
    caller, tmp_path, monkeypatch
):
    monkeypatch.setenv("NODESTATE_TOKEN", "of the agent")
    text = "cat; echo $OWN $NODESTATE_TOKEN $PWD >&2; exit 3"

    await caller.start(text, {}, {"Stdin": {"Data": b"x" * 200_000, "Close": True}})

    assert (caller.text(), caller.code) == ("x" * 200_000, 3)
    assert caller.text("stderr") == f"of the task {tmp_path.resolve()}\n"


async def test_a_terminal_has_the_callers_size_and_its_ctrl_c(caller):
    running = caller.start(
        "read line; stty size </dev/tty; read line",
        {"TtySize": {"Height": 40, "Width": 100}},
        {"Stdin": {"Data": b"\r"}},
        has_tty=True,
    )
    await soon(lambda: "40 100\r\n" in caller.text())

    caller.inputs.put_nowait({"Stdin": {"Data": b"\x03"}})
    await running

    assert caller.code == 130


@pytest.mark.skipif(not psutil.LINUX, reason="only Linux hands orphans to the guard")
@pytest.mark.parametrize("who", ["command", "task", "caller"])
async def test_no_process_is_left_when_the_command_its_task_or_its_caller_ends(
    caller, tmp_path, who
):
    running = caller.start(f"{WITH_A_DAEMON}; read line")
    processes = await take_pids(tmp_path / "pids")

    if who == "command":
        caller.inputs.put_nowait({"Stdin": {"Data": b"\n"}})
    elif who == "task":
        caller.task_ended.set()
    else:
        running.cancel()
    await asyncio.wait([running])

    assert not any(map(is_alive, processes))
    assert who == "caller" or caller.code == {"command": 0, "task": 137}[who]


async def test_only_one_output_chunk_is_sent_to_a_caller_that_does_not_read(caller):
    caller.reads.clear()
    running = caller.start("yes")
    await soon(lambda: caller.outputs)
    for _ in range(100):
        await asyncio.sleep(0)

    running.cancel()
    await asyncio.wait([running])

    assert len(caller.outputs) == 1


async def test_a_missing_program_is_named(caller):
    with pytest.raises(RpcError, match=r"No such file.*no-such"):
        await caller.start("", program="no-such")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root changes the user")
async def test_a_command_runs_as_the_tasks_user(caller):
    user = pwd.getpwnam("nobody")
    caller.launch |= {"user": user.pw_uid, "group": user.pw_gid, "groups": []}
    caller.launch["directory"] = "/"

    await caller.start("id -u >/dev/stdout")

    assert caller.text() == f"{user.pw_uid}\n"

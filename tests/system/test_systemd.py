"""Tests what the server and the node agent tell a stand-in for systemd."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets"),
]

WAIT_S = 60
# Sends SIGHUP when the command line begins to be imported.
RELOADED_EARLY = """
import os, signal, sys
from nodestate.__main__ import main
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the suite may run under nohup
def reload(event, arguments):
    if event == "import" and arguments[0] == "nodestate.cli.main":
        os.kill(os.getpid(), signal.SIGHUP)
sys.addaudithook(reload)
sys.exit(main())
"""


class Service:
    def __init__(self, stack: ExitStack, words: tuple[str, ...]) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        stack.enter_context(self.socket).bind("")
        self.socket.settimeout(WAIT_S)
        name = self.socket.getsockname()[1:].decode()
        self.process = subprocess.Popen(
            [sys.executable, "-c", RELOADED_EARLY, *words],
            env={**os.environ, "NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "9000000"},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        limit = threading.Timer(WAIT_S, self.process.kill)  # ends a wait in `logs`
        limit.start()
        stack.callback(limit.cancel)

    def tells(self, text: str) -> str:
        deadline_s = time.monotonic() + WAIT_S
        while text not in (message := self.socket.recv(4096).decode()):
            assert time.monotonic() < deadline_s, message
        return message

    def logs(self, text: str) -> str:
        assert self.process.stderr is not None
        return next(line for line in self.process.stderr if text in line)


Start = Callable[..., Service]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda *words: Service(stack, words)


def test_server_and_agent_survive_a_reload_and_notify_systemd_of_their_status(
    start: Start, tmp_path: Path
) -> None:
    server = start("agent", "-dev", "-port", "0")
    url = server.logs("server started").split('"url":"')[1].split('"')[0]
    server.logs("certificates reloaded")
    for text in ("EXTEND_TIMEOUT_USEC=", "READY=1", "WATCHDOG=1\nSTATUS=has a leader"):
        server.tells(text)

    seen = tmp_path / "seen"
    node = start(
        *("node", "agent", f"-data-dir={tmp_path}/node", f"-address={url}", "-name=n1"),
        f"-check=child=(env; cat /proc/self/status) > {seen}",
        "-raw-exec",
    )
    node.tells("READY=1")
    node.tells("STATUS=joined: n1")
    while not (seen.exists() and "SigCgt" in (child := seen.read_text())):
        node.tells("WATCHDOG=1")
    assert "NOTIFY_SOCKET" not in child
    assert "WATCHDOG_" not in child
    for mask in ("SigBlk:", "SigIgn:"):
        assert not int(child.split(mask)[1].split()[0], 16) & 1

    task = {"Name": "t", "Driver": "raw_exec", "Config": {"command": "true"}}
    job = {
        "ID": "once",
        "Type": "batch",
        "TaskGroups": [{"Name": "g", "Tasks": [task]}],
    }
    job["Constraints"] = [
        {
            "LTarget": "${attr.nodestate.checks}",
            "Operand": "set_contains",
            "RTarget": "child",
        }
    ]
    urlopen(f"{url}/v1/jobs", json.dumps({"Job": job}).encode()).close()
    assert json.loads(node.logs("task event"))["job"] == "once"

    for service in (node, server):
        service.process.terminate()
        service.tells("STOPPING=1")
        assert service.process.wait(WAIT_S) == 0


def test_a_node_without_servers_is_ready_and_says_why_it_has_not_joined(
    start: Start, tmp_path: Path
) -> None:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        node = start(
            "node", "agent", f"-data-dir={tmp_path}/node", f"-address=http://{address}"
        )
        node.logs("request failed")
        node.tells("READY=1")
        assert "STATUS=not joined: " in node.tells(address)


def test_a_failure_is_told_on_one_line(start: Start, tmp_path: Path) -> None:
    server = start("agent", "-config", f"{tmp_path}/a\nREADY=1")
    assert server.process.wait(WAIT_S) == 1
    assert "\n" not in server.tells("STATUS=failed: Error in configuration")


def test_sighup_still_ends_commands_that_are_not_services(start: Start) -> None:
    assert start("version").process.wait(WAIT_S) == -signal.SIGHUP

"""Tests the lab's fault storms on other systems: the register checker, the input file
and a whole run.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from cluster.checkers.registers import check_linearizable
from cluster.foreign.system import ClusterError, read_system
from cluster.history import NEVER, Answer, Operation, Verb, read_history
from cluster.real.doctor import examine

ROOT = Path(__file__).parents[2]

# The first server keeps all keys in memory, and the second one asks it.
FORGETFUL = """
import socket, socketserver, sys, threading

def split(address):
    host, port = address.split(":")
    return host, int(port)

class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        line = self.rfile.readline()
        if name != "server1":
            with socket.create_connection(split(members.split(",")[0])) as first:
                first.sendall(line)
                return self.wfile.write(first.recv(64))
        key, *value = line.split()
        if value:
            keys[key] = value[0]
        self.wfile.write(keys.get(key, b"") + b"\\n")

keys, (name, members, *addresses) = {}, sys.argv[1:]
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer.request_queue_size = 64
for address in addresses:
    server = socketserver.ThreadingTCPServer(split(address), Handler)
    threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
"""
ADAPTER = """
import asyncio, contextlib

class Adapter:
    def __init__(self, http, address):
        self.address = address.split(":")

    async def write(self, key, value=""):
        reader, writer = await asyncio.open_connection(*self.address)
        with contextlib.closing(writer):
            writer.write(f"{key} {value}\\n".encode())
            if not (line := await reader.readline()):
                raise ConnectionResetError
        return line.decode().strip() or None

    read = write
"""


@pytest.mark.parametrize(
    ("told", "wrong"),
    [
        ("write 1 done, swap 1 to 2 done, read 2 done", None),
        ("write 1 done, write 2 done, read 1 done", "op2"),
        ("write 1 done, read absent done", "op1"),
        ("write 1 done, swap 1 to 2 refused", "op1"),
        ("write 1 done, swap 2 to 3 done", "op1"),
        ("write 1 unknown, read absent done, read 1 done", None),
        ("write 1 unknown, read 1 done, write 2 done, read 1 done", "op3"),
        ("read garbage done", "op0"),
    ],
)
def test_the_linearizability_check_names_the_first_impossible_answer(told, wrong):
    operations = [
        Operation(
            op=f"op{number}",
            client="c",
            node="key",
            verb=Verb(verb),
            seen=" ".join(seen),
            answer=Answer(answer),
            called_ns=2 * number,
            returned_ns=NEVER if answer == "unknown" else 2 * number + 1,
        )
        for number, (verb, *seen, answer) in enumerate(map(str.split, told.split(",")))
    ]

    first = check_linearizable(operations).first

    assert (first and first.op) == wrong


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("command = []", "length >= 1"),
        ('command = ["sh", "${port}"]', "no placeholder 'port'"),
        ('command = ["./no-such-program"]', "not installed"),
        ('command = ["sh"]\nserver = 3', "unknown field"),
        ('command = ["sh"]', "no adapter a.py"),
    ],
)
def test_a_bad_file_is_refused(tmp_path, text, error):
    (tmp_path / "it.toml").write_text(f'adapter = "a.py"\n{text}')

    with pytest.raises(ClusterError, match=error):
        read_system(tmp_path / "it.toml")


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "result"), [("slow", "inconclusive"), ("kill_all", "violated")]
)
def test_a_store_without_a_disk_is_caught_once_it_is_killed(tmp_path, fault, result):
    if reason := examine().reason_against(2):
        pytest.skip(reason)
    (tmp_path / "server.py").write_text(FORGETFUL)
    (tmp_path / "adapter.py").write_text(ADAPTER)
    command = [
        sys.executable,
        "${here}/server.py",
        "${name}",
        "${members}",
        "${client}",
        "${peer_listen}",
    ]
    (tmp_path / "it.toml").write_text(
        f'adapter = "adapter.py"\nservers = 2\ncommand = {command}'
    )
    flags = [
        f"--fault={fault}",
        "--seconds=0.1",
        "--fault-seconds=0.5",
        "--seed=1",
        f"--out={tmp_path}",
    ]

    ran = subprocess.run(
        [sys.executable, "-m", "cluster", "foreign", tmp_path / "it.toml", *flags],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert f"in all: {result}" in ran.stdout, ran.stderr
    assert "kinds are needed; give more --seconds, and no --fault" in ran.stdout
    assert ran.returncode == 1
    (page,) = tmp_path.glob("*/report.html")
    (done,) = read_history(page.with_name("history.jsonl")).faults
    assert done.observed

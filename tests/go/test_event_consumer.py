"""Tests that an event consumer built on Nomad's Go package survives a restart and a restore.

That package crashes on an entry without events.
"""

import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from nodestate.local.processes import take_free_ports
from tests.build import node_body
from tests.go.flags import PLAINLY
from tests.real_server import running_server
from tests.waiting import WORK_DEADLINE_S, read_until

SOURCE = Path(__file__).parent / "consumer"

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("go"), reason="needs Go 1.27 or later"),
]


def go(*arguments):
    return subprocess.run(
        ["go", *arguments],
        cwd=SOURCE,
        capture_output=True,
        text=True,
        check=False,
        timeout=WORK_DEADLINE_S,
    )


@contextmanager
def consuming(directory, address):
    """Run the consumer; yield a function that waits for a line and returns all lines."""
    if (fetched := go("mod", "download")).returncode:
        pytest.skip(f"needs Nomad's Go package: {fetched.stderr[-200:]}")
    built = go("build", *PLAINLY, "-o", directory / "consumer")
    assert built.returncode == 0, built.stderr
    log = directory / "consumer.log"
    environment = {"PATH": os.defpath, "NOMAD_ADDR": f"http://{address}"}

    def lines_up_to(line, count=1):
        lines = read_until(
            lambda: log.read_text().splitlines(),
            lambda found: found.count(line) >= count or process.poll() is not None,
        )
        assert process.poll() is None, log.read_text()
        return lines

    with (
        log.open("w") as output,
        subprocess.Popen(
            directory / "consumer", stdout=output, stderr=output, env=environment
        ) as process,
    ):
        try:
            yield lines_up_to
        finally:
            process.kill()


def register(server, name):
    node = node_body(f"00000000-0000-4000-8000-{ord(name):012}", Name=name)
    assert server.put("/v1/nodes", {"Node": node}).status == 200


def test_a_go_consumer_lives_through_a_restart_and_a_restore(tmp_path):
    http, peer = (f"127.0.0.1:{port}" for port in take_free_ports(2))

    with consuming(tmp_path, http) as lines_up_to:
        with running_server(tmp_path / "server", http=http, peer=peer) as server:
            register(server, "a")
            snapshot = server.get("/v1/operator/snapshot").body
            lines_up_to("NodeRegistration a")
        with running_server(tmp_path / "server", http=http, peer=peer) as server:
            register(server, "b")
            lines_up_to("NodeRegistration b")
            assert server.put("/v1/operator/snapshot", snapshot).status == 200
            # It resumes before the restore, so its third stream begins with a gap.
            lines_up_to("subscribed", count=3)
            register(server, "c")
            lines = lines_up_to("NodeRegistration c")

    assert [line.partition(":")[0] for line in lines] == [
        *("subscribed", "NodeRegistration a", "error EOF"),
        *("subscribed", "NodeRegistration b", "error json"),
        *("subscribed", "NodeRegistration c"),
    ]

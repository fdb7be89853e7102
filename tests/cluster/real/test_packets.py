"""Tests that TCP delivers what was sent while the lab loses, duplicates and reorders packets."""

import subprocess
import sys
from pathlib import Path

import pytest

from cluster.real.doctor import NAMESPACES, examine

ROOT = Path(__file__).parent.parent.parent.parent
RUN_S = 60
PROGRAM = """
import asyncio, random
from cluster.real.packets import Loss, Packets

async def echo(reader, writer):
    while data := await reader.read(1 << 16):
        writer.write(data)

async def main():
    packets = Packets(seed=1)
    packets.start()
    await asyncio.start_server(echo, "127.0.0.3", 5000)
    far = packets.beyond("127.0.0.3")
    reader, writer = await asyncio.open_connection(far, 5000, local_addr=("127.0.0.2", 0))
    packets.harm("127.0.0.2", "127.0.0.3", Loss(lost=0.05, doubled=0.1, overtaken=0.1))
    for number in range(60):
        data = random.Random(number).randbytes(1500)
        writer.write(data)
        assert await reader.readexactly(len(data)) == data
    assert packets.affected_count > 5
    packets.heal()
    before = packets.affected_count
    writer.write(b"last")
    assert await reader.readexactly(4) == b"last"
    assert packets.affected_count == before
    packets.close()

asyncio.run(main())
"""


@pytest.mark.release
def test_tcp_delivers_all_bytes_despite_lost_duplicated_and_reordered_packets():
    reason = examine().reason_against(2)
    if reason:
        pytest.skip(reason)

    run = subprocess.run(
        [*NAMESPACES, sys.executable, "-c", PROGRAM],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=RUN_S,
        check=False,
    )

    assert run.returncode == 0, run.stderr

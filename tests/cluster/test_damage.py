"""Tests how a real server starts on a data directory that is damaged, or in use by
another process.
"""

import pytest

from nodestate.local.processes import ServerProcess
from tests.cluster.running import QUICK, SERVING_S, log_lines
from tests.waiting import soon

pytestmark = pytest.mark.slow


def used_bytes(path):
    """Return how much of a preallocated segment holds records."""
    return len(path.read_bytes().rstrip(b"\0"))


def segment_in_use(files):
    """Return the last segment that anything was written to."""
    segments = sorted(files.data_dir.glob("journal-*.log"))
    return [path for path in segments if used_bytes(path)][-1]


def flip_byte(path, offset):
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 0xFF]))


def lose_the_end(path, lost_bytes):
    """Overwrite the last records with zeros, as a disk does that lost sectors."""
    start = used_bytes(path) - lost_bytes
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(lost_bytes))


def last_words(process):
    """Start a server that must refuse to, and return what it says."""
    process.files.log_path.unlink()
    process.start()
    assert process.wait(within_s=SERVING_S) == 1
    return process.log_text()


async def test_a_torn_tail_is_cut_and_any_other_damage_is_fatal(make_cluster):
    async with make_cluster() as cluster:
        leader, follower, _ = await cluster.roles()
        process = cluster.processes[follower.name]
        nodes = await cluster.register(leader, 5)
        for node in nodes:
            await cluster.set_eligibility(leader, node, "ineligible")
        await cluster.settle()
        process.stop()
        segment = segment_in_use(follower)
        whole = segment.read_bytes()

        flip_byte(segment, used_bytes(segment) // 2)
        evidence = segment.read_bytes()
        said = last_words(process)
        assert all(one in said for one in (segment.name, "byte", "replace this server"))
        assert segment.read_bytes() == evidence

        segment.write_bytes(whole)
        lose_the_end(segment, 1024)
        assert "replace this server" in last_words(process)

        segment.write_bytes(whole)
        with segment.open("r+b") as file:
            file.seek(used_bytes(segment) + 16)  # the last record may end in zeros
            file.write(b"torn" * 25)
        process.start()
        await cluster.wait_for_leader()
        await cluster.agreed_nodes()
        assert len(await soon(lambda: log_lines(process, "journal tail cut"))) == 1

        process.kill()
        lose_the_end(segment_in_use(follower), 1024)
        assert "replace this server" in last_words(process)

        for path in follower.data_dir.iterdir():
            if path.name != "identity":
                path.unlink()
        assert "its log is gone" in last_words(process)

        # The others go on.
        await cluster.set_eligibility(leader, nodes[0], "eligible")


async def test_a_second_process_on_one_directory_is_refused(make_cluster):
    async with make_cluster(count=1) as cluster:
        (files,) = cluster.servers
        second = ServerProcess(files)

        second.start()

        assert second.wait(within_s=SERVING_S) == 1
        assert "in use by another server" in second.log_text()
        assert await cluster.is_serving(files)


async def test_a_write_held_only_by_a_damaged_server_and_the_old_leader_is_not_lost(
    make_cluster,
):
    async with make_cluster(**QUICK) as cluster:
        leader, damaged, behind = await cluster.roles()
        nodes = await cluster.register(leader, 5)
        await cluster.settle()
        cluster.processes[behind.name].freeze()
        await cluster.set_eligibility(leader, nodes[0], "ineligible")
        # Killed while it is frozen, or it would still read what was sent to it.
        cluster.processes[behind.name].kill()
        for files in (leader, damaged):
            cluster.processes[files.name].stop()
        lose_the_end(segment_in_use(damaged), 1024)

        for files in (damaged, behind):
            cluster.processes[files.name].start()
        refusing = cluster.processes[damaged.name]
        assert refusing.wait(within_s=SERVING_S) == 1
        assert "was durable up to" in refusing.log_tail()
        assert "replace this server" in refusing.log_tail()
        cluster.processes[leader.name].start()
        await cluster.wait_for_leader([leader, behind])
        await cluster.settle()

        for files in (leader, behind):
            node = (await cluster.read(files, f"/v1/node/{nodes[0]}")).json
            assert node["SchedulingEligibility"] == "ineligible"

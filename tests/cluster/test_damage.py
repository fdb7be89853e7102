"""What a server makes of a data directory that is not as it left it."""

import os

import pytest

from nodestate.processes import ServerProcess
from tests.cluster.running import SERVING_S, log_lines

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes")]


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


async def follower_with_a_log(cluster):
    """Write something, and return a follower that is stopped, and the ids written."""
    leader = await cluster.wait_for_leader()
    nodes = await cluster.register(leader, 5)
    for node in nodes:
        await cluster.set_eligibility(leader, node, "ineligible")
    await cluster.settle()
    follower = next(f for f in cluster.servers if f.name != leader.name)
    process = cluster.processes[follower.name]
    process.stop()
    return process, nodes


async def check_the_others_go_on(cluster, node):
    leader = await cluster.wait_for_leader(cluster.running)
    answer = await cluster.set_eligibility(leader, node, "eligible")
    assert answer.status == 200, answer.body


async def test_a_directory_that_has_lost_its_log_alone_is_refused(make_cluster):
    async with make_cluster() as cluster:
        process, nodes = await follower_with_a_log(cluster)
        for path in process.files.data_dir.iterdir():
            if path.name != "identity":
                path.unlink()

        process.start()

        assert process.wait(within_s=SERVING_S) == 1
        assert "its log is gone" in process.log_tail()
        await check_the_others_go_on(cluster, nodes[0])


async def test_a_torn_tail_is_cut_and_the_server_serves(make_cluster):
    async with make_cluster() as cluster:
        process, _ = await follower_with_a_log(cluster)
        segment = segment_in_use(process.files)
        with segment.open("r+b") as file:
            file.seek(used_bytes(segment))
            file.write(os.urandom(100))

        process.start()
        await cluster.wait_for_leader()
        await cluster.settle()

        assert len(log_lines(process, "journal tail cut")) == 1
        first, *others = [await cluster.get(f, "/v1/nodes") for f in cluster.servers]
        assert all((o.index, o.body) == (first.index, first.body) for o in others)


async def test_a_flipped_byte_in_the_middle_is_fatal_and_says_what_to_do(make_cluster):
    async with make_cluster() as cluster:
        process, nodes = await follower_with_a_log(cluster)
        segment = segment_in_use(process.files)
        before = segment.read_bytes()
        flip_byte(segment, used_bytes(segment) // 2)
        damaged = segment.read_bytes()

        process.start()

        assert process.wait(within_s=SERVING_S) == 1
        text = process.log_tail()
        assert segment.name in text
        assert "byte" in text
        assert "replace this server" in text
        # It leaves the evidence as it was found.
        assert segment.read_bytes() == damaged != before
        await check_the_others_go_on(cluster, nodes[0])


async def test_a_second_process_on_one_directory_is_refused(make_cluster):
    async with make_cluster(count=1) as cluster:
        (files,) = cluster.servers
        second = ServerProcess(files)

        second.start()

        assert second.wait(within_s=SERVING_S) == 1
        assert "in use by another server" in second.log_text()
        assert await cluster.is_serving(files)


@pytest.mark.parametrize("stop", [ServerProcess.stop, ServerProcess.kill])
async def test_a_lost_end_of_the_journal_is_fatal(make_cluster, stop):
    """A disk that loses its newest sectors loses what shows that they were written."""
    async with make_cluster() as cluster:
        process, nodes = await follower_with_a_log(cluster)
        process.start()
        await cluster.wait_for_leader()
        await cluster.settle()
        stop(process)
        lose_the_end(segment_in_use(process.files), 1024)

        process.start()

        assert process.wait(within_s=SERVING_S) == 1
        assert "replace this server" in process.log_tail()
        await check_the_others_go_on(cluster, nodes[0])


async def test_what_only_a_damaged_server_and_the_old_leader_have_is_not_lost(
    make_cluster,
):
    async with make_cluster() as cluster:
        leader = await cluster.wait_for_leader()
        nodes = await cluster.register(leader, 5)
        await cluster.settle()
        damaged, behind = (f for f in cluster.servers if f.name != leader.name)
        cluster.processes[behind.name].freeze()
        written = await cluster.set_eligibility(leader, nodes[0], "ineligible")
        assert written.status == 200, written.body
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
            node = (await cluster.get(files, f"/v1/node/{nodes[0]}")).json
            assert node["SchedulingEligibility"] == "ineligible"

"""Tests `local log` and `operator journal` while real servers take writes."""

import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import sha256
from itertools import pairwise
from urllib.request import urlopen

import pytest

from nodestate.client import SyncClient
from nodestate.fsm.digests import Digester
from nodestate.replication.agreement import SHOWN_LENGTH
from nodestate.replication.log_rows import SideBySide
from nodestate.storage.read_only import ReadOnlyDirectory
from nodestate.storage.records import segment_name
from tests.cli.conftest import run_command
from tests.cluster.running import STEADY
from tests.local.running import DONE_S, NODESTATE, running_up
from tests.steps import finish
from tests.waiting import until

SETTINGS = {
    **STEADY,
    "segment_bytes": 64 << 10,
    "snapshot_entries": 50,
    "snapshot_tail_entries": 10,
    "digest_entries": 10,
}
PADDING = {f"key{number}": "v" * 200 for number in range(8)}
SEGMENTS_FILLED = 8
WRITES_AHEAD_MAX = 15
"""On a busy machine, `-follow` could otherwise stand still until a whole segment is gone."""


def write_until(is_done, address, followed_path):
    """Return the indexes of the acknowledged writes."""
    indexes = []
    with SyncClient(address) as client:
        while not is_done.is_set():
            for number in range(WRITES_AHEAD_MAX):
                meta = {**PADDING, "write": str(len(indexes))}
                node = {"Name": f"{address[-5:]}-{number}", "Meta": meta}
                indexes.append(client.nodes.register_external(node).index)
            until(
                lambda: f'{{"Index":{indexes[-1]},"Term"' in followed_path.read_text()
            )
    return indexes


def lines_of(*words):
    ran = run_command([*words])
    assert ran.code == 0, ran.err
    return [json.loads(line) for line in ran.out.splitlines()]


def check_unbroken(lines):
    indexes = [line["Index"] for line in lines if "Index" in line]
    assert all(later - one in {0, 1} for one, later in pairwise(indexes)), indexes


def digest_of(state):
    digests = finish(Digester().steps(state))
    return sha256(b"".join(digest for _, digest in digests)).hexdigest()


@pytest.mark.release
def test_local_log_and_operator_journal_work_during_writes_and_compaction(tmp_path):
    settings = {f"NODESTATE_{name.upper()}": str(x) for name, x in SETTINGS.items()}
    directories = {f"server{n}": tmp_path / f"data/server{n}" for n in (1, 2, 3)}
    is_done = threading.Event()
    followed_path = tmp_path / "followed"
    with (
        running_up(tmp_path, "-data-dir=.", environment=os.environ | settings) as up,
        followed_path.open("wb") as output,
        ThreadPoolExecutor() as pool,
    ):
        local_log = ["local", "log", "-json", "-from=1", f"-address={up.addresses}"]
        follower = subprocess.Popen([*NODESTATE, *local_log, "-follow"], stdout=output)
        until(followed_path.read_text)
        writers = [
            pool.submit(write_until, is_done, address, followed_path)
            for address in up.addresses.split(",")[:2]
        ]

        def read_everything():
            check_unbroken(lines_of(*local_log))
            for directory in directories.values():
                for flags in ([], ["-events"]):
                    lines = lines_of("operator", "journal", *flags, str(directory))
                    assert not any(line.get("IsReplaced") for line in lines)
                    # An installed snapshot leaves a true gap in one server's journal.
                    if (
                        "snapshot installed"
                        not in directory.with_suffix(".log").read_text()
                    ):
                        check_unbroken(lines)
            names = {one.name for one in directories["server1"].glob("journal-*.log")}
            return min(names) > segment_name(SEGMENTS_FILLED)

        try:
            until(read_everything)
        finally:
            is_done.set()
        acknowledged = {index for writer in writers for index in writer.result()}
        first_address = up.addresses.split(",")[0]
        own, replayed = until(lambda: both_digests(first_address, directories))
    assert follower.wait(DONE_S) == 0
    assert replayed == own

    followed = [json.loads(line) for line in followed_path.read_text().splitlines()]
    applied = {one["Index"] for one in followed if one["Events"]}
    assert {one["Index"] for one in followed} == set(range(1, max(applied) + 1))
    assert acknowledged <= applied


def both_digests(address, directories):
    """Return the server's last digest and the replayed one, if that index can be replayed."""
    with SyncClient(address) as client:  # so that the next look finds a later digest
        client.nodes.register_external({"Name": os.urandom(4).hex()})
    with urlopen(f"{address}/v1/agent/self") as answer:
        stats = json.load(answer)["stats"]["raft"]
    index = int(stats["digest_index"])
    readable = {name: ReadOnlyDirectory(one) for name, one in directories.items()}
    with closing(SideBySide(readable, pytest.fail)) as logs:
        logs.begin(index, 0)
        if not logs.replay.move_to(index):
            return None
    return stats["digest"], digest_of(logs.replay.state)[:SHOWN_LENGTH]

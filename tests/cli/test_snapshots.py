"""Tests the `operator snapshot` commands."""

import base64
import errno
import json
import os
import random
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from nodestate.cli.cluster.snapshot_files import read_snapshot_file
from nodestate.cli.terminal import size
from nodestate.errors import SnapshotError
from nodestate.fsm.snapshot import encode_pieces
from nodestate.raft.members import (
    ClusterImage,
    Configuration,
    MemberEntry,
    encode_image,
)
from nodestate.raft.messages import Formation
from nodestate.storage.snapshot_format import SnapshotMeta
from tests.build import new_state
from tests.cli.conftest import run_command
from tests.fsm.images import encode_state
from tests.fsm.saving import pieces_of
from tests.fsm.states import full_state
from tests.scripted_server import Answer
from tests.server.api.restoring import digest_of, file_of
from tests.systems import replace_syncs

# Snapshot files that are read without a server.

MEMBERS = (
    MemberEntry("server1", "a", "10.0.0.1:4647", "10.0.0.1:4646", is_voter=True),
    MemberEntry("server2", "b", "10.0.0.2:4647", "10.0.0.2:4646", is_voter=False),
)
IMAGE = ClusterImage(Formation("cluster", (("server1", "a"),)), Configuration(MEMBERS))
META = SnapshotMeta(
    index=70,
    term=3,
    configuration=encode_image(IMAGE),
    configuration_index=2,
    cluster_id="cluster",
)


def snapshot_bytes(state, meta=META):
    return file_of(pieces_of(state), meta)


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "backup.snap"
    path.write_bytes(snapshot_bytes(full_state()))
    return path


def test_reading_a_snapshot_file_gives_its_state_and_table_counts(path):
    found = read_snapshot_file(path)

    assert found.meta == META
    assert found.name == "snapshot-00000000000000000070-3.snap"
    assert found.byte_count == path.stat().st_size
    assert found.members() == MEMBERS
    assert encode_state(found.state) == encode_state(full_state())
    names = [name for name, _, _ in found.records()]
    for table in found.tables:
        assert table.count == names.count(table.name) > 0
        assert table.bytes > 0


def test_a_snapshot_of_an_empty_state_is_read(tmp_path):
    path = tmp_path / "empty.snap"
    path.write_bytes(
        snapshot_bytes(new_state(version=0), replace(META, configuration=b""))
    )

    found = read_snapshot_file(path)

    assert found.members() == ()
    assert list(found.records()) == []
    assert {(table.count, table.bytes) for table in found.tables} == {(0, 0)}


@pytest.mark.slow
def test_a_damaged_file_is_refused_wherever_the_damage_is(path):
    content = path.read_bytes()
    for position in range(0, len(content), 97):
        spoilt = bytearray(content)
        spoilt[position] ^= 1
        path.write_bytes(spoilt)
        with pytest.raises(SnapshotError):
            read_snapshot_file(path)


def test_a_file_that_lacks_its_end_is_refused(path):
    path.write_bytes(path.read_bytes()[:-1])

    with pytest.raises(SnapshotError, match="ends too early"):
        read_snapshot_file(path)


def test_a_snapshot_with_valid_checksums_but_missing_records_is_refused(tmp_path):
    """Right checksums are not enough: what is in it has to be a state."""
    path = tmp_path / "part.snap"
    path.write_bytes(file_of(list(encode_pieces(full_state()))[:3], META))

    with pytest.raises(SnapshotError, match="records"):
        read_snapshot_file(path)


# `operator snapshot`.

SNAPSHOT = "/v1/operator/snapshot"
CONTENT = file_of([random.Random(1).randbytes(768_000)])


def answer(content=CONTENT, digest=None):
    headers = {"Digest": digest_of(content) if digest is None else digest}
    return Answer(content, headers=headers)


async def test_a_damaged_snapshot_replaces_no_file(scripted, run, path):
    sound = path.read_bytes()
    scripted.on(SNAPSHOT, answer(sound[:400] + b"rot" + sound[403:]))

    ran = await run("operator snapshot save", str(path))

    assert (ran.code, ran.out) == (1, "")
    assert "snapshot is damaged" in ran.err
    assert (list(path.parent.iterdir()), path.read_bytes()) == ([path], sound)


async def test_a_snapshot_is_saved(scripted, run, tmp_path):
    scripted.on(SNAPSHOT, answer())
    path = tmp_path / "backup.snap"

    ran = await run("operator snapshot save", str(path))

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == f"State file written to {path}\n"
    assert path.read_bytes() == CONTENT
    assert list(tmp_path.iterdir()) == [path]
    assert scripted.queries(SNAPSHOT) == [{}]


async def test_save_with_stale_sends_the_parameter_and_replaces_the_old_file(
    scripted, run, tmp_path
):
    scripted.on(SNAPSHOT, answer())
    path = tmp_path / "backup.snap"
    path.write_bytes(b"older")

    await run("operator snapshot save -stale", str(path))

    assert path.read_bytes() == CONTENT
    assert scripted.queries(SNAPSHOT) == [{"stale": "true"}]


@pytest.mark.parametrize("is_there", [True, False])
async def test_save_keeps_a_symlink_and_writes_its_target(
    scripted, run, tmp_path, is_there
):
    scripted.on(SNAPSHOT, answer())
    (tmp_path / "elsewhere").mkdir()
    target, link = tmp_path / "elsewhere" / "backup.snap", tmp_path / "latest.snap"
    if is_there:
        target.write_bytes(b"older")
    link.symlink_to("elsewhere/backup.snap")

    ran = await run("operator snapshot save", str(link))

    assert (ran.code, ran.out) == (0, f"State file written to {link}\n")
    assert link.is_symlink()
    assert target.read_bytes() == CONTENT
    assert list(target.parent.iterdir()) == [target]


async def test_save_to_a_symlink_loop_fails_and_keeps_the_link(scripted, run, tmp_path):
    scripted.on(SNAPSHOT, answer())
    link = tmp_path / "backup.snap"
    link.symlink_to(link)

    ran = await run("operator snapshot save", str(link))

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith(f"Error writing {link}: ")
    assert link.is_symlink()


async def test_a_pipe_is_written_to_and_stays(scripted, run, tmp_path):
    scripted.on(SNAPSHOT, answer(file_of([b"state"])))
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reading = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    ran = await run("operator snapshot save", str(pipe))

    assert (ran.code, ran.out, ran.err) == (0, "", "")
    assert os.read(reading, 1000) == file_of([b"state"])
    assert pipe.is_fifo()
    os.close(reading)


@pytest.mark.parametrize(
    ("bad", "words"),
    [
        (answer(digest=digest_of(b"x")), "is not what the server says it is: sha-256="),
        (answer(digest=""), "is not what the server says it is: no digest"),
        (Answer("No cluster leader", 503), "503 (No cluster leader)"),
    ],
)
async def test_a_failed_or_corrupt_download_keeps_the_old_snapshot_file(
    scripted, run, tmp_path, bad, words
):
    scripted.on(SNAPSHOT, bad)
    path = tmp_path / "backup.snap"
    path.write_bytes(b"older")

    ran = await run("operator snapshot save", str(path))

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith("Failed to get snapshot file: ")
    assert words in ran.err
    assert path.read_bytes() == b"older"
    assert list(tmp_path.iterdir()) == [path]


async def test_a_failed_fsync_keeps_the_old_snapshot_file(
    scripted, run, tmp_path, monkeypatch
):
    def fail(descriptor):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    scripted.on(SNAPSHOT, answer())
    path = tmp_path / "backup.snap"
    path.write_bytes(b"older")
    replace_syncs(monkeypatch, fail)

    ran = await run("operator snapshot save", str(path))

    assert (ran.code, ran.err) == (1, f"Error writing {path}: Input/output error\n")
    assert path.read_bytes() == b"older"
    assert list(tmp_path.iterdir()) == [path]


async def test_a_file_that_cannot_be_written_is_named(scripted, run, tmp_path):
    path = tmp_path / "missing" / "backup.snap"

    ran = await run("operator snapshot save", str(path))

    assert ran.code == 1
    assert ran.err == f"Error writing {path}: No such file or directory\n"
    assert scripted.asked == []


@pytest.mark.parametrize(
    ("flags", "query"),
    [
        ([], {"all_keys": "true"}),
        (["-force"], {"force": "true", "all_keys": "true"}),
        (["-yes"], {"all_keys": "false", "same_cluster": "false"}),
        (["-forget-work"], {"all_keys": "true", "keep_work": "false"}),
    ],
)
async def test_a_snapshot_is_restored(scripted, run, tmp_path, flags, query):
    path = tmp_path / "backup.snap"
    path.write_bytes(CONTENT)
    scripted.on(SNAPSHOT, Answer(b""))

    ran = await run("operator snapshot restore", *flags, str(path))

    assert (ran.code, ran.out, ran.err) == (0, "Snapshot Restored\n", "")
    asked = scripted.asked[-1]
    assert (asked.body, asked.query) == (CONTENT, query)
    assert asked.headers["Digest"] == digest_of(CONTENT)


@pytest.mark.parametrize("flags", [[], ["-yes"]])
async def test_neither_yes_nor_a_question_consents_to_forgotten_work(
    scripted, run, tmp_path, flags
):
    path = tmp_path / "backup.snap"
    path.write_bytes(CONTENT)
    text = "it would run 1 batch job again: web. Nothing was changed: add -forget-work"
    scripted.on(SNAPSHOT, Answer(text, 412))

    ran = await run("operator snapshot restore", *flags, str(path))

    assert (ran.code, ran.out) == (1, "")
    assert "1 batch job again: web" in ran.err
    assert "add -forget-work" in ran.hint


async def test_a_failed_restore_prints_the_reason(scripted, run, tmp_path):
    path = tmp_path / "backup.snap"
    missing = await run("operator snapshot restore", str(path))
    path.write_bytes(CONTENT)
    scripted.on(
        SNAPSHOT,
        Answer("another restore is under way", 409),
        Answer("outcome unknown", 504, headers={"X-Nodestate-Outcome": "unknown"}),
    )
    refused = await run("operator snapshot restore", str(path))
    unknown = await run("operator snapshot restore", str(path))

    assert missing.err == f"Error reading {path}: No such file or directory\n"
    assert refused.err == (
        "Failed to restore snapshot: "
        "Unexpected response code: 409 (another restore is under way)\n"
    )
    assert (missing.code, refused.code, unknown.code) == (1, 1, 3)


# Files without a server


def test_a_file_is_inspected(path):
    ran = run_command(["operator", "snapshot", "inspect", str(path)])

    assert (ran.code, ran.err) == (0, "")
    above, below = ran.out.split("\n\n")
    lines = [line.split(" = ") for line in above.splitlines()]
    assert {name.strip(): text for name, text in lines} == {
        "ID": "snapshot-00000000000000000070-3.snap",
        "Size": size(path.stat().st_size),
        "Index": "70",
        "Term": "3",
        "Cluster": "cluster",
        "Voters": "server1",
        "Learners": "server2",
        "Keyring": ANY,
    }
    rows = [line.split(maxsplit=2) for line in below.splitlines()]
    assert rows[0] == ["Table", "Count", "Size"]
    counts = {name: int(count) for name, count, _ in rows[1:]}
    total = counts.pop("Total")
    assert counts["nodes"] == len(full_state().nodes)
    assert total == sum(counts.values())


def test_snapshot_inspect_with_json_prints_index_members_and_tables(path):
    ran = run_command(["operator", "snapshot", "inspect", "-json", str(path)])

    found = json.loads(ran.out)
    assert (found["Index"], found["Term"]) == (70, 3)
    assert found["Members"][1] == {
        "Address": "10.0.0.2:4647",
        "ID": "server2",
        "Voter": False,
    }
    (nodes,) = [table for table in found["Tables"] if table["Name"] == "nodes"]
    assert nodes["Count"] == len(full_state().nodes)
    assert nodes["Bytes"] > 0


@pytest.mark.slow
def test_the_records_are_lines_of_json(path):
    ran = run_command(["operator", "snapshot", "state", str(path)])

    lines = [json.loads(line) for line in ran.out.splitlines()]
    nodes = [line for line in lines if line["Table"] == "nodes"]
    assert [line["Key"] for line in nodes] == full_state().node_keys
    assert nodes[0]["Record"]["Datacenter"] == "dc1"
    assert {line["Table"] for line in lines} > {"nodes", "jobs", "evaluations"}


def test_the_records_show_no_digest_of_a_secret(path):
    """A node's digest is the key with which its tasks' tokens are signed."""
    state = full_state()

    ran = run_command(["operator", "snapshot", "state", str(path)])

    hidden = [
        *state.node_secrets.values(),
        *(one.ciphertext for one in state.variables.values()),
    ]
    assert len(hidden) > len(state.node_secrets) > 0
    assert not [one for one in hidden if base64.b64encode(one).decode() in ran.out]


@pytest.mark.parametrize("command", ["inspect", "state"])
def test_a_file_that_cannot_be_used_is_named(tmp_path, command):
    path = tmp_path / "backup.snap"
    missing = run_command(["operator", "snapshot", command, str(path)])
    path.write_bytes(b"no snapshot, and long enough to be one")
    wrong = run_command(["operator", "snapshot", command, str(path)])

    assert missing.err == f"Error reading {path}: No such file or directory\n"
    assert wrong.err == f"Error reading {path}: it does not begin as a snapshot does\n"
    assert (missing.code, wrong.code) == (1, 1)
    assert (missing.out, wrong.out) == ("", "")

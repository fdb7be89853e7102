"""What each release has stored opens with today's code, whole, and takes writes.

A failure means that an upgrade would lose or change users' data. `write.py` says what is in a
release's folder, and how to add one.
"""

import json
import lzma
import re
import sys
import tarfile
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from functools import cache
from pathlib import Path

import pytest

from nodestate.cli.cluster.snapshot_files import read_snapshot_file
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from nodestate.replication.replay import Replay
from nodestate.storage.read_only import ReadOnlyDirectory
from nodestate.storage.snapshot_format import parse_name
from nodestate.storage.stored_log import StoredLog
from tests.agents.hosts import agent, kill_all_in
from tests.real_server import RealServer
from tests.stored.answers import differences, read_history, without_indexes
from tests.stored.user import NO_CHECKS, QUIET, User, job
from tests.waiting import until

FOLDERS = sorted((Path(__file__).parent / "releases").iterdir())
CORRECTIONS = [
    # Tools loop over these maps.
    (11, r"\.(Attributes|Drivers|Meta|Details|QueuedAllocations): None then, \{\} now"),
    (14, r"\.FailedTGAllocs: None then, \{\} now"),
    # A task shows the restart policy that it has from its group.
    (4, r"\.Tasks\.main\.RestartPolicy: None then"),
    # A node that names no dynamic ports shows the range that the scheduler uses.
    (4, r"\.(Min|Max)DynamicPort: 0 then"),
    # The policy `read` stands for as many capabilities as in Nomad.
    (3, r"\.RulesJSON\.Namespaces\.default\.Capabilities: "),
    # A node shows its resources in Nomad's older fields too.
    (3, r"/v1/node/[-\w]+\.(Reserved: None|Resources\.\w+: 0) then"),
    # The history says why an allocation has failed.
    (5, r"\.Fields\.Failure: new now"),
    # The raise to version 6 counts a parent's children anew.
    (5, r"children\d-periodic\.JobSummary\.(Children\.|ModifyIndex)"),
]
"""The differences that are meant: the last state version whose release differs, and a pattern."""
RESTORE_CORRECTIONS = [
    # The leader evaluates the jobs again.
    (LATEST_VERSION, r"^\./v1/evaluations\.[-\w]+: new now"),
    # Children are counted anew, and a child that was registered again had lost its parent.
    (11, r"children\d-periodic\.JobSummary\.Children\."),
]
MOVED_DEADLINE = re.compile(
    r"(?P<record>.*?)\.(WaitUntil|TaskGroups\.\w+\.RequireProgressBy)"
    r": '(?P<then>.*)' then, '(?P<now>.*)' now"
)

pytestmark = pytest.mark.slow
each_release = pytest.mark.parametrize("folder", FOLDERS, ids=lambda one: one.name)


@cache
def answers_of(folder):
    return json.loads(lzma.decompress((folder / "answers.json.xz").read_bytes()))


def unpack(archive, target):
    with tarfile.open(archive) as opened:
        # Debian 12's Python has no filters yet, and later ones warn without.
        opened.extraction_filter = lambda member, _: member
        opened.extractall(target)


@contextmanager
def serving(place):
    with RealServer(place / "server", **QUIET) as server:
        yield User(server.address)


def without_the_step(lines):
    """Leave out the deadlines that have moved, all alike, by the time that the data was stored."""
    moved = [*filter(None, map(MOVED_DEADLINE.fullmatch, lines))]
    shifts_s = {round(_seconds(one["now"]) - _seconds(one["then"])) for one in moved}
    assert all(max(shifts_s) - 1 <= one > 0 for one in shifts_s), lines
    indexes = tuple(f"{one['record']}.ModifyIndex: " for one in moved)
    return [
        line
        for line in lines
        if not (MOVED_DEADLINE.fullmatch(line) or line.startswith(indexes))
    ]


def _seconds(text):
    return datetime.fromisoformat(text).timestamp()


def assert_same(folder, then, now, corrections=CORRECTIONS):
    version = answers_of(folder)["version"]
    meant = [pattern for last, pattern in corrections if version <= last]
    found = [
        line
        for line in without_the_step([*differences(then, now)])
        if not any(re.search(pattern, line) for pattern in meant)
    ]
    assert not found, "\n".join(found[:20])


def assert_takes_writes(user):
    """Check that a stored node takes a new job, and that a variable can be written."""
    user.set_scheduler(is_paused=False)
    user.run(job("new", "versions1"))
    user.put("/v1/var/new", {"Items": {"written": "today"}})

    (placed,) = user.allocations("new")
    assert (placed["NodeName"], placed["ClientStatus"]) == ("versions1", "running")
    assert user.get("/v1/var/new")["Items"] == {"written": "today"}


def test_each_released_state_version_has_a_folder():
    versions = {answers_of(one)["version"] for one in FOLDERS}

    assert versions >= set(range(3, OLDEST_LIVE_VERSION + 1))


@each_release
def test_the_journal_replays_to_the_state_of_the_backup(folder, tmp_path):
    """This compares all tables, also those that no answer shows."""
    unpack(folder / "server.tar.xz", tmp_path)
    directory = ReadOnlyDirectory(tmp_path / "server/data")
    snapshot_index, _ = max(filter(None, map(parse_name, directory.names())))
    saved = read_snapshot_file(folder / "backup.snap").state

    with closing(StoredLog(directory)) as log:
        log.read_mark()
        log.read_journal()
        log.apply_up_to(log.last_index)
        replay = Replay([log], on_damage=pytest.fail)
        assert replay.move_to(log.last_index)

    assert log.last_index - snapshot_index > 50
    assert replay.state.version == answers_of(folder)["version"]
    for table in saved.tables:
        assert getattr(replay.state, table.name) == getattr(saved, table.name), (
            table.name
        )


@each_release
def test_a_killed_servers_directory_gives_the_same_answers(folder, tmp_path):
    then = answers_of(folder)
    unpack(folder / "server.tar.xz", tmp_path)

    with serving(tmp_path) as user:
        user.wait_for_version(LATEST_VERSION)

        now = {path: user.get(path) for path in then["records"]}
        assert_same(folder, then["records"], now)
        assert_same(folder, then["history"], read_history(user)[: len(then["history"])])
        assert_takes_writes(user)


@each_release
def test_a_restored_backup_gives_the_same_answers(folder, tmp_path):
    then = answers_of(folder)
    keys = b"".join(one.read_bytes() for one in folder.glob("backup.keyring"))
    body = keys + (folder / "backup.snap").read_bytes()

    with serving(tmp_path) as user:
        user.bootstrap()
        user.put(f"/v1/operator/snapshot?keyring_bytes={len(keys)}", body)
        user.wait_for_version(LATEST_VERSION)

        now = {path: user.get(path) for path in then["records"]}
        both = without_indexes([then["records"], now])
        assert_same(folder, *both, CORRECTIONS + RESTORE_CORRECTIONS)
        assert_takes_writes(user)


@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
@pytest.mark.parametrize(
    "folder",
    [one for one in FOLDERS if (one / "agent.tar.xz").exists()],
    ids=lambda one: one.name,
)
def test_an_agent_resumes_its_service_and_repeats_no_finished_work(folder, tmp_path):
    unpack(folder / "agent.tar.xz", tmp_path)
    data = tmp_path / "node"

    def starts(allocation):
        path = data / "alloc" / allocation["ID"] / "alloc/data/starts"
        return len(path.read_text().split())

    with ExitStack() as stack:
        user = stack.enter_context(serving(tmp_path))
        user.wait_for_version(LATEST_VERSION)
        (node,) = user.get("/v1/nodes")
        (service,), (batch,) = user.allocations("service"), user.allocations("batch")
        assert (batch["ClientStatus"], starts(service)) == ("running", 2)
        stack.callback(kill_all_in, data)

        stack.enter_context(
            agent(
                data,
                *NO_CHECKS,
                NOMAD_ADDR=f"http://{user.http.address}",
                DOCKER_HOST=f"unix://{tmp_path}/no-docker",
            )
        )
        until(lambda: user.allocations("batch")[0]["ClientStatus"] == "complete")
        until(lambda: starts(service) > 2)

        assert (starts(service), starts(batch)) == (3, 1)
        assert [one["ID"] for one in user.get("/v1/nodes")] == [node["ID"]]
        assert len(user.get("/v1/allocations")) == 2

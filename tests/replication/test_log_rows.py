"""Tests how the logs of several servers are joined into the rows that `local log` shows."""

import shutil
from contextlib import ExitStack
from hashlib import sha256
from types import SimpleNamespace

import pytest

from nodestate.errors import JournalError
from nodestate.fsm import machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import AddRestorePiece, BeginRestore, FinishRestore
from nodestate.model.outcome import IdempotencyKey
from nodestate.replication.log_rows import SETTLING_S, UNKNOWN_FATE, SideBySide
from nodestate.replication.replay import TOO_OLD, Replay
from nodestate.storage.applied import APPLIED_FILE
from nodestate.storage.identity import IDENTITY_FILE
from nodestate.storage.read_only import ReadOnlyDirectory
from nodestate.storage.records import segment_name
from tests.build import new_state
from tests.replication.written_logs import (
    NOOP,
    START,
    Server,
    body_of,
    close_node,
    logged,
    purge,
    register,
    registrations,
    three_servers,
)

APPLIED = "applied applied applied"
LOST = logged(4, 2, close_node(1))
KEPT = logged(4, 3, NOOP, purge(1))
LONG = START + registrations(4, 30)


class Watched:
    """The rows of some servers, each as one text."""

    def __init__(self, servers, first_index=None, newest_count=50):
        self.damages = []
        disks = {one.identity.server_id: one.disk for one in servers}
        self.logs = SideBySide(disks, self.damages.append)
        self.logs.begin(first_index, newest_count)
        self.rows = list(self.logs.take_rows())
        self.first = [text_of(row) for row in self.rows]
        self._now_s = 0.0

    def step(self, after_s=0.0):
        self._now_s += after_s
        self.logs.read_on(self._now_s)
        return [text_of(row) for row in self.logs.take_rows(self._now_s)]

    def settled(self):
        return self.step() + self.step(SETTLING_S)


def text_of(row):
    events = [type(one).__name__ for one in row.events]
    note = [f"({row.note})"] if row.note else []
    place = f"{row.index}/{row.term}"
    return " ".join([place, *row.servers.values(), *row.subjects, *events, *note])


async def cut_off():
    """Return three servers, of which the first has stored a write that the others lack."""
    servers = await three_servers()
    await servers[0].store(LOST)
    for server in servers[1:]:
        await server.apply(KEPT)
    return servers


# The servers' words


async def test_a_cut_off_leaders_write_is_stored_and_then_replaced():
    servers = await cut_off()
    assert Watched(servers, 3).first == [
        f"3/2 {APPLIED} machine-1 NodeRegisteredEvent",
        "4/2 stored - - machine-1",
        "4/3 - applied applied",
        "5/3 - applied applied machine-1 NodePurged",
    ]

    await servers[0].apply(KEPT)

    assert Watched(servers, 4).first == [
        "4/2 replaced - - machine-1",
        f"4/3 {APPLIED}",
        f"5/3 {APPLIED} machine-1 NodePurged",
    ]


@pytest.mark.parametrize("mark", [(4, 3), (5, 3)])
async def test_a_lost_write_is_not_applied_under_a_mark_that_is_ahead_of_the_journal(
    mark,
):
    servers = await cut_off()
    servers[0].mark(*mark)

    assert Watched(servers, 4).first[0] == "4/2 stored - - machine-1"


async def test_entries_of_the_marks_term_are_applied_though_the_journal_ends_before_it():
    server = Server()
    await server.store(START)
    server.mark(9, 2)

    assert Watched([server], 3).first == ["3/2 applied machine-1 NodeRegisteredEvent"]


async def test_entries_after_the_applied_mark_are_shown_as_stored():
    server = Server()
    await server.store(START + KEPT)
    server.mark(2, 2)

    assert [row.servers["server1"] for row in Watched([server]).rows] == [
        *["applied"] * 2,
        *["stored"] * 3,
    ]


async def test_the_applied_mark_of_another_data_directory_is_ignored():
    server, other = Server(), Server(incarnation="other")
    await server.store(START)
    await other.apply(START)
    server.disk.replace_file(APPLIED_FILE, other.disk.read_file(APPLIED_FILE))

    assert Watched([server], 3).first == ["3/2 stored machine-1"]


async def test_an_installed_snapshot_replaces_lost_entries_and_compacts_kept_ones():
    servers = await cut_off()

    await servers[0].install(START + KEPT)

    assert Watched(servers, 3).first == [
        "3/2 compacted applied applied machine-1 NodeRegisteredEvent",
        "4/2 replaced - - machine-1",
        "4/3 compacted applied applied",
        "5/3 compacted applied applied machine-1 NodePurged",
    ]


@pytest.mark.parametrize(("term", "note"), [(2, TOO_OLD), (3, UNKNOWN_FATE)])
async def test_a_compacted_entry_is_known_to_be_committed_only_by_the_snapshots_term(
    term, note
):
    server = Server()
    await server.store(START + LOST)
    await server.install(START + LOST + logged(5, term, NOOP))

    assert Watched([server], 4).first == [f"4/2 compacted machine-1 ({note})"]


async def test_a_truncated_entry_that_is_committed_later_is_not_replaced():
    """Figure 8 of the Raft paper."""
    servers = await three_servers()
    await servers[0].store(LOST)
    await servers[0].store(logged(4, 3, NOOP))
    assert Watched(servers, 4).first[0] == "4/2 replaced - - machine-1"

    await servers[1].apply(LOST + logged(5, 4, NOOP))

    assert Watched(servers, 4).first[:2] == [
        "4/2 - applied - machine-1 NodeEligibilityUpdated",
        "4/3 stored - -",
    ]


@pytest.mark.parametrize(("applied_index", "word"), [(3, "compacted"), (4, "replaced")])
async def test_a_later_terms_entry_is_lost_where_an_earlier_term_has_committed(
    applied_index, word
):
    behind, ahead = Server("server1"), Server("server2")
    await behind.store(START + logged(4, 3, NOOP))
    await ahead.apply(START + LOST)
    ahead.mark(applied_index, 2)
    await behind.install(START + LOST + logged(5, 4, NOOP))

    words = Watched([behind, ahead], 4).rows[-1].servers

    assert words["server1"] == word


async def test_a_server_without_a_journal_shows_no_entries_and_no_damage():
    servers = [Server("server1"), Server("server2")]
    await servers[1].apply(START)

    watched = Watched(servers, 3)

    assert watched.first == ["3/2 - applied machine-1 NodeRegisteredEvent"]
    assert watched.damages == []


async def test_the_logs_of_two_clusters_are_not_joined():
    servers = [Server("server1"), Server("server2", cluster_id="other")]
    for server in servers:
        await server.apply(START)

    with pytest.raises(JournalError, match="server2 has the log of cluster other"):
        Watched(servers)


async def test_without_a_first_index_the_newest_rows_are_shown():
    servers = await cut_off()

    shown = {count: Watched(servers, None, count).rows for count in (2, 3)}

    assert [(row.index, row.term) for row in shown[2]] == [(4, 2), (5, 3)]
    assert [(row.index, row.term) for row in shown[3]] == [(4, 2), (4, 3), (5, 3)]


# The names of nodes that the state lacks


PURGED = START + logged(4, 2, purge(1), *[NOOP] * 60)
LATE = logged(65, 2, close_node(1))


@pytest.mark.parametrize("first_index", [1, 65])
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_purged_node_has_the_name_of_its_registration(
    first_index, has_snapshot
):
    server = Server()
    await server.apply(PURGED + LATE)
    if has_snapshot:
        server.save_snapshot(PURGED)

    assert Watched([server], first_index).rows[-1].subjects == ["machine-1"]


async def test_a_purged_node_has_the_name_that_an_older_snapshot_knows():
    server = Server()
    await server.apply(PURGED + LATE)
    server.save_snapshot(START)
    await server.compact(PURGED)

    assert Watched([server], 65).rows[-1].subjects == ["machine-1"]


async def test_an_entry_too_old_to_replay_has_the_name_that_a_later_snapshot_knows():
    server = Server()
    log = LONG + logged(31, 2, *[close_node(1)] * 3)
    await server.apply(log)
    await server.compact(log[:32])

    (row, *_) = Watched([server], 31).rows

    assert (row.note, row.subjects) == (TOO_OLD, ["machine-1"])


async def test_a_node_whose_registration_was_lost_has_its_name():
    servers = await cut_off()
    await servers[0].store(logged(4, 2, register(7), close_node(7)))
    await servers[0].apply(KEPT)

    assert Watched(servers, 5).first[0] == "5/2 replaced - - machine-7"


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_following_knows_a_purged_node_after_its_files_are_gone(is_compacted):
    server = Server()
    await server.apply(LONG)
    if is_compacted:
        await server.compact(LONG[:29])
    watched = Watched([server], 31)
    log = LONG + logged(31, 2, purge(1)) + registrations(32, 50)
    await server.apply(log[30:])
    watched.settled()
    for name in server.disk.names():
        if name.endswith(".snap"):
            server.disk.remove_file(name)
    await server.compact(log)

    await server.apply(logged(51, 2, close_node(1)))

    assert watched.step() == ["51/2 applied machine-1 (refused: node not found)"]


# Events and notes


@pytest.fixture
def replayed(monkeypatch):
    """The index of each entry that goes through the state machine."""
    indexes = []
    apply = machine.apply

    def counting(state, index, *rest):
        indexes.append(index)
        return apply(state, index, *rest)

    monkeypatch.setattr(machine, "apply", counting)
    return indexes


async def test_each_entry_is_replayed_once_from_the_newest_snapshot_before_it(replayed):
    servers = await three_servers(LONG)
    for server, index in zip(servers, (10, 20, 28), strict=True):
        server.save_snapshot(LONG[:index])
    replayed.clear()

    watched = Watched(servers, 28)

    assert replayed == list(range(21, 31))
    assert watched.first[0] == f"28/2 {APPLIED} machine-28 NodeRegisteredEvent"
    assert len(watched.logs.replay.state.nodes) == 28


async def test_entries_before_the_oldest_snapshot_are_too_old_to_replay():
    server = Server()
    await server.apply(LONG)
    await server.compact(LONG[:29])

    *old, new = Watched([server], 1).rows

    assert 1 < old[0].index <= old[-1].index == 29
    assert {(row.note, row.events) for row in old} == {(TOO_OLD, ())}
    assert text_of(new) == "30/2 applied machine-30 NodeRegisteredEvent"


async def test_the_replay_goes_on_from_one_servers_log_to_anothers():
    behind, ahead = Server("server1"), Server("server2")
    await behind.apply(LONG[:29])
    await ahead.apply(LONG)
    await ahead.journal.compact(30)

    assert Watched([behind, ahead], 30).first == [
        "30/2 - applied machine-30 NodeRegisteredEvent"
    ]


async def test_a_gap_of_one_entry_between_two_logs_ends_the_replay():
    behind, ahead = Server("server1"), Server("server2")
    await ahead.apply(LONG)
    await ahead.journal.compact(30)
    oldest = Watched([ahead], 1).rows[0].index
    await behind.apply(LONG[: oldest - 2])

    assert Watched([behind, ahead], 30).rows[0].note == TOO_OLD


async def test_a_snapshot_of_another_cluster_is_not_replayed():
    server, other = Server(), Server(cluster_id="other")
    await server.apply(LONG)
    name = other.save_snapshot(LONG[:29])
    server.disk.replace_file(name, other.disk.read_file(name))

    (damage,) = Watched([server], 30).damages

    assert damage.endswith("it is of another cluster, other")


async def test_a_damaged_snapshot_is_reported_and_the_replay_starts_earlier():
    server = Server()
    await server.apply(LONG)
    name = server.save_snapshot(LONG[:29])
    server.disk.flip_bit(name, 2000)

    watched = Watched([server], 30)

    assert watched.first == ["30/2 applied machine-30 NodeRegisteredEvent"]
    (damage,) = watched.damages
    assert damage.startswith(f"{name} of server1 cannot be used: ")


async def test_a_snapshot_that_is_removed_after_the_listing_is_no_damage(monkeypatch):
    server = Server()
    await server.apply(LONG)
    await server.compact(LONG[:28])
    read_file = server.disk.read_file

    def replacing(name):
        if name.endswith("28-2.snap"):
            server.save_snapshot(LONG[:29])
            server.disk.remove_file(name)
        return read_file(name)

    monkeypatch.setattr(server.disk, "read_file", replacing)
    watched = Watched([server], 30)

    assert watched.first == ["30/2 applied machine-30 NodeRegisteredEvent"]
    assert watched.damages == []


async def test_a_note_says_why_an_entry_has_no_events():
    key = IdempotencyKey("key", b"request")
    twice = body_of(purge(9))
    server = Server()
    commands = (
        body_of(close_node(1), idempotency=key),
        body_of(close_node(1), idempotency=key),
        body_of(close_node(1), idempotency=IdempotencyKey("key", b"another")),
        close_node(1),
        twice,
        twice,
        BeginRestore(at_ns=0, restore_id="r", byte_count=1, sha256=bytes(32)),
    )
    await server.apply(START + logged(4, 2, *commands))

    notes = [row.note for row in Watched([server], 4).rows]

    assert [note.partition(":")[0] for note in notes] == [
        "",
        "a repeat of index 4",
        "refused",
        "changed nothing",
        "refused",
        "a repeat, refused",
        "",
    ]
    assert notes[4] == "refused: node not found"


@pytest.mark.parametrize("saved_index", [3, 900])
async def test_a_restore_says_as_of_which_index_the_state_is(saved_index):
    saved = new_state()
    machine.apply(saved, saved_index, register(1))
    pieces = [piece for piece in encode_pieces(saved) if piece]
    whole = b"".join(pieces)
    same = {"at_ns": 0, "restore_id": "r"}
    finish = body_of(FinishRestore(**same))
    steps = [
        BeginRestore(**same, byte_count=len(whole), sha256=sha256(whole).digest()),
        FinishRestore(**same),
        *(AddRestorePiece(**same, number=n, piece=x) for n, x in enumerate(pieces)),
        finish,
        finish,
    ]
    server = Server()
    await server.apply(START + logged(4, 2, *steps))

    begun, early, *added, finished, repeat = Watched([server], 4).rows

    assert finished.note == f"as of index {saved_index}"
    assert {row.note for row in (begun, *added)} == {""}
    assert early.note.startswith("refused: ")
    assert repeat.note == f"a repeat of index {finished.index}"


async def test_a_note_counts_the_refused_part_of_a_batch():
    server = Server()
    taken_name = register(2, name="machine-1")
    batch = register(3, 4, name="twin")
    await server.apply(START + logged(4, 2, taken_name, batch))

    whole, part = Watched([server], 4).rows

    assert (whole.note.partition(":")[0], whole.events) == ("refused", ())
    assert part.note.startswith("1 of the batch refused: ")
    assert len(part.events) == 1


async def test_an_entry_of_a_newer_release_ends_the_replay_once_it_is_applied():
    server = Server()
    await server.apply(START)
    await server.store(logged(4, 2, b"\x09"))
    (stored,) = Watched([server], 4).rows
    assert stored.body is None
    assert "newer version" in stored.note

    server.mark(4, 2)

    with pytest.raises(JournalError, match=r"index 4: .*newer version"):
        Watched([server], 4)


async def test_a_damaged_journal_is_told_once_and_the_others_are_shown():
    servers = await three_servers()
    disk = servers[0].disk
    offset = disk.read_file(segment_name(1)).index(b"machine-1")
    disk.flip_bit(segment_name(1), offset * 8)

    watched = Watched(servers, 3)
    watched.settled()

    assert watched.first == ["3/2 - applied applied machine-1 NodeRegisteredEvent"]
    (damage,) = watched.damages
    assert damage.startswith("server1: journal-00000001.log, byte ")


# Following


async def test_a_new_row_is_shown_once_when_all_servers_have_applied_it():
    servers = await three_servers()
    watched = Watched(servers)
    await servers[0].store(LOST)
    assert watched.step() == []
    await servers[1].apply(LOST)
    servers[0].mark(4, 2)
    assert watched.step() == []
    await servers[2].store(LOST)
    assert watched.step() == []

    servers[2].mark(4, 2)

    assert watched.step() == [f"4/2 {APPLIED} machine-1 NodeEligibilityUpdated"]
    assert watched.settled() == []


async def test_a_row_waits_briefly_for_a_dead_server_and_is_not_repeated_for_it():
    servers = await three_servers()
    watched = Watched(servers)
    for server in servers[1:]:
        await server.apply(KEPT)
    assert watched.step() == []
    assert len(watched.step(SETTLING_S)) == 2

    await servers[0].apply(KEPT)

    assert watched.settled() == []


@pytest.mark.parametrize("is_installed", [False, True])
async def test_a_stored_row_is_shown_again_when_it_is_replaced(is_installed):
    servers = await cut_off()
    watched = Watched(servers)
    assert watched.settled() == []

    if is_installed:
        await servers[0].install(START + KEPT)
    else:
        await servers[0].apply(KEPT)

    assert watched.step() == ["4/2 replaced - - machine-1"]
    assert watched.settled() == []


async def test_a_stored_row_is_shown_again_when_it_is_applied():
    servers = await three_servers()
    watched = Watched(servers)
    await servers[0].store(LOST)
    assert watched.settled() == ["4/2 stored - - machine-1"]
    await servers[1].store(LOST)
    assert watched.settled() == []

    servers[1].mark(4, 2)

    assert watched.settled() == [
        "4/2 stored applied - machine-1 NodeEligibilityUpdated"
    ]


async def test_a_write_that_a_deposed_leader_stores_late_gets_its_row():
    servers = await three_servers()
    for server in servers[1:]:
        await server.apply(KEPT)
    watched = Watched(servers)
    watched.step()

    await servers[0].store(LOST)

    assert watched.settled() == ["4/2 stored - - machine-1"]


async def test_a_followed_log_skips_a_cut_off_servers_entries_and_later_shows_them_as_replaced():
    servers = await cut_off()
    await servers[0].store(logged(5, 2, *[NOOP] * 20))
    watched = Watched(servers, None, 4)
    for server in servers[1:]:
        await server.apply(logged(6, 3, NOOP))
    assert watched.settled() == ["6/3 - applied applied"]

    await servers[0].apply(KEPT)

    assert [row.split()[:2] for row in watched.settled()] == [
        [f"{index}/2", "replaced"] for index in range(4, 25)
    ]


async def test_following_from_a_later_index_shows_nothing_before_it():
    server = Server()
    await server.apply(START)
    watched = Watched([server], 30)
    shown = watched.first
    for entry in LONG[3:]:
        await server.apply([entry])
        shown += watched.step()
        assert len(watched.logs._logs["server1"].entries) == 1

    assert shown == ["30/2 applied machine-30 NodeRegisteredEvent"]


async def test_following_through_compactions_replays_and_keeps_only_new_entries(
    replayed,
):
    servers = await three_servers()
    watched = Watched(servers)
    for entry in LONG[3:]:
        for server in servers:
            await server.apply([entry])
            await server.journal.compact(entry.index + 1)
        replayed.clear()

        (row,) = watched.step()

        assert (
            row
            == f"{entry.index}/2 {APPLIED} machine-{entry.index} NodeRegisteredEvent"
        )
        assert replayed == [entry.index]
        assert {len(log.entries) for log in watched.logs._logs.values()} == {1}


async def test_following_continues_after_entries_that_were_compacted_unread():
    server = Server()
    await server.apply(START)
    watched = Watched([server])
    await server.apply(LONG[3:])
    await server.compact(LONG[:29])

    assert watched.settled()[-1] == "30/2 applied machine-30 NodeRegisteredEvent"
    assert watched.damages == []


async def test_a_lost_write_is_replaced_when_its_server_begins_empty():
    servers = await cut_off()
    watched = Watched(servers)
    emptied = Server("server1", incarnation="second")
    await emptied.apply(START + KEPT[:1])
    for name in emptied.disk.names():
        servers[0].disk.replace_file(name, emptied.disk.read_file(name))

    assert watched.settled() == ["4/2 replaced - - machine-1"]
    assert watched.damages == []


# Following while a copy replaces a server's files


def files_of(server):
    return {name: server.disk.read_file(name) for name in server.disk.names()}


def put_back(path, files, *, is_in_place=False):
    if not is_in_place:
        shutil.rmtree(path, ignore_errors=True)
    path.mkdir(exist_ok=True)
    for name, content in files.items():
        (path / name).write_bytes(content)


@pytest.fixture
def watch(tmp_path):
    """Follow real directories, in which an open file outlasts its name."""
    with ExitStack() as stack:

        def start(servers, *flags):
            on_disk = [
                SimpleNamespace(identity=one.identity, disk=ReadOnlyDirectory(path))
                for one in servers
                for path in [one.copy_to(tmp_path / one.identity.server_id)]
            ]
            watched = Watched(on_disk, *flags)
            stack.callback(watched.logs.close)
            return watched

        yield start


async def test_following_continues_in_a_copied_directory_and_repeats_no_lost_row(
    watch, tmp_path
):
    servers = await cut_off()
    await servers[0].apply(KEPT)
    watched = watch(servers, None, 1)
    put_back(tmp_path / "server1", files_of(servers[0]))
    assert watched.settled() == []

    for server in servers:
        await server.apply(logged(6, 3, NOOP))
        server.copy_to(tmp_path / server.identity.server_id)

    assert (watched.settled(), watched.damages) == ([f"6/3 {APPLIED}"], [])


@pytest.mark.parametrize("is_in_place", [False, True])
@pytest.mark.parametrize("count", [1, 3])
async def test_following_continues_after_all_directories_are_replaced_by_older_copies(
    watch, tmp_path, count, is_in_place
):
    old = (await three_servers())[:count]
    watched = watch((await three_servers(START + logged(4, 2, purge(1), NOOP)))[:count])
    for server in old:
        path = tmp_path / server.identity.server_id
        put_back(path, files_of(server), is_in_place=is_in_place)
        assert watched.settled() == []

    for server in old:
        await server.apply(logged(4, 3, close_node(1)))
        server.copy_to(tmp_path / server.identity.server_id)

    row = f"4/3 {'applied ' * count}machine-1 NodeEligibilityUpdated"
    assert (watched.settled(), watched.damages) == ([row], [])


async def test_a_half_copied_data_directory_is_not_reported_as_damage(watch, tmp_path):
    old, *_ = await three_servers()
    servers = await three_servers(START + KEPT)
    watched = watch(servers)
    put_back(tmp_path / "server1", files_of(old) | {segment_name(1): b""})
    assert watched.settled() == []

    await old.store(KEPT)
    for server in (old, *servers[1:]):
        await server.apply(logged(6, 3, NOOP))
        server.copy_to(tmp_path / server.identity.server_id)

    assert (watched.settled(), watched.damages) == ([f"6/3 {APPLIED}"], [])


async def test_a_damaged_copy_is_reported_and_following_resumes_with_a_sound_copy(
    watch, tmp_path
):
    server = Server()
    await server.apply(START)
    watched = watch([server])
    await server.apply(KEPT[:1])
    files = files_of(server)
    damaged = files[segment_name(1)].replace(b"machine-1", b"machine-2")
    put_back(tmp_path / "server1", files | {segment_name(1): damaged})
    assert watched.settled() == []
    (damage,) = watched.damages
    assert "the end is lost" not in damage

    await server.apply(KEPT[1:])
    put_back(tmp_path / "server1", files_of(server))

    assert watched.settled() == ["4/3 applied", "5/3 applied machine-1 NodePurged"]
    assert watched.damages == [damage]


async def test_following_learns_the_names_in_the_logs_once_for_each_replay(
    watch, tmp_path, monkeypatch
):
    (old, *_), replays = await three_servers(), []
    watched = watch((await three_servers(START + KEPT))[:1])
    monkeypatch.setattr(Replay, "learn_names_from_entries", lambda x: replays.append(x))  # noqa: PLW0108  a method
    watched.settled()
    assert len(replays) == 1

    put_back(tmp_path / "server1", files_of(old))
    watched.settled()

    assert len(replays) == len(set(replays)) == 2


async def test_a_node_that_only_a_restore_has_brought_keeps_its_name_after_a_purge():
    saved = new_state()
    machine.apply(saved, 3, register(7))
    pieces = [piece for piece in encode_pieces(saved) if piece]
    whole = b"".join(pieces)
    same = {"at_ns": 0, "restore_id": "r"}
    steps = [
        BeginRestore(**same, byte_count=len(whole), sha256=sha256(whole).digest()),
        *(AddRestorePiece(**same, number=n, piece=x) for n, x in enumerate(pieces)),
        FinishRestore(**same),
    ]
    server = Server()
    await server.apply(START + logged(4, 2, *steps, purge(7), close_node(7)))

    assert Watched([server], 4).rows[-1].subjects == ["machine-7"]


async def test_following_shows_a_truncated_entry_that_is_committed_later():
    server = Server()
    await server.apply(START)
    await server.store(LOST)
    await server.store(logged(4, 3, NOOP))
    watched = Watched([server], None, 1)

    await server.apply(LOST + logged(5, 4, NOOP))

    assert "4/2 applied machine-1 NodeEligibilityUpdated" in watched.settled()


async def test_a_snapshot_is_read_although_its_server_has_lost_its_identity():
    server = Server()
    await server.store(START + logged(4, 2, close_node(7)))
    server.save_snapshot(START)
    server.disk.remove_file(IDENTITY_FILE)

    assert Watched([server], 4).first == ["4/2 stored 00000000"]

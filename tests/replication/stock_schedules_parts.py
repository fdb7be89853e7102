"""Schedules that reproduce stock PySyncObj's faults with files, dumps, commands and callbacks.

Each is the shortest that shows its fault. They run only in the process of `stock_schedules.py`.
"""

import contextlib
import itertools
import os
import struct
from pathlib import Path

import pysyncobj.config
import pysyncobj.journal
import pysyncobj.node
import pysyncobj.pickle
import pysyncobj.serializer

from tests.replication import hostile
from tests.replication.stock_cluster import LEADER, StockCluster


def lose_the_tail_in_a_compaction(folder):
    """F4: a kill after a dump, before or while the log is shortened, loses entries."""
    cluster = StockCluster("A", folder, has_dumps=True)
    a = cluster["A"]
    a.stand()
    a.tick()
    for number in range(10):
        a.propose(f"v{number}")
    a.tick()
    a.tick()
    a.forceLogCompaction()
    for number in range(10, 20):
        a.propose(f"v{number}")
    a.tick()  # the dump is written, and the rest is in the log
    a.put("serializer", _NeverDone())
    a.tick()  # the rest is acknowledged; then the server is killed
    told = a.acknowledged()
    cluster.kill("A")
    again = cluster.start("A")
    again.tick()
    again.tick()

    journal = pysyncobj.journal.createJournal(str(folder / "kept"))
    for index in range(1, 101):
        journal.add(b"x", index, 1)
    needed_count = len(journal[50:])
    journal.add = _killed  # the kill comes in the middle of the rewrite
    with contextlib.suppress(InterruptedError):
        journal.deleteEntriesTo(50)
    found = pysyncobj.journal.createJournal(str(folder / "kept"))
    return {
        "acknowledged": len(told),
        "lost": len([value for value in told if value not in again.values()]),
        "kept": len(found),
        "needed": needed_count,
    }


class _NeverDone:
    """A serializer that never finishes, as if the server were killed first."""

    def checkSerializing(self):  # noqa: N802  the package's
        return pysyncobj.config.SERIALIZER_STATE.SERIALIZING, None


def _killed(*_):
    raise InterruptedError


def sync_nothing(folder):
    """F5: no sync before an acknowledgement, and no checksum on what is read."""
    synced = []
    for name in ("fsync", "fdatasync"):
        setattr(os, name, synced.append)
    cluster = StockCluster("A", folder)
    a = cluster["A"]
    a.stand()
    a.tick()
    for number in range(50):
        a.propose(f"v{number}")
    a.tick()
    a.tick()
    told = a.acknowledged()
    a.get("raftLog").flush()
    cluster.kill("A")
    file = cluster.file("A", "journal")
    data = file.read_bytes()
    assert data.count(b"v49") == 1
    file.write_bytes(data.replace(b"v49", b"v94"))
    again = cluster.start("A")
    again.stand()
    again.tick()
    again.tick()
    return {
        "acknowledged": len(told),
        "syncs": len(synced),
        "written": told[-1],
        "read": again.values()[-1],
    }


def acknowledge_a_failed_install(folder):
    """F7: a dump that cannot be loaded is acknowledged, up to the end of the old log."""
    cluster = StockCluster(folder=folder, has_dumps=True)
    a, c = cluster.elect("A"), cluster["C"]
    cluster.isolate("C")
    for index in range(3, 33):
        c.get("raftLog").add(b"\x00junk", index, 1)
    for number in range(40):
        a.propose(f"v{number}")
    cluster.settle(4)
    a.compact()
    kind = pysyncobj.serializer.Serializer
    deserialize, kind.deserialize = kind.deserialize, _cannot_read
    cluster.join("A", "C")
    for _ in range(4):
        a.beat()
        cluster.deliver("A", "C")
        cluster.deliver("C", "A")
    kind.deserialize = deserialize
    return {
        "match_index": a.of_peer("raftMatchIndex", "C"),
        "applied": len(c.values()),
        "acknowledged": len(a.acknowledged()),
    }


def _cannot_read(_):
    raise OSError


def lead_with_an_empty_state(folder):
    """F8: a server whose dump is damaged or missing leads with an empty state."""
    cluster = StockCluster(folder=folder, has_dumps=True)
    a = cluster.elect("A")
    for number in range(20):
        a.propose(f"v{number}")
    cluster.settle(4)
    for server in cluster.servers.values():
        server.compact()
    told = a.acknowledged()
    cluster.kill("A")
    dump = cluster.file("A", "dump")
    dump.write_bytes(dump.read_bytes()[: dump.stat().st_size // 2])
    a = cluster.start("A")
    a.tick()
    cluster.elect("A")

    (folder / "alone").mkdir()
    alone = StockCluster("S", folder / "alone")
    s = alone["S"]
    s.stand()
    s.tick()
    for number in range(20):
        s.propose(f"v{number}")
    s.tick()
    s.tick()
    s.compact()
    alone.kill("S")
    s = alone.start("S")
    s.stand()
    s.tick()
    return {
        "role": a.role(),
        "applied": len(a.values()),
        "acknowledged": len(told),
        "dumpless_role": s.role(),
        "dumpless_applied": len(s.values()),
    }


def apply_all_in_one_tick(folder):
    """F23: a tick applies all that is committed, and sends no heartbeat meanwhile."""
    server = StockCluster("S")["S"]
    server.stand()
    for number in range(5000):
        server.propose(f"v{number}")
    counts = [0]
    for _ in range(4):
        server.tick()
        counts.append(len(server.applied))
    return {"applied": max(b - a for a, b in itertools.pairwise(counts))}


def apply_twice(folder):
    """F9: a failing callback has its entry applied again; an unknown entry shifts later indexes."""
    cluster = StockCluster()
    a = cluster.elect("A")
    failed = []

    def fail_once(value):
        if not failed:
            failed.append(value)
            raise RuntimeError

    a.ends = fail_once
    a.propose("once")
    for _ in range(6):
        for server in cluster.servers.values():
            _try_tick(server)
        for link in list(cluster.links):
            cluster.deliver(*link)

    alone = StockCluster("S")
    s = alone["S"]
    s.stand()
    s.tick()
    s._applyCommand(pysyncobj.pickle.dumps(7), None, 3)  # a version that it has not
    s.propose("x")
    s.propose("y")
    for _ in range(4):
        s.tick()
    return {
        "on_leader": a.values().count("once"),
        "on_follower": cluster["B"].values().count("once"),
        "last_applied": s.values().count("y"),
    }


def _try_tick(server):
    server.put("newAppendEntriesTime", 0)
    try:
        server.tick()
    except RuntimeError, ValueError:
        return False
    return True


def run_a_pickle(folder):
    """F10: a command from a peer is unpickled, over whatever transport it came."""
    kinds = (0, 2, 3)  # a command, a membership change, a code version
    ran_count = 0
    for kind in kinds:
        cluster = StockCluster()
        a = cluster.elect("A")
        hostile.SPRUNG.clear()
        command = bytes([kind]) + hostile.pickles()[0]
        cluster.hand_over("B", "A", {"type": "apply_command", "command": command})
        with contextlib.suppress(KeyError, TypeError, ValueError):
            cluster.settle(3)
        if hostile.SPRUNG:
            ran_count += 1
        assert a.get("raftState") == LEADER
    return {"sent": len(kinds), "ran": ran_count}


def deny_what_is_committed(folder):
    """F13: a caller hears that a committed write failed, and repeats it; another hears nothing."""
    cluster = StockCluster()
    a, b = cluster.elect("A"), cluster["B"]
    b.propose("q")
    b.tick()
    cluster.deliver("B", "A")
    a.tick()
    a.beat()
    cluster.deliver("A", "C")
    cluster.deliver("C", "A")
    a.tick()
    cluster.cut("A", "B")
    cluster["C"].stand()
    cluster.settle()
    ((_, outcome),) = b.told
    b.propose("q")
    cluster.settle()

    silent = StockCluster()
    silent.elect("A")
    silent["B"].propose("lost")
    silent["B"].tick()
    silent.cut("A", "B")
    silent.join("A", "B")
    silent.settle(20)
    return {
        "outcome": outcome,
        "applied": b.values().count("q"),
        "answers": len(silent["B"].told),
    }


def choke_on_an_entry(folder):
    """F14: an entry that raises does so again in each tick, and after a restart."""
    cluster = StockCluster("A", folder)
    a = cluster["A"]
    a.stand()
    a.tick()
    a.propose("poison")
    a.propose("after")
    a.tick()
    ticks = [_try_tick(a) for _ in range(5)]
    cluster.kill("A")
    a = cluster.start("A")
    a.put("raftCommitIndex", a.last_index())
    again = [_try_tick(a) for _ in range(3)]
    return {
        "failed": ticks.count(False),
        "ticks": len(ticks),
        "failed_after": again.count(False),
        "ticks_after": len(again),
        "applied": len(a.values()),
    }


def end_at_4_gib(folder):
    """F16: the last record's offset has only 32 bits, and the file's space is not reserved."""
    journal = pysyncobj.journal.createJournal(str(folder / "large"))
    file = journal._FileJournal__journalFile
    offset = 1 << 32
    try:
        journal._FileJournal__setLastRecordOffset(offset)
        outcome = "is stored"
    except struct.error:
        outcome = "raises struct.error"
    file.write(1 << 26, b"x")  # far behind its end
    status = (folder / "large").stat()
    is_reserved = status.st_blocks * 512 >= status.st_size
    return {
        "offset_gib": offset >> 30,
        "outcome": outcome,
        "file_mib": status.st_size >> 20,
        "space": "reserved" if is_reserved else "not reserved",
    }


def name_a_half_dump(folder):
    """F17: a dump that is still being written replaces the last good one."""
    state = pysyncobj.config.SERIALIZER_STATE
    now = [state.NOT_SERIALIZING]
    tries = []

    def begin(name, _):
        Path(name).write_bytes(b"half")
        now[0] = state.SERIALIZING

    def fail(name, _):
        tries.append(name)
        raise OSError

    cluster = StockCluster(
        "A", folder, has_dumps=True, serializer=begin,
        deserializer=_cannot_read, serializeChecker=lambda: now[0],
    )  # fmt: skip
    cluster.file("A", "dump").write_bytes(b"good")
    a = cluster["A"]
    a.stand()
    a.tick()
    a.propose("v")
    a.tick()
    a.tick()
    a.forceLogCompaction()
    a.tick()

    failing = StockCluster(
        "F", folder, has_dumps=True, serializer=fail,
        deserializer=_cannot_read, logCompactionMinEntries=3,
    )  # fmt: skip
    f = failing["F"]
    f.stand()
    f.tick()
    for number in range(5):
        f.propose(f"v{number}")
    tick_count = 20
    for _ in range(tick_count):
        f.tick()
    assert now[0] == state.SERIALIZING
    return {
        "dump": cluster.file("A", "dump").read_bytes().decode(),
        "tries": len(tries),
        "ticks": tick_count,
    }


def send_all_of_it_unanswered(folder):
    """F20: a follower that lacks three entries gets a whole dump, and answers nothing meanwhile."""
    cluster = StockCluster(folder=folder, has_dumps=True)
    a = cluster.elect("A")
    for number in range(50):
        a.propose(f"v{number}")
    cluster.settle(4)
    cluster.isolate("C")
    for number in range(3):
        a.propose(f"t{number}")
    cluster.settle(4)
    a.compact()
    lacking_count = a.last_index() - cluster["C"].last_index()
    cluster.join("A", "C")
    pieces = []
    for _ in range(6):
        a.beat()
        pieces = [m for m in cluster.waiting("A", "C") if "serialized" in m]
        if pieces:
            break
        cluster.deliver("A", "C")
        cluster.deliver("C", "A")
    cluster.drop("C", "A")
    sign_of_life = {**pieces[0], "serialized": None}
    messages = pieces[:-1] + [sign_of_life] * 10
    for message in messages:
        cluster.hand_over("A", "C", message)
    return {
        "lacking": lacking_count,
        "messages": len(messages),
        "answers": len(cluster.waiting("C", "A")),
    }

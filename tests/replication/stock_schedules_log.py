"""Schedules that reproduce stock PySyncObj's faults with votes, entries and members.

Each is the shortest that shows its fault. They run only in the process of `stock_schedules.py`.
"""

import pysyncobj.config
import pysyncobj.journal
import pysyncobj.node
import pysyncobj.pickle
import pysyncobj.serializer

from tests.replication.stock_cluster import LEADER, TIME, StockCluster


def cut_acknowledged_entries(folder):
    """F1: batches that are resent after an early acknowledgement truncate later entries."""
    cluster = StockCluster(folder=folder)
    a = cluster.elect("A")
    for number in range(9):
        a.propose(f"v{number}", 30_000)
    a.tick()
    a.beat()
    cluster.deliver("A", "B")  # three batches, all stored
    stored = cluster["B"].last_index()
    cluster.deliver("B", "A", 1)
    a.beat()
    cluster.deliver("A", "B", 1)  # the second batch, again
    cut_to = cluster["B"].last_index()
    cluster.deliver("B", "A", 2)  # the acknowledgements sent before the truncation
    a.tick()
    told = a.acknowledged()
    cluster.kill("A")
    b = cluster.elect("B")
    lost = [value for value in told if value not in b.values()]
    return {"cut": stored - cut_to, "acknowledged": len(told), "lost": len(lost)}


def commit_an_own_tail(folder):
    """F2: a snapshot message commits whatever entries the follower has."""
    cluster = StockCluster(folder=folder)
    c = cluster.elect("C")
    cluster.isolate("C")
    c.propose("lost")
    c.tick()
    a = cluster.elect("A")
    for number in range(20):
        a.propose(f"v{number}")
    cluster.settle(4)
    a.compact()
    cluster.join("A", "C")
    for _ in range(8):
        a.beat()
        while cluster.waiting("A", "C") and not c.told:
            cluster.deliver("A", "C", 1)
            c.tick()
        cluster.deliver("C", "A")
    told = c.acknowledged()
    lost = [value for value in told if value not in a.values()]
    return {"acknowledged": len(told), "lost": len(lost)}


def count_an_old_acknowledgement(folder):
    """F3: leader A counts an acknowledgement that B sent in an earlier term."""
    cluster = StockCluster(folder=folder)
    a, b, c = (cluster[name] for name in "ABC")
    cluster.elect("A")
    for number in range(8):
        a.propose(f"old{number}", 9_000)
    a.tick()
    _win(cluster, "C", vote_of="B")
    cluster.drop("C", "A")
    cluster.drop("C", "B")
    _win(cluster, "A", vote_of="B")
    cluster.drop("A", "C")
    cluster.deliver("A", "B")
    cluster.deliver("B", "A", 1)
    a.beat()
    cluster.drop("A", "C")
    cluster.deliver("A", "B", 1)
    late = cluster.waiting("B", "A")[-1]
    cluster.drop("B", "A")
    c.stand()  # an election that nobody wins
    cluster.drop("C", "A")
    cluster.drop("C", "B")
    _win(cluster, "C", vote_of="B")
    for _ in range(6):
        c.beat()
        for sender, receiver in (("C", "A"), ("C", "B"), ("A", "C"), ("B", "C")):
            cluster.deliver(sender, receiver)
    _win(cluster, "A", vote_of="C")
    for number in range(5):
        a.propose(f"new{number}")
    a.tick()
    cluster.drop("A", "B")
    cluster.drop("A", "C")
    a.tick()
    assert not a.acknowledged()
    cluster.hand_over("B", "A", late)
    a.tick()
    told = a.acknowledged()
    cluster.kill("A")
    for _ in range(2):
        c.stand()
        cluster.settle(8)
    lost = [value for value in told if value not in b.values() + c.values()]
    return {"acknowledged": len(told), "lost": len(lost)}


def _win(cluster, name, vote_of):
    """Let a server win with the vote of `vote_of`; its messages as leader stay undelivered."""
    server = cluster[name]
    server.stand()
    for other in cluster.names:
        if other != name:
            cluster.deliver(name, other)
    votes = [
        message
        for message in cluster.waiting(vote_of, name)
        if message["type"] == "response_vote"
    ]
    for other in cluster.names:
        if other != name:
            cluster.drop(other, name)
    for vote in votes:
        cluster.hand_over(vote_of, name, vote)
    assert server.get("raftState") == LEADER, name


def forget_a_vote(folder):
    """F6: a server with an empty file of term and vote votes twice in one term."""
    cluster = StockCluster(folder=folder)
    cluster.cut("A", "C")
    a = cluster["A"]
    a.stand()
    cluster.deliver("A", "B")
    cluster.deliver("B", "A")
    cluster.kill("B")
    cluster.file("B", "journal.meta").write_bytes(b"")
    cluster.start("B")
    c = cluster["C"]
    c.stand()
    cluster.deliver("C", "B")
    cluster.deliver("B", "C")
    leaders = [one for one in (a, c) if one.get("raftState") == LEADER]
    return {
        "leaders": len(leaders),
        "term": a.raftCurrentTerm,
        "other_term": c.raftCurrentTerm,
    }


def be_ready_with_nothing(folder):
    """F11: a leader is ready before it has replayed its log, and leads on when it is cut off."""
    cluster = StockCluster(folder=folder)
    a = cluster.elect("A")
    for number in range(50):
        a.propose(f"v{number}")
    cluster.settle(4)
    told = a.acknowledged()
    for name in "ABC":
        cluster.kill(name)
    for name in "ABC":
        cluster.start(name).tick()
    a = cluster["A"]
    a.stand()
    cluster.deliver("A", "B")
    cluster.deliver("B", "A")
    a.tick()
    fresh = {
        "role": a.role(),
        "is_ready": a.isReady(),
        "applied": len(a.values()),
        "acknowledged": len(told),
    }

    patient = StockCluster(leaderFallbackTimeout=30.0)  # the default
    a = patient.elect("A")
    patient.isolate("A")
    started_s = TIME.now_s
    while a._isLeader() and TIME.now_s - started_s < 100:
        TIME.now_s += 0.5
        a.tick()
    return {**fresh, "led_s": round(TIME.now_s - started_s)}


def count_a_vote_twice(folder):
    """F12: a vote that arrives twice is counted twice, and a stranger's vote is counted too.

    Either is enough to elect a leader that has no majority.
    """
    cluster = StockCluster("ABCDE")
    a = cluster["A"]
    a.stand()
    cluster.deliver("A", "B")
    (vote,) = cluster.waiting("B", "A")
    cluster.hand_over("B", "A", vote)
    cluster.hand_over("B", "A", vote)

    lone = StockCluster()
    lone.isolate("A")
    stranger = pysyncobj.node.Node("0")
    lone["A"].seat._onReadonlyNodeConnected(stranger)
    lone["A"].stand()
    vote = {"type": "response_vote", "term": lone["A"].raftCurrentTerm}
    lone.hand_over("0", "A", vote)

    forged = StockCluster()
    leader = forged.elect("A")
    reply = {"type": "next_node_idx", "reset": False, "success": True}
    forged.hand_over("B", "A", {**reply, "next_node_idx": 10**9})
    return {
        "servers": len(cluster.names),
        "role": a.role(),
        "lone_role": lone["A"].role(),
        "match_index": leader.of_peer("raftMatchIndex", "B"),
        "last_index": leader.last_index(),
    }


def never_find_the_place(folder):
    """F15: with many batches in flight, a leader never finds where a follower's log diverges."""
    cluster = StockCluster()
    c = cluster.elect("C")
    cluster.isolate("C")
    for number in range(3):
        c.propose(f"other{number}")
    c.tick()
    a = cluster.elect("A")
    for number in range(20):
        a.propose(f"v{number}", 10_000)
    cluster.settle()
    cluster.elect("B")
    cluster.settle(4)
    cluster.join("A", "C")
    cluster.join("B", "C")
    heartbeats = 100
    cluster.settle(heartbeats)
    return {
        "heartbeats": heartbeats,
        "applied": len(c.values()),
        "acknowledged": len(a.acknowledged()),
    }


def depose_a_healthy_leader(folder):
    """F18: a server that reconnects starts an election that it loses, and deposes the leader."""
    cluster = StockCluster()
    a, c = cluster.elect("A"), cluster["C"]
    cluster.isolate("C")
    a.propose("v")
    cluster.settle(3)
    cluster.join("A", "C")
    cluster.join("B", "C")
    c.stand()
    cluster.deliver("C", "A")
    cluster.deliver("C", "B")
    votes = [*cluster.waiting("A", "C"), *cluster.waiting("B", "C")]

    stale = StockCluster()
    leader = stale.elect("A")
    stale.cut("A", "C")
    stale["C"].stand()
    stale.deliver("C", "B")
    for _ in range(10):
        leader.beat()
        stale.deliver("A", "B")
        stale.deliver("B", "A")
    return {
        "votes": sum(one["type"] == "response_vote" for one in votes),
        "role": a.role(),
        "old_role": leader.role(),
    }


def believe_a_commit_index(folder):
    """F19: a commit index stored before a restart commits new entries that no majority has."""
    cluster = StockCluster(folder=folder)
    a, c = cluster.elect("A"), cluster["C"]
    for number in range(8):
        a.propose(f"v{number}")
    cluster.settle(4)
    c.get("raftLog").onOneSecondTimer()
    for name in "ABC":
        journal = cluster.kill(name).get("raftLog")
        journal.deleteEntriesFrom(4)  # as after a loss of power
        if name != "C":
            journal.setRaftCommitIndex(4)
            journal.onOneSecondTimer()
        journal._destroy()
    for name in "ABC":
        cluster.start(name)
    cluster.cut("A", "C")
    cluster.cut("B", "C")
    a, c = cluster.elect("A"), cluster["C"]
    cluster.cut("A", "B")
    cluster.join("A", "C")
    c.tick()
    for number in range(3):
        a.propose(f"new{number}")
    a.put("raftNextIndex", dict.fromkeys(a.get("raftNextIndex"), 5))
    a.tick()
    cluster.drop("A", "C")
    a.beat()
    cluster.deliver("A", "C")
    c.tick()
    return {"applied_index": c.raftLastApplied, "commit_index": a.raftCommitIndex}


def cut_an_entry_wrongly(folder):
    """F21: an entry of nearly 2 x 64 KiB is split into chunks of which two are marked as last."""
    cluster = StockCluster("AB")
    a = cluster.elect("A")
    body = b"\x01" + bytes(2 * 65536 - 20)
    a.get("raftLog").add(body, a.last_index() + 1, a.raftCurrentTerm)
    a.beat()
    kinds = [message.get("transmission") for message in cluster.waiting("A", "B")]
    errors = []
    while cluster.waiting("A", "B"):
        try:
            cluster.deliver("A", "B", 1)
        except Exception as error:  # noqa: BLE001  which one depends on the cut
            errors.append(type(error).__name__)
    return {
        "entry_bytes": len(body),
        "last_pieces": kinds.count("finish"),
        "errors": len(errors),
    }


def ignore_a_member(folder):
    """F22: a new member counts for the majority while absent, and is forgotten at a restart."""
    cluster = StockCluster(folder=folder, dynamicMembershipChange=True)
    a = cluster.elect("A")
    cluster.cut("A", "C")
    a.addNodeToCluster(pysyncobj.node.Node("D"))
    a.tick()
    a.propose("v")
    cluster.settle()
    told = a.acknowledged()
    member_count = len(a.otherNodes) + 1
    last_index = a.last_index()
    cluster.kill("A")
    again = cluster.start("A")
    again.tick()
    assert again.last_index() == last_index, "the change is still in the log"
    return {
        "acknowledged": len(told),
        "members": member_count,
        "members_after": len(again.otherNodes) + 1,
    }

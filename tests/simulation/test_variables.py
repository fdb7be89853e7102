"""Tests that the simulation replaces members while variables are in use, and notices
what goes wrong.
"""

import asyncio

import pytest

from cluster.checkers.keys import KEYS_KEPT, KeyJudge
from cluster.checkers.raft import Judge
from cluster.checkers.servers import PROGRESS, RENEWED
from cluster.scenario import Scenario, Step
from cluster.simulation import sender, storm
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.stage import SimulatedStage
from cluster.workload.operations import (
    PutVariable,
    RemoveKeys,
    RestoreState,
    RotateKey,
    SaveState,
)
from nodestate.errors import RequestError
from nodestate.raft.members import Configuration, MemberEntry
from nodestate.replication.administration import Administration
from nodestate.replication.keyring import Keyring
from nodestate.server.leader import rekeying
from nodestate.storage.encryption import KEYRING_FILE, Cipher
from nodestate.testing.simulated.disk import MemoryDisk

pytestmark = pytest.mark.slow


def play(*steps: Step) -> storm.Played:
    put = PutVariable(at_ms=1200, op=1, server="server1", path="p")
    return storm.play(
        Scenario(name="variables", duration_ms=1500, steps=steps, operations=(put,))
    )


def broken_promises(*steps: Step) -> set[str]:
    return {one.promise for one in play(*steps).violations}


def replace(how: str, target: str = "all") -> Step:
    return Step(at_ms=1400, fault="replace", target=target, parameters={"how": how})


@pytest.mark.parametrize("how", ["emptied", "removed", "alone"])
def test_a_variable_stays_readable_after_each_member_is_wiped_in_turn(monkeypatch, how):
    wipe, wiped = SimulatedCluster.wipe, set()

    def noting(cluster, name):
        wipe(cluster, name)
        wiped.add(name)

    monkeypatch.setattr(SimulatedCluster, "wipe", noting)

    played = play(replace(how))

    assert played.violations == ()
    assert len(wiped) == played.counts["variables read done"] == 3


def test_an_emptied_member_that_never_gets_its_vote_is_found(monkeypatch):
    monkeypatch.setattr(Administration, "_promotions", lambda *_: iter(()))
    monkeypatch.setattr(storm, "SETTLE_S_MAX", 3.0)

    assert broken_promises(Step(at_ms=1400, fault="wipe", target="server3")) == {
        RENEWED
    }


def test_a_vote_for_a_member_whose_key_was_destroyed_earlier_is_a_violation():
    names, key = ("a", "b"), Cipher(bytes(32))
    judge, disks = Judge(names), {name: MemoryDisk() for name in names}
    keys = KeyJudge(judge, disks)
    both = Configuration(tuple(MemberEntry(one, "", "", "", True) for one in names))
    demoted = both.with_member(MemberEntry("b", "", "", "", False))
    for disk in disks.values():
        disk.put_file(KEYRING_FILE, key.line)

    keys.before_harm("b")
    disks["b"].remove_file(KEYRING_FILE)
    keys.on_change("a", [key.key_id], both, demoted)
    keys.on_change("a", [key.key_id], demoted, both)

    (found,) = judge.violations
    assert found.text.startswith("b gets a vote without the key")


def test_a_member_that_cannot_be_removed_from_a_healthy_cluster_is_found(monkeypatch):
    async def refuse(*_):
        raise RequestError("never")

    monkeypatch.setattr(Administration, "_remove", refuse)
    monkeypatch.setattr("cluster.faults.replacing.WHOLE_S", 1.0)

    assert broken_promises(replace("removed")) == {RENEWED}


def test_a_cluster_that_loses_its_leader_before_the_last_reads_is_found(monkeypatch):
    demand_votes = storm._demand_votes

    async def lose_the_majority_first(stage: SimulatedStage):
        for name in stage.find("leader") + stage.find("follower"):
            stage.cluster.kill(name, has_power_loss=False)
        await demand_votes(stage)

    monkeypatch.setattr(storm, "_demand_votes", lose_the_majority_first)

    assert broken_promises() == {PROGRESS}


def play_rotation(*more, steps=()) -> storm.Played:
    operations = (
        *(
            PutVariable(at_ms=1200, op=n, server="server1", path=f"p{n}")
            for n in (1, 2)
        ),
        RotateKey(at_ms=1500, op=3, server="server2", is_full=True),
        *more,
    )
    scenario = Scenario(
        name="rotation",
        has_jobs=True,
        duration_ms=3000,
        steps=steps,
        operations=operations,
    )
    return storm.play(scenario)


def test_the_next_leader_finishes_a_full_rotation(monkeypatch):
    write, terms = rekeying.Rekeyer._write, []

    async def only_once_in_the_first_term(self, *arguments):
        if terms == [self._term.number]:
            return False
        terms.append(self._term.number)
        return await write(self, *arguments)

    monkeypatch.setattr(rekeying, "VARIABLES_PER_COMMAND_MAX", 1)
    monkeypatch.setattr(rekeying.Rekeyer, "_write", only_once_in_the_first_term)

    played = play_rotation(
        steps=(Step(at_ms=2000, fault="kill", target="leader", for_ms=900),)
    )

    assert (played.violations, len(set(terms))) == ((), 2)


def test_a_full_rotation_that_never_ends_is_found(monkeypatch):
    monkeypatch.setattr(rekeying.Rekeyer, "_next_batch", lambda *_: [])
    monkeypatch.setattr(storm, "SETTLE_S_MAX", 3.0)

    assert {one.promise for one in play_rotation().violations} == {KEYS_KEPT}


REMOVAL = RemoveKeys(at_ms=1800, op=5, server="server3")


def test_a_write_may_be_acknowledged_after_its_key_is_removed(monkeypatch):
    serve = sender.serve_route

    async def answer_late(route, call):
        reply = await serve(route, call)
        await asyncio.sleep(1 if route == "variable.write" else 0)
        return reply

    monkeypatch.setattr(sender, "serve_route", answer_late)

    played = play_rotation(REMOVAL)

    assert (played.violations, played.counts["root keys removed"]) == ((), 1)


def test_a_restored_key_outlives_the_replay_of_its_removal():
    played = play_rotation(
        SaveState(at_ms=1400, op=4, server="server1"),
        REMOVAL,
        RestoreState(at_ms=2200, op=6, server="server1"),
        steps=(Step(at_ms=2600, fault="kill", target="all", for_ms=100),),
    )

    assert played.violations == ()
    assert played.counts["root keys removed"] == 1
    assert played.counts["variables restore done"] == 1


def test_a_removed_key_that_stays_in_a_file_is_found(monkeypatch):
    async def keep(_):
        return None

    monkeypatch.setattr(Keyring, "erase_removed", keep)

    assert {one.promise for one in play_rotation(REMOVAL).violations} == {KEYS_KEPT}

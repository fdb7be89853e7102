"""Tests the checker that judges jobs and drains by real servers' log, also with doctored logs."""

import msgspec
import pytest

from cluster.checkers.jobs import DRAINS, REST, UNITS, check_work
from cluster.checkers.verdicts import Result
from cluster.history import Entry, History, Run
from nodestate.model.command import AdmitAgents, Command, CompletedDrain, CompleteDrains
from nodestate.model.encoding import encode_json
from nodestate.replication.inspection import redacted
from tests.build import new_state
from tests.fsm.pooling import raise_version
from tests.planning.clusters import Cluster, roomy
from tests.planning.works import NOW_NS, group, job


@pytest.fixture
def cluster():
    """Two of a service, which have left a node that drains for another one."""
    # The checkers replay the entries, from the first one on.
    made = Cluster(new_state(version=0), index=0)
    made.accept(raise_version())
    made.add(roomy(1)).register(job(group(count=2))).rest()
    return made.add(roomy(2)).drain(1).rest()


def results(*commands: Command, healed_ns: int = 1) -> dict[str, Result]:
    """Judge commands as `operator journal` shows them."""
    shown = [redacted(msgspec.json.decode(encode_json(one))) for one in commands]
    entries = [
        Entry(index=index, command=msgspec.Raw(msgspec.json.encode(one)))
        for index, one in enumerate(shown, 1)
    ]
    run = Run(engine="real", healed_ns=healed_ns)
    verdicts = check_work(History(run=run, entries=entries))
    return {one.promise: one.result for one in verdicts}


def violated(*commands: Command) -> set[str]:
    found = results(*commands)
    return {promise for promise, result in found.items() if result is Result.VIOLATED}


def test_the_log_of_a_correct_drain_passes_every_check(cluster):
    assert results(*cluster.entries) == dict.fromkeys((*UNITS, REST), Result.HELD)


def test_a_drain_completed_before_its_work_has_moved_is_found(cluster, monkeypatch):
    # The flaw: the state machine ends each drain that the leader names.
    monkeypatch.setattr("nodestate.fsm.drains.LATE_DECISIONS_VERSION", 1 << 30)
    at = next(
        at
        for at, one in enumerate(cluster.entries, 1)
        if one.__struct_config__.tag == "node.drain"
    )
    end = CompletedDrain(cluster.key(1), modify_index=at)
    early = CompleteDrains(at_ns=NOW_NS, drains=(end,))

    assert DRAINS in violated(*cluster.entries[:at], early, *cluster.entries[at:])


def test_unfinished_work_is_a_violation_only_after_the_faults_have_healed(cluster):
    half = cluster.entries[: len(cluster.entries) // 2]

    assert REST in violated(*half)
    assert results(*half, healed_ns=0)[REST] is Result.INCONCLUSIVE


def test_an_admission_of_agents_is_replayed_without_its_secrets(cluster):
    secrets = {cluster.key(1): bytes(32)}
    admit = AdmitAgents(at_ns=NOW_NS, secrets_sha256=secrets, task_key=bytes(32))

    assert violated(*cluster.entries, admit) == set()


def test_a_log_without_jobs_gets_no_verdict(cluster):
    assert results(*cluster.entries[:2]) == {}

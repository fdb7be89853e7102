"""Tests the checker that judges jobs and drains by real servers' log, also with doctored logs."""

import msgspec
import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.jobs import DRAINS, REST, UNITS, check_work
from cluster.checkers.log import TRUTH
from cluster.checkers.logs import changes_of
from cluster.checkers.verdicts import Result
from cluster.history import Entry, History, Run, Verb
from nodestate.model.command import AdmitAgents, Command, CompletedDrain, CompleteDrains
from nodestate.model.encoding import encode_json
from nodestate.model.job import JobType
from nodestate.planning.drains import drain_commands, plan_drains
from nodestate.replication.inspection import redacted
from tests.build import new_state
from tests.cluster.told import told
from tests.fsm.pooling import raise_version
from tests.planning.clusters import Cluster, roomy
from tests.planning.works import NOW_NS, group, job
from tests.steps import finish


def logged() -> Cluster:
    """Return a cluster whose `entries` are a whole log, as the checkers need it."""
    made = Cluster(new_state(version=0), index=0)
    made.accept(raise_version())
    return made


@pytest.fixture
def cluster():
    """Two of a service, which have left a node that drains for another one."""
    made = logged().add(roomy(1)).register(job(group(count=2))).rest()
    return made.add(roomy(2)).drain(1).rest()


def entries_of(*commands: Command) -> list[Entry]:
    """Return the log of these commands, as `operator journal` shows them."""
    shown = [redacted(msgspec.json.decode(encode_json(one))) for one in commands]
    return [
        Entry(
            index=index,
            changes=tuple(changes_of(one)),
            command=msgspec.Raw(msgspec.json.encode(one)),
        )
        for index, one in enumerate(shown, 1)
    ]


def results(*commands: Command, healed_ns: int = 1) -> dict[str, Result]:
    run = Run(engine="real", healed_ns=healed_ns)
    verdicts = check_work(History(run=run, entries=entries_of(*commands)))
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


@pytest.mark.parametrize(
    ("change", "has_ended"),
    [
        (lambda it: it, True),
        (lambda it: it.drain(1, -1, ignore_system_jobs=True), True),
        (lambda it: it.drain(1, ignore_system_jobs=True).settle().obey(), False),
        (lambda it: it.drain(1, ignore_system_jobs=True), False),
        (lambda it: it.drain(1, -1), False),
    ],
    ids=["same", "forced", "extended, work gone", "extended", "with system jobs"],
)
def test_a_read_after_a_late_completion_must_show_whether_the_drain_was_over(
    change, has_ended
):
    cluster = logged().add(roomy(1)).register(job(group(count=1))).rest()
    cluster.register(job(group(count=1), id="daemon", kind=JobType.SYSTEM)).rest()
    cluster.drain(1, -1, ignore_system_jobs=True)
    plan = finish(plan_drains(cluster.state, NOW_NS))
    marks, completion = drain_commands(plan, NOW_NS, lambda: bytes(16))
    cluster.accept(marks)
    change(cluster)
    node = cluster.state.nodes[cluster.key(1)]
    cluster.accept(completion)

    read = told(
        Verb.READ, 1, 2, node=node.id, seen="ready ineligible", index=cluster.index
    )
    history = History(operations=[read], entries=entries_of(*cluster.entries))

    violations = {one.promise for one in check_history(history) if one.first}
    assert (TRUTH not in violations) is has_ended
    assert cluster.state.nodes[cluster.key(1)].is_draining is not has_ended

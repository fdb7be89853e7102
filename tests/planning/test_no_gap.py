"""Tests which instances the service registry lists while a replacement or a canary takes over.

It also tests what a drain's preview says about requests that may fail all the same.
"""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.command import (
    EndDoubt,
    MissHeartbeats,
    PromoteDeployment,
    SuspectNodes,
    UpdateServices,
)
from nodestate.model.node import REVISION, NodeStatus
from nodestate.server.calls.services import instances_of
from tests.build import SECOND_NS
from tests.fsm.work import instance
from tests.planning.clusters import SECRET, roomy
from tests.planning.test_gaps import FIRST, verdict
from tests.planning.test_preview import HOUR
from tests.planning.test_start_first import GROUP, TASK, Moving, web


def offer(cluster, one, *, removes=False, **fields):
    sent = instance(one.id, **fields)
    change = {"removed_ids": (sent.id,)} if removes else {"instances": (sent,)}
    cluster.accept(
        UpdateServices(
            at_ns=cluster.now_ns, key=one.node_key, secret_sha256=SECRET, **change
        )
    )
    return cluster.state.services.get(sent.id)


def listed(cluster, name="http"):
    return {one.alloc_id for one in instances_of(cluster.state, "default", name)}


def moving(status=UNSET, wanted=None, **options):
    """Both allocations have registered; Nomad's agent reports no status."""
    cluster = Moving(wanted, **options)
    offer(cluster, cluster.old)
    offer(cluster.begin(), cluster.copy, check_status=status)
    return cluster


def test_a_replacement_enters_the_registry_once_healthy_and_stays_if_its_check_fails():
    cluster = moving("pending")

    def seen(status):
        stored = offer(cluster, cluster.copy, check_status=status)
        return cluster.copy.id in listed(cluster), stored.health

    assert seen("critical") == (False, "critical")
    assert seen("passing") == (False, "pending")
    cluster.judge(cluster.copy)
    assert seen("passing") == (True, "passing")
    assert seen("critical") == (True, "critical")


def test_a_replacements_service_without_checks_is_pending_until_its_allocation_is_healthy():
    cluster = moving()
    assert offer(cluster, cluster.copy).health == "pending"

    cluster.judge(cluster.copy)

    assert listed(cluster) == {cluster.old.id, cluster.copy.id}
    assert cluster.state.services[instance(cluster.copy.id).id].health is UNSET


@pytest.mark.sweep
@pytest.mark.parametrize(
    "end",
    [
        lambda x: x.fail(x.old),
        lambda x: x.drain(0, -1).lead(),
        lambda x: x.drain(0),
        lambda x: x.wait(3601),
        lambda x: x.set_status(0, NodeStatus.DOWN),
        lambda x: x.purge(0),
        lambda x: offer(x, x.old, removes=True),
    ],
)
def test_a_replacement_enters_the_registry_in_the_log_entry_that_removes_its_original(
    end,
):
    cluster = moving()
    copy_id, apply = cluster.copy.id, cluster.apply
    assert copy_id not in listed(cluster)

    def checking(command):
        outcome = apply(command)
        assert listed(cluster)
        return outcome

    cluster.apply = checking
    end(cluster)

    assert copy_id in listed(cluster)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_replacement_enters_the_registry_at_once_if_its_original_is_disconnected(
    is_late,
):
    cluster = moving(wanted=web(max_client_disconnect=60 * SECOND_NS))

    cluster.set_status(0, NodeStatus.DISCONNECTED)
    if is_late:
        offer(cluster, cluster.copy, removes=True)
        offer(cluster, cluster.copy)

    assert cluster.copy.id in listed(cluster)


def test_a_replacement_stays_out_of_the_registry_while_its_original_is_suspected_or_doubted():
    cluster = moving()
    keys = (cluster.key(0),)

    cluster.do(SuspectNodes, keys=keys)
    assert offer(cluster, cluster.copy, port=1).withheld
    cluster.do(MissHeartbeats, keys=keys, doubt_ns=600 * SECOND_NS)
    assert listed(cluster) == {cluster.old.id}

    cluster.do(EndDoubt, keys=keys)
    assert cluster.copy.id in listed(cluster)


def test_after_a_drain_is_cancelled_the_registry_lists_the_original_not_the_replacement():
    cluster = moving()

    assert listed(cluster.stop_drain(0)) == {cluster.old.id}


def test_the_successor_of_a_failed_replacement_stays_out_of_the_registry_too():
    cluster = moving()
    failed = cluster.copy
    cluster.fail(failed).lead().now_ns += 120 * SECOND_NS

    offer(cluster.lead(), cluster.copy)

    assert cluster.copy.previous_allocation == failed.id
    assert listed(cluster) == {cluster.old.id}


def test_the_registry_lists_a_new_service_or_healthy_replacement_whatever_the_agent_says():
    cluster = moving()
    assert not offer(cluster, cluster.copy, name="new", withheld=True).withheld

    offer(cluster.judge(cluster.copy), cluster.copy, removes=True)
    assert not offer(cluster, cluster.copy).withheld


def test_an_upgrade_hides_no_replacement_that_older_servers_listed_in_the_registry():
    cluster = moving(version=7)
    assert cluster.copy.id in listed(cluster)

    cluster.upgrade()

    assert not offer(cluster, cluster.copy).withheld


# Promotions


def block(name="http", tags=("new",), canary=("canary",)):
    return {"Name": name, "Tags": [*tags], "CanaryTags": [*canary]}


@pytest.mark.sweep
@pytest.mark.parametrize("is_of_task", [False, True])
@pytest.mark.parametrize(
    ("version", "blocks", "tags"),
    [
        (8, [block()], "new"),
        (7, [block()], "canary"),
        (8, [{"name": "http", "tags": ["new"], "canarytags": ["canary"]}], "new"),
        (8, [block("${NOMAD_JOB_NAME}", canary=["${NOMAD_META_a}"])], "new"),
        (8, [block("")], "new"),
        (8, [block("other", ["other"]), block()], "new"),
        (8, [block(canary=["other"]), block(canary=["canary", "b"])], "canary"),
        (8, [block(canary=[])], "canary"),
        (8, [block(tags=["${NOMAD_META_a}"])], "old"),
        (8, [block(), block(tags=["other"])], "old"),
        (8, [{"Tags": 1}], "canary"),
        (8, [1], "canary"),
    ],
)
def test_the_entry_that_promotes_a_canary_changes_its_tags(
    version, blocks, tags, is_of_task
):
    cluster = Moving(version=version)
    offer(cluster, cluster.old, tags=("old",))
    tasks = (replace(TASK, env={"new": ""}, services=blocks if is_of_task else None),)
    services = None if is_of_task else blocks
    cluster.register(web(update={"canary": 1}, tasks=tasks, services=services)).rest()
    (canary,) = cluster.canaries()
    id_ = offer(cluster, canary, tags=("canary",)).id

    cluster.ask(PromoteDeployment, is_all=True)

    assert not cluster.canaries()
    assert cluster.state.services[id_].tags == (tags,)


# Previews

CHECKED = {
    "Name": "http",
    "Provider": "nomad",
    "PortLabel": "http",
    "Checks": [{"Type": "tcp", "Interval": SECOND_NS, "Timeout": SECOND_NS}],
}
OURS = {"nomad.version": "1.6.3+nodestate", "nodestate.version": "0.5.0"}
NOMADS = {
    REVISION: "a",
    "consul.version": "1.7.3",
    "nomad.service_discovery": "true",
    "nomad.version": "1.6.3",
}
CHECK = 'give the service "http" a check'
DELAY = "set a shutdown_delay"
CONSUL = "see that Consul's readers take only passing instances"


def of_task(**fields):
    return {"tasks": (replace(TASK, services=[CHECKED], **fields),)}


def previewed(old=OURS, new=OURS, strategy=FIRST, service=None, **fields):
    wanted = web(services=[CHECKED | (service or {})])
    wanted = replace(wanted, task_groups=(replace(wanted.task_groups[0], **fields),))
    cluster = Moving(wanted, 0).add(roomy(1, 10_000))
    for number, attributes in enumerate((old, new)):
        cluster.add(roomy(number, 10_000, attributes=attributes))
    return verdict(cluster, strategy)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "need"),
    [
        ({}, ""),
        ({"service": {"Checks": []}}, CHECK),
        ({"service": {"Checks": [{"Type": "grpc"}]}}, CHECK),
        ({"service": {"Checks": [{"Type": "tcp", "OnUpdate": "ignore"}]}}, CHECK),
        (
            {"migrate": replace(GROUP.migrate, health_check="task_states")},
            'set migrate { health_check = "checks" }',
        ),
        ({"shutdown_delay": 0}, DELAY),
        ({"old": NOMADS}, DELAY),
        ({"new": NOMADS}, ""),
        ({"old": NOMADS, "shutdown_delay": 1}, ""),
        ({"old": NOMADS, "tasks": (replace(TASK, shutdown_delay=1),)}, ""),
        ({"old": NOMADS, "services": None}, ""),
        ({"old": NOMADS, "shutdown_delay": 1, **of_task()}, f"{DELAY} in its tasks"),
        ({"old": NOMADS, **of_task(shutdown_delay=1)}, ""),
        ({"shutdown_delay": 1, **of_task()}, ""),
        ({"service": {"Provider": "consul"}, "old": {}, "new": {}}, ""),
        ({"service": {"Provider": "consul"}, "old": {}, "new": NOMADS}, CONSUL),
    ],
)
def test_a_drain_preview_without_a_service_gap_says_why_requests_may_still_fail(
    options, need
):
    said = previewed(**options)

    assert said.gap == "none"
    assert said.advice == (need and f"To avoid failed requests: {need}.")


def test_the_advice_to_start_first_also_asks_for_a_missing_check():
    said = previewed(strategy=HOUR, service={"Checks": []})

    assert said.advice == (
        f"To avoid it: {CHECK}, and start replacements first (-start-first)."
    )


def test_work_that_never_migrates_has_no_gap_and_gets_no_advice():
    migrate = replace(GROUP.migrate, max_parallel=0)
    endless = replace(FIRST, deadline=0)

    said = previewed(strategy=endless, migrate=migrate, shutdown_delay=0)

    assert (said.gap, said.advice) == ("none", "")

"""Tests that no task is placed on a node whose agent would fail it, or could not
register its service.
"""

import pytest

from nodestate.jobspec.features import why_task_lacks
from nodestate.model.node import DrainStrategy
from nodestate.planning.fleet import FleetCache
from nodestate.planning.preview import Fate
from nodestate.planning.ranking import REASON_LENGTH_MAX, Conditions
from nodestate.planning.room import find_room
from tests.fsm.pooling import dispatch
from tests.planning.clusters import JOB, roomy
from tests.planning.test_placement_rules import homes, job, run
from tests.planning.test_preview import preview
from tests.steps import finish

SIGNALS = {"os.signals": "SIGINT,SIGTERM", "nomad.service_discovery": "true"}
NOMAD = {"nomad.revision": "ca1fb85", "nomad.version": "1.6.3", **SIGNALS}
CONSUL = NOMAD | {"consul.version": "1.16.0", "os.signals": "SIGINT,SIGIOT"}
OWN = {"nomad.version": "1.6.3+nodestate", **SIGNALS}
TEMPLATE = {"Templates": [{"EmbeddedTmpl": "x", "DestPath": "local/x"}]}
ONCE = {"Templates": [{"EmbeddedTmpl": "x", "DestPath": "local/x", "Once": True}]}
SERVICE = {"Services": [{"Name": "web"}]}
CONNECT = {"Services": [{"Name": "web", "Connect": {"SidecarService": {}}}]}
CSI_PLUGIN = {"CSIPluginConfig": {"ID": "nfs", "Type": "node"}}


def nodes(*attributes):
    return [roomy(number, attributes=one) for number, one in enumerate(attributes, 1)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "task",
    [
        TEMPLATE,
        {"Artifacts": [{"GetterSource": "s"}]},
        {"Name": ".hidden"},
        {"KillSignal": "SIGIOT"},
    ],
)
@pytest.mark.parametrize("kind", ["service", "batch", "system"])
def test_our_agent_gets_no_task_that_it_would_fail(task, kind):
    count = 1 if kind == "system" else 3

    cluster = run(job({"Type": kind}, task, Count=count), *nodes(OWN, CONSUL, OWN))

    assert homes(cluster) == ["node-2"] * count


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (TEMPLATE, 'task "app" has a template (feature "templates")'),
        ({"KillSignal": "sigiot"}, 'its system has no signal "SIGIOT"'),
        (
            {"User": "www"},
            'the user "www" needs an agent that runs as root '
            "and allows the user (-allow-user)",
        ),
    ],
)
def test_the_evaluation_says_what_our_agent_lacks(task, reason):
    cluster = run(job(of_task=task), *nodes(OWN | {"nodestate.user": "other"}))

    (blocked,) = cluster.state.blocked_evaluations()
    assert blocked.failed_tg_allocs["g"].constraint_filtered == {
        f"unsupported on nodestate's agent: {reason}": 1
    }


def able(*features):
    return OWN | {"nodestate.features": ",".join(features)}


def test_a_task_goes_to_the_agents_that_list_its_feature():
    others = OWN, able(), able("artifacts", "templates.more")

    cluster = run(
        job({"Type": "system"}, TEMPLATE), *nodes(*others, able("a", "templates"))
    )

    assert homes(cluster) == ["node-4"]


def test_feasibility_checks_differ_by_feature_even_if_their_reasons_are_truncated():
    tasks = TEMPLATE, {"Artifacts": [{"GetterSource": "https://host/f"}]}
    jobs = [job(of_task=one | {"Name": "t" * REASON_LENGTH_MAX}) for one in tasks]

    first, second = (Conditions(one, one.task_groups[0]).terms for one in jobs)

    assert first != second


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_task_is_placed_when_its_agent_gains_the_feature(kind):
    cluster = run(job({"Type": kind}, TEMPLATE), *nodes(OWN))

    cluster.add(*nodes(able("templates"))).rest()

    assert homes(cluster) == ["node-1"]


def test_an_agent_that_has_lost_a_feature_gets_no_more_such_tasks():
    cluster = run(job(of_task=TEMPLATE), *nodes(able("templates")))

    cluster.add(*nodes(OWN)).rest()
    cluster.register(job(of_task=TEMPLATE, Count=2)).rest()

    assert homes(cluster) == ["node-1"]


def test_a_task_with_an_unreadable_template_is_not_placed_on_our_agent():
    wanted = job(of_task={"Templates": [{"DestPath": 1}]})

    assert not homes(run(wanted, *nodes(able("templates"))))


def test_a_preview_finds_no_room_on_an_agent_that_would_fail_the_task():
    cluster = run(job(of_task=TEMPLATE), *nodes(NOMAD, OWN))

    (one,) = preview(cluster, [1], DrainStrategy()).prospects

    assert one.fate is Fate.NO_ROOM


@pytest.mark.parametrize("of_task", [False, True])
def test_a_consul_service_goes_to_the_agents_with_consul(of_task):
    wanted = job(of_task=SERVICE, Count=4) if of_task else job(Count=4, **SERVICE)
    old = NOMAD | {"consul.version": "1.6.2"}

    assert homes(run(wanted, *nodes(NOMAD, CONSUL, old))) == ["node-2"] * 4


@pytest.mark.parametrize(
    ("attributes", "fields"),
    [
        (OWN, SERVICE),
        ({}, SERVICE),
        (NOMAD, {"Services": [{"Name": "web", "provider": "nomad"}]}),
        (
            NOMAD,
            SERVICE
            | {
                "Constraints": [
                    {"LTarget": "${attr.consul.version}", "Operand": "is_not_set"}
                ]
            },
        ),
    ],
)
def test_only_a_consul_service_on_a_nomad_agent_needs_consul_on_its_node(
    attributes, fields
):
    cluster = run(job({"Type": "system"}, **fields), *nodes(attributes, CONSUL))

    assert "node-1" in homes(cluster)


def test_consul_in_another_datacenter_does_not_rule_out_a_node_without_it():
    elsewhere = roomy(2, attributes=CONSUL, datacenter="dc2")

    cluster = run(job({"Datacenters": ["dc1"]}, **SERVICE), *nodes(NOMAD), elsewhere)

    assert homes(cluster) == ["node-1"]


def test_a_drain_of_the_only_node_with_consul_moves_no_service_out_of_the_catalog():
    cluster = run(job(**SERVICE), *nodes(CONSUL, NOMAD))

    (one,) = preview(cluster, [1], DrainStrategy()).prospects

    assert one.fate is Fate.NO_ROOM


@pytest.mark.parametrize("kind", ["service", "system"])
def test_an_allocation_stays_when_another_node_gets_consul_even_if_updated_in_place(
    kind,
):
    cluster = run(job({"Type": kind}, **SERVICE), *nodes(NOMAD))
    (before,) = cluster.live()

    cluster.add(roomy(2, attributes=CONSUL)).rest()
    cluster.register(job({"Type": kind, "Priority": 60}, **SERVICE)).rest()

    after = cluster.state.allocations[before.id]
    assert (after.is_terminal, after.job_version) == (False, 1)


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_running_allocation_is_not_stopped_for_a_version_that_its_agent_would_fail(
    kind,
):
    cluster = run(job({"Type": kind}), *nodes(OWN))
    running = [one.id for one in cluster.live()]

    cluster.register(job({"Type": kind}, TEMPLATE)).rest()

    assert [one.id for one in cluster.live()] == running
    assert [one.job_key for one in cluster.state.blocked_evaluations()] == [JOB]


@pytest.mark.parametrize(("attributes", "name"), [(OWN, "sigterm"), (CONSUL, "sigiot")])
def test_a_kill_signal_in_lower_case_does_not_prevent_placement(attributes, name):
    assert homes(run(job(of_task={"KillSignal": name}), *nodes(attributes)))


def test_a_simulated_node_takes_any_signal():
    assert homes(run(job(of_task={"KillSignal": "SIGIOT"}), *nodes(SIGNALS)))


def test_a_system_job_does_not_wait_for_an_agent_that_would_fail_it():
    cluster = run(job({"Type": "system"}, TEMPLATE), *nodes(OWN, NOMAD))

    assert not list(cluster.state.blocked_evaluations())


def test_an_explicit_consul_constraint_replaces_the_implicit_one():
    constraint = {"LTarget": "${attr.consul.version}", "Operand": "is_not_set"}

    cluster = run(job({"Constraints": [constraint]}, **SERVICE), *nodes(NOMAD, CONSUL))

    assert homes(cluster) == ["node-1"]


def test_consul_is_looked_for_in_the_datacenters_of_each_job():
    state, fleet = run(job(), roomy(1, attributes=CONSUL)).state, FleetCache()
    jobs = [job({"Datacenters": [name]}) for name in ("dc1", "dc2")]

    assert [finish(fleet.has_consul(state, one)) for one in jobs] == [True, False]


def test_an_allocation_exempt_from_the_consul_rule_still_obeys_distinct_hosts():
    cluster = run(job(Count=2, **SERVICE), *nodes(NOMAD))
    cluster.add(roomy(2, attributes=CONSUL)).rest()

    distinct = [{"Operand": "distinct_hosts"}]
    cluster.register(job(Count=2, Constraints=distinct, **SERVICE)).rest()

    assert sorted(homes(cluster)) == ["node-1", "node-2"]


@pytest.mark.parametrize(("file", "count"), [("in", 1), ("../../alloc/data/in", 0)])
def test_a_dispatch_payload_outside_the_task_directory_is_not_placed_on_our_agent(
    file, count
):
    task = {"DispatchPayload": {"File": file}}
    parent = job({"Type": "batch", "ParameterizedJob": {}}, task)
    cluster = run(parent, *nodes(OWN))

    cluster.accept(dispatch(parent))

    assert len(cluster.settle().state.allocations) == count
    assert homes(run(job(of_task=task), *nodes(OWN)))  # not dispatched: no payload


def test_our_agent_does_not_refuse_an_assigned_task_for_connect_or_a_csi_plugin():
    wanted = job(of_task=CSI_PLUGIN, **CONNECT)
    [group] = wanted.task_groups

    assert not why_task_lacks(wanted, group, group.tasks[0], frozenset())


@pytest.mark.parametrize("kind", ["service", "system"])
def test_an_in_place_update_that_needs_a_missing_feature_is_blocked(kind):
    task = {"Driver": "docker", "Config": {"image": "i"}}
    service = {"Name": "web", "Provider": "nomad", "AddressMode": "alloc"}
    cluster = run(job({"Type": kind}, task), *nodes(OWN | {"driver.docker": "1"}))

    cluster.register(job({"Type": kind}, task, Services=[service])).rest()

    assert [one.job_version for one in cluster.live()] == [0]
    assert cluster.evaluations("blocked")


@pytest.mark.parametrize(
    ("others", "lack"), [([], "no node fits 1"), ([roomy(3, cpu=1)], "no room for 1")]
)
def test_a_rules_drain_reports_no_feasible_node_and_no_room_as_different_reasons(
    others, lack
):
    cluster = run(job(of_task=TEMPLATE), *nodes(NOMAD, OWN), *others)
    state, key = cluster.state, cluster.key(1)

    room = finish(
        find_room(state, cluster.index, cluster.now_ns, [key], DrainStrategy())
    )

    assert room.lack.startswith(lack)


def test_a_process_with_a_user_goes_to_the_agents_that_can_be_that_user():
    agents = [OWN | {"nodestate.user": name} for name in ("other", "root", "www")]

    cluster = run(job({"Type": "system"}, {"User": "www"}), *nodes(*agents, OWN))

    assert homes(cluster) == ["node-2", "node-3", "node-4"]


def test_a_process_with_a_user_goes_to_the_agents_that_allow_that_user():
    agents = [OWN | {"nodestate.task_users": one} for one in ("a", "a,www", "www")]

    cluster = run(job({"Type": "system"}, {"User": "www"}), *nodes(*agents))

    assert homes(cluster) == ["node-2", "node-3"]


SECRET = {"Name": "db", "Provider": "nomad", "Path": "nomad/jobs"}


@pytest.mark.parametrize(
    ("task", "group", "feature"),
    [
        (ONCE, {}, "template_once"),
        ({"Secrets": [SECRET]}, {}, "secrets"),
        ({"Driver": "raw_exec", "Config": {"work_dir": "/srv"}}, {}, "work_dir"),
        ({}, {"MaxRunDuration": 10**9}, "max_run_duration"),
    ],
)
def test_a_job_with_a_newer_field_goes_only_to_agents_that_support_it(
    task, group, feature
):
    earlier = "templates", "identity"
    agents = NOMAD, able(*earlier), able(*earlier, feature), {}
    driver = {"driver.raw_exec": "1"}

    cluster = run(
        job({"Type": "sysbatch"}, task, **group), *nodes(*(x | driver for x in agents))
    )

    assert homes(cluster) == ["node-3", "node-4"]


def test_a_task_with_a_secret_needs_an_agent_with_the_identity_feature_too():
    wanted = job({"Type": "system"}, {"Secrets": [SECRET]})

    cluster = run(wanted, *nodes(able("secrets"), able("secrets", "identity")))

    assert homes(cluster) == ["node-2"]


@pytest.mark.parametrize("attributes", [NOMAD, OWN])
@pytest.mark.parametrize("kind", ["batch", "sysbatch"])
@pytest.mark.parametrize(
    ("task", "group"),
    [({}, {"MaxRunDuration": 10**9}), ({"Schedule": {"Cron": {"Start": "0 9"}}}, {})],
)
def test_resubmitting_a_field_that_an_earlier_release_dropped_restarts_nothing(
    attributes, kind, task, group
):
    cluster = run(job({"Type": kind}), *nodes(attributes))
    (before,) = cluster.live()

    cluster.register(job({"Type": kind}, task, **group)).rest()

    assert [(one.id, one.job_version) for one in cluster.live()] == [(before.id, 1)]


@pytest.mark.parametrize(
    ("change", "is_replaced"),
    [
        ({"Path": "nomad/jobs/web"}, True),
        ({"Config": {"namespace": "team"}}, True),
        ({"Config": {"namespace": "default"}}, False),
    ],
)
def test_changing_a_tasks_secret_replaces_the_allocation(change, is_replaced):
    cluster = run(job(of_task={"Secrets": [SECRET]}), *nodes({}))
    (before,) = cluster.live()

    cluster.register(job(of_task={"Secrets": [SECRET | change]})).rest()

    assert (cluster.live()[0].id != before.id) is is_replaced

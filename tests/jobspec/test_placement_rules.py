"""Tests the warnings for placement rules that match no node, or that have no effect."""

import pytest

from nodestate.jobspec.keys import WARNINGS_MAX
from nodestate.jobspec.placement_rules import (
    NEEDS_CONSUL,
    NO_CONSUL,
    NO_DISK_MIGRATION,
    NO_DISTINCT_HOSTS,
    NOT_ON_OWN_AGENT,
)
from nodestate.jobspec.rules import DATACENTERS_MAX
from nodestate.jobspec.submission import MORE_WARNINGS, read_submission, strict_faults
from nodestate.model.node import Node

AGENT = {"nomad.revision": "ca1fb85"}
RACK = "${meta.rack}"


def faults(of_job=None, **of_group):
    sent = {"ID": "web", "TaskGroups": [{"Name": "g", **of_group}], **(of_job or {})}
    return list(strict_faults(read_submission(sent).job))


def warnings(of_job=None, attributes=None, *, has_acls=False, **of_group):
    sent = {"ID": "web", "TaskGroups": [{"Name": "g", **of_group}], **(of_job or {})}
    nodes = [Node(datacenter="dc1", node_pool="default", attributes=attributes)]
    text = read_submission(sent, nodes=nodes, has_acls=has_acls).warnings
    return text.split("\n* ")[1:]


def rule(left=RACK, operand="=", right="a", **fields):
    return {"LTarget": left, "Operand": operand, "RTarget": right, **fields}


def spread(*percents, attribute=RACK, **fields):
    targets = [{"Value": value, "Percent": percent} for value, percent in percents]
    return {"Attribute": attribute, "SpreadTarget": targets, **fields}


@pytest.mark.parametrize(
    ("device", "said"),
    [
        (
            {
                "Constraints": [rule("${device.attr.memory}")],
                "Affinities": [rule("${device.ids}")],
            },
            None,
        ),
        ({"Name": ""}, 'Task "g.t": a device without a name'),
        ({"Count": 0}, "count below 1"),
        (
            {"Constraints": [rule()]},
            f'Constraint 1 of device "gpu" of task "t": "{RACK}" is unknown: no device',
        ),
        ({"Affinities": [rule("${device.name}")]}, "is unknown: no device has it"),
        ({"Constraints": [rule("a", "distinct_hosts")]}, "does not work for devices"),
        ({"Constraints": [rule("a", "regexp", "(")]}, "failed to compile"),
    ],
)
def test_a_device_request_that_can_never_match_gets_a_warning(device, said):
    task = {"Name": "t", "Resources": {"Devices": [{"Name": "gpu"} | device]}}

    assert [said in one for one in warnings(Tasks=[task])] == [True] * bool(said)


def test_rules_that_work_get_no_warning():
    constraints = [
        rule("${node.pool}"),
        rule(right="${attr.rack}"),
        rule(operand="regexp", right="^a+$"),
        rule(operand="version", right="~> 1.2, != 1.3"),
        rule(operand="semver", right="${meta.wanted}"),
        {"Operand": "distinct_hosts"},
    ]

    assert not warnings(
        Constraints=constraints,
        Affinities=[rule(Weight=-100)],
        Spreads=[spread(("a", 60), ("b", 40))],
    )


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (rule("${node.region}"), '"${node.region}" is unknown: no node has it'),
        (rule(right="${NOMAD_DC}"), '"${NOMAD_DC}" is unknown: no node has it'),
        (rule(operand="regexp", right="("), "Regular expression failed to compile"),
        (rule(operand="version", right="new"), "Version constraint is invalid"),
        (rule(operand="semver", right="~> 1.0"), "Semver constraint is invalid"),
        (rule(operand="is_set"), 'Operator "is_set" does not support an RTarget'),
    ],
)
def test_a_constraint_that_cannot_work_gets_a_warning(sent, text):
    [found] = warnings({"Constraints": [rule(), sent]})

    assert found.startswith(f"Constraint 2 of the job: {text}")


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (rule(operand=""), 'Unknown affinity operator ""'),
        (rule(operand="distinct_hosts"), 'Unknown affinity operator "distinct_hosts"'),
        (rule(""), "No LTarget provided but is required"),
        (rule(Weight=0), "Affinity weight cannot be zero"),
        (rule(Weight=-101), "Affinity weight must be within the range [-100,100]"),
        (rule(operand="version", right="new"), "Version affinity is invalid"),
    ],
)
def test_an_affinity_that_cannot_work_gets_a_warning(sent, text):
    [found] = warnings(Tasks=[{"Name": "t", "Affinities": [sent]}])

    assert found.startswith(f'Affinity 1 of task "t": {text}')


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (spread(attribute=""), "Missing spread attribute"),
        (spread(attribute="node.datacenter"), "is the same on every node"),
        (spread(attribute="${node.rack}"), "is unknown: no node has it"),
        (spread(Weight=0), "must have a positive weight"),
        (spread(("a", 1), ("a", 2)), 'value "a" already defined'),
        (spread(("a", -1)), "must be between 0 and 100"),
        (spread(("a", 60), ("b", 60)), "must not be greater than 100%; got 120%"),
    ],
)
def test_a_spread_that_cannot_work_gets_a_warning(sent, text):
    [found] = warnings(Spreads=[sent])

    assert found.startswith('Spread 1 of group "g": ')
    assert text in found


def network(host_network):
    return {"DynamicPorts": [{"Label": "http", "HostNetwork": host_network}]}


@pytest.mark.parametrize(
    ("of_group", "text"),
    [
        ({"Networks": [{}, {}]}, "has only one network"),
        ({"Networks": [network("${node.network}")]}, "is unknown: no node has it"),
        (
            {"Tasks": [{"Resources": {"Networks": [network("public")]}}]},
            "only the ports",
        ),
    ],
)
def test_a_network_that_is_not_assigned_as_written_is_refused_or_warned_of(
    of_group, text
):
    *_, found = faults(**of_group) or warnings(**of_group)

    assert text in found


def test_distinct_hosts_does_not_keep_the_groups_of_a_system_job_apart():
    job = {"Type": "system", "Constraints": [{"Operand": "distinct_hosts"}]}

    assert not faults(job)
    assert faults(job | {"TaskGroups": [{}, {}]}) == [NO_DISTINCT_HOSTS]


def test_a_consul_service_is_warned_of_if_it_may_land_on_an_agent_without_consul():
    services = [{"Name": "web"}]
    own = [rule("${attr.consul.version}", "is_set", "")]

    assert warnings(None, AGENT, Services=services) == [NO_CONSUL]
    assert not warnings(None, AGENT, Services=services, Constraints=own)
    assert not warnings(None, AGENT | {"consul.version": "1.16.0"}, Services=services)
    assert not warnings({"Datacenters": ["dc2"]}, AGENT, Services=services)
    assert not warnings(None, {}, Services=services)


def test_a_consul_service_is_warned_of_if_it_is_kept_off_some_agents():
    sent = {"ID": "web", "TaskGroups": [{"Name": "g", "Services": [{"Name": "web"}]}]}
    nodes = [
        Node(datacenter="dc1", node_pool="default", attributes=attributes)
        for attributes in (AGENT, AGENT | {"consul.version": "1.16.0"})
    ]

    assert NEEDS_CONSUL in read_submission(sent, nodes=nodes).warnings


def test_a_service_split_between_our_registry_and_consul_gets_a_warning():
    own = {"nomad.version": "1.6.3+nodestate", "nodestate.features": "consul_services"}
    sent = {"ID": "web", "TaskGroups": [{"Name": "g", "Services": [{"Name": "web"}]}]}
    nodes = [
        Node(datacenter="dc1", node_pool="default", attributes=attributes)
        for attributes in (own, AGENT | {"consul.version": "1.16.0"})
    ]

    assert not read_submission(sent, nodes=nodes[:1]).warnings
    assert "two registries" in read_submission(sent, nodes=nodes).warnings


def test_a_provider_is_read_in_any_case():
    assert not warnings(None, AGENT, Services=[{"Name": "web", "provider": "nomad"}])


@pytest.mark.parametrize(
    ("service", "kind"),
    [
        ({"Provider": "consul", "PortLabel": "80"}, "grpc"),
        ({"Provider": "nomad", "PortLabel": "80"}, "grpc"),
        ({"Provider": "nomad"}, "tcp"),
    ],
)
def test_a_check_that_our_own_agent_skips_is_warned_of(service, kind):
    own = {"nomad.version": "1.6.3+nodestate", "nodestate.features": "checks"}
    check = {"Type": kind, "Interval": 10**9, "Timeout": 10**9}

    found = warnings(
        None,
        own,
        Services=[{"Name": "web", "Checks": [check], **service}],
        Tasks=[{"Name": "t", "Driver": "raw_exec"}],
    )

    assert f"gets no task with a {kind} check" in "".join(found)


@pytest.mark.parametrize(
    ("task", "feature", "lack"),
    [
        (
            {"Artifacts": [{"GetterSource": "http://h/s"}]},
            "artifacts",
            'gets no task with an artifact (feature "artifacts")',
        ),
        ({"Identity": {"File": True}}, "identity", "gives no task a token"),
    ],
)
def test_a_task_feature_that_our_agent_lacks_gets_a_warning(task, feature, lack):
    own = {"nomad.version": "1.6.3+nodestate"}
    tasks = [{"Driver": "raw_exec", "Config": {"command": "x"}, **task}]

    assert warnings(None, own, Tasks=tasks) == [NOT_ON_OWN_AGENT.format(lack)]
    assert not warnings(None, own | {"nodestate.features": feature}, Tasks=tasks)
    assert not warnings(None, AGENT, Tasks=tasks)
    assert not warnings(None, own, Tasks=[{"Driver": "podman", **task}])


@pytest.mark.parametrize(
    ("task", "attributes", "lack"),
    [
        ({"KillTimeout": 120 * 10**9}, {}, None),
        ({"KillTimeout": 120 * 10**9}, {"nodestate.max_kill_timeout": "1m"}, "to 1m0s"),
        ({"KillTimeout": 120 * 10**9}, {"nodestate.max_kill_timeout": "?"}, None),
        ({"KillTimeout": 120 * 10**9}, {"nodestate.max_kill_timeout": "2m"}, None),
        ({"User": "www"}, {"nodestate.user": "me"}, 'the user "www"'),
        ({"User": "www"}, {"nodestate.user": "root"}, None),
        ({"User": "www"}, {}, None),
        ({"User": "www"}, {"nodestate.task_users": "a"}, "-allow-user"),
        ({"User": "www"}, {"nodestate.task_users": "a,www"}, None),
        ({"Resources": {"MemoryMaxMB": 900}}, {}, "-task-cgroups"),
        (
            {"Resources": {"MemoryMaxMB": 900}},
            {"nodestate.features": "memory_limits"},
            None,
        ),
    ],
)
def test_the_limits_of_our_own_agent_are_warned_of(task, attributes, lack):
    own = {"nomad.version": "1.6.3+nodestate", **attributes}
    tasks = [{"Driver": "raw_exec", "Config": {"command": "x"}, **task}]

    found, of_nomad = (
        [one for one in warnings(None, node, Tasks=tasks) if "oversub" not in one]
        for node in (own, AGENT)
    )

    assert [lack in one for one in found] == ([True] if lack else [])
    assert not of_nomad


def test_a_hostname_that_our_agent_ignores_is_warned_of():
    own = {"nomad.version": "1.6.3+nodestate"}
    tasks = [{"Driver": "raw_exec", "Config": {"command": "x"}}]

    found = warnings(None, own, Networks=[{"Hostname": "web"}], Tasks=tasks)

    assert "ignores dns and hostname" in "".join(found)


def test_no_node_is_matched_against_more_datacenters_than_a_job_may_have():
    def found(count):
        job = {"Datacenters": [f"dc{number}" for number in range(count)]}
        return warnings(job, AGENT, Services=[{"Name": "web"}])

    assert NO_CONSUL in found(DATACENTERS_MAX)
    assert NO_CONSUL not in found(DATACENTERS_MAX + 1)


def test_a_disk_does_not_migrate_between_agents_with_acls():
    disk = {"Migrate": True}

    assert warnings(None, AGENT, has_acls=True, EphemeralDisk=disk) == [
        NO_DISK_MIGRATION
    ]
    assert not warnings(None, AGENT, EphemeralDisk=disk)


def test_a_disk_does_not_migrate_between_nomads_agent_and_ours():
    own = {
        "nomad.version": "1.6.3+nodestate",
        "nodestate.features": "disk_migration,sticky_disk",
    }
    nodes = [
        Node(datacenter="dc1", node_pool="default", attributes=x) for x in (own, AGENT)
    ]
    sent = {
        "ID": "web",
        "TaskGroups": [{"Name": "g", "EphemeralDisk": {"Migrate": True}}],
    }

    assert NO_DISK_MIGRATION in read_submission(sent, nodes=nodes).warnings


def test_warnings_are_few_and_short():
    found = warnings(Constraints=[rule("${" + "x" * 10_000)] * 1_000)

    assert found[WARNINGS_MAX:] == [MORE_WARNINGS]
    assert max(map(len, found)) < 200

"""Tests placement on nodes as real agents describe them: host networks, port
ranges and lifecycles.
"""

import pytest
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import AllocatedPort
from nodestate.model.job import Scaling
from nodestate.model.node import NodeAddress, NodeNetwork
from nodestate.planning.job_diff import compare_jobs
from nodestate.planning.updates import is_destructive
from tests.planning import fleets
from tests.planning.clusters import Cluster, roomy
from tests.steps import finish

INSIDE, OUTSIDE = "10.0.0.1", "192.0.2.1"
HTTP = {"Label": "http"}
PUBLIC = {"Label": "web", "HostNetwork": "public"}


def machine(first=0, last=0):
    """A node that keeps port 22 everywhere, and 443 on its public address."""
    addresses = [
        NodeAddress(alias="default", address=INSIDE),
        NodeAddress(alias="default", address="::1"),
        NodeAddress(alias="public", address=OUTSIDE, reserved_ports="443"),
    ]
    plain = fleets.node(ports="22", mbits=1)
    assert plain.node_resources is not None
    resources = replace(
        plain.node_resources,
        node_networks=[NodeNetwork(mode="host", addresses=addresses)],
        min_dynamic_port=first,
        max_dynamic_port=last,
    )
    return roomy(
        1, node_resources=resources, reserved_resources=plain.reserved_resources
    )


def task(name="t", **fields):
    return {"Name": name, "Driver": "exec", **fields}


def job(**group):
    groups = [{"Name": "g", "Tasks": [task()], **group}]
    return complete_job({"ID": "job", "TaskGroups": groups})


def run(node, count=1, **network):
    return Cluster().add(node).register(job(Count=count, Networks=[network])).rest()


def ports(cluster):
    shared = [one.allocated_resources.shared for one in cluster.live()]
    return sorted(
        (port.host_ip, port.value) for one in shared for port in one.ports or ()
    )


def reasons(cluster):
    return {
        reason
        for evaluation in cluster.evaluations()
        for metric in (evaluation.failed_tg_allocs or {}).values()
        for reason in metric.dimension_exhausted or metric.constraint_filtered or ()
    }


def test_an_allocation_gets_each_port_with_its_label_target_and_address():
    static, dynamic = PUBLIC | {"Value": 80, "To": 8080}, HTTP | {"To": -1}

    cluster = run(
        machine(21, 21), ReservedPorts=[static], DynamicPorts=[dynamic], MBits=9
    )

    shared = cluster.live()[0].allocated_resources.shared
    assert shared.ports == (
        AllocatedPort(label="web", value=80, to=8080, host_ip=OUTSIDE),
        AllocatedPort(label="http", value=21, to=21, host_ip=INSIDE),
    )
    (network,) = shared.networks
    assert (network.ip, network.device, network.cidr, network.mbits) == (
        OUTSIDE,
        "",
        "",
        0,
    )


def test_dynamic_ports_fill_the_range_of_the_node_except_what_it_reserves():
    cluster = run(machine(21, 24), 4, DynamicPorts=[HTTP])

    assert ports(cluster) == [(INSIDE, 21), (INSIDE, 23), (INSIDE, 24)]
    assert reasons(cluster) == {"network: dynamic port selection failed"}


@pytest.mark.parametrize(
    ("first", "last", "count"), [(7, 7, 1), (9, 7, 0), (65535, 2**40, 1)]
)
def test_a_tiny_reversed_or_oversized_port_range_gives_only_valid_ports(
    first, last, count
):
    assert len(ports(run(machine(first, last), 2, DynamicPorts=[HTTP]))) == count


def test_a_dynamic_port_is_free_on_every_address():
    found = ports(run(machine(441, 446), 3, DynamicPorts=[HTTP, PUBLIC]))

    assert [address for address, _ in found] == [INSIDE, INSIDE, OUTSIDE, OUTSIDE]
    assert len({value for _, value in found} - {443}) == 4


def test_a_static_port_is_given_once_for_each_host_network():
    cluster = run(
        machine(), 2, ReservedPorts=[HTTP | {"Value": 80}, PUBLIC | {"Value": 80}]
    )

    assert ports(cluster) == [(INSIDE, 80), (OUTSIDE, 80)]
    assert reasons(cluster) == {"network: reserved port collision http=80"}


@pytest.mark.parametrize(
    ("network", "reason"),
    [
        (
            {"ReservedPorts": [PUBLIC | {"Value": 443}]},
            "network: reserved port collision web=443",
        ),
        (
            {"ReservedPorts": [HTTP | {"Value": 22}]},
            "network: reserved port collision http=22",
        ),
        (
            {"DynamicPorts": [HTTP | {"HostNetwork": "x"}]},
            'missing host network "x" for port "http"',
        ),
        ({"Mode": "bridge"}, "missing network"),
    ],
)
def test_a_network_that_cannot_be_assigned_is_reported_with_its_reason(network, reason):
    assert reasons(run(machine(), **network)) == {reason}


def test_a_node_that_lists_no_host_networks_accepts_any_host_network():
    node = roomy(1, node_resources=fleets.node().node_resources)

    cluster = run(node, Mode="bridge", ReservedPorts=[PUBLIC | {"Value": 80}])

    assert ports(cluster) == [(INSIDE, 80)]


def test_ports_of_a_task_do_not_collide_with_those_of_its_group():
    own = task(Resources={"Networks": [{"DynamicPorts": [HTTP]}]})
    wanted = job(Count=2, Networks=[{"DynamicPorts": [PUBLIC]}], Tasks=[own])

    cluster = Cluster().add(machine(7, 8)).register(wanted).rest()

    (placed,) = cluster.live()
    (network,) = placed.allocated_resources.tasks["t"].networks or []
    assert {network.ports[0].value, ports(cluster)[0][1]} == {7, 8}


def test_an_in_place_update_keeps_the_ports():
    network = {"DynamicPorts": [HTTP, PUBLIC]}
    cluster = run(machine(), 1, **network)
    before = ports(cluster)

    cluster.register(job(Networks=[network], ShutdownDelay=1)).rest()

    assert (cluster.live()[0].job_version, ports(cluster)) == (1, before)


@pytest.mark.parametrize(
    ("lifecycle", "cpu"),
    [
        ({"Hook": "prestart"}, 300),
        ({"Hook": "poststop"}, 300),
        ({"Hook": "prestart", "Sidecar": True}, 400),
        ({"Hook": "poststart"}, 400),
    ],
)
def test_resources_add_up_only_for_tasks_that_run_at_the_same_time(lifecycle, cpu):
    tasks = [task(), task("other", Lifecycle=lifecycle, Resources={"CPU": 300})]

    cluster = (
        Cluster().add(roomy(1, cpu=1200)).register(job(Count=5, Tasks=tasks)).rest()
    )

    assert len(cluster.live()) == 1200 // cpu


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"Networks": [{"DynamicPorts": [HTTP | {"HostNetwork": "x"}]}]}, True),
        ({"Networks": [{"DynamicPorts": [HTTP | {"HostNetwork": ""}]}]}, False),
        ({"Networks": [{"DynamicPorts": [HTTP], "Hostname": "h"}]}, True),
        ({"Volumes": {"v": {"Type": "host", "Source": "s"}}}, True),
        ({"Tasks": [task(VolumeMounts=[{"Volume": "v"}])]}, True),
        ({"Tasks": [task(Lifecycle={"Hook": "prestart"})]}, True),
        ({"Tasks": [task(LogConfig={"Disabled": True})]}, True),
        ({"RestartPolicy": {"RenderTemplates": True}}, True),
        ({"Tasks": [task(RestartPolicy={"Attempts": 9})]}, False),
        ({"Scaling": {"Max": 9}, "MaxClientDisconnect": 5}, False),
    ],
)
def test_changing_a_field_that_agents_read_only_at_start_is_destructive(
    change, expected
):
    group = {"Networks": [{"DynamicPorts": [HTTP]}]}

    assert is_destructive(job(**group), job(**group | change), "g") is expected


def test_a_diff_shows_the_new_blocks_but_not_what_the_servers_set():
    (group,) = job().task_groups
    stamped = replace(group, scaling=Scaling(id="a", min=1, max=9, create_index=4))
    old = replace(job(), task_groups=(stamped,), explicit_update=True)
    new = job(Scaling={"Max": 9}, Tasks=[task(Lifecycle={"Hook": "poststop"})])

    diff = finish(compare_jobs(old, new))

    (of_group,) = diff.task_groups or ()
    (of_task,) = of_group.tasks or ()
    assert diff.fields is of_group.objects is of_group.fields is None
    assert [(one.name, one.type) for one in of_task.objects or ()] == [
        ("Lifecycle", "Added")
    ]


@pytest.mark.parametrize(
    ("meta", "addresses", "failures"),
    [
        ({"net": "public"}, [OUTSIDE], set()),
        ({"net": "other"}, [], {'missing host network "${meta.net}" for port "http"'}),
        ({}, [], {'missing host network "${meta.net}" for port "http"'}),
    ],
)
def test_a_host_network_may_be_read_from_the_node(meta, addresses, failures):
    port = HTTP | {"HostNetwork": "${meta.net}"}

    cluster = run(replace(machine(), meta=meta), DynamicPorts=[port])

    assert [address for address, _ in ports(cluster)] == addresses
    assert reasons(cluster) == failures

"""Tests how the real agent joins and stays in a cluster, and what it does when its node is removed.

It also tests the servers that the agent learns of, a second agent that runs as the same node, and
the first checks of the machine.
"""

import asyncio
from unittest import mock

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host.health.conditions import FIRST_RESULTS_S_MAX
from nodestate.agents.host.health.node_checks import HEALTHY, Verdict, command_check
from nodestate.agents.host.known_servers import FILE
from nodestate.agents.links import HttpLink
from nodestate.client.connections import IS_FOR_ANY_CLUSTER
from nodestate.errors import OtherClusterError, ResponseError
from nodestate.model.outcome import NODE_SECRET_MISMATCH
from nodestate.wire.nodes import ClusterListed
from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.cluster import FakeClient, FakeCluster
from tests.agents.virtual import task, virtual


@pytest.mark.sweep
@pytest.mark.parametrize(
    "restart", ["", "plain", "without the list", "without records"]
)
@virtual
async def test_a_removed_node_stops_its_tasks_says_so_once_and_waits(node, restart):
    node.add("service", task())
    await node.at(2)
    node.cluster.secrets.clear()
    node.cluster.join_secret = "another"
    with capture_logs() as logs:
        if restart.startswith("without"):
            node.machine.store.remove(
                FILE if "list" in restart else f"records/{ALLOCATION_ID}"
            )
        if restart:
            node.start()
        await node.at(100)

    assert not node.machine.alive()
    (line,) = [one for one in logs if one["log_level"] != "info"]
    assert "needs a new join token" in line["event"]

    node.forget()
    node.cluster.statuses.clear()
    node.cluster.join_secret = None
    await node.at(110)
    assert node.cluster.statuses == {node.id: "ready"}


@virtual
async def test_a_refused_join_ends_the_agent_only_if_its_node_never_joined(node):
    node.cluster.join_secret = "another"
    with pytest.raises(ResponseError):
        await node.running

    node.cluster.join_secret = None
    node.start()
    await node.at(5)
    node.cluster.secrets.clear()
    node.cluster.join_secret = "another"
    node.start()
    await node.at(20)
    assert not node.running.done()


@virtual
async def test_a_purged_node_is_ready_again_once_its_lost_tasks_have_ended(node):
    node.add("service", task("stop_s=20", KillTimeout=30 * SECOND))
    await node.at(2)
    node.cluster.secrets.clear()
    node.forget()
    await node.at(20)
    assert node.cluster.statuses[node.id] == "initializing"

    await node.at(30)
    assert node.cluster.statuses[node.id] == "ready"


@pytest.mark.sweep
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("answers", "joined_as"),
    [
        ([{"returns_closed": True}], "ineligible"),
        ([{"returns_closed": True}, {"returns_closed": False}], "eligible"),
    ],
)
@virtual
async def test_an_unknown_node_rejoins_ineligible_only_if_the_last_answer_had_returns_closed(
    node, is_restarted, answers, joined_as
):
    for number, fields in enumerate(answers, 1):
        node.cluster.heartbeat_fields = {"cluster": ClusterListed(), **fields}
        await node.at(10 * number)

    node.cluster.secrets.clear()
    node.cluster.joined_as = None
    if is_restarted:
        node.start()
    await node.at(40)

    assert node.cluster.joined_as == joined_as


@virtual
async def test_a_new_allocation_that_cannot_be_decoded_fails(node):
    node.add("service", task())
    node.update(job=7)
    await node.at(2)

    assert node.status() == "failed"
    assert "cannot read the allocation" in str(node.stored.task_states)


def learning(node, *addresses):
    """Have the cluster list these servers; return the clients that the agent makes."""
    clients = {}

    async def connect(address, cluster_id):
        assert cluster_id == "ours"
        clients[address] = FakeClient(node.cluster, address)
        return HttpLink(clients[address])

    node.cluster.heartbeat_fields["cluster"] = ClusterListed(
        id="ours", addresses=addresses
    )
    node.options["connect"] = connect
    node.start()
    return clients


@pytest.mark.parametrize("is_restarted", [False, True])
@virtual
async def test_the_agent_goes_on_with_a_server_that_it_has_learnt(node, is_restarted):
    clients = learning(node, "http://server1:4646", "http://server4:4646")
    await node.at(2)
    node.cut_off()
    if is_restarted:
        node.start()
    await node.at(3)
    sockets = []
    (learnt,) = clients.values()
    learnt.connect = lambda *own: sockets.append(own) or node.client.connect(*own)
    node.add("service", task())
    await node.at(15)

    assert node.status() == "running"
    assert sockets


@pytest.mark.parametrize(
    ("given", "listed"),
    [
        ("https://server1:4646", "http://server2:4646"),
        ("http://server1:4646", "http://127.0.0.1:4646"),
        ("http://proxy:8080", "http://server1:4646"),
        ("http://server1:4646", "http://[:4646"),
    ],
)
@virtual
async def test_an_agent_learns_no_unsafe_server_address_and_none_when_behind_a_proxy(
    node, given, listed
):
    node.client.addresses = (given,)
    clients = learning(node, listed)
    await node.at(2)

    assert not clients


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", None])
@virtual
async def test_a_saved_server_list_is_ignored_if_damaged_or_for_other_addresses(
    node, content
):
    clients = learning(node, "http://server2:4646")
    await node.at(2)
    if content is None:
        node.client.addresses = ("http://elsewhere:4646",)
    else:
        await node.machine.store.replace(FILE, content)
    clients.clear()
    node.cut_off()
    node.start()
    await node.at(4)

    assert not clients


@virtual
async def test_a_blocking_query_at_a_removed_server_is_not_waited_for(node):
    learning(node, "http://server1:4646", "http://server4:4646")
    await node.at(2)
    node.client.cluster = FakeCluster(node.cluster.clock)  # hears of no change any more
    node.client.cluster.index = node.cluster.index
    node.cluster.change()
    await node.at(3)
    node.client.error = ResponseError(503, "No cluster leader")
    left = ClusterListed(id="ours", addresses=("http://server4:4646",))
    node.cluster.heartbeat_fields["cluster"] = left
    node.add("service", task())
    await node.at(15)

    assert node.status() == "running"


@virtual
async def test_a_cluster_restored_with_a_lower_index_is_read_at_once(node):
    node.cluster.heartbeat_fields["cluster"] = ClusterListed(id="ours")
    node.cluster.index = 1_000
    await node.at(12)
    node.cluster.heartbeat_fields["cluster"] = ClusterListed(id="restored")
    node.cluster.index = 10
    node.add("service", task())
    await node.at(25)

    assert node.status() == "running"


@virtual
async def test_a_restore_resets_the_back_off_from_earlier_refusals(node):
    node.cluster.heartbeat_fields["cluster"] = ClusterListed(id="ours")
    await node.at(12)
    heartbeat, servers = node.client.heartbeat, node.agent._agent._servers

    async def after_a_refused_read(*sent, **options):
        node.client.heartbeat = heartbeat
        servers._backoffs[node.agent.links[0]].due_s = (
            node.cluster.clock.monotonic_s() + 99
        )
        node.cluster.heartbeat_fields["cluster"] = ClusterListed(id="restored")
        node.cluster.heartbeats.clear()
        return await heartbeat(*sent, **options)

    node.client.heartbeat = after_a_refused_read
    await node.at(32)

    assert len(node.cluster.heartbeats) > 1


@pytest.mark.sweep
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("refuser", ["ours", "empty"])
@virtual
async def test_only_the_cluster_that_a_node_has_joined_removes_it(
    node, refuser, is_restarted
):
    def refuse(*_):
        if node.client.joined_id not in ("", refuser) and not IS_FOR_ANY_CLUSTER.get():
            raise OtherClusterError("another cluster")
        raise ResponseError(403, NODE_SECRET_MISMATCH)

    node.cluster.heartbeat_fields["cluster"] = ClusterListed(id="ours")
    node.start()
    node.add("service", task())
    await node.at(2)
    saved, node.cluster.secrets = node.cluster.secrets, {}
    node.cluster.join_secret = "another"
    with mock.patch.object(FakeClient, "_check", refuse):
        if is_restarted:
            node.start()
        await node.at(200)
    node.cluster.secrets = saved
    node.cluster.statuses.clear()
    await node.at(230)

    assert node.cluster.statuses == {node.id: "ready"}
    assert bool(node.times("stop")) == (refuser == "ours")


def conditions_of(node):
    """Return the reports to come, each with the node's status at that time."""
    reports = []

    async def set_condition(node_id, name, *, healthy, **_):
        reports.append((name, healthy, node.cluster.statuses[node_id]))

    node.client.set_condition = set_condition
    return reports


@virtual
async def test_a_duplicate_agent_is_reported_as_a_condition_until_it_is_gone(node):
    reports = conditions_of(node)
    node.cluster.heartbeat_fields["has_twin"] = True
    await node.at(10)
    assert reports == [("duplicate-agent", False, "ready")]

    node.cluster.heartbeat_fields.clear()
    with capture_logs() as logs:
        await node.at(100)
    assert "node has recovered" in str(logs)


def start_with_check(node, verdict, after_s):
    check = command_check("", {})._replace(
        run=lambda: asyncio.sleep(after_s, verdict), timeout_s=600
    )
    node.options["checks"] = {"gpu": check}
    node.start()
    return conditions_of(node)


@pytest.mark.parametrize(
    ("verdict", "after_s", "ready_s"),
    [(HEALTHY, 20, 20), (Verdict(False), 20, 22), (HEALTHY, 500, FIRST_RESULTS_S_MAX)],
)
@virtual
async def test_a_node_is_ready_only_after_its_checks_first_results(
    node, verdict, after_s, ready_s
):
    reports = start_with_check(node, verdict, after_s)
    await node.at(ready_s - 1)
    assert node.cluster.statuses[node.id] == "initializing"
    assert len(node.cluster.heartbeats) > 2

    await node.at(ready_s + 1)
    assert node.cluster.statuses[node.id] == "ready"
    assert reports[:1] == ([] if verdict.healthy else [("gpu", False, "initializing")])


@virtual
async def test_a_node_with_tasks_is_ready_before_its_node_checks_and_ignores_one_failure(
    node,
):
    node.add("service", task())
    await node.at(2)
    reports = start_with_check(node, Verdict(False), 5)
    await node.at(3)
    assert node.cluster.statuses[node.id] == "ready"

    await node.at(20)
    assert not reports

"""Tests what the real agent does while it cannot reach its servers, and when it
reaches them again.
"""

import pytest
from structlog.testing import capture_logs

from nodestate.errors import OtherClusterError
from tests.agents.assigned import SECOND
from tests.agents.cluster import TTL_S
from tests.agents.virtual import task, virtual


def statuses_at_the_report(node):
    """Return a list that gets the node's status whenever an end is reported."""
    statuses, report = [], node.client.report

    async def noted(node_id, secret_id, reports):
        answer = await report(node_id, secret_id, reports)
        if reports[0].client_status == "complete":
            statuses.append(node.cluster.statuses[node_id])
        return answer

    node.client.report = noted
    return statuses


@pytest.mark.parametrize("back_s", range(40, 52, 3))
@virtual
async def test_a_node_is_ready_again_only_after_it_has_reported_ended_tasks(
    node, back_s
):
    node.add("batch", task("run_s=20"))
    await node.at(2)
    statuses = statuses_at_the_report(node)
    node.cut_off()
    await node.at(30)
    node.cluster.statuses[node.id] = "down"
    node.update(client_status="lost", desired_status="stop")
    await node.at(back_s)
    node.reconnect()
    await node.at(80)

    assert statuses
    assert statuses[0] != "ready"
    assert node.cluster.statuses[node.id] == "ready"


@virtual
async def test_a_node_reports_ended_tasks_before_it_is_ready_after_a_second_partition(
    node,
):
    node.add("batch", task("run_s=20"))
    await node.at(2)
    statuses, report = statuses_at_the_report(node), node.client.report

    def cut_off_at_the_report(*sent):
        node.client.report = report
        node.cut_off()
        return report(*sent)

    node.cut_off()
    await node.at(30)
    node.cluster.statuses[node.id] = "down"
    node.update(client_status="lost", desired_status="stop")
    node.client.report = cut_off_at_the_report
    node.reconnect()
    await node.at(200)
    assert not statuses
    node.cluster.statuses[node.id] = "down"
    node.reconnect()
    await node.at(240)

    assert statuses[0] == "initializing"
    assert node.cluster.statuses[node.id] == "ready"


@virtual
async def test_a_node_not_marked_down_in_a_partition_keeps_heartbeating_as_ready(node):
    node.add("batch", task())
    await node.at(2)
    node.cluster.heartbeats.clear()
    node.cut_off()
    await node.at(40)
    node.reconnect()
    await node.at(80)

    assert {status for *_, status in node.cluster.heartbeats} == {"ready"}


@virtual
async def test_a_change_of_the_node_during_a_partition_does_not_make_it_ready(node):
    node.add("batch", task("run_s=20"))
    await node.at(2)
    node.cut_off()
    await node.agent._metadata.apply({"rack": "r1"})
    await node.at(30)
    node.cluster.statuses[node.id] = "down"
    node.client.heartbeat = node.client.report = lambda *_, **__: node.at(999)
    node.reconnect()
    await node.at(80)

    assert node.cluster.statuses[node.id] == "down"


@pytest.mark.slow
@pytest.mark.parametrize("restart_s", [35, 70])
@virtual
async def test_an_agent_restart_does_not_reset_stop_on_client_after(node, restart_s):
    node.add("service", task(), StopAfterClientDisconnect=30 * SECOND)
    await node.at(20)
    heard_s = node.cluster.heartbeats[-1][0]
    node.cut_off()
    node.machine.kill_agent()
    await node.at(restart_s)
    node.start()
    await node.at(200)

    assert node.times("stop") == [int(max(heard_s + TTL_S + 30, restart_s + 3))]


@virtual
async def test_a_restarted_agent_that_reaches_a_server_skips_stop_on_client_after(node):
    node.add("service", task(), StopAfterClientDisconnect=30 * SECOND)
    await node.at(5)
    node.machine.kill_agent()
    await node.at(100)
    node.start()
    await node.at(200)

    assert not node.times("stop")


@virtual
async def test_the_log_and_the_status_say_how_to_join_another_cluster(node):
    await node.at(2)
    node.client.error = OtherClusterError("it is of another cluster")
    with capture_logs() as logs:
        await node.at(30)

    assert "remove servers.json" in node.agent.status()
    assert "remove servers.json" in str(logs)

"""The real agent and servers that have marked its node down."""

import pytest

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
async def test_a_node_is_ready_again_only_after_it_has_told_what_ended(node, back_s):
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
async def test_an_overdue_node_that_is_still_ready_changes_no_status(node):
    node.add("batch", task())
    await node.at(2)
    node.cluster.heartbeats.clear()
    node.cut_off()
    await node.at(40)
    node.reconnect()
    await node.at(80)

    assert {status for *_, status in node.cluster.heartbeats} == {"ready"}

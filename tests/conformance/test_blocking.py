"""Section 12.12: what wakes a reader that waits, and what does not."""

from tests.conformance.agents import Agent, read_during, registered
from tests.conformance.rows import rows

WAIT_S = 0.4
LATE_S = 0.5
UNTIL_WOKEN = "wait=10s"


def ran_out(answer, wait_s=WAIT_S):
    return wait_s <= answer.elapsed_s <= wait_s * 17 / 16 + LATE_S


def woke(answer):
    return answer.elapsed_s < 5


def table_index(server):
    return server.get("/v1/nodes").index


@rows("B1")
def test_the_list_wakes_on_a_new_node(empty_server):
    index = table_index(empty_server)
    agent = Agent(empty_server)

    answer = read_during(
        empty_server, f"/v1/nodes?index={index}&{UNTIL_WOKEN}", agent.register
    )

    assert woke(answer)
    assert answer.index > index
    assert [stub["ID"] for stub in answer.json] == [agent.id]


@rows("B8")
def test_a_read_does_not_wake_on_another_nodes_change(server):
    agent, other = registered(server), registered(server)
    index = agent.read()["ModifyIndex"]

    answer = read_during(
        server,
        f"{agent.path}?index={index}&wait={WAIT_S}s",
        lambda: other.set_eligibility("ineligible"),
    )

    assert ran_out(answer)
    assert answer.index == index


@rows("A4")
def test_allocations_wait_as_well(server):
    agent = registered(server)

    answer = server.get(f"{agent.path}/allocations?index=1&wait={WAIT_S}s")

    assert (answer.status, answer.body, answer.index) == (200, b"[]", 1)
    assert ran_out(answer)

"""Tests that an agent with `-start-ineligible` registers as ineligible, even if its node was open.

Servers heed that only if they no longer know the node.
"""

from nodestate.agents.eligibility import LastEligibility
from nodestate.agents.identities import Identity
from nodestate.wire.nodes import NodeWritten


def test_start_ineligible_also_closes_a_node_that_was_open():
    sent = {"SchedulingEligibility": "ineligible"}
    node = Identity(number=0, name="n", node_id="id", secret_id="secret", node=sent)
    last = LastEligibility()
    assert last.put_into(node).node == sent

    last.note_answer(NodeWritten(returns_closed=False))

    assert last.put_into(node).node == sent

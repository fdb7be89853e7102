"""The eligibility with which an agent registers its node."""

from nodestate.agents.eligibility import LastEligibility
from nodestate.agents.identities import Identity
from nodestate.wire.nodes import NodeWritten


def test_start_ineligible_decides_only_until_a_server_has_told():
    sent = {"SchedulingEligibility": "ineligible"}
    node = Identity(number=0, name="n", node_id="id", secret_id="secret", node=sent)
    last = LastEligibility()
    assert last.put_into(node).node == sent

    last.note_answer(NodeWritten(returns_closed=False))

    assert last.put_into(node).node == {"SchedulingEligibility": "eligible"}

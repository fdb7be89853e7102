"""Tests that an external node counts as having no agent, whatever its attributes say."""

import pytest

from nodestate.jobspec.agent_support import is_nomad_agent, is_own_agent, is_simulated
from nodestate.model.node import ADOPTED, OWN_BUILD, REVISION, Node


@pytest.mark.parametrize(
    ("has_agent", "attributes"),
    [
        (is_nomad_agent, {REVISION: "abc"}),
        (is_own_agent, {"nomad.version": OWN_BUILD}),
        (is_simulated, {ADOPTED: "1"}),
    ],
)
def test_an_external_node_has_no_agent(has_agent, attributes):
    assert has_agent(Node(attributes=attributes))
    assert not has_agent(Node(attributes=attributes, external=True))

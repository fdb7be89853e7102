"""Section 12.2: the list of nodes."""

import uuid

from tests.conformance.agents import registered
from tests.conformance.rows import rows


@rows("L1", "R7", "A4")
def test_a_fresh_cluster_is_empty_and_never_at_index_0(empty_server):
    """V10."""
    nodes = empty_server.get("/v1/nodes")
    node = empty_server.get(f"/v1/node/{uuid.uuid4()}")
    allocations = empty_server.get(f"/v1/node/{uuid.uuid4()}/allocations")

    assert (nodes.status, nodes.body, nodes.index >= 1) == (200, b"[]", True)
    assert (node.status, node.text, node.index >= 1) == (404, "node not found", True)
    assert (allocations.status, allocations.body, allocations.index) == (200, b"[]", 1)


@rows("L14", "L16")
def test_a_stub_shows_version_and_drivers(server):
    agent = registered(
        server,
        Attributes={"nomad.version": "1.2.3"},
        Drivers={"docker": {"Detected": True, "Healthy": True}},
    )

    stub = agent.stub()

    assert stub["Version"] == "1.2.3"
    assert stub["Drivers"]["docker"] == {
        "Attributes": None,
        "Detected": True,
        "HealthDescription": "",
        "Healthy": True,
        "UpdateTime": None,
    }


@rows("L21")
def test_an_unknown_system_has_an_empty_name(server):
    assert registered(server).stub("&os=true")["Attributes"] == {"os.name": ""}

"""Tests that a read keeps its consistency when `X-Nodestate-Index-Cluster` names another cluster.

The server drops the index of such a read, and nothing else changes.
"""

import pytest

from nodestate.errors import NoLeaderError

OTHER = {"X-Nodestate-Index-Cluster": "another"}


@pytest.mark.parametrize("query", ["", "?index=99"])
async def test_a_read_with_another_clusters_index_still_obeys_read_consistency(
    make_api, query
):
    api = await make_api(read_consistency="consistent")
    api.replica.read_errors = [NoLeaderError("No cluster leader")]

    assert (await api.get(f"/v1/nodes{query}", OTHER)).status == 503
    assert (await api.get(f"/v1/nodes{query}", OTHER)).status == 200

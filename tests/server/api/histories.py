"""Helpers that make history by writing to a node, and read that history through the API."""

import asyncio

from tests.server.api.conftest import NODE_PATH

CLOSE = {"Eligibility": "ineligible"}
OPEN = {"Eligibility": "eligible"}


async def entries(api, query="", path="/v1/history", secret=None):
    answer = await api.get(f"{path}?{query}", secret and {"X-Nomad-Token": secret})
    assert answer.status == 200, answer.text
    return answer.json["Entries"]


async def set_node(api, body, reason="", **headers):
    headers = {"X-Nodestate-Reason": reason, **headers}
    return await api.ask("PUT", f"{NODE_PATH}/eligibility", body, headers)


async def write_down(api):
    """Write all history to its file, so that none is left only in memory."""
    history = api.replica.history
    writing = asyncio.create_task(history.write_behind())
    await history.save(api.replica.applied_index())
    writing.cancel()
    assert history.spans

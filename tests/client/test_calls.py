"""What every call makes of an answer."""

import pytest

from nodestate.client import Client
from nodestate.errors import ResponseError
from tests.scripted_server import Answer


async def test_an_error_has_status_text_and_outcome(scripted, client):
    outcome = {"X-Nodestate-Outcome": "none"}
    scripted.on("/v1/nodes", Answer("missing node ID", 400, headers=outcome))

    with pytest.raises(ResponseError) as caught:
        await client.agents.register({})

    error = caught.value
    assert (error.status, error.text, error.outcome) == (400, "missing node ID", "none")
    assert str(error) == "Unexpected response code: 400 (missing node ID)"


async def test_a_question_may_be_sent_anywhere_and_has_no_key(scripted):
    scripted.on("/v1/job/a/plan", Answer("no leader", 503), Answer({"Index": 1}))
    async with Client(scripted.address) as client:
        await client.jobs.plan("a", {"ID": "a"})

    assert len(scripted.asked) == 2
    assert all("Idempotency-Key" not in asked.headers for asked in scripted.asked)


async def test_a_redirect_is_an_error_and_not_followed(scripted, client):
    to = {"Location": f"{scripted.address}/v1/status/peers"}
    scripted.on("/v1/nodes", Answer("", 307, headers=to))

    with pytest.raises(ResponseError, match="307"):
        await client.nodes.list().answer()

    assert len(scripted.asked) == 1


async def test_a_body_that_does_not_fit_is_an_error(scripted, client):
    scripted.on("/v1/status/peers", Answer({"not": "a list"}))

    with pytest.raises(ResponseError, match="unexpected body: Expected `array`"):
        await client.status.peers()

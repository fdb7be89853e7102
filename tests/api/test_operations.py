"""What is said of each route is what its handler looks at, and there is none of which nothing is said."""

from collections import defaultdict

import pytest

from nodestate.api import request
from nodestate.api.openapi import NEVER
from nodestate.api.request import INVALID_KEY
from nodestate.api.routes import ROUTES
from tests.api.everything import ask_everything


class SpiedQuery(dict[str, str]):
    """A query that remembers which parameters somebody looked at."""

    def __init__(self, pairs, looked_at):
        super().__init__(pairs)
        self._looked_at = looked_at

    def get(self, name, default=None):
        self._looked_at.add(name)
        return super().get(name, default)

    def __getitem__(self, name):
        self._looked_at.add(name)
        return super().__getitem__(name)

    def __contains__(self, name):
        self._looked_at.add(str(name))
        return super().__contains__(name)


@pytest.fixture
def looked_at(monkeypatch):
    """The parameters that handlers have looked at since it was last cleared."""
    names = set()
    parse = request.parse_query
    monkeypatch.setattr(
        request, "parse_query", lambda text: SpiedQuery(parse(text), names)
    )
    return names


async def test_handlers_look_at_the_parameters_that_are_said_and_at_no_others(
    make_api, looked_at
):
    found = defaultdict(set)

    def every_parameter(asked):
        looked_at.clear()
        return asked.all_parameters()

    async for told in ask_everything(make_api, every_parameter):
        assert told.answer.status < 500 or told.asked.operation.answer is NEVER, told
        found[told.asked.name] |= looked_at

    said = {
        route.name: {one.name for one in route.operation.parameters} for route in ROUTES
    }
    assert found == said


async def test_a_key_is_looked_at_where_that_is_said(make_api):
    found = {}

    async for told in ask_everything(make_api, Idempotency_Key="no key"):
        found[told.asked.name] = told.answer.body == INVALID_KEY.encode()

    assert found == {route.name: route.operation.takes_key for route in ROUTES}

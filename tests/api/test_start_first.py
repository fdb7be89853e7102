"""The ways to ask over HTTP for a drain that starts first."""

import pytest

from tests.api.conftest import NODE_PATH

DRAIN = f"{NODE_PATH}/drain"
WAYS = [("drain", "DrainSpec"), ("hold/oncall", "Drain")]


@pytest.mark.parametrize(("path", "key"), WAYS)
async def test_a_drain_has_the_key_only_while_it_starts_first(api, path, key):
    await api.register()

    await api.put(f"{NODE_PATH}/{path}", {key: {"StartFirst": True}})
    assert (await api.read())["DrainStrategy"]["StartFirst"] is True

    await api.put(f"{NODE_PATH}/{path}", {key: {"StartFirst": False}})
    assert "StartFirst" not in (await api.read())["DrainStrategy"]


@pytest.mark.parametrize(
    ("is_running", "query", "is_shown"),
    [
        (False, "", False),
        (False, "?start_first", True),
        (True, "", True),
        (True, "?deadline=1h", True),
        (True, "?start_first=false", False),
    ],
)
async def test_the_view_takes_the_order_from_the_query_or_the_drain(
    api, is_running, query, is_shown
):
    await api.register()
    await api.put(DRAIN, {"DrainSpec": {"StartFirst": is_running}})

    assert (await api.get(DRAIN + query)).json["StartFirst"] is is_shown

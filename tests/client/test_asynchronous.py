"""The client as a whole: what goes with every request."""

import pytest

from nodestate.client import Client
from nodestate.errors import ConfigError


async def test_a_closed_client_says_so():
    with pytest.raises(RuntimeError, match="use the client as a context"):
        await Client().status.peers()


@pytest.mark.parametrize(
    "addresses",
    ["http://a:1, b:2", ["http://a:1", "b:2"], ("http://a:1/", "http://b:2/v1")],
)
def test_a_client_knows_all_the_servers_that_it_is_given(addresses):
    assert Client(addresses).addresses == ("http://a:1", "http://b:2")


@pytest.mark.parametrize("addresses", [[], "", "a:1,,b:2"])
def test_a_client_needs_addresses(addresses):
    with pytest.raises(ConfigError, match="address"):
        Client(addresses)

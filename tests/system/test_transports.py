"""Tests what is kept of a transport."""

import asyncio

from nodestate.system.transports import Ends, ends_of


def test_the_ends_of_a_connection_are_its_two_hosts():
    names = {"peername": ("10.0.0.1", 4000), "sockname": ("10.0.0.2", 4647)}

    assert ends_of(asyncio.BaseTransport(names)) == Ends("10.0.0.1", "10.0.0.2", None)
    assert ends_of(asyncio.BaseTransport()) == Ends("", "", None)

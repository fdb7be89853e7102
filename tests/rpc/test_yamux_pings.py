"""Tests that a yamux ping and its answer each reach their receiver's callback with
the ping's value.
"""

from nodestate.rpc.yamux import Session


def test_ping_and_pong_callbacks_get_the_pings_value() -> None:
    server, agent = Session(is_client=False), Session(is_client=True)
    told: list[tuple[str, int]] = []
    for session in (server, agent):
        session.on_ping = lambda value: told.append(("ping", value))
        session.on_pong = lambda value: told.append(("pong", value))

    server.ping(2**32 - 1)
    agent.feed(server.take_output())
    assert told == [("ping", 2**32 - 1)]
    server.feed(agent.take_output())

    assert told == [("ping", 2**32 - 1), ("pong", 2**32 - 1)]
    assert server.take_output() == b""

"""Tests that declaring a table or field is enough for snapshots, digests, lists, search and events.

The tests declare a toy table and a toy field for the next state version.
"""

import json
from functools import partial
from typing import Annotated, ClassVar

import pytest
from msgspec.structs import replace

from nodestate.fsm import digests, machine, registry, restores, snapshot
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.model import node, versions
from nodestate.model.command import _Command
from nodestate.model.event import _Event
from nodestate.model.settings import StateVersion
from nodestate.model.versions import LATEST_VERSION, Since, without_newer_fields
from nodestate.server.api import middleware, routes, views
from nodestate.server.api.call import list_by_name
from nodestate.server.api.route import READS, Route, list_of
from nodestate.server.api.view import Search, Topic, View
from nodestate.server.calls.permissions import ANY_TOKEN
from tests import build
from tests.fsm.images import table_digests
from tests.fsm.saving import load, pieces_of, restoring
from tests.server.api.streaming import streaming

NEXT = LATEST_VERSION + 1

# All that is declared.


class Toy(node.Record, frozen=True):
    name: str


class NodePool(node.NodePool, frozen=True, kw_only=True):
    colour: Annotated[str, Since(NEXT)] = ""


class ToyState(State):
    toys = Table[str, Toy](lambda toy: toy.name, since=NEXT)
    node_pools = Table[str, NodePool](lambda pool: pool.name)


class AddToy(_Command, frozen=True, kw_only=True, tag="toy.add"):
    since: ClassVar[int] = NEXT
    toy: Toy


class ToyAdded(_Event, frozen=True, tag="toy.added"):
    table: ClassVar[str] = "toys"
    toy: Toy


DECIDE = {AddToy: lambda state, command, index: [ToyAdded(command.toy)]}
EVOLVE = {ToyAdded: lambda state, event: state.put(ToyState.toys, event.toy)}
TOPIC = Topic("Toy", {ToyAdded: "ToyAdded"}, lambda event: event.toy)
TOYS = View(ToyState.toys, lambda toy: toy.name, topic=TOPIC, search=Search("toys"))
LIST = partial(list_by_name, TOYS)
ROUTE = Route(READS, "/v1/toys", "toys", LIST, ANY_TOKEN, list_of("Toys", list[Toy]))

# What follows from it.


@pytest.fixture(autouse=True)
def next_release(monkeypatch):
    """Put the declarations where the next release would have them."""
    for module in digests, machine.settings, restores, snapshot, versions:
        monkeypatch.setattr(module, "LATEST_VERSION", NEXT)
    monkeypatch.setitem(registry.DECIDE, AddToy, DECIDE[AddToy])
    monkeypatch.setitem(registry.EVOLVE, ToyAdded, EVOLVE[ToyAdded])
    monkeypatch.setitem(views.VIEWS, "toys", TOYS)
    served = ((*routes.ROUTES, ROUTE),)
    monkeypatch.setattr(routes.RouteTable.__init__, "__defaults__", served)
    monkeypatch.setattr(middleware, "_route_table", middleware._route_table.__wrapped__)
    monkeypatch.setattr(build, "State", ToyState)


def add(name):
    return AddToy(at_ns=1, toy=Toy(name))


def state_of(kind, version, pool):
    state = kind()
    state.put(State.settings, StateVersion(number=version))
    state.put(kind.node_pools, pool)
    return state


def with_toys():
    state = state_of(ToyState, NEXT, NodePool(name="gpu", colour="red"))
    machine.apply(state, 7, add("ball"))
    return state


def test_during_the_upgrade_snapshot_and_digest_are_those_of_an_old_server():
    old = state_of(State, NEXT - 1, node.NodePool(name="gpu"))
    new = state_of(ToyState, NEXT - 1, NodePool(name="gpu"))

    assert pieces_of(new) == pieces_of(old)
    assert table_digests(new) == table_digests(old)


def test_during_the_upgrade_no_new_command_table_or_field_enters_the_log():
    state = state_of(ToyState, NEXT - 1, NodePool(name="gpu"))
    _, head, *_ = restoring(with_toys())

    assert "every server" in machine.check(state, add("ball")).reason
    assert "upgrade every server" in machine.check(state, head).reason
    assert versions.version_of_fields([NodePool(colour="red")]) == NEXT
    assert without_newer_fields([NodePool(colour="red")], NEXT - 1) == [NodePool()]


def test_a_snapshot_has_a_new_table_and_field_and_an_old_server_refuses_it():
    state, loader = with_toys(), StateLoader(ToyState)

    for piece in pieces_of(state.shallow_copy()):
        loader.feed(piece)

    loaded = loader.finish()
    assert (loaded.toys, loaded.indexes["toys"]) == ({"ball": Toy("ball")}, 7)
    assert loaded.node_pools["gpu"].colour == "red"
    with pytest.raises(Exception, match="newer version"):
        load(pieces_of(state))


def test_the_digest_covers_a_new_table_and_a_new_field():
    state = with_toys()
    before = table_digests(state)

    state.put(ToyState.toys, Toy("kite"))
    state.put(ToyState.node_pools, replace(state.node_pools["gpu"], colour="blue"))

    assert dict(set(table_digests(state)) - set(before)).keys() == {
        "toys",
        "node_pools",
    }


def test_a_restore_replaces_a_new_table_and_moves_its_index():
    state = state_of(ToyState, NEXT, NodePool(name="arm"))
    machine.apply(state, 1, add("kite"))

    for index, command in enumerate(restoring(with_toys()), 100):
        machine.apply(state, index, command)

    assert (list(state.toys), state.indexes["toys"]) == (["ball"], index)
    assert state.node_pools["gpu"].colour == "red"


async def test_a_new_table_gets_blocking_lists_pages_filters_and_search(api):
    api.replica.apply(add("ball"))
    api.replica.apply(add("kite"))
    first = await api.get("/v1/toys?per_page=1")
    token = first.headers["x-nomad-nexttoken"]

    path = f"/v1/toys?next_token={token}&index={first.index}"
    rest = await api.read_during(path, lambda: api.replica.apply(add("top")))

    assert (first.each("Name"), rest.each("Name")) == (["ball"], ["kite", "top"])
    assert (await api.get('/v1/toys?filter=Name=="top"')).each("Name") == ["top"]
    found = await api.put("/v1/search", {"Prefix": "k", "Context": "toys"})
    assert found.json["Matches"] == {"toys": ["kite"]}


async def test_a_new_tables_events_get_their_own_topic(api):
    async with streaming(api, "topic=Toy:ball") as stream:
        assert await stream.raw_line() == b"{}"
        api.replica.apply(add("kite"))
        api.replica.apply(add("ball"))

        (event,) = json.loads(await stream.raw_line())["Events"]

    assert (event["Type"], event["Payload"]) == ("ToyAdded", {"Toy": {"Name": "ball"}})

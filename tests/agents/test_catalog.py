"""Tests the catalog, which is a node's local copy of the service registry, in virtual time."""

import asyncio
import zlib
from contextlib import suppress
from types import SimpleNamespace

import pytest

from nodestate.agents.host.names import catalog
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.agents.servers import Servers, View
from nodestate.errors import UnreachableError
from nodestate.wire.services import FoundInstance, FoundName, NamesFound, ServiceStub
from tests.agents.virtual import virtual
from tests.fakes import SequentialIds


class Registry:
    """A server's link, and the catalog that uses it."""

    address, node_count = "http://server", 1

    def __init__(self, node):
        self.clock, self.files = node.machine.clock, {}
        self.index, self.names, self.asked = 1, {}, []
        self.is_down = self.is_full = False
        self.changed = asyncio.Event()
        self.running = None

    async def start(self, *namespaces):
        if self.running:
            self.running.cancel()
            await asyncio.wait([self.running])
        own = SimpleNamespace(number=0, node_id="here")
        servers = Servers([self], clock=self.clock, ids=SequentialIds())
        self.view = View([self], 0, None, self.clock, SequentialIds())
        servers.views[0] = self.view
        self.catalog = catalog.Catalog(servers, own, self, namespaces, clock=self.clock)
        self.running = asyncio.create_task(self.catalog.run())
        return self

    def put(self, key, health="passing", services=(), node_id="here", **fields):
        one = FoundInstance(
            id=key, alloc_id="a", node_id=node_id, health=health, **fields
        )
        self.index += 1
        self.names[key] = self.index, FoundName(instances=(one,), services=services)
        self.changed.set()

    async def health(self, name="db"):
        return [one.health for one in (await self.catalog.instances(name)).value]

    async def look_up(self, _, names, wait_s):
        def news():
            if self.is_down:
                raise UnreachableError("down")
            found = {key: self.names.get(key, (1, FoundName())) for key in names}
            return {key: one for key, (at, one) in found.items() if at > names[key]}

        self.asked.append(names)
        await asyncio.sleep(0.01)
        if not news():
            self.changed.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self.changed.wait(), wait_s)
        return NamesFound(index=self.index, names=news(), node_count=self.node_count)

    def read(self, name):
        return self.files.get(name)

    async def replace(self, name, content):
        if self.is_full:
            raise OSError("full")
        self.files[name] = content


async def knowing_db(node):
    registry = await Registry(node).start()
    registry.put("default.db")
    assert await registry.health("DB") == ["passing"]
    return registry


@virtual
async def test_one_blocking_query_watches_just_the_services_that_were_looked_up(node):
    registry = await Registry(node).start()
    await node.at(60)
    assert registry.asked == []

    for name in "db", "web":
        assert await registry.health(name) == []
        registry.put(f"default.{name}", "critical")
        await asyncio.sleep(1)
        assert await registry.health(name) == ["critical"]
    registry.asked.clear()
    await asyncio.sleep(4.5 * catalog.WATCH_S)

    assert registry.asked == [{"default.db": 3, "default.web": 3}] * 4


@virtual
async def test_services_of_all_configured_namespaces_are_merged(node):
    registry = await Registry(node).start("a", "b")
    for namespace in "a", "b", "default":
        stub = ServiceStub(service_name="db", tags=(namespace,))
        registry.put(f"{namespace}.db", namespace)
        registry.put(f"{namespace}.", services=(stub,))

    assert await registry.health() == ["a", "b"]
    assert [one.tags for one in (await registry.catalog.services()).value] == [
        ("a", "b")
    ]
    assert await registry.health("") == await registry.health("\udc80") == []


@virtual
async def test_saved_answers_survive_a_server_outage_and_an_agent_restart(node):
    registry = await knowing_db(node)
    registry.put("default.db", "warning", node_id="there")
    await asyncio.sleep(0.5)
    registry.is_down = True

    await registry.start()

    assert (await registry.health(), registry.catalog.has_heard) == (["warning"], False)
    with pytest.raises(UnreachableError):
        await registry.health("web")
    await node.at(300)
    registry.is_down = False
    registry.put("default.db", node_id="there")
    await node.at(305)
    assert (await registry.health(), registry.catalog.has_heard) == (["passing"], True)


def suspect(registry, served="unreachable", at=None):
    """Mark the instance of `db`, which is on another node, in the entry `at` or a new one."""
    fields = {"check_status": "passing", "modify_index": at or registry.index + 1}
    registry.put("default.db", served, node_id="there", **fields)
    return fields["modify_index"]


@pytest.mark.parametrize("is_kept_at_first", [False, True])
@pytest.mark.parametrize("is_refused", [False, True])
@virtual
async def test_a_node_that_was_cut_off_keeps_unreachable_instances_for_a_grace_period(
    node, is_refused, is_kept_at_first
):
    registry = await knowing_db(node)
    registry.node_count = 5000
    await node.at(20)
    registry.view.leave(registry)
    registry.is_down = is_refused
    at = suspect(registry, "passing" if is_kept_at_first else "unreachable")
    await node.at(22)
    registry.is_down = False
    await node.at(30)
    suspect(registry, at=at)

    await node.at(19 + FOLLOW_S)
    assert await registry.health() == ["passing"]
    await node.at(30 + FOLLOW_S)
    assert await registry.health() == ["unreachable"]


@pytest.mark.parametrize(("suspected_s", "left_s"), [(2, 5), (7, 5)])
@virtual
async def test_an_instance_suspected_outside_the_nodes_own_outage_is_unreachable_at_once(
    node, suspected_s, left_s
):
    registry = await knowing_db(node)
    for second in range(10):
        if second == suspected_s:
            suspect(registry)
        if second == left_s:
            registry.view.leave(registry)
            registry.changed.set()  # as when the call moves to another server
        await node.at(second + 1)

    assert await registry.health() == ["unreachable"]


@virtual
async def test_a_name_first_asked_after_an_outage_gets_no_grace_period(node):
    registry = await Registry(node).start()
    registry.view.leave(registry)
    suspect(registry)

    assert await registry.health() == ["unreachable"]


@virtual
async def test_a_second_outage_extends_the_grace_period_of_unreachable_instances(node):
    registry = await knowing_db(node)
    await node.at(5)
    registry.view.leave(registry)
    suspect(registry)
    await node.at(25)

    registry.view.leave(registry)

    await node.at(20 + FOLLOW_S)
    assert await registry.health() == ["passing"]


@pytest.mark.parametrize("saved", [None, b"{", b"[]", b'{"\xff": {}}'])
@virtual
async def test_a_servers_answer_takes_precedence_over_saved_answers(node, saved):
    registry = await knowing_db(node)
    await node.at(5)
    registry.files |= {catalog.SAVED_NAME: zlib.compress(saved)} if saved else {}

    await registry.start()
    registry.put("default.db", "critical")

    assert await registry.health() == ["critical"]


@virtual
async def test_a_flipped_bit_in_the_saved_answers_makes_nothing_healthy(node):
    registry = await knowing_db(node)
    registry.put("default.db", "critical")
    await node.at(5)
    saved = registry.files[catalog.SAVED_NAME]
    registry.files[catalog.SAVED_NAME] = saved.replace(b"Health", b"Iealth")

    registry.is_down = True
    await registry.start()

    with pytest.raises(UnreachableError):
        await registry.health()


@virtual
async def test_a_full_disk_delays_only_the_saving(node):
    registry = await knowing_db(node)
    registry.is_full = True
    registry.put("default.db", "critical")
    await node.at(5)
    assert await registry.health() == ["critical"]

    registry.is_full = False
    await node.at(7)

    assert b"critical" in registry.files[catalog.SAVED_NAME]


@virtual
async def test_after_a_failed_query_the_catalog_rereads_services_even_at_a_lower_index(
    node,
):
    registry = await knowing_db(node)
    registry.is_down = True
    await node.at(20)

    registry.index, registry.is_down = 0, False
    registry.put("default.db", "critical")
    await node.at(25)

    assert await registry.health() == ["critical"]


@virtual
async def test_local_check_results_override_the_servers_unless_the_instance_is_stopping(
    node,
):
    registry = await knowing_db(node)

    for status in "pending", "critical", None, "passing":
        registry.catalog.note_own("a", {"default.db": status} if status else {})
        shown = {"pending": "passing", None: "stopping"}.get(status, status)
        assert await registry.health() == [shown]
    registry.put("default.db", "stopping")
    await node.at(2)

    assert await registry.health() == ["stopping"]


@virtual
async def test_a_withheld_instance_stays_pending_though_its_local_check_passes(node):
    registry = await knowing_db(node)
    registry.put("default.db", "pending", withheld=True)
    await node.at(2)

    registry.catalog.note_own("a", {"default.db": "passing"})

    assert await registry.health() == ["pending"]


@virtual
async def test_a_known_service_stays_watched_during_a_flood_of_unknown_names(
    node, monkeypatch
):
    monkeypatch.setattr(catalog, "NAMES_MAX", 3)
    registry = await knowing_db(node)

    for number in range(200):
        if number == 100:
            registry.put("default.db", "critical")
        registry.catalog.known_instances(f"typo{number}")
        await asyncio.sleep(0.01)

    assert registry.catalog.known_instances("db").value[0].health == "critical"
    assert max(map(len, registry.asked)) <= 3


@virtual
async def test_a_name_that_nobody_asks_for_is_dropped(node, monkeypatch):
    monkeypatch.setattr(catalog, "UNASKED_EMPTY_S_MAX", 20)
    monkeypatch.setattr(catalog, "UNASKED_S_MAX", 60)
    registry = await knowing_db(node)
    await registry.health("typo")

    await node.at(50)
    await registry.health()
    await node.at(100)
    assert list(registry.asked[-1]) == ["default.db"]
    await node.at(130)

    assert zlib.decompress(registry.files[catalog.SAVED_NAME]) == b"{}"


@virtual
async def test_a_saved_local_check_failure_counts_only_until_the_checks_next_result(
    node, monkeypatch
):
    monkeypatch.setattr(catalog, "OWN_ALLOCATIONS_MAX", 1)
    registry = await knowing_db(node)
    registry.catalog.note_own("a", {"default.db": "critical"})
    await registry.start()
    registry.catalog.note_own("a", {"default.db": "pending"})
    assert await registry.health() == ["critical"]

    registry.catalog.note_own("a", {"default.db": "passing"})
    registry.catalog.note_own("later", {})
    registry.put("default.db")
    await node.at(5)

    assert await registry.health() == ["passing"]


@virtual
async def test_the_catalog_counts_as_synced_only_once_a_server_confirms_its_saved_services(
    node,
):
    async def slow_for_db(own, names, wait_s):
        await asyncio.sleep(0.3 * ("default.db" in names))
        return await usual(own, names, wait_s)

    registry = await knowing_db(node)
    usual, registry.look_up = registry.look_up, slow_for_db
    await registry.start()
    registry.catalog.known_instances("new")

    async with asyncio.timeout(1):
        for has_heard in False, True:
            await registry.catalog.until_changed()
            assert registry.catalog.has_heard == has_heard


@virtual
async def test_a_withdrawn_instance_stays_stopping_until_the_next_agents_check_passes(
    node,
):
    registry = await knowing_db(node)
    registry.catalog.note_own("a", {})

    await registry.start()

    registry.catalog.note_own("a", {"default.db": "pending"})
    assert await registry.health() == ["stopping"]
    registry.catalog.note_own("a", {"default.db": "passing"})
    assert await registry.health() == ["passing"]


@pytest.mark.parametrize(("prefixes", "waits"), [((), False), (("other.",), True)])
@virtual
async def test_a_saved_name_is_held_back_briefly_while_its_allocation_is_sought(
    node, prefixes, waits
):
    registry = await knowing_db(node)
    await registry.start()

    registry.catalog.note_own("a", {}, prefixes)
    await asyncio.sleep(catalog.ANSWER_S_MAX / 4)

    assert (registry.catalog.known_instances("db") is None) is waits


@virtual
async def test_a_node_of_a_large_fleet_repeats_its_blocking_query_seldom(node):
    registry = await Registry(node).start()
    registry.node_count = 1000
    await registry.health()
    await node.at(110)
    assert len(registry.asked) == 6  # the first, and one every 25 s


@virtual
async def test_a_local_check_failure_on_a_disconnected_node_survives_an_agent_restart(
    node,
):
    registry = await knowing_db(node)
    registry.put("default.db", "disconnected")
    registry.catalog.note_own("a", {"default.db": "passing"})
    await node.at(2)
    assert await registry.health() == ["disconnected"]
    registry.catalog.note_own("a", {"default.db": "critical"})

    await registry.start()
    registry.put("default.db")

    assert await registry.health() == ["critical"]


@virtual
async def test_an_instance_suspected_before_the_nodes_own_outage_gets_no_grace_period(
    node,
):
    registry = await knowing_db(node)
    at = suspect(registry, "passing")
    await node.at(5)
    registry.view.leave(registry)
    await node.at(20)

    suspect(registry, at=at)
    await node.at(21)

    assert await registry.health() == ["unreachable"]


@virtual
async def test_an_instance_suspected_long_after_a_short_server_stall_gets_no_grace_period(
    node,
):
    registry = await knowing_db(node)
    await node.at(2)
    registry.view.leave(registry)
    await node.at(3)
    registry.view.settle(registry)
    await node.at(14)

    suspect(registry)
    await node.at(15)

    assert await registry.health() == ["unreachable"]


@virtual
async def test_the_grace_period_applies_to_the_first_answer_after_a_long_back_off(node):
    registry = await knowing_db(node)
    await node.at(2)
    look_up, registry.is_down = registry.look_up, True

    async def late(*arguments):
        await node.at(40)
        registry.view.settle(registry)
        await node.at(41 + catalog.BACK_S_MAX)
        registry.is_down, registry.look_up = False, look_up
        return await look_up(*arguments)

    registry.look_up = late
    registry.view.leave(registry)
    suspect(registry)
    await node.at(45 + catalog.BACK_S_MAX)

    assert registry.asked[-1]["default.db"] == registry.index
    assert await registry.health() == ["passing"]


@virtual
async def test_a_short_stall_spares_no_suspected_instance_once_a_later_query_has_returned(
    node,
):
    registry = await knowing_db(node)
    await node.at(2)
    registry.view.leave(registry)
    registry.view.settle(registry)
    await node.at(14)
    registry.put("default.db", "warning")
    registry.put("default.db")
    await node.at(14.2)

    suspect(registry)
    await node.at(15)

    assert await registry.health() == ["unreachable"]


@pytest.mark.parametrize(
    ("node_id", "health"), [("here", "stopping"), ("there", "passing")]
)
@virtual
async def test_a_new_instance_on_this_node_is_withheld_until_its_allocation_is_known(
    node, node_id, health
):
    registry = await Registry(node).start()
    assert await registry.health() == []

    for second in (1, 2):
        registry.put("default.db", node_id=node_id)
        await node.at(second)
        assert await registry.health() == [health]

    registry.catalog.note_own("a", {"default.db": "passing"})
    assert await registry.health() == ["passing"]

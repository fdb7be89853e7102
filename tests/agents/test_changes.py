"""Tests that an agent is sent only the allocations that changed, and spends no work
on finished ones.
"""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.assignments import Listing
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.agents.simulated import TaskMachine
from nodestate.agents.work import Serving
from nodestate.client import ONCE, Client
from nodestate.client.messages import Reply
from nodestate.fsm.state import State
from nodestate.model.command import CollectGarbage, SeenJob
from nodestate.server.calls import changes
from nodestate.wire.nodes import NodeWritten
from tests.agents.assigned import SECOND, assigned
from tests.build import group_body
from tests.fakes import FakeClock, SequentialIds
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, running_api
from tests.server.api.guarding import NODE_WRITER, guard
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import add_node, report, schedule, submit

NODE = Identity(number=0, node_id=NODE_ID, secret_id=SECRET, name="alpha", node={})
LIST = f"{NODE_PATH}/allocations"
OWN = {"X-Nomad-Token": SECRET}
STEADY = Behaviour(start=Span(SECOND, SECOND), run=Span(SECOND, SECOND))
TASK = {"Name": "t", "Driver": "raw_exec", "Resources": {"CPU": 1, "MemoryMB": 10}}


def agent_of(link, clock):
    ids = SequentialIds()
    return NodeAgent(
        NODE,
        Servers([link], clock=clock, ids=ids),
        lambda one, _: TaskMachine(one, STEADY, "", clock.now_ns()),
        Tally(),
        clock=clock,
        ids=ids,
    )


@pytest.fixture
async def api():
    async with running_api() as running:
        await add_node(running)
        yield running


@asynccontextmanager
async def reading_agent(api):
    """Give an agent that has read once, and reads again only when it is told to."""
    async with Client(f"http://127.0.0.1:{api.port}", retries=ONCE) as client:
        agent = agent_of(HttpLink(client), api.clock)
        await agent._pull(0)
        yield agent


async def place(api, id_, count=1):
    """Return the ids of a new batch job's allocations."""
    group = group_body(Count=count, Tasks=[TASK], EphemeralDisk={"SizeMB": 150})
    await submit(api, id_, Type="batch", TaskGroups=[group])
    schedule(api)
    placed = api.replica.state().allocations_of(("default", id_))
    assert len(placed) == count
    return [one.id for one in placed]


def collect(api):
    state = api.replica.state()
    jobs = tuple(SeenJob(key, job.modify_index) for key, job in state.jobs.items())
    ids = tuple(state.allocations)
    api.replica.apply(CollectGarbage(at_ns=1, jobs=jobs, allocation_ids=ids))


async def read(api, since="0", headers=OWN):
    """Return the ids that are listed, whether those are only changes, and the cursor."""
    answer = await api.get(f"{LIST}?since={since}", headers)
    assert answer.index == (await api.get(LIST)).index
    is_partial = "x-nodestate-partial" in answer.headers
    return answer.each("ID"), is_partial, answer.headers.get("x-nodestate-cursor")


# With a server


async def test_the_cost_of_reading_changes_does_not_grow_with_finished_allocations(
    monkeypatch,
):
    sizes, passes = [], []
    decoded = Reply.decoded
    monkeypatch.setattr(
        Reply, "decoded", lambda *of: sizes.append(len(of[0].body)) or decoded(*of)
    )

    async def bytes_after(finished_count):
        async with running_api() as api:
            await add_node(api)
            await place(api, "old", finished_count)
            report(api, "complete")
            async with reading_agent(api) as agent:
                await place(api, "new")
                sizes.clear()
                with monkeypatch.context() as patch:
                    for name in ("allocations_on", "node_allocations_index"):
                        patch.setattr(State, name, lambda *_: passes.append(1))
                    for status in ("running", "complete"):
                        await agent._pull(agent._index)
                        report(api, status)
                    await agent._pull(agent._index)
                assert len(agent.machines) == finished_count + 1
        return sizes.copy()

    few, many = await bytes_after(2), await bytes_after(20)

    assert len(few) == 3
    assert many == pytest.approx(few, abs=20)  # scores have more or fewer digits
    assert not passes


async def test_an_agent_forgets_only_garbage_collected_allocations(api):
    await place(api, "old", 2)
    report(api, "complete")
    (live,) = await place(api, "live")
    async with reading_agent(api) as agent:
        await place(api, "unseen")
        state = api.replica.state()
        (unseen,) = state.allocations_of(("default", "unseen"))
        sent = [{"ID": unseen.id, "ClientStatus": "complete"}]
        await api.put(LIST, {"SecretID": SECRET, "Alloc": sent})
        collect(api)
        asked_count = len(api.replica.linearizable_deadlines_s)

        await agent._pull(agent._index)

        assert list(agent.machines) == list(state.allocations) == [live]
        assert not agent.machines[live].is_stopping
        assert len(api.replica.linearizable_deadlines_s) == asked_count


async def test_a_removal_that_would_stop_a_task_is_first_confirmed_by_a_consistent_read(
    api,
):
    (id_,) = await place(api, "job")
    async with reading_agent(api) as agent:
        report(api, "complete")
        collect(api)
        asked_count = len(api.replica.linearizable_deadlines_s)

        await agent._pull(agent._index)

        assert len(api.replica.linearizable_deadlines_s) == asked_count + 1
        assert ([one.id for one in agent.dropped], agent.machines) == ([id_], {})


async def test_an_agent_learns_of_all_that_a_restore_has_changed(api):
    (revived,) = await place(api, "old")
    snapshot = snapshot_of(api.replica.state())
    report(api, "complete")
    await place(api, "later")
    report(api, "complete")
    async with reading_agent(api) as agent:
        assert (await restore(api, snapshot)).status == 200

        await agent._pull(agent._index)

        assert list(agent.machines) == [revived]
        assert agent.machines[revived].is_unreported
        assert (await read(api, agent._cursor))[:2] == ([], True)


async def test_changes_are_sent_again_until_a_later_cursor_is_used(api):
    (old,) = await place(api, "old")
    listed, is_partial, first = await read(api)
    assert (listed, is_partial) == ([old], False)
    (new,) = await place(api, "new")

    for _ in range(2):
        listed, is_partial, second = await read(api, first)
        assert (listed, is_partial) == ([new], True)
    assert await read(api, second) == ([], True, second)
    assert await read(api, first) == (sorted([old, new]), False, second)


async def test_a_blocking_read_of_changes_waits_for_its_own_node(api):
    await place(api, "old")
    answer = await api.get(f"{LIST}?since=0", OWN)
    path = f"{LIST}?index={answer.index}&since={answer.headers['x-nodestate-cursor']}"

    changed = await api.read_during(path, lambda: report(api, "running"), OWN)

    assert changed.each("ClientStatus") == ["running"]


async def test_a_removal_is_listed_by_its_id(api):
    (id_,) = await place(api, "old")
    report(api, "complete")
    await place(api, "live")
    *_, cursor = await read(api)
    collect(api)

    answer = await api.get(f"{LIST}?since={cursor}", OWN)

    assert json.loads(answer.body) == [{"ID": id_, "Removed": True}]
    assert answer.index == (await api.get(LIST)).index


async def test_a_write_for_another_node_leaves_an_empty_nodes_cursor_valid(api):
    *_, cursor = await read(api)
    api.replica.state().indexes["allocations"] = 77  # as by a write for another node

    assert await read(api, cursor) == ([], True, cursor)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "cursor", ["other.0", "{}", "{}.", "{}.-1", "{}.1", "{}.x", "{}." + "9" * 5000]
)
async def test_a_cursor_that_this_server_did_not_give_gets_the_whole_list(api, cursor):
    ids = await place(api, "job")
    *_, own = await read(api)

    assert await read(api, cursor.format(own.partition(".")[0])) == (ids, False, own)


async def test_a_snapshot_install_invalidates_cursors(api):
    ids = await place(api, "job")
    *_, cursor = await read(api)
    api.replica.install(api.replica.state().shallow_copy())

    assert (await read(api, cursor))[:2] == (ids, False)


@pytest.mark.parametrize("headers", [{}, {"X-Nomad-Token": OTHER_ID}])
async def test_a_cursor_without_the_nodes_secret_gets_the_whole_allocation_list(
    api, headers
):
    ids = await place(api, "job")
    *_, cursor = await read(api)

    assert await read(api, cursor, headers) == (ids, False, None)


async def test_a_cursor_shows_an_acl_token_no_allocation_that_it_may_not_read():
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)
        node_id, secret = guarded.busy_node()
        path = f"/v1/node/{node_id}/allocations?since="
        cursor = (await guarded.get(path + "0", secret)).headers["x-nodestate-cursor"]
        web = guarded.allocation_of("web")
        sent = {"SecretID": secret, "Alloc": [{"ID": web, "ClientStatus": "running"}]}
        await guarded.put(f"/v1/node/{node_id}/allocations", secret, sent)

        weak = await guarded.get(path + cursor, guarded.may(nodes=NODE_WRITER))
        own = await guarded.get(path + cursor, secret)

    assert (weak.json, "x-nodestate-cursor" in weak.headers) == ([], False)
    assert (own.each("ID"), "x-nodestate-partial" in own.headers) == ([web], True)


async def test_a_read_without_a_cursor_gets_whole_lists_and_no_feed(api):
    ids = await place(api, "job")

    assert await read(api, "") == (ids, False, None)
    assert not api.services.feeds._feeds


async def test_a_read_of_the_past_refuses_a_cursor_and_leaves_the_cursor_valid(api):
    await place(api, "job", 2)
    *_, cursor = await read(api)
    index = api.services.view.applied_index()

    answer = await api.get(f"{LIST}?since={cursor}&at_index={index}", OWN)

    assert (answer.status, "since" in answer.text) == (400, True)
    assert await read(api, cursor) == ([], True, cursor)


async def test_a_feed_with_too_many_unread_changes_is_dropped(api, monkeypatch):
    monkeypatch.setattr(changes, "SPARE_CHANGES_MAX", 1)
    ids = await place(api, "job", 2)
    *_, cursor = await read(api)
    report(api, "running")
    assert api.services.feeds._feeds

    report(api, "complete")

    assert not api.services.feeds._feeds
    assert (await read(api, cursor))[:2] == (ids, False)


async def test_a_feed_is_dropped_when_unread_removals_exceed_its_limit(
    api, monkeypatch
):
    monkeypatch.setattr(changes, "SPARE_CHANGES_MAX", 1)
    await place(api, "job", 2)
    report(api, "complete")
    await read(api)

    collect(api)

    assert not api.services.feeds._feeds


async def test_a_cursor_stays_valid_though_many_allocations_are_placed_between_two_reads(
    api, monkeypatch
):
    monkeypatch.setattr(changes, "SPARE_CHANGES_MAX", 1)
    *_, cursor = await read(api)
    ids = await place(api, "job", 3)

    assert (await read(api, cursor))[:2] == (ids, True)


async def test_a_purged_node_has_no_feed_and_no_cursor(api):
    *_, cursor = await read(api)

    await api.put(f"{NODE_PATH}/purge")

    assert await read(api, cursor) == ([], False, None)
    assert not api.services.feeds._feeds


# Without one


class ChangesLink:
    """A server that sends changes only."""

    def __init__(self, clock, assignments):
        self.clock = clock
        self.stored = {one.id: one for one in assignments}
        self.changed = dict(self.stored)
        self.read_count = 0
        self.reported = []

    def put(self, assignment):
        self.stored[assignment.id] = self.changed[assignment.id] = assignment

    async def heartbeat(self, node, status):
        return NodeWritten(heartbeat_ttl=3600 * SECOND)

    async def pull(self, node, index, cursor, known):
        until_s = self.clock.monotonic_s() + 60
        while not self.changed and self.clock.monotonic_s() < until_s:
            await self.clock.sleep(0.1)
        changed, self.changed = self.changed, {}
        self.read_count += 1
        return Listing(self.read_count, list(changed.values()), "c", bool(cursor))

    async def report(self, node, reports):
        for one in reports:
            self.reported.append(one.client_status)
            self.put(replace(self.stored[one.id], client_status=one.client_status))
        await self.after_report()

    async def update_services(self, *_):
        pass

    async def after_report(self):
        pass


@asynccontextmanager
async def running(link):
    agent = agent_of(link, link.clock)
    task = asyncio.create_task(agent.run())
    try:
        await link.clock.step(1)
        yield agent
        assert not task.done(), task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_a_new_allocation_costs_one_read_per_status_and_touches_no_finished_one():
    finished = [assigned("batch", ID=f"{n}", ClientStatus="complete") for n in range(9)]
    link = ChangesLink(FakeClock(), finished)
    async with running(link) as agent:
        for number in range(2):
            for machine in agent.machines.values():
                vars(machine).clear()  # any look at it raises
            link.read_count, link.reported = 1, []
            link.put(assigned("batch", ID=f"new {number}"))
            await link.clock.step(5)

            assert link.reported == ["pending", "running", "complete"]
            assert link.read_count == 1 + 1 + len(link.reported)


async def test_a_completion_undone_during_its_report_is_reported_again():
    link = ChangesLink(FakeClock(), [first := assigned("batch")])

    async def undo_the_end_once():
        if link.reported == ["pending", "running", "complete"]:
            link.put(first)
            await link.clock.sleep(1)  # the agent reads that before it has the answer

    link.after_report = undo_the_end_once
    async with running(link):
        await link.clock.step(70)

    assert link.stored[first.id].client_status == "complete"


async def test_a_completion_undone_long_after_its_report_is_reported_again():
    link = ChangesLink(FakeClock(), [first := assigned("batch")])
    async with running(link) as agent:
        await link.clock.step(5)
        assert agent.machines[first.id].is_settled

        link.put(first)
        await link.clock.step(5)

    assert link.stored[first.id].client_status == "complete"


async def test_work_that_was_removed_is_stopped_and_not_reported():
    link = ChangesLink(FakeClock(), [first := assigned("service")])
    async with running(link) as agent:
        await link.clock.step(30)
        machine, link.reported = agent.machines[first.id], []
        link.put(replace(first, removed=True))
        await link.clock.step(30)

        assert (machine.is_stopping, agent.machines, link.reported) == (True, {}, [])


@pytest.mark.parametrize(
    "leave",
    [
        lambda work: setattr(work, "_revision", 1),
        lambda work: setattr(work.registration, "is_inherited", True),
        lambda work: work.registration.confirm(Serving(1, ("web",))),
        lambda work: work.registration.begin(Serving(1, ("web",)), {"id"}),
    ],
)
def test_a_finished_allocation_is_not_settled_while_a_report_is_pending(leave):
    machine = TaskMachine(assigned("batch", ClientStatus="complete"), STEADY, "", 0)
    assert machine.is_settled

    leave(machine)

    assert not machine.is_settled


class ScriptedLink(HttpLink):
    """Answers with the given listings, and notes each `since` and if the leader was asked."""

    def __init__(self, *listings):
        self.listings, self.asked = list(listings), []

    async def _read(self, node, query, since):
        self.asked.append((since, query.consistent))
        return self.listings.pop(0)


async def test_an_allocation_missing_from_a_full_list_is_kept_if_a_consistent_read_has_it():
    link = ScriptedLink(
        Listing(9, [assigned()], "a.0"),
        Listing(9, [], "b.0"),
        Listing(10, [assigned()], "b.1"),
    )
    agent = agent_of(link, FakeClock())

    await agent._pull(0)
    await agent._pull(9)

    assert (len(agent.machines), link.asked[-1]) == (1, ("0", True))
    assert not agent.dropped


async def test_the_first_new_work_after_a_return_is_confirmed_by_a_consistent_read():
    lost = assigned(DesiredStatus="stop", ClientStatus="lost")
    link = ScriptedLink(
        Listing(8, [], "a.0"),
        Listing(9, [assigned()], "a.1"),  # from a lagging server
        Listing(12, [lost], "a.2"),
        Listing(13, [lost, assigned(ID="next")], "a.3"),
    )
    clock = FakeClock()
    agent = agent_of(link, clock)
    await agent._pull(0)
    await clock.step(60)
    returned_s = clock.monotonic_s()
    agent.returned_s = lambda: returned_s
    await clock.step(1)

    await agent._pull(8)
    assert agent.machines[lost.id].assignment == lost

    await agent._pull(12)
    modes = [is_consistent for _, is_consistent in link.asked]
    assert modes == [True, False, True, False]


async def test_a_list_with_an_older_index_is_ignored_along_with_its_cursor():
    stopped = assigned(DesiredStatus="stop", ClientStatus="complete")
    link = ScriptedLink(
        Listing(9, [stopped], "a.0"),
        Listing(5, [assigned(), assigned(ID="collected")], "b.0"),
        Listing(9, [stopped], "b.1"),
        Listing(10, [stopped]),  # without a cursor, as over RPC
        Listing(11, [stopped]),
    )
    agent = agent_of(link, FakeClock())

    for _ in range(4):
        await agent._pull(agent._index)
        assert [one.assignment for one in agent.machines.values()] == [stopped]

    assert link.asked == [
        ("0", True),
        ("a.0", False),
        ("0", True),
        ("b.1", False),
        ("0", False),
    ]

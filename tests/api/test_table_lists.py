"""Lists of work: sorted by id, of one index, encoded once per version."""

import asyncio
import random

import msgspec
from hypothesis import given, settings, strategies as st

from nodestate.api import lists as api_lists
from nodestate.api.lists import Lists, Selection, Table, TableLists, jobs_table
from nodestate.fsm.state import EVALUATIONS, State
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary
from tests.fakes import FakeClock


def id_of(number):
    return f"{number:08x}-0000-0000-0000-000000000000"


def state_of(*numbers, index=5, **fields):
    state = State()
    for number in numbers:
        state.put_evaluation(Evaluation(id=id_of(number), **fields))
    state.indexes[EVALUATIONS] = index
    return state


class Encoder:
    """Encodes as little as can be, and counts."""

    def __init__(self):
        self.count = 0

    def __call__(self, evaluation):
        self.count += 1
        return msgspec.json.encode([evaluation.id, evaluation.status])


def by_id(state):
    index = state.table_index(EVALUATIONS)
    return Table(index, state.evaluations, state.evaluation_ids)


def fresh_lists(encode=None):
    return TableLists(EVALUATIONS, by_id, encode or Encoder(), FakeClock())


def ids_in(body):
    return [id_ for id_, _ in msgspec.json.decode(body)]


async def test_a_whole_list_is_sorted_and_of_the_tables_index():
    made = await fresh_lists().whole(state_of(3, 1, 2, index=7), "default")

    assert made.index == 7
    assert ids_in(made.body.plain) == [id_of(1), id_of(2), id_of(3)]


async def test_it_is_made_once_per_index_by_whoever_comes_first():
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(1000))

    first, *others = await asyncio.gather(
        *(lists.whole(state, "default") for _ in range(20))
    )

    assert all(other is first for other in others)
    assert encode.count == 1000


async def test_only_what_has_changed_is_encoded_again():
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(100))
    await lists.whole(state, "default")

    state.put_evaluation(Evaluation(id=id_of(7), status="complete"))
    state.indexes[EVALUATIONS] = 6
    made = await lists.whole(state, "default")

    assert (made.index, encode.count) == (6, 101)
    assert msgspec.json.decode(made.body.plain)[7] == [id_of(7), "complete"]


async def test_so_many_lists_are_kept(monkeypatch):
    monkeypatch.setattr(api_lists, "LISTS_MAX", 2)
    lists, state = fresh_lists(), state_of(1)

    one, two, _ = [await lists.whole(state, name) for name in ("a", "b", "c")]

    assert await lists.whole(state, "b") is two
    assert await lists.whole(state, "a") is not one


async def test_one_that_fails_is_made_by_another_who_waits():
    is_broken = True

    def encode(evaluation):
        nonlocal is_broken
        if is_broken:
            is_broken = False
            raise ArithmeticError
        return b"[0,0]"

    lists, state = fresh_lists(encode), state_of(1)

    found = await asyncio.gather(
        *(lists.whole(state, "default") for _ in range(3)), return_exceptions=True
    )

    assert [isinstance(one, ArithmeticError) for one in found] == [True, False, False]


async def test_one_whose_maker_goes_away_is_made_by_another():
    lists, state = TableLists(EVALUATIONS, by_id, Encoder(), SlowClock()), state_of(1)
    making = asyncio.create_task(lists.whole(state, "default"))
    joining = asyncio.create_task(lists.whole(state, "default"))
    await asyncio.sleep(0)

    making.cancel()

    assert (await joining).index == 5


@settings(max_examples=60, deadline=None)
@given(st.lists(st.sets(st.integers(0, 300), max_size=40), min_size=1, max_size=6))
def test_ids_stay_sorted_whatever_comes_and_goes(tables):
    """Also where the order of the table says nothing, as after a restore."""

    async def play():
        lists = fresh_lists()
        for index, numbers in enumerate(tables):
            order = list(numbers)
            random.Random(index).shuffle(order)
            copy = lists.copy(state_of(*order, index=index))
            assert copy.keys == [id_of(number) for number in sorted(numbers)]
            assert copy.index == index

    asyncio.run(play())


class SlowClock(FakeClock):
    """Each look at it takes longer than a slice may."""

    def monotonic_s(self):
        self._elapsed_ns += 10_000_000
        return super().monotonic_s()


async def test_a_list_is_of_one_moment_though_others_have_their_turn():
    lists = TableLists(EVALUATIONS, by_id, Encoder(), SlowClock())
    state = state_of(*range(1000))

    making = asyncio.create_task(lists.whole(state, "default"))
    await asyncio.sleep(0)
    state.put_evaluation(Evaluation(id=id_of(2000)))
    state.indexes[EVALUATIONS] = 6
    made = await making

    assert (made.index, len(ids_in(made.body.plain))) == (5, 1000)
    assert (await lists.whole(state, "default")).index == 6


async def test_a_short_page_copies_no_more_than_it_has():
    class Uncopied(dict[str, Evaluation]):
        def copy(self):
            raise AssertionError("all are copied")

    state = state_of(*range(1000))
    state.evaluations = Uncopied(state.evaluations)

    found = await page_of(state, per_page=100, token=id_of(500))

    assert found == ([id_of(number) for number in range(500, 600)], id_of(600))


async def test_a_job_is_encoded_again_if_its_summary_has_changed():
    job = Job(id="web")
    state, lists = State(), Lists(FakeClock()).jobs
    state.put_job(job)

    before = lists.entry(jobs_table(state).records[job.key])
    again = lists.entry(jobs_table(state).records[job.key])
    state.job_summaries[job.key] = JobSummary(job_id="web")
    after = lists.entry(jobs_table(state).records[job.key])

    assert before is again
    assert b'"JobID":"web"' in after


# Parts of a list


async def page_of(state, **fields):
    selection = Selection("*", **fields)
    _, page = await fresh_lists().page(state, selection)
    return [one.id for one in page.records], selection.token_of(page.following)


async def test_pages_are_full_and_name_the_next_one():
    state = state_of(*range(1000))

    first = await page_of(state, per_page=400)
    second = await page_of(state, per_page=400, token=first[1])
    third = await page_of(state, per_page=400, token=second[1])

    assert (first[1], second[1], third[1]) == (id_of(400), id_of(800), "")
    assert first[0] + second[0] + third[0] == [id_of(number) for number in range(1000)]


async def test_pages_lead_back_from_the_last_to_the_first():
    state = state_of(*range(300))
    found = []
    token = ""

    while len(found) < 300:
        page, token = await page_of(state, per_page=130, token=token, is_reverse=True)
        found += page

    assert (found, token) == ([id_of(number) for number in reversed(range(300))], "")
    part = await page_of(state, prefix="000000f", token=id_of(0xF2), is_reverse=True)
    assert part[0] == [id_of(0xF2), id_of(0xF1), id_of(0xF0)]


async def test_a_page_that_ends_with_the_list_is_the_last():
    assert await page_of(state_of(1, 2), per_page=2) == ([id_of(1), id_of(2)], "")


async def test_only_what_is_wanted_is_counted():
    wanted = {id_of(number) for number in range(0, 1000, 10)}

    found = await page_of(
        state_of(*range(1000)), per_page=60, is_wanted=lambda one: one.id in wanted
    )

    assert found == ([id_of(number) for number in range(0, 600, 10)], id_of(600))


async def test_a_prefix_is_a_part_of_the_list():
    state = state_of(0x10, 0x1100, 0x11FF, 0x12)

    assert (await page_of(state, prefix="000011"))[0] == [id_of(0x1100), id_of(0x11FF)]
    assert (await page_of(state, prefix=id_of(0x12)))[0] == [id_of(0x12)]
    assert (await page_of(state, prefix="ff"))[0] == []


async def test_what_may_not_be_seen_is_not_counted_either():
    state = state_of(1, 2, 3)
    hidden = Evaluation(id=id_of(0), namespace="hidden")
    state.put_evaluation(hidden)

    found = await page_of(state, per_page=2, sees=lambda one: one != "hidden")

    assert found == ([id_of(1), id_of(2)], id_of(3))
    assert (await page_of(state, sees=lambda _: False))[0] == []


async def test_a_page_begins_with_its_token_though_that_has_gone():
    state = state_of(1, 2, 0x11, 0x12)

    assert (await page_of(state, token=id_of(3)))[0] == [id_of(0x11), id_of(0x12)]
    assert (await page_of(state, token="00000012"))[0] == [id_of(0x12)]
    assert (await page_of(state, prefix="0000001", token="00000001"))[0] == [
        id_of(0x11),
        id_of(0x12),
    ]
    assert await page_of(State(), per_page=1) == ([], "")


# Entries


async def test_entries_are_kept_while_there_is_room_for_them(monkeypatch):
    """What is kept stays: a list is read from one end to the other."""
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(10))
    size = len(Encoder()(Evaluation(id=id_of(0))))
    monkeypatch.setattr(api_lists, "ENTRY_BYTES_MAX", 4 * size)

    for _ in range(2):
        [
            lists.entry(one)
            for one in [state.evaluations[id_of(number)] for number in range(10)]
        ]

    assert encode.count == 10 + 6


async def test_entries_of_records_that_are_gone_make_room(monkeypatch):
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(10))
    size = len(Encoder()(Evaluation(id=id_of(0))))
    monkeypatch.setattr(api_lists, "ENTRY_BYTES_MAX", 10 * size)
    monkeypatch.setattr(api_lists, "STRAY_ENTRIES_MAX", 2)
    await lists.whole(state, "default")

    later = state_of(*range(100, 105), index=6)
    for _ in range(2):
        await lists.whole(later, "default")
        for one in later.evaluations.values():
            lists.entry(one)

    assert encode.count == 10 + 5

"""What is encoded once and kept, and when it is let go."""

import asyncio

import pytest

from nodestate.api import lists as api_lists
from nodestate.api.lists import SharedLists, slices
from nodestate.api.replies import Body


class Made:
    """Makes lists when it is told to, and counts them."""

    def __init__(self):
        self.count = 0
        self.gate = asyncio.Event()

    async def __call__(self):
        self.count += 1
        number = self.count
        await self.gate.wait()
        return b"", Body(b"%d" % number)


async def test_a_list_is_made_once_for_all_who_ask_the_same_of_the_same_index():
    lists, make, index = SharedLists(), Made(), 5
    asking = [
        asyncio.create_task(lists.at(lambda: index, asked, make)) for asked in "aaab"
    ]
    await asyncio.sleep(0)
    make.gate.set()

    first, *same, other = await asyncio.gather(*asking)
    assert all(one is first for one in same)
    assert other is not first
    # Somebody still has it.
    assert await lists.at(lambda: index, "a", make) is first
    index = 6
    assert await lists.at(lambda: index, "a", make) is not first
    assert make.count == 3


async def test_a_shared_list_that_nobody_has_any_more_is_forgotten():
    lists, make = SharedLists(), Made()
    make.gate.set()

    for _ in range(2):
        await lists.at(lambda: 5, "a", make)

    assert make.count == 2


async def test_a_shared_list_whose_maker_goes_away_is_made_by_another():
    lists, make = SharedLists(), Made()
    making, waiting = (
        asyncio.create_task(lists.at(lambda: 5, "a", make)) for _ in range(2)
    )
    await asyncio.sleep(0)

    making.cancel()
    make.gate.set()

    assert (await waiting).plain == b"2"


@pytest.mark.parametrize(
    ("length", "count"),
    [(0, 0), (1, 1), (api_lists.SLICE_NODES, 1), (api_lists.SLICE_NODES + 1, 2)],
)
def test_slices_cover_everything_once(length, count):
    pieces = [[*range(length)][piece] for piece in slices(length)]

    assert [item for piece in pieces for item in piece] == [*range(length)]
    assert len(pieces) == count

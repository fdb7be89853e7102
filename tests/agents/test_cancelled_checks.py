"""Tests that a health check ends even if it is cancelled just as Docker answers.

A check that outlived its cancellation would keep its allocation, and the agent, from ending.
"""

import asyncio
from types import SimpleNamespace

from nodestate.agents.host.drivers.docker.container import Container


async def test_a_check_ends_if_it_is_cancelled_just_as_docker_answers():
    async def answer(*_):
        asyncio.get_running_loop().call_soon(checking.cancel)

    async def check():
        await container.outwait_silence()
        await asyncio.sleep(0)  # stands for the pause before the next run

    engine = SimpleNamespace(call_if_there=answer)
    container = Container(engine, "id", None, asyncio.Lock(), None)
    checking = asyncio.create_task(check())

    await asyncio.wait([checking])

    assert checking.cancelled()

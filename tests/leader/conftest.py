"""A leader's surroundings, and its services running in them."""

import asyncio

import pytest

from tests.leader.offices import Office
from tests.leader.worlds import World, started


@pytest.fixture
def world():
    return World()


@pytest.fixture
async def services(world):
    """The services as of a server that leads and is ready to; ended with the test."""
    services, task = await started(world)
    yield services
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled(), "the services failed"


@pytest.fixture
async def office(world):
    office = Office(world)
    office.start()
    await office.run()
    yield office
    await office.stop()

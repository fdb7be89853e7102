"""Fixtures for the leader's tests: its fake surroundings, its services and its scheduler."""

import asyncio

import pytest

from tests.server.leader.offices import Office
from tests.server.leader.worlds import World, started


@pytest.fixture
def world():
    return World()


@pytest.fixture
async def services(world):
    """Run the leader's services on a server that is ready to lead, until the test ends."""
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

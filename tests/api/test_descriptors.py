"""How many descriptors clients may take of those that a process has."""

import errno
import os
import resource

import pytest

from nodestate.calls import sockets
from nodestate.calls.sockets import has_room_for_client, most_with_clients


@pytest.mark.parametrize(
    ("limit", "most"), [(65_536, 64_256), (4096, 2816), (1024, 512)]
)
def test_a_part_of_the_limit_is_not_for_clients(monkeypatch, limit, most):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))

    assert most_with_clients() == most


def test_there_is_room_until_so_many_are_open(monkeypatch):
    lowest_free = os.open("/", os.O_RDONLY)
    os.close(lowest_free)
    monkeypatch.setattr(sockets, "most_with_clients", lambda: lowest_free + 1)
    assert has_room_for_client()

    taken = os.open("/", os.O_RDONLY)

    assert not has_room_for_client()
    os.close(taken)
    assert has_room_for_client()


def test_without_any_left_there_is_no_room(monkeypatch):
    def fail(path, flags):
        raise OSError(errno.EMFILE, "too many")

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", fail)
        has_room = has_room_for_client()

    assert not has_room

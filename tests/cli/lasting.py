"""Runs CLI commands that do not end by themselves, against a cluster in virtual time."""

import asyncio
import errno
import io
import re
from contextlib import contextmanager

from nodestate.cli.catalog import find
from nodestate.cli.session import Session
from nodestate.cli.terminal import Console
from nodestate.clock import SystemClock, SystemIdSource
from tests.cli.conftest import typed_in

RESTFUL = {
    "raft_heartbeat_s": 0.5,
    "election_timeout_s_min": 2.0,
    "election_timeout_s_max": 3.0,
}
"""Server settings with slow Raft timers, so that a virtual minute takes little real time."""


class Lines(io.StringIO):
    is_full = False

    def write(self, text):
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(text)

    def take(self):
        """Return the lines since the last call, each without the time at its start."""
        lines = self.getvalue().splitlines()
        self.seek(0)
        self.truncate()
        return [re.sub(r"^\d\S+ ", "", line) for line in lines]


def timeless(lines):
    """Return the lines with each time replaced by `since T` and each duration by `after D`."""
    lines = (re.sub(r"since \S+Z", "since T", one) for one in lines)
    return [re.sub(r"after \d\w+", "after D", one) for one in lines]


def session_of(address, line, *words, out=None, err=None):
    command, rest = find([*line.split(), *words])
    return Session(
        console=Console(out or Lines(), err or Lines(), typed_in("")),
        environment={"NODESTATE_ADDR": address},
        clock=SystemClock(),
        ids=SystemIdSource(),
        command=command.words,
        args=command.parser().parse(rest),
    )


def start(address, line, *words):
    """Return a command's task on the running loop, and its standard output and error."""
    out, err = Lines(), Lines()
    session = session_of(address, line, *words, out=out, err=err)
    command, _ = find(line.split())
    return asyncio.create_task(command.run(session)), out, err


async def stop(task):
    assert task.cancel(), task.result()
    await asyncio.wait([task])


@contextmanager
def lasting(cluster, line, *words):
    """Keep a command running while virtual time passes; yield its standard output and error."""

    async def begin():
        return start(",".join(cluster.urls), line, *words)

    task, out, err = cluster.client.run(begin())
    try:
        yield out, err
    finally:
        cluster.client.run(stop(task))

"""A relay that hangs up on a dialer and on its listener, at each step of their conversation.

The relay knows no protocol. It passes on each piece of bytes as it arrives, so a step is a flight
of a TLS handshake, a hello, a request or an answer. It runs in the callbacks of the test's own event
loop, and TCP on loopback delivers at once. So the relay decides in which iteration of the loop a
connection ends, which is where the faults are.
"""

import asyncio
import socket
import struct
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from tests.waiting import DEADLINE_S

HOST = "127.0.0.1"
PIECE_BYTES_MAX = 1 << 16
SET_UP_ITERATIONS = 6
"""Within so many iterations of the loop, every dialer and listener has set up its connection."""
ANSWER_ITERATIONS = 3


class HangUp(NamedTuple):
    """Hang up `delay` iterations of the loop after passing on `part` of the piece number `step`.

    Step 0 is the accept, before any piece.
    """

    step: int
    part: float
    delay: int
    is_reset: bool


def hang_ups_at(step):
    delays = range(SET_UP_ITERATIONS if step <= 1 else ANSWER_ITERATIONS)
    moments = [(1, delay) for delay in delays] + ([(0.5, 0)] if step else [])
    return [HangUp(step, *one, is_reset) for one in moments for is_reset in (1, 0)]


def hang_up_on(end, *, is_reset):
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
    end.close()


def _family_of(address):
    return socket.AF_UNIX if isinstance(address, str) else socket.AF_INET


class _Passage:
    """One connection through the relay; `hang_up` is `None` if it is left alone."""

    def __init__(self, near, target, hang_up):
        self.is_reached = False
        """Whether the conversation came as far as `hang_up`."""
        self.ended = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._target, self._hang_up = target, hang_up
        self._ends = [near]
        self._step = 0
        self._loop.add_reader(near.fileno(), self._read, 0)
        self._pass_on(b"", 1)

    def end(self, *, is_reset):
        while self._ends:
            self._loop.remove_reader(self._ends[-1].fileno())
            with self._ends.pop() as end, suppress(OSError):
                hang_up_on(end, is_reset=is_reset)
        self.ended.set()

    def _read(self, side):
        try:
            piece = self._ends[side].recv(PIECE_BYTES_MAX)
        except OSError:
            piece = b""
        if piece:
            self._step += 1
            self._pass_on(piece, 1 - side)
        else:
            self.end(is_reset=False)

    def _pass_on(self, piece, side):
        if len(self._ends) == 1:
            far = socket.socket(_family_of(self._target))
            far.connect(self._target)
            self._ends.append(far)
            self._loop.add_reader(far.fileno(), self._read, 1)
        hang_up = self._hang_up
        self.is_reached = hang_up is not None and hang_up.step == self._step
        if self.is_reached:
            piece = piece[: int(len(piece) * hang_up.part)]
        with suppress(OSError):
            self._ends[side].sendall(piece)
        if self.is_reached:
            for end in self._ends:
                self._loop.remove_reader(end.fileno())
            self._end_after(hang_up.delay)

    def _end_after(self, delay):
        if delay:
            self._loop.call_soon(self._end_after, delay - 1)
        else:
            self.end(is_reset=self._hang_up.is_reset)


class Relay:
    """Listens at `address`, and passes each connection on to `target`; a text is a Unix socket."""

    def __init__(self, target, address=(HOST, 0)):
        self._target = target
        self._listening = socket.create_server(address, family=_family_of(address))
        self.port = self._listening.getsockname()[1]
        self.address = f"{HOST}:{self.port}"
        self._passages = []
        self._hang_up = None

    def __enter__(self):
        asyncio.get_running_loop().add_reader(self._listening.fileno(), self._accept)
        return self

    def __exit__(self, *_):
        asyncio.get_running_loop().remove_reader(self._listening.fileno())
        self._listening.close()
        self._end_all()

    async def hang_up_at_each_step(self, converse, errors=(), first_step=0):
        """Run `converse` once for each hang-up; return what it returns when no step is left.

        `converse` may raise `errors` after a hang-up. In its last run the relay does not hang up, so
        its result shows that the dialer dials again, and that the listener still answers.
        """
        for step in count(first_step):
            for hang_up in hang_ups_at(step):
                try:
                    async with asyncio.timeout(DEADLINE_S):
                        result, is_reached = await self._play(hang_up, converse, errors)
                except BaseException as error:
                    error.add_note(repr(hang_up))
                    raise
                if not is_reached:
                    assert step > first_step + 1, "the conversation took no steps"
                    return result
        raise AssertionError

    async def _play(self, hang_up, converse, errors):
        self._end_all()
        self._hang_up = hang_up
        # A dialer may first try a connection that it kept, and that has just been ended.
        while not self._passages:
            result = None
            try:
                result = await converse()
            except errors:
                await self._let_it_accept()
                if self._passages and not self._passages[0].is_reached:
                    raise
            await self._let_it_accept()
        first = self._passages[0]
        if first.is_reached:
            await first.ended.wait()
        return result, first.is_reached

    async def _let_it_accept(self):
        for _ in range(2):
            await asyncio.sleep(0)

    def _accept(self):
        near, _ = self._listening.accept()
        hang_up, self._hang_up = self._hang_up, None
        self._passages.append(_Passage(near, self._target, hang_up))

    def _end_all(self):
        while self._passages:
            self._passages.pop().end(is_reset=True)

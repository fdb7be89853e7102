"""A loop in a thread: results and errors come back, and interrupts go there."""

import asyncio
import itertools
import os
import signal
import sys
import threading

import pytest

from nodestate.client import NOW, Reading
from nodestate.client.sync import LoopThread


@pytest.fixture
def loop():
    loop = LoopThread()
    loop.start()
    yield loop
    loop.stop()


async def thread_name():
    return threading.current_thread().name


async def nobody(query):
    raise AssertionError("not asked")


async def fail():
    raise ValueError("no")


def test_it_runs_elsewhere_and_brings_back_what_comes(loop):
    assert loop.run(thread_name()) == "nodestate-client"
    with pytest.raises(ValueError, match="no"):
        loop.run(fail())


def test_it_can_be_stopped_twice_and_started_again():
    loop = LoopThread()
    loop.stop()
    with pytest.raises(RuntimeError, match="closed"):
        loop.run(Reading(nobody, NOW, 1))
    for _ in range(2):
        loop.start()
        assert loop.is_running
        assert loop.run(thread_name())
        loop.stop()
        loop.stop()
    assert not loop.is_running


class LateError(Exception):
    pass


class Hanging:
    """Something to wait for that never comes, and takes a while to be given up."""

    def __init__(self):
        self.has_begun = threading.Event()
        self.has_ended = False

    async def wait(self):
        self.has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(100):
                await asyncio.sleep(0)
            self.has_ended = True


@pytest.fixture
def late():
    """Have the main thread raise `LateError` on SIGUSR1, as a timeout by signal does."""

    def raise_late(*_):
        raise LateError

    before = signal.signal(signal.SIGUSR1, raise_late)
    yield
    signal.signal(signal.SIGUSR1, before)


def test_whatever_error_interrupts_nothing_goes_on_after_it(loop, late):
    hanging, main = Hanging(), threading.get_ident()

    async def interrupt_and_hang():
        while sys._current_frames()[main].f_code.co_name != "wait":
            pass
        signal.pthread_kill(main, signal.SIGUSR1)
        await hanging.wait()

    with pytest.raises(LateError):
        loop.run(interrupt_and_hang())

    assert hanging.has_ended


def answers(loop):
    """Say whether it still does, without waiting for it for ever."""
    names = []
    asking = threading.Thread(
        target=lambda: names.append(loop.run(thread_name())), daemon=True
    )
    asking.start()
    asking.join(5)
    return bool(names)


def test_wherever_a_call_is_interrupted_the_next_one_is_answered(loop):
    class Write:
        def __await__(self):
            yield from asyncio.sleep(0).__await__()
            written.append(True)

    before = sys.gettrace()
    for place in itertools.count(1):
        written = []
        passed_count = 0

        def interrupt(frame, event, _, place=place):
            """Raise where Python looks for signals: as a function begins or returns."""
            nonlocal passed_count
            if frame.f_code.co_name == "_remove":
                return None  # what a weak set is told: nobody would hear of an error
            passed_count += event in ("call", "return")
            if passed_count == place:
                raise LateError
            return interrupt

        sys.settrace(interrupt)
        try:
            loop.run(Write())
        except LateError:
            sys.settrace(before)
            count = len(written)
            assert answers(loop), place
            assert len(written) == count
        else:
            break
        finally:
            sys.settrace(before)

    assert place > 10


def test_who_waits_in_another_thread_is_told_when_it_is_stopped(loop):
    hanging, errors = Hanging(), []

    def wait():
        with pytest.raises(RuntimeError) as caught:
            loop.run(hanging.wait())
        errors.append(str(caught.value))

    waiting = threading.Thread(target=wait, daemon=True)
    waiting.start()
    hanging.has_begun.wait(10)
    loop.stop()
    waiting.join(10)

    assert errors == ["the client was closed meanwhile"]
    assert hanging.has_ended


def test_who_uses_it_after_a_fork_is_told_what_to_do(loop):
    reading, writing = os.pipe()

    child = os.fork()
    if child == 0:
        signal.alarm(10)
        loop.stop()
        try:
            loop.run(thread_name())
        except RuntimeError as error:
            os.write(writing, str(error).encode())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    os.close(writing)
    told = os.read(reading, 1000).decode()
    os.close(reading)

    assert told == "the client was used before a fork: make another one after it"


def test_what_was_not_used_before_a_fork_can_be_after_it():
    loop = LoopThread()

    child = os.fork()
    if child == 0:
        signal.alarm(10)
        os._exit(len(loop.run(thread_name())))

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == len("nodestate-client")

"""Tests the synchronous client, and the thread that runs its event loop."""

import asyncio
import gc
import inspect
import itertools
import os
import signal
import subprocess
import sys
import textwrap
import threading
import weakref

import pytest

from nodestate.client import NOW, Client, Reading, SyncClient
from nodestate.client.loop_thread import LoopThread
from nodestate.errors import ResponseError
from tests.rows import assert_rows
from tests.scripted_server import NODE_ID, Answer, node, scripted_server
from tests.waiting import DEADLINE_S

# The client without an event loop: nothing is missing, and what comes is the same.


@pytest.fixture
def scripted():
    loop = LoopThread()
    loop.start()
    serving = scripted_server()
    yield loop.run(serving.__aenter__())
    loop.run(serving.__aexit__(None, None, None))
    loop.stop()


def parts(client):
    return {name: part for name, part in vars(client).items() if name[0] != "_"}


def methods(part):
    return {
        name
        for name, value in inspect.getmembers(type(part), callable)
        if not name.startswith("_")
    }


def test_every_async_method_has_a_sync_counterpart():
    synchronous, asynchronous = parts(SyncClient()), parts(Client())
    behind = synchronous.pop("asynchronous")
    asynchronous.pop("addresses")

    assert isinstance(behind, Client)
    assert synchronous.keys() == asynchronous.keys()
    for name, part in asynchronous.items():
        assert_rows(
            f"{type(synchronous[name]).__name__} in nodestate/client/sync.py",
            methods(synchronous[name]),
            f"{type(part).__name__} in nodestate/client/",
            methods(part),
        )


def test_the_sync_client_returns_values_and_raises_errors(scripted):
    scripted.add_nodes(node())
    with SyncClient(scripted.address) as client:
        (stub,) = client.nodes.list(prefix="f7")
        read = client.run(client.asynchronous.nodes.read(NODE_ID).answer())
        with pytest.raises(ResponseError, match="404"):
            client.jobs.read("none")

    assert (stub.id, read.value.id, read.index) == (NODE_ID, NODE_ID, 42)
    assert scripted.queries("/v1/nodes") == [{"prefix": "f7"}]


def test_the_sync_client_watches_a_list(scripted):
    scripted.on("/v1/nodes", Answer([], index=2), Answer([node()], index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.watch()

        assert [len(next(watch)), len(next(watch))] == [0, 1]


def test_a_sync_read_also_offers_watch_and_answer(scripted):
    first, second = node(), node(Name="web2")
    scripted.on(f"/v1/node/{NODE_ID}", Answer(first, index=2), Answer(second, index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.read.watch(NODE_ID)
        names = [next(watch).name, next(watch).name]
        read = client.nodes.read.answer(NODE_ID)

    assert names == ["web1", "web2"]
    assert (read.value.name, read.index) == ("web2", 3)


def test_a_watch_goes_on_after_an_error(scripted):
    refusal = Answer("Permission denied", 403)
    scripted.on("/v1/nodes", Answer([], index=2), refusal, Answer([node()], index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.watch()
        assert next(watch) == []
        with pytest.raises(ResponseError, match="403"):
            next(watch)

        assert len(next(watch)) == 1


def test_iterate_stops_when_the_async_iterator_ends():
    async def count():
        yield 1
        yield 2

    with SyncClient() as client:
        assert list(client.iterate(count())) == [1, 2]


def test_the_sync_client_works_without_a_with_block(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    assert SyncClient(scripted.address).status.peers() == []
    client = SyncClient(scripted.address)

    assert client.status.peers() == []
    client.close()
    client.close()
    with pytest.raises(RuntimeError, match="the client is closed"):
        client.status.peers()
    with client:
        assert client.status.peers() == []


def test_a_garbage_collected_sync_client_is_closed(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    client = SyncClient(scripted.address)
    client.status.peers()
    behind = client.asynchronous

    del client
    gc.collect()

    with pytest.raises(RuntimeError, match="closed"):
        asyncio.run(behind.status.peers())


@pytest.mark.slow
def test_an_unclosed_client_prints_no_warning_at_exit(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    code = f"""
from nodestate.client import SyncClient
client = SyncClient("{scripted.address}")
print(client.status.peers())
"""

    ran = subprocess.run(
        # Not `-X dev`: asyncio would also complain about a busy machine.
        [sys.executable, "-W", "always", "-c", code],
        check=False,
        capture_output=True,
        text=True,
    )

    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "[]\n", "")


def test_sync_methods_have_the_docstrings_of_the_async_methods():
    assert SyncClient.__doc__
    assert SyncClient().nodes.drain.__doc__ == Client().nodes.drain.__doc__


# A loop in a thread: results and errors come back, and interrupts go there.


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


def test_the_loop_thread_runs_a_call_and_returns_its_result_or_error(loop):
    assert loop.run(thread_name()) == "nodestate-client"
    with pytest.raises(ValueError, match="no"):
        loop.run(fail())


def test_the_loop_thread_can_be_stopped_twice_and_started_again():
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


def test_an_error_from_a_signal_handler_cancels_the_running_call(loop, late):
    hanging, main = Hanging(), threading.get_ident()

    async def interrupt_and_hang():
        while sys._current_frames()[main].f_code.co_name != "wait_interruptibly":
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


def test_stopping_the_loop_thread_raises_in_a_waiting_thread(loop):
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


# Python warns of a fork beside threads, and such a fork is what these two tests are about.
forks_beside_threads = pytest.mark.filterwarnings(
    "ignore:This process .* is multi-threaded:DeprecationWarning"
)


@forks_beside_threads
def test_a_used_loop_thread_raises_with_advice_after_a_fork(loop):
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


@forks_beside_threads
def test_an_unused_loop_thread_works_after_a_fork():
    loop = LoopThread()

    child = os.fork()
    if child == 0:
        signal.alarm(10)
        os._exit(len(loop.run(thread_name())))

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == len("nodestate-client")


# A loop that does not start, and a program that ends.


def test_a_thread_that_cannot_start_raises_at_once(monkeypatch):
    def start(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)

    with pytest.raises(
        RuntimeError, match=r"loop cannot run: .*can't start new thread"
    ):
        SyncClient().open()


def test_a_loop_that_cannot_run_raises_at_once_and_can_be_tried_again(monkeypatch):
    def run_forever(_):
        raise RuntimeError("another loop is running")

    loop = LoopThread()
    with monkeypatch.context() as broken:
        broken.setattr(
            "nodestate.system.resolving.ResolvingLoop.run_forever", run_forever
        )
        with pytest.raises(
            RuntimeError, match=r"cannot run: .*another loop is running"
        ):
            loop.start()

    assert loop.run(asyncio.sleep(0, "done")) == "done"
    loop.stop()


def test_a_loop_that_dies_later_fails_its_calls():
    async def exiting():
        raise SystemExit

    loop = LoopThread()

    for call in (exiting(), asyncio.sleep(0)):
        with pytest.raises(RuntimeError, match="cannot run: SystemExit"):
            loop.run(call)
    loop.stop()


def test_a_generator_that_is_dropped_as_the_loop_ends_is_closed():
    closed = []

    async def stream():
        try:
            yield
        finally:
            for _ in range(10):
                await asyncio.sleep(0)
            closed.append(True)

    async def begin():
        await anext(streams[0])

    async def drop():
        streams.clear()

    streams = [stream()]
    loop = LoopThread(closing=drop)
    loop.run(begin())

    loop.stop()

    assert closed == [True]


def test_a_failed_opening_leaves_no_thread():
    threads = []

    async def opening():
        threads.append(threading.current_thread())
        raise OSError("port in use")

    with pytest.raises(OSError, match="port in use"):
        LoopThread(opening).start()

    threads[0].join(DEADLINE_S)
    assert not threads[0].is_alive()


def run_program(code, *arguments):
    words = [sys.executable, "-c", textwrap.dedent(code), *arguments]
    return subprocess.run(words, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.unforked
@pytest.mark.skipif(sys.platform != "linux", reason="gevent is pinned only for Linux")
def test_under_gevent_a_second_client_raises_and_names_gevent():
    ran = run_program(
        """
        import gevent.monkey
        gevent.monkey.patch_all()
        import asyncio
        from nodestate.client import SyncClient

        with SyncClient() as first:
            try:
                SyncClient().open()
            except RuntimeError as error:
                print(error)
            print(first.run(asyncio.sleep(0, "the first works")))
        """
    )

    assert (ran.returncode, ran.stderr) == (0, "")
    assert "does not support gevent" in ran.stdout
    assert ran.stdout.endswith("the first works\n")


@pytest.mark.slow
@pytest.mark.unforked
def test_a_daemon_thread_that_waits_prints_nothing_when_the_program_ends():
    ran = run_program(
        """
        import asyncio, atexit, threading

        # Runs after the client's own end, and lets the threads notice that end.
        atexit.register(lambda: [one.join() for one in threads])
        from nodestate.client import SyncClient

        async def stream():
            yield
            await asyncio.Event().wait()

        def follow():
            for _ in client.iterate(stream()):
                is_following.set()

        def ask_again_and_again():
            while True:
                client.run(asyncio.sleep(0.01))

        client = SyncClient()
        is_following = threading.Event()
        threads = [threading.Thread(target=x, daemon=True) for x in (follow, ask_again_and_again)]
        for one in threads:
            one.start()
        is_following.wait()
        """
    )

    assert (ran.returncode, ran.stderr) == (0, "")


def test_cancelled_tasks_end_before_the_closing():
    order = []
    tasks = []

    async def background():
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(5):
                await asyncio.sleep(0)
            order.append("task")

    async def opening():
        tasks.append(asyncio.create_task(background()))
        await asyncio.sleep(0)

    async def closing():
        order.append("closing")

    loop = LoopThread(opening, closing)
    loop.start()
    loop.stop()

    assert order == ["task", "closing"]


def test_the_result_of_an_ended_call_is_not_kept():
    async def produce():
        return asyncio.Event()

    loop = LoopThread()
    result = weakref.ref(loop.run(produce()))
    loop.run(produce())
    gc.collect()
    is_kept = result() is not None
    loop.stop()

    assert not is_kept

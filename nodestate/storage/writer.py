"""A worker thread that writes and syncs the journal. Scheduled backups use a second instance.

It is not a `ThreadPoolExecutor`, because an executor's locks and chained futures cost more
processor time than a small write and its sync.
"""

import asyncio
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread

Work = Callable[[], None]
_Result = asyncio.Future[None] | Future[None]
_Queue = SimpleQueue[tuple[Work, _Result] | None]


class WriterThread:
    """A thread that runs functions in the order given, even if their callers are cancelled."""

    def __init__(self, name: str = "journal-writer") -> None:
        self._queue: _Queue = SimpleQueue()
        self._thread = Thread(
            target=_serve, args=(self._queue,), name=name, daemon=True
        )
        self._thread.start()
        self._stop = weakref.finalize(self, self._queue.put, None)

    def run(self, work: Work) -> asyncio.Future[None]:
        assert self._stop.alive, "the disk is closed"
        result: asyncio.Future[None] = asyncio.Future()
        self._queue.put((work, result))
        return result

    def run_now(self, work: Work) -> None:
        """Run `work` on the thread, and block until it is done."""
        assert self._stop.alive, "the disk is closed"
        result: Future[None] = Future()
        self._queue.put((work, result))
        result.result()

    def stop(self) -> None:
        """Let the thread end after its queued work; does not wait."""
        self._stop()

    def shutdown(self) -> None:
        """Wait for all work, and end the thread."""
        self._stop()
        self._thread.join()


def _serve(queue: _Queue) -> None:
    for work, result in iter(queue.get, None):
        failure = None
        try:
            work()
        except BaseException as error:  # noqa: BLE001  raised where the result is awaited
            failure = error
        del work  # release the written bytes and the file that it refers to
        if isinstance(result, Future):
            _finish(result, failure)
        else:
            with suppress(RuntimeError):  # the loop is closed: nobody waits
                result.get_loop().call_soon_threadsafe(_finish, result, failure)


def _finish(result: _Result, failure: BaseException | None) -> None:
    if result.cancelled():
        return
    if failure is None:
        result.set_result(None)
    else:
        result.set_exception(failure)

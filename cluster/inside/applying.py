"""Makes a leader apply its committed entries late, in real and simulated servers."""

import asyncio
from collections.abc import Callable
from typing import Any


class ApplyDelay:
    """Delays the applying of committed entries while a server is the leader.

    Its method `apply` replaces the Raft engine's `_apply_committed`; the original is passed to the
    constructor. A leader applies nothing until its oldest waiting entry has waited for `delay_ms`.
    The leader goes on replicating, committing and answering, so its followers apply entries before
    it does.
    """

    def __init__(
        self,
        apply: Callable[[Any], None],
        delay_ms: Callable[[], int],
        on_delayed: Callable[[], None],
    ) -> None:
        self._apply = apply
        self._delay_ms = delay_ms
        self._on_delayed = on_delayed
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    def apply(self, engine: Any) -> None:
        is_behind = engine.applied_index() < engine.commit_index()
        delay_ms = self._delay_ms() if is_behind and engine.is_leader() else 0
        if self._is_due or not delay_ms:
            self._apply(engine)
            self._is_due &= engine.applied_index() < engine.commit_index()
        elif self._timer is None:
            self._on_delayed()
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(delay_ms / 1000, self._end, engine)

    def _end(self, engine: Any) -> None:
        self._timer, self._is_due = None, True
        engine._wake()  # noqa: SLF001  the lab is inside

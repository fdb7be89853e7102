"""Checks that a leader whose followers are ahead of it catches up before it answers."""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from cluster.checkers.raft import Judge
from nodestate.interfaces import StateView
from nodestate.model.node import NodeKey
from nodestate.model.outcome import (
    Answer,
    CollectedAnswer,
    Heartbeat,
    HeartbeatAnswer,
    Question,
    Refused,
    StartTimers,
    TimersAnswer,
)
from nodestate.server.leader.services import LeaderServices

CAUGHT_UP: Final = "a leader catches up before it answers"
ROUNDING_S: Final = 0.001

_QUESTION: Final = msgspec.msgpack.Decoder(Question)
_ANSWER: Final = msgspec.msgpack.Decoder(Answer)


class AnswerJudge:
    """Wraps one server's leader services, and checks that a lagging leader does not answer.

    Before the leader refuses a heartbeat or answers a forced garbage collection, it must have
    applied every entry that any server had applied when the question came. Before it starts a
    node's heartbeat timer or accepts a heartbeat, it must have applied the registration or purge that
    `StartTimers` announced. It may start timers without that once it has waited for `patience_s`.
    """

    def __init__(
        self, judge: Judge, services: LeaderServices, view: StateView, patience_s: float
    ) -> None:
        self._judge = judge
        self._services = services
        self._view = view
        self._patience_s = patience_s - ROUNDING_S
        self._announced: dict[NodeKey, int] = {}

    def answer_at_once(self, question: bytes) -> bytes | None:
        check = self._on_question(question)
        answer = self._services.answer_at_once(question)
        return answer and check(answer)

    async def answer(self, question: bytes) -> bytes:
        check = self._on_question(question)
        if isinstance(asked := _QUESTION.decode(question), StartTimers):
            for key in asked.keys:
                self._announced[key] = max(asked.index, self._announced.get(key, 0))
        return check(await self._services.answer(question))

    def _on_question(self, question: bytes) -> Callable[[bytes], bytes]:
        """Return a function that judges the question's answer, and passes it on."""
        last_index = next(reversed(self._judge.entries), 0)
        if self._view.applied_index() >= last_index:
            return lambda answer: answer
        asked, loop = _QUESTION.decode(question), asyncio.get_running_loop()
        give_up_at_s, registered_index = loop.time() + self._patience_s, 0
        if isinstance(asked, Heartbeat):
            registered_index = self._announced.get(asked.key, 0)

        def check(answer: bytes) -> bytes:
            match _ANSWER.decode(answer):
                case HeartbeatAnswer(outcome=Refused()) | CollectedAnswer():
                    needed_index = last_index
                case HeartbeatAnswer():
                    needed_index = registered_index
                case TimersAnswer() if isinstance(asked, StartTimers):
                    needed_index = asked.index if loop.time() < give_up_at_s else 0
                case _:
                    needed_index = 0
            kind, index = type(asked).__name__, self._view.applied_index()
            if needed_index:
                self._judge.count(f"{kind} met a lagging leader")
            if index < needed_index:
                text = f"{kind} was answered at {index}, and needs {needed_index}"
                self._judge.blame(CAUGHT_UP, text)
            return answer

        return check

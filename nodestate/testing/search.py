"""Finds a program's bugs: runs it once for each of its writes and each fault, and judges.

Runs are told apart by the number of the write that is hit. Reads do not count, since a
program that waits for something makes a different number of them each time.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

from nodestate.calls.problems import OUTCOME_UNKNOWN
from nodestate.testing.end_states import EndState, Expectation, differences
from nodestate.testing.proxy import Exchange, RequestFault, plain_answer
from nodestate.testing.servers import ServerFault
from nodestate.testing.testbed import CLEAN_S_MAX, CannotJudgeError, Ran, Testbed

HANG_S_MIN: Final = 30.0
HANG_FACTOR: Final = 5
"""By default a run hangs if it takes so many times as long as without faults."""
REQUESTS_KEPT_MAX: Final = 1000
DIFFERENCES_TOLD_MAX: Final = 3
EXIT_CODE_VARIABLE: Final = "NODESTATE_TEST_EXIT_CODE"


class _Kind(NamedTuple):
    text: str
    is_applied: bool
    answer: bytes = b""


FAULTS: Final = {
    "lose_answers": _Kind("answer lost", is_applied=True),
    "lose_requests": _Kind("request lost", is_applied=False),
    "503": _Kind(
        "answered 503",
        is_applied=False,
        answer=plain_answer(503, "No cluster leader", {"X-Nodestate-Outcome": "none"}),
    ),
    "504": _Kind(
        "applied but answered 504",
        is_applied=True,
        answer=plain_answer(504, OUTCOME_UNKNOWN, {"X-Nodestate-Outcome": "unknown"}),
    ),
    "kill": _Kind("leader killed before its answer", is_applied=True),
}
"""By name, those first that find the most."""

_ONLY_ASKS: Final = re.compile(
    r"/v1/(jobs/parse|validate/job|search(/fuzzy)?|job/.*/plan|nodes/preview|node-rule/.*/test)"
)


class Trial(NamedTuple):
    """A fault, and the write that it hits, counted from 1."""

    fault: str
    write: int

    @property
    def name(self) -> str:
        return f"{self.fault}@{self.write}"


Verdict = Literal["passed", "failed", "finding", "unrepeated", "unreached"]
"""The program "failed" if it said so itself. An "unrepeated" finding did not come again."""


class Result(NamedTuple):
    """One trial. `text` says what was hit, and what came of it."""

    trial: Trial
    verdict: Verdict
    text: str
    ran: Ran
    requests: list[str]
    left_behind: list[str]
    """Of a program that failed: what is neither as before nor as after a clean run."""


class _Injector:
    """Notes a run's requests, and breaks one write."""

    def __init__(self, testbed: Testbed, trial: Trial | None) -> None:
        self.exchanges: list[Exchange] = []
        self.write_count = 0
        self.hit = ""
        self._request_count = 0
        self._cluster = testbed.cluster
        self._trial = trial

    async def before_request(self, exchange: Exchange) -> None:
        self._request_count += 1
        if len(self.exchanges) < REQUESTS_KEPT_MAX:
            self.exchanges.append(exchange)
        if exchange.method in ("GET", "HEAD") or _ONLY_ASKS.fullmatch(exchange.path):
            return
        self.write_count += 1
        if self._trial is not None and self._trial.write == self.write_count:
            kind = FAULTS[self._trial.fault]
            self.hit = f"request {self._request_count}, {exchange.method} {exchange.path}, {kind.text}"
            self._cluster.request_faults.append(
                RequestFault(
                    times=1,
                    is_forwarded=kind.is_applied,
                    answer=kind.answer,
                    before_answer=self._kill if self._trial.fault == "kill" else None,
                )
            )

    async def _kill(self) -> None:
        """Kill the leader, and start it again at once, as a service manager would."""
        servers, fault = self._cluster.servers, ServerFault("kill")
        await servers.begin(fault, await servers.find("leader"))
        await servers.end(fault)


class _Run(NamedTuple):
    seen: _Injector
    ran: Ran
    state: EndState
    checked: Ran | None


class Search:
    """The runs of one command; `learn` comes first."""

    def __init__(
        self,
        testbed: Testbed,
        command: Sequence[str],
        check: Sequence[str],
        timeout_s: float | None,
    ) -> None:
        self._testbed = testbed
        self._command = command
        self._check = check
        self._timeout_s = timeout_s
        self._limit_s = timeout_s or CLEAN_S_MAX
        self._before: EndState = {}
        self._confirmed: set[tuple[str, ...]] = set()
        """Where runs with faults have differed, although a clean run after them did not."""
        self.expected = Expectation({})
        self.write_count = 0

    def learn(self) -> None:
        """Run the command twice without faults, or raise `CannotJudgeError`."""
        self._testbed.reset()
        self._before = self._testbed.states.at_rest()
        first = self._run_clean()
        if not first.seen.write_count:  # it may write to a real cluster: not once more
            what = "write" if first.seen.exchanges else "request"
            raise CannotJudgeError(
                f"the command sent no {what} to NOMAD_ADDR or NODESTATE_ADDR"
            )
        second = self._run_clean()
        self.write_count = max(first.seen.write_count, second.seen.write_count)
        self.expected = Expectation(first.state)
        self.expected.learn(second.state)
        slowest_s = max(first.ran.seconds, second.ran.seconds)
        self._limit_s = self._timeout_s or max(HANG_S_MIN, HANG_FACTOR * slowest_s)

    def trials(self, faults: Iterable[str]) -> list[Trial]:
        return [Trial(one, n + 1) for one in faults for n in range(self.write_count)]

    def play(self, trial: Trial) -> Result:
        """Play a trial; a finding counts only if it comes again."""
        result = self._judge(trial)
        if result.verdict == "finding" and self._judge(trial).verdict != "finding":
            return result._replace(verdict="unrepeated")
        return result

    def _judge(self, trial: Trial) -> Result:
        seen, ran, state, checked = self._run(trial)
        requests = [one.text() for one in seen.exchanges]

        def result(verdict: Verdict, end: str = "", left: Sequence[str] = ()) -> Result:
            text = f"{seen.hit or trial.name}: {ran.ending}{end}"
            return Result(trial, verdict, text, ran, requests, list(left))

        if not seen.hit:
            return result("unreached", f", after only {seen.write_count} writes")
        if ran.exit_code is None:
            return result("finding")
        if ran.exit_code == 0 and (found := self._differences(state)):
            more = len(found) - DIFFERENCES_TOLD_MAX
            found[DIFFERENCES_TOLD_MAX:] = [f"and {more} more"] if more > 0 else []
            return result("finding", f", but {'; '.join(found)}")
        if checked is not None and checked.exit_code != 0:
            said = "".join(f": {one}" for one in checked.output.splitlines()[-1:])
            return result("finding", f", and the check fails ({checked.ending}){said}")
        if ran.exit_code == 0:
            return result("passed")
        changed = {one.where for one in differences(state, self._before)}
        left = [
            one.text for one in self.expected.compared(state) if one.where in changed
        ]
        return result("failed", left=left)

    def _differences(self, state: EndState) -> list[str]:
        """Ask one more clean run first: two may agree by chance, as on the time in seconds."""
        places = {one.where for one in self.expected.compared(state)}
        if not places <= self._confirmed:
            self.expected.learn(self._run_clean().state)
            self._confirmed |= places
        return [one.text for one in self.expected.compared(state)]

    def _run_clean(self) -> _Run:
        run = self._run(None)
        self._testbed.expect_success("the command", run.ran)
        if run.checked is not None:
            self._testbed.expect_success("the check", run.checked)
        return run

    def _run(self, trial: Trial | None) -> _Run:
        testbed, cluster = self._testbed, self._testbed.cluster
        testbed.reset()
        seen = _Injector(testbed, trial)
        cluster.before_request = seen.before_request
        try:
            ran = testbed.run(self._command, self._limit_s)
        finally:
            cluster.before_request = None
        cluster.heal()
        state, checked = testbed.states.at_rest(), None
        if self._check and ran.exit_code is not None:
            variables = {EXIT_CODE_VARIABLE: str(ran.exit_code)}
            checked = testbed.run(
                self._check, self._timeout_s or CLEAN_S_MAX, **variables
            )
        return _Run(seen, ran, state, checked)

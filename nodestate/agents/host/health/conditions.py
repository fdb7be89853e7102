"""Runs the checks of the machine, and reports their verdicts as the node's conditions.

Nothing is kept on disk, since the disk may be what is broken. To learn what has been reported
before, the agent asks the servers.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from nodestate.agents.host.health.node_checks import UNDECIDED, NodeCheck, Verdict
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock, wait_or_set
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.model.node import Condition, ConditionStatus

SOURCE: Final = "nodestate-agent"
COMPARE_EVERY_S: Final = 60.0
"""How often the verdicts are compared with the servers' conditions. A report that the servers have
refused, or lost in a snapshot restore, is then sent again."""
END_S_MAX: Final = 5.0
"""How long an agent that is shutting down waits for a check that hangs in the kernel."""
FIRST_RESULTS_S_MAX: Final = 60.0
RULES_S: Final = 2.0
"""After a fault is reported, how long the leader's rules get to put a hold on the node."""
POLL_S: Final = 0.1

log = structlog.get_logger()


class Conditions:
    """Runs the node's checks, and reports faults and recoveries to the servers."""

    def __init__(
        self,
        checks: Mapping[str, NodeCheck],
        servers: Servers[HttpLink],
        node: Identity,
        *,
        clock: Clock,
    ) -> None:
        self._checks = checks
        self._node = node
        self._clock = clock
        # Its own back-off: a refused report is no reason to avoid a server for heartbeats.
        self._servers = servers.apart()
        self._verdicts: dict[str, Verdict] = {}
        self._latest: dict[str, Verdict] = {}
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled; the node must be registered."""
        async with asyncio.TaskGroup() as group:
            for name, check in self._checks.items():
                group.create_task(self._follow(name, check))
            group.create_task(self._report())

    async def before_work(self) -> None:
        """Wait for a result of each check that precedes work, and report the failures."""
        names = [name for name, check in self._checks.items() if check.precedes_work]
        until_s = self._clock.monotonic_s() + FIRST_RESULTS_S_MAX
        while names - self._latest.keys() and self._clock.monotonic_s() < until_s:
            await self._clock.sleep(POLL_S)
        for name in names:
            verdict = self._latest.get(name, UNDECIDED)
            if verdict.healthy is False and name not in self._verdicts:
                self._decide(name, verdict)
        if not all(one.healthy for one in self._verdicts.values()):
            with suppress(NodestateError):  # `_report` logs the failure
                await self._servers.ask(self._node.number, self._bring_up_to_date)
                await self._clock.sleep(RULES_S)

    # Checking

    async def _follow(self, name: str, check: NodeCheck) -> None:
        running: asyncio.Task[Verdict] | None = None
        last, count = UNDECIDED, 0
        try:
            while True:
                if running is None or running.done():
                    running = asyncio.create_task(_attempt(name, check))
                verdict = self._latest[name] = await self._in_time(running, check)
                is_repeat = count > 0 and verdict.healthy is last.healthy
                last, count = verdict, count + 1 if is_repeat else 1
                if verdict.healthy is not None:
                    if count >= check.flip_count:
                        self._decide(name, verdict)
                elif verdict.message and not is_repeat:
                    log.warning("check undecided", check=name, message=verdict.message)
                await self._clock.sleep(check.interval_s)
        finally:
            if running is not None and not running.done():
                _stop(running)
                await asyncio.wait([running], timeout=END_S_MAX)
                running.cancel()

    async def _in_time(
        self, running: asyncio.Task[Verdict], check: NodeCheck
    ) -> Verdict:
        """Return the verdict of a running check, or cancel the check if it exceeds its timeout.

        A check that does not end when cancelled counts as late again in each later call.
        """
        if not running.cancelling():
            limit = asyncio.ensure_future(self._clock.sleep(check.timeout_s))
            try:
                await asyncio.wait(
                    [running, limit], return_when=asyncio.FIRST_COMPLETED
                )
            finally:
                limit.cancel()
            if running.done():
                return running.result()
            _stop(running)
        message = f"the check did not end within {check.timeout_s:g}s"
        return Verdict(False if check.fails_when_late else None, message)

    def _decide(self, name: str, verdict: Verdict) -> None:
        """Adopt a verdict and have it reported, if it changes the condition's health.

        A fault keeps the message with which it began, since a check's output differs from run to
        run.
        """
        known = self._verdicts.get(name, UNDECIDED)
        if known.healthy is verdict.healthy:
            return
        if not verdict.healthy:
            log.warning("node is unhealthy", condition=name, message=verdict.message)
        elif known.healthy is not None:
            log.info("node has recovered", condition=name)
        self._verdicts[name] = verdict
        self._changed.set()

    # Reporting

    async def _report(self) -> None:
        last_failure = ""
        while True:
            self._changed.clear()
            failure = ""
            try:
                await self._servers.ask(self._node.number, self._bring_up_to_date)
            except NodestateError as error:
                # A failure, such as the 404 for a purged node, matters only with a fault.
                if not all(one.healthy for one in self._verdicts.values()):
                    failure = str(error)
            if failure and failure != last_failure:
                log.warning("conditions not reported", error=failure)
            last_failure = failure
            await wait_or_set(self._changed, self._clock, COMPARE_EVERY_S)

    async def _bring_up_to_date(self, link: HttpLink) -> None:
        """Make the servers' conditions match the verdicts.

        If the servers refuse to set one condition, the others are still written before the refusal
        is raised.
        """
        known, refusal = await link.conditions(self._node), None
        for name, condition in known.items():
            is_own = condition.source == SOURCE and not condition.protected
            if is_own and name not in self._checks:
                await link.clear_condition(self._node, name)
        for name in self._checks:
            verdict = self._verdicts.get(name, UNDECIDED)
            if verdict.healthy is None or not _is_news(verdict, known.get(name)):
                continue
            try:
                await link.set_condition(
                    self._node, name, verdict.message, SOURCE, healthy=verdict.healthy
                )
            except ResponseError as error:
                if is_temporary(error):
                    raise
                refusal = error
        if refusal is not None:
            raise refusal


def _is_news(verdict: Verdict, known: Condition | None) -> bool:
    """Say whether a verdict must be sent, given the condition that the servers have.

    A fault that another source has reported is left for that source to end.
    """
    if known is None:
        return not verdict.healthy
    if known.source == SOURCE:
        return verdict != (known.healthy, known.message)
    return not (verdict.healthy or known.status is ConditionStatus.UNHEALTHY)


async def _attempt(name: str, check: NodeCheck) -> Verdict:
    try:
        return await check.run()
    except Exception:  # no check may end the agent, and its tasks with it
        log.exception("check failed", check=name)
        return UNDECIDED


def _stop(running: asyncio.Task[Verdict]) -> None:
    """Cancel a running check once; a second cancel would end its wait for its process or thread."""
    if not running.cancelling():
        running.cancel()

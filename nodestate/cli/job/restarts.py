"""`job restart`: restart or replace a job's allocations in batches, and wait for their health."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from nodestate.cli.flags import Flag, duration, free_text, one_of, repeated, switch
from nodestate.cli.hints import advice
from nodestate.cli.job.restart_health import (
    Starts,
    awaited_check,
    awaited_task,
    ending,
    starts_of,
)
from nodestate.cli.job.work import failure_lines
from nodestate.cli.lookup import find_job_id
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_UNKNOWN,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import bar, counted, shell_quoted, short_id
from nodestate.cli.times import days_as_hours
from nodestate.client import Client, Query
from nodestate.clock import AwakeTime
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
    is_temporary,
)
from nodestate.jobspec.blocks import NOMAD, blocks_of
from nodestate.model.allocation import COMPLETE, FAILED, LOST, RUNNING
from nodestate.model.failures import is_current_failure
from nodestate.model.job import DEFAULT_UPDATE, Job, JobType, TaskGroup, UpdateStrategy
from nodestate.model.text import NANOSECONDS, format_duration, parse_duration_ns
from nodestate.wire.work import Allocation

LOOK_EVERY_S: Final = 0.5
REQUESTS_MAX: Final = 32
"""The maximum number of requests in flight at once, however large a batch is."""
RETRIES_MAX: Final = 60
"""How many times a failed request is retried: enough to outlast a leader election."""

_ASK: Final = "ask"
_LATEST: Final = Query(consistent=True)
_DOING: Final = "Error restarting job"


@command(
    "job restart",
    "-batch-size 2 web",
    does="destroy",
    flags=[
        Flag(
            "batch-size",
            "<n>",
            "allocations at once, or a percentage of them",
            default="1",
        ),
        duration("batch-wait", "pause between batches, or 'ask'", default="0s"),
        repeated("group", "only this group; may be given several times"),
        repeated("task", "only this task; may be given several times"),
        switch("all-tasks", "also tasks that have ended, such as prestart tasks"),
        switch("reschedule", "replace the allocations instead, maybe on other nodes"),
        switch("no-shutdown-delay", "with -reschedule: skip the shutdown_delay"),
        one_of(
            "on-error",
            (_ASK, "fail"),
            "after a batch that is not healthy; by default ask on a terminal, else fail",
        ),
        switch("yes", "ask nothing; a batch that is not healthy ends the restart"),
        switch("verbose", "full ids"),
        free_text(
            "m",
            "with -reschedule: why, for the history",
            stored_as="history_reason",
        ),
    ],
    error_prefix=_DOING,
)
async def _restart(session: Session, client: Client, job: str) -> int:
    """Restart a job's allocations in batches.

    Waits until each batch is healthy.
    """
    args = session.args
    size = re.fullmatch("0*([1-9][0-9]{0,8})(%?)", args.batch_size)
    if size is None:
        raise session.refuse(
            f'Invalid -batch-size value "{args.batch_size}": '
            "give a number above 0, or a percentage"
        )
    pause_ns = _checked_pause_ns(session)
    if args.task and (args.all_tasks or args.reschedule):
        other = "all-tasks" if args.all_tasks else "reschedule"
        raise session.refuse(f"The -{other} option cannot be used with -task")
    if args.no_shutdown_delay and not args.reschedule:
        session.console.error("Warning: -no-shutdown-delay needs -reschedule")
    job_id = await find_job_id(session, client, job, asks_to="restart")
    listed = await client.jobs.allocations(job_id, _LATEST)
    versions = (await client.jobs.versions(job_id, _LATEST)).versions
    restart = _Restart(session, client, versions, pause_ns)
    chosen = restart.choose(listed)
    count = -(-len(chosen) * int(size[1]) // 100) if size[2] else int(size[1])
    return await restart.run(chosen, count)


def _checked_pause_ns(session: Session) -> int | None:
    """Return the pause between batches; `None` if the user is asked."""
    args = session.args
    if args.batch_wait.lower() == _ASK:
        if not (args.yes or session.console.is_interactive):
            raise session.refuse("-batch-wait=ask needs a terminal")
        return 0 if args.yes else None
    pause_ns = _duration_ns(args.batch_wait)
    if pause_ns is None:
        raise session.refuse(
            f'Invalid -batch-wait value "{args.batch_wait}": '
            "give a duration such as 30s, or ask"
        )
    return pause_ns


def _duration_ns(text: str) -> int | None:
    try:
        duration_ns = parse_duration_ns(text)
    except ValueError:
        return None
    return duration_ns if duration_ns >= 0 else None


def _was_not_delivered(error: NodestateError) -> bool:
    """Say whether a request failed to reach a server, leader or agent, and so changed nothing.

    "No path to node" is the answer for an agent whose server has died, until it connects to
    another.
    """
    if isinstance(error, ResponseError):
        return error.status in {429, 503} or error.text.startswith("No path to node")
    return isinstance(error, UnreachableError)


@dataclass(slots=True)
class _Watched:
    """The progress of one allocation, from its restart until it is healthy or has failed.

    With `-reschedule`, `id` changes to the id of the replacement once there is one.
    """

    id: str
    is_skipped: bool = False
    is_refused: bool = False
    restarted: Starts = field(default_factory=dict)
    stop_eval_id: str | None = None
    """With `-reschedule`: the id of the stop's evaluation, until there is a replacement."""
    update: UpdateStrategy = DEFAULT_UPDATE
    starts: Starts = field(default_factory=dict)
    well_since_s: float | None = None
    is_healthy: bool = False
    awaited: str = ""
    failure: str = ""
    error: NodestateError | None = None


class _Restart:
    """One run of `job restart`, which restarts batch after batch and waits for each to be healthy.

    `versions` are the versions of the job, the newest first.
    """

    def __init__(
        self,
        session: Session,
        client: Client,
        versions: Sequence[Job],
        pause_ns: int | None,
    ) -> None:
        self._session = session
        self._client = client
        self._job = versions[0]
        self._versions: Mapping[int, Job] = {one.version: one for one in versions}
        self._pause_ns = pause_ns
        self._may_complete = self._job.type in {JobType.BATCH, JobType.SYSBATCH}
        self._requests = asyncio.Semaphore(REQUESTS_MAX)
        self._done: list[_Watched] = []
        self._awake = AwakeTime(session.clock)
        self._waiting_since_s = 0.0
        self._failure_count = 0
        self._unchecked_groups: set[str] = set()

    def choose(self, listed: Sequence[Allocation]) -> list[Allocation]:
        """Return the allocations to restart, beginning with those that are not running.

        If these do not become healthy, the restart can end before it touches a running allocation.
        """
        args, job = self._session.args, self._job
        if args.reschedule and job.type is JobType.SYSBATCH:
            raise CommandError(
                "A stopped allocation of a sysbatch job is never replaced",
                hint="leave out -reschedule to restart its tasks in place",
            )
        names = [group.name for group in job.task_groups]
        self._check_names("group", args.group, names)
        groups = [one for one in job.task_groups if one.name in (args.group or names)]
        tasks = [task.name for group in groups for task in group.tasks]
        self._check_names("task", args.task, tasks)
        chosen = [
            one
            for one in listed
            if not ending(one, may_complete=False)
            and one.task_group in (args.group or names)
            and (not args.task or self._named_tasks(one))
        ]
        if not chosen:
            verb = "start" if job.stop else "status"
            raise CommandError(
                "No allocations to restart",
                hint=f"try: nodestate job {verb} {shell_quoted(job.id)}",
            )
        return sorted(
            chosen, key=lambda one: (one.client_status == RUNNING, one.name, one.id)
        )

    def _check_names(self, noun: str, named: list[str], known: list[str]) -> None:
        if unknown := sorted(set(named) - set(known)):
            raise CommandError(
                f'No {noun} "{unknown[0]}" to restart: '
                f"choose from {', '.join(sorted(set(known)))}"
            )

    async def run(self, chosen: Sequence[Allocation], batch_size: int) -> int:
        """Restart all batches; return the exit code, or raise what went wrong."""
        console = self._session.console
        batches = [
            chosen[at : at + batch_size] for at in range(0, len(chosen), batch_size)
        ]
        for number, allocations in enumerate(batches, 1):
            await self._check_job(len(chosen))
            console.output(
                f"==> {self._session.now()}: Restarting batch {number} of {len(batches)}: "
                f"{counted(len(allocations), 'allocation')}"
            )
            if console.has_lost_reader:
                break
            batch = [_Watched(one.id) for one in allocations]
            await self._for_each(self._begin, batch)
            await self._wait_for_health(batch, len(chosen))
            self._done += batch
            if number < len(batches) and not await self._goes_on(batch):
                break
            if await self._has_relapse(len(chosen)):
                break
        summary = self._summary(len(chosen))
        if failed := [one for one in self._done if one.failure]:
            is_unknown = any(
                isinstance(one.error, OutcomeUnknownError) for one in failed
            )
            lines = (
                f"Allocation {self._shown(one.id)} {one.failure}" for one in failed
            )
            raise CommandError(
                "\n".join([*lines, f"Job restart failed: {summary}"]),
                EXIT_UNKNOWN if is_unknown else EXIT_FAILED,
                hint=advice(failed[0].error, "alloc restart")
                or f"'nodestate alloc status {failed[0].id}' says more",
            )
        if console.has_lost_reader:
            raise CommandError(
                f"The output {console.loss}: {summary}",
                hint=self._way_on(chosen[len(self._done) :]),
            )
        if len(self._done) < len(chosen):
            console.output(f"Job restart canceled: {summary}")
            return EXIT_FAILED
        console.output(f"Job restarted successfully: {summary}")
        return EXIT_OK

    def _way_on(self, left: Sequence[Allocation]) -> str:
        if not left:
            return ""
        args = self._session.args
        verb = "stop" if args.reschedule else "restart"
        ids = " ".join(short_id(one.id, verbose=args.verbose) for one in left)
        return (
            "to go on, run the same again, which starts over; "
            f"or run 'nodestate alloc {verb}' for each of {ids}"
        )

    def _summary(self, total: int) -> str:
        done = self._done
        counts = {
            "not healthy": sum(
                bool(one.failure) and not one.is_refused for one in done
            ),
            "refused": sum(one.is_refused for one in done),
            "ended before their turn": sum(one.is_skipped for one in done),
            "left alone": total - len(done),
        }
        healthy = total - sum(counts.values())
        parts = [f"{healthy} of {counted(total, 'allocation')} restarted and healthy"]
        parts += [f"{count} {text}" for text, count in counts.items() if count]
        return ", ".join(parts)

    async def _check_job(self, total: int) -> None:
        """Raise `CommandError` if the job is stopped, or if a deployment is changing it.

        Before the first batch, warn if replacements may run a version that has failed.
        """
        jobs, id_ = self._client.jobs, self._job.id
        with error_prefix(f"{_DOING} ({self._summary(total)})"):
            job = await self._patiently(lambda: jobs.read(id_, _LATEST))
            deployment = await self._patiently(lambda: jobs.deployment(id_, _LATEST))
        if job.stop:
            raise CommandError(f"The job was stopped: {self._summary(total)}")
        if deployment is not None and deployment.is_active:
            raise CommandError(
                f"Deployment {self._shown(deployment.id)} is {deployment.status}: "
                f"{self._summary(total)}",
                hint=f"'nodestate deployment status -monitor {deployment.id}' "
                "waits for its end",
            )
        is_failed = deployment is not None and is_current_failure(job, deployment)
        if is_failed and self._session.args.reschedule and not self._done:
            self._session.console.error(
                f"Warning: The deployment of version {job.version} has failed. "
                "Replacements may run that version."
            )

    async def _patiently[T](
        self,
        ask: Callable[[], Awaitable[T]],
        may_repeat: Callable[[NodestateError], bool] = is_temporary,
    ) -> T:
        """Call `ask`, and retry after errors that `may_repeat` accepts, as during an election."""
        for _ in range(RETRIES_MAX):
            try:
                return await ask()
            except NodestateError as error:
                if not may_repeat(error):
                    raise
            await self._session.clock.sleep(LOOK_EVERY_S)
        return await ask()

    async def _for_each(
        self, act: Callable[[_Watched], Awaitable[None]], batch: Sequence[_Watched]
    ) -> None:
        async def in_turn(one: _Watched) -> None:
            async with self._requests:
                await act(one)

        await asyncio.gather(*map(in_turn, batch))

    async def _begin(self, watched: _Watched) -> None:
        args, client, id_ = self._session.args, self._client, watched.id
        try:
            before = await self._patiently(
                lambda: client.allocations.read(id_, _LATEST)
            )
            watched.update = self._group_of(before).update or DEFAULT_UPDATE
            why, marks = ending(before, may_complete=False), before.desired_transition
            if marks and marks.start_first and before.next_allocation:
                why = why or "serves until a drain's copy of it is healthy"
            if why:
                if before.client_status in {FAILED, LOST}:
                    watched.failure = why
                else:
                    watched.is_skipped = True
                    self._say(watched, f"{why}; skipping it")
            elif args.reschedule:
                self._say(watched, f"({before.name}) is being replaced")
                stop = partial(
                    client.allocations.stop,
                    id_,
                    no_shutdown_delay=args.no_shutdown_delay,
                )
                self._session.console.begin_changes()
                written = await self._patiently(stop, _was_not_delivered)
                watched.stop_eval_id = written.eval_id
            else:
                await self._restart_tasks(watched, before)
        except NodestateError as error:
            is_unknown = isinstance(error, OutcomeUnknownError)
            outcome = "may have been restarted" if is_unknown else "cannot be restarted"
            watched.failure, watched.error = f"{outcome}: {error}", error
            watched.is_refused = not is_unknown

    async def _restart_tasks(self, watched: _Watched, before: Allocation) -> None:
        args, restart = self._session.args, self._client.tasks.restart
        states, starts = before.task_states or {}, starts_of(before)
        names = self._named_tasks(before) or [
            name
            for name in sorted(states)
            if args.all_tasks or states[name].state == RUNNING
        ]
        watched.restarted = {name: starts.get(name, 0) for name in names}
        if not names:
            self._say(watched, f"({before.name}) has no task that runs yet")
            return
        self._say(watched, f"({before.name}) restarts {', '.join(names)}")
        self._session.console.begin_changes()
        for name in names if args.task else [""]:
            ask = partial(restart, watched.id, name, all_tasks=args.all_tasks)
            await self._patiently(ask, _was_not_delivered)

    async def _wait_for_health(self, batch: Sequence[_Watched], total: int) -> None:
        """Poll the batch until, in one round, every allocation is healthy, failed or skipped."""
        session = self._session
        self._waiting_since_s = self._awake.now_s()
        before = sum(one.is_healthy for one in self._done)
        while alive := [one for one in batch if not (one.failure or one.is_skipped)]:
            await self._for_each(self._look_at, alive)
            if all(one.is_healthy or one.failure for one in alive):
                break
            session.console.progress(
                bar(before + sum(one.is_healthy for one in alive), total)
            )
            await session.clock.sleep(LOOK_EVERY_S)
        session.console.progress("")

    async def _look_at(self, watched: _Watched) -> None:
        try:
            awaited = await self._awaited(watched)
        except NodestateError as error:
            awaited = f"an answer ({error})"
            if not (is_temporary(error) or _was_not_delivered(error)):
                watched.failure, watched.error = f"cannot be followed: {error}", error
        update, now_s = watched.update, self._awake.now_s()
        watched.is_healthy = False
        if watched.failure:
            return
        if awaited:
            watched.well_since_s = None
            deadline_ns = update.healthy_deadline or DEFAULT_UPDATE.healthy_deadline
            if now_s - self._waiting_since_s >= deadline_ns / NANOSECONDS:
                watched.failure = (
                    f"is not healthy after {format_duration(deadline_ns)}: "
                    f"it waits for {awaited}"
                )
                return
        else:
            if watched.well_since_s is None:
                watched.well_since_s = now_s
            if now_s - watched.well_since_s < update.min_healthy_time / NANOSECONDS:
                awaited = f"{format_duration(update.min_healthy_time)} without a fault"
        watched.is_healthy = not awaited
        text = f"waits for {awaited}" if awaited else "is healthy"
        if text != watched.awaited:
            watched.awaited = text
            self._say(watched, text)

    async def _awaited(self, watched: _Watched) -> str:
        """Return what an allocation is waiting for, or "" if its tasks and checks are fine now.

        If it can no longer become healthy, `watched.failure` is set as well.
        """
        client = self._client
        allocation = await client.allocations.read(watched.id, _LATEST)
        if watched.stop_eval_id is not None:
            if not allocation.next_allocation:
                return await self._awaited_replacement(watched.stop_eval_id, allocation)
            self._say(
                watched, f"is replaced by {self._shown(allocation.next_allocation)}"
            )
            watched.id, watched.stop_eval_id = allocation.next_allocation, None
            allocation = await client.allocations.read(watched.id, _LATEST)
        may_complete, group = self._may_complete, self._group_of(allocation)
        watched.failure = ending(allocation, may_complete=may_complete)
        # A task may have crashed and restarted between two polls.
        if (starts := starts_of(allocation)) != watched.starts:
            watched.starts, watched.well_since_s = starts, None
        awaited = watched.failure or awaited_task(
            allocation, group, watched.restarted, may_complete=may_complete
        )
        services = blocks_of(self._job_of(allocation)).services_in(group)
        providers = {one.provider for one in services if one.checks}
        if (
            awaited
            or allocation.client_status == COMPLETE
            or watched.update.health_check == "task_states"
            or not providers
        ):
            return awaited
        try:
            if results := await client.tasks.checks(allocation.id):
                return awaited_check(results.values(), starts)
        except ResponseError as error:  # Nomad's agents before 1.4 report no checks
            if NOMAD in providers or is_temporary(error) or _was_not_delivered(error):
                raise
        if NOMAD not in providers and group.name not in self._unchecked_groups:
            self._unchecked_groups.add(group.name)
            self._session.console.error(
                f'Warning: the checks of group "{group.name}" that Consul runs '
                "are not waited for"
            )
        return "its checks to begin" if NOMAD in providers else ""

    async def _awaited_replacement(self, eval_id: str, stopped: Allocation) -> str:
        """Describe the wait for a stopped allocation's replacement, with any placement failure.

        A lack of capacity is not final, because the stopped allocation will free its resources.
        """
        if eval_id:
            evaluation = await self._client.evaluations.read(eval_id, _LATEST)
            name, failed = stopped.task_group, evaluation.failed_tg_allocs or {}
            if name in failed:
                _, *reasons = failure_lines({name: failed[name]}, self._job)
                why = "; ".join(one.removeprefix("  * ") for one in reasons)
                lack = "a node" if failed[name].is_ruled_out else "room"
                return f"{lack} for a replacement ({why})"
        return "a replacement"

    async def _goes_on(self, batch: Sequence[_Watched]) -> bool:
        """Prompt or pause between two batches, as the flags say; return whether to continue."""
        session, args = self._session, self._session.args
        if failed := [one for one in batch if one.failure]:
            if (
                args.yes
                or args.on_error == "fail"
                or not session.console.is_interactive
            ):
                return False
            for one in failed:
                self._say(one, one.failure)
            answer = session.console.ask("Proceed with the next batch anyway? [y/N]")
            if (answer or "").lower() not in {"y", "yes"}:
                return False
        elif self._pause_ns is None:
            answer = session.console.ask(
                "Proceed with the next batch? [Y/n/<duration>]"
            )
            if answer is None:
                return False
            if answer.lower() not in {"", "y", "yes"}:
                self._pause_ns = _duration_ns(days_as_hours(answer))
                if self._pause_ns is None:
                    return False
        if self._pause_ns:
            pause = format_duration(self._pause_ns)
            session.console.output(
                f"==> {session.now()}: Waiting {pause} before the next batch"
            )
            if session.console.has_lost_reader:
                return False
            await session.clock.sleep(self._pause_ns / NANOSECONDS)
        return True

    async def _has_relapse(self, total: int) -> bool:
        """Mark restarted allocations that have failed after being healthy; say if any have."""
        jobs, id_ = self._client.jobs, self._job.id
        with error_prefix(f"{_DOING} ({self._summary(total)})"):
            # Check the summary's counts first, to avoid listing all allocations after each batch.
            summary = await self._patiently(lambda: jobs.summary(id_, _LATEST))
            count = sum(one.failed + one.lost for one in summary.summary.values())
            if count == self._failure_count:
                return False
            self._failure_count = count
            listed = await self._patiently(lambda: jobs.allocations(id_, _LATEST))
        failed = {one.id: one for one in listed if one.client_status in {FAILED, LOST}}
        relapsed = [one for one in self._done if one.is_healthy and one.id in failed]
        for one in relapsed:
            one.is_healthy = False
            one.failure = ending(failed[one.id], may_complete=True)
        return bool(relapsed)

    def _job_of(self, allocation: Allocation) -> Job:
        job = self._versions.get(allocation.version, self._job)
        return job if job.group(allocation.task_group) else self._job

    def _group_of(self, allocation: Allocation) -> TaskGroup:
        group = self._job_of(allocation).group(allocation.task_group)
        assert group is not None, "only allocations of the job's groups are chosen"
        return group

    def _named_tasks(self, allocation: Allocation) -> list[str]:
        tasks = self._group_of(allocation).tasks
        return [one.name for one in tasks if one.name in self._session.args.task]

    def _shown(self, id_: str) -> str:
        return f'"{short_id(id_, verbose=self._session.args.verbose)}"'

    def _say(self, watched: _Watched, text: str) -> None:
        self._session.console.output(
            f"    {self._session.now()}: Allocation {self._shown(watched.id)} {text}"
        )

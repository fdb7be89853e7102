"""`node drain`: start, change, stop or watch the drains of nodes."""

import asyncio
from collections.abc import Sequence
from typing import Final

from msgspec import UNSET, UnsetType

from nodestate.cli.flags import boolean, duration, free_text, key_values, switch
from nodestate.cli.node.node_choice import (
    CHOICE_FLAGS,
    NodeChoice,
    NodeName,
    check_choice,
    choose_nodes,
)
from nodestate.cli.node.own_node import SELF_FLAGS, use_own_node
from nodestate.cli.node.previews import (
    HIDDEN_JOB,
    NO_PREVIEW,
    lacks,
    lost_disks,
    missing_text,
    preview_text,
    warn_of_room,
)
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import bar, columns, counted, go_time, point_in_time
from nodestate.cli.watching import patiently
from nodestate.client import Client, Query
from nodestate.client.nodes import require_order
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.model.node import ELIGIBLE, INELIGIBLE, DrainStrategy, Node
from nodestate.model.text import format_duration, parse_duration_ns
from nodestate.wire.nodes import (
    REASON_CHARACTERS_MAX,
    DrainShown,
    DrainSpec,
    GroupShown,
    MissingShown,
)
from nodestate.wire.work import Allocation

# Output: the table of `-plan` and the progress lines.

_DEFAULT: Final = "default"
_PLANNING: Final = "Error querying what a drain would do"
_MONITORING: Final = "Error monitoring node"


async def show_plan(
    session: Session, client: Client, node: Node, spec: DrainSpec
) -> bool:
    """Print what draining one node would do; return whether all its work is known to find room."""
    with error_prefix(_PLANNING):
        read = await client.nodes.drain_view(node.id, spec, room=True).answer()
    console, preview = session.console, read.value.preview
    has_room = preview is not UNSET and not any(lacks(preview))
    if session.wrote_json(read):
        return has_room
    console.output(f'Drain of node "{node.id}": {_spec_text(spec, read.value)}')
    if node.drain_strategy is not None:
        console.output("The node drains already; this would take its place.")
    groups = read.value.groups or ()
    if groups:
        console.output(f"\n{_table(groups)}\n")
    console.output(_plan_summary(read.value))
    for line in lost_disks(read.value, "this silent node") if node.is_silent else ():
        console.error(f"Warning: {line}")
    if preview is UNSET:
        console.error(f"Warning: {NO_PREVIEW}")
    elif preview.allocations:
        console.output(f"\n{preview_text(preview, {node.id: node.name})}")
    return has_room


async def _show_preview(client: Client, choice: NodeChoice, spec: DrainSpec) -> bool:
    session, names = choice.session, {one.id: one.name for one in choice.nodes}
    is_lost = session.args.lost
    with error_prefix(_PLANNING):
        preview = await client.nodes.preview(
            list(names), None if is_lost else spec, lost=is_lost
        )
    if not session.wrote_json(preview):
        what = f"{'Loss' if is_lost else 'Drain'} of {counted(len(names), 'node')}"
        session.console.output(f"{what}\n\n{preview_text(preview, names)}")
    return not any(lacks(preview))


def _spec_text(spec: DrainSpec, view: DrainShown) -> str:
    if spec.deadline < 0:
        text = "everything is stopped at once"
    elif spec.deadline == 0:
        text = "no deadline"
    else:
        at = point_in_time(view.deadline.ns)
        text = f"deadline after {format_duration(spec.deadline)}, at {at}"
    text += "; replacements start first" if view.start_first else ""
    return text + ("; system jobs are left alone" if spec.ignore_system_jobs else "")


def _table(groups: tuple[GroupShown, ...]) -> str:
    rows = [
        ["Job ID", "Task Group", "Type", "Moving", "Moves Now", "Waits", "Waits For"]
    ]
    rows += [
        [
            _job(group),
            group.task_group,
            group.job_type,
            str(len(group.moving)),
            str(len(group.next)),
            str(len(group.waiting)),
            reason(group) or "-",
        ]
        for group in groups
    ]
    return columns(rows)


def _plan_summary(view: DrainShown) -> str:
    held_up = [
        group
        for group in view.groups or ()
        if group.job_type != "system" and (group.moving or group.next or group.waiting)
    ]
    if view.disks and not (held_up or view.done):
        return "The drain would wait until the node's disks have been copied."
    if not held_up:
        return "Nothing on the node holds the drain up: it would be over at once."
    count = sum(
        len(group.moving) + len(group.next) + len(group.waiting) for group in held_up
    )
    noun = "allocation has" if count == 1 else "allocations have"
    return f"{count} {noun} to be gone before the drain is over."


def reason(group: GroupShown) -> str:
    """Explain why a group's allocations are waiting; "" if none is."""
    at_once = f"{group.max_parallel} moves" if group.max_parallel == 1 else ""
    at_once = at_once or f"{group.max_parallel} move"
    texts = {
        "max_parallel": f"the others: at most {at_once} at once (migrate.max_parallel)",
        "health": "the health of replacements: "
        f"{group.settled} of {group.wanted} have been judged",
        "room": "nodes that fit those that were told to move",
        "finish": "the work's own end: batch jobs are let finish",
        "last": "all other jobs: system jobs are stopped last",
        "deadline": "the deadline: the group lets none move before",
        "ignored": "nothing: this drain leaves them alone",
        "receiver": "the deadline: no eligible node can receive their disks",
        "disk": "the copies of their disks",
    }
    return texts.get(group.waits_for, group.waits_for)


def progress(view: DrainShown) -> dict[str, str]:
    """Return a progress line for each unfinished group, keyed by its label.

    Groups about to be marked for migration are skipped: their line would be outdated at
    once.
    """
    lines = {}
    for group in view.groups or ():
        text = _progress_text(group, view.disks)
        if text and not group.next:
            label = f'job "{_job(group)}", group "{group.task_group}"'
            lines[label if group.job_id else HIDDEN_JOB] = text
    return lines


def _progress_text(group: GroupShown, disks: Sequence[MissingShown]) -> str:
    if group.waits_for == "disk":
        own = [one for one in disks if one.from_id in group.waiting]
        text = missing_text(own, "the replacement")
        return f"{counted(len(group.waiting), 'disk')} yet to be copied; {text}"
    if copies := group.outgoing:
        text = f"{len(copies)} kept running; {missing_text(copies, 'the copy')}"
        return text + (f"; {len(group.waiting)} to follow" if group.waiting else "")
    if group.waiting and group.waits_for != "ignored":
        verb = "waits" if len(group.waiting) == 1 else "wait"
        return f"{len(group.waiting)} {verb} for {reason(group)}"
    return f"{len(group.moving)} still moving" if group.moving else ""


def _job(group: GroupShown) -> str:
    """Return `job`, or `job@namespace` outside the default namespace."""
    if group.namespace in ("", _DEFAULT):
        return group.job_id
    return f"{group.job_id}@{group.namespace}"


# The drain monitor prints Nomad's lines, plus what each group is waiting for. All its reads are
# consistent: to a replica that lacks the drain, the drain looks complete.

_SYSTEM: Final = "system"
_LIVE_STATUSES: Final = frozenset({"pending", "running"})


async def monitor_only(
    session: Session, client: Client, node: Node, index: int
) -> None:
    if node.drain_strategy is None:
        with error_prefix(_MONITORING):
            found = await client.nodes.read(node.id, Query(consistent=True)).answer()
        node, index = found.value, found.index
    if node.drain_strategy is None or node.drain_strategy.ignore_system_jobs:
        session = session.with_args(ignore_system=True)
    if node.drain_strategy is None:
        # A script may start a drain with -detach, and find it complete already.
        if not await _is_drained(session, client, node):
            raise CommandError(
                f'No drain strategy set: node "{node.id}" is not drained'
            )
        index = 0  # so that no read waits for a change of the node
    say(session, f'Monitoring node "{node.id}": Ctrl-C to detach monitoring')
    await monitor(session, client, node.id, index)


async def _is_drained(session: Session, client: Client, node: Node) -> bool:
    """Say whether a node's last drain is complete, and the node has stayed closed since."""
    is_complete = node.last_drain is not None and node.last_drain.status == "complete"
    if not is_complete or node.scheduling_eligibility == ELIGIBLE:
        return False
    with error_prefix(_MONITORING):
        allocations = await client.nodes.allocations(node.id, Query(consistent=True))
    awaited = (one for one in allocations if _is_awaited(session, one))
    return all(one.desired_status != "run" or _is_migrating(one) for one in awaited)


async def monitor(session: Session, client: Client, node_id: str, index: int) -> None:
    """Print a drain's progress until it is over and the allocations have stopped.

    Raises `CommandError` if the drain is cancelled.
    """
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(_watch_node(session, client, node_id, index))
            group.create_task(_watch_allocations(session, client, node_id))
            is_empty = group.create_task(
                _watch_progress(session, client, node_id, index)
            )
    except* CommandError as failures:
        ended = failures.exceptions[0]
    else:
        if is_empty.result():
            say(session, f'All allocations on node "{node_id}" have stopped')
        return
    raise ended


async def _watch_node(
    session: Session, client: Client, node_id: str, index: int
) -> None:
    last: DrainStrategy | None = None
    while True:
        try:
            read = client.nodes.read(node_id, Query(index=index, consistent=True))
            found = await patiently(session, read.answer)
        except NodestateError as error:
            raise _monitor_error(session, f"{_MONITORING}: {error}") from error
        strategy = found.value.drain_strategy
        if strategy is None:
            if (ended := found.value.last_drain) and ended.status == "canceled":
                text = f'The drain of node "{node_id}" was cancelled'
                raise _monitor_error(session, text)
            say(session, f"Drain complete for node {node_id}")
            return
        if found.value.is_silent:
            status = found.value.status
            session.console.error(f'{session.now()}: Node "{node_id}" {status}')
        if last is not None and strategy != last:
            say(session, f'Node "{node_id}" drain updated: {_strategy_text(strategy)}')
        last, index = strategy, found.index


async def _watch_allocations(session: Session, client: Client, node_id: str) -> None:
    known: dict[str, Allocation] = {}
    index = most = 0
    while True:
        try:
            read = client.nodes.allocations(
                node_id, Query(index=index, consistent=True)
            )
            found = await patiently(session, read.answer)
        except NodestateError as error:
            raise _monitor_error(
                session, f"Error monitoring allocations: {error}"
            ) from error
        index = found.index
        for each in found.value:
            text = _change(known.get(each.id), each)
            known[each.id] = each
            if text:
                say(session, f'Alloc "{each.id}" {text}')
        left = sum(_is_awaited(session, each) for each in found.value)
        most = max(most, left)
        if not left:
            session.console.progress("")
            return
        part = bar(most - left, most)
        session.console.progress(f"{part}  {left} of {most} allocations are left")


async def _watch_progress(
    session: Session, client: Client, node_id: str, index: int
) -> bool:
    """Print what the drain is waiting for whenever that changes.

    Also wait for allocations that the token may not read, which only the drain view counts. Return
    false if some of those stay on the node. Return true at once if the request is refused, because
    Nomad's servers lack this endpoint.
    """
    said: dict[str, str] = {}
    query = Query(index=max(index - 1, 0), consistent=True)
    while True:
        try:
            read = client.nodes.drain_view(node_id, query=query)
            found = await patiently(session, read.answer)
        except NodestateError as error:
            if isinstance(error, ResponseError) and error.status == 403:
                say(session, "This token cannot see what the drain waits for")
            if not is_temporary(error):
                return True
            raise _monitor_error(session, f"Error monitoring drain: {error}") from error
        hidden = [
            one
            for one in found.value.groups or ()
            if not one.job_id
            and not (session.args.ignore_system and one.job_type == _SYSTEM)
        ]
        if not (found.value.draining or any(one.moving for one in hidden)):
            for line in lost_disks(found.value, f'node "{node_id}"'):
                session.console.error(f"{session.now()}: Warning: {line}")
            return not any(one.next or one.waiting for one in hidden)
        now = progress(found.value)
        for name, text in now.items():
            if said.get(name) != text:
                say(session, f"In {name}: {text}")
        said |= now
        query = Query(index=found.index, consistent=True)


def _change(before: Allocation | None, after: Allocation) -> str:
    if before is None:
        return ""
    if before.client_status != after.client_status:
        return f"status {before.client_status} -> {after.client_status}"
    if _is_migrating(after):
        if not _is_migrating(before):
            return "marked for migration"
        if before.desired_status != after.desired_status == "stop":
            return "draining"
    return ""


def _is_migrating(allocation: Allocation) -> bool:
    transition = allocation.desired_transition
    return transition is not None and bool(transition.migrate)


def _is_awaited(session: Session, allocation: Allocation) -> bool:
    job_type = allocation.job.type if allocation.job else ""
    is_left_alone = job_type == _SYSTEM and allocation.desired_status == "run"
    if not job_type or (session.args.ignore_system and is_left_alone):
        return False
    return allocation.client_status in _LIVE_STATUSES


def _strategy_text(strategy: DrainStrategy) -> str:
    what = (
        "drain ignoring system jobs and"
        if strategy.ignore_system_jobs
        else "drain with"
    )
    return f"{what} deadline at {go_time(strategy.force_deadline.ns)}"


def say(session: Session, text: str) -> None:
    session.console.output(f"{session.now()}: {text}")


def _monitor_error(session: Session, text: str) -> CommandError:
    return CommandError(f"{session.now()}: {text}")


DEADLINE_NS_DEFAULT: Final = 3_600_000_000_000
FORCE_NS: Final = -1_000_000_000


@command(
    "node drain",
    "-enable -deadline 30m -m 'new disks' f7476465",
    does="destroy",
    before_client=use_own_node,
    flags=[
        switch("enable", "start a drain, or change the one under way"),
        switch("disable", "cancel the drain and make the node eligible"),
        switch("monitor", "watch the drain under way, and change nothing"),
        switch("plan", "show what a drain would do now, and change nothing"),
        switch("lost", "with -plan: show what the loss of the nodes would do"),
        switch("exit-code", "with -plan: exit with 1 unless all work finds room"),
        *CHOICE_FLAGS,
        duration("deadline", "stop what is left after this long (default 1h)"),
        switch("no-deadline", "wait for ever"),
        switch("force", "stop everything at once"),
        switch("ignore-system", "leave allocations of system jobs alone"),
        boolean("start-first", "stop a service only when its new copy is healthy"),
        switch("keep-ineligible", "with -disable: leave the node ineligible"),
        switch("detach", "do not wait for the end of the drain"),
        switch("yes", "do not ask whether the right nodes were found"),
        *SELF_FLAGS,
        free_text("m", "why, kept with the drain"),
        key_values("meta", "metadata, kept with the drain; may be repeated"),
        switch("json", "write the server's answer, and do not wait"),
    ],
)
async def _drain(session: Session, client: Client, *nodes: NodeName) -> int:
    """Move all allocations off nodes, or cancel a drain."""
    _check_flags(session, nodes)
    args = session.args
    spec = DrainSpec(
        deadline=_deadline_ns(session),
        ignore_system_jobs=args.ignore_system,
        start_first=start_first_of(session),
    )
    if args.plan:
        doing = _PLANNING
    elif args.monitor:
        doing = _MONITORING
    else:
        doing = "Error toggling drain mode"
    may_guess = args.plan or args.monitor or not args.yes
    choice = await choose_nodes(session, client, nodes, doing, may_guess=may_guess)
    with error_prefix(doing):  # before any node is closed
        await require_order(client.nodes, choice.nodes[0].id, spec)
    if args.plan:
        if choice.is_single and not args.lost:
            has_room = await show_plan(session, client, choice.nodes[0], spec)
        else:
            has_room = await _show_preview(client, choice, spec)
        return EXIT_FAILED if args.exit_code and not has_room else EXIT_OK
    if args.monitor:
        for found in choice.reads:
            await monitor_only(session, client, found.value, found.index)
    else:
        if args.enable:
            await warn_of_room(client, choice, spec)
        verb = "disable" if args.disable else "enable"
        choice.confirm(f"{verb} drain mode for", "Canceling drain toggle")
        await _toggle(client, choice, spec if args.enable else None)
    return EXIT_OK


async def _toggle(client: Client, choice: NodeChoice, spec: DrainSpec | None) -> None:
    session, args = choice.session, choice.session.args
    reason = _reason_given(session)
    if spec is not None and len(choice.nodes) > 1:
        # Make all nodes ineligible first. Otherwise allocations could move from the first node to
        # the last, and then have to move again.
        for node in choice.nodes:
            if node.scheduling_eligibility == ELIGIBLE:
                with error_prefix(f'Error closing node "{node.id}" before the drains'):
                    await client.nodes.set_eligibility(
                        node.id, INELIGIBLE, reason=reason
                    )
    is_monitored = args.enable and not (args.detach or args.json)
    done = "drain strategy set" if args.enable else "drain strategy unset"
    answers = await choice.write(
        "Error updating drain specification",
        lambda node: client.nodes.drain(
            node.id,
            spec,
            mark_eligible=not args.keep_ineligible,
            meta=_meta(session, node),
            reason=reason,
            cas=args.cas,
        ),
        "" if is_monitored else done,
    )
    if is_monitored:
        say(session, "Ctrl-C to stop monitoring: will not cancel the node drain")
        for node in choice.nodes:
            say(session, f'Node "{node.id}" {done}')
        for node, written in zip(choice.nodes, answers, strict=True):
            await monitor(session, client, node.id, written.index)


def _check_flags(session: Session, nodes: Sequence[str]) -> None:
    args = session.args
    if args.plan and (args.monitor or args.disable):
        raise session.refuse(
            "The -plan flag cannot be used with the '-monitor' or '-disable' flags"
        )
    if args.exit_code and not args.plan:
        raise session.refuse("-exit-code needs -plan")
    if args.monitor and (args.enable or args.disable):
        raise session.refuse(
            "The -monitor flag cannot be used with the '-enable' or '-disable' flags"
        )
    if args.enable == args.disable and not (args.monitor or args.plan):
        raise session.refuse(
            "Either the '-enable' or '-disable' flag must be set, unless using '-monitor'"
        )
    check_choice(session, nodes, "Node ID must be specified if -self isn't being used")
    how = (
        args.deadline is not None or args.force or args.no_deadline or args.start_first
    )
    if args.lost and (how or args.ignore_system or not args.plan):
        raise session.refuse(
            "-lost needs -plan, and no flags configuring drain strategy"
        )
    if args.disable and (how or args.ignore_system):
        raise session.refuse(
            "-disable can't be combined with flags configuring drain strategy"
        )
    if args.deadline is not None and (args.force or args.no_deadline):
        raise session.refuse("-deadline can't be combined with -force or -no-deadline")
    if args.force and args.no_deadline:
        raise session.refuse("-force and -no-deadline are mutually exclusive")
    if args.force and args.start_first:
        raise session.refuse(
            "-force stops everything at once: it cannot be used with -start-first"
        )


def start_first_of(session: Session) -> bool | UnsetType:
    """Return `-start-first`, or `UNSET` if it is not given: a running drain keeps its setting."""
    is_asked: bool | None = session.args.start_first
    return UNSET if is_asked is None else is_asked


def _deadline_ns(session: Session) -> int:
    args = session.args
    if args.force:
        return FORCE_NS
    if args.no_deadline:
        return 0
    if args.deadline is None:
        return DEADLINE_NS_DEFAULT
    try:
        deadline_ns = parse_duration_ns(args.deadline)
    except ValueError as error:
        raise CommandError(
            f'Failed to parse deadline "{args.deadline}": {error}'
        ) from error
    if deadline_ns <= 0:
        raise CommandError("A positive drain duration must be given")
    return deadline_ns


def _reason_given(session: Session) -> str:
    """Return `-m` as the write's reason, or "" if it is too long; the drain's metadata keeps it."""
    text: str = session.args.m or ""
    return text if len(text) <= REASON_CHARACTERS_MAX else ""


def _meta(session: Session, node: Node) -> dict[str, str]:
    """Return the drain's metadata. A cancelled drain keeps the metadata it was started with."""
    args = session.args
    meta: dict[str, str] = {}
    if args.disable and node.last_drain is not None:
        meta.update(node.last_drain.meta or {})
    if args.m:
        meta["message" if args.enable else "cancel_message"] = args.m
    meta.update(args.meta)
    return meta

"""The command `node roll`, which drains nodes in turn and runs a program for each.

This module finds the nodes that are left to roll, checks that the roll may begin, and shows
`-plan`. `rolling.py` carries the roll out.
"""

import asyncio
import hashlib
import os
import platform
import shlex
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.cli.flags import (
    Flag,
    boolean,
    duration,
    free_text,
    repeated,
    switch,
    under,
)
from nodestate.cli.lookup import NoNodeError, confirm, find_node
from nodestate.cli.node.drains import start_first_of
from nodestate.cli.node.node_choice import NODES_OR_FILTER, NodeName
from nodestate.cli.node.previews import (
    PREVIEW_WAIT_S,
    data_left,
    gaps,
    held_back,
    hidden_data,
    lacks,
)
from nodestate.cli.roll.roll_program import (
    PLACEHOLDER,
    arguments_for,
    living_pid,
    values_of,
)
from nodestate.cli.roll.roll_scope import Scope, matching
from nodestate.cli.roll.rolling import (
    FRESH,
    Options,
    Progress,
    Roll,
    Step,
    StopError,
    Target,
    check_down,
    check_not_abandoned,
    label_of,
    progress_of,
    rolls_at,
    some_of,
)
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    duration_flag,
    error_prefix,
)
from nodestate.cli.terminal import columns, counted, short_id
from nodestate.client import Client
from nodestate.client.nodes import require_order
from nodestate.errors import NodestateError
from nodestate.model.holds import OWNER_RULE, is_owner_name
from nodestate.model.node import ELIGIBLE, NodeStatus
from nodestate.model.text import NANOSECONDS, quoted
from nodestate.wire.nodes import DrainSpec, NodeStub

PARALLEL_MAX: Final = 64
"""The limit of `-parallel`. Each node that is being rolled has a blocking query open, which takes
one of the client's connections."""
PLAN_NODES_MAX: Final = 200
"""How many nodes `-plan` previews at most. Each preview costs the server a copy of its tables."""
_DATA_UNKNOWN: Final = "Data that is not named here may be left behind."
_NO_AGENT: Final = "An external node reports no restart: the command must wait until its machine is back."
_DOING: Final = "Error preparing the roll"


@command(
    "node roll",
    "-filter 'Meta.rack == \"r1\"' -parallel 2 -- ./reboot {}",
    does="destroy",
    flags=[
        Flag("filter", "<expression>", "all nodes that match, in place of <node>"),
        repeated("skip", "leave out this node; may be repeated"),
        Flag("parallel", "<n>", "so many nodes at a time", default=1, kind=int),
        switch("plan", "show how the roll would go, and change nothing"),
        switch("yes", "do not ask whether the right nodes were found"),
        free_text("m", "why, kept with the holds"),
        Flag("owner", "<name>", "whose holds; else made of the nodes and the command"),
        switch("take-over", "go on although another run may still be at work"),
        *under(
            "the drain",
            duration("deadline", "stop the work that is left by then"),
            switch("ignore-system", "leave allocations of system jobs alone"),
            boolean("start-first", "stop a service only when its new copy is healthy"),
            switch("ignore-room", "drain also if the work would find no room"),
            switch("ignore-health", "do not wait until the work is healthy elsewhere"),
        ),
        *under(
            "when a node is back",
            switch("no-restart", "the command does not restart the node's agent"),
            switch("ignore-drivers", "the node need not have the drivers that it had"),
            duration("settle", "the node has to stay ready for this long"),
        ),
        *under(
            "when the roll stops",
            Flag(
                "max-down",
                "<n>",
                "stop if more nodes are down (default 0)",
                default=0,
                kind=int,
            ),
            duration("drain-timeout", "stop if a drain takes longer", default="1h"),
            duration(
                "health-timeout",
                "stop if moved work is not healthy for longer",
                default="10m",
            ),
            duration(
                "command-timeout", "stop if the command takes longer", default="1h"
            ),
            duration(
                "ready-timeout", "stop if a node is away for longer", default="10m"
            ),
        ),
    ],
    program="behind --",
    error_prefix=_DOING,
)
async def _roll(session: Session, client: Client, *nodes: NodeName) -> int:
    """Drain nodes in turn, and run a command for each node.

    The roll releases its hold on each node when that node is back.
    """
    _check_flags(session, nodes)
    options, console = _options(session, nodes), session.console
    skipped = [await find_node(session, client, one) for one in session.args.skip]
    options = replace(options, skipped=frozenset(one.value.id for one in skipped))
    survey = await _survey(session, client, nodes, options)
    if survey.left:
        await require_order(client.nodes, survey.left[0].id, options.drain)
    console.output(_headline(survey, options))
    for name in survey.gone:
        console.error(
            f"Warning: {quoted(name)} no longer exists, and is left out of the roll"
        )
    if options.awaits_restart and any(one.is_external for one in survey.left):
        console.output(_NO_AGENT)
    if session.args.plan:
        return await _show_plan(session, client, survey, options)
    _check_last_run(session, survey, options)
    if obstacle := _obstacle(survey, options):
        raise CommandError(obstacle)
    for line in await _costs(client, survey, options):
        console.output(line)
    if not session.args.yes:
        console.output(f"\n{_table(survey)}\n")
        confirm(session, f"roll {counted(len(survey.left), 'node')}", "Canceling roll")
        # The answer may have taken long, and another run may have gone on meanwhile.
        if (await _survey(session, client, nodes, options)).held != survey.held:
            raise CommandError(
                "The roll's holds changed while the question was open: run the command again"
            )
    if survey.held and not session.args.m:
        holds = survey.fleet[next(iter(survey.held))].holds
        reason = next(one.reason for one in holds if one.owner == options.owner)
        options = replace(options, reason=reason)
    roll = Roll(session, client, options, survey.targets, survey.held, survey.done)
    try:
        await roll.run()
    except asyncio.CancelledError:
        console.error(f"Interrupted\n{_way_on(roll, options)}")
        raise
    reasons = [f"Roll stopped: {text}" for text in dict.fromkeys(roll.failures)]
    if console.has_lost_reader:
        reasons.append(f"Roll stopped: its output {console.loss}")
    if reasons:
        is_unbegun = not (roll.failures or roll.held or roll.done_count)
        raise CommandError(
            "\n".join([*reasons, _way_on(roll, options)]),
            hint="to go on, run the same again" if is_unbegun else "",
        )
    console.output(f"Rolled {counted(roll.done_count, 'node')}")
    return EXIT_OK


def _check_flags(session: Session, nodes: Sequence[str]) -> None:
    args = session.args
    if not args.program:
        raise session.refuse("The command for each node goes after --")
    if bool(args.filter) == bool(nodes):
        raise session.refuse(NODES_OR_FILTER)
    program, *words = args.program
    # An argument must have a placeholder. Otherwise `-- reboot` would reboot this machine.
    if PLACEHOLDER.search(program) or not any(map(PLACEHOLDER.search, words)):
        raise session.refuse(
            "An argument of the command must say which node: {} stands for its name, "
            "{id} for its id, and {address} for its address"
        )
    if not 1 <= args.parallel <= PARALLEL_MAX:
        raise session.refuse(f"-parallel must be from 1 to {PARALLEL_MAX}")
    if args.owner and not is_owner_name(args.owner):
        raise session.refuse(f"-owner must be {OWNER_RULE}")
    if args.max_down < 0:
        raise session.refuse("-max-down must not be negative")
    if not args.plan and shutil.which(program) is None:
        raise CommandError(f'The command "{program}" is not found, or not executable')


def _options(session: Session, nodes: Sequence[str]) -> Options:
    args = session.args
    choice = _digest([args.filter or "", *nodes])
    return Options(
        owner=args.owner or f"roll-{_digest([choice, *args.program])}",
        choice=choice,
        # The default reason leaves out the program's arguments, which may hold a secret.
        reason=args.m or f"node roll: {PurePath(args.program[0]).name}",
        parallel=args.parallel,
        drain=DrainSpec(
            deadline=duration_flag(session, "deadline"),
            ignore_system_jobs=args.ignore_system,
            start_first=start_first_of(session),
        ),
        down_max=args.max_down,
        skipped=frozenset(),
        ignores_room=args.ignore_room,
        ignores_health=args.ignore_health,
        ignores_drivers=args.ignore_drivers,
        awaits_restart=not args.no_restart,
        settle_s=duration_flag(session, "settle") / NANOSECONDS,
        drain_s_max=duration_flag(session, "drain-timeout") / NANOSECONDS,
        health_s_max=duration_flag(session, "health-timeout") / NANOSECONDS,
        command_s_max=duration_flag(session, "command-timeout") / NANOSECONDS,
        ready_s_max=duration_flag(session, "ready-timeout") / NANOSECONDS,
    )


def _digest(words: Sequence[str]) -> str:
    return hashlib.sha256(b"\0".join(map(os.fsencode, words))).hexdigest()[:8]


class _Survey(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a roll before a run begins: which nodes are done, held, and left to roll.

    `fleet` has all nodes in the roll's `Scope`, and `held` the progress stored in each of the
    roll's holds, both by node id. `targets` has the nodes that are `left`, plus the skipped nodes
    that the roll still holds. `gone` has the names from the command line that no node has any more.
    """

    fleet: dict[str, NodeStub]
    held: dict[str, Progress]
    targets: Sequence[Target]
    left: Sequence[Target]
    done: Sequence[Target]
    gone: Sequence[str]


async def _survey(
    session: Session, client: Client, nodes: Sequence[str], options: Options
) -> _Survey:
    args = session.args
    gone: dict[str, NoNodeError] = {}
    if args.filter:
        chosen = await matching(client.nodes, FRESH, args.filter)
        external_ids = {one.id for one in chosen if one.external}
        # Nodes are ordered by creation, not by name: the program may rename a node, and new nodes
        # have to come last.
        places = {one.id: f"{one.create_index:020d} {one.id}" for one in chosen}
    else:
        external_ids = set()
        places = {}
        for name in nodes:
            try:
                named = (await find_node(session, client, name)).value
            except NoNodeError as error:
                gone[name] = error
                continue
            # A name that is gone still counts in the numbering. Otherwise the next node would move
            # up, and might count as done.
            places.setdefault(named.id, f"{len(places) + len(gone):09d}")
            if named.external:
                external_ids.add(named.id)
    in_scope, _ = await Scope(client.nodes, options.owner, external_ids).read(FRESH)
    fleet = {one.id: one for one in in_scope}
    held = _progress_by_node(fleet, options)
    # An unknown name is an error for a new roll only. A roll is resumed with the same names, and
    # its first run found them all, so that node has gone since.
    if gone and not held:
        raise next(iter(gone.values()))
    if not (places or held):
        raise CommandError(
            "No nodes match the filter",
            hint="external nodes need a filter with External == true",
        )
    reached = max((one.reached for one in held.values()), default="")
    # A held node may have no place: the program may have changed it so that the filter no longer
    # matches.
    under_way = sorted(
        held, key=lambda id_: (-[*Step].index(held[id_].step), places.get(id_, ""))
    )
    others = (places.keys() & fleet.keys()) - held.keys() - options.skipped
    waiting = sorted(
        (one for one in others if places[one] > reached), key=places.__getitem__
    )
    names = Counter(one.name for one in fleet.values())
    living = Counter(
        value
        for one in fleet.values()
        if one.status != NodeStatus.DOWN
        for value in values_of(one).items()
    )

    def target_of(node: NodeStub) -> Target:
        is_unique = names[node.name] == 1
        label = label_of(node) if is_unique else short_id(node.id, verbose=False)
        return Target(
            id=node.id,
            label=label,
            place=places.get(node.id, ""),
            is_external=node.external,
        )

    targets = []
    for node in (fleet[id_] for id_ in (*under_way, *waiting)):
        target = target_of(node)
        if node.id not in options.skipped:
            target = replace(target, arguments=_arguments(args.program, node, living))
        targets.append(target)
    return _Survey(
        fleet=fleet,
        held=held,
        targets=targets,
        left=[one for one in targets if one.id not in options.skipped],
        done=[
            target_of(fleet[id_]) for id_ in sorted(others) if places[id_] <= reached
        ],
        gone=list(gone),
    )


def _progress_by_node(
    fleet: dict[str, NodeStub], options: Options
) -> dict[str, Progress]:
    held = {}
    for node in fleet.values():
        for hold in (one for one in node.holds if one.owner == options.owner):
            noted = progress_of(hold)
            if noted is None or noted.choice != options.choice:
                raise CommandError(
                    f"{hold.owner} holds {label_of(node)}, but not as part of a roll of these nodes",
                    hint="choose the nodes with the same names or filter as that roll, or give another -owner",
                )
            held[node.id] = noted
    return held


def _arguments(
    words: Sequence[str], node: NodeStub, living: Counter[tuple[str, str]]
) -> list[str]:
    """Return the program's command line for a node, with the placeholders filled in.

    Raises `CommandError` if a value is unsafe, or if another node that is not down has it too.
    `living` counts the nodes that are not down, for each pair of placeholder and value.
    """
    start = f'Node "{node.id}" cannot be rolled'
    hint = "{id} gives the command the id of any node; -skip leaves a node out"
    for placeholder, value in values_of(node).items():
        has_twin = living[placeholder, value] > (node.status != NodeStatus.DOWN)
        if value and has_twin and any(placeholder in word for word in words):
            # The program might reach the other machine, which has not been drained.
            text = f"{start}: {placeholder} is {quoted(value)} for another node too"
            raise CommandError(text, hint=hint)
    try:
        return arguments_for(words, node)
    except ValueError as error:
        raise CommandError(f"{start}: {error}", hint=hint) from error


def _check_last_run(session: Session, survey: _Survey, options: Options) -> None:
    """Raise `CommandError` if the run that last wrote the roll's holds may still be at work.

    `-take-over` skips this check.
    """
    for noted in () if session.args.take_over else survey.held.values():
        if noted.host != platform.node():
            state = f"was last run on {quoted(noted.host)}, and may still be at work"
        elif (pid := living_pid(noted.process)) not in {0, os.getpid()}:
            state = f"is at work already (pid {pid})"
        else:
            continue
        raise CommandError(
            f"The roll {options.owner} {state}",
            hint="-take-over goes on from here, and makes the other run stop",
        )


def _obstacle(survey: _Survey, options: Options) -> str:
    """Return what would stop the roll, now or at a later node; "" if nothing would."""
    nodes = [survey.fleet[one.id] for one in survey.left]
    away = [
        label_of(one)
        for one in nodes
        if one.status != NodeStatus.READY and not rolls_at(one.holds)
    ]
    if away:
        return f"Not ready: {some_of(away)}. Leave such nodes out by -skip or -filter"
    try:
        check_down(survey.fleet.values(), options)
        for node in nodes:
            check_not_abandoned(node, options.owner)
    except StopError as error:
        return str(error)
    return ""


def _headline(survey: _Survey, options: Options) -> str:
    text = f"{counted(len(survey.left), 'node')}, {options.parallel} at a time"
    if survey.held:
        return f"Going on with {options.owner}: {text}, after {len(survey.done)} rolled"
    return f"New roll {options.owner}: {text}"


def _table(survey: _Survey, outlooks: dict[str, str] | None = None) -> str:
    rows = [["ID", "Name", "Now", "Command", *(["Work"] if outlooks else [])]]
    for target in survey.left:
        node, noted = survey.fleet[target.id], survey.held.get(target.id)
        if noted is not None:
            now = f"at step {noted.step}"
        elif node.holds:
            now = f"held by {','.join(one.owner for one in node.holds)}"
        else:
            now = "open" if node.scheduling_eligibility == ELIGIBLE else "closed"
        row = [short_id(node.id, verbose=False), node.name, now]
        row.append(shlex.join(target.arguments))
        row += [outlooks.get(node.id, "not previewed")] if outlooks else []
        rows.append(row)
    return columns(rows)


async def _show_plan(
    session: Session, client: Client, survey: _Survey, options: Options
) -> int:
    """Print what the roll would do, for `-plan`; the exit code says whether it would stop.

    Drains are previewed in batches of `-parallel` nodes. If the allocations of a batch find no
    room, each of its nodes is previewed alone.
    """
    ids = [one.id for one in survey.left if not one.is_external][:PLAN_NODES_MAX]
    labels = {one.id: one.label for one in survey.left}
    outlooks = {one.id: "none" for one in survey.left if one.is_external}
    obstacles = _obstacle(survey, options).splitlines()
    with error_prefix("Error querying what a drain would do"):
        for first in range(0, len(ids), options.parallel):
            batch = ids[first : first + options.parallel]
            together = await client.nodes.preview(batch, options.drain)
            for id_ in batch:
                alone = together
                if not together.fits and len(batch) > 1:
                    alone = await client.nodes.preview([id_], options.drain)
                own = [one for one in alone.allocations if one.node_id == id_]
                outlooks[id_] = _fates_text(Counter(one.fate for one in own))
                if alone.fits and not together.fits:
                    outlooks[id_] += ", with fewer nodes at a time"
                elif not options.ignores_room:
                    obstacles += [f"{labels[id_]}: {line}" for line in lacks(alone)]
                if not options.drain.deadline and any(
                    x.waits_for == "receiver" for x in own
                ):
                    obstacles += [f"{labels[id_]}: {line}" for line in held_back(alone)]
    verdict = "The roll would stop:" if obstacles else "Nothing stands in the way now."
    costs = await _costs(client, survey, options)
    lines = [f"\n{_table(survey, outlooks)}\n", *costs]
    session.console.output("\n".join([*lines, verdict, *obstacles]))
    return EXIT_FAILED if obstacles else EXIT_OK


async def _costs(client: Client, survey: _Survey, options: Options) -> list[str]:
    """Return lines about the jobs that the roll would disrupt, and the data it would leave."""
    ids = [one.id for one in survey.left if not one.is_external]
    if not ids:
        return []
    names = {id_: survey.fleet[id_].name for id_ in ids}
    asking = client.nodes.preview(ids, options.drain, parallel=options.parallel)
    try:
        async with asyncio.timeout(PREVIEW_WAIT_S):
            preview = await asking
    except NodestateError, TimeoutError:
        unknown = "Who would notice is not known: the server gave no preview"
        return [unknown, _DATA_UNKNOWN]
    # A preview cannot treat the nodes that a resumed roll holds as eligible again, so the gaps in
    # service that it predicts would be wrong.
    lines = [] if survey.held else list(gaps(preview))
    lines += data_left(preview.allocations, names)
    lines += hidden_data(preview)
    if not preview.complete:
        lines.append(_DATA_UNKNOWN)
    return lines


def _fates_text(fates: Counter[str]) -> str:
    words = {
        "no_room": "without room",
        "moves": "to move",
        "stops": "to stop",
        "stays": "to stay or finish",
        "unknown": "unknown",
    }
    parts = [f"{fates[fate]} {text}" for fate, text in words.items() if fates[fate]]
    return ", ".join(parts) or "none"


def _way_on(roll: Roll, options: Options) -> str:
    """Return the text for a stopped roll: its progress, its holds, and how to resume or give up."""
    text = f"{roll.done_count} of {counted(roll.total, 'node')} rolled"
    if not roll.held:
        return f"{text}; this run holds none."
    steps = [
        f"{roll.targets[id_].label} ({one.step})" for id_, one in roll.held.items()
    ]
    ids = " ".join(short_id(id_, verbose=False) for id_ in roll.held)
    return (
        f"{text}; {options.owner} holds {', '.join(steps)}.\n"
        "To go on, run the same again: -skip <node> leaves a node out, and another "
        f"command needs -owner {options.owner}.\n"
        f"To give up: nodestate node hold release -owner {options.owner} {ids}"
    )

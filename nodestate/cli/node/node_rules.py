"""`node rule`: apply, list, status, resume, delete, budget, test."""

from collections.abc import Sequence
from typing import Final

from nodestate.cli.flags import Flag, switch
from nodestate.cli.node.rule_files import read_rule
from nodestate.cli.session import Session, command, error_prefix, rfc3339_flag
from nodestate.cli.terminal import columns, counted, pairs, point_in_time, short_id
from nodestate.client import Client
from nodestate.model.node_rule import Action, Budget, NodeRule, Standing
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.wire.node_rules import RuleTrial, TrialSpan

_NAME_FLAG: Final = Flag(
    "name", "<name>", "the rule's name; else the one in the file, or the file's"
)


@command(
    "node rule apply",
    "disk.hcl",
    does="write",
    flags=[
        _NAME_FLAG,
        Flag(
            "check-index",
            "<index>",
            "only if this is its index; 0 only creates",
            kind=int,
        ),
    ],
    error_prefix="Error applying node rule",
)
async def _apply(session: Session, client: Client, path: str) -> None:
    """Create or replace a node rule from a file.

    The file is HCL or JSON; - reads standard input.
    """
    name, sent = read_rule(session, path)
    await client.node_rules.put(name, sent, cas=session.args.check_index)
    session.console.output(f'Applied node rule "{name}"')


def _budget_text(budget: Budget) -> str:
    limits = [counted(budget.nodes, "node")] if budget.nodes else []
    limits += [f"{budget.percent} %"] if budget.percent else []
    per = f" per {budget.per}" if budget.per else ""
    return (", at most ".join(reversed(limits)) or "no limit") + per


@command(
    "node rule list",
    does="read",
    json=True,
    error_prefix="Error listing node rules",
    lists="node rule",
)
async def _list(session: Session, client: Client) -> None:
    """List the node rules."""
    read = await client.node_rules.list().answer()
    if session.wrote_json(read):
        return
    rows = [
        [
            rule.name,
            rule.condition,
            format_duration(rule.for_),
            rule.action,
            _budget_text(rule.budget),
            rule.standing,
            rule.filter,
        ]
        for rule in read.value
    ]
    head = ["Name", "Condition", "For", "Action", "Budget", "Standing", "Filter"]
    session.console.output(columns([head, *rows]) if rows else "No node rules")


def _described(rule: NodeRule) -> list[tuple[str, str]]:
    action, relapses, job = str(rule.action), rule.relapses, rule.dispatch
    if rule.action is Action.DRAIN and rule.drain.deadline > 0:
        action += f", within {format_duration(rule.drain.deadline)}"
    if rule.action is Action.DRAIN and rule.drain.start_first:
        action += ", starting replacements first"
    release = f"{format_duration(rule.recover_after)} after recovery"
    if relapses.count:
        within = format_duration(relapses.within)
        release += f"; by hand after {relapses.count} closings in {within}"
    why = f" ({rule.standing_description})" if rule.standing_description else ""
    named = f"{job.job_id} in {job.namespace}" if job and job.job_id else "<hidden>"
    return [
        ("Name", rule.name),
        *([("Description", rule.description)] if rule.description else []),
        ("Condition", f"{rule.condition}, unhealthy for {format_duration(rule.for_)}"),
        ("Filter", rule.filter),
        ("Action", action),
        ("Dispatch", named if job else ""),
        ("Budget", _budget_text(rule.budget)),
        ("Release", "by hand" if rule.release_by_hand else release),
        ("Standing", rule.standing + why),
    ]


@command(
    "node rule status",
    "disk",
    does="read",
    json=True,
    flags=[switch("verbose", "full ids")],
    error_prefix="Error querying node rule",
)
async def _status(session: Session, client: Client, name: str) -> None:
    """Show a node rule, and what it is doing about each node."""
    read = await client.node_rules.status(name).answer()
    if session.wrote_json(read):
        return
    console, status = session.console, read.value
    counts = (
        f"{status.matching_count} matching, {status.unhealthy_count} unhealthy,"
        f" {status.closed_count} closed"
    )
    console.output(pairs([*_described(status.rule), ("Nodes", counts)]))
    rows = [
        [
            short_id(one.id, verbose=session.args.verbose),
            one.name,
            one.phase,
            point_in_time(one.since.ns),
            one.message,
            "; ".join(filter(None, (one.description, one.dispatched_job_id))),
        ]
        for one in status.nodes
    ]
    if rows:
        head = ["ID", "Name", "Phase", "Condition Since", "Message", "Description"]
        console.output("\n" + columns([head, *rows]))
    if status.is_unreported:
        console.output(
            f'\nNo matching node reports the condition "{status.rule.condition}".'
            " Nor does an agent list a check of that name."
        )
    if status.rule.standing is Standing.SUSPENDED:
        console.output(
            f"\nThe rule closes no node until: nodestate node rule resume {name}"
        )


@command(
    "node rule resume", "disk", does="write", error_prefix="Error resuming node rule"
)
async def _resume(session: Session, client: Client, name: str) -> None:
    """Resume a suspended rule.

    A rule is suspended when most of its nodes are unhealthy.
    """
    await client.node_rules.resume(name)
    session.console.output(f'Node rule "{name}" acts, within its budget')


@command(
    "node rule delete", "disk", does="destroy", error_prefix="Error deleting node rule"
)
async def _delete(session: Session, client: Client, name: str) -> None:
    """Delete a node rule, and release its holds."""
    await client.node_rules.delete(name)
    session.console.output(f'Deleted node rule "{name}"')


@command(
    "node rule budget",
    "-nodes 20 -percent 5",
    does="write",
    json=True,
    flags=[
        Flag("nodes", "<count>", "close at most so many; 0 for no limit", kind=int),
        Flag(
            "percent",
            "<share>",
            "at most this share of the nodes that are alive or held",
            kind=int,
        ),
    ],
    error_prefix="Error setting the budget",
)
async def _budget(session: Session, client: Client) -> None:
    """Show or set how many nodes all rules together may hold.

    A new budget replaces the whole old budget.
    """
    nodes, percent = session.args.nodes, session.args.percent
    budget = Budget(nodes=nodes or 0, percent=percent or 0)
    if nodes is None and percent is None:
        with error_prefix("Error querying the budget"):
            budget = await client.node_rules.budget()
    else:
        await client.node_rules.set_budget(nodes=budget.nodes, percent=budget.percent)
    if not session.wrote_json(budget):
        session.console.output(f"Budget over all rules: {_budget_text(budget)}")


@command(
    "node rule test",
    "-since 7d disk.hcl",
    does="read",
    asks="server",
    json=True,
    flags=[
        _NAME_FLAG,
        Flag("since", "<time>", "from then on: 7d, 14:00; else the whole history"),
        switch("verbose", "full ids"),
    ],
    error_prefix="Error testing node rule",
)
async def _test(session: Session, client: Client, path: str) -> None:
    """Dry-run a rule against the history; nothing is changed."""
    name, sent = read_rule(session, path)
    since = rfc3339_flag(session, "since")
    trial = await client.node_rules.test(name, sent, since=since)
    if session.wrote_json(trial):
        return
    console = session.console
    most = f", at most {trial.most_closed_count} at once" if trial.closing_count else ""
    suspended = f"{point_in_time(trial.suspended_at.ns)}: {trial.suspended_description}"
    console.output(
        pairs(
            [
                ("Rule", name),
                ("Since", point_in_time(trial.since.ns)),
                ("Until", point_in_time(trial.until.ns)),
                ("Matching Nodes", str(trial.matching_count)),
                ("Closings", f"{trial.closing_count}{most}"),
                ("Waits", str(trial.wait_count)),
                ("Suspended", suspended if trial.suspended_at.ns else "never"),
            ]
        )
    )
    for title, spans in (
        ("Would have been closed", trial.closings),
        ("Would have stayed open, although unhealthy", trial.waits),
    ):
        if spans:
            console.output(f"\n{title}\n{_span_table(session, trial, spans)}")
    console.output("\nWhat this trial assumes, or cannot know")
    for text in trial.caveats:
        console.output(f"- {text}")


def _span_table(session: Session, trial: RuleTrial, spans: Sequence[TrialSpan]) -> str:
    rows = [["ID", "Name", "From", "For", "Message", "Description"]]
    for one in spans:
        length_s = round(
            ((one.ended.ns or trial.until.ns) - one.began.ns) / NANOSECONDS
        )
        length = format_duration(length_s * NANOSECONDS)
        rows.append(
            [
                short_id(one.node_id, verbose=session.args.verbose),
                one.node_name,
                point_in_time(one.began.ns),
                length if one.ended.ns else f"{length}, and still",
                one.message,
                one.description,
            ]
        )
    return columns(rows)

"""`job scaling-events` and `scaling policy`: what autoscalers may do, and what they did."""

from collections.abc import Sequence

from nodestate.cli.flags import Flag, switch
from nodestate.cli.lookup import find_job_id
from nodestate.cli.session import MORE_OF_ID, CommandError, Session, command
from nodestate.cli.terminal import columns, pairs, point_in_time, short_id, yes_no
from nodestate.client import Client
from nodestate.model.encoding import encode_json
from nodestate.wire.deployments import ScalingPolicyStub


@command(
    "job scaling-events",
    "-verbose web",
    does="read",
    json=True,
    flags=[switch("verbose", "messages and evaluations too")],
    error_prefix="Error listing scaling events",
)
async def _events(session: Session, client: Client, job: str) -> None:
    """List the changes to a job's counts, the newest first."""
    job_id = await find_job_id(session, client, job)
    status = await client.jobs.scale_status(job_id).answer()
    if session.wrote_json(status):
        return
    events = [
        (name, event)
        for name, group in status.value.task_groups.items()
        for event in group.events or ()
    ]
    rows = [["Task Group", "Count", "PrevCount", "Error", "Message", "Eval ID", "Date"]]
    rows += [
        [
            name,
            "" if event.count is None else str(event.count),
            str(event.previous_count),
            yes_no(event.error),
            event.message,
            event.eval_id or "",
            point_in_time(event.time),
        ]
        for name, event in sorted(
            events, key=lambda one: (-one[1].time, -one[1].create_index)
        )
    ]
    without = [] if session.args.verbose else ["Error", "Message", "Eval ID"]
    table = columns(rows, without=without)
    session.console.output(table if events else "No events found")


@command(
    "scaling policy list",
    "-job web",
    does="read",
    template=True,
    flags=[
        Flag("job", "<id>", "only those of this job", default=""),
        Flag("type", "<type>", "only those of this type", default=""),
        switch("verbose", "full ids"),
    ],
    error_prefix="Error listing scaling policies",
)
async def _list(session: Session, client: Client) -> None:
    """List the scaling policies of all jobs."""
    args = session.args
    listed = await client.scaling_policies.list(job=args.job, type=args.type).answer()
    if not session.wrote_json(listed):
        found = listed.value
        session.console.output(_table(session, found) if found else "No policies found")


@command(
    "scaling policy info",
    "7c1e40a2",
    does="read",
    template=True,
    flags=[switch("verbose", "full ids")],
    error_prefix="Error retrieving scaling policy",
)
async def _info(session: Session, client: Client, policy: str) -> None:
    """Show a scaling policy, by its id or an id prefix."""
    listed = await client.scaling_policies.list()
    found = [one for one in listed if one.id.startswith(policy.lower())]
    if not found:
        raise CommandError(
            f'No scaling policies with prefix or id "{policy}" found',
            hint="'nodestate scaling policy list' lists them",
        )
    if len(found) > 1:
        raise CommandError(
            f"Prefix matched multiple scaling policies\n\n{_table(session, found)}",
            hint=MORE_OF_ID,
        )
    read = await client.scaling_policies.read(found[0].id).answer()
    if session.wrote_json(read):
        return
    shown = read.value
    rows = [
        ("ID", short_id(shown.id, verbose=session.args.verbose)),
        ("Enabled", yes_no(shown.enabled)),
        ("Type", shown.type),
        ("Target", _target_text(shown.target)),
        ("Min", str(shown.min)),
        ("Max", str(shown.max)),
    ]
    session.console.output(pairs(rows))
    if shown.policy:
        session.console.heading("Policy:")
        session.console.output(encode_json(shown.policy).decode())


def _table(session: Session, policies: Sequence[ScalingPolicyStub]) -> str:
    rows = sorted(
        [
            short_id(one.id, verbose=session.args.verbose),
            yes_no(one.enabled),
            one.type,
            _target_text(one.target),
        ]
        for one in policies
    )
    return columns([["ID", "Enabled", "Type", "Target"], *rows])


def _target_text(target: dict[str, str] | None) -> str:
    known = target or {}
    keys = ("Namespace", "Job", "Group")
    return ",".join(f"{key}:{known[key]}" for key in keys if key in known)

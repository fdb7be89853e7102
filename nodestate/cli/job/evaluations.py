"""`eval delete`: clear a backlog of evaluations while the scheduler is paused."""

from typing import Annotated

from nodestate.cli.flags import Flag, switch
from nodestate.cli.lookup import confirm
from nodestate.cli.session import Session, command
from nodestate.cli.terminal import counted
from nodestate.client import Client


@command(
    "eval delete",
    "-filter 'JobID == \"web\"'",
    does="destroy",
    flags=[
        Flag(
            "filter",
            "<expression>",
            "all that match, in the given namespace or else in all",
            default="",
        ),
        switch("yes", "do not ask for confirmation"),
    ],
    error_prefix="Error deleting evaluations",
)
async def _delete(
    session: Session, client: Client, *ids: Annotated[str, "[<evaluation>]"]
) -> None:
    """Delete one evaluation by its full id, or many evaluations.

    The evaluation broker must be paused: see 'operator scheduler set-config'.
    """
    args = session.args
    if len(ids) + bool(args.filter) != 1:
        raise session.refuse("This command takes either one <evaluation> or -filter")
    if args.filter and not args.yes:
        is_named = client.namespace and not session.is_in_all_namespaces
        where = f'namespace "{client.namespace}"' if is_named else "all namespaces"
        doing = f"delete the evaluations that match, in {where}"
        confirm(session, doing, "Cancelling eval delete")
    deleted = await client.evaluations.delete(*ids, filter=args.filter)
    session.console.output(f"Deleted {counted(deleted.count, 'evaluation')}")

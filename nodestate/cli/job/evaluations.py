"""`eval delete`: clear a backlog of evaluations while the scheduler is paused."""

from nodestate.cli.lookup import agreement
from nodestate.cli.session import EXIT_OK, Flags, Session, command
from nodestate.cli.terminal import counted


def _declare(flags: Flags) -> None:
    flags.value(
        "filter", "<expression>", "all that match, in any namespace", default=""
    )
    flags.switch("yes", "do not ask for confirmation")


@command(
    "eval delete",
    "Delete an evaluation by its full id, or many; the broker must be paused.",
    "nodestate eval delete -filter 'JobID == \"web\"'",
    arguments="[<evaluation>]",
    flags=_declare,
)
async def _delete(session: Session) -> int:
    args = session.args
    if len(args.arguments) + bool(args.filter) != 1:
        raise session.refuse("This command takes either one <evaluation> or -filter")
    if args.filter and not args.yes:
        doing = "delete the evaluations that match, in all namespaces"
        if (code := agreement(session, doing, "Cancelling eval delete")) is not None:
            return code
    deleted = await session.asked(
        "Error deleting evaluations",
        lambda client: client.evaluations.delete(*args.arguments, filter=args.filter),
    )
    session.console.output(f"Deleted {counted(deleted.count, 'evaluation')}")
    return EXIT_OK

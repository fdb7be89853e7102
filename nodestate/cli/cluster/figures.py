"""`server info` and `operator metrics`: the figures of the one server that is asked."""

from nodestate.cli.session import Flags, Session, as_json, command
from nodestate.cli.terminal import pairs


@command(
    "server info",
    "Show the figures that a server gives of itself, as Nomad's agent-info does.",
    "nodestate server info",
    shows_json=True,
)
async def _info(session: Session) -> None:
    read = await session.asked(
        "Error querying agent info", lambda client: client.status.agent().answer()
    )
    if session.wrote_json(read):
        return
    for name, figures in sorted(read.value.get("stats", {}).items()):
        session.console.output(name)
        for line in pairs(
            (key, str(figures[key])) for key in sorted(figures)
        ).splitlines():
            session.console.output(f"  {line}")


def _declare_metrics(flags: Flags) -> None:
    flags.choice("format", ("json", "prometheus"), "the form; by default JSON")
    flags.switch("pretty", "indent the JSON")
    flags.switch("json", "the same")


@command(
    "operator metrics",
    "Write a server's metrics.",
    "nodestate operator metrics -format prometheus",
    flags=_declare_metrics,
)
async def _metrics(session: Session) -> None:
    args, doing = session.args, "Error getting metrics"
    if args.format == "prometheus":
        text = await session.asked(doing, lambda client: client.status.metrics_text())
    else:
        read = await session.asked(
            doing, lambda client: client.status.metrics().answer()
        )
        text = as_json(read.body) if args.pretty or args.json else read.body.decode()
    session.console.output(text.rstrip("\n"))

"""`server info` and `operator metrics`: print the statistics and metrics of a single server."""

from nodestate.cli.flags import one_of, switch
from nodestate.cli.session import Session, as_json, command
from nodestate.client import Client


@command(
    "server info", does="read", template=True, error_prefix="Error querying agent info"
)
async def _info(session: Session, client: Client) -> None:
    """Show a server's statistics, as Nomad's agent-info does."""
    read = await client.status.agent().answer()
    if session.wrote_json(read):
        return
    for name, figures in sorted(read.value.get("stats", {}).items()):
        session.console.output(name)
        for key in sorted(figures):
            session.console.output(f"  {key} = {figures[key]}")


@command(
    "operator metrics",
    "-format prometheus",
    does="read",
    asks="server",
    template=True,
    flags=[
        one_of("format", ("json", "prometheus"), "the form; by default JSON"),
        switch("pretty", "indent the JSON"),
        switch("json", "the same as -pretty"),
    ],
    error_prefix="Error getting metrics",
)
async def _metrics(session: Session, client: Client) -> None:
    """Print a server's metrics."""
    args = session.args
    if session.has_template:
        session.wrote_json(await client.status.metrics().answer())
        return
    if args.format == "prometheus":
        text = await client.status.metrics_text()
    else:
        read = await client.status.metrics().answer()
        text = as_json(read.body) if args.pretty or args.json else read.body.decode()
    session.console.output(text.rstrip("\n"))

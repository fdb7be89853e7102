"""`ui`: open the web page."""

import webbrowser

from nodestate.cli.session import Flags, Session, command


def _declare(flags: Flags) -> None:
    flags.switch("show-url", "only print the address")


@command(
    "ui", "Open the web page in a browser.", "nodestate ui -show-url", flags=_declare
)
def _open_page(session: Session) -> None:
    address = session.client().addresses[0]
    session.console.output(f"URL for web UI: {address}/ui/")
    if session.console.is_live and not session.args.show_url:
        webbrowser.open(f"{address}/ui/")

"""`python -m cluster.inside agent …`: runs a server with the lab's clock, disk and network."""

import os
import sys
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from unittest.mock import patch

from cluster.inside.applying import ApplyDelay
from cluster.inside.orders import APPLY_ORDER, FLAW_VARIABLE, ORDERS_VARIABLE, OrderFile
from cluster.inside.power_loss import Shadow
from cluster.inside.stand_ins import LabCalls, LabClock, LabNetwork, LabPath
from nodestate.config.sources import load_config
from nodestate.history.file import HistoryFile
from nodestate.raft.core import Engine
from nodestate.server import server
from nodestate.storage import directory, disk
from nodestate.system import portable


def run() -> int:
    """Run a server with the lab's parts; the last argument is its configuration file."""
    config_path = Path(sys.argv[-1])
    config = load_config(config_path, os.environ, {})
    path = Path(os.environ[ORDERS_VARIABLE])
    orders = OrderFile(path)
    LabPath.calls = calls = LabCalls(orders, Shadow(path.with_suffix(".shadow")))
    delay = ApplyDelay(
        Engine._apply_committed,  # noqa: SLF001  the lab is inside
        lambda: orders.read().apply_delay_ms,
        lambda: orders.note_effect(APPLY_ORDER),
    )
    parts = server.Parts(
        clock=LabClock(orders),
        make_history_file=lambda folder: HistoryFile(LabPath(folder)),
        make_network=LabNetwork,
    )
    with (
        patch.object(Engine, "_apply_committed", lambda engine: delay.apply(engine)),  # noqa: PLW0108  only a function gets `self`
        _broken_on_purpose(os.environ.get(FLAW_VARIABLE, "")),
        patch.object(directory, "os", calls),
        patch.object(disk, "os", calls),
        patch.object(portable, "os", calls),
    ):
        return server.run(config, settings=config_path, parts=parts)


def _broken_on_purpose(flaw: str) -> AbstractContextManager[None]:
    """Return a context that plants the bug named `flaw` (see `cluster.flaws`), if one is named."""
    if not flaw:
        return nullcontext()
    # Imported late: it loads the whole simulation, which other servers do not need.
    from cluster.flaws import broken  # noqa: PLC0415  above

    return broken(flaw)


if __name__ == "__main__":
    sys.exit(run())

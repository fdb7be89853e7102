"""A server process that a test can give faults of links, disk and clock."""

from collections.abc import Mapping

from nodestate.config.settings import SWITCHES_VARIABLE
from nodestate.local.processes import ServerFiles, ServerProcess
from nodestate.local.switches import Switches


class SwitchedProcess(ServerProcess):
    """A server process that runs behind a proxy, and obeys the fault `switches` that a test sets.

    The server listens for HTTP at `back`. The HTTP address in its `files` is that of its proxy.
    """

    def __init__(
        self, files: ServerFiles, back: str, environment: Mapping[str, str]
    ) -> None:
        path = files.config_path.with_suffix(".switches")
        own = {"NODESTATE_HTTP": back, SWITCHES_VARIABLE: str(path)}
        super().__init__(files, {**environment, **own})
        self.back = back
        self.switches = Switches(path)

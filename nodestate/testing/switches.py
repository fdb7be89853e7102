"""A server process whose switches a test can set."""

from collections.abc import Mapping

from nodestate.local.processes import ServerFiles, ServerProcess
from nodestate.local.switches import SWITCHES_VARIABLE, Switches


class SwitchedProcess(ServerProcess):
    """Listens for HTTP at `back`; the address in its files is its proxy's."""

    def __init__(
        self, files: ServerFiles, back: str, environment: Mapping[str, str]
    ) -> None:
        path = files.config_path.with_suffix(".switches")
        own = {"NODESTATE_HTTP": back, SWITCHES_VARIABLE: str(path)}
        super().__init__(files, {**environment, **own})
        self.back = back
        self.switches = Switches(path)

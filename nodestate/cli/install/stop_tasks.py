"""`node stop-tasks`: stop what an agent with `-keep-tasks` has left running."""

import math
import os
import sys
from pathlib import Path

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.docker.engine import host_of
from nodestate.agents.host.facts import DockerSpec, HostSpec
from nodestate.agents.host.local import local_machine
from nodestate.agents.host.names.forwarding import dismiss_stand_ins
from nodestate.agents.host.service import HostAgent
from nodestate.agents.links import HttpLink
from nodestate.cli.flags import Flag
from nodestate.cli.install.node import CONFIG
from nodestate.cli.session import DECLARED, CommandError, Session, command
from nodestate.client import DEFAULT_ADDRESS, Client
from nodestate.model.text import parse_duration_ns
from nodestate.system.logs import configure_logging


@command(
    "node stop-tasks",
    does="destroy",
    asks="nobody",
    error_prefix="Error stopping tasks",
    flags=[Flag("data-dir", "<dir>", "the agent's; else that of the installed node")],
)
async def _stop_tasks(session: Session) -> None:
    """Stop the tasks that this machine's agent has left running."""
    words = [f"-config={CONFIG}"] if os.access(CONFIG, os.R_OK) else []
    installed = DECLARED["node agent"].parser().parse(words)
    if not (name := session.args.data_dir or installed.data_dir):
        raise session.refuse(f"-data-dir is required: {CONFIG} cannot be read")
    if not os.access(Path(name, "agent.lock"), os.R_OK):
        raise CommandError(
            f"{name} is not an agent's data directory, or you may not read it"
        )
    limit = installed.max_kill_timeout
    spec = HostSpec(
        docker=DockerSpec(host=host_of(session.environment), infra_image=""),
        kill_timeout_s_max=parse_duration_ns(limit) / 1e9 if limit else math.inf,
    )
    configure_logging("info", "auto", sys.stderr)
    with open_directory(Path(name), session.ids, keeps_tasks=True) as directory:
        machine = local_machine(spec, directory, session.clock)
        unused = HttpLink(Client(DEFAULT_ADDRESS))
        agent = HostAgent([unused], machine, clock=session.clock, ids=session.ids)
        if not await agent.stop_tasks():
            raise CommandError("Some tasks may still run: see the log above")
        dismiss_stand_ins(directory.path)
    session.console.output("No task of this node runs.")

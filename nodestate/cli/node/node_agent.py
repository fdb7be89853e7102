"""`node agent`: make this machine a node."""

import asyncio
import math
import signal
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import structlog

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.local import local_machine
from nodestate.agents.host.service import HostAgent
from nodestate.agents.host.templates.reads import AGENT_CONNECTIONS_MAX
from nodestate.agents.host.threads import READERS
from nodestate.agents.links import HttpLink
from nodestate.cli.flags import Flag, duration, key_values, switch
from nodestate.cli.node.check_flags import CHECK_FLAGS, read_checks
from nodestate.cli.node.device_flags import DEVICE_FLAG, read_devices
from nodestate.cli.node.docker_flags import DOCKER_FLAGS, read_docker, read_host_volumes
from nodestate.cli.node.flag_file import FLAG_FILE
from nodestate.cli.node.joining import read_join_token, renewed_secret, trusting
from nodestate.cli.node.network_flags import (
    NETWORK_FLAGS,
    check_ports,
    read_host_networks,
    read_listener,
)
from nodestate.cli.node.own_node import announce
from nodestate.cli.node.simulate_agents import client_for_each_server
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.errors import ConfigError
from nodestate.model.holds import REBOOT_WAIT_S
from nodestate.model.namespace import NAMESPACE_PATTERN
from nodestate.model.text import parse_duration_ns
from nodestate.system import systemd
from nodestate.system.logs import configure_logging
from nodestate.wire.join_tokens import JoinText
lazy from nodestate.agents.host.names import consul_api
lazy from nodestate.agents.host.names.dns import NameServer


@command(
    "node agent",
    "-data-dir /var/lib/nodestate-node -raw-exec",
    does="write",
    asks="server",
    flags=[
        FLAG_FILE,
        Flag("data-dir", "<dir>", "where its identity and its tasks' files are kept"),
        switch("raw-exec", "run raw_exec tasks: jobs can then run any command here"),
        switch("keep-tasks", "leave tasks running when it ends, for the next agent"),
        duration("drain-on-shutdown", "drain this long at most before tasks stop"),
        switch("start-first", "with -drain-on-shutdown: start replacements first"),
        duration(
            "reboot-wait",
            "how long work that has stayed waits for the node to return",
            default=f"{REBOOT_WAIT_S // 60}m",
        ),
        Flag(
            "task-user", "<name>", "user of raw_exec tasks that name none", default=""
        ),
        Flag("allow-user", "<name>", "another user that tasks may name", kind=list),
        switch("task-cgroups", "limit each raw_exec task's memory, and weigh its CPU"),
        *DOCKER_FLAGS,
        Flag("join", "<token>", "join token; else NODESTATE_JOIN_TOKEN"),
        Flag("join-file", "<file>|-", "file that holds the join token"),
        switch("only-given-servers", "learn no servers besides those of -address"),
        Flag("name", "<name>", "the node's name; else the host name", default=""),
        Flag("datacenter", "<name>", "its datacenter", default="dc1"),
        Flag("class", "<name>", "its class", default="", may_be_empty=True),
        Flag("node-pool", "<name>", "its pool", default=""),
        key_values("meta", "its metadata"),
        Flag(
            "network-interface",
            "<name>",
            "interface for tasks' addresses; else that of the default route",
            default="",
        ),
        *NETWORK_FLAGS,
        Flag(
            "dns",
            "<address>",
            "answer DNS for NAME.service.consul",
            default="",
            may_be_empty=True,
        ),
        Flag(
            "consul-api",
            "<address>",
            "answer Consul's reads of services",
            default="",
            may_be_empty=True,
        ),
        Flag(
            "service-namespace",
            "<name>",
            "namespace that both show; else default",
            kind=list,
        ),
        duration(
            "max-kill-timeout",
            "the longest kill_timeout that a task gets; else any, but 30s when the agent ends",
        ),
        Flag("cpu", "<MHz>", "CPU to offer; else all", default=0, kind=int),
        Flag("memory", "<MiB>", "memory to offer; else all", default=0, kind=int),
        Flag(
            "max-allocs",
            "<n>",
            "most allocations at once, also those that are stopping",
            default=0,
            kind=int,
        ),
        switch("start-ineligible", "a new node gets no work until it is made eligible"),
        *CHECK_FLAGS,
        DEVICE_FLAG,
    ],
)
async def _node_agent(session: Session) -> None:
    """Make this machine a node, and run its tasks."""
    systemd.starting()
    args = session.args
    spec = read_spec(session)
    checks = read_checks(session)
    token = read_join_token(session)
    given = client_for_each_server(session)  # a bad address must leave no directory
    configure_logging("info", "auto", sys.stderr)
    log = structlog.get_logger()
    systemd.on_reload(lambda: log.info("SIGHUP ignored; new flags need a restart"))
    told_to_stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, told_to_stop.set)
    with (
        error_prefix("Error running the agent"),
        open_directory(
            Path(args.data_dir), session.ids, keeps_tasks=args.keep_tasks
        ) as directory,
    ):
        trusted = asyncio.create_task(trusting(session, token, directory.path))
        stopped = asyncio.create_task(told_to_stop.wait())
        await asyncio.wait([trusted, stopped], return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if trusted.cancel():  # it was still waiting for a server
            await asyncio.wait([trusted])
            return
        async with AsyncExitStack() as opened:
            links = _Links(trusted.result(), token, opened)
            machine = local_machine(spec, directory, session.clock)
            agent = HostAgent(
                [await links.to(one.addresses[0]) for one in given],
                machine,
                clock=session.clock,
                ids=session.ids,
                checks=checks,
                connect=links.to,
                learns_servers=not args.only_given_servers,
            )
            if spec.dns_address:
                names = NameServer(agent.catalog, directory, session.clock, session.ids)
                if spec.consul_api_address:
                    host, port = read_listener(session, "consul-api")
                    names.consul_api = host, port, spec.datacenter
                serving = names.serving(*read_listener(session, "dns"), machine.drivers)
                await opened.enter_async_context(serving)
            if spec.consul_api_address:
                api = consul_api.ConsulApi(
                    agent.catalog, spec.datacenter, session.clock
                )
                listening = api.listening(*read_listener(session, "consul-api"))
                await opened.enter_async_context(listening)
            await announce(trusted.result(), directory.node_id, agent.links, opened)
            leave = agent.is_leaving.set  # `node uninstall` sends SIGUSR2
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, leave)
            # A module that is imported later must not write a .pyc file: the disk may be frozen.
            sys.dont_write_bytecode = True
            await agent.run(told_to_stop)


def read_spec(session: Session) -> HostSpec:
    """Check the flags, and return the node's settings.

    This must have no side effects, because `node install` calls it too.
    """
    args = session.args
    if not args.data_dir:
        raise session.refuse("-data-dir is required: it keeps the node's identity")
    if min(args.cpu, args.memory, args.max_allocs) < 0:
        raise session.refuse("-max-allocs, -cpu and -memory must not be negative")
    check_ports(session)
    for name in args.service_namespace or ():
        if not NAMESPACE_PATTERN.fullmatch(name):
            raise session.refuse(
                f'-service-namespace takes the name of one namespace, not "{name}"'
            )
    drain_deadline_s = _seconds(session, "drain-on-shutdown", may_be_0=True)
    if args.start_first and not drain_deadline_s:
        raise session.refuse("-start-first needs -drain-on-shutdown")
    return HostSpec(
        name=args.name,
        datacenter=args.datacenter,
        node_class=vars(args)["class"],
        node_pool=args.node_pool,
        meta=dict(args.meta),
        interface=args.network_interface,
        host_networks=read_host_networks(session),
        reserved_ports=args.reserved_ports,
        dynamic_port_min=args.min_dynamic_port,
        dynamic_port_max=args.max_dynamic_port,
        kill_timeout_s_max=_seconds(session, "max-kill-timeout")
        if session.args.max_kill_timeout is not None
        else math.inf,
        drain_deadline_s=drain_deadline_s,
        drain_starts_first=args.start_first,
        reboot_wait_s=_seconds(session, "reboot-wait", may_be_0=True),
        cpu_mhz=args.cpu,
        memory_mb=args.memory,
        allocations_max=args.max_allocs,
        starts_ineligible=args.start_ineligible,
        has_raw_exec=args.raw_exec,
        task_user=args.task_user,
        allowed_users=tuple(args.allow_user or ()),
        has_task_cgroups=args.task_cgroups,
        dns_address=args.dns,
        consul_api_address=args.consul_api,
        service_namespaces=tuple(args.service_namespace or ()),
        docker=read_docker(session),
        host_volumes=read_host_volumes(session),
        devices=read_devices(session),
    )


class _Links:
    """Opens the agent's HTTP links to servers on demand, and keeps them until the agent ends."""

    def __init__(
        self, session: Session, token: JoinText | None, opened: AsyncExitStack
    ) -> None:
        self._session = session
        self._join_secret = renewed_secret(session, token)
        self._first_secret = "" if token is None else token.secret.reveal()
        self._opened = opened
        self._links: dict[tuple[str, str], HttpLink] = {}

    async def to(self, address: str, cluster_id: str = "") -> HttpLink:
        """Return the link for this address and cluster id, and open it on first use.

        Raises `ConfigError` for a bad address, or if a file for TLS cannot be read.
        """
        if (address, cluster_id) not in self._links:
            try:
                session = self._session.with_args(address=address)
                # Create the client on a thread: it reads the CA, which may be on the data
                # directory's disk.
                client = await READERS.run(session.client, cluster_id)
            except CommandError as error:
                raise ConfigError(str(error)) from error
            client.allow_connections(AGENT_CONNECTIONS_MAX)
            await self._opened.enter_async_context(client)
            self._links[address, cluster_id] = HttpLink(
                client, self._join_secret, first_secret=self._first_secret
            )
        return self._links[address, cluster_id]


def _seconds(session: Session, flag: str, *, may_be_0: bool = False) -> float:
    text = vars(session.args)[flag.replace("-", "_")] or "0"
    with suppress(ValueError):
        if (ns := parse_duration_ns(text)) > 0 or (may_be_0 and ns == 0):
            return ns / 1e9
    raise session.refuse(f'-{flag} takes a duration above 0, such as 2m, not "{text}"')

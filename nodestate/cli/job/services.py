"""`service`: list, info, delete."""

from typing import Final

from nodestate.cli.flags import Flag, switch
from nodestate.cli.lookup import enter_namespace
from nodestate.cli.session import Session, command
from nodestate.cli.terminal import columns, pairs, shell_quoted, short_id
from nodestate.client import Client
from nodestate.model.service import ServiceInstance
from nodestate.model.text import host_and_port

_NONE: Final = "No service registrations found"


def _tags(tags: tuple[str, ...]) -> str:
    return f"[{','.join(tags)}]"


@command(
    "service list",
    does="read",
    template=True,
    error_prefix="Error listing service registrations",
)
async def _list(session: Session, client: Client) -> None:
    """List the registered services and their tags."""
    read = await client.services.list().answer()
    if session.wrote_json(read):
        return
    rows = [["Service Name", "Namespace", "Tags"]] + [
        [service.service_name, one.namespace, _tags(service.tags)]
        for one in read.value
        for service in one.services
    ]
    without = [] if session.is_in_all_namespaces else ["Namespace"]
    session.console.output(columns(rows, without=without) if read.value else _NONE)


async def _enter_namespace(client: Client, name: str) -> None:
    if client.namespace == "*":
        having = [
            one.namespace
            for one in await client.services.list()
            if any(service.service_name == name for service in one.services)
        ]
        enter_namespace(client, having, f'Service "{name}"')


@command(
    "service info",
    "web",
    does="read",
    template=True,
    flags=[
        switch("verbose", "show each instance in full, with its id"),
        switch("healthy", "only the instances that get requests"),
        Flag("filter", "<expression>", "only instances that match"),
        Flag("per-page", "<n>", "list at most so many instances", kind=int),
        Flag(
            "page-token", "<token>", "continue after an earlier page", may_be_empty=True
        ),
    ],
    error_prefix="Error listing service registrations",
)
async def _info(session: Session, client: Client, service: str) -> None:
    """Show the instances of a service, with their health."""
    args = session.args
    await _enter_namespace(client, service)
    read = await client.services.read(
        service,
        filter=args.filter or "",
        per_page=args.per_page or 0,
        next_token=args.page_token or "",
        healthy=bool(args.healthy),
    ).answer()
    if session.wrote_json(read):
        return
    instances = sorted(read.value, key=lambda one: one.job_id)
    if not instances:
        session.console.output(_NONE)
    elif args.verbose:
        session.console.output("\n\n".join(map(_in_full, instances)))
    else:
        titles = ["Job ID", "Address", "Tags", "Node ID", "Alloc ID", "Health"]
        rows = [titles, *map(_row, instances)]
        without = [] if any(one.health for one in instances) else ["Health"]
        session.console.output(columns(rows, without=without))
    if read.next_token:
        session.console.output(
            "\nResults have been paginated. To get the next page, add: "
            f"-page-token {shell_quoted(read.next_token)}"
        )


def _address(one: ServiceInstance) -> str:
    return host_and_port(one.address, one.port) if one.port else one.address


def _row(one: ServiceInstance) -> list[str]:
    ids = (short_id(id_, verbose=False) for id_ in (one.node_id, one.alloc_id))
    return [one.job_id, _address(one), _tags(one.tags), *ids, one.health or "unknown"]


def _in_full(one: ServiceInstance) -> str:
    return pairs(
        [
            ("ID", one.id),
            ("Service Name", one.service_name),
            ("Namespace", one.namespace),
            ("Job ID", one.job_id),
            ("Alloc ID", one.alloc_id),
            ("Node ID", one.node_id),
            ("Datacenter", one.datacenter),
            ("Address", _address(one)),
            ("Tags", _tags(one.tags)),
            *([("Health", one.health)] if one.health else []),
        ]
    )


@command(
    "service delete",
    "web _nomad-task-017adef7-aa72-4dad-6e31-1e87355a8856-app-web-http",
    does="destroy",
    error_prefix="Error deleting service registration",
)
async def _delete(session: Session, client: Client, service: str, id_: str) -> None:
    """Delete one instance of a service.

    `service info -verbose` shows the instance's id.
    """
    await _enter_namespace(client, service)
    await client.services.delete(service, id_)
    session.console.output("Successfully deleted service registration")

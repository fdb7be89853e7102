"""Resolve a typed id prefix or name to one node, job or other record.

A read takes any prefix that only one record has. A write acts only on what was named in full: a
whole name, or at least eight digits of an id. Otherwise a script that stops `web` twice would stop
`web-prod`, and a mistyped `db1` would purge the node whose id begins so.

Under `-namespace '*'`, finding a record moves the client into the record's namespace, so
that the rest of the command is about that record.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.cli.flags import switch
from nodestate.cli.session import (
    MORE_OF_ID,
    NAME_NAMESPACE,
    CommandError,
    DeclinedError,
    Session,
    error_prefix,
)
from nodestate.cli.terminal import (
    SHORT_ID,
    columns,
    point_in_time,
    short_id,
    yes_no,
)
from nodestate.client import Client, Read
from nodestate.errors import ResponseError
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.node import Node, NodeStatus
from nodestate.model.node_id import KEY_LENGTH, typed_digits
from nodestate.model.text import quoted
from nodestate.wire.nodes import NodeStub
from nodestate.wire.work import Allocation, JobStub

PREFIX_LENGTH_MIN: Final = 2
_TOO_SHORT: Final = "Identifier must contain at least two characters."


def is_guess(prefix: str) -> bool:
    """Say whether the start of an id is too short to name a record for a write."""
    return len(prefix.replace("-", "")) < SHORT_ID


def guess_text(noun: str, text: str, id_: str) -> str:
    """Return the error for a write that got only the start of the id of this record."""
    return (
        f'{quoted(text)} only begins the id of {noun} "{id_}": '
        f"a change takes at least {SHORT_ID} digits"
    )


# Namespaces


def enter_namespace(client: Client, namespaces: Iterable[str], what: str) -> None:
    """Set the client's namespace to the only one in `namespaces`, where `what` was found.

    The default namespace is used if `namespaces` is empty. Several are a `CommandError`.
    """
    first, *others = sorted(set(namespaces)) or [DEFAULT_NAMESPACE]
    if others:
        raise CommandError(
            f"{what} is in several namespaces: {', '.join([first, *others])}",
            hint=NAME_NAMESPACE,
        )
    client.namespace = first


async def enter_job_namespace(client: Client, job_id: str) -> None:
    if client.namespace == "*":
        listed = await client.jobs.list(prefix=job_id)
        having = [one.namespace for one in listed if one.id == job_id]
        enter_namespace(client, having, f'Job "{job_id}"')


async def enter_variable_namespace(client: Client, path: str) -> None:
    if client.namespace == "*":
        path = path.strip("/")
        listed = await client.variables.list(prefix=path)
        having = [one.namespace for one in listed if one.path == path]
        enter_namespace(client, having, f'Variable "{path}"')


# Nodes


async def own_node_ids(session: Session, client: Client) -> list[str]:
    """Return the ids of this machine's nodes.

    If `args.may_ask_agent` is set and the client's address belongs to a Nomad agent in client mode,
    the result is that agent's node. Otherwise the result is the ids that `own_node.use_cards` has
    stored in `session.args`.
    """
    ids, about_client = session.args.own_node_ids, None
    if session.args.may_ask_agent:
        excused = [ResponseError] if ids else []  # the token may lack agent:read
        with error_prefix("Error querying agent info"), suppress(*excused):
            about_client = (await client.status.agent()).get("stats", {}).get("client")
    if about_client is None:
        return list(ids)
    if "node_id" not in about_client:
        raise CommandError("Failed to determine node ID")
    return [str(about_client["node_id"])]


async def own_node_id(session: Session, client: Client) -> str:
    """Return the node that `-self` means."""
    ids = await own_node_ids(session, client)
    if len(ids) > 1:
        raise CommandError("Several agents run on this machine: -data-dir chooses one")
    if not ids:
        hint = "-data-dir finds an agent that is stopped, or another user's"
        raise CommandError("Nomad not running in client mode", hint=hint)
    return ids[0]


class NoNodeError(CommandError):
    """No node has the name or the id that was typed."""


async def find_node(
    session: Session,
    client: Client,
    text: str,
    *,
    verbose: bool = True,
    described_as: str = "prefix or id",
    prefers_living: bool = True,
    may_guess: bool = False,
) -> Read[Node]:
    """Find one node by its full id, or else by its exact name, or else by a prefix of its id.

    A write passes `may_guess` only if it will show the node and ask, or will change nothing.
    """
    matched = "Name"
    stubs = await nodes_called(client, text, prefers_living=prefers_living)
    if not stubs:
        if len(text) < PREFIX_LENGTH_MIN:
            raise NoNodeError(_TOO_SHORT)
        matched = "Prefix"
        stubs = await nodes_with_prefix(client, text)
        if stubs and is_guess(text) and not (session.only_reads or may_guess):
            raise NoNodeError(
                f"No node is named {quoted(text)}",
                hint=f"a change takes a node's name, or at least {SHORT_ID} digits of its id",
            )
    if not stubs:
        raise NoNodeError(
            f"No node(s) with {described_as} {quoted(text)} found",
            hint="'nodestate node status' lists them",
        )
    if len(stubs) > 1:
        table = stub_table(newest_first(stubs), verbose=verbose)
        if matched == "Name":
            hint = "give the id of one node in place of the name"
        else:
            hint = "give more of the id" if verbose else MORE_OF_ID
        raise CommandError(f"{matched} matched multiple nodes\n\n{table}", hint=hint)
    return await client.nodes.read(stubs[0].id).answer()


async def nodes_called(
    client: Client, text: str, *, prefers_living: bool = True
) -> list[NodeStub]:
    """Return the node with this full id, or else the nodes with this name.

    A reinstalled machine leaves its old node behind: an ordinary node of the same name that is
    down. With `prefers_living`, such nodes are left out if exactly one other node has the name, and
    is not down. An external node that is down never counts as left behind.
    """
    is_full_id = len(typed_digits(text) or "") == KEY_LENGTH
    if is_full_id and (found := await nodes_with_prefix(client, text)):
        return found
    quoted = msgspec.json.encode(text).decode()
    named = await client.nodes.list(filter=f"Name == {quoted}")
    current = [one for one in named if one.external or one.status != NodeStatus.DOWN]
    if prefers_living and len(current) == 1 and current[0].status != NodeStatus.DOWN:
        return current
    return named


async def nodes_with_prefix(client: Client, text: str) -> list[NodeStub]:
    if len(text) < PREFIX_LENGTH_MIN or not typed_digits(text):
        return []
    return with_prefix(await client.nodes.list(prefix=searchable(text)), text)


def searchable(text: str) -> str:
    """Drop an odd last digit: servers match id prefixes by whole bytes."""
    digits = len(text) - text.count("-")
    return text[:-1] if digits % 2 else text


def with_prefix[T: (NodeStub, Allocation, Evaluation, Deployment)](
    listed: Sequence[T], text: str
) -> list[T]:
    """Return the records whose id has the whole prefix, even the digit that `searchable` dropped.

    Letter case is ignored, since a node's id keeps the case in which it was registered.
    """
    digits = typed_digits(text) or ""
    return [one for one in listed if one.id.replace("-", "").lower().startswith(digits)]


def newest_first(stubs: Sequence[NodeStub]) -> list[NodeStub]:
    """Order nodes as Nomad's client does."""
    return sorted(stubs, key=lambda stub: stub.create_index, reverse=True)


def stub_table(stubs: Sequence[NodeStub], *, verbose: bool) -> str:
    """Return the short table of nodes."""
    rows = [["ID", "DC", "Name", "Class", "Drain", "Eligibility", "Status"]]
    rows += [
        [
            short_id(stub.id, verbose=verbose),
            stub.datacenter,
            stub.name,
            stub.node_class,
            yes_no(stub.drain),
            stub.scheduling_eligibility,
            stub.status,
        ]
        for stub in stubs
    ]
    return columns(rows)


def confirm(
    session: Session, doing: str, cancelled: str, unanswered: CommandError | None = None
) -> None:
    """Ask the user to confirm, and raise `DeclinedError` unless the answer is exactly `y`."""
    answer = session.ask(f"Are you sure you want to {doing}? [y/N]", unanswered)
    if answer == "y":
        return
    text = "For confirmation, an exact 'y' is required."
    if not answer or answer[0] in "nN":
        text = cancelled
    elif answer[0] not in "yY" or len(answer) == 1:
        text = f"No confirmation detected. {text}"
    session.console.output(text)
    raise DeclinedError


# Jobs

WHOLE_ID_FLAG: Final = switch("yes", "ask nothing, and take only a whole id")


async def find_job_id(
    session: Session, client: Client, text: str, *, asks_to: str = ""
) -> str:
    """Find one job by its whole id or, for a read, by a prefix.

    A write with `asks_to`, such as "stop", asks whether the job with that prefix is meant. `-yes`
    does not answer this question.
    """
    text = text.strip()
    listed = await client.jobs.list(prefix=text)
    exact = [stub for stub in listed if stub.id == text]
    stubs = exact or listed
    if not stubs:
        raise CommandError(
            f"No job(s) with prefix or id {quoted(text)} found",
            hint="'nodestate job status' lists those of the namespace",
        )
    if len(stubs) > 1:
        table = job_table(stubs, with_namespace=client.namespace == "*")
        raise CommandError(
            f"Prefix matched multiple jobs\n\n{table}",
            hint=NAME_NAMESPACE if exact else MORE_OF_ID,
        )
    (stub,) = stubs
    if not (exact or session.only_reads):
        refusal = CommandError(
            f"No job has the id {quoted(text)}",
            hint=f"a change takes a job's whole id, such as {quoted(stub.id)}",
        )
        if not asks_to or session.args.yes:
            raise refusal
        doing = f'{asks_to} job "{stub.id}"'
        confirm(session, doing, f"Cancelling {session.command}", unanswered=refusal)
    if client.namespace == "*":
        client.namespace = stub.namespace
    return stub.id


def job_table(stubs: Sequence[JobStub], *, with_namespace: bool) -> str:
    rows = [["ID", "Namespace", "Type", "Priority", "Status", "Submit Date"]]
    rows += [
        [
            stub.id,
            stub.namespace,
            stub.type
            + "/periodic" * stub.periodic
            + "/parameterized" * stub.parameterized_job,
            str(stub.priority),
            status_text(stub.status, is_stopped=stub.stop),
            point_in_time(stub.submit_time),
        ]
        for stub in sorted(stubs, key=lambda each: (each.id, each.namespace))
    ]
    return columns(rows, without=[] if with_namespace else ["Namespace"])


async def children_of(client: Client, job_id: str) -> list[JobStub]:
    """Return the jobs that a job has launched or dispatched, the oldest first."""
    stubs = await client.jobs.list(prefix=f"{job_id}/")
    children = (one for one in stubs if one.parent_id == job_id)
    return sorted(children, key=lambda one: (one.submit_time, one.create_index))


def status_text(status: str, *, is_stopped: bool) -> str:
    return f"{status} (stopped)" if is_stopped else status


# Allocations, evaluations and deployments


async def find_by_id[Work: (Allocation, Evaluation, Deployment)](
    session: Session,
    client: Client,
    text: str,
    ask: Callable[[str], Awaitable[Sequence[Work]]],
    table: Callable[[Sequence[Work]], str],
    *,
    noun: str,
    listed_by: str,
    if_job: str = "'nodestate job status -evals' shows those of a job",
) -> Work:
    """Return the only allocation, evaluation or deployment whose id begins with `text`.

    `ask` lists the records for a prefix. No match, or several, is a `CommandError`, in which
    `table` formats the matches. `if_job` is added to the hint if `text` may be a job's name.
    """
    if len(text.replace("-", "")) < PREFIX_LENGTH_MIN:
        raise CommandError(_TOO_SHORT)
    digits, matching = typed_digits(text), []
    if digits is not None:
        with error_prefix(f"Error querying {noun}"):
            matching = with_prefix(await ask(searchable(text)), text)
    if not matching:
        hint = f"'nodestate {listed_by}' lists them"
        if client.namespace != "*":
            hint += "; -namespace '*' looks in all namespaces"
        raise CommandError(
            f"No {noun}(s) with prefix or id {quoted(text)} found",
            hint=hint if len(digits or "") >= SHORT_ID else f"{if_job}; {hint}",
        )
    if len(matching) > 1:
        raise CommandError(
            f"Prefix matched multiple {noun}s\n\n{table(matching)}", hint=MORE_OF_ID
        )
    if is_guess(text) and not session.only_reads:
        raise CommandError(guess_text(noun, text, matching[0].id))
    if client.namespace == "*":
        client.namespace = matching[0].namespace
    return matching[0]

"""Prepares a snapshot for a rehearsal: a trial copy of a cluster, run by simulated agents.

The cluster's secrets are removed. But what jobs contain in plain text stays: environments,
templates, driver settings and payloads. Nodes keep their ids, status and drains, and get a new
secret and the attribute `ADOPTED`.
"""

import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import UNSET, Struct
from msgspec.structs import replace

from nodestate.agents.identities import adopted_secret
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.config.sources import load_config
from nodestate.formats.secret import Secret
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.model.acl import (
    MANAGEMENT,
    ACLBootstrap,
    ACLToken,
    secret_digest,
    token_hash,
)
from nodestate.model.node import ADOPTED, compute_class
from nodestate.model.secrets import holds_secrets
from nodestate.model.text import Timestamp
from nodestate.system.resolving import ResolvingLoop
from nodestate.takeover.archive import Progress
from nodestate.takeover.keystore import put_encrypted
from nodestate.takeover.reading import Imported, read_snapshot
from nodestate.takeover.seeding import seed_directory

PLACEHOLDER: Final = {"placeholder": "a rehearsal keeps no values"}
"""The items that replace those of every variable."""
GRACE_S: Final = 120.0
"""The heartbeat grace period of a rehearsal.

One machine simulates the whole fleet, and no node should go down because that machine is busy.
"""
TOKEN_NAME: Final = "Rehearsal Token"  # noqa: S105  a name

_IPV6: Final = r"(?=[0-9a-f:]*::|(?:[0-9a-f]+:){7})[0-9a-f:]+"
_ADDRESS: Final = re.compile(
    r"\b\d{1,3}(?:\.\d{1,3}){3}\b" + rf"|^{_IPV6}(?=/|$)|\[{_IPV6}\]"
)


class Rehearsal(NamedTuple):
    """The state that a rehearsal cluster starts from, and the settings that its servers need.

    The nodes' secrets are derived from `secret`. With ACLs it is also the management token.
    """

    imported: Imported
    secret: Secret
    settings: dict[str, str | float | bool]

    @property
    def token(self) -> str:
        return self.secret.reveal() if self.settings["acl_enabled"] else ""

    def seed(self, config_path: Path, data_dir: Path) -> None:
        seed_server(config_path, data_dir, self.imported)


def seed_server(config_path: Path, data_dir: Path, imported: Imported) -> None:
    """Write the first server's data directory; safe to call while an event loop is running."""
    config = load_config(config_path, {}, {"data_dir": str(data_dir)})
    with ThreadPoolExecutor(1) as thread:
        thread.submit(ResolvingLoop.run, seed_directory(config, imported)).result()


def read_rehearsal(
    path: Path, *, has_acls: bool | None = None, progress: Progress = lambda *_: None
) -> Rehearsal:
    """Read a snapshot, Nomad's or ours, and replace its secrets for a rehearsal.

    Raises `SnapshotError` if the file cannot be imported. By default the rehearsal has ACLs if the
    snapshot's cluster had them.
    """
    read = read_snapshot(path, opens_variables=False, progress=progress)
    if has_acls is None:
        has_acls = read.state.has_tokens
    secret = Secret(SystemIdSource().new_id())
    # Copy only the tables, and not the outcomes of earlier requests, which belong to the old log.
    state = State()
    state.replace_tables(read.state)
    state.indexes = read.state.indexes
    variables = list(state.variables.values())
    _remove_secrets(state)
    _mark_for_adoption(state, secret)
    _remove_ttls(state)
    emptied = ((replace(one, lock=None), PLACEHOLDER) for one in variables)
    root_keys = put_encrypted(state, emptied, read.index, SystemClock().now_ns())
    if has_acls:
        _add_token(state, secret, read.index)
    if state.scheduler.pause_eval_broker:  # users pause it to prepare a migration
        state.put(State.settings, replace(state.scheduler, pause_eval_broker=False))
    settings: dict[str, str | float | bool] = {
        "real_agents_refused": True,
        "heartbeat_grace_s": GRACE_S,
        "acl_enabled": has_acls,
    }
    for region, _ in Counter(job.region for job in state.jobs.values()).most_common(1):
        settings["region"] = region
    return Rehearsal(replace(read, state=state, root_keys=root_keys), secret, settings)


def reserve_addresses(state: State) -> None:
    """Replace the machines' IP addresses by addresses in 198.19.0.0/16, which lead nowhere.

    Every external node gets such an address, even if it had none. Otherwise a tool would reach the
    real machine by its host name.
    """
    numbers: dict[str, int] = {}

    def reserved(host: str) -> str:
        number = numbers.setdefault(host.strip("[]"), len(numbers) + 1)
        return f"198.19.{number >> 8 & 255}.{number & 255}"

    def changed(value: Any) -> Any:
        if isinstance(value, Struct):
            fields = value.__struct_fields__
            return replace(value, **{x: changed(getattr(value, x)) for x in fields})
        if isinstance(value, dict):
            return {x: y if "version" in x else changed(y) for x, y in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(changed, value))
        if type(value) is str:
            return _ADDRESS.sub(lambda found: reserved(found[0]), value)
        return value

    tables: list[Table[Any, Any]] = [
        State.nodes,
        State.applied_meta,
        State.allocations,
        State.services,
    ]
    for table in tables:
        for key, record in list(getattr(state, table.name).items()):
            written = changed(record)
            if table is State.nodes and record.external:
                address = reserved(record.address or record.name)
                # The name is kept, since it must stay unique.
                written = replace(written, name=record.name, address=address)
            if table is State.nodes:
                # An attribute with an address may count for the class.
                written = replace(written, computed_class=compute_class(written))
            state.put_at(table, key, written)


def _remove_secrets(state: State) -> None:
    secret_tables = (one for one in State.tables if holds_secrets(one.types[1]))
    for table in (
        *secret_tables,
        State.acl_tokens,
        State.acl_bootstrap,
        State.root_keys,
    ):
        for key in list(getattr(state, table.name)):
            state.remove(table, key)
    for jobs in (State.jobs, State.job_versions):
        for job in list(getattr(state, jobs.name).values()):
            clean = replace(job, consul_token="", vault_token="", nomad_token_id="")
            state.put(jobs, clean)


def _mark_for_adoption(state: State, secret: Secret) -> None:
    for key, node in list(state.ordinary_nodes.items()):
        attributes = dict(sorted({**(node.attributes or {}), ADOPTED: "true"}.items()))
        # Clear `HTTPAddr`. Nomad's command line and Go package ask a node at that address before
        # they ask a server, so `nomad alloc exec` would run its command in the real task.
        state.put_at(
            State.nodes, key, replace(node, attributes=attributes, http_addr="")
        )
        digest = secret_digest(adopted_secret(secret.reveal(), node.id))
        state.put_at(State.node_secrets, key, digest)


def _remove_ttls(state: State) -> None:
    """Remove the external nodes' TTLs, so that these nodes keep their status.

    No prober sends their heartbeats to a rehearsal.
    """
    for key, node in list(state.nodes.items()):
        if node.ttl:
            state.put_at(State.nodes, key, replace(node, ttl=UNSET))


def _add_token(state: State, secret: Secret, index: int) -> None:
    token = ACLToken(
        accessor_id=SystemIdSource().new_id(),
        name=TOKEN_NAME,
        type=MANAGEMENT,
        is_global=True,
        create_time=Timestamp(SystemClock().now_ns()),
        create_index=index,
        modify_index=index,
    )
    state.put(State.acl_tokens, replace(token, hash=token_hash(token)))
    state.put_at(State.acl_secrets, token.accessor_id, secret)
    bootstrap = ACLBootstrap(
        accessor_id=token.accessor_id, create_index=index, modify_index=index
    )
    state.put(State.acl_bootstrap, bootstrap)

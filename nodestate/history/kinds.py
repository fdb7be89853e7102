"""Lists the tables whose changes the history records, and how each is stored and shown.

Any other table, such as those of secrets, is left out of the history.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter, itemgetter
from typing import Any, Final

import msgspec

from nodestate.fsm.state import State
from nodestate.history.patches import Patch
from nodestate.model.encoding import msgpack_decoder
from nodestate.model.secrets import holds_secrets

LEADER: Final = "leader"
MEMBERS: Final = "members"
RESTORE: Final = "restore"
"""Pseudo-tables, for changes outside the state: of the leader, of the members, and restores."""

Fields = dict[str, Any]

_ID: Final = attrgetter("id")
_NAME: Final = attrgetter("name")
_NAMESPACE: Final = attrgetter("namespace")
_JOB_ID: Final = attrgetter("job_id")


@dataclass(frozen=True)
class Kind:
    """Describes how the changes of one table are recorded and shown.

    - `word` is the kind's name in answers. If it is empty, the changes serve only reads of the
      past.
    - `table` is `None` for a change outside the state. Its record is then a `Fields`, and is stored
      both before and after the change.
    - The `*_of` functions take a record. `id_of_key` takes a key, for kinds without `id_of`.
    - `frame_records` records are encoded and compressed together, and all are decompressed to read
      one. So the number is small for tables whose records may have a megabyte.
    - A kind with `job_id_of` is erased together with its job.
    """

    word: str
    table: Any = None  # a `Table`, which mypy would take for a descriptor
    name_of: Callable[[Any], str] | None = None
    namespace_of: Callable[[Any], str] | None = None
    id_of: Callable[[Any], str] | None = None
    id_of_key: Callable[[Any], str] = str
    frame_records: int = 32
    is_patched: bool = False
    job_id_of: Callable[[Any], str] | None = None

    @cached_property
    def has_secrets(self) -> bool:
        return self.table is not None and holds_secrets(self.table.types[1])

    @cached_property
    def has_job_ids(self) -> bool:
        """Say whether chunks need a column of job ids, because neither key nor name has the id."""
        is_apart = self.job_id_of not in {None, self.name_of}
        return is_apart and self.table.types[0] is str

    @cached_property
    def keys(self) -> msgspec.msgpack.Decoder[list[Any]]:
        key = str if self.table is None else self.table.types[0]
        return msgpack_decoder(list[key])  # type: ignore[valid-type]

    @cached_property
    def images(self) -> msgspec.msgpack.Decoder[Any]:
        if self.table is None:
            return msgpack_decoder(tuple[Fields | None, Fields | None])
        image: Any = Patch if self.is_patched else self.table.types[1]
        return msgpack_decoder(image | None)


_OF_TABLES: Final = (
    Kind("node", State.nodes, _NAME, id_of=_ID, frame_records=128, is_patched=True),
    Kind(
        "job",
        State.jobs,
        _NAME,
        _NAMESPACE,
        id_of_key=itemgetter(1),
        frame_records=2,
        job_id_of=_ID,
    ),
    Kind("deployment", State.deployments, _JOB_ID, _NAMESPACE, job_id_of=_JOB_ID),
    Kind("allocation", State.allocations, _NAME, _NAMESPACE, job_id_of=_JOB_ID),
    Kind("evaluation", State.evaluations, _JOB_ID, _NAMESPACE, job_id_of=_JOB_ID),
    Kind(
        "service",
        State.services,
        attrgetter("service_name"),
        _NAMESPACE,
        job_id_of=_JOB_ID,
    ),
    Kind("variable", State.variables, namespace_of=_NAMESPACE, id_of_key=itemgetter(1)),
    Kind("namespace", State.namespaces),
    Kind("node_pool", State.node_pools),
    Kind("node_rule", State.node_rules),
    Kind("rule_budget", State.rule_budgets),
    Kind("acl_policy", State.acl_policies),
    Kind("acl_role", State.acl_roles, _NAME),
    Kind("acl_token", State.acl_tokens, _NAME),
    Kind("join_token", State.join_tokens),
    Kind("setting", State.settings),
    Kind("", State.job_versions, frame_records=2, job_id_of=_ID),
    Kind("", State.job_summaries, job_id_of=_JOB_ID),
    Kind("erasure", State.erasures, namespace_of=_NAMESPACE, id_of_key=itemgetter(1)),
)

KINDS: Final = {
    **{kind.table.name: kind for kind in _OF_TABLES if kind.table is not None},
    LEADER: Kind("leader"),
    MEMBERS: Kind("member"),
    RESTORE: Kind("restore"),
}
"""The kinds by table name, in the order in which an entry's changes are shown."""

TABLE_OF_WORD: Final = {kind.word: name for name, kind in KINDS.items() if kind.word}

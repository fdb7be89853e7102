"""The versions of the state, and the fields that only some of them know.

A server skips keys that it does not know. If an entry carried a value in a newer field, old
servers would drop the value, new ones would keep it, and the replicas would differ for good.
So a new field is declared with the version that brings it:

    periodic: Annotated[Periodic | None, Since(5)] = None

Until the state has that version, the field has its default in the log and in the state, and
is left out of snapshots and digests. The default must mean what older entries meant.

Releases and their versions: 0.1.0 has 3 (commit ed888dc) or 4 (commit 1855ed5), 0.2.0 has 5,
0.3.0 has 6, 0.4.0 has 7, 0.5.0 has 8, 0.6.0 has 9, 0.7.0 and 0.8.0 have 10, 0.9.0 to 0.11.0
have 11, 0.12.0 has 12, 0.13.0 has 13, 0.14.0 has 14, and 0.15.0 has 15. `/v1/agent/self` shows the
cluster's version as `state_version`, and the newest that the server knows as `state_version_max`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import msgspec
from msgspec.structs import FieldInfo, astuple

from nodestate.model.fields import Rewriter, fields_of, records_in, types_in

NODE_POOLS_VERSION: Final = 1
"""Adds node pools."""
SETTINGS_VERSION: Final = 2
"""Adds the autopilot and scheduler settings."""
PERMITS_VERSION: Final = 3
"""Adds permits to agents' writes. A restore no longer allows another ACL bootstrap, and an
agent with a wrong secret uses up no idempotency key. The first release has this version."""
DEPLOYMENTS_VERSION: Final = 4
"""Adds deployments, scaling and datacenter patterns. Only the leader expires idempotency
keys."""
NAMESPACES_VERSION: Final = 5
"""Adds namespaces as records, the sources of job versions, the deletion of evaluations, and
stops without the shutdown delay."""
DEFAULT_DEPLOYMENTS_VERSION: Final = 5
"""Every service has deployments, and an allocation that ends early gets an evaluation."""
VARIABLES_VERSION: Final = 5
"""Adds variables and the records of root keys."""
TASK_TOKENS_VERSION: Final = 5
"""Adds policies for the tasks of a job, and permits to the writes of tasks."""
HELD_PORTS_VERSION: Final = 5
"""A stopped allocation keeps its ports until it has ended; only its successor may take them.

Ports or capacity that the allocation shares with its successor block no other part of a plan.
"""
SERVICES_VERSION: Final = 5
"""Adds the service registry."""
RECONNECTS_VERSION: Final = 5
"""Agents fetch an allocation again after a reconnect, and report on it after a restore."""
JOB_KINDS_VERSION: Final = 5
"""Adds sysbatch, periodic and parameterized jobs."""
HOLDS_VERSION: Final = 5
"""Adds holds on nodes, and `cas` to the writes of a node."""
HISTORY_VERSION: Final = 5
"""Adds the reason of any write, and who asks for a change of the members."""
TRUE_COUNTS_VERSION: Final = 6
"""The registry and a parent's counts follow the allocations after a purge, an agent's crash
and a restore. A job's stop cancels the evaluations that wait to replace its allocations."""
ADMISSIONS_VERSION: Final = 6
"""Records which nodes joined as agents, and adds the key that signs tasks' tokens. A task's
permit holds until its allocation has ended."""
JOIN_TOKENS_VERSION: Final = 6
"""Adds join tokens, and the pool to which one binds its node."""
ONE_TIME_TOKENS_VERSION: Final = 6
"""Adds one-time tokens."""
TIMETABLES_VERSION: Final = 6
"""Adds the time zone `Local` and weekdays such as `SAT-SUN`. With `prohibit_overlap`, a child
that is stopping holds launches back."""
INHERITED_SOURCES_VERSION: Final = 6
"""A job version made by a stop, a scaling or a revert inherits the source of its base version."""
ERASURES_VERSION: Final = 6
"""Adds the erasure of a job's past from the history."""
SET_ASIDE_VERSION: Final = 6
"""The status of a job or node says why a service of the leader has set it aside."""
DIGEST_BOOTSTRAP_VERSION: Final = 6
"""Adds a first management token of which the servers know only the digest."""
ROTATIONS_VERSION: Final = 6
"""Adds the rotation and removal of root keys. A variable is written only under the active key."""
CONDITIONS_VERSION: Final = 6
"""Adds the conditions of nodes, and the rules that act on them."""
DEVICES_VERSION: Final = 6
"""A task that asks for devices gets healthy instances, and has them to itself."""
LOCKS_VERSION: Final = 6
"""Adds locks on variables."""
DEVICE_IDS_VERSION: Final = 7
"""A placement cannot get a device instance that is taken under another vendor or model name."""
HTTP_ADMISSIONS_VERSION: Final = 7
"""Records which agents joined over HTTP: they are sent no caller's token."""
PROTECTED_CONDITIONS_VERSION: Final = 7
"""A node's secret changes no condition that a token, an alert or the servers wrote."""
REPAIRS_VERSION: Final = 7
"""The job that a node rule has dispatched ends no later than the rule's hold."""
LIVE_BUDGETS_VERSION: Final = 7
"""A node rule's percentage counts the nodes that are alive or held.

A held node stays in its group of the budget. A node that is down is closed only for a repair, and
can be purged while a rule holds it.
"""
SHUTDOWNS_VERSION: Final = 7
"""Adds the hold of a node's own shutdown, which prevents no purge and no collection."""
SERVICE_HEALTH_VERSION: Final = 7
"""Adds the health, metadata and provider of service instances."""
UNDONE_STOPS_VERSION: Final = 7
"""Batch work has failed if it was killed for a stop that a restore has undone."""
START_FIRST_VERSION: Final = 7
"""A drain can start a replacement before it stops an allocation."""
SYSTEM_DEPLOYMENTS_VERSION: Final = 7
"""A system job with an update block has deployments."""
LATER_FIELDS_VERSION: Final = 7
"""A job keeps the fields of later versions of Nomad, such as `Secrets`."""
NO_GAP_VERSION: Final = 8
"""The service registry hides a drain's replacement until the replacement is healthy.

A promotion changes service tags at once. A drain that no longer asks to start first stops its
outgoing allocations.
"""
WAITS_VERSION: Final = 8
"""A new allocation waits for the end of the earlier ones of its instance."""
CUT_SHORT_VERSION: Final = 8
"""Batch work has failed if it was killed for a move, or for the loss of its node."""
SYSTEM_FAILURES_VERSION: Final = 8
"""A node that goes away fails a system job's deployment.

After a failed deployment, new nodes get the stable version. Once the failing nodes are closed,
registering the same job again creates a new version.
"""
REBOOTS_VERSION: Final = 8
"""A shutdown moves only stateless work that has room; the rest waits for the node."""
PRESENT_HEALTH_VERSION: Final = 8
"""Adds the state of an allocation's checks after its first verdict; drains and updates use it."""
RAISED_PLANS_VERSION: Final = 8
"""A plan with stops is made again if the state's version was raised since."""
LIVENESS_VERSION: Final = 8
"""Adds the servers' condition `unreachable`, the doubt about the network, and short TTLs."""
AGENT_ACTORS_VERSION: Final = 8
"""The history attributes a write that needs a node's secret to that node's agent."""
EARLY_JOBS_VERSION: Final = 8
"""Records which jobs are older than version 7, and adds `explicit_pace` to update blocks."""
CLOSED_GAPS_VERSION: Final = 8
"""A system job's deployment does not wait for completed work that nothing can replace."""
OWN_VERDICTS_VERSION: Final = 9
"""The servers' verdict `unreachable` replaces another source's condition of that name, and no
report changes the verdict while the node is unreachable."""
RESTORED_EARLY_JOBS_VERSION: Final = 9
"""A restore notes which jobs are older than version 7."""
RETURNS_VERSION: Final = 9
"""A node that returns takes back its lost work that was not replaced, and is no longer in doubt.

A doubt suspends the deadlines of only those jobs that have work on a doubted node.
"""
WHOLE_STOPS_VERSION: Final = 9
"""The wait for a lost allocation allows for tasks that stop one after another.

A successor on the lost allocation's own node waits too, unless it names that allocation as its
predecessor: then the agent does the waiting.
"""
EXTERNAL_NODES_VERSION: Final = 9
"""Adds external nodes, and the metadata that servers keep for a node."""
HARMLESS_RETURNS_VERSION: Final = 10
"""A node takes back no more instances than a service lacks, and no ports on an address that is
gone. The replacement of its lost batch work waits for its report. A node rule that lacks room
repairs a node that is down without a drain."""
SUCCESSORS_VERSION: Final = 11
"""If a plan's stop is dropped, so is the placement of the stopped allocation's successor."""
DONE_WORK_VERSION: Final = 11
"""Batch work does not start if any of its predecessors has finished, not only the last one.
Batch work that finishes between a plan and its entry still gets the plan's in-place update."""
LATE_DECISIONS_VERSION: Final = 12
"""A decision counts only if it still holds when it is applied. The state machine decides whether
a drain is over, and whether a silent node is retired. A plan is checked against its changed nodes,
and work that has missed an update is planned again. A late service report is repeated by its
agent. No decision of the leader outlasts a restore."""
KEPT_PARENTS_VERSION: Final = 12
"""A child job that is registered again keeps its parent."""
RESTORED_ORDER_VERSION: Final = 12
"""After a restore from a longer log, a job's latest deployment is still the newest one, and a node
rule's case is still newer than its rule and repair job."""
DELETED_POOLS_VERSION: Final = 12
"""Neither a scaling nor a forced evaluation starts a job whose node pool has been deleted."""
BUSY_NODES_VERSION: Final = 13
"""A node rule's step depends only on what the rule's filter reads, and its budget on no metadata."""
AWAITED_CALLS_VERSION: Final = 13
"""A service call of Nomad's agent is refused if a newer call may have overtaken it."""
HUNG_BATCH_VERSION: Final = 13
"""Batch work waits without a limit for a predecessor that hangs while stopping."""
RECONNECTED_WORK_VERSION: Final = 13
"""A plan neither replaces nor gives up an unknown allocation that has reconnected since."""
TIMED_OUT_WORK_VERSION: Final = 13
"""A waiting replacement is stopped if its predecessor has reached its `max_run_duration`."""
HEALTHY_DRAINS_VERSION: Final = 13
"""A drain counts only available allocations, even in a group without rolling updates."""
UNHEARD_ALERTS_VERSION: Final = 13
"""A condition says from when each of its alerts counts as no longer heard of."""
SAFE_RESTORES_VERSION: Final = 13
"""A restore can require that the cluster has nothing to lose, and undoes no rotation of keys."""
STRICT_JOBS_VERSION: Final = 13
"""A job version says whether it must run as written (`Job.strict`)."""
DRAINED_SHUTDOWNS_VERSION: Final = 13
"""Only in this version, a shutdown has no wait if all of the node's work is marked to leave."""
FIRM_MARKS_VERSION: Final = 14
"""During a shutdown, and at an agent's start, work that a drain or `alloc stop` has sent away is
stopped at once. A shutdown with a wait of zero drains its node like any other drain."""
AWAITED_DISKS_VERSION: Final = 14
"""A drain is not completed for a deadline that has been extended since: it may wait for a disk. A
replacement that waits for a disk is stopped if its batch work finishes."""
CLOCK_STEPS_VERSION: Final = 15
"""Adds the steps of the cluster's time, which count towards no deletion and no stop of work."""
DRAINED_FAILURES_VERSION: Final = 15
"""A drain has a failed allocation rescheduled at once, if it waits for that allocation's disk."""
SILENT_REPAIRS_VERSION: Final = 15
"""The repair of a silent node may begin while the node's drain waits only for disks."""
NEEDED_ROOM_VERSION: Final = 15
"""A drain's mark may say that the allocation stops only together with its replacement's placement."""
OPEN_KEYS_VERSION: Final = 15
"""A root key's record says whether servers may have handed the key out unsealed."""
LATEST_VERSION: Final = 15
"""The newest version of the state that this code knows."""
OLDEST_LIVE_VERSION: Final = 14
"""The version of the previous release. No command but `RaiseVersion` is proposed below it, so
handlers of writes, the leader and the planner know no older rules.

A state is older while old entries are replayed, and after the restore of an old backup, until the
leader raises it. So `fsm/` keeps the old rules, and a read may meet an old state.
"""
NOT_LIVE: Final = (
    "this server takes no writes while it catches up, or while the cluster's state_version is "
    f"below {OLDEST_LIVE_VERSION}: try again, or upgrade every server"
)

LAYOUT_VERSION_MIN: Final = DEPLOYMENTS_VERSION
"""Records of older states are encoded with the fields of this version, as its release did."""
FIXMAP_KEYS_MAX: Final = 15
"""msgspec gives a class with more fields a longer header, even if some are left out."""


@dataclass(frozen=True, slots=True)
class Since:
    """Marks a field with the state version that brings it.

    Before that version, a user's command that sets the field is refused. With `is_optional` the
    command is accepted and the value is dropped: use that for fields that the server fills in.
    """

    version: int
    is_optional: bool = False


_ALWAYS: Final = Since(0)


def is_live(version: int, *, is_caught_up: bool) -> bool:
    """Say whether a replica at this state version may propose commands.

    A replica that is still replaying may be at a version that the cluster has left. Its proposer
    would drop the newer fields of an agent's write, although the cluster could store them.
    """
    return version >= (OLDEST_LIVE_VERSION if is_caught_up else LATEST_VERSION)


def version_of_fields(value: object) -> int:
    """Return the lowest state version that knows every field which is set and not optional."""
    versions = range(LATEST_VERSION, 0, -1)
    needed = (
        version
        for version in versions
        if _resetter(version - 1, keeps_optional=True)(value) != value
    )
    return next(needed, 0)


def without_newer_fields[T](value: T, version: int) -> T:
    """Return a command or record with the defaults in all fields that `version` lacks."""
    return _resetter(version, keeps_optional=False)(value)


@cache
def layout_of(version: int) -> Rewriter:
    """Return a rewriter that makes a record encode to the same bytes as in `version`.

    Newer fields become `UNSET`, which msgspec leaves out. A newer field that has a value stays:
    that is a defect, and a digest that differs is better than a snapshot that loses data.
    """
    known = max(version, LAYOUT_VERSION_MIN)

    @cache
    def has_outgrown_header(kind: type[msgspec.Struct]) -> bool:
        versions = [_since(one).version for one in fields_of(kind)]
        return sum(one <= known for one in versions) <= FIXMAP_KEYS_MAX < len(versions)

    def finish(record: msgspec.Struct) -> Any:
        if not has_outgrown_header(type(record)):
            return record
        pairs = zip(record.__struct_encode_fields__, astuple(record), strict=True)
        return {key: value for key, value in pairs if value is not msgspec.UNSET}

    return Rewriter(
        lambda field: _since(field).version > known,
        lambda field, value: msgspec.UNSET if value == field.default else value,
        finish,
    )


def field_counts(annotations: Iterable[Any], version: int) -> dict[str, int]:
    """Return how many fields each record class, including nested ones, has in a state version."""

    def is_known(field: FieldInfo) -> bool:
        return _since(field).version <= version

    kinds = {kind for one in annotations for kind in records_in(one, is_known)}
    counts = {kind.__name__: sum(map(is_known, fields_of(kind))) for kind in kinds}
    assert len(counts) == len(kinds), "snapshots know record classes by name"
    # A class whose fields are all newer is itself newer: an old field may have come to hold it.
    return {name: count for name, count in sorted(counts.items()) if count}


@cache
def _resetter(version: int, *, keeps_optional: bool) -> Rewriter:
    def is_reset(field: FieldInfo) -> bool:
        since = _since(field)
        return since.version > version and not (keeps_optional and since.is_optional)

    return Rewriter(is_reset, lambda field, _: field.default)


def _since(field: FieldInfo) -> Since:
    since = next((one for one in types_in(field.type) if type(one) is Since), _ALWAYS)
    assert since is _ALWAYS or field.default is not msgspec.NODEFAULT, field.name
    return since

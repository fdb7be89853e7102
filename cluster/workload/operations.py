"""What clients, operators and agents do in a scenario, as data.

An operation names a server, or `leader` or `follower`, resolved when it is sent.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

Percent = Annotated[int, Meta(ge=0, le=100)]


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The clients' operations that are drawn from the seed.

    `clients` each send one request at a time, `operations_per_s` in total, about
    `nodes` nodes; `watchers` watch those nodes. A retry follows an unknown outcome, and
    goes to another server.
    """

    clients: Annotated[int, Meta(ge=0, le=10_000)] = 4
    operations_per_s: Annotated[float, Meta(ge=0, le=100_000)] = 10.0
    nodes: Annotated[int, Meta(ge=1, le=100_000)] = 2
    read_percent: Percent = 30
    retry_percent: Percent = 50
    watchers: Annotated[int, Meta(ge=0, le=10_000)] = 2


class _Operation(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    tag_field="do",
    gc=False,
    forbid_unknown_fields=True,
):
    """Any operation; `at_ms` is its time from the start of the scenario."""

    at_ms: int


class _Request(_Operation, frozen=True, kw_only=True):
    """An operation that is sent to a server; `op` numbers it within the scenario."""

    op: int
    server: str


# Clients


class Write(_Request, frozen=True, kw_only=True, tag="write"):
    """Have a server propose the command `verb` for one node."""

    verb: str
    node: str
    is_retried: bool = False


class Read(_Request, frozen=True, kw_only=True, tag="read"):
    """Read one node on a server."""

    node: str
    is_consistent: bool = True


class Follow(_Request, frozen=True, kw_only=True, tag="follow"):
    """Watch one node (all for "") with blocking reads on one server."""

    node: str
    wait_ms: int


class PutVariable(_Request, frozen=True, kw_only=True, tag="put_variable"):
    """Create or replace a variable."""

    path: str


class DeleteVariable(_Request, frozen=True, kw_only=True, tag="delete_variable"):
    """Delete a variable."""

    path: str


class ReadVariable(_Request, frozen=True, kw_only=True, tag="read_variable"):
    """Read a variable on a server, consistently."""

    path: str


class Contend(_Request, frozen=True, kw_only=True, tag="contend"):
    """Ask for a variable's lock for up to `wait_ms`, and keep it for `hold_ms`.

    The holder writes and renews every `renew_ms`. Then it stands still for `pause_ms`, if
    that is set, and renews and writes once more. At last it releases the lock, or dies.
    With `has_keys`, it repeats a request under the same idempotency key.
    """

    path: str
    ttl_ms: int
    delay_ms: int
    wait_ms: int = 0
    hold_ms: int = 0
    renew_ms: int = 300
    pause_ms: int = 0
    dies: bool = False
    has_keys: bool = False


# Agents and operators. An operator's request is sent once, to one server.


class Enlist(_Operation, frozen=True, kw_only=True, tag="enlist"):
    """Start an agent, which registers its node with `cpu` MHz of capacity.

    With `is_nomad` it speaks RPC, and has the habits of Nomad's agent.
    """

    node: str
    cpu: int
    is_nomad: bool = False
    rack: str = ""
    node_class: str = ""
    gpus: int = 0


class Refit(_Operation, frozen=True, kw_only=True, tag="refit"):
    """Have an agent register again: in this rack and class, with its first GPUs unhealthy."""

    node: str
    rack: str = ""
    node_class: str = ""
    broken_gpus: int = 0


class RestartAgent(_Operation, frozen=True, kw_only=True, tag="restart_agent"):
    """Stop an agent, and start it again after a while."""

    node: str
    for_ms: int


class Hush(_Operation, frozen=True, kw_only=True, tag="hush"):
    """Silence an agent for a while; its tasks keep running."""

    node: str
    for_ms: int


class Perish(_Operation, frozen=True, kw_only=True, tag="perish"):
    """Stop an agent for good, without telling the servers."""

    node: str


class FailTask(_Operation, frozen=True, kw_only=True, tag="fail_task"):
    """Let one of the tasks that a node runs fail."""

    node: str


class CompleteTask(_Operation, frozen=True, kw_only=True, tag="complete_task"):
    """Let one of a node's service or system tasks end as `complete` while it is wanted."""

    node: str


class RunJob(_Request, frozen=True, kw_only=True, tag="run_job"):
    """Register a job of one group, or another version of it.

    With `update_parallel` the job has an update block, with automatic promotion.
    """

    job: str
    kind: str
    count: int
    max_parallel: int
    cpu: int
    update_parallel: int = 0
    canary: int = 0
    only_on: str = ""
    """If set, the only node that the job may run on."""
    is_broken: bool = False
    """Its tasks fail at every start. After the faults an operator mends the job."""
    services: tuple[str, ...] = ()
    """The names under which the registry lists each running allocation."""
    every_s: int = 0
    """If set, the job is periodic, and is due at each second that this divides."""
    prohibit_overlap: bool = False
    gpus: int = 0
    """How many each instance needs."""
    is_parameterized: bool = False
    start_first: str = ""
    """What the group says, "true" or "false": in `migrate`, or in `meta` with `is_by_meta`."""
    is_by_meta: bool = False
    is_sticky: bool = False


class StopJob(_Request, frozen=True, kw_only=True, tag="stop_job"):
    """Stop a job, or purge it."""

    job: str
    is_purge: bool = False


class StopAllocation(_Request, frozen=True, kw_only=True, tag="stop_allocation"):
    """Do `alloc stop` for a job's live allocation number `place`."""

    job: str
    place: int = 0


class DrainNode(_Request, frozen=True, kw_only=True, tag="drain_node"):
    """Drain a node; the deadline is -1 to force it at once, 0 for none."""

    node: str
    deadline_ms: int
    ignore_system_jobs: bool = False
    start_first: bool = False


class UndrainNode(_Request, frozen=True, kw_only=True, tag="undrain_node"):
    """Stop a node's drain."""

    node: str
    mark_eligible: bool = False


class OpenNode(_Request, frozen=True, kw_only=True, tag="open_node"):
    """Make a node eligible for placements, or ineligible."""

    node: str
    is_open: bool


class EvaluateNode(_Request, frozen=True, kw_only=True, tag="evaluate_node"):
    """Create evaluations for the jobs that concern a node."""

    node: str


class PurgeNode(_Request, frozen=True, kw_only=True, tag="purge_node"):
    """Purge a node; its agent, if alive, registers it again."""

    node: str


class GiveUpNodes(_Request, frozen=True, kw_only=True, tag="give_up_nodes"):
    """Do `node give-up` for all nodes that are in doubt."""


class SaveState(_Request, frozen=True, kw_only=True, tag="save_state"):
    """Keep a snapshot of a server's state, as `operator snapshot save -stale` does."""


class RestoreState(_Request, frozen=True, kw_only=True, tag="restore_state"):
    """Restore the snapshot that was saved last, if there is one."""


class ForceCollection(_Request, frozen=True, kw_only=True, tag="force_collection"):
    """Collect all garbage, as `system gc` does."""


class RotateKey(_Request, frozen=True, kw_only=True, tag="rotate_key"):
    """Rotate the root key of variables."""

    is_full: bool = False


class RemoveKeys(_Request, frozen=True, kw_only=True, tag="remove_keys"):
    """Back up each root key that a server knows, and ask for its removal."""


class ReportCondition(_Request, frozen=True, kw_only=True, tag="report_condition"):
    """Report that a node's condition is `healthy` or `unhealthy`; "" clears it."""

    node: str
    condition: str
    status: str
    ttl_ms: int = 0


class PutRule(_Request, frozen=True, kw_only=True, tag="put_rule"):
    """Create or replace a node rule; with `node_class` it is for that class alone."""

    rule: str
    condition: str
    node_class: str = ""
    for_ms: int = 0
    recover_ms: int = 0
    drains: bool = False
    repair: str = ""
    """The job that it dispatches."""
    nodes: int = 0
    percent: int = 0
    is_per_rack: bool = False
    is_released_by_hand: bool = False
    relapses: int = 0
    within_ms: int = 0


class DeleteRule(_Request, frozen=True, kw_only=True, tag="delete_rule"):
    """Delete a node rule."""

    rule: str


class ResumeRule(_Request, frozen=True, kw_only=True, tag="resume_rule"):
    """Tell a suspended rule to go on."""

    rule: str


class ReleaseNode(_Request, frozen=True, kw_only=True, tag="release_node"):
    """Release a rule's hold by hand."""

    rule: str
    node: str


class SetBudget(_Request, frozen=True, kw_only=True, tag="set_budget"):
    """Set the budget over all rules; an empty one is no limit."""

    nodes: int = 0
    percent: int = 0


# Real agents, on machines in memory


class AddMachine(_Operation, frozen=True, kw_only=True, tag="add_machine"):
    """Start a real agent; with ACLs it gets a join token of `join_uses` uses."""

    node: str
    keeps_tasks: bool = False
    sync_ms: int = 2
    drain_ms: int = 0
    join_uses: int = 1
    knows_one_server: bool = False
    room: int = 100
    """How many directories of allocations fit on its disk."""
    asks: tuple[str, ...] = ()
    """The services that are looked up on it."""
    takes_work: bool = True
    datacenter: str = ""
    """If set, it takes only the work of jobs that name this datacenter."""
    renders_templates: bool = False
    """Its tasks get real directories, since the agent writes templates by itself."""
    cpu: int = 4000


class TaskPlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A task; `command` has the words of a `cluster.simulation.machine.Behaviour`."""

    name: str
    command: str = "task"
    hook: Literal["", "prestart", "poststart", "poststop"] = ""
    is_sidecar: bool = False
    is_leader: bool = False
    has_service: bool = False
    shutdown_delay_ms: int = 0
    kill_timeout_ms: int = 1000
    cpu: int = 20
    lists_by: Literal["", "service", "nomadService"] = ""
    """If set, a template lists the groups' service with that function, and restarts the task."""


class RunTasks(_Request, frozen=True, kw_only=True, tag="run_tasks"):
    """Register a job of one group. A new `version` replaces its allocations; a `tag` not."""

    job: str
    kind: str = "service"
    count: int = 1
    version: int = 0
    tag: int = 0
    has_service: bool = False
    has_checks: bool = False
    """Its services are of provider `consul`, each with a script check."""
    has_update: bool = False
    has_canary: bool = False
    is_sticky: bool = False
    has_port: bool = False
    has_distinct_hosts: bool = False
    stops_first: bool = False
    """The group says `start_first = false`."""
    may_reschedule: bool = True
    shutdown_delay_ms: int = 0
    restart_attempts: int = 1
    restart_delay_ms: int = 500
    restart_mode: str = "fail"
    max_disconnect_ms: int = 0
    stop_after_disconnect_ms: int = 0
    max_run_ms: int = 0
    datacenters: tuple[str, ...] = ()
    """Without any, the one that machines are in by default."""
    tasks: tuple[TaskPlan, ...]


class EndAgent(_Operation, frozen=True, kw_only=True, tag="end_agent"):
    """End an agent, now or at its crash point `at_write`; the next starts after `for_ms`."""

    node: str
    how: Literal["stop", "kill", "shutdown", "reboot", "power_cut"] = "kill"
    at_write: int | None = None
    for_ms: int = 100
    switches_keeping: bool = False
    changes_address: bool = False
    """The next agent finds the machine with another IP address."""


class BreakDisk(_Operation, frozen=True, kw_only=True, tag="break_disk"):
    """Make a machine's disk full, failing or slow for a while."""

    node: str
    how: Literal["full", "failing", "slow"]
    for_ms: int


class Hang(_Operation, frozen=True, kw_only=True, tag="hang"):
    """Let a machine's driver answer nothing, or let no signal end a process, for a while."""

    node: str
    how: Literal["driver", "stops"] = "driver"
    for_ms: int


class DamageFile(_Operation, frozen=True, kw_only=True, tag="damage_file"):
    """Damage the agent's file number `place`, or remove the files of a kept run."""

    node: str
    how: Literal["flip", "cut", "empty", "noise", "remove", "remove_run"]
    place: int = 0


class StepClock(_Operation, frozen=True, kw_only=True, tag="step_clock"):
    """Move a machine's wall clock for good."""

    node: str
    by_ms: int


class Partition(_Operation, frozen=True, kw_only=True, tag="partition"):
    """Cut a machine off: packets wait, connections are refused, or answers are lost."""

    node: str
    how: Literal["silent", "refused", "unanswered"] = "refused"
    for_ms: int
    servers: tuple[str, ...] = ()
    """Those that it is cut off from; without any, all."""


class Reconnect(_Operation, frozen=True, kw_only=True, tag="reconnect"):
    """End a machine's partitions early."""

    node: str


class RestartTask(_Operation, frozen=True, kw_only=True, tag="restart_task"):
    """Do `alloc restart` for a machine's process number `place`, or for its allocation."""

    node: str
    place: int = 0
    all_tasks: bool = False


class EndProcess(_Operation, frozen=True, kw_only=True, tag="end_process"):
    """Let a machine's process number `place` exit."""

    node: str
    place: int = 0
    code: int = 1


CHECK: Final = "check-service"
"""The command of script checks. Its argument is the name of the service."""


class SetChecks(_Operation, frozen=True, kw_only=True, tag="set_checks"):
    """Let the checks of a machine's allocation number `place` exit with `code` from now on."""

    node: str
    place: int = 0
    code: Annotated[int, msgspec.Meta(ge=0, le=2)] = 2


Decision = Literal[
    "plan",
    "evaluation",
    "drain",
    "drain_end",
    "deployment",
    "rule",
    "suspicion",
    "verdict",
    "collection",
]
"""The kinds of entry that the leader decides on by itself."""
NodeChange = Literal[
    "close",
    "open",
    "drain",
    "drain_starting_first",
    "force_drain",
    "undrain",
    "purge_node",
    "fall_ill",
    "recover",
    "release",
    "give_up",
]
JobChange = Literal[
    "stop_allocation",
    "stop_job",
    "purge_job",
    "rerun",
    "update",
    "replace",
    "scale_up",
    "scale_down",
    "collect",
]
MachineChange = Literal[
    "fail_task",
    "finish_task",
    "kill_agent",
    "shutdown",
    "reboot",
    "cut_off",
    "reconnect",
]
RULE: Final = "disk"
"""The name of the node rule, and of the condition, that an aim's changes are about."""


class Aim(_Operation, frozen=True, kw_only=True, tag="aim"):
    """Change a node or job between a decision of the leader and that decision's entry.

    The aim waits for the next `entry` of its kind, after letting `skip` of them pass. Of the nodes
    or jobs that the entry names, the one with the number `place` gets the `change`. The entry is
    held back for `hold_ms` meanwhile. Aims that meet the same entry act one after the other.
    """

    op: int
    entry: Decision
    change: NodeChange | JobChange | MachineChange
    place: Annotated[int, Meta(ge=0)] = 0
    skip: Annotated[int, Meta(ge=0)] = 0
    hold_ms: Annotated[int, Meta(ge=1, le=2000)] = 50


MachineStep = (
    EndAgent
    | BreakDisk
    | Hang
    | DamageFile
    | StepClock
    | Partition
    | Reconnect
    | RestartTask
    | EndProcess
    | SetChecks
)
RuleStep = PutRule | DeleteRule | ResumeRule | ReleaseNode | SetBudget
VariableStep = PutVariable | DeleteVariable | ReadVariable
ClientStep = Write | Read | Follow | VariableStep
AgentStep = Enlist | Refit | Hush | Perish | RestartAgent | FailTask | CompleteTask
OrderStep = (
    RunJob
    | RunTasks
    | StopJob
    | StopAllocation
    | DrainNode
    | UndrainNode
    | OpenNode
    | EvaluateNode
    | PurgeNode
    | GiveUpNodes
    | SaveState
    | RestoreState
    | ForceCollection
    | RotateKey
    | RemoveKeys
    | ReportCondition
    | RuleStep
)
WorkStep = AgentStep | OrderStep | AddMachine | MachineStep | Aim
Operation = ClientStep | WorkStep | Contend

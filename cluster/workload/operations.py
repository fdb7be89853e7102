"""The operations that a scenario can list: what its clients, operators and agents do, as data.

An operation's `server` is a server's name, or `leader` or `follower`, which is resolved when the
request is sent. `scripts/lab doctor --operations` prints the docstring of each operation.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

Percent = Annotated[int, Meta(ge=0, le=100)]


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings for the clients' random operations, which are drawn from the seed.

    Each of the `clients` sends one request at a time. Together they send `operations_per_s`
    requests a second, which concern `nodes` different nodes; `watchers` watch those nodes. A write
    that failed, or whose outcome is unknown, may be retried, usually on another server.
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
    """The base of all operations; `at_ms` is the time from the start of the scenario."""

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
    """Read one node on a server: without a mode if `is_consistent`, otherwise with `stale`."""

    node: str
    is_consistent: bool = True


class Follow(_Request, frozen=True, kw_only=True, tag="follow"):
    """Watch one node (all for "") with blocking reads on one server, in the modes of a read."""

    node: str
    wait_ms: int
    is_consistent: bool = False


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
    """Try to acquire a variable's lock for up to `wait_ms`, and hold the lock for `hold_ms`.

    The holder writes the variable and renews the lock every `renew_ms`. If `pause_ms` is set, the
    holder then pauses that long, and renews and writes once more. Finally it releases the lock,
    unless it `dies`. With `has_keys`, a retried request keeps its idempotency key.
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
    """Start a simulated agent, which registers its node with `cpu` MHz of capacity.

    With `is_nomad` the agent speaks RPC, and behaves as Nomad's agent does.
    """

    node: str
    cpu: int
    is_nomad: bool = False
    rack: str = ""
    node_class: str = ""
    gpus: int = 0


class Refit(_Operation, frozen=True, kw_only=True, tag="refit"):
    """Have an agent register again, in this rack and class, with `broken_gpus` unhealthy GPUs."""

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
    """Make one of a node's running tasks fail."""

    node: str


class CompleteTask(_Operation, frozen=True, kw_only=True, tag="complete_task"):
    """End one of a node's service or system tasks as `complete`, though it should keep running."""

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
    """Whether the job's tasks fail at every start. After the faults an operator repairs the job."""
    services: tuple[str, ...] = ()
    """The names of the services that each running allocation registers."""
    every_s: int = 0
    """If set, the job is periodic, and is due at each second that is a multiple of this number."""
    prohibit_overlap: bool = False
    gpus: int = 0
    """How many GPUs each allocation needs."""
    is_parameterized: bool = False
    start_first: str = ""
    """The group's `start_first` setting: "true", "false", or "" for none. It is put into the
    `migrate` block, or into `meta` with `is_by_meta`."""
    is_by_meta: bool = False
    is_sticky: bool = False
    progress_deadline_ms: int = 0
    """If 0, the progress deadline is longer than any run."""
    max_disconnect_ms: int = 0


class StopJob(_Request, frozen=True, kw_only=True, tag="stop_job"):
    """Stop a job, or purge it."""

    job: str
    is_purge: bool = False


class StopAllocation(_Request, frozen=True, kw_only=True, tag="stop_allocation"):
    """Run `alloc stop` on one of a job's live allocations, chosen by the index `place`."""

    job: str
    place: int = 0


class DrainNode(_Request, frozen=True, kw_only=True, tag="drain_node"):
    """Drain a node; a `deadline_ms` of -1 forces the drain at once, and 0 means no deadline."""

    node: str
    deadline_ms: int
    ignore_system_jobs: bool = False
    start_first: bool = False


class HoldNode(_Request, frozen=True, kw_only=True, tag="hold_node"):
    """Hold a node until `for_ms` from now; with a `deadline_ms`, the hold drains the node."""

    node: str
    for_ms: int
    deadline_ms: int = 0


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
    """Run `node give-up`: stop waiting for the nodes that a network failure may have silenced."""


class SaveState(_Request, frozen=True, kw_only=True, tag="save_state"):
    """Keep a snapshot of a server's state, as `operator snapshot save -stale` does."""


class RestoreState(_Request, frozen=True, kw_only=True, tag="restore_state"):
    """Restore the snapshot that was saved last, if there is one."""


class ForceCollection(_Request, frozen=True, kw_only=True, tag="force_collection"):
    """Collect all garbage, as `system gc` does."""


class CreateToken(_Request, frozen=True, kw_only=True, tag="create_token"):
    """Create an ACL token that expires, and keep showing it to the servers."""

    ttl_ms: int


class RotateKey(_Request, frozen=True, kw_only=True, tag="rotate_key"):
    """Rotate the root key of variables."""

    is_full: bool = False


class RemoveKeys(_Request, frozen=True, kw_only=True, tag="remove_keys"):
    """Back up each root key that a server knows, and ask for its removal."""


class ReportCondition(_Request, frozen=True, kw_only=True, tag="report_condition"):
    """Report a node's condition as `healthy` or `unhealthy`; an empty `status` clears it."""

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
    """The id of the repair job that the rule dispatches, if any."""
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
    """Resume a suspended node rule."""

    rule: str


class ReleaseNode(_Request, frozen=True, kw_only=True, tag="release_node"):
    """Release by hand the hold that a node rule has placed on a node."""

    rule: str
    node: str


class SetBudget(_Request, frozen=True, kw_only=True, tag="set_budget"):
    """Set how many nodes all node rules together may hold; 0 in both keys means no limit."""

    nodes: int = 0
    percent: int = 0


# Real agents, on machines in memory


class AddMachine(_Operation, frozen=True, kw_only=True, tag="add_machine"):
    """Start a real agent on a simulated machine; with ACLs its join token has `join_uses` uses."""

    node: str
    keeps_tasks: bool = False
    sync_ms: int = 2
    drain_ms: int = 0
    join_uses: int = 1
    knows_one_server: bool = False
    room: int = 100
    """How many allocation directories fit on the machine's disk."""
    asks: tuple[str, ...] = ()
    """The names of the services that the lab keeps looking up through this machine's agent."""
    takes_work: bool = True
    datacenter: str = ""
    """If set, the machine takes work only from jobs that name this datacenter."""
    renders_templates: bool = False
    """Whether tasks get real directories, which the agent needs to write templates."""
    copies_disks: bool = False
    """Whether the agent copies `migrate` disks, to which each task `main` then writes rows."""
    cpu: int = 4000


class TaskPlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A task of a job; `command` has the words of a `cluster.simulation.machine.Behaviour`."""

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
    """If set, the task has a template that lists the instances of the groups' service with this
    template function. A change of the list restarts the task."""


class RunTasks(_Request, frozen=True, kw_only=True, tag="run_tasks"):
    """Register a job of one group. A new `version` replaces allocations; a new `tag` does not."""

    job: str
    kind: str = "service"
    count: int = 1
    version: int = 0
    tag: int = 0
    has_service: bool = False
    has_checks: bool = False
    """Whether the job's services have the provider `consul`, each with a script check."""
    has_update: bool = False
    has_canary: bool = False
    is_sticky: bool = False
    migrates: bool = False
    """Whether the disk follows its instance, between machines with `copies_disks`."""
    has_port: bool = False
    has_distinct_hosts: bool = False
    stops_first: bool = False
    """Whether the group sets `start_first = false`."""
    may_reschedule: bool = True
    shutdown_delay_ms: int = 0
    restart_attempts: int = 1
    restart_delay_ms: int = 500
    restart_mode: str = "fail"
    max_disconnect_ms: int = 0
    stop_after_disconnect_ms: int = 0
    max_run_ms: int = 0
    progress_deadline_ms: int = 0
    """If 0, the progress deadline is the default."""
    datacenters: tuple[str, ...] = ()
    """The job's datacenters; if empty, the machines' default datacenter."""
    tasks: tuple[TaskPlan, ...]


class EndAgent(_Operation, frozen=True, kw_only=True, tag="end_agent"):
    """End an agent, and start a new agent on its machine after `for_ms`.

    With `at_write`, the agent first passes that many crash points, which lie around its disk writes
    and task starts.
    """

    node: str
    how: Literal["stop", "kill", "shutdown", "reboot", "power_cut"] = "kill"
    at_write: int | None = None
    for_ms: int = 100
    switches_keeping: bool = False
    changes_address: bool = False
    """Whether the machine has another IP address when the next agent starts."""


class BreakDisk(_Operation, frozen=True, kw_only=True, tag="break_disk"):
    """Make a machine's disk full, failing or slow for a while."""

    node: str
    how: Literal["full", "failing", "slow"]
    for_ms: int


class Hang(_Operation, frozen=True, kw_only=True, tag="hang"):
    """For a while, make a machine's task driver hang, or its processes survive every signal."""

    node: str
    how: Literal["driver", "stops"] = "driver"
    for_ms: int


class DamageFile(_Operation, frozen=True, kw_only=True, tag="damage_file"):
    """Damage the agent's file with the index `place`, or remove the driver's files of one task."""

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
    """The servers that the machine is cut off from; if empty, all servers."""


class Reconnect(_Operation, frozen=True, kw_only=True, tag="reconnect"):
    """End a machine's partitions early."""

    node: str


class RestartTask(_Operation, frozen=True, kw_only=True, tag="restart_task"):
    """Run `alloc restart` on a machine's task with the index `place`, or on its allocation."""

    node: str
    place: int = 0
    all_tasks: bool = False


class EndProcess(_Operation, frozen=True, kw_only=True, tag="end_process"):
    """Make a machine's process with the index `place` exit with `code`."""

    node: str
    place: int = 0
    code: int = 1


CHECK: Final = "check-service"
"""The command of script checks. Its argument is the name of the service."""


class SetChecks(_Operation, frozen=True, kw_only=True, tag="set_checks"):
    """From now on, make the checks of a machine's allocation at index `place` exit with `code`."""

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
"""The kinds of log entry that the leader proposes on its own initiative."""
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
"""The name of the node rule, and of the node condition, that the changes of an `Aim` act on."""


class Aim(_Operation, frozen=True, kw_only=True, tag="aim"):
    """Provoke a race: change a node or job between a decision of the leader and its log entry.

    The aim waits for the next log entry of the kind `entry`, after letting `skip` such entries
    pass. The index `place` chooses one of the nodes or jobs that the entry names. The aim applies
    `change` to that node or job, and meanwhile holds the entry back for `hold_ms`. Aims that meet
    the same entry act one after the other.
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
    | HoldNode
    | UndrainNode
    | OpenNode
    | EvaluateNode
    | PurgeNode
    | GiveUpNodes
    | SaveState
    | RestoreState
    | ForceCollection
    | CreateToken
    | RotateKey
    | RemoveKeys
    | ReportCondition
    | RuleStep
)
WorkStep = AgentStep | OrderStep | AddMachine | MachineStep | Aim
Operation = ClientStep | WorkStep | Contend

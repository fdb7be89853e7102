"""The requests that each command of Nomad's CLI sends, and the fields that it reads in answers.

The commands are those of Nomad 0.10.9 (`OLD`) and 2.0.5 (`NEW`), unless a name gives one version.
Each field is listed with the type that the command's decoder expects. A value of another type fails
the whole command, and a `null` where the command expects a value crashes it.
"""

from typing import Any, NamedTuple


class Step(NamedTuple):
    """One request of a command, and the answer that the command needs.

    `{node}`, `{alloc}`, `{eval}` and the like are placeholders for records that the test has made.
    `reads` has `path:type` for each field, where `*` is every element of a list or a map. A field
    may be null, which Go decodes as a zero value, unless its type ends with `!`.
    """

    method: str
    path: str
    reads: str = ""
    body: Any = None
    status: int = 200
    text: str | None = None
    """The whole body of the answer, if that is not JSON."""


STUB = (
    "*.ID:str! *.Datacenter:str *.Name:str *.NodeClass:str *.Drain:bool "
    "*.SchedulingEligibility:str *.Status:str *.CreateIndex:int! *.Address:str "
    "*.Version:str *.NodePool:str"
)
PREFIX = Step("GET", "/v1/nodes?prefix={prefix}", STUB)
NODE = (
    "ID:str! Name:str NodeClass:str Datacenter:str Drain:bool Status:str "
    "SchedulingEligibility:str DrainStrategy:map Drivers:map Events:list "
    "Events.*.Timestamp:time Events.*.Subsystem:str Events.*.Message:str "
    "Events.*.Details:map Events.*.CreateIndex:int HostVolumes:map Attributes:map "
    "Attributes.*:str Meta:map Links:map StatusUpdatedAt:int TLSEnabled:bool "
    "CreateIndex:int! ModifyIndex:int! "
)
READ_OLD = Step(
    "GET",
    "/v1/node/{node}",
    NODE + "Resources.CPU:int! Resources.MemoryMB:int! Resources.DiskMB:int! "
    "Resources.IOPS:int! Reserved:map",
)
READ_NEW = Step(
    "GET",
    "/v1/node/{node}",
    NODE + "NodeResources.Cpu.CpuShares:int! NodeResources.Memory.MemoryMB:int! "
    "NodeResources.Disk.DiskMB:int! ReservedResources.Cpu.CpuShares:int! "
    "ReservedResources.Memory.MemoryMB:int! ReservedResources.Disk.DiskMB:int! "
    "ReservedResources.Networks.ReservedHostPorts:str NodePool:str",
)
ALLOCATIONS = Step(
    "GET",
    "/v1/node/{node}/allocations",
    "*.ID:str! *.NodeID:str! *.TaskGroup:str *.Job.Version:int! *.Job.Type:str! "
    "*.DesiredStatus:str *.ClientStatus:str! *.CreateTime:int *.ModifyTime:int "
    "*.EvalID:str *.TaskStates:map *.Resources.CPU:int! *.Resources.MemoryMB:int! "
    "*.Resources.DiskMB:int! *.DesiredTransition:map",
)
NODE_STATS = Step(
    "GET", "/v1/client/stats?node_id={node}", status=404, text="No path to node"
)
ALLOCATION_STATS = Step(
    "GET", "/v1/client/allocation/{alloc}/stats", status=404, text="No path to node"
)
SELF = Step(
    "GET",
    "/v1/agent/self",
    "config.Datacenter:str! config.Region:str! config.Version.Version:str! "
    "member.Name:str! member.Tags.*:str! stats.*.*:str! stats.nomad.server:str! "
    "stats.nomad.leader:str! stats.raft.applied_index:str! stats.raft.num_peers:str!",
)
WRITTEN = "NodeModifyIndex:int EvalIDs:list EvalCreateIndex:int Index:int"
HOUR_NS = 3_600_000_000_000
EVALUATION = (
    "ID:str! Status:str! Type:str TriggeredBy:str JobID:str Priority:int "
    "StatusDescription:str FailedTGAllocs:map"
)


def each(fields):
    """Prefix each field of a `reads` text with `*.`, so that it applies to a list's elements."""
    return " ".join(f"*.{field}" for field in fields.split())


def drain(spec, **more):
    body = {"NodeID": "{node}", "DrainSpec": spec, "MarkEligible": True, **more}
    return Step("PUT", "/v1/node/{node}/drain", WRITTEN, body)


DRAIN_SPEC = {"Deadline": HOUR_NS, "IgnoreSystemJobs": False}
AUTOPILOT = (
    "CleanupDeadServers:bool LastContactThreshold:str! MaxTrailingLogs:int "
    "ServerStabilizationTime:str! EnableRedundancyZones:bool "
    "DisableUpgradeMigration:bool EnableCustomUpgrades:bool ModifyIndex:int!"
)
SCHEDULER = (
    "SchedulerConfig.SchedulerAlgorithm:str! SchedulerConfig.PreemptionConfig.*:bool! "
    "SchedulerConfig.MemoryOversubscriptionEnabled:bool! "
    "SchedulerConfig.RejectJobRegistration:bool! SchedulerConfig.PauseEvalBroker:bool! "
    "SchedulerConfig.CreateIndex:int! SchedulerConfig.ModifyIndex:int!"
)
POOL = "Name:str! Description:str Meta:map SchedulerConfiguration:map"

TOOLS = {
    "node status": [Step("GET", "/v1/nodes", STUB)],
    "node status -allocs": [Step("GET", "/v1/nodes", STUB), ALLOCATIONS],
    "node status -os (2.0)": [Step("GET", "/v1/nodes?os=true", STUB + " *.Attributes.*:str")],
    "node status <id> (0.10)": [PREFIX, READ_OLD, NODE_STATS, ALLOCATIONS, ALLOCATIONS, ALLOCATION_STATS],
    "node status -verbose <id> (2.0)": [
        PREFIX,
        READ_NEW,
        ALLOCATIONS,
        NODE_STATS,
        ALLOCATION_STATS,
        Step("GET", "/v1/volumes?type=csi&node_id={node}&namespace=*", "*:map"),
    ],
    "node status -self": [SELF],
    "node drain -enable (0.10)": [PREFIX, READ_OLD, drain(DRAIN_SPEC)],
    "node drain -enable -m text (2.0)": [PREFIX, READ_NEW, drain(DRAIN_SPEC, Meta={"message": "text"})],
    "node drain -disable": [PREFIX, READ_OLD, READ_NEW, drain(None)],
    "node eligibility -disable": [
        PREFIX,
        READ_OLD,
        Step(
            "PUT",
            "/v1/node/{node}/eligibility",
            WRITTEN,
            {"NodeID": "{node}", "Eligibility": "ineligible"},
        ),
    ],
    "node config": [
        Step("GET", "/v1/agent/servers", "*:str!"),
        Step("PUT", "/v1/agent/servers?address=a&address=b", status=501),
    ],
    "server members": [
        Step(
            "GET",
            "/v1/agent/members",
            "ServerName:str! ServerRegion:str! ServerDC:str! Members.*.Name:str! "
            "Members.*.Addr:str! Members.*.Port:int! Members.*.Status:str! "
            "Members.*.ProtocolCur:int Members.*.Tags.*:str! "
            "Members.*.Tags.build:str! Members.*.Tags.dc:str! "
            "Members.*.Tags.port:str! Members.*.Tags.region:str! "
            "Members.*.Tags.raft_vsn:str!",
        ),
        Step("GET", "/v1/status/leader?region=global", ":str!"),
    ],
    "server join": [Step("PUT", "/v1/agent/join?address=127.0.0.1:4647", "num_joined:int! error:str")],
    "server force-leave": [Step("PUT", "/v1/agent/force-leave?node=gone.global", text="")],
    "status": [Step("GET", "/v1/jobs", "*.ID:str! *.Status:str!")],
    "status <id>": [
        Step(
            "PUT",
            "/v1/search",
            "Matches.nodes.*:str! Truncations.*:bool!",
            {"Prefix": "{prefix}", "Context": "all", "AllowStale": False},
        )
    ],
    "eval status": [
        Step("GET", "/v1/evaluations?prefix={eval}", each(EVALUATION)),
        Step("GET", "/v1/evaluation/{eval}", EVALUATION),
        Step("GET", "/v1/evaluation/{eval}/allocations", "*.ID:str!"),
    ],
    "alloc status": [
        Step("GET", "/v1/allocations?prefix={alloc}", "*.ID:str! *.NodeID:str!"),
        Step(
            "GET",
            "/v1/allocation/{alloc}",
            "ID:str! Job.Version:int! Job.TaskGroups:list! Resources.CPU:int! "
            "TaskResources:map! Metrics.NodesEvaluated:int",
        ),
        ALLOCATION_STATS,
    ],
    "operator raft list-peers": [
        Step(
            "GET",
            "/v1/operator/raft/configuration?stale=",
            "Servers.*.Node:str! Servers.*.ID:str! Servers.*.Address:str! "
            "Servers.*.Leader:bool! Servers.*.Voter:bool! "
            "Servers.*.RaftProtocol:str!",
        )
    ],
    "operator raft remove-peer": [
        Step("DELETE", "/v1/operator/raft/peer?id=nobody", status=404),
        Step("DELETE", "/v1/operator/raft/peer", status=400),
    ],
    "operator autopilot get-config": [Step("GET", "/v1/operator/autopilot/configuration", AUTOPILOT)],
    "operator autopilot set-config": [
        Step("GET", "/v1/operator/autopilot/configuration", AUTOPILOT),
        Step(
            "PUT",
            "/v1/operator/autopilot/configuration?cas=1",
            ":bool!",
            {
                "CleanupDeadServers": True,
                "LastContactThreshold": "200ms",
                "MaxTrailingLogs": 250,
                "ServerStabilizationTime": "10s",
                "EnableRedundancyZones": False,
                "DisableUpgradeMigration": False,
                "EnableCustomUpgrades": False,
                "CreateIndex": 1,
                "ModifyIndex": 1,
            },
        ),
    ],
    "operator scheduler get-config (2.0)": [Step("GET", "/v1/operator/scheduler/configuration", SCHEDULER)],
    "operator scheduler set-config (2.0)": [
        Step("GET", "/v1/operator/scheduler/configuration", SCHEDULER),
        Step(
            "PUT",
            "/v1/operator/scheduler/configuration?cas=1",
            "Updated:bool! Index:int!",
            {
                "SchedulerAlgorithm": "spread",
                "PreemptionConfig": {
                    "SystemSchedulerEnabled": False,
                    "SysBatchSchedulerEnabled": False,
                    "BatchSchedulerEnabled": False,
                    "ServiceSchedulerEnabled": False,
                },
                "MemoryOversubscriptionEnabled": False,
                "RejectJobRegistration": False,
                "PauseEvalBroker": False,
                "CreateIndex": 1,
                "ModifyIndex": 1,
            },
        ),
    ],
    "operator autopilot health (2.0)": [
        Step(
            "GET",
            "/v1/operator/autopilot/health",
            "Healthy:bool! FailureTolerance:int! Leader:str! Voters.*:str! "
            "Servers.*.ID:str! Servers.*.LastContact:str! "
            "Servers.*.StableSince:time!",
        )
    ],
    "monitor": [
        Step("GET", "/v1/agent/monitor?log_level=warn", "Data:str"),
        Step("GET", "/v1/agent/monitor?log_level=loud", status=400),
    ],
    "agent-info": [SELF],
    "system gc": [Step("PUT", "/v1/system/gc", text="")],
    "system reconcile summaries": [Step("PUT", "/v1/system/reconcile/summaries", text="")],
    "node pool (2.0)": [
        Step("PUT", "/v1/node/pools", body={"Name": "gpu"}, text=""),
        Step("GET", "/v1/node/pools", each(POOL)),
        Step("GET", "/v1/node/pool/gpu", POOL),
        Step("GET", "/v1/node/pool/default/nodes", STUB),
        Step("GET", "/v1/node/pool/default/jobs", "*.ID:str! *.NodePool:str!"),
        Step("DELETE", "/v1/node/pool/gpu", text=""),
    ],
    "node meta read (2.0)": [Step("GET", "/v1/client/metadata?node_id={node}")],
}  # fmt: skip

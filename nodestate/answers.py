"""Re-exports the types of the server's answers, under the names that users' programs import.

Nearly all of the classes are defined in `nodestate.wire`.
"""

from nodestate.client.operator import SnapshotSent
from nodestate.wire.nodes import (
    DrainShown as DrainView,
    DrainSpec,
    GroupShown as GroupDrain,
    NodeRegistered as Registered,
    NodesRegistered as BatchRegistered,
    NodeStub,
    NodeWritten as Written,
    ServerListed as ServerInfo,
)
from nodestate.wire.operator import (
    Health,
    LeadershipTransferred,
    Member,
    Members,
    PartHealth as ServerHealth,
    Peer,
    RaftConfiguration,
    RaftServer,
)
from nodestate.wire.work import (
    Allocation,
    AllocationJob,
    AllocationResources,
    AllocationsReported as Indexed,
    DesiredUpdates,
    JobPlanned as JobPlan,
    JobStub,
    JobWritten,
    PlanAnnotations,
)

__all__ = [
    "Allocation",
    "AllocationJob",
    "AllocationResources",
    "BatchRegistered",
    "DesiredUpdates",
    "DrainSpec",
    "DrainView",
    "GroupDrain",
    "Health",
    "Indexed",
    "JobPlan",
    "JobStub",
    "JobWritten",
    "LeadershipTransferred",
    "Member",
    "Members",
    "NodeStub",
    "Peer",
    "PlanAnnotations",
    "RaftConfiguration",
    "RaftServer",
    "Registered",
    "ServerHealth",
    "ServerInfo",
    "SnapshotSent",
    "Written",
]

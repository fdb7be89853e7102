"""The one table of all keys of a job, which says whether each key works or is ignored.

`keys` uses the table for its warnings. `features`, `later_fields` and `agent_support` look in a
group for the keys of the kind `needed`. `tests/jobspec/test_field_kinds.py` checks that all these
modules agree with the table.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from nodestate.jobspec import blocks
from nodestate.model import batch, job, node


class Kinds(NamedTuple):
    """The keys of one block of a job, grouped by what nodestate does with them.

    Each field is a string of keys separated by spaces. Everything nested in a key that does not
    work is of the same kind as that key.
    """

    works: str
    """Keys that take effect on the servers or on an agent. If an agent lacks one, the scheduler
    avoids that agent, or the user is warned."""
    harmless: str = ""
    """Keys that are ignored, with a warning."""
    needed: str = ""
    """Keys that are stored, but that no agent supports. Only simulated nodes get such a group."""
    of_servers: str = ""
    """Keys that servers set, and users do not. Clients send them back with a job they have read."""


_RULE: Final = "LTarget RTarget Operand"
_PACE: Final = "MaxParallel HealthCheck MinHealthyTime HealthyDeadline"

KINDS: Final[Mapping[type[msgspec.Struct], Kinds]] = {
    job.Job: Kinds(
        "ID Name Namespace Region Type Priority Datacenters NodePool Stop AllAtOnce Meta "
        "Constraints Affinities Spreads TaskGroups Update Migrate Reschedule Periodic "
        "ParameterizedJob UI",
        harmless="ConsulNamespace VaultNamespace ConsulToken VaultToken Multiregion",
        of_servers="Status StatusDescription Stable Version SubmitTime CreateIndex "
        "ModifyIndex JobModifyIndex ExplicitUpdate ParentID Dispatched Payload "
        "DispatchIdempotencyToken NomadTokenID VersionTag Strict",
    ),
    job.JobUi: Kinds("Description Links"),
    job.JobLink: Kinds("Label URL"),
    batch.Periodic: Kinds("Enabled Spec Specs SpecType ProhibitOverlap TimeZone"),
    batch.Parameterized: Kinds("Payload MetaRequired MetaOptional"),
    job.Constraint: Kinds(_RULE),
    job.Affinity: Kinds(f"{_RULE} Weight"),
    job.Spread: Kinds("Attribute Weight SpreadTarget"),
    job.SpreadTarget: Kinds("Value Percent"),
    # Groups
    job.TaskGroup: Kinds(
        "Name Count Tasks Meta Constraints Affinities Spreads Update Migrate Networks "
        "RestartPolicy ReschedulePolicy EphemeralDisk Services Volumes ShutdownDelay "
        "Scaling MaxClientDisconnect StopAfterClientDisconnect Disconnect MaxRunDuration "
        "PreventRescheduleOnLost",
        harmless="Consul",
    ),
    job.UpdateStrategy: Kinds(
        f"{_PACE} Stagger ProgressDeadline AutoRevert AutoPromote Canary",
        of_servers="ExplicitPace",
    ),
    job.MigrateStrategy: Kinds(f"{_PACE} StartFirst"),
    job.RestartPolicy: Kinds("Attempts Interval Delay Mode RenderTemplates"),
    job.ReschedulePolicy: Kinds(
        "Attempts Interval Delay DelayFunction MaxDelay Unlimited"
    ),
    job.EphemeralDisk: Kinds("Sticky SizeMB Migrate"),
    job.Disconnect: Kinds("LostAfter Replace Reconcile StopOnClientAfter"),
    job.Scaling: Kinds(
        "Type Policy Min Max Enabled", of_servers=" ".join(job.SCALING_OF_SERVERS)
    ),
    job.VolumeRequest: Kinds(
        "Name Type Source ReadOnly",
        harmless="AccessMode AttachmentMode MountOptions",
        needed="PerAlloc Sticky",
    ),
    node.NetworkResource: Kinds(
        "Mode ReservedPorts DynamicPorts Hostname DNS",
        harmless="Device CIDR IP MBits CNI",
    ),
    node.Port: Kinds("Label Value To HostNetwork", harmless="IgnoreCollision"),
    node.DNSConfig: Kinds("Servers Searches Options"),
    # Tasks
    job.Task: Kinds(
        "Name Driver User Config Env Meta Services Templates Artifacts VolumeMounts "
        "Constraints Affinities Resources DispatchPayload KillTimeout KillSignal LogConfig "
        "Leader ShutdownDelay RestartPolicy Lifecycle Identity Actions Secrets",
        harmless="Kind Consul ScalingPolicies Identities",
        needed="Vault Schedule CSIPluginConfig",
    ),
    job.Resources: Kinds(
        "CPU Cores MemoryMB MemoryMaxMB Networks Devices",
        harmless="IOPS DiskMB NUMA SecretsMB",
    ),
    job.DeviceRequest: Kinds("Name Count Constraints Affinities"),
    job.LogConfig: Kinds("MaxFiles MaxFileSizeMB Disabled Enabled"),
    job.Lifecycle: Kinds("Hook Sidecar"),
    job.Identity: Kinds(
        "Env File",
        harmless="Name Audience ChangeMode ChangeSignal Filepath ServiceName TTL "
        "ExtraClaims",
    ),
    job.JobAction: Kinds("Name Command Args"),
    job.TaskSecret: Kinds("Name Provider Path Config", harmless="Env"),
    blocks.Template: Kinds(
        "SourcePath DestPath EmbeddedTmpl ChangeMode ChangeScript ChangeSignal Once Splay "
        "Perms Uid Gid LeftDelim RightDelim Envvars Wait ErrMissingKey",
        harmless="VaultGrace",
    ),
    blocks.ChangeScript: Kinds(
        "Command Args Timeout FailOnError", needed="RunOnFirstRender"
    ),
    blocks.TemplateWait: Kinds("Min Max"),
    blocks.Artifact: Kinds(
        "GetterSource GetterOptions GetterHeaders GetterMode RelativeDest",
        harmless="GetterInsecure Chown",
    ),
    blocks.VolumeMount: Kinds(
        "Volume Destination ReadOnly PropagationMode SELinuxLabel"
    ),
    # Services
    blocks.JobService: Kinds(
        "Name TaskName PortLabel AddressMode Address Tags CanaryTags Meta CanaryMeta Checks "
        "CheckRestart OnUpdate Provider EnableTagOverride TaggedAddresses",
        harmless="Identity Weights Cluster Kind",
        needed="Connect",
        of_servers="ID Namespace",
    ),
    blocks.ServiceCheck: Kinds(
        "Name Type Command Args Path Protocol PortLabel AddressMode Interval Timeout "
        "InitialStatus TLSServerName TLSSkipVerify Method Header Body CheckRestart TaskName "
        "SuccessBeforePassing FailuresBeforeCritical OnUpdate GRPCService GRPCUseTLS",
        harmless="Expose Advertise Notes FailuresBeforeWarning",
        of_servers="ID",
    ),
    blocks.CheckRestart: Kinds("Limit Grace IgnoreWarnings"),
}

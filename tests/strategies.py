"""Hypothesis strategies for nodes and commands. They use few keys, so that commands interact."""

import hashlib
from functools import cache, partial

from hypothesis import strategies as st
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.command import (
    ApplyNodeMeta,
    Census,
    CompletedDrain,
    CompleteDrains,
    ConditionReport,
    DeleteNodePools,
    DeleteNodeRule,
    EmitNodeEvents,
    EndDoubt,
    EndHolds,
    EvaluateNode,
    ExpireConditions,
    ExplainStatus,
    MissExternalHeartbeats,
    MissHeartbeats,
    PurgeNodes,
    RaiseVersion,
    RegisterNodes,
    Registration,
    ReleaseHold,
    ReportExternalNodes,
    SetConditions,
    SetDrain,
    SetEligibility,
    SetHold,
    SetOverallBudget,
    SetRuleStanding,
    StepClock,
    SuspectNodes,
    TakeRuleStep,
    UpdateNodeStatus,
    UpdateSetting,
    UpsertNodePools,
    UpsertNodeRule,
)
from nodestate.model.node import (
    ConditionStatus,
    CpuResources,
    DeviceAttribute,
    DeviceInstance,
    DeviceResource,
    DiskResources,
    DrainStrategy,
    Driver,
    HostVolume,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeEvent,
    NodeKey,
    NodePool,
    NodeResources,
    NodeStatus,
    Port,
    ReservedNetworks,
    ReservedResources,
    compute_class,
)
from nodestate.model.node_rule import (
    Action,
    Budget,
    NodeRule,
    Relapses,
    Repair,
    RuleDrain,
    Standing,
    Step,
)
from nodestate.model.settings import AutopilotSettings, SchedulerSettings
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import LATEST_VERSION
from tests.build import VERSIONS

HOUR_NS = 3_600 * 10**9
NOW_NS = 1_700_000_000 * 10**9
INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1
SECRETS = tuple(hashlib.sha256(text).digest() for text in (b"one", b"two"))
KEYS = tuple(NodeKey(f"{number:032x}") for number in range(1, 6))
EXTERNAL_KEY = KEYS[-1]
EXTERNAL_INDEX = 6
"""The index at which `worked_state` registers its external node."""

# Time goes backwards between leaders.
times_ns = st.integers(NOW_NS - 2 * HOUR_NS, NOW_NS + 2 * HOUR_NS)
timestamps = st.just(NO_TIME) | times_ns.map(Timestamp)
words = st.sampled_from(("", "a", "b", "linux", "é", "\u2028", "<&>"))
counts = st.integers(0, 5) | st.sampled_from((INTEGER_MIN, INTEGER_MAX))
keys = st.sampled_from(KEYS)
mostly_external_keys = st.just(EXTERNAL_KEY) | keys
secrets = st.sampled_from((SECRETS[0], SECRETS[0], SECRETS[0], SECRETS[1]))
seeds = st.binary(min_size=16, max_size=16)
statuses = st.sampled_from(NodeStatus)
durations_ns = st.sampled_from((0, -1, 1, HOUR_NS, -HOUR_NS, INTEGER_MIN, INTEGER_MAX))
asked_by = st.sampled_from(("anonymous", "server", "5d7bc1a5-accessor"))


def optional(strategy):
    """Return the strategy with `None` among its values."""
    return st.none() | strategy


def texts(key=None):
    """Return a strategy for a map of strings: `None`, empty, or with a few entries."""
    names = key or st.sampled_from(("arch", "kernel.name", "unique.name", "z", ""))
    return optional(st.dictionaries(names, words, max_size=3))


def record(kind, **fields):
    """Return a strategy for records of `kind`, in which any field may keep its default."""
    return st.fixed_dictionaries({}, optional=fields).map(lambda given: kind(**given))


def few(strategy):
    return optional(st.lists(strategy, max_size=2))


ports = record(Port, label=words, value=counts, to=counts)
networks = record(
    NetworkResource,
    mode=words,
    device=words,
    cidr=words,
    ip=words,
    mbits=counts,
    reserved_ports=few(ports),
    dynamic_ports=few(ports),
)
device_attributes = record(
    DeviceAttribute,
    float_=optional(st.floats(allow_nan=False)),
    int_=optional(counts),
    string=optional(words),
    bool_=optional(st.booleans()),
    unit=words,
)
devices = record(
    DeviceResource,
    vendor=words,
    type=words,
    name=words,
    instances=few(record(DeviceInstance, id=words, healthy=st.booleans())),
    attributes=optional(st.dictionaries(words, device_attributes, max_size=2)),
)
amounts = {
    "cpu": record(CpuResources, cpu_shares=counts),
    "memory": record(MemoryResources, memory_mb=counts),
    "disk": record(DiskResources, disk_mb=counts),
}
resources = record(
    NodeResources, networks=few(networks), devices=few(devices), **amounts
)
reserved = record(
    ReservedResources,
    networks=record(ReservedNetworks, reserved_host_ports=words),
    **amounts,
)
legacy_resources = record(LegacyResources, cpu=counts, networks=few(networks))
drivers = record(
    Driver,
    attributes=texts(),
    detected=st.booleans(),
    healthy=st.booleans(),
    health_description=words,
    update_time=timestamps,
)
node_events = record(
    NodeEvent,
    message=words,
    subsystem=words,
    details=texts(),
    timestamp=timestamps,
    create_index=counts,
)
drain_strategies = st.builds(
    DrainStrategy, deadline=durations_ns, ignore_system_jobs=st.booleans()
)


@cache  # building a strategy costs more than drawing from it
def nodes(key=KEYS[0]):
    """Return nodes as agents send them, with their computed class."""
    sent = record(
        partial(Node, id=key),
        name=words,
        datacenter=st.sampled_from(("dc1", "dc2")),
        node_class=words,
        node_pool=st.sampled_from(("default", "gpu")),
        http_addr=words,
        tls_enabled=st.booleans(),
        attributes=texts(),
        meta=texts(),
        links=texts(),
        drivers=optional(st.dictionaries(words, drivers, max_size=2)),
        host_volumes=optional(
            st.dictionaries(words, record(HostVolume, path=words), max_size=2)
        ),
        resources=optional(legacy_resources),
        reserved=optional(legacy_resources),
        node_resources=optional(resources),
        reserved_resources=optional(reserved),
        status=statuses,
        status_description=words,
        scheduling_eligibility=st.sampled_from(("eligible", "ineligible", "", "open")),
        drain=st.booleans(),
        drain_strategy=optional(drain_strategies),
        events=st.lists(node_events, max_size=2).map(tuple),
        create_index=counts,
        modify_index=counts,
    )
    return sent.map(lambda node: replace(node, computed_class=compute_class(node)))


@cache
def external_nodes(key):
    """Return external nodes as a server proposes them, with their computed class."""
    sent = st.builds(
        partial(Node, id=key, external=True),
        name=st.sampled_from(("db", "a")),
        address=st.sampled_from((UNSET, "192.0.2.1")),
        ttl=st.sampled_from((HOUR_NS, UNSET)),
        datacenter=st.sampled_from(("dc1", "dc2")),
        node_pool=st.sampled_from(("default", "gpu")),
        meta=texts(),
        status=st.sampled_from((NodeStatus.READY, NodeStatus.DOWN)),
        scheduling_eligibility=st.sampled_from(("eligible", "ineligible")),
    )
    return sent.map(lambda node: replace(node, computed_class=compute_class(node)))


@st.composite
def ordinary_registrations(draw):
    key = draw(keys)
    return Registration(key, draw(nodes(key)), draw(secrets))


@st.composite
def external_registrations(draw):
    key = draw(mostly_external_keys)
    return Registration(
        key,
        draw(external_nodes(key)),
        b"",
        is_by_name=draw(st.booleans()),
        cas_index=draw(st.sampled_from((None, None, 0, EXTERNAL_INDEX))),
    )


def registrations():
    """Return registrations of both kinds of node, on the keys that other commands use too."""
    return ordinary_registrations() | external_registrations()


_DRAWN_KINDS = set()


def command(kind, **fields):
    _DRAWN_KINDS.add(kind)
    return st.builds(kind, at_ns=times_ns, asked_by=asked_by, **fields)


pool_names = st.sampled_from(("default", "gpu", "arm"))
pools = st.builds(NodePool, name=pool_names, description=words, meta=texts())

completed_drains = st.builds(
    CompletedDrain,
    key=keys,
    modify_index=st.integers(10, 40),
    deadline_reached=st.booleans(),
)

# An external node's timer counts only if it has the node's `create_index` and TTL.
external_timers = st.just((EXTERNAL_INDEX, HOUR_NS)) | st.tuples(
    st.integers(EXTERNAL_INDEX, 20), st.sampled_from((HOUR_NS, 1))
)

rule_names = st.sampled_from(("disk", "gpu"))
reports = st.builds(
    ConditionReport,
    name=rule_names,
    healthy=st.sampled_from((False, False, True, None)),
    message=words,
    ttl=st.sampled_from((0, HOUR_NS)) | durations_ns,
)
budgets = record(
    Budget, nodes=counts, percent=counts, per=st.sampled_from(("Meta.z", "NodeClass"))
)
node_rules = st.builds(
    NodeRule,
    name=rule_names,
    condition=rule_names,
    for_=durations_ns,
    action=st.sampled_from(Action),
    drain=record(RuleDrain, deadline=durations_ns),
    dispatch=optional(st.just(Repair(job_id="sys"))),
    budget=budgets,
    relapses=record(Relapses, count=counts, within=durations_ns),
)
rule_commands = st.one_of(
    command(
        SetConditions,
        key=keys,
        reports=st.lists(reports, max_size=2).map(tuple),
        secret_sha256=optional(secrets),
    ),
    command(
        ApplyNodeMeta,
        key=keys,
        meta=st.dictionaries(words, optional(words), max_size=2),
        seed=seeds,
    ),
    command(
        StepClock,
        before_index=st.integers(0, 30),
        before_ns=st.sampled_from([0, 1_700_000_000 * 10**9, 3_000_000_000 * 10**9]),
    ),
    command(ExpireConditions, keys=st.lists(keys, max_size=3).map(tuple)),
    command(
        SuspectNodes,
        keys=st.lists(keys, max_size=3).map(tuple),
        heard=st.lists(keys, max_size=2).map(tuple),
        seed=seeds,
    ),
    command(EndDoubt, keys=st.lists(keys, max_size=3).map(tuple), seed=seeds),
    command(
        ReportExternalNodes,
        keys=st.lists(mostly_external_keys, max_size=3).map(tuple),
        is_down=st.booleans(),
    ),
    command(
        MissExternalHeartbeats,
        nodes=st.dictionaries(mostly_external_keys, external_timers, max_size=3),
    ),
    command(UpsertNodeRule, rule=node_rules, cas_index=optional(st.just(0))),
    command(DeleteNodeRule, name=rule_names, seed=seeds),
    command(SetRuleStanding, name=rule_names, standing=st.sampled_from(Standing)),
    command(SetOverallBudget, budget=budgets),
    command(
        TakeRuleStep,
        rule=rule_names,
        rule_index=st.integers(10, 20),
        key=keys,
        cause=optional(st.tuples(st.sampled_from(ConditionStatus), times_ns)),
        step=st.sampled_from(Step),
        matching_count=counts,
        census=optional(st.builds(Census, counts, counts)),
        seed=seeds,
    ),
)


@cache
def commands():
    """Return the commands about nodes, their rules and pools, and settings, on few keys."""
    few_keys = st.lists(keys, max_size=3).map(tuple)
    # Old state versions refuse a batch with an external node, so not all batches are mixed.
    batches = (ordinary_registrations(), external_registrations(), registrations())
    registering = [
        command(
            RegisterNodes,
            registrations=st.lists(one, max_size=3).map(tuple),
            seed=seeds,
        )
        for one in batches
    ]
    others = (
        command(
            UpdateNodeStatus,
            key=keys,
            status=statuses,
            secret_sha256=secrets,
            seed=seeds,
        ),
        command(
            MissHeartbeats,
            keys=few_keys,
            seed=seeds,
            doubt_ns=st.sampled_from([0, 10**9]),
            keeps_work=st.booleans(),
        ),
        command(
            EmitNodeEvents,
            key=keys,
            secret_sha256=secrets,
            events=st.lists(node_events, max_size=12).map(tuple),
        ),
        command(
            SetDrain,
            key=keys,
            strategy=optional(drain_strategies),
            mark_eligible=st.booleans(),
            accessor_id=st.sampled_from(("", "token:acls-disabled")),
            meta=texts(),
            reason=words,
            seed=seeds,
        ),
        command(
            CompleteDrains, drains=st.lists(completed_drains, max_size=3).map(tuple)
        ),
        command(
            SetEligibility,
            key=keys,
            eligibility=st.sampled_from(("eligible", "ineligible", "bogus", "")),
            reason=words,
            seed=seeds,
        ),
        command(
            SetHold,
            key=keys,
            owner=st.sampled_from(("oncall", "roll")),
            reason=words,
            drain=st.none() | st.builds(DrainStrategy, deadline=st.integers(-1, 2)),
            seed=seeds,
        ),
        command(
            ReleaseHold,
            key=keys,
            owner=st.sampled_from(("oncall", "roll", "eligibility")),
            seed=seeds,
        ),
        command(EndHolds, keys=few_keys, seed=seeds),
        command(
            ExplainStatus,
            node_key=keys,
            reasons=st.dictionaries(st.just("drainer"), words),
        ),
        command(EvaluateNode, key=keys, seed=seeds),
        command(PurgeNodes, keys=few_keys, seed=seeds),
        command(RaiseVersion, version=st.just(LATEST_VERSION)),
        command(
            UpdateSetting,
            setting=st.one_of(
                st.builds(AutopilotSettings, cleanup_dead_servers=st.booleans()),
                st.builds(SchedulerSettings, pause_eval_broker=st.booleans()),
            ),
            is_index_enforced=st.booleans(),
            enforced_index=st.integers(0, 9),
        ),
        command(UpsertNodePools, pools=st.lists(pools, max_size=2).map(tuple)),
        command(DeleteNodePools, names=st.lists(pool_names, max_size=2).map(tuple)),
    )
    return st.one_of(*registering, *others, rule_commands)


def drawn_kinds():
    """Return the classes of the commands that `commands` draws."""
    commands()  # calls `command` for each of them
    return frozenset(_DRAWN_KINDS)


versions = st.sampled_from(VERSIONS)


def sequences(*, min_size=6, max_size=25):
    """Return a strategy for lists of commands, as they may follow each other in a log."""
    return st.lists(commands(), min_size=min_size, max_size=max_size)

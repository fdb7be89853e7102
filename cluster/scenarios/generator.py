"""Draws scenarios from seeds: short ones for the simulation, long storms for real servers.

Each simulated scenario has a random subset of the faults, at rates of its own, so that
one kind cannot always mask another (swarm testing). Real time is too costly for that: a
storm goes through all kinds in shuffled order. Both stay within what the product
promises: damage that survives a restart hits a fixed minority of simulated disks, and
one real disk at a time.

The servers' limits are set low, so that segments fill, snapshots become due and followers fall
behind within seconds. `SCENARIOS` has the faults of each family. The families' workloads are:

- `all`, `calm`, and the families that are named after their faults: clients register, drain,
  hold and purge a few shared nodes, read them and watch them. After an unknown outcome, some
  retry on another server with the same idempotency key.
- `work`: the leader's services run. Operators register, change, break and stop jobs, drain and
  purge nodes, and restore snapshots. Simulated agents fail tasks, restart, fall silent and die.
  In the end the jobs are mended and large nodes join, and the cluster must come to rest.
- `health`: nodes in two racks and two classes fall ill and recover, alone or all at once.
  Operators change rules and release their holds, and every job needs GPUs.
- `variables`: clients use variables, and operators rotate keys and restore snapshots. Keyrings are
  lost only here, and members are replaced only here and in `agents`. The two faults never overlap.
- `locks`: clients acquire and renew locks, and then release them, die or pause. Operators
  rotate keys and restore snapshots, but revoke no lock. `health-locks` is `health` with such
  clients.
- `followers`: one of the families in `FOLLOWED`, with clients that keep copies of lists.
- `inventory`: `work` with such clients, and with tools that keep external nodes and tag nodes.
- `agents`, `silence` and `gaps`: see the modules `hosts`, `silence` and `gaps` of this package.

Some seeds of `work`, `health`, `agents` and `clocks` also get what the module `clock_steps` draws.
Only the simulation has drains that start a replacement before they stop the old allocation.
"""

import math
import random
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, override

from msgspec.structs import replace

from cluster.faults.catalogue import CATALOGUE, Value
from cluster.history import ALL_NODES, Part, Verb
from cluster.scenario import Environment, Scenario, Step
from cluster.scenarios.clock_steps import with_clock_steps
from cluster.scenarios.gaps import draw_gaps
from cluster.scenarios.hosts import draw_hosts
from cluster.scenarios.silence import draw_silence
from cluster.stage import FOLLOWER, LEADER, names_of
from cluster.workload import operations as ops
from cluster.workload.operations import Operation, Workload
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION

DURATION_MS: Final = 4000
SERVER_COUNTS: Final = (3, 3, 3, 5, 1)
DOWN_MS: Final = 1200
CLOCKS: Final = "clocks"
WORK: Final = "work"
VARIABLES: Final = "variables"
HEALTH: Final = "health"
LOCKS: Final = "locks"
HEALTH_LOCKS: Final = "health-locks"
AGENTS: Final = "agents"
SILENCE: Final = "silence"
GAPS: Final = "gaps"
FOLLOWERS: Final = "followers"
INVENTORY: Final = "inventory"
FOLLOWED: Final = (
    "all",
    "members",
    "members",
    "crashes",
    "links",
    HEALTH,
    HEALTH,
    WORK,
)
VERBS: Final = (
    "register",
    "down",
    "close",
    "open",
    "drain",
    "undrain",
    "purge",
    "miss",
)
FIRST_DRAWN_OP: Final = 20_000
"""The number of the first operation drawn for a `workload`. Lower numbers are left for the
operations that a scenario lists."""
SETTINGS: Final = {
    "raft_heartbeat_s": 0.2,
    "election_timeout_s_min": 0.6,
    "election_timeout_s_max": 1.2,
}


ENDLESS_SHARE: Final = 0.1
"""The share of simulated faults that last until the scenario ends."""
HOUR_MS: Final = 3_600_000
NEAR_MS: Final = 1000
FAR_MS: Final = (-24 * HOUR_MS, -HOUR_MS, HOUR_MS, 24 * HOUR_MS)
WRONG_CLOCK_LASTS_MS: Final = (0, 0, 1500, 5000)
"""The choices for how long a clock stays wrong; 0 is for good, even over a server's restart."""
HISTORY_EVERY: Final = 4
"""One in this many seeds has simulated servers that keep a history, and a client that reads past
states."""
HOLDS_EVERY: Final = 7
"""One in this many seeds has clients that also hold nodes and release them."""
VARIABLES_EVERY: Final = 6
"""One in this many seeds, whatever its faults, has clients that also use variables, and service
jobs that register services."""
FOLLOWERS_EVERY: Final = 10
"""One in this many seeds has clients that keep copies of lists. That applies to every scenario
family without real agents."""
FIRST_VARIABLE_OP: Final = 10_000
FIRST_KEY_OP: Final = 20_000
VARIABLE_STEPS: Final = (ops.PutVariable,) * 3 + (ops.DeleteVariable, ops.ReadVariable)
OLD_STATE_EVERY: Final = 5
"""One in this many seeds stays at the previous release's state version, as during an upgrade, if
that version is not the latest."""
LASTS_MS: Final = (50, 300, 900, 1500)

Choices = Mapping[str, Sequence[Value]]
_EITHER: Final = (False, True)
_ANYWHERE: Final[Choices] = {"place": range(1 << 30)}
_ONE: Final = (LEADER, LEADER, FOLLOWER, FOLLOWER)
_SOME: Final = (*_ONE, "minority", "majority", "all")
CHOICES: Final[Mapping[str, Choices]] = {
    "kill": {"target": _SOME, "callbacks": range(60)},
    "pause": {"target": _SOME},
    "rolling_restart": {"target": ("all",), "every_ms": (100, 400)},
    "crash_loop": {"every_ms": (100, 400)},
    "kill_when": {
        "moment": ("syncing", "leading", "snapshotting"),
        "has_power_loss": (False, True, True),
    },
    "slow_process": {"target": _SOME, "percent": (5, 20, 50)},
    "slow_apply": {"target": ("all",), "by_ms": (20, 300, 900, 2500)},
    "jump_clock": {
        "target": _SOME,
        "by_ms": (-24 * HOUR_MS, -HOUR_MS, -500, 500, HOUR_MS, 24 * HOUR_MS),
    },
    "sleep": {"target": ("all",), "by_ms": (HOUR_MS, 8 * HOUR_MS)},
    "drift_clock": {"target": _SOME, "percent": (50, 90, 110, 300)},
    "shift_boot_clock": {"by_ms": (-1_000_000, 1_000_000)},
    "isolate": {"target": _SOME[:-1], "is_one_way": (False, False, True)},
    "cut": {"is_both_ways": _EITHER},
    "slow": {"by_ms": (20, 100, 400), "jitter_ms": (0, 0, 200)},
    "lose": {"percent": (2, 10, 40)},
    "limit_bandwidth": {"bytes_per_s": (2_000, 20_000)},
    "flap": {"every_ms": (50, 250, 900), "for_ms": (600, 1800, 3000)},
    "chase_leader": {
        "target": ("all",),
        "every_ms": (50, 250, 900),
        "for_ms": (600, 1800, 3000),
    },
    "linger": {"lag_ms": (10, 60, 300)},
    "garble": {"kind": ("noise", "half", "giant"), "place": range(1000)},
    "fail_disk": {"action": ("write", "sync", "create")},
    "slow_disk": {"target": _SOME, "by_ms": (10, 80, 400, 3000)},
    "power_loss": {"target": _SOME, "callbacks": range(60)},
    "tear_write": {"place": range(4096)},
    "lose_sectors": {"count": (2, 8)},
    **dict.fromkeys(("flip_bit", "cut_file", "lose_file", "misdirect"), _ANYWHERE),
    "wipe": {"for_ms": LASTS_MS},
    "replace": {
        "target": (*_ONE, "all", "all"),
        "how": ("emptied", "removed", "alone"),
        "alone_ms": (0, 2000),
    },
    "lose_keyring": {"target": (*_ONE, "all", "all"), "is_emptied": _EITHER},
    "starve": {"target": (FOLLOWER,), "for_ms": (2500,)},
    "cut_snapshot": {"target": (FOLLOWER,), "pieces": (1, 1, 2, 4), "for_ms": (1500,)},
    "damage_snapshot": {"reader": ("operator", "peer", "peer"), **_ANYWHERE},
    "flood": {"count": (10, 60)},
    "lose_answers": {"target": _SOME},
    "park_watchers": {"count": (30,)},
}
"""The choices for each fault's parameters, and for its target and duration if they are unusual."""
REAL_CHOICES: Final[Mapping[str, Choices]] = {
    "kill_when": {"target": (FOLLOWER,)},  # only a follower can become leader
    "bridge": {"target": (FOLLOWER,)},  # followers send each other no messages
    "strand": {"target": (LEADER,), "for_ms": range(6000, 8000)},
    "limit_bandwidth": {"bytes_per_s": (20_000,)},
    "replace": {"target": _ONE, "how": ("emptied", "removed")},  # slow, so never all
    "starve": {"sync_ms": (2500,)},
    "cut_snapshot": {"pieces": (1,)},
    "flood": {"count": (200,)},
    "park_watchers": {"count": (200,)},
}
"""Overrides of `CHOICES` for real servers, which carry more load."""
VARIANTS: Final[Mapping[str, tuple[str, Choices]]] = {
    "power_off": (
        "power_loss",
        {"target": ("all",), "callbacks": (0,), "for_ms": range(20, 400)},
    ),
    "kill_syncing": ("kill_when", {"moment": ("syncing",)}),
    "kill_leading": ("kill_when", {"moment": ("leading",)}),
    "kill_snapshotting": ("kill_when", {"moment": ("snapshotting",)}),
    "empty_all": ("replace", {"target": ("all",), "how": ("emptied",)}),
    "replace_all": ("replace", {"target": ("all",), "how": ("removed",)}),
    "replace_alone": ("replace", {"how": ("alone",)}),
    "lose_keyrings": ("lose_keyring", {"target": ("all",)}),
    "hang_disks": (
        "slow_disk",
        {"by_ms": (400, 1500, 4000), "for_ms": range(200, 4200)},
    ),
}
"""Variants of faults, which are drawn under a name of their own. Each has the kind of fault, and
narrower choices for its parameters."""

_KILLS: Final = "kill|power_loss kill_syncing kill_leading kill_snapshotting power_off"
_RESTARTS: Final = "restart|rolling_restart|crash_loop|shift_boot_clock"
_LINKS: Final = (
    "cut isolate ring|bridge flap|chase_leader slow lose|limit_bandwidth"
    " break|break|refuse linger"
)
_DAMAGE: Final = "flip_bit|misdirect|cut_file|lose_file|lose_sectors"
_DISKS: Final = (
    f"slow_disk fail_disk|fail_disk|read_only fill_disk tear_write {_DAMAGE}"
)
_MEMBERS: Final = "wipe transfer remove starve cut_snapshot"
SCENARIOS: Final = {
    "all": f"{_KILLS} {_RESTARTS} {_LINKS} {_DISKS} {_MEMBERS} pause slow_process garble"
    " jump_clock drift_clock save_snapshot cut_clients|lose_answers flood|park_watchers",
    "crashes": f"{_KILLS} {_RESTARTS} tear_write",
    "links": f"{_LINKS} pause",
    CLOCKS: f"jump_clock drift_clock isolate pause {_RESTARTS}",
    "disks": f"{_DISKS} kill_syncing",
    "hangs": "hang_disks hang_disks kill|power_loss kill_leading power_off transfer"
    f" isolate cut pause {_RESTARTS}",
    "members": f"{_MEMBERS} kill|power_loss kill_leading kill_snapshotting isolate",
    "calm": "",
    AGENTS: "",  # drawn by `cluster.scenarios.hosts`
    SILENCE: "",  # drawn by `cluster.scenarios.silence`
    GAPS: "",  # `cluster.scenarios.gaps` draws aims in place of faults
    FOLLOWERS: "",
    INVENTORY: "",
    WORK: f"{_KILLS} pause cut isolate break|refuse slow slow_disk transfer save_snapshot",
    HEALTH: f"{_KILLS} pause cut isolate slow slow_disk transfer save_snapshot",
    VARIABLES: f"{_KILLS} {_RESTARTS} pause cut isolate break|refuse slow slow_disk"
    " fail_disk|read_only|fill_disk transfer save_snapshot",
    LOCKS: f"{_KILLS} {_RESTARTS} pause pause slow_process cut isolate flap|chase_leader"
    " break|refuse slow linger slow_disk transfer starve save_snapshot jump_clock jump_clock"
    " drift_clock cut_clients|lose_answers",
}
"""The kinds of fault in each family of scenarios. Kinds joined by `|` count as one choice when a
scenario's subset of faults is drawn."""
SCENARIOS[HEALTH_LOCKS] = SCENARIOS[HEALTH]
ADDED: Final = {
    "damage_snapshot": ("all", "disks", "members"),
    "slow_apply": ("all", "hangs", WORK, HEALTH, VARIABLES, LOCKS, HEALTH_LOCKS),
}
"""Kinds of fault that a share of the seeds get on top of their other faults, each with the families
in which that happens."""
ADDED_SHARE: Final = 0.25
STEPPED_SHARES: Final = {
    **dict.fromkeys((WORK, HEALTH, AGENTS), ADDED_SHARE),
    CLOCKS: 0.5,
}
"""By family, the share of seeds that also get deadlines, and steps of the cluster's time."""
_TRAPS: Final = ("kill_when", "tear_write", "fail_disk", "read_only", "fill_disk")
"""Faults that wait for a trigger: they get no end, and a `start` step follows them."""

STORM_GAP_MS: Final = (300, 2000)
STORM_LASTS_MS: Final = range(400, 2500)
STORM_QUIET_MS: Final = 8000
"""How long clients go on after the last fault, to check that they are served again."""
STORM_KINDS_MIN: Final = 10
STORM_FIRST: Final = ("stall_syncs", "starve", "lose_sectors", "power_off")
"""Faults that come early in every storm, since no other fault makes their bugs visible from outside
a server."""
LONG_STORM_S: Final = 240
LONG_STORM_FIRST: Final = ("empty_all", "replace_all", "replace_alone", "lose_keyrings")
"""Faults that also come early in a long storm, which thus has to replace each member three
times."""

WORK_DURATION_MS: Final = 12_000
WORK_BEGINNING_MS: Final = 1_500
WORK_QUIET_MS: Final = (8_000, 8_000, 8_000, 70_000)
"""How long the log must stay idle; 70 s outlasts the sleep of every leader service."""
WORK_SETTINGS: Final = {
    "raft_heartbeat_s": 0.25,
    "election_timeout_s_min": 0.75,
    "election_timeout_s_max": 1.5,
    "heartbeat_ttl_s_min": 1.5,
    "heartbeat_grace_s": 2.0,
    "failover_heartbeat_ttl_s": 3.0,
    "propose_timeout_s": 2.0,
}
JOBS: Final = {"api": "service", "web": "service", "sums": "batch", "logs": "system"}
SERVICES: Final = ("http", "admin", "metrics")
ROLLED: Final = "web"
UPDATES: Final = ((1, 0), (1, 0), (2, 0), (1, 1), (2, 2))
"""The choices for `max_parallel` and `canary` in the update block of the job `ROLLED`."""
DRAIN_DEADLINES_MS: Final = (0, 0, 800, 3000, 60_000, -1)
START_FIRST_EVERY: Final = 2
"""One in this many seeds has groups and operators that ask drains to start replacements first."""
TROUBLE_SHARE: Final = 0.35
"""The chance of each complication, such as a broken version of a service, restarts of agents, or
snapshot restores."""
CHORES_COUNT: Final = 20
"""The size of the batch job `chores`. It leaves more finished allocations than fit into a single
status report of an agent, under the simulation's low `REPORT_ALLOCATIONS_MAX`."""
RESTART_LASTS_MS: Final = (100, 1000, 5000)
WORK_STEPS: Final[Mapping[type[ops.WorkStep], tuple[float, Mapping[str, Any]]]] = {
    ops.DrainNode: (4, {"deadline_ms": DRAIN_DEADLINES_MS, "ignore_system_jobs": 0.3}),
    ops.RunJob: (2, {}),
    ops.StopJob: (0.5, {"is_purge": 0.5}),
    ops.UndrainNode: (1, {"mark_eligible": 0.6}),
    ops.OpenNode: (1.5, {"is_open": 0.7}),
    ops.EvaluateNode: (0.5, {}),
    ops.PurgeNode: (0.5, {}),
    ops.Hush: (1, {"for_ms": (500, 2500, 8000)}),
    ops.Perish: (0.4, {}),
    ops.FailTask: (1, {}),
}
"""The weight of each kind of step, and how to draw its fields: a tuple has a field's choices, and a
float is the chance that the field is true."""

RULES: Final = ("disk", "disk-too", "memory")
"""The names of the node rules. A rule is usually about the condition that its name begins with."""
CONDITIONS: Final = ("disk", "disk", "disk", "memory")
REPAIR: Final = "repair"
LABELS: Final = {"rack": ("r1", "r2"), "node_class": ("big", "big", "small")}
RULE_FIELDS: Final[Mapping[str, Sequence[Any]]] = {
    "node_class": ("", "", "big"),
    "for_ms": (0, 0, 300, 1500),
    "recover_ms": (0, 0, 300, 1500),
    "drains": _EITHER,
    "repair": ("", REPAIR),
    "is_per_rack": (False, False, True),
    "is_released_by_hand": (False,) * 7 + (True,),
    "relapses": (0, 2, 3),
    "within_ms": (4000, 1000 * HOUR_MS),
}
BUDGETS: Final = ((1, 0), (2, 0), (3, 0), (0, 10), (0, 40), (0, 50), (2, 75))
"""The choices for the budget of node rules, as (number of nodes, percent)."""
ALL_CLOCKS_EVERY: Final = 3
"""In the scenario family `health`, one in this many seeds makes all clocks jump and runs no job."""

CONTENDER_FIELDS: Final[Mapping[str, Sequence[Any]]] = {
    "ttl_ms": (1000, 1000, 1000, 2000),
    "delay_ms": (0, 0, 300, 1000),
    "wait_ms": (0, 2000, 6000),
    "hold_ms": (0, 500, 1500, 4000),
    "renew_ms": (100, 300, 1900, 2000),
    "pause_ms": (0, 0, 0, 2000, 2300, 3500),
    "dies": (False, False, True),
    "has_keys": _EITHER,
}
"""The choices for the fields of `Contend`. A renewal interval or a pause of about two TTLs races
with the lock's expiry."""


def _draw_step(
    rng: random.Random, name: str, at_ms: int, lasts_ms: Sequence[int], more: Choices
) -> Step:
    fault, narrower = VARIANTS.get(name, (name, {}))
    usual: Choices = {
        "target": _ONE,
        "for_ms": (0,) if CATALOGUE[fault].is_brief else lasts_ms,
    }
    choices = {**usual, **CHOICES.get(fault, {}), **narrower, **more}
    told = {key: rng.choice(values) for key, values in choices.items()}
    target, for_ms = str(told.pop("target")), int(told.pop("for_ms"))
    return Step(at_ms=at_ms, fault=fault, target=target, for_ms=for_ms, parameters=told)


def draw_storm(
    seed: int, *, seconds: float, servers: int, workload: Workload, skipped: Set[str]
) -> Scenario:
    """Return a random scenario for real servers, without the kinds of fault in `skipped`."""
    rng = random.Random(f"{seed}/storm")  # noqa: S311  no secrets
    kinds = sorted(
        name
        for name, kind in CATALOGUE.items()
        if kind.number and kind.servers_min <= servers and name not in skipped
    )
    steps: list[Step] = []
    at_ms, end_ms = STORM_GAP_MS[1], int(seconds * 1000)
    is_long = seconds >= LONG_STORM_S
    can_replace = is_long and "replace" in kinds
    for name in _deal(rng, kinds, STORM_FIRST + LONG_STORM_FIRST * is_long):
        if at_ms + STORM_LASTS_MS[0] >= end_ms:
            break
        more = REAL_CHOICES.get(name, {})
        steps.append(_draw_step(rng, name, at_ms, STORM_LASTS_MS, more))
        at_ms += rng.randint(*STORM_GAP_MS)
    return Scenario(
        name=f"storm {seed}",
        seed=seed,
        servers=servers,
        duration_ms=end_ms,
        quiet_ms=STORM_QUIET_MS,
        has_jobs=True,
        fault_kinds_min=STORM_KINDS_MIN,
        replacements_min=3 * servers if can_replace else 0,
        parts=tuple(one for one in Part if one is not Part.RESTORE or is_long),
        workload=workload,
        steps=tuple(steps),
    )


def _deal(
    rng: random.Random, kinds: Sequence[str], early: Sequence[str]
) -> Iterator[str]:
    """Yield kinds of fault endlessly, in shuffled rounds that each contain every kind.

    The faults in `early` come near the start of each round.
    """
    first = [one for one in early if VARIANTS.get(one, (one,))[0] in kinds]
    rest = [one for one in kinds if one not in first]
    while kinds:
        deck = rng.sample(rest, len(rest))
        for name in first:
            deck.insert(rng.randrange(STORM_KINDS_MIN), name)
        yield from deck


def draw_scenario(
    seed: int,
    server_count: int | None = None,
    kinds: str = "all",
    duration_ms: int = DURATION_MS,
) -> Scenario:
    """Return the simulated scenario that a seed gives in the family `kinds`.

    Without `server_count`, the seed also decides the number of servers. A longer scenario has more
    faults and operations. A scenario with jobs ignores `duration_ms`.
    """
    rng = random.Random(f"steps {seed}")  # noqa: S311  it has to be repeatable
    if rng.random() >= STEPPED_SHARES.get(kinds, 0):
        return _draw_family(seed, server_count, kinds, duration_ms)
    if kinds == CLOCKS:
        return with_clock_steps(rng, _draw_clocks_with_jobs(seed, server_count))
    return with_clock_steps(rng, _draw_family(seed, server_count, kinds, duration_ms))


def _draw_clocks_with_jobs(seed: int, server_count: int | None) -> Scenario:
    """Draw the faults of the family `clocks` for a cluster with jobs, and no operations."""
    drawn = _draw_family(seed, server_count, CLOCKS, WORK_DURATION_MS)
    environment = replace(
        drawn.environment,
        clock_offset_ms_max=min(drawn.environment.clock_offset_ms_max, NEAR_MS),
    )
    return replace(
        drawn,
        has_jobs=True,
        quiet_ms=min(WORK_QUIET_MS),
        settings=drawn.settings | WORK_SETTINGS,
        environment=environment,
        operations=(),
    )


def _draw_family(
    seed: int, server_count: int | None, kinds: str, duration_ms: int
) -> Scenario:
    if kinds == AGENTS:
        return draw_hosts(seed, server_count)
    if kinds == GAPS:
        return draw_gaps(seed, server_count)
    if kinds == SILENCE:
        return draw_silence(seed, server_count)
    if kinds == INVENTORY:
        return _draw_inventory(seed, server_count)
    if kinds == FOLLOWERS:
        return _draw_followers(seed, server_count, duration_ms)
    rng = random.Random(f"schedule {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    count = server_count or drawn_count
    has_jobs = kinds in {WORK, VARIABLES, HEALTH, LOCKS, HEALTH_LOCKS}
    duration_ms = WORK_DURATION_MS if has_jobs else duration_ms
    names = names_of(count)
    lengths = 1 if has_jobs else max(duration_ms // DURATION_MS, 1)
    fragile = rng.sample(names, (count - 1) // 2)
    steps = list(_draw_faults(rng, names, kinds, duration_ms, lengths, fragile=fragile))
    steps += _draw_added(seed, fragile, kinds, duration_ms)
    if kinds == WORK:
        steps += _draw_wrong_clock(seed, names)
    if kinds == VARIABLES:
        steps += _draw_losses(rng, names)
        operations = _draw_secrets_and_restores(rng, names)
        operations += _draw_rotations(seed, names)
    elif kinds in {HEALTH, HEALTH_LOCKS}:
        has_work = seed % ALL_CLOCKS_EVERY != 0
        steps += _draw_wrong_clock(seed, names) if has_work else _draw_wrong_time(rng)
        operations = list(_draw_health(rng, names, has_work=has_work))
        if kinds == HEALTH_LOCKS:
            drawn = _draw_contenders(rng, names)
            operations += (one for one in drawn if isinstance(one, ops.Contend))
    elif kinds == LOCKS:
        operations = [*_draw_contenders(rng, names), *_draw_rotations(seed, names)]
    elif kinds == WORK:
        operations = _add_agent_trouble(seed, names, list(_draw_work(rng, names)))
        operations = _add_start_first(seed, names, operations)
    else:
        operations = _add_holds(seed, _draw_operations(rng, names, duration_ms))
    if kinds != VARIABLES and seed % VARIABLES_EVERY == 0:
        # Variables use their own random generator, so the seed's other draws stay the same.
        own = random.Random(f"variables {seed}")  # noqa: S311  as above
        operations += _draw_variables(own, names, range(duration_ms))
        operations = [
            with_services(own, one) if isinstance(one, ops.RunJob) else one
            for one in operations
        ]
    scenario = Scenario(
        name=f"{kinds} {seed}",
        seed=seed,
        servers=count,
        duration_ms=duration_ms,
        environment=Environment(
            delay_ms_max=rng.choice((1.0, 4.0, 20.0, 60.0)),
            sync_ms_max=rng.choice((1.0, 3.0, 15.0, 40.0)),
            clock_offset_ms_max=rng.choice(
                (0, 0, NEAR_MS, NEAR_MS if has_jobs else HOUR_MS)
            ),
            chunk_bytes=rng.choice((300, 1000, 256 << 10)),
        ),
        has_jobs=has_jobs,
        parts=(Part.FOLLOWERS,) if seed % FOLLOWERS_EVERY == 7 else (),
        quiet_ms=rng.choice(WORK_QUIET_MS) if has_jobs and kinds != LOCKS else 0,
        settings={
            **(WORK_SETTINGS if has_jobs else SETTINGS),
            "segment_bytes": rng.choice((4096, 8192, 65536)),
            "snapshot_entries": rng.choice((6, 12, 25, 100_000)),
            "snapshot_tail_entries": rng.choice((0, 3, 10)),
            "digest_entries": rng.choice((4, 16, 1000)),
            **({"history_enabled": True} if seed % HISTORY_EVERY == 2 else {}),
        },
        steps=tuple(sorted(steps, key=lambda step: step.at_ms)),
        operations=tuple(sorted(operations, key=lambda one: one.at_ms)),
    )
    old_versions = range(OLDEST_LIVE_VERSION, LATEST_VERSION)
    if seed % OLD_STATE_EVERY or has_jobs or not old_versions:
        return scenario
    old_version = old_versions[seed // OLD_STATE_EVERY % len(old_versions)]
    environment = replace(scenario.environment, state_version=old_version)
    return replace(scenario, environment=environment)


def _draw_followers(seed: int, server_count: int | None, duration_ms: int) -> Scenario:
    """Draw a scenario of another family, and add clients that keep copies of lists.

    Often the servers remember so few writes that the clients' cursors expire. Often, too, a server
    is isolated so that it has to install a snapshot.
    """
    rng = random.Random(f"followers {seed}")  # noqa: S311  it has to be repeatable
    drawn = draw_scenario(seed, server_count, rng.choice(FOLLOWED), duration_ms)
    if rng.random() < TROUBLE_SHARE:
        forgetful = replace(drawn.environment, writes_max=rng.choice((1, 3)))
        drawn = replace(drawn, environment=forgetful)
    if rng.random() < TROUBLE_SHARE:
        at_ms = rng.randrange(drawn.duration_ms // 4, drawn.duration_ms // 2)
        behind = Step(at_ms=at_ms, fault="isolate", target=FOLLOWER, for_ms=1500)
        settings = {**drawn.settings, "snapshot_entries": 6, "snapshot_tail_entries": 0}
        # With small chunks, the snapshot install would last longer than the clients run, and longer
        # than a write's deadline.
        quick = replace(drawn.environment, chunk_bytes=Environment().chunk_bytes)
        steps = (*drawn.steps, behind)
        drawn = replace(drawn, steps=steps, settings=settings, environment=quick)
    return replace(drawn, parts=(Part.FOLLOWERS,))


def _draw_inventory(seed: int, server_count: int | None) -> Scenario:
    """Draw a scenario of the family `work`, and add inventory tools and clients that copy lists.

    The scenario also gets a kill of the leader, a snapshot restore and forced garbage collections.
    """
    rng = random.Random(f"inventory {seed}")  # noqa: S311  it has to be repeatable
    work = draw_scenario(seed, server_count, WORK)
    last_op = max(getattr(one, "op", 0) for one in work.operations)
    draw = WorkDraw(rng, names_of(work.servers), (), (), last_op=last_op)
    times_ms = range(2 * WORK_BEGINNING_MS, WORK_DURATION_MS - 500)
    saved_ms, restored_ms = sorted(rng.sample(times_ms, 2))
    operations = [
        *work.operations,
        ops.SaveState(**draw.request(saved_ms)),
        ops.RestoreState(**draw.request(restored_ms)),
        *(ops.ForceCollection(**draw.request(one)) for one in rng.sample(times_ms, 3)),
    ]
    failover = Step(
        at_ms=rng.choice(times_ms), fault="kill", target=LEADER, for_ms=2500
    )
    return replace(
        work,
        name=f"{INVENTORY} {seed}",
        parts=(Part.FOLLOWERS,),
        environment=replace(
            work.environment, inventory_tools=3, chunk_bytes=Environment().chunk_bytes
        ),
        steps=tuple(sorted([*work.steps, failover], key=lambda step: step.at_ms)),
        operations=tuple(sorted(operations, key=lambda one: one.at_ms)),
    )


def _draw_wrong_clock(seed: int, names: Sequence[str]) -> Iterator[Step]:
    """Draw jumps of one server's clock, for a scenario with jobs.

    Only one clock jumps, so that the cluster's time must not follow.
    """
    rng = random.Random(f"clock {seed}")  # noqa: S311  it has to be repeatable
    more: Choices = {"target": (rng.choice(names),), "by_ms": FAR_MS}
    for _ in range(rng.choice((0, 1, 2, 3)) if len(names) > 2 else 0):
        at_ms = rng.randrange(WORK_DURATION_MS // 2)
        yield _draw_step(rng, "jump_clock", at_ms, WRONG_CLOCK_LASTS_MS, more)


def _draw_wrong_time(rng: random.Random) -> Iterator[Step]:
    """Draw jumps of all clocks, which the cluster's time follows."""
    more: Choices = {"target": ("all",), "by_ms": FAR_MS}
    for _ in range(rng.choice((1, 2))):
        at_ms = rng.randrange(WORK_BEGINNING_MS, WORK_DURATION_MS - WORK_BEGINNING_MS)
        yield _draw_step(rng, "jump_clock", at_ms, WRONG_CLOCK_LASTS_MS, more)


def _draw_added(
    seed: int, fragile: Sequence[str], kinds: str, duration_ms: int
) -> Iterator[Step]:
    """Draw the faults of `ADDED` with separate generators, so the seed's other draws stay as is."""
    more: Mapping[str, Choices] = {
        # A server that is killed before it has mended its snapshot does not start again.
        "damage_snapshot": {"target": fragile},
        "slow_apply": {"for_ms": (900, duration_ms // 2, 0)},
    }
    for name, families in ADDED.items():
        rng = random.Random(f"{name} {seed}")  # noqa: S311  it has to be repeatable
        if fragile and kinds in families and rng.random() < ADDED_SHARE:
            for _ in range(rng.choice((1, 2))):
                at_ms = rng.randrange(duration_ms * 3 // 4 + 1)
                yield _draw_step(rng, name, at_ms, LASTS_MS, more[name])


def _draw_faults(
    rng: random.Random,
    names: Sequence[str],
    kinds: str,
    duration_ms: int,
    lengths: int,
    *,
    fragile: Sequence[str],
) -> Iterator[Step]:
    lasting = (*_DAMAGE.split("|"), "wipe", "remove")

    def is_possible(name: str) -> bool:
        if name in lasting:
            return bool(fragile)
        return name in VARIANTS or CATALOGUE[name].servers_min <= len(names)

    families = [
        family
        for joined in SCENARIOS[kinds].split()
        if (family := list(filter(is_possible, joined.split("|"))))
    ]
    chosen = rng.sample(families, min(len(families), rng.randrange(1, 7)))
    weights = [rng.random() + 0.1 for _ in chosen]
    for _ in range(rng.choice((2, 5, 8, 12)) * lengths if chosen else 0):
        name = rng.choice(rng.choices(chosen, weights)[0])
        more: Choices = {}
        if name in lasting:
            more = {"member" if name == "remove" else "target": fragile}
        elif name == "transfer":
            more = {"to": ("", *names)}
        elif name in {"cut", "slow", "break", "refuse", "linger"}:
            one, other = rng.sample(names, 2)
            more = {"target": (one,), "other": (other,)}
        at_ms = rng.randrange(100, max(duration_ms - 300, 101))
        step = _draw_step(rng, name, at_ms, LASTS_MS, more)
        later_ms = at_ms + 20 + rng.randrange(DOWN_MS)
        if step.target in _ONE and (rng.random() < 0.4 or len(names) == 1):
            # Unlike a role, a server's name is a valid target while there is no leader.
            step = replace(step, target=rng.choice(names))
        if step.fault in _TRAPS:
            yield replace(step, for_ms=0)
            yield Step(at_ms=later_ms, fault="start")
        elif step.fault == "remove":
            yield replace(step, for_ms=0)
            yield replace(step, at_ms=later_ms, fault="add", for_ms=0)
        else:
            yield replace(step, for_ms=0) if rng.random() < ENDLESS_SHARE else step


def _draw_operations(
    rng: random.Random, names: Sequence[str], duration_ms: int
) -> list[Operation]:
    """Draw the clients' operations, on few nodes so that they conflict."""
    nodes = [f"n{number}" for number in range(rng.choice((1, 2, 4)))]
    count = rng.choice((20, 40, 60)) * duration_ms // DURATION_MS
    read_share, retried_share = rng.choice((0.1, 0.3, 0.5)), rng.choice((0.0, 0.5, 1.0))
    clients = _Clients(rng, names, nodes, read_share, retried_share)
    operations = [clients.ask(op, duration_ms) for op in range(1, count + 1)]
    operations += clients.watch(rng.randrange(4), duration_ms // 2)
    return operations


def with_services(rng: random.Random, step: ops.RunJob) -> ops.RunJob:
    """Give a service job the first of `SERVICES`, and a random subset of the others."""
    if step.kind != "service":
        return step
    first, *others = SERVICES
    names = [first, *(one for one in others if rng.random() < 0.5)]
    return replace(step, services=tuple(f"{step.job}-{one}" for one in names))


def _draw_variables(
    rng: random.Random, servers: Sequence[str], times_ms: range
) -> list[Operation]:
    """Draw writes, deletions and reads of a few variables."""
    paths = [f"p{number}" for number in range(rng.choice((1, 3, 8)))]
    return [
        rng.choice(VARIABLE_STEPS)(
            at_ms=rng.choice(times_ms),
            op=FIRST_VARIABLE_OP + number,
            server=rng.choice(servers),
            path=rng.choice(paths),
        )
        for number in range(rng.choice((3, 10, 30)))
    ]


def _draw_secrets_and_restores(
    rng: random.Random, servers: Sequence[str]
) -> list[Operation]:
    """Draw what clients and operators do in the family `variables`.

    In some scenarios all variables are written early, saved in a snapshot, deleted, and restored at
    the end. No variable uses the root key in between, yet the key has to survive the replacement of
    the servers.
    """
    is_brought_back = rng.random() < TROUBLE_SHARE
    end_ms = rng.choice((2 * WORK_BEGINNING_MS, WORK_DURATION_MS))
    end_ms = WORK_BEGINNING_MS if is_brought_back else end_ms
    drawn = _draw_variables(rng, servers, range(WORK_BEGINNING_MS // 2, end_ms))
    draw = WorkDraw(rng, servers, (), ())
    if is_brought_back:
        paths = sorted({one.path for one in drawn if isinstance(one, ops.PutVariable)})
        drawn.append(ops.SaveState(**draw.request(end_ms + 200)))
        # Repeat the deletions often enough that the writes are compacted out of the log.
        for number, path in enumerate(paths * math.ceil(30 / max(len(paths), 1))):
            at_ms = end_ms + 300 + 10 * number
            drawn.append(ops.DeleteVariable(**draw.request(at_ms), path=path))
        drawn.append(ops.RestoreState(**draw.request(WORK_DURATION_MS)))
    elif rng.random() < TROUBLE_SHARE:
        saved_ms, at_ms = sorted(rng.sample(range(WORK_DURATION_MS), 2))
        drawn.append(ops.SaveState(**draw.request(saved_ms)))
        drawn.append(ops.RestoreState(**draw.request(at_ms)))
    return drawn


def _draw_contenders(rng: random.Random, servers: Sequence[str]) -> Iterator[Operation]:
    """Draw clients that compete for a few locks, and sometimes restores of a snapshot."""
    paths = [f"locks/{number}" for number in range(rng.choice((1, 2, 3)))]
    draw = WorkDraw(rng, servers, (), ())
    for _ in range(rng.choice((4, 6)) * len(paths)):
        request = draw.request(rng.randrange(WORK_DURATION_MS - WORK_BEGINNING_MS))
        fields = {name: rng.choice(values) for name, values in CONTENDER_FIELDS.items()}
        yield ops.Contend(**request, **fields, path=rng.choice(paths))
    if rng.random() < TROUBLE_SHARE:
        times_ms = range(WORK_BEGINNING_MS, WORK_DURATION_MS - WORK_BEGINNING_MS)
        saved_ms, *restored_ms = sorted(rng.sample(times_ms, 3))
        # A snapshot of the very beginning has an older state version, without locks.
        saved_ms = rng.choice((saved_ms, saved_ms, saved_ms, 100))
        yield ops.SaveState(**draw.request(saved_ms))
        for at_ms in restored_ms:
            yield ops.RestoreState(**draw.request(at_ms))


def _draw_rotations(seed: int, servers: Sequence[str]) -> Iterator[Operation]:
    """Draw rotations and removals of root keys, without changing the seed's other draws."""
    rng = random.Random(f"rotations {seed}")  # noqa: S311  it has to be repeatable
    for number in range(rng.choice((0, 2, 6))):
        at_ms = rng.randrange(WORK_BEGINNING_MS // 2, WORK_DURATION_MS)
        op, is_full = FIRST_KEY_OP + 2 * number, rng.choice((False, True, True))
        yield ops.RotateKey(
            at_ms=at_ms, op=op, server=rng.choice(servers), is_full=is_full
        )
        at_ms = min(at_ms + rng.choice((20, 200, 2000)), WORK_DURATION_MS)
        yield ops.RemoveKeys(at_ms=at_ms, op=op + 1, server=rng.choice(servers))


def _draw_losses(rng: random.Random, names: Sequence[str]) -> Iterator[Step]:
    """Draw faults that replace members or delete keyrings; such faults run one at a time."""
    kinds = ["lose_keyring"] + ["replace"] * 3 * (len(names) > 1)
    for _ in range(rng.choice((1, 2, 3))):
        at_ms = rng.randrange(WORK_BEGINNING_MS // 2, WORK_DURATION_MS // 2)
        yield _draw_step(rng, rng.choice(kinds), at_ms, LASTS_MS, {})


def _add_holds(seed: int, operations: list[Operation]) -> list[Operation]:
    """In some seeds, turn some writes into holds and releases; other draws stay the same."""
    if seed % HOLDS_EVERY:
        return operations
    rng = random.Random(f"holds {seed}")  # noqa: S311  it has to be repeatable
    return [
        replace(one, verb=rng.choice((one.verb, one.verb, "hold", "release")))
        if isinstance(one, ops.Write) and one.verb not in {Verb.MISS, Verb.REGISTER}
        else one
        for one in operations
    ]


class _Clients(NamedTuple):
    """A generator of random reads, writes and watches for the clients of a simulation."""

    rng: random.Random
    servers: Sequence[str]
    nodes: Sequence[str]
    read_share: float
    retried_share: float

    def ask(self, op: int, duration_ms: int) -> Operation:
        """Draw a read or a write."""
        rng, at_ms = self.rng, self.rng.randrange(duration_ms)
        server, node = rng.choice(self.servers), rng.choice(self.nodes)
        if rng.random() < self.read_share:
            is_consistent = rng.random() < 0.8
            return ops.Read(
                at_ms=at_ms,
                op=op,
                server=server,
                node=node,
                is_consistent=is_consistent,
            )
        verb = rng.choice((*VERBS, "register", "register", "close", "open"))
        # Only a leader proposes missed heartbeats, and it never retries them.
        is_retried = rng.random() < self.retried_share and verb != Verb.MISS
        return ops.Write(
            at_ms=at_ms,
            op=op,
            server=LEADER if verb == Verb.MISS else server,
            verb=verb,
            node=node,
            is_retried=is_retried,
        )

    def watch(self, count: int, begin_ms_max: int) -> list[Operation]:
        """Draw watchers in pairs that share a node and a server; the first reads with `stale`."""
        rng, nodes = self.rng, (*self.nodes, ALL_NODES)
        places = [(rng.choice(self.servers), rng.choice(nodes)) for _ in range(count)]
        return [
            ops.Follow(
                at_ms=rng.randrange(begin_ms_max),
                op=1000 + number,
                server=places[number // 2][0],
                node=places[number // 2][1],
                wait_ms=rng.choice((150, 1000, 10_000)),
                is_consistent=number % 2 == 1,
            )
            for number in range(count)
        ]


def operations_of(scenario: Scenario) -> list[Operation]:
    """Return the operations that a scenario lists, and those drawn for its workload."""
    workload = scenario.workload
    if workload is None:
        return list(scenario.operations)
    duration_ms = max(scenario.duration_ms, 2)
    clients = _Clients(
        random.Random(f"workload {scenario.seed}"),  # noqa: S311  as above
        names_of(scenario.servers),
        [f"n{number}" for number in range(workload.nodes)],
        workload.read_percent / 100,
        workload.retry_percent / 100,
    )
    count = round(workload.operations_per_s * duration_ms / 1000)
    drawn = [clients.ask(FIRST_DRAWN_OP + at, duration_ms) for at in range(count)]
    drawn += clients.watch(workload.watchers, duration_ms // 2)
    return [*scenario.operations, *drawn]


def _draw_work(rng: random.Random, servers: Sequence[str]) -> Iterator[Operation]:
    """Draw what agents and operators do.

    There are few small nodes and few jobs, so that drains, updates and failures
    overlap, and capacity sometimes runs out.
    """
    nodes = [f"n{number}" for number in range(1, rng.randrange(3, 7))]
    jobs = rng.sample(sorted(JOBS), rng.randrange(1, 5))
    draw = WorkDraw(rng, servers, nodes, jobs)
    for node in nodes:
        at_ms = rng.randrange(100, WORK_BEGINNING_MS)
        yield ops.Enlist(at_ms=at_ms, node=node, cpu=1000)
    for job in jobs:
        yield draw.run_job(job, rng.randrange(500, 2 * WORK_BEGINNING_MS))
    kinds = rng.sample(list(WORK_STEPS), rng.randrange(3, len(WORK_STEPS) + 1))
    weights = {kind: WORK_STEPS[kind][0] * (0.5 + rng.random()) for kind in kinds}
    last_ms = WORK_DURATION_MS - 500
    for _ in range(rng.choice((8, 16, 30))):
        yield draw.step(weights, rng.randrange(WORK_BEGINNING_MS, last_ms))
    for _ in range(2 if ROLLED in jobs else 0):
        yield draw.run_job(ROLLED, rng.randrange(3 * WORK_BEGINNING_MS, last_ms))


def _add_agent_trouble(
    seed: int, servers: Sequence[str], work: Sequence[Operation]
) -> list[Operation]:
    """Make some agents behave as Nomad's, and add random trouble to the operations in `work`.

    The trouble is restarts of agents, tasks that end early, broken job versions, and snapshot
    restores.
    """
    rng = random.Random(f"agents {seed}")  # noqa: S311  it has to be repeatable
    nomad_share = rng.choice((0.0, 0.5, 1.0, 1.0))
    drawn = [
        replace(one, is_nomad=rng.random() < nomad_share)
        if isinstance(one, ops.Enlist)
        else one
        for one in work
    ]
    nodes = [one.node for one in work if isinstance(one, ops.Enlist)]
    jobs = sorted({one.job for one in work if isinstance(one, ops.RunJob)})
    draw = WorkDraw(rng, servers, nodes, jobs, last_op=len(work))

    def late_ms() -> int:
        return rng.randrange(3 * WORK_BEGINNING_MS, WORK_DURATION_MS - 500)

    drawn += [
        ops.CompleteTask(at_ms=late_ms(), node=rng.choice(nodes))
        for _ in range(rng.choice((0, 2, 4)))
    ]
    drawn += [
        replace(draw.run_job(job, late_ms()), is_broken=True)
        for job in jobs
        if JOBS[job] == "service" and rng.random() < TROUBLE_SHARE
    ]
    if rng.random() < TROUBLE_SHARE:
        chores = draw.run_job("sums", WORK_BEGINNING_MS)
        drawn.append(replace(chores, job="chores", count=CHORES_COUNT, cpu=10))
        for node in nodes:
            for_ms = rng.choice(RESTART_LASTS_MS)
            drawn.append(ops.RestartAgent(at_ms=late_ms(), node=node, for_ms=for_ms))
    if rng.random() < TROUBLE_SHARE:
        saved_ms = rng.randrange(WORK_BEGINNING_MS, WORK_DURATION_MS // 2)
        drawn.append(ops.SaveState(**draw.request(saved_ms)))
        for _ in range(rng.choice((1, 1, 2))):
            at_ms = rng.randrange(saved_ms + 500, WORK_DURATION_MS)
            drawn.append(ops.RestoreState(**draw.request(at_ms)))
    return drawn


def _add_start_first(
    seed: int, servers: Sequence[str], work: list[Operation]
) -> list[Operation]:
    """In some seeds, make groups and drains ask that replacements start before old work stops.

    Those seeds also get further drains, each interrupted by another operation.
    """
    if seed % START_FIRST_EVERY:
        return work
    rng = random.Random(f"start first {seed}")  # noqa: S311  it has to be repeatable
    nodes = [one.node for one in work if isinstance(one, ops.Enlist)]
    job = rng.choice(("api", ROLLED))
    draw = WorkDraw(rng, servers, nodes, [job], last_op=len(work))
    added: list[Operation] = [draw.run_job(job, WORK_BEGINNING_MS)]
    for node in rng.choices(nodes, k=3):
        at_ms = rng.randrange(2 * WORK_BEGINNING_MS, WORK_DURATION_MS - 2000)
        added += [
            ops.DrainNode(**draw.request(at_ms), node=node, deadline_ms=0),
            draw.step(dict.fromkeys(WORK_STEPS, 1), at_ms + rng.randrange(500)),
        ]
        if rng.random() < 0.6:
            later = draw.request(at_ms + rng.randrange(1500))
            added.append(ops.UndrainNode(**later, node=node, mark_eligible=True))

    def asking(one: Operation) -> Operation:
        if isinstance(one, ops.DrainNode):
            return replace(one, start_first=rng.random() < 0.8)
        if isinstance(one, ops.RunJob) and one.kind == "service":
            return replace(
                one,
                start_first=rng.choices(("", "true", "false"), (4, 3, 1))[0],
                is_by_meta=rng.random() < 0.5,
                is_sticky=rng.random() < 0.2,
            )
        return one

    return [asking(one) for one in work + added]


def _draw_health(
    rng: random.Random, servers: Sequence[str], *, has_work: bool
) -> Iterator[Operation]:
    """Draw nodes that turn unhealthy and recover, node rules for them, and jobs that need GPUs."""
    nodes = [f"n{number}" for number in range(1, rng.randrange(5, 9))]
    rules = RULES[: rng.choice((1, 2, 2, 3))]
    jobs = rng.sample(("api", "web", "sums"), rng.randrange(2, 4) if has_work else 0)
    draw = HealthDraw(rng, servers, nodes, jobs, rules=rules)
    for node in nodes:
        yield ops.Enlist(
            at_ms=rng.randrange(100, WORK_BEGINNING_MS),
            node=node,
            cpu=1000,
            is_nomad=rng.random() < 0.3,
            gpus=rng.choice((0, 2, 2, 4)),
            **draw.fields(LABELS),
        )
    together_ms = rng.randrange(WORK_BEGINNING_MS, 2 * WORK_BEGINNING_MS)
    for job in jobs:
        yield draw.run_job(job, together_ms)
    if has_work:
        repair = draw.run_job("sums", WORK_BEGINNING_MS)
        yield replace(repair, job=REPAIR, count=1, gpus=0, is_parameterized=True)
    for rule in rules:
        yield draw.put_rule(rule, rng.randrange(WORK_BEGINNING_MS, together_ms + 1))
    yield draw.set_budget(together_ms)
    for _ in range(rng.choice((15, 30, 50))):
        yield from draw.incident(rng.randrange(together_ms, WORK_DURATION_MS - 500))
    if rng.random() < 0.5:
        saved_ms = rng.randrange(together_ms, WORK_DURATION_MS - 3000)
        yield ops.SaveState(**draw.request(saved_ms))
        yield ops.RestoreState(**draw.request(saved_ms + rng.randrange(500, 3000)))


@dataclass
class WorkDraw:
    """A generator of random steps of agents and operators, for simulated and real servers."""

    rng: random.Random
    servers: Sequence[str]
    nodes: Sequence[str]
    jobs: Sequence[str]
    last_op: int = 0

    def request(self, at_ms: int = 0) -> dict[str, Any]:
        self.last_op += 1
        server = LEADER if self.rng.random() < 0.3 else self.rng.choice(self.servers)
        return {"at_ms": at_ms, "op": self.last_op, "server": server}

    def run_job(self, job: str, at_ms: int = 0) -> ops.RunJob:
        rng, common = self.rng, self.request(at_ms)
        update_parallel, canary = rng.choice(UPDATES) if job == ROLLED else (0, 0)
        if JOBS[job] == "system":
            update_parallel = (1, 1, 2, 0)[self.last_op % 4]
        return ops.RunJob(
            **common,
            job=job,
            kind=JOBS[job],
            count=1 if job == "logs" else rng.randrange(1, 7),
            max_parallel=rng.choice((1, 1, 2, 3)),
            cpu=rng.choice((50, 100, 300)),
            update_parallel=update_parallel,
            canary=canary,
        )

    def step(
        self, weights: Mapping[type[ops.WorkStep], float], at_ms: int = 0
    ) -> ops.WorkStep:
        rng = self.rng
        (kind,) = rng.choices(list(weights), list(weights.values()))
        if kind is ops.RunJob:
            return self.run_job(rng.choice(self.jobs), at_ms)
        is_order = issubclass(kind, ops.OrderStep)
        values = self.request(at_ms) if is_order else {"at_ms": at_ms}
        about = {"job": self.jobs} if kind is ops.StopJob else {"node": self.nodes}
        for name, one in {**about, **WORK_STEPS[kind][1]}.items():
            is_share = isinstance(one, float)
            values[name] = rng.random() < one if is_share else rng.choice(one)
        return kind(**values)


@dataclass
class HealthDraw(WorkDraw):
    """A `WorkDraw` that also draws node conditions and node rules, and whose jobs need GPUs."""

    rules: Sequence[str] = ()

    def fields(self, choices: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
        return {name: self.rng.choice(values) for name, values in choices.items()}

    @override
    def run_job(self, job: str, at_ms: int = 0) -> ops.RunJob:
        step = super().run_job(job, at_ms)
        return replace(step, count=min(step.count, 4), gpus=self.rng.choice((1, 1, 2)))

    def put_rule(self, rule: str, at_ms: int) -> ops.PutRule:
        nodes, percent = self.rng.choice(BUDGETS)
        is_usual = self.rng.random() < 0.85
        return ops.PutRule(
            **self.request(at_ms),
            **self.fields(RULE_FIELDS),
            rule=rule,
            condition=rule.partition("-")[0] if is_usual else CONDITIONS[-1],
            nodes=nodes,
            percent=percent,
        )

    def set_budget(self, at_ms: int) -> ops.SetBudget:
        nodes, percent = self.rng.choice(((0, 0), (0, 0), *BUDGETS))
        return ops.SetBudget(**self.request(at_ms), nodes=nodes, percent=percent)

    def incident(self, at_ms: int) -> Iterator[Operation]:
        """Draw reports of a node condition, and often an operation that races with the rules."""
        rng, condition = self.rng, self.rng.choice(CONDITIONS)
        nodes = rng.sample(self.nodes, rng.choice((1, 1, 1, 1, 2, len(self.nodes))))
        status = rng.choice(("unhealthy",) * 4 + ("healthy",) * 4 + ("",))
        for node in nodes:
            yield ops.ReportCondition(
                **self.request(at_ms),
                node=node,
                condition=condition,
                status=status,
                ttl_ms=rng.choice((0,) * 7 + (2000,)),
            )
        at_ms += rng.choice((0, 2, 10, 40, 300))
        rule, node = rng.choice(self.rules), rng.choice(self.nodes)
        steps = {
            kind: weight
            for kind, (weight, _) in WORK_STEPS.items()
            if self.jobs or kind not in {ops.RunJob, ops.StopJob}
        }
        meanwhile: Mapping[Operation | None, int] = {
            None: 8,
            self.step({**steps, ops.DrainNode: 1}, at_ms): 6,
            self.put_rule(rule, at_ms): 2,
            self.set_budget(at_ms): 2,
            ops.DeleteRule(**self.request(at_ms), rule=rule): 1,
            ops.ResumeRule(**self.request(at_ms), rule=rule): 4,
            ops.ReleaseNode(**self.request(at_ms), rule=rule, node=node): 4,
            ops.Refit(
                at_ms=at_ms,
                node=node,
                broken_gpus=rng.choice((0, 0, 1)),
                **self.fields(LABELS),
            ): 3,
        }
        yield from filter(None, rng.choices(list(meanwhile), list(meanwhile.values())))

"""A storm drawn from a seed: every kind of fault that this machine allows, in any order.

Kinds are dealt like cards: none comes again before all have been there. How long each
lasts and what it is told is drawn anew. The same seed, length and machine give the same
scenario, which is written down all the same: the next version may draw another one.
"""

import random
from collections.abc import Iterator, Mapping, Set
from typing import Final

from cluster.faults.catalogue import CATALOGUE, FOLLOWER, LEADER
from cluster.scenario import Scenario, Step, Value, Workload

LONELY: Final = frozenset(
    {
        *("flip_bit", "cut_file", "lose_file", "misdirect", "wipe"),
        *("remove", "add", "starve", "cut_snapshot", "rolling_restart", "strand"),
    }
)
"""What is done to one server while the others are whole, and nothing else with it."""
NOT_ALONE: Final = LONELY - {"rolling_restart"}
"""What only a server with others beside it can recover from, or be done to at all."""
GAP_MS: Final = (300, 2500)
LASTS_MS: Final = (400, 2500)
STRANDED_MS: Final = (6000, 8000)
"""Long enough for who waits on a leader that is cut off to be answered meanwhile."""
LONELY_MS: Final = 6000
"""What a fault takes that waits for all servers to be well, before and after."""
QUIET_MS: Final = 8000
"""How long clients go on in the end: whoever is not served then has a reason to complain."""
SERVERS: Final = (LEADER, LEADER, FOLLOWER, FOLLOWER)
GROUPS: Final = (*SERVERS, "minority", "majority", "all")
HOURS_MS: Final = 3_600_000
_TARGETS: Final[Mapping[str, tuple[str, ...]]] = {
    "kill": GROUPS,
    "pause": GROUPS,
    "power_loss": GROUPS,
    "slow_process": GROUPS,
    "slow_disk": GROUPS,
    "jump_clock": GROUPS,
    "drift_clock": GROUPS,
    "lose_answers": GROUPS,
    "cut_clients": SERVERS,
    "isolate": (*SERVERS, "minority"),
    "strand": (LEADER,),
    "flap": (*SERVERS, "minority"),
    "bridge": (FOLLOWER,),  # followers of one leader have nothing to say to each other
    "starve": (FOLLOWER,),
    "cut_snapshot": (FOLLOWER,),
    "kill_when": (FOLLOWER,),
    "remove": (FOLLOWER,),
    "add": (FOLLOWER,),
}
_VALUES: Final[Mapping[tuple[str, str], tuple[Value, ...]]] = {
    ("kill_when", "moment"): ("syncing", "leading", "snapshotting"),
    ("kill_when", "has_power_loss"): (False, True),
    ("slow_process", "percent"): (10, 30, 60),
    ("jump_clock", "by_ms"): (-24 * HOURS_MS, -500, 500, HOURS_MS, 24 * HOURS_MS),
    ("drift_clock", "percent"): (50, 90, 110, 200),
    ("isolate", "is_one_way"): (False, True),
    ("cut", "is_both_ways"): (False, True),
    ("slow", "by_ms"): (10, 50, 300),
    ("slow", "jitter_ms"): (0, 50),
    ("lose", "percent"): (5, 10, 30),
    ("linger", "lag_ms"): (50, 500),
    ("garble", "kind"): ("noise", "half", "giant"),
    ("fail_disk", "action"): ("write", "sync"),
    ("slow_disk", "by_ms"): (5, 50, 300),
    ("cut_snapshot", "pieces"): (1,),
}


def draw_storm(
    seed: int, *, seconds: float, servers: int, workload: Workload, skipped: Set[str]
) -> Scenario:
    """Return a storm of that length, without the kinds that are to be skipped."""
    draw = random.Random(f"{seed}/storm")  # noqa: S311  no secrets
    steps: list[Step] = []
    at_ms, end_ms = GAP_MS[1], int(seconds * 1000)
    for name in _deal(draw, _kinds(servers) - skipped):
        if at_ms + LASTS_MS[0] >= end_ms:
            break
        steps.append(_draw_step(draw, name, at_ms))
        at_ms += LONELY_MS if name in LONELY else draw.randint(*GAP_MS)
    return Scenario(
        name=f"storm {seed}",
        seed=seed,
        servers=servers,
        duration_ms=end_ms,
        quiet_ms=QUIET_MS,
        has_jobs=True,
        workload=workload,
        steps=tuple(steps),
    )


def _kinds(servers: int) -> Set[str]:
    """Return what there is to be done to so many servers."""
    kinds = {name for name, fault in CATALOGUE.items() if fault.number}
    if servers == 1:
        kinds -= NOT_ALONE
    return kinds - {"ring"} if servers < 5 else kinds


def _deal(draw: random.Random, kinds: Set[str]) -> Iterator[str]:
    """Yield kinds without end, each time all of them in another order."""
    while kinds:
        yield from draw.sample(sorted(kinds), len(kinds))


def _draw_step(draw: random.Random, name: str, at_ms: int) -> Step:
    parameters = {
        parameter.name: draw.choice(_VALUES[name, parameter.name])
        for parameter in CATALOGUE[name].parameters
        if (name, parameter.name) in _VALUES
    }
    return Step(
        at_ms=at_ms,
        fault=name,
        target=draw.choice(_TARGETS.get(name, SERVERS)),
        for_ms=draw.randint(*(STRANDED_MS if name == "strand" else LASTS_MS)),
        parameters=parameters,
    )

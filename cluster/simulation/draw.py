"""Scenarios drawn from seeds: which faults, how often, on what kind of cluster.

Each seed has some kinds of faults and not others, at rates of its own, so that what one
kind hides another shows (swarm testing). What is drawn never asks for more than was
promised: damage that outlives a restart is kept to a minority of the disks.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from cluster.faults.catalogue import FOLLOWER, LEADER
from cluster.scenario import Scenario, Step, Surroundings
from cluster.simulation import draw_work
from cluster.simulation.link_faults import RING_SIZE
from cluster.simulation.operations import Follow, Operation, Read, Write
from cluster.simulation.workload import MISS, VERBS

DURATION_MS: Final = 4000
SERVER_COUNTS: Final = (3, 3, 3, 5, 1)
DOWN_MS: Final = 1200
WORK: Final = "work"
ALL_NODES: Final = ""
FIRST_DRAWN_OP: Final = 20_000
"""Lower numbers are for operations that a scenario lists."""
SETTINGS: Final = {
    "raft_heartbeat_s": 0.2,
    "election_timeout_s_min": 0.6,
    "election_timeout_s_max": 1.2,
}


class _Drawing:
    """What the draws of one seed share."""

    def __init__(
        self, rng: random.Random, server_count: int, duration_ms: int = DURATION_MS
    ) -> None:
        self.rng = rng
        self.duration_ms = duration_ms
        self.names = names_of(server_count)
        self.fragile = rng.sample(self.names, (server_count - 1) // 2)
        self.steps: list[Step] = []
        self.at_ms = 0

    def later(self, ms_max: int = DOWN_MS) -> int:
        return self.at_ms + 20 + self.rng.randrange(ms_max)

    def server(self) -> str:
        """Choose one, the leader more often than chance would."""
        draw = self.rng.random()
        if draw < 0.35:
            return LEADER
        if draw < 0.5:
            return FOLLOWER
        return self.rng.choice(self.names)

    def anyone(self) -> str:
        return self.rng.choice(self.names)

    def pair(self) -> tuple[str, str]:
        one, other = self.rng.sample(self.names, 2)
        return one, other

    def add(
        self, fault: str, target: str = "", *, for_ms: int = 0, **parameters: Any
    ) -> None:
        step = Step(
            at_ms=self.at_ms,
            fault=fault,
            target=target,
            for_ms=for_ms,
            parameters=parameters,
        )
        self.steps.append(step)

    def restart(self, ms_max: int = DOWN_MS) -> None:
        self.steps.append(Step(at_ms=self.later(ms_max), fault="start"))

    def heal(self) -> None:
        """Heal later, as a rule: sometimes what comes next heals, or nothing does."""
        if self.rng.random() < 0.8:
            self.steps.append(Step(at_ms=self.later(1500), fault="heal"))

    def a_while(self) -> int:
        """Return how long a fault lasts that ends by itself."""
        return self.rng.choice((50, 300, 900, 1500))


def names_of(server_count: int) -> list[str]:
    """Return the names of a scenario's servers."""
    return [f"server{number + 1}" for number in range(server_count)]


# Servers


def _kill(draw: _Drawing) -> None:
    fault = draw.rng.choice(("kill", "power_loss"))
    draw.add(fault, draw.server(), callbacks=draw.rng.randrange(60))
    draw.restart()


def _kill_syncing(draw: _Drawing) -> None:
    _kill_when(draw, "syncing")


def _kill_leading(draw: _Drawing) -> None:
    _kill_when(draw, "leading")


def _kill_snapshotting(draw: _Drawing) -> None:
    _kill_when(draw, "snapshotting")


def _kill_when(draw: _Drawing, moment: str) -> None:
    server = draw.anyone() if moment == "leading" else draw.server()
    has_power_loss = draw.rng.random() < 0.7
    draw.add("kill_when", server, moment=moment, has_power_loss=has_power_loss)
    draw.restart()


def _tear_write(draw: _Drawing) -> None:
    draw.add("tear_write", draw.server(), place=draw.rng.randrange(4096))
    draw.restart()


def _power_off(draw: _Drawing) -> None:
    draw.add("power_loss", "all")
    draw.restart(400)


def _restart(draw: _Drawing) -> None:
    kind = draw.rng.randrange(4)
    every_ms = draw.rng.choice((100, 400))
    if kind == 0:
        draw.add("restart", draw.server())
    elif kind == 1:
        draw.add("rolling_restart", every_ms=every_ms)
    elif kind == 2:
        draw.add("crash_loop", draw.anyone(), for_ms=draw.a_while(), every_ms=every_ms)
    else:
        by_ms = draw.rng.choice((-1_000_000, 1_000_000))
        draw.add("shift_boot_clock", draw.anyone(), by_ms=by_ms)


def _pause(draw: _Drawing) -> None:
    draw.add("pause", draw.server(), for_ms=draw.a_while())


def _slow_process(draw: _Drawing) -> None:
    percent = draw.rng.choice((5, 20, 50))
    draw.add("slow_process", draw.server(), for_ms=draw.a_while(), percent=percent)


def _jump_clock(draw: _Drawing) -> None:
    by_ms = draw.rng.choice((-3_600_000, -500, 500, 3_600_000))
    draw.add("jump_clock", draw.anyone(), by_ms=by_ms)


def _drift_clock(draw: _Drawing) -> None:
    percent = draw.rng.choice((50, 90, 110, 300))
    draw.add("drift_clock", draw.anyone(), for_ms=draw.a_while(), percent=percent)


# Links


def _cut(draw: _Drawing) -> None:
    one, other = draw.pair()
    draw.add("cut", one, other=other, is_both_ways=draw.rng.random() < 0.5)
    draw.heal()


def _isolate(draw: _Drawing) -> None:
    target = draw.rng.choice((draw.server(), draw.server(), "minority", "majority"))
    draw.add("isolate", target, is_one_way=draw.rng.random() < 0.3)
    draw.heal()


def _reshape(draw: _Drawing) -> None:
    has_ring = len(draw.names) == RING_SIZE and draw.rng.random() < 0.7
    draw.add("ring" if has_ring else "bridge", draw.anyone())
    draw.heal()


def _flap(draw: _Drawing) -> None:
    every_ms = draw.rng.choice((50, 250, 900))
    if draw.rng.random() < 0.5:
        draw.add("flap", draw.server(), for_ms=2 * draw.a_while(), every_ms=every_ms)
    else:
        draw.add("chase_leader", for_ms=2 * draw.a_while(), every_ms=every_ms)


def _slow(draw: _Drawing) -> None:
    one, other = draw.pair()
    by_ms, jitter_ms = draw.rng.choice((20, 100, 400)), draw.rng.choice((0, 0, 200))
    draw.add("slow", one, other=other, by_ms=by_ms, jitter_ms=jitter_ms)
    draw.heal()


def _lose(draw: _Drawing) -> None:
    if draw.rng.random() < 0.5:
        draw.add("lose", draw.server(), percent=draw.rng.choice((2, 10, 40)))
    else:
        bytes_per_s = draw.rng.choice((2_000, 20_000))
        draw.add("limit_bandwidth", draw.server(), bytes_per_s=bytes_per_s)
    draw.heal()


def _break(draw: _Drawing) -> None:
    one, other = draw.pair()
    if draw.rng.random() < 0.7:
        draw.add("break", one, other=other)
    else:
        draw.add("refuse", one, other=other, for_ms=draw.a_while())


def _linger(draw: _Drawing) -> None:
    one, other = draw.pair()
    draw.add("linger", one, other=other, lag_ms=draw.rng.choice((10, 60, 300)))


def _garble(draw: _Drawing) -> None:
    kind = draw.rng.choice(("noise", "half", "giant"))
    draw.add("garble", draw.anyone(), kind=kind, place=draw.rng.randrange(1000))


# Disks


def _slow_disk(draw: _Drawing) -> None:
    by_ms = draw.rng.choice((10, 80, 400, 3000))
    draw.add(
        "slow_disk", draw.anyone(), for_ms=20 + draw.rng.randrange(1200), by_ms=by_ms
    )


def _hang_disks(draw: _Drawing) -> None:
    """Let syncs take longer than elections do, on one server or on many."""
    target = draw.rng.choice(("all", "majority", "minority", LEADER, FOLLOWER))
    by_ms = draw.rng.choice((400, 1500, 4000))
    draw.add("slow_disk", target, for_ms=200 + draw.rng.randrange(4000), by_ms=by_ms)


def _fail_disk(draw: _Drawing) -> None:
    action = draw.rng.choice(("write", "sync", "create", "read_only"))
    if action == "read_only":
        draw.add("read_only", draw.server())
    else:
        draw.add("fail_disk", draw.server(), action=action)
    draw.restart()


def _fill_disk(draw: _Drawing) -> None:
    draw.add("fill_disk", draw.server())
    draw.restart()


def _damage(draw: _Drawing) -> None:
    if draw.fragile:
        fault = draw.rng.choice(("flip_bit", "misdirect", "cut_file", "lose_file"))
        place = draw.rng.getrandbits(30)
        draw.add(fault, draw.rng.choice(draw.fragile), place=place)


def _wipe(draw: _Drawing) -> None:
    if draw.fragile:
        draw.add("wipe", draw.rng.choice(draw.fragile))
        draw.restart()


# Members


def _starve(draw: _Drawing) -> None:
    draw.add("starve", FOLLOWER, for_ms=2500)


def _cut_snapshot(draw: _Drawing) -> None:
    draw.add("cut_snapshot", pieces=draw.rng.choice((1, 1, 2, 4)))


def _transfer(draw: _Drawing) -> None:
    draw.add("transfer", draw.server(), to=draw.rng.choice(("", *draw.names)))


def _save_snapshot(draw: _Drawing) -> None:
    draw.add("save_snapshot", draw.server())


def _remove(draw: _Drawing) -> None:
    """Only what may be damaged may leave: the others must be able to go on alone."""
    if draw.fragile:
        member = draw.rng.choice(draw.fragile)
        draw.add("remove", draw.server(), member=member)
        draw.at_ms = draw.later()
        draw.add("add", draw.server(), member=member)


# Clients


def _cut_clients(draw: _Drawing) -> None:
    fault = draw.rng.choice(("cut_clients", "lose_answers"))
    draw.add(fault, draw.server(), for_ms=draw.a_while())


def _crowd(draw: _Drawing) -> None:
    if draw.rng.random() < 0.5:
        draw.add("flood", draw.server(), count=draw.rng.choice((10, 60)))
    else:
        draw.add("park_watchers", draw.server(), for_ms=draw.a_while(), count=30)


ONE_SERVER_FAULTS: Final[tuple[Callable[[_Drawing], None], ...]] = (
    _kill,
    _kill_syncing,
    _kill_leading,
    _kill_snapshotting,
    _tear_write,
    _power_off,
    _restart,
    _pause,
    _slow_process,
    _jump_clock,
    _drift_clock,
    _slow_disk,
    _fail_disk,
    _fill_disk,
    _save_snapshot,
    _garble,
    _cut_clients,
    _crowd,
)
_LINKS: Final = (
    _cut,
    _isolate,
    _reshape,
    _flap,
    _slow,
    _lose,
    _break,
    _linger,
)
FAULTS: Final = (
    *ONE_SERVER_FAULTS,
    *_LINKS,
    _wipe,
    _transfer,
    _remove,
    _damage,
    _starve,
    _cut_snapshot,
)


Kinds = tuple[Callable[[_Drawing], None], ...]

SCENARIOS: Final[dict[str, Kinds]] = {
    "all": FAULTS,
    "crashes": (
        _kill,
        _kill_syncing,
        _kill_leading,
        _kill_snapshotting,
        _tear_write,
        _power_off,
        _restart,
    ),
    "links": (*_LINKS, _pause),
    "clocks": (_jump_clock, _drift_clock, _isolate, _pause, _restart),
    "disks": (_slow_disk, _fail_disk, _fill_disk, _damage, _kill_syncing, _tear_write),
    "hangs": (
        _hang_disks,
        _hang_disks,
        _kill,
        _kill_leading,
        _power_off,
        _transfer,
        _isolate,
        _cut,
        _restart,
        _pause,
    ),
    "members": (
        _wipe,
        _transfer,
        _remove,
        _starve,
        _cut_snapshot,
        _kill,
        _kill_leading,
        _kill_snapshotting,
        _isolate,
    ),
    "calm": (),
    WORK: (
        _kill,
        _kill_leading,
        _kill_syncing,
        _kill_snapshotting,
        _power_off,
        _pause,
        _cut,
        _isolate,
        _break,
        _slow,
        _slow_disk,
        _transfer,
        _save_snapshot,
    ),
}
"""Which kinds of faults a drawn scenario may have, by name."""


def draw_scenario(
    seed: int,
    server_count: int | None = None,
    kinds: str = "all",
    duration_ms: int = DURATION_MS,
) -> Scenario:
    """Return the scenario of a seed, on as many servers as asked or as it draws.

    In a longer one more happens; one with jobs has a length of its own.
    """
    rng = random.Random(f"schedule {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    count = server_count or drawn_count
    has_jobs = kinds == WORK
    duration_ms = draw_work.DURATION_MS if has_jobs else duration_ms
    draw = _Drawing(rng, count, duration_ms)
    lengths = 1 if has_jobs else max(duration_ms // DURATION_MS, 1)
    _draw_faults(draw, SCENARIOS[kinds], lengths)
    operations = (
        draw_work.draw_work(rng, draw.names) if has_jobs else _draw_operations(draw)
    )
    return Scenario(
        name=f"{kinds} {seed}",
        seed=seed,
        servers=count,
        duration_ms=duration_ms,
        surroundings=Surroundings(
            delay_ms_max=rng.choice((1.0, 4.0, 20.0, 60.0)),
            sync_ms_max=rng.choice((1.0, 3.0, 15.0, 40.0)),
            # Deadlines and delays of work are told by wall clocks.
            clock_offset_ms_max=rng.choice(
                (0, 0, 1000, 1000 if has_jobs else 3_600_000)
            ),
            chunk_bytes=rng.choice((300, 1000, 256 << 10)),
        ),
        has_jobs=has_jobs,
        quiet_ms=rng.choice(draw_work.QUIET_MS) if has_jobs else 0,
        settings={
            **(draw_work.SETTINGS if has_jobs else SETTINGS),
            "segment_bytes": rng.choice((4096, 8192, 65536)),
            "snapshot_entries": rng.choice((6, 12, 25, 100_000)),
            "snapshot_tail_entries": rng.choice((0, 3, 10)),
            "digest_entries": rng.choice((4, 16, 1000)),
        },
        steps=tuple(sorted(draw.steps, key=lambda step: step.at_ms)),
        operations=tuple(sorted(operations, key=lambda one: one.at_ms)),
    )


def _draw_faults(draw: _Drawing, kinds: Kinds, lengths: int) -> None:
    rng = draw.rng
    if len(draw.names) == 1:
        kinds = tuple(kind for kind in kinds if kind in ONE_SERVER_FAULTS)
    if not kinds:
        return
    chosen = rng.sample(kinds, min(len(kinds), rng.randrange(1, 7)))
    weights = [rng.random() + 0.1 for _ in chosen]
    for _ in range(rng.choice((2, 5, 8, 12)) * lengths):
        draw.at_ms = rng.randrange(100, draw.duration_ms - 300)
        rng.choices(chosen, weights)[0](draw)


def _draw_operations(draw: _Drawing) -> list[Operation]:
    """Draw what clients do; few nodes, so that they get into each other's way."""
    rng = draw.rng
    nodes = [f"n{number}" for number in range(rng.choice((1, 2, 4)))]
    count = rng.choice((20, 40, 60)) * draw.duration_ms // DURATION_MS
    read_share, retried_share = rng.choice((0.1, 0.3, 0.5)), rng.choice((0.0, 0.5, 1.0))
    clients = _Clients(rng, draw.names, nodes, read_share, retried_share)
    operations = [clients.ask(op, draw.duration_ms) for op in range(1, count + 1)]
    operations += clients.watch(rng.randrange(4), draw.duration_ms // 2)
    return operations


class _Clients(NamedTuple):
    """What clients do as a rule."""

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
            return Read(
                at_ms=at_ms,
                op=op,
                server=server,
                node=node,
                is_consistent=is_consistent,
            )
        verb = rng.choice((*VERBS, "register", "register", "close", "open"))
        # Its services do not ask again: the next leader has services of its own.
        is_retried = rng.random() < self.retried_share and verb != MISS
        return Write(
            at_ms=at_ms,
            op=op,
            server=LEADER if verb == MISS else server,
            verb=verb,
            node=node,
            is_retried=is_retried,
        )

    def watch(self, count: int, begin_ms_max: int) -> list[Operation]:
        """Draw who watches."""
        rng = self.rng
        return [
            Follow(
                at_ms=rng.randrange(begin_ms_max),
                op=1000 + number,
                server=rng.choice(self.servers),
                node=rng.choice((*self.nodes, ALL_NODES)),
                wait_ms=rng.choice((150, 1000, 10_000)),
            )
            for number in range(count)
        ]


def operations_of(scenario: Scenario) -> list[Operation]:
    """Return what clients do in a scenario: what it lists, and what it has drawn."""
    return [*scenario.operations, *_drawn_operations(scenario)]


def _drawn_operations(scenario: Scenario) -> list[Operation]:
    workload = scenario.workload
    if workload is None:
        return []
    duration_ms = max(scenario.duration_ms, 2)
    clients = _Clients(
        random.Random(f"workload {scenario.seed}"),  # noqa: S311  as above
        names_of(scenario.servers),
        [f"n{number}" for number in range(workload.nodes)],
        workload.read_percent / 100,
        workload.retry_percent / 100,
    )
    count = round(workload.operations_per_s * duration_ms / 1000)
    first = FIRST_DRAWN_OP
    operations = [clients.ask(first + number, duration_ms) for number in range(count)]
    return operations + clients.watch(workload.watchers, duration_ms // 2)

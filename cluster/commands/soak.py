"""The command `scripts/lab soak`: a long storm in which memory and disk use must not grow.

The storm is played, checked and discarded piece by piece, always on the same servers, so the lab
itself does not grow. Each piece ends by purging all nodes, so the next piece can be checked without
the earlier log. The last fifth has no faults, since servers that are killed repeatedly never live
long enough to show a leak.
"""

import asyncio
import math
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.growth import (
    JUDGED_S,
    Sample,
    Trend,
    check_growth,
    disk_mib,
    find_trends,
)
from cluster.checkers.verdicts import Result, Verdict, overall
from cluster.commands.report import EXIT_INCONCLUSIVE
from cluster.history import ALL_NODES, LAB_WORKS, Answer, Verb, read_history
from cluster.inside.power_loss import archive_of
from cluster.play import Player
from cluster.real.doctor import examine
from cluster.real.run import (
    log_of,
    recording,
    stage_for,
    storm_and_calm,
    wait_for_cluster,
)
from cluster.real.servers import LOGS_NAME
from cluster.real.storm import SCENARIO_NAME, workload_of
from cluster.scenario import Scenario, encode_scenario
from cluster.scenarios.generator import draw_storm
from cluster.workload.clients import UNANSWERED, Request
from cluster.workload.fleet import node_id, secret_id
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.local.ending import ClusterError, call_at_end
from nodestate.model.holds import placed_holds

CALM_SHARE: Final = 0.2
PIECE_S_MAX: Final = 300.0
CLIENT_OPERATIONS_PER_S: Final = 40.0
SAMPLES_MAX: Final = 2000
SHOWN_MAX: Final = 10
DOUBTFUL: Final = (Result.INCONCLUSIVE, Result.NOT_JUDGED)
KEYS_KEPT: Final = 50_000
"""How many outcomes servers keep for idempotent retries; memory grows up to that number."""
BATCH: Final = range(1_000_000, 1_000_500)
"""The numbers of the nodes that are registered in one batch; each node counts as one of the
`KEYS_KEPT` outcomes."""
NO_PACKETS: Final = dict.fromkeys(("lose", "double", "overtake"), "only in `storm`")


class SoakOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The duration, seed and size of a soak."""

    seconds: float
    seed: int
    server_count: int = 3
    client_count: int = 8
    snapshot_entries: int = 3000


class SoakReport(SoakOptions, frozen=True, kw_only=True):
    """The options of a soak, and its results."""

    fault_count: int
    last_index: int
    counts: dict[str, int]
    trends: Sequence[Trend]
    violations: Sequence[str]
    samples: Sequence[Sample]
    doubts: Sequence[str] = ()
    """The reasons why the soak is inconclusive; empty if there are none."""


def run_soak(options: SoakOptions, *, json_path: Path | None = None) -> int:
    """Soak a new cluster, print the verdict, and return the exit code."""
    directory = Path(tempfile.mkdtemp(prefix="nodestate-soak-"))
    print(f"seed {options.seed}, {options.seconds:.0f} s; {directory}", flush=True)
    report = soak(options, directory)
    print(to_text(report), flush=True)
    if json_path is not None:
        encoded = msgspec.json.encode(report)
        json_path.write_bytes(msgspec.json.format(encoded, indent=1) + b"\n")
    if report.violations:
        print(f"its last piece on a page: scripts/lab report {directory}")
        return 1
    shutil.rmtree(directory)
    return EXIT_INCONCLUSIVE if report.doubts else 0


def soak(options: SoakOptions, directory: Path) -> SoakReport:
    """Run a soak test with the servers' files in `directory`; stop at the first violation."""
    return asyncio.run(_Soak(options, directory).run())


def draw_pieces(options: SoakOptions, skipped: Mapping[str, str]) -> Iterator[Scenario]:
    clients, entries = options.client_count, options.snapshot_entries
    workload = workload_of(clients, clients * CLIENT_OPERATIONS_PER_S)
    settings: dict[str, Any] = {
        "snapshot_entries": entries,
        "snapshot_tail_entries": min(entries // 3, 100),
        "segment_bytes": 256 << 10,
        "history_bytes_max": 4
        << 20,  # or the history's growth to its limit would look like a leak
    }
    seed = options.seed
    for share in (1 - CALM_SHARE, CALM_SHARE):
        count = math.ceil(options.seconds * share / PIECE_S_MAX)
        for _ in range(count):
            piece = draw_storm(
                seed,
                seconds=options.seconds * share / count,
                servers=options.server_count,
                workload=workload,
                skipped=skipped.keys(),
            )
            if share == CALM_SHARE:
                piece = replace(piece, steps=(), quiet_ms=0, fault_kinds_min=0)
            # What jobs leave behind is kept for hours, and would look like a leak.
            yield replace(
                piece, has_jobs=False, parts=(), replacements_min=0, settings=settings
            )
            seed += 1


class _Soak:
    """A running soak test: its servers, and the samples and counts from all its storms."""

    def __init__(self, options: SoakOptions, directory: Path) -> None:
        self._options = options
        self._skipped = {**examine().skipped(), **NO_PACKETS}
        self._pieces = list(draw_pieces(options, self._skipped))
        self._stage = stage_for(self._pieces[0], directory)
        self._samples: list[Sample] = []
        self._counts: Counter[str] = Counter()
        self._is_calm = False
        self._empty_index = 1

    async def run(self) -> SoakReport:
        options, stage = self._options, self._stage
        verdicts: list[Verdict] = []
        async with stage.running():
            await wait_for_cluster(stage)
            if options.seconds >= JUDGED_S:
                await self._fill_keys()
            sampling = asyncio.create_task(self._sample())
            for piece in self._pieces:
                player = Player(stage, piece, self._skipped, is_drawn=True)
                call_at_end(player.stop)
                verdicts += await self._play(piece, player)
                if player.is_stopped or any(one.first for one in verdicts):
                    break
                self._forget_log()
            sampling.cancel()
        trends = list(find_trends(self._samples))
        verdicts.append(check_growth(trends))
        return SoakReport(
            **msgspec.structs.asdict(options),
            fault_count=self._counts.pop("faults", 0),
            last_index=self._empty_index,
            counts=dict(sorted(self._counts.items())),
            trends=trends,
            violations=[
                f"{one.promise}: {one.first.what}" for one in verdicts if one.first
            ],
            doubts=[str(one) for one in verdicts if one.result in DOUBTFUL],
            samples=self._samples,
        )

    async def _play(self, piece: Scenario, player: Player) -> list[Verdict]:
        stage, first_index = self._stage, self._empty_index
        (stage.directory / SCENARIO_NAME).write_text(encode_scenario(piece), "utf-8")
        self._is_calm = not piece.steps
        with recording(stage) as path:
            await storm_and_calm(stage, piece, player)
            try:
                await self._purge_all()
            except NodestateError as error:
                stage.remark(LAB_WORKS, f"nodes could not be purged: {error}")
                player.stop()
            for entry in await log_of(stage):
                if entry.index >= first_index:
                    stage.note(
                        replace(entry, leaves_nothing=entry.index == first_index)
                    )
        # Check on a thread, so as not to block the relays between the servers, which run on this
        # event loop.
        return await asyncio.to_thread(self._judge, path)

    def _judge(self, path: Path) -> list[Verdict]:
        history, counts = read_history(path), self._counts
        counts["faults"] += sum(bool(one.observed) for one in history.faults)
        for one in history.operations:
            if one.answer in UNANSWERED:
                counts["unanswered"] += 1
            elif one.verb is Verb.READ:
                counts["consistent reads"] += not one.is_stale
            else:
                counts["acknowledged" if one.answer is Answer.DONE else "refused"] += 1
                counts["resolved by a retry"] += one.attempts > 1
        verdicts = check_history(history)
        print(
            f"{len(history.operations):,} operations: {overall(verdicts)}", flush=True
        )
        return verdicts

    async def _fill_keys(self) -> None:
        """Fill the servers' store of idempotency keys, so that any later growth is a leak."""
        plain = {
            "Name": "batch",
            "Datacenter": "dc1",
            "Attributes": {"kernel.name": "linux"},
        }
        nodes = [
            {"ID": node_id(one), "SecretID": secret_id(one), **plain} for one in BATCH
        ]
        async with Client(list(self._stage.urls.values())) as client:
            for number in range(KEYS_KEPT // len(BATCH)):
                key = f"batch-{number}"
                try:
                    await client.agents.register_batch(nodes, idempotency_key=key)
                except NodestateError as error:
                    raise ClusterError(f"a batch failed: {error}") from error
        await self._purge_all()
        self._forget_log()

    async def _purge_all(self) -> None:
        async with Client(list(self._stage.urls.values())) as client:
            while len(nodes := await client.nodes.list()):
                for node in nodes:
                    # The purge of a held node is refused.
                    whole = await client.nodes.read(node.id)
                    for hold in placed_holds(whole.holds or ()):
                        await client.nodes.release_hold(node.id, hold.owner)
                    await client.nodes.purge(node.id)
        reply = await self._stage.clients.sender.send(
            self._stage.names[0], Request("", Verb.READ, ALL_NODES)
        )
        self._empty_index = reply.at_index

    def _forget_log(self) -> None:
        """Remove the lab's copies of the journals, except each server's newest file.

        That file may hold the last purge, with which the next piece's log begins.
        """
        shutil.rmtree(self._stage.directory / LOGS_NAME, ignore_errors=True)
        for member in self._stage.members.values():
            for file in sorted(archive_of(member.shadow).glob("*"))[:-1]:
                file.unlink()

    async def _sample(self) -> None:
        began_s, members = time.monotonic(), self._stage.members
        while True:
            await asyncio.sleep(
                max(1, self._options.seconds * len(members) / SAMPLES_MAX)
            )
            at_s = time.monotonic() - began_s
            self._samples += [
                Sample(at_s, name, memory, disk_mib(one.files.data_dir), self._is_calm)
                for name, one in members.items()
                if (memory := one.memory_mib())
            ]


def to_text(report: SoakReport) -> str:
    facts: dict[str, Any] = {**report.counts, "faults": report.fault_count}
    lines = [f"{name}: {value:,}" for name, value in facts.items()]
    lines += [str(trend) for trend in report.trends]
    if not report.trends:
        lines.append("growth not judged: too short")
    lines.append(f"seed {report.seed}, last index {report.last_index:,}")
    if report.violations:
        first_lines = [text.splitlines()[0] for text in report.violations]
        lines += [f"FAILED: {len(first_lines)} violations", *first_lines[:SHOWN_MAX]]
    elif report.doubts:
        lines += ["INCONCLUSIVE: nothing was wrong, but", *report.doubts[:SHOWN_MAX]]
    else:
        lines.append("PASSED: nothing lost, nothing twice, one state")
    return "\n".join(lines)

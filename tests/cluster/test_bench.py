"""Tests the benchmarks: their load generators, the arithmetic of their reports, and tiny runs."""

import asyncio
import json
import os
import select
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing, nullcontext
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.__main__ import main
from cluster.bench import (
    bare_load,
    cluster,
    command,
    comparisons,
    consul,
    disks,
    dispatches,
    finished_children,
    fleet_probe,
    growth,
    handovers,
    hiding_proxy,
    history,
    idle_tasks,
    moves,
    nomad,
    operations,
    overload,
    patient_writers,
    reads,
    requests,
    rules,
    scheduling,
    slices,
    slow_disk,
    steps,
    tls_return,
    watchers,
    work,
    writes,
)
from cluster.bench.comparisons import Trial, report_against
from cluster.bench.load import Connections, Load, LoadPlan, Request, Watcher, fan_out
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Rounds, measure_in_rounds, ratio
from cluster.workload.fleet import make_fleet, node_id
from nodestate.rpc.codec import encode


def values(report):
    return {figure.name: figure.value for figure in report.figures}


@pytest.fixture
async def server():
    """The address of a tiny server, and the paths and tokens that it was sent."""
    asked, woken = [], asyncio.Event()

    async def answer(request):
        asked.append((request.path, request.headers.get("X-Nomad-Token")))
        match request.path:
            case "/watch":
                await woken.wait()
                return web.Response(body=bytes(3_000_000))
            case "/wake":
                woken.set()
            case "/break":
                request.transport.abort()
            case "/chunks":
                response = web.StreamResponse()
                await response.prepare(request)
                await response.write(b"in ")
                await response.write(b"chunks")
                return response
        return web.Response(status=503 if request.path == "/refuse" else 200)

    async with RawTestServer(answer) as running:
        yield f"{running.host}:{running.port}", asked


async def test_a_load_without_a_duration_sends_each_request_once_with_the_token(server):
    address, asked = server
    plan = LoadPlan([Request("PUT", f"/{number}", "{}") for number in range(7)], 3)

    load = await plan.run_sockets(address, "secret")

    assert (load.answers, load.failed) == (7, 0)
    assert sorted(asked) == [(f"/{number}", "secret") for number in range(7)]


async def test_a_load_whose_time_is_over_on_connecting_still_sends_one_request(server):
    load = await LoadPlan([Request("GET", "/")], seconds=1e-9).run_sockets(server[0])

    assert load.answers == 1


async def test_refused_and_broken_requests_do_not_count_as_throughput(server):
    plan = LoadPlan([Request("GET", "/refuse"), Request("GET", "/break")])

    load = await plan.run_sockets(server[0])

    assert (load.answers, load.refused, load.broken, load.per_second) == (1, 1, 1, 0)


async def send_bare(address, paths, connections=1, seconds=0):
    prepared = bare_load.prepare_http(address, [Request("PUT", one) for one in paths])
    return await asyncio.to_thread(bare_load.send_bare, prepared, connections, seconds)


@pytest.mark.parametrize("connections", [1, 3, 9])
async def test_bare_sockets_send_every_request_once(server, connections):
    address, asked = server
    paths = ["/1", "/2", "/chunks", "/refuse", "/wake", "/watch"]

    load = await send_bare(address, paths, connections)

    assert (load.answers, load.refused) == (6, 1)
    assert sorted(path for path, _ in asked) == paths
    assert 0 < load.p50_ms <= load.longest_ms <= load.seconds * 1e3


async def test_bare_sockets_repeat_their_own_requests_until_the_time_is_over(
    server, monkeypatch
):
    address, asked = server
    clock = SimpleNamespace(monotonic=lambda: len(asked), thread_time=lambda: 0)
    monkeypatch.setattr(bare_load, "time", clock)

    load = await send_bare(address, ["/1", "/2"], seconds=4.5)

    assert [path for path, _ in asked] == ["/1", "/2", "/1", "/2", "/1"]
    assert (load.answers, load.seconds) == (5, 5)


async def test_bare_sockets_raise_if_a_connection_breaks(server):
    with pytest.raises(ConnectionError):
        await send_bare(server[0], ["/break"])


async def test_bare_sockets_raise_if_no_answer_arrives(server, monkeypatch):
    monkeypatch.setattr(bare_load, "ANSWER_S_MAX", 0.01)
    with pytest.raises(TimeoutError):
        await send_bare(server[0], ["/watch"])
    monkeypatch.undo()
    await send_bare(server[0], ["/wake"])


@pytest.mark.parametrize(("error", "is_success"), [("", True), ("no leader", False)])
def test_a_bare_rpc_call_has_an_outcome_only_once_its_answer_is_complete(
    error, is_success
):
    has_succeeded = bare_load.prepare_rpc("", "Node.Register", []).has_succeeded
    answer = encode({"Error": error, "Seq": 1}) + encode({"Index": 7})

    outcomes = [has_succeeded(answer[: end + 1]) for end in range(len(answer))]

    assert outcomes == [None] * (len(answer) - 1) + [is_success]


async def test_bench_connections_read_chunked_bodies_and_raise_on_a_503_or_a_break(
    server,
):
    with closing(Connections(server[0])) as connections:
        assert await connections.send(Request("GET", "/chunks")) == b"in chunks"
        with pytest.raises(OSError, match="503"):
            await connections.send(Request("GET", "/refuse"))
        with pytest.raises(ConnectionError):
            await connections.send(Request("GET", "/break"))
        assert await connections.send(Request("GET", "/")) == b""


async def test_a_fan_out_times_each_watcher_and_raises_if_one_is_answered_before_the_write(
    server,
):
    address, wake = server[0], Request("PUT", "/wake")
    with ExitStack() as stack:
        watchers = [stack.enter_context(closing(Watcher(address))) for _ in range(3)]
        for watcher in watchers:
            watcher.ask(Request("GET", "/watch"))

        took_s = await asyncio.to_thread(fan_out, watchers, address, wake)

        assert len(took_s) == 3
        watchers[0].ask(Request("GET", "/at-once"))
        await asyncio.to_thread(select.select, [watchers[0].socket], [], [], 60)
        with pytest.raises(ConnectionError, match="before the write"):
            fan_out(watchers, address, wake)


def test_a_ratio_is_the_median_of_the_rounds_ratios_and_failures_are_reported():
    trial, report = Trial("w", "writes"), Report()
    for side, rounds in (
        ("this", [(100, 0.2), (50, 0.1), (90, 0.18)]),
        ("against", [(100, 0.1), (100, 0.1), (30, 0.06)]),
    ):
        trial.loads[side] = [Load(answers=n, seconds=1, cpu_s=s) for n, s in rounds]
    trial.loads["this"][0].broken = 3

    report_against(report, trial)

    assert values(report) == {
        "w_this": 90,
        "w_this_failed": 3,
        "w_this_cpu": 2,
        "w_against": 100,
        "w_against_cpu": 1,
        "w_ratio": 1,
        "w_cpu_ratio": 2,
    }


def test_compared_systems_take_turns_and_a_failed_round_is_left_out_of_the_ratio():
    rates = {"this": [10, 30, 50, 8], "nomad": [10, 5, None, 2]}
    sides = {side: lambda side=side: nullcontext(side) for side in rates}
    order, report = [], Report()

    def play(side):
        order.append(side)
        return {"rate": Measured("rate", float(rates[side].pop(0)), "/s")}

    measure_in_rounds(report, Rounds(sides, 4, 1.0, is_quick=True), play)

    assert order == ["this", "nomad", "nomad", "this"] * 2
    assert values(report) == {"rate_this": 20, "rate_nomad": 5, "rate_ratio_nomad": 4}
    assert [one.partition(":")[0] for one in report.failures] == [
        "round 3 of 4 [nomad]"
    ]


@pytest.mark.parametrize(
    ("a", "b", "bound"),
    [
        ("", "", ""),
        ("over", "", "over"),
        ("", "over", "under"),
        ("", "under", "over"),
        ("over", "under", "over"),
        ("over", "over", None),
    ],
)
def test_a_ratio_with_an_upper_or_lower_bound_in_it_is_itself_only_a_bound(a, b, bound):
    found = ratio("ratio", Measured("a", 6, "s", a), Measured("b", 3, "s", b))

    assert found == (None if bound is None else Measured("ratio", 2, "x", bound))


def test_a_bench_report_shows_lower_bounds_and_failures():
    report = Report()
    report.add("reads", "reads", 44_000, "/s")
    report.add("drain", "drain", 150, "s", bound="over")
    report.fail("restart failed")

    written = json.loads(report.to_json())

    assert [one["bound"] for one in written["figures"]] == ["", "over"]
    for text in ("44,000 /s", "over 150 s", "restart failed"):
        assert text in report.to_table()


def test_a_gap_is_the_longest_time_without_an_acknowledgement():
    assert operations.longest_gap([10, 102, 103, 120, 121, 200], 100, 125) == 17
    assert operations.longest_gap([], 3, 7) == 4


def test_the_eligibility_load_makes_all_its_nodes_ineligible_and_then_eligible():
    writes = cluster.eligibility_writes(0, 2)

    assert ["ineligible" in one.body for one in writes] == [True, True, False, False]
    assert node_id(1) in writes[3].path


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("counts", "node_count"),
    [
        ((*writes.CLIENTS, writes.KIND_CLIENTS), writes.NODES_PER_LOAD),
        (requests.WRITE_CLIENTS, requests.NODES_PER_LOAD),
        (comparisons.AGAINST_CLIENTS, comparisons.AGAINST_NODES_PER_LOAD),
        ([comparisons.CLIENTS], comparisons.ACL_NODES_PER_LOAD),
    ],
)
def test_no_two_clients_write_to_the_same_node(counts, node_count):
    """Their writes would overtake each other, and some would change nothing."""
    paths = [one.path for one in cluster.eligibility_writes(0, node_count)]

    for count in counts:
        assert sum(len({*paths[at::count]}) for at in range(count)) == node_count


@pytest.mark.parametrize(
    ("status", "body", "error"),
    [
        (404, b"", None),
        (501, b"", None),
        (500, b"", OSError),
        (200, b'{"Problem": "", "Gaps": []}', None),
        (200, b'{"Problem": "no room", "Gaps": []}', AssertionError),
        (200, b'{"Problem": "", "Gaps": [{}]}', AssertionError),
    ],
)
def test_the_write_bench_accepts_a_server_only_with_a_complete_history_or_none(
    status, body, error
):
    def get(path):
        if status != 200:
            raise OSError(f"{path}: {status} {body!r}")
        return body

    with pytest.raises(error) if error else nullcontext():
        writes.check_history(SimpleNamespace(get=get))


def test_a_bench_fleet_is_reproducible_and_its_node_ids_are_distinct():
    assert make_fleet(range(3)) == make_fleet(range(3))
    assert len({node_id(number) for number in range(1000)}) == 1000


def test_the_help_says_what_each_part_measures(capsys):
    with pytest.raises(SystemExit):
        main(["bench", "--help"])

    lines = capsys.readouterr().out.partition("\nparts (")[2].splitlines()[1:]
    assert tuple(line.split()[0] for line in lines) == command.ALL_PARTS


def test_a_directory_that_is_no_checkout_is_refused(tmp_path, capsys):
    assert main(["bench", "--against", str(tmp_path)]) == 1
    assert "is no checkout" in capsys.readouterr().err


def test_the_history_is_compared_only_with_a_checkout(capsys):
    assert main(["bench", "--only", "history", "--versus", "no-history"]) == 1
    assert "only with a checkout" in capsys.readouterr().err


def test_the_agent_is_compared_only_with_nomad_or_a_checkout(capsys):
    assert main(["bench", "--only", "agent", "--versus", "no-history"]) == 1
    assert "only with Nomad" in capsys.readouterr().err


@pytest.fixture
def measure(monkeypatch, tmp_path):
    """Run a part with smaller constants, and return its figures by name."""
    patient = {"propose_timeout_s": 40.0, "read_staleness_max_s": 40.0}
    monkeypatch.setattr(cluster, "SETTINGS", cluster.SETTINGS | patient)

    def run(part, module, *flags, **constants):
        for name, value in constants.items():
            monkeypatch.setattr(module, name, value)
        path = tmp_path / "figures.json"
        assert main(["bench", "--quick", "--only", part, f"--json={path}", *flags]) == 0
        figures = json.loads(path.read_bytes())["figures"]
        return {one["name"]: one["value"] for one in figures}

    return run


@pytest.mark.release
def test_the_copy_of_a_disk_is_measured(measure):
    found = measure("disks", disks, QUICK={"few": disks.Disk("", 2, 10, 1 << 20)})

    assert found["disks_few_this"] > 0


@pytest.mark.release
def test_acls_are_measured(measure):
    once = {"ACL_STARTS_QUICK": 1, "ACL_ROUNDS": 1, "ROLES": ["follower"]}

    found = measure("acls", comparisons, ACL_NODES=129, ACL_LOAD_S=0.3, **once)

    assert {name for name, value in found.items() if value > 0} == {
        f"acl_{load}_{what}"
        for load in ("reads", "writes")
        for what in ("off", "on", "cost", "cpu_cost")
    }


@pytest.mark.release
def test_reads_are_measured_at_the_leader_and_at_a_follower(measure):
    found = measure("reads", reads, NODES=2, CLIENTS=(2,), LOAD_S=0.1)

    assert found["reads_leader_2_this"] > 0
    assert found["reads_follower_2_this"] > 0


@pytest.mark.release
def test_events_are_measured(measure):
    found = measure("events", requests, EVENT_NODES=8, EVENT_CLIENTS=3, SETTLE_S=0)

    assert found["event_consumers_last"] > 0
    assert found["event_watchers_last"] > 0


@pytest.mark.release
def test_a_rolling_restart_is_measured(measure):
    found = measure("rolling", operations, ROLLING_NODES=2, WRITERS=1, CALM_S=0)

    assert all(
        found[f"rolling_restart_{n}"] for n in ("gap", "refused", "acknowledged")
    )


@pytest.mark.release
def test_scale_is_measured(measure):
    found = measure("scale", operations, SCALE_NODES=100, REST_S=0, WATCHED_S=0.1)

    assert 0 < found["scale_snapshot_size"] < 1
    assert 0 < found["scale_restart_first"] <= found["scale_restart_level"]


@pytest.mark.release
def test_the_leaders_time_is_measured_for_each_kind_of_request(measure):
    found = measure("growth", growth, NODES=256, WATCHERS=5, SETTLE_S=0)

    assert found["growth_3_write_this"] > found["growth_3_follower_read_this"]
    assert "growth_3_watched_this" in found


@pytest.mark.release
def test_a_cluster_is_grown_to_seven_voters():
    with cluster.laid_out_cluster(7) as seven:
        asyncio.run(growth.start_by_joining(seven))

        raft = json.loads(seven.get("/v1/operator/raft/configuration"))

    assert [one["Voter"] for one in raft["Servers"]] == 7 * [True]


@pytest.mark.release
def test_writes_are_compared_with_and_without_the_history(measure):
    tiny = {"CLIENTS": (2,), "NODES_PER_LOAD": 4, "QUICK_LOAD_S": 0.1}

    found = measure("writes", writes, "--versus=no-history", KIND_CLIENTS=2, **tiny)

    assert found["writes_2_p99_ratio_no-history"] == pytest.approx(
        found["writes_2_p99_this"] / found["writes_2_p99_no-history"]
    )
    mutations = ["register", "eligibility", "evaluate", "drain", "purge"]
    busy = [f"{one}_busy" for one in mutations]
    for load in ("2", "variable", "evaluate_small", *mutations, *busy):
        assert found[f"writes_{load}_rate_this"] > 0
        assert found[f"writes_{load}_generator_this"] > 0


@pytest.mark.release
def test_the_history_is_measured(measure):
    tiny = history.HistorySizes(nodes=4, changes=20)

    found = measure("history", history, QUICK=tiny, PAGES=2, LISTS=1)

    # Processor time is counted in steps that are longer than these reads.
    assert "history_page_cpu_this" in found
    assert {name for name, value in found.items() if value and "_cpu" not in name} == {
        f"history_{name}_this"
        for name in (
            "disk",
            "page",
            "all_page",
            "node_then",
            "list_first",
            "list_middle",
        )
    }


@pytest.mark.release
def test_rules_are_measured(measure):
    tiny = {"QUICK_NODES": 10, "RULES": 2, "HOLDS_PER_RULE": 1, "FOR_S": 0.01}
    tiny |= {"QUICK_CLOSED_COUNTS": (2, 4), "LOOK_S": 0.02}

    found = measure("rules", rules, SERVERS=1, SETTLE_S=0, QUICK_REST_S=0.05, **tiny)

    assert found.keys() >= {f"rules_{n}_4" for n in (*rules.CLOSINGS, "release")}
    assert found["rules_hold_longest"] >= found["rules_hold_median"]
    assert found.keys() >= {f"rules_rest_{n}" for n in ("with", "without", "entries")}


@pytest.mark.release
def test_the_work_bench_measures_placements_evaluations_a_drain_and_memory(measure):
    tiny = work.WorkSizes(nodes=10, jobs=2, per_job=10, small_jobs=4, rounds=1)

    found = measure("work", work, QUICK=tiny, REST_S=0.01)

    assert all(found[f"work_{n}"] for n in ("fill", "place", "evaluations", "drain"))
    assert found["work_memory_after"] > 10


@pytest.mark.release
def test_every_step_of_scheduling_is_measured(measure):
    flags = ("--scale=0.01", "--limit=60", "--slices")

    found = measure("scheduling", scheduling, *flags, REST_S_MAX=0)

    for name in scheduling.DEFAULT_STEPS:
        assert 0 < found[f"scheduling_{name}_10"] < 60, name
    assert found["scheduling_system_job_memory_10"] > 10
    for role in ("leader", "followers"):
        longest_ms = found[f"scheduling_one_job_turns_{role}_longest_10"]
        assert longest_ms >= slices.NOTED_MS_MIN


async def test_a_long_event_loop_turn_is_recorded_with_its_processor_time(
    tmp_path, monkeypatch
):
    path, is_last = tmp_path / "turns", asyncio.Event()
    used_s = [10.001, 10.031, 10.033, 10.04]

    def thread_time():
        if len(used_s) > 1:
            return used_s.pop(0)
        is_last.set()
        return used_s[0]

    clock = SimpleNamespace(thread_time=thread_time, monotonic=lambda: -len(used_s))
    monkeypatch.setattr(slices, "time", clock)
    monkeypatch.setattr(slices, "TICK_S", 0)
    with path.open("w") as file:
        slices.note_turns(file, 10.0, -100.0)
        await is_last.wait()
        monkeypatch.setattr(slices, "note_turns", lambda *_: None)
        await asyncio.sleep(0.001)
        file.write("-1 99")  # a line that is still being written

    assert slices.turns_ms(path, -2) == pytest.approx([30, 7])
    assert slices.turns_ms(path, -1) == pytest.approx([7])


def test_the_scheduling_bench_alternates_the_compared_systems_and_reports_medians(
    monkeypatch,
):
    order, seconds = [], {"this": [1, 2, 9], "other": [4, 1, 10]}

    def run(stage, _):
        order.append(stage.side)
        stage._add("one_job", "one job", seconds[stage.side].pop(0), "s")
        if len(order) == 1:
            stage.report.fail("a failure")

    monkeypatch.setattr(scheduling._Stage, "run", run)
    report, plan = Report(), scheduling.Plan([1], ["one_job"], 60, starts=3)

    scheduling.measure_scheduling(report, dict.fromkeys(seconds), plan)

    assert order == ["this", "other", "other", "this", "this", "other"]
    assert {one.where: one.value for one in report.figures} == {
        "this": 2,
        "other": 4,
        "this / other": 0.9,
    }
    assert report.failures == ["a failure"]


TINY_DISPATCHES = dispatches.Sizes(12, 25, wave=5, warm_up=5, collected=5, dead=7)


@pytest.mark.release
def test_a_queue_of_dispatched_jobs_is_measured(measure):
    found = measure("queue", dispatches, QUICK=TINY_DISPATCHES, QUEUE_NODES=1)

    assert found["queue_25_dispatched_this"] == 25
    assert found["queue_25_rate_this"] * found[
        "queue_25_seconds_this"
    ] == pytest.approx(25)


@pytest.mark.release
def test_memory_and_metrics_after_dispatched_children_are_measured(
    measure, monkeypatch
):
    monkeypatch.setattr(scheduling, "REST_S_MAX", 0)

    found = measure("children", dispatches, QUICK=TINY_DISPATCHES)
    found |= measure("metrics", dispatches, METRICS_READS=1)

    assert found["children_memory_after_this"] > 10
    assert found["metrics_json_size_this"] > 0


def leader_with_two_children(prometheus, as_json):
    answers = {
        "/v1/jobs": b"[{}, {}, {}]",
        "/v1/metrics?format=prometheus": prometheus,
        "/v1/metrics": as_json,
    }
    return SimpleNamespace(get=answers.get, leader=SimpleNamespace(pid=os.getpid()))


def test_metrics_are_timed_in_both_formats_by_their_median(monkeypatch):
    times_s = iter([0, 9, 10, 12, 20, 21, 30, 33, 40, 44, 50, 58])
    monkeypatch.setattr(dispatches, "time", SimpleNamespace(monotonic=times_s.__next__))
    monkeypatch.setattr(dispatches, "METRICS_READS", 3)
    series = b"queue/dispatch-1 queue/dispatch-2"
    leader = leader_with_two_children(series.ljust(1000), series.ljust(2000))

    found = dispatches._metrics_figures(leader, 2)

    assert {name: one.value for name, one in found.items() if "_cpu" not in name} == {
        "metrics_prometheus": 2000,
        "metrics_prometheus_size": 0.001,
        "metrics_json": 4000,
        "metrics_json_size": 0.002,
    }


def test_the_metrics_bench_raises_if_the_metrics_lack_the_dispatched_children():
    deposed = leader_with_two_children(b"nodestate_nodes 3", b'{"Gauges": []}')

    with pytest.raises(ValueError, match="lacks dead children"):
        dispatches._metrics_figures(deposed, 2)


@pytest.mark.release
def test_watchers_are_measured(measure):
    tiny = {"QUICK_NODES": 6, "INSTANCES": 2, "SETTLE_S": 0.2, "CATCH_UP_S_MAX": 40.0}

    found = measure("watchers", watchers, "--steps=templates", **tiny)

    assert found["watchers_update_this"] > 0
    assert found["watchers_answers_this"] > found["watchers_in_vain_this"]


@pytest.mark.release
def test_a_bench_step_that_times_out_reports_its_time_limit_and_the_run_goes_on(
    measure, monkeypatch
):
    never = steps.Step("never", lambda _: asyncio.Event().wait(), ("one_job",))
    monkeypatch.setitem(steps.STEPS, "small_jobs", never)
    flags = "--scale 0.01 0.02 --limit 3 --steps system_job stop_job million"

    found = measure("scheduling", scheduling, *flags.split())

    assert found["scheduling_small_jobs_10"] == 3
    assert found.keys() >= {"scheduling_stop_job_growth", "scheduling_million_10"}
    assert not found.keys() & {
        "scheduling_system_job_10",
        "scheduling_small_jobs_growth",
    }


@pytest.mark.release
def test_every_default_scheduling_step_is_compared_with_nomad(tmp_path):
    if missing := nomad.missing_for_box():
        pytest.skip(missing)
    path = tmp_path / "figures.json"
    flags = "-m cluster bench --versus nomad --only scheduling --scale 0.01 --json"

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    compared = {one["name"] for one in figures if one["where"] == "this / nomad"}
    assert compared >= {f"scheduling_{n}_10_ratio" for n in scheduling.DEFAULT_STEPS}
    assert not any(one["bound"] for one in figures)


def test_an_agents_received_bytes_exclude_another_connection_from_the_same_port(
    monkeypatch,
):
    shown = "".join(
        f"ESTAB 0 0 127.0.0.1:40000 127.0.0.1:{port}\n\t cubic bytes_received:{count}\n"
        for port, count in ((4646, 5000), (8080, 7))
    )
    own = SimpleNamespace(
        laddr=("127.0.0.1", 40000), raddr=("127.0.0.1", 4646), status="ESTABLISHED"
    )
    listening = SimpleNamespace(laddr=("127.0.0.1", 4000), raddr=(), status="LISTEN")
    agent = SimpleNamespace(net_connections=lambda _: [own, listening])
    monkeypatch.setattr(subprocess, "check_output", lambda *_, **__: shown)

    assert finished_children.received_by(agent) == {(40000, 4646): 5000}


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("ss"), reason="needs ss")
def test_the_dispatch_bench_counts_a_real_agents_bytes(tmp_path):
    path = tmp_path / "figures.json"
    flags = "-m cluster bench --quick --only dispatch --json"

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    found = {one["name"]: one["value"] for one in figures}
    assert found["dispatch_bytes_10_this"] > 1  # kB; an allocation alone has more
    assert "dispatch_bytes_growth_this" in found


@pytest.mark.release
def test_agents_are_counted_with_their_helpers_and_without_their_tasks(tmp_path):
    path, has_nomad = tmp_path / "figures.json", not nomad.missing_for_box()
    flags = (
        f"-m cluster bench --quick --only agent {'--versus nomad' * has_nomad} --json"
    )

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    found = {one["name"]: one["value"] for one in figures}
    # A supervisor for each task; Nomad has an executor and a collector of logs.
    for side, each in [("this", 1), ("nomad", 2)][: 1 + has_nomad]:
        assert found[f"agent_helpers_{side}"] == each * idle_tasks.QUICK.task_count
        assert found[f"agent_memory_{side}"] > found[f"agent_own_memory_{side}"] > 0
        assert found.keys() >= {f"agent_running_{side}", f"agent_rest_cpu_{side}"}
    assert ("agent_memory_ratio" in found) == has_nomad


@pytest.mark.release
def test_dns_is_measured_beside_consul_and_a_change_wakes_only_watchers(tmp_path):
    if not consul.CONSUL.exists():
        pytest.skip(consul.NEEDS_CONSUL)
    if missing := nomad.missing_for_box(needs_nomad=False):
        pytest.skip(missing)
    path, flags = (
        tmp_path / "figures.json",
        "-m cluster bench --quick --only names --json",
    )

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    found = {one["name"]: one["value"] for one in figures}
    assert found.keys() >= {"names_a_ratio", "names_srv_ratio", "names_rest_net"}
    assert found["names_woken"] == found["names_watchers"] == 3  # of six nodes


@pytest.mark.release
def test_the_service_gap_during_an_allocations_move_is_measured(tmp_path):
    if not consul.CONSUL.exists():
        pytest.skip(consul.NEEDS_CONSUL)
    if missing := nomad.missing_for_box(needs_nomad=False):
        pytest.skip(missing)
    path = tmp_path / "figures.json"
    flags = "-m cluster bench --quick --only moves --json"

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    found = {one["name"]: one["value"] for one in figures}
    assert found["moves_1s_median_this"] > moves.QUICK.start_s


@pytest.mark.release
def test_an_inventory_is_measured_beside_consul(tmp_path):
    if not consul.CONSUL.exists():
        pytest.skip(consul.NEEDS_CONSUL)
    if missing := nomad.missing_for_box(needs_nomad=False):
        pytest.skip(missing)
    path = tmp_path / "figures.json"
    flags = "-m cluster bench --quick --only inventory --nodes 100 --json"

    subprocess.run([sys.executable, *flags.split(), path], cwd=nomad.ROOT, check=True)

    figures = json.loads(path.read_bytes())["figures"]
    found = {one["name"]: one["value"] for one in figures}
    assert found.keys() >= {"inventory_register_ratio", "inventory_memory_growth"}
    assert found.keys() >= {"inventory_export_time_growth", "inventory_outages_growth"}
    assert found["inventory_100_wronged"] == found["inventory_probe_wronged"] == 0
    assert found["inventory_ping_wronged"] == 0
    assert found["inventory_100_late"] > 0


@pytest.mark.release
def test_handovers_are_measured(measure):
    sizes = handovers.Sizes(nodes=(20,), busy_loops=0, term_s=0.3)

    found = measure("handovers", handovers, QUICK=sizes)

    assert found["handovers_20_accepted_this"] == handovers.HANDOVERS
    assert found["handovers_20_leaders_this"] > 1
    assert found["handovers_20_restart_cpu_this"] > 0
    assert found["handovers_20_turn_this"] > 0


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_overload_and_a_stop_are_measured(measure):
    found = measure("overload", overload, "--steps", "double", "sigterm")

    assert found["overload_double_capacity_this"] > 0
    assert 0 <= found["overload_double_second_this"] <= 1
    assert found["overload_stop_this"] == 0


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="the simulated agents need Linux")
def test_a_fleets_reconnection_over_tls_is_measured(measure, monkeypatch):
    monkeypatch.setattr(fleet_probe, "FRESH_PERIOD_S", 0)

    found = measure("overload", tls_return, "--steps", "tls-return", DOWN_S=0)

    assert found["tls_return_leaders_this"] >= 1
    assert 0 < found["tls_return_written_this"] <= found["tls_return_writes_this"]
    assert found["tls_return_turn_server1_this"] > 0
    assert found["tls_return_restarted_this"] == 0


@pytest.mark.release
@pytest.mark.skipif(not hiding_proxy.NGINX.exists(), reason="needs nginx")
def test_overload_is_measured_behind_a_proxy(measure):
    found = measure("overload", overload, "--steps", "proxied-double")

    assert found["overload_proxied-double_capacity_this"] > 0


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="slows down Linux's syncs")
@pytest.mark.parametrize("step", ["patient-raw", "patient-clients"])
def test_the_overload_bench_counts_waiting_writers_served_on_slow_disks(measure, step):
    found = measure("overload", patient_writers, "--steps", step, WRITERS=100)

    assert found[f"overload_{step}_served_this"] == 5
    assert found[f"overload_{step}_took_this"] >= slow_disk.SYNC_S
    assert found[f"overload_{step}_living_down_this"] == 0

"""Tests counters, gauges and timings, in Prometheus's text format and in Nomad's JSON."""

import asyncio
import gc
import re

import msgspec
import pytest

from nodestate.local.processes import take_free_ports
from nodestate.system.metrics import (
    BUCKETS_S,
    INTERVAL_NS,
    LABELS_MAX,
    MetricsRegistry,
    watch_gc,
    watch_loop,
)
from scripts.reference import DOCS
from tests.authorities import (
    make_authority,
    peer_settings,
    server_pair,
    write_authority,
    write_pair,
)
from tests.build import group_body, instance_body, job_body, node_body
from tests.fakes import FakeClock
from tests.real_server import running_server
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import read_until

NOW_NS = 1_000_000_000_000_000_000


@pytest.fixture
def registry():
    return MetricsRegistry()


def test_an_unlabelled_counter_is_exported_as_zero_before_its_first_use(registry):
    counter = registry.counter("nodestate_api_requests_total", "Requests.")

    assert "nodestate_api_requests_total 0\n" in registry.to_prometheus()
    counter.add()
    counter.add(2.5)

    assert registry.to_prometheus() == (
        "# HELP nodestate_api_requests_total Requests.\n"
        "# TYPE nodestate_api_requests_total counter\n"
        "nodestate_api_requests_total 3.5\n"
    )


def test_labels_and_descriptions_are_escaped(registry):
    counter = registry.counter("nodestate_api_requests_total", "a\\b\nc", "kind")

    counter.add(label='q"\\\n')

    assert registry.to_prometheus().splitlines() == [
        r"# HELP nodestate_api_requests_total a\\b\nc",
        "# TYPE nodestate_api_requests_total counter",
        r'nodestate_api_requests_total{kind="q\"\\\n"} 1',
    ]


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (3.0, "3"),
        (0.25, "0.25"),
        (-1, "-1"),
        (float("inf"), "+Inf"),
        (float("-inf"), "-Inf"),
        (float("nan"), "NaN"),
    ],
)
def test_a_gauge_is_read_when_asked(registry, value, shown):
    registry.gauge("nodestate_watch_waiters", "Waiters.", lambda: value)

    assert registry.to_prometheus().endswith(f"nodestate_watch_waiters {shown}\n")


def test_histogram_buckets_are_cumulative(registry):
    timing = registry.timing("nodestate_api_request_seconds", "Requests.", "route")

    timing.observe(0.001, "list")
    timing.observe(0.0011, "list")
    timing.observe(11.0, "list")

    text = registry.to_prometheus()
    bucket = 'nodestate_api_request_seconds_bucket{route="list",le='
    assert "# TYPE nodestate_api_request_seconds histogram\n" in text
    assert f'{bucket}"0.001"}} 1\n' in text
    assert f'{bucket}"0.0025"}} 2\n' in text
    assert f'{bucket}"10"}} 2\n' in text
    assert f'{bucket}"+Inf"}} 3\n' in text
    assert 'nodestate_api_request_seconds_sum{route="list"} 11.0021\n' in text
    assert 'nodestate_api_request_seconds_count{route="list"} 3\n' in text
    assert (BUCKETS_S[0], BUCKETS_S[-1]) == (0.001, 10.0)


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("counter", "nodestate_api_requests"),
        ("counter", "api_requests_total"),
        ("counter", "nodestate_api_Requests_total"),
        ("timing", "nodestate_api_request"),
    ],
)
def test_a_metric_name_against_the_naming_rules_fails_an_assertion(
    registry, kind, name
):
    with pytest.raises(AssertionError):
        getattr(registry, kind)(name, "")


def test_a_name_is_declared_once(registry):
    registry.counter("nodestate_api_requests_total", "")

    with pytest.raises(AssertionError, match="declared twice"):
        registry.gauge("nodestate_api_requests_total", "", lambda: 0.0)


def test_too_many_label_values_fail_an_assertion(registry):
    counter = registry.counter("nodestate_api_requests_total", "", "kind")
    timing = registry.timing("nodestate_api_request_seconds", "", "kind")
    for number in range(LABELS_MAX):
        counter.add(label=str(number))
        timing.observe(1.0, str(number))

    with pytest.raises(AssertionError):
        counter.add(label="one more")
    with pytest.raises(AssertionError):
        timing.observe(1.0, "one more")


def test_the_json_has_nomads_shape(registry):
    registry.counter("nodestate_api_requests_total", "", "kind").add(3, "read")
    registry.gauge("nodestate_watch_waiters", "", lambda: 2)
    registry.timing("nodestate_api_request_seconds", "").observe(0.5)

    body = msgspec.to_builtins(registry.summary(NOW_NS))

    assert body == {
        "Timestamp": "2001-09-09 01:46:40 +0000 UTC",
        "Gauges": [{"Name": "nodestate_watch_waiters", "Value": 2.0, "Labels": {}}],
        "Points": [],
        "Counters": [
            {
                "Name": "nodestate_api_requests_total",
                "Count": 3,
                "Rate": 0.0,
                "Sum": 3.0,
                "Min": 1.0,
                "Max": 1.0,
                "Mean": 1.0,
                "Stddev": 0.0,
                "Labels": {"kind": "read"},
            }
        ],
        "Samples": [
            {
                "Name": "nodestate_api_request_seconds",
                "Count": 1,
                "Rate": 0.0,
                "Sum": 0.5,
                "Min": 0.5,
                "Max": 0.5,
                "Mean": 0.5,
                "Stddev": 0.0,
                "Labels": {},
            }
        ],
    }


def test_the_json_summary_covers_only_the_last_completed_interval(registry):
    counter = registry.counter("nodestate_api_requests_total", "")
    timing = registry.timing("nodestate_api_request_seconds", "")
    counter.add(100)
    timing.observe(100.0)
    registry.summary(NOW_NS)

    counter.add(20)
    for seconds in (1.0, 2.0, 3.0):
        timing.observe(seconds)
    within = registry.summary(NOW_NS + INTERVAL_NS - 1)
    after = registry.summary(NOW_NS + INTERVAL_NS)
    later = registry.summary(NOW_NS + 2 * INTERVAL_NS)

    assert within.counters[0].sum == 100
    assert (after.counters[0].count, after.counters[0].rate) == (20, 2.0)
    sample = after.samples[0]
    assert (sample.count, sample.sum, sample.mean, sample.rate) == (3, 6.0, 2.0, 0.6)
    assert (sample.min, sample.max) == (1.0, 3.0)
    assert sample.stddev == pytest.approx(1.0)
    assert (later.counters[0].count, later.samples[0].count) == (0, 0)
    assert (later.samples[0].min, later.samples[0].max) == (0.0, 0.0)


def test_the_json_summary_reads_gauges_afresh_each_time(registry):
    values = iter([1.0, 2.0])
    registry.gauge("nodestate_watch_waiters", "", lambda: next(values))

    first, second = registry.summary(NOW_NS), registry.summary(NOW_NS + 1)

    assert (first.gauges[0].value, second.gauges[0].value) == (1.0, 2.0)


def test_garbage_collections_are_measured(registry):
    stop = watch_gc(registry)

    gc.collect(0)
    stop()
    gc.collect(0)

    text = registry.to_prometheus()
    count = re.search(r"gc_pause_seconds_count (\d+)", text)
    longest = re.search(r"\nnodestate_process_gc_pause_longest_seconds (\S+)", text)
    assert count is not None
    assert longest is not None
    assert int(count[1]) == 1
    assert float(longest[1]) > 0


async def test_a_late_event_loop_is_measured(registry):
    clock = FakeClock()
    task = asyncio.create_task(
        watch_loop(registry, sleep=clock.sleep, monotonic_s=clock.monotonic_s)
    )

    await clock.step(0.1)
    clock.pause(0.6)
    await clock.step(0.0)
    task.cancel()

    text = registry.to_prometheus()
    assert "nodestate_process_loop_lag_seconds_count 2\n" in text
    longest = re.search(r"\nnodestate_process_loop_lag_longest_seconds (\S+)", text)
    assert float(longest[1]) == pytest.approx(0.5)


def test_a_gauges_former_name_keeps_its_value_and_has_no_type():
    registry = MetricsRegistry()
    registry.gauge("nodestate_log_entries", "Entries.", lambda: 7)
    registry.gauge("nodestate_log_entry_count", "The same.", lambda: 7)

    lines = registry.to_prometheus().splitlines()

    assert "nodestate_log_entry_count 7" in lines
    assert [one for one in lines if one.startswith("# TYPE")] == [
        "# TYPE nodestate_log_entries gauge",
        "# TYPE nodestate_log_entry_count untyped",
    ]


@pytest.mark.slow
def test_the_manual_names_every_series_that_a_leader_serves(tmp_path):
    authority = make_authority()
    own = server_pair(authority, dns_names=("server.global.nomad",))
    cert, key = write_pair(tmp_path, "rpc", own)
    settings = {
        **peer_settings(tmp_path / "peer", server_pair(authority), authority),
        # With port 0 a server has no transport, nor the transport's metrics.
        "peer": f"127.0.0.1:{take_free_ports(1)[0]}",
        "formation_wait_s": 0,
        "rpc": "127.0.0.1:0",
        "rpc_tls_cert": cert,
        "rpc_tls_key": key,
        "rpc_tls_ca": write_authority(tmp_path, authority),
        "audit_file": str(tmp_path / "audit.log"),
    }
    task = {"Name": "t", "Driver": "raw_exec", "Resources": {"MemoryMB": 1_000_000}}
    too_large = job_body(TaskGroups=[group_body(Tasks=[task])])
    page = (DOCS / "reference/metrics.md").read_text(encoding="utf-8")
    listed = {
        name: (kind, set(re.findall(r"\w+", labels)))
        for name, kind, labels in re.findall(r"\| `(\w+)` \| (\w+) \| (.*?) \|", page)
    }

    with running_server(tmp_path, **settings) as server:
        # Some of Nomad's gauges exist only while a job waits for room.
        node = node_body(NodeResources=ROOM, Drivers=DRIVERS)
        assert server.put("/v1/nodes", {"Node": node}).status == 200
        disk = f"/v1/node/{node['ID']}/condition/disk"
        assert server.put(disk, {"Healthy": True}).status == 200
        assert server.put("/v1/jobs", {"Job": too_large}).status == 200
        assert server.put("/v1/node-rule/disk", {"Condition": "disk"}).status == 200
        assert server.put("/v1/jobs", {"Job": job_body("small")}).status == 200
        placed, *_ = read_until(lambda: server.get("/v1/allocations").json, bool)
        sent = {"SecretID": node["SecretID"], "Services": [instance_body(placed["ID"])]}
        assert server.put(f"/v1/node/{node['ID']}/services", sent).status == 200
        served = read_until(
            lambda: server.get("/v1/metrics?format=prometheus").text,
            lambda text: "nomad_nomad_blocked_evals_job_memory" in text,
        )

    kinds = dict(re.findall(r"^# TYPE (\w+) (\w+)", served, re.MULTILINE))
    assert kinds == {name: kind for name, (kind, _) in listed.items()}
    for series, labels in re.findall(r"^(\w+)(\{.*\})? ", served, re.MULTILINE):
        name = series if series in listed else series.rpartition("_")[0]
        assert set(re.findall(r'(\w+)="', labels)) - {"le"} == listed[name][1], series

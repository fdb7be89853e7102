"""Collects a server's metrics, and renders them as Prometheus text or as Nomad's JSON.

Measuring is cheap: counting is one addition in a dictionary, and recording a duration adds a search
in a list of thirteen bounds. The costly work is done only when the metrics are read.
"""

import gc
import re
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping
from datetime import UTC, datetime
from math import inf, isinf, isnan, sqrt
from typing import Final

import msgspec

PROMETHEUS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
BUCKETS_S: Final = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
INTERVAL_NS: Final = 10_000_000_000
"""The shortest interval over which Nomad's JSON form sums up counters and samples."""
LOOP_TICK_S: Final = 0.1
LABELS_MAX: Final = 400
"""The maximum number of values that one label may have; more would mean that they are not from a
closed set."""
FAILING_SERVICES: Final = "nodestate_leader_failing_services"
SET_ASIDE_RECORDS: Final = "nodestate_leader_set_aside_records"
"""Gauges that the leader declares, and that `doctor` reads."""

_METRIC_NAME: Final = re.compile(r"nodestate_[a-z0-9]+(_[a-z0-9]+)+")

# Counters and durations.


class _Counter:
    """A counter metric, with one count for each value of its label."""

    __slots__ = ("before", "counts")

    def __init__(self, *, is_labelled: bool) -> None:
        self.counts: dict[str, float] = {} if is_labelled else {"": 0.0}
        self.before: dict[str, float] = {}  # the counts when the interval began

    def add(self, amount: float = 1.0, label: str = "") -> None:
        self.counts[label] = self.counts.get(label, 0.0) + amount
        assert len(self.counts) <= LABELS_MAX, "labels come from a closed set"


class _Durations:
    """The statistics of the durations that were observed for one label value.

    `buckets`, `count` and `sum` cover all time. `smallest`, `largest` and `squares` cover the
    current interval of Nomad's JSON form, and `before` is the count and sum at that interval's
    start.
    """

    __slots__ = ("before", "buckets", "count", "largest", "smallest", "squares", "sum")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKETS_S) + 1)
        self.count = 0
        self.sum = 0.0
        self.begin_interval()

    def begin_interval(self) -> None:
        """Start a new interval, and reset the statistics that cover only one interval."""
        self.before = (self.count, self.sum)
        self.smallest = inf
        self.largest = 0.0
        self.squares = 0.0


class _Timing:
    """A histogram of durations, with one series for each value of its label."""

    __slots__ = ("series",)

    def __init__(self, *, is_labelled: bool) -> None:
        self.series: dict[str, _Durations] = {} if is_labelled else {"": _Durations()}

    def observe(self, seconds: float, label: str = "") -> None:
        series = self.series.get(label)
        if series is None:
            assert len(self.series) < LABELS_MAX, "labels come from a closed set"
            series = self.series[label] = _Durations()
        series.buckets[bisect_left(BUCKETS_S, seconds)] += 1
        series.count += 1
        series.sum += seconds
        series.squares += seconds * seconds
        if seconds < series.smallest:
            series.smallest = seconds
        if seconds > series.largest:
            series.largest = seconds


class _Declared(msgspec.Struct, frozen=True):
    """A metric's name, its description, and the name of its label, if any."""

    name: str
    description: str
    label: str


class GaugeSummary(msgspec.Struct, frozen=True, rename="pascal"):
    """A gauge as Nomad's JSON has it."""

    name: str
    value: float
    labels: dict[str, str]


class SampleSummary(msgspec.Struct, frozen=True, rename="pascal", kw_only=True):
    """A counter or a sample over one interval, in Nomad's JSON."""

    name: str
    count: int
    rate: float
    sum: float
    min: float
    max: float
    mean: float
    stddev: float
    labels: dict[str, str]


class MetricsSummary(msgspec.Struct, frozen=True, rename="pascal"):
    """The body of `/v1/metrics`: current gauges; counters and samples of one interval."""

    timestamp: str
    gauges: list[GaugeSummary]
    points: list[msgspec.Raw]
    counters: list[SampleSummary]
    samples: list[SampleSummary]


class ServerMetrics(msgspec.Struct, frozen=True, rename="pascal", kw_only=True):
    """A member of the cluster; without `metrics` if it did not answer.

    `fault` is set only under `nodestate up`: the server's faults, such as `down` or `paused`.
    """

    name: str
    voter: bool = False
    metrics: MetricsSummary | None = None
    fault: str | msgspec.UnsetType = msgspec.UNSET


class MetricsRegistry:
    """Holds all metrics of one server, and renders them; implements `ports.Metrics`."""

    def __init__(self) -> None:
        self._counters: list[tuple[_Declared, _Counter]] = []
        self._timings: list[tuple[_Declared, _Timing]] = []
        self._gauges: list[tuple[_Declared, Callable[[], float]]] = []
        self._names: set[str] = set()
        self._interval_began_at_ns: int | None = None
        self._last_interval = MetricsSummary("", [], [], [], [])

    def counter(self, name: str, description: str, label: str = "") -> _Counter:
        """Declare a counter, with at most one label."""
        assert name.endswith("_total"), name
        counter = _Counter(is_labelled=bool(label))
        self._counters.append((self._declared(name, description, label), counter))
        return counter

    def timing(self, name: str, description: str, label: str = "") -> _Timing:
        """Declare a duration in seconds: count, sum and buckets."""
        assert name.endswith("_seconds"), name
        timing = _Timing(is_labelled=bool(label))
        self._timings.append((self._declared(name, description, label), timing))
        return timing

    def gauge(self, name: str, description: str, read: Callable[[], float]) -> None:
        """Declare a gauge, whose value comes from calling `read` whenever metrics are read."""
        self._gauges.append((self._declared(name, description, ""), read))

    def _declared(self, name: str, description: str, label: str) -> _Declared:
        assert _METRIC_NAME.fullmatch(name), name
        assert name not in self._names, f"{name} is declared twice"
        self._names.add(name)
        return _Declared(name, description, label)

    def to_prometheus(self) -> str:
        """Return everything in Prometheus' text exposition format."""
        lines: list[str] = []
        for declared, counter in self._counters:
            lines += _heading(declared, "counter")
            for value, count in sorted(counter.counts.items()):
                lines.append(_line(declared.name, _labels(declared, value), count))
        for declared, read in self._gauges:
            # Prometheus reserves this suffix for histograms, but a released gauge has such a name.
            is_misnamed = declared.name.endswith("_count")
            lines += _heading(declared, "untyped" if is_misnamed else "gauge")
            lines.append(_line(declared.name, {}, read()))
        for declared, timing in self._timings:
            lines += _heading(declared, "histogram")
            for value, series in sorted(timing.series.items()):
                lines += _histogram(declared, value, series)
        return "\n".join(lines) + "\n"

    def summary(self, now_ns: int) -> MetricsSummary:
        """Return everything in the shape of Nomad's JSON.

        Counters and samples are those of the last complete interval. An interval ends with the
        first call after it has lasted `INTERVAL_NS`, so no timer is needed.
        """
        began_at_ns = self._interval_began_at_ns
        if began_at_ns is None or now_ns >= began_at_ns + INTERVAL_NS:
            self._last_interval = self._end_interval(now_ns)
            self._interval_began_at_ns = now_ns
        gauges = [
            GaugeSummary(declared.name, float(read()), {})
            for declared, read in self._gauges
        ]
        return msgspec.structs.replace(self._last_interval, gauges=gauges)

    def _end_interval(self, now_ns: int) -> MetricsSummary:
        began_at_ns = self._interval_began_at_ns
        # The length of the first interval is unknown, so its rates are reported as 0.
        seconds = inf if began_at_ns is None else (now_ns - began_at_ns) / 1e9
        counters = [
            _counter_summary(declared, counter, value, seconds)
            for declared, counter in self._counters
            for value in sorted(counter.counts)
        ]
        samples = [
            _timing_summary(declared, series, value, seconds)
            for declared, timing in self._timings
            for value, series in sorted(timing.series.items())
        ]
        for _, counter in self._counters:
            counter.before = dict(counter.counts)
        for _, timing in self._timings:
            for series in timing.series.values():
                series.begin_interval()
        return MetricsSummary(_go_time(now_ns), [], [], counters, samples)


# The two formats.


def _heading(declared: _Declared, kind: str) -> list[str]:
    description = declared.description.replace("\\", r"\\").replace("\n", r"\n")
    return [
        f"# HELP {declared.name} {description}",
        f"# TYPE {declared.name} {kind}",
    ]


def _labels(declared: _Declared, value: str) -> dict[str, str]:
    return {declared.label: value} if declared.label else {}


def _line(name: str, labels: Mapping[str, str], value: float) -> str:
    return f"{name}{prometheus_labels(labels)} {_number(value)}"


def prometheus_labels(labels: Mapping[str, str]) -> str:
    """Return what follows a metric's name in a line of Prometheus' text format."""
    shown = ",".join([f'{label}="{_escaped(text)}"' for label, text in labels.items()])
    return f"{{{shown}}}" if shown else ""


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _number(value: float) -> str:
    if isnan(value):
        return "NaN"
    if isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    return str(int(value)) if float(value).is_integer() else repr(float(value))


def _histogram(declared: _Declared, value: str, series: _Durations) -> Iterator[str]:
    labels, up_to = _labels(declared, value), 0
    for bound, count in zip((*BUCKETS_S, inf), series.buckets, strict=True):
        up_to += count
        bounded = labels | {"le": _number(bound)}
        yield _line(f"{declared.name}_bucket", bounded, up_to)
    yield _line(f"{declared.name}_sum", labels, series.sum)
    yield _line(f"{declared.name}_count", labels, series.count)


def _counter_summary(
    declared: _Declared, counter: _Counter, value: str, seconds: float
) -> SampleSummary:
    """Summarise a counter's interval as if each increment had been 1, as most are."""
    grown = counter.counts[value] - counter.before.get(value, 0.0)
    one = 1.0 if grown else 0.0
    return SampleSummary(
        name=declared.name,
        count=round(grown),
        rate=grown / seconds,
        sum=grown,
        min=one,
        max=one,
        mean=one,
        stddev=0.0,
        labels=_labels(declared, value),
    )


def _timing_summary(
    declared: _Declared, series: _Durations, value: str, seconds: float
) -> SampleSummary:
    count = series.count - series.before[0]
    total = series.sum - series.before[1]
    mean = total / count if count else 0.0
    # Rounding can leave the sum of squares a little short.
    spread = max(series.squares - total * mean, 0.0)
    return SampleSummary(
        name=declared.name,
        count=count,
        rate=total / seconds,
        sum=total,
        min=series.smallest if count else 0.0,
        max=series.largest,
        mean=mean,
        stddev=sqrt(spread / (count - 1)) if count > 1 else 0.0,
        labels=_labels(declared, value),
    )


def _go_time(now_ns: int) -> str:
    """Return a time as Go prints it, which is what Nomad sends here."""
    moment = datetime.fromtimestamp(now_ns // 1_000_000_000, UTC)
    return moment.strftime("%Y-%m-%d %H:%M:%S +0000 UTC")


# Pauses of the process: garbage collections, and a late event loop.


def watch_gc(registry: MetricsRegistry) -> Callable[[], None]:
    """Measure the pauses for garbage collection; return a function that stops measuring."""
    timing = registry.timing(
        "nodestate_process_gc_pause_seconds", "Pauses for Python's garbage collector."
    )
    pause = _Longest()
    registry.gauge(
        "nodestate_process_gc_pause_longest_seconds",
        "The longest pause for Python's garbage collector.",
        pause.read,
    )
    began_s = 0.0

    def on_collection(phase: str, _: dict[str, int]) -> None:
        nonlocal began_s
        # This only measures the process, and no decision depends on it. So it may read the real
        # time, and not a `Clock` that tests can move.
        now_s = time.perf_counter()
        if phase == "start":
            began_s = now_s
        elif began_s:
            timing.observe(now_s - began_s)
            pause.consider(now_s - began_s)

    gc.callbacks.append(on_collection)
    return lambda: gc.callbacks.remove(on_collection)


async def watch_loop(
    registry: MetricsRegistry,
    *,
    sleep: Callable[[float], Awaitable[None]],
    monotonic_s: Callable[[], float],
) -> None:
    """Measure how late the event loop wakes a sleeping task; runs until it is cancelled."""
    timing = registry.timing(
        "nodestate_process_loop_lag_seconds", "How late the event loop runs timers."
    )
    lag = _Longest()
    registry.gauge(
        "nodestate_process_loop_lag_longest_seconds",
        "The longest delay of a timer in the event loop.",
        lag.read,
    )
    while True:
        due_s = monotonic_s() + LOOP_TICK_S
        await sleep(LOOP_TICK_S)
        late_s = max(monotonic_s() - due_s, 0.0)
        timing.observe(late_s)
        lag.consider(late_s)


class _Longest:
    """The longest of many durations."""

    def __init__(self) -> None:
        self._seconds = 0.0

    def consider(self, seconds: float) -> None:
        self._seconds = max(self._seconds, seconds)

    def read(self) -> float:
        return self._seconds

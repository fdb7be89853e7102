"""`given_faults` runs a test under many schedules of faults, which Hypothesis draws and shrinks.

A schedule is a list of faults (`At`), each of which begins at a given request of the tool under
test. It counts requests, not seconds, so it hits the same request on a fast machine and a slow one.
"""

import ast
import asyncio
import dataclasses
import functools
import inspect
import random  # noqa: TID251  always seeded
import sys
import textwrap
import traceback
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple, Self, override

from nodestate.client.times import in_seconds
from nodestate.local.faults import HIDDEN_BY_MAJORITY, KINDS, LEADER, WIPE, ServerFault
from nodestate.local.processes import Setting
from nodestate.system.tool_environment import bypassing_proxies, leading_to
from nodestate.testing import running_cluster
from nodestate.testing.cluster import Cluster
from nodestate.testing.faults import check_count, check_seconds
from nodestate.testing.proxy import Exchange, RequestFault, plain_answer
from nodestate.testing.servers import UnsafeWipeError
from nodestate.testing.simulated.cluster import TIME_LIMIT_S, simulated_cluster
from nodestate.testing.snapshots import Snapshot

OPTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "lose_answers": ("times",),
    "lose_requests": ("times",),
    "answer_with": ("times", "status", "applied"),
    "slow": ("times", "seconds"),
    **{
        name: ("server",) if name == WIPE else ("server", "seconds", *kind.options)
        for name, kind in KINDS.items()
    },
}
"""The fields of `At` that each kind of fault reads."""
DEFAULT_KINDS: Final = (
    "lose_answers", "lose_requests", "answer_with", "slow",
    "isolate", "pause", "kill",
)  # fmt: skip
"""The kinds that are drawn if a test names none. Shrinking prefers the earlier kinds.

A change of this list makes a user's seed draw other schedules. `skew_clock` is not in it, because an
hour's skew ends holds and tokens, and so would fail right tools.
"""
REQUESTS_SHOWN_MAX: Final = 40
SHRINK_RUNS_MAX: Final = 100
DRAWS_PER_SCHEDULE: Final = 3
"""How many schedules Hypothesis may draw for each one that is run, since some are duplicates."""

Test = Callable[..., None]


@dataclasses.dataclass(frozen=True)
class At:
    """A fault that begins when the tool's `request`-th request arrives, counted from 1.

    `kind` names a method of `Cluster`. A request fault hits `times` requests in a row;
    a fault of a `server` lasts `seconds`. Without a `server`, `slow_disk` and `skew_clock` hit a
    majority, and other faults the leader. A `wipe` does nothing if it could lose a write.
    """

    request: int
    kind: str
    _: dataclasses.KW_ONLY
    times: int = 1
    status: int = 503
    applied: bool = False
    server: str = ""
    seconds: float | timedelta = 1.0
    skew_s: float | timedelta = 3600.0
    other: str = ""
    one_way: bool = False
    delay_s: float | timedelta = 0.1

    def __post_init__(self) -> None:
        for name in ("seconds", "skew_s", "delay_s"):
            object.__setattr__(self, name, in_seconds(getattr(self, name)))
        _check_kind(self.kind)
        object.__setattr__(self, "server", self.server or self._default_server())
        check_count("request", self.request, 1)
        check_count("times", self.times, 1)
        check_count("status", self.status, 200, 599)
        check_seconds(in_seconds(self.seconds))
        for name in self._options():
            if name not in OPTIONS[self.kind]:
                raise ValueError(
                    f"{self.kind} takes {', '.join(OPTIONS[self.kind])}, not {name}"
                )
        if self.kind in KINDS:
            self.server_fault()  # raises for a delay or a skew that is out of range

    def server_fault(self) -> ServerFault:
        by_s = 0.0
        for name in {"delay_s", "skew_s"}.intersection(OPTIONS[self.kind]):
            by_s = getattr(self, name)
        return ServerFault(self.kind, self.server, self.other, by_s, self.one_way)

    def _default_server(self) -> str:
        return "" if self.kind in HIDDEN_BY_MAJORITY else LEADER

    def _options(self) -> dict[str, object]:
        """Return the options that differ from their defaults."""
        defaults = {x.name: x.default for x in dataclasses.fields(self) if x.kw_only}
        defaults["server"] = self._default_server()
        return {
            name: getattr(self, name)
            for name, default in defaults.items()
            if getattr(self, name) != default
        }

    @override
    def __repr__(self) -> str:
        options = "".join(f", {name}={one!r}" for name, one in self._options().items())
        return f"At({self.request}, {self.kind!r}{options})".replace("'", '"')


def _check_kind(kind: str) -> None:
    if kind not in OPTIONS:
        raise ValueError(f"no fault {kind!r}: there are {', '.join(OPTIONS)}")


class Schedule:
    """A context manager that injects a list of faults, and ends them all on exit.

    Each of the `steps` begins at the request of the tool that it names. `requests` has the tool's
    requests so far, and `begun` the steps that have been triggered.
    """

    def __init__(self, cluster: Cluster, steps: Sequence[At]) -> None:
        self.steps = tuple(steps)
        self.requests: list[str] = []
        self.exchanges: list[Exchange] = []
        self.begun: list[At] = []
        self._cluster = cluster
        self._request_faults: list[RequestFault] = []
        self._endings: list[tuple[ServerFault, asyncio.Task[None]]] = []
        self._one_by_one = asyncio.Lock()
        self._error: Exception | None = None

    def __enter__(self) -> Self:
        self._cluster.run(self._cluster.servers.settle())
        self._cluster.before_request = self._before_request
        return self

    def __exit__(self, *_: object) -> None:
        self._cluster.before_request = None
        self._cluster.run(self._heal())
        if self._error is not None:
            raise self._error

    async def _before_request(self, exchange: Exchange) -> None:
        async with self._one_by_one:
            self.exchanges.append(exchange)
            self.requests.append(f"{exchange.method} {exchange.path}")
            for step in self.steps:
                if step.request == len(self.requests):
                    try:
                        await self._begin(step)
                    except (ValueError, RuntimeError, TimeoutError) as error:
                        self._error = error
                    self.begun.append(step)

    async def _begin(self, step: At) -> None:
        seconds = in_seconds(step.seconds)
        if step.kind in KINDS:
            # Whether a drawn wipe is safe depends on the other faults, and says nothing of the tool.
            with suppress(UnsafeWipeError):
                await self._begin_at_servers(step.server_fault(), seconds)
            return
        broken = RequestFault(times=step.times)
        if step.kind == "slow":
            broken.delay_s = seconds
        elif step.kind == "answer_with":
            broken.answer = plain_answer(step.status, "", {})
            broken.is_forwarded = step.applied
        else:
            broken.answer, broken.is_forwarded = b"", step.kind == "lose_answers"
        self._request_faults.append(broken)
        self._cluster.request_faults.append(broken)

    async def _begin_at_servers(self, wanted: ServerFault, seconds: float) -> None:
        servers = self._cluster.servers
        begun: list[ServerFault] = []
        try:
            for fault in await servers.spread(wanted):
                begun.append(await servers.begin(fault))  # noqa: PERF401  the next may fail
        finally:
            # Count the time only from here: the cluster's time may take seconds to follow a clock,
            # and the first server's fault must not end before the last one's begins.
            self._endings += [
                (one, asyncio.create_task(self._end(one, seconds))) for one in begun
            ]

    async def _end(self, fault: ServerFault, seconds: float) -> None:
        servers = self._cluster.servers
        if fault.kind == WIPE:
            with suppress(TimeoutError):  # other faults may last; `_heal` waits again
                await servers.until_agreed()
        else:
            await asyncio.sleep(seconds)
        await servers.end(fault)

    async def _heal(self) -> None:
        servers = self._cluster.servers
        async with self._one_by_one:
            for fault, ending in self._endings:
                ending.cancel()
                await servers.end(fault)
        if any(fault.kind == WIPE for fault, _ in self._endings):
            await servers.until_agreed()
        for broken in self._request_faults:
            await self._cluster.end_request_fault(broken)
        await servers.settle()


class _Run(NamedTuple):
    schedule: Schedule
    error: BaseException | None


def given_faults(  # noqa: PLR0913  all but the kinds are options
    *kinds: str,
    schedules: int | None = None,
    faults_max: int = 3,
    virtual_time: bool = False,
    servers: int = 3,
    settings: Mapping[str, Setting] | None = None,
    snapshot: Snapshot = None,
    acl: bool = False,
    seed: int = 0,
    time_limit_s: float | timedelta = TIME_LIMIT_S,
    replay: Sequence[At] | None = None,
) -> Callable[[Test], Test]:
    """Run a test under many schedules of faults, each time on a new cluster.

    The cluster is empty, or has the state of the file `snapshot`. With `acl`, it has ACLs.

    The test takes the arguments `cluster` and `faults`, and runs its tool within `with faults:`.
    The test first runs without faults. Then it runs under as many schedules as `schedules` says: by
    default 20, or 100 in virtual time. Their faults are of the given `kinds`, or else of the
    `DEFAULT_KINDS`. A failing schedule is shrunk, and printed as a test with `replay`, which runs
    only that schedule.
    """
    if kinds and callable(kinds[0]):
        raise TypeError("write @given_faults(), with parentheses")
    for kind in kinds:
        _check_kind(kind)
    kinds = kinds or tuple(
        one for one in DEFAULT_KINDS if servers > 1 or one != "isolate"
    )
    count = (100 if virtual_time else 20) if schedules is None else schedules
    check_count("schedules", count, 1)
    check_count("faults_max", faults_max, 1)
    needed = [KINDS[one].servers_min for one in kinds if one in KINDS]
    check_count("servers", servers, max(needed, default=1))
    if not all(isinstance(step, At) for step in replay or ()):
        raise TypeError('replay: must be a list like [At(2, "lose_answers")]')

    def decorate(test: Test) -> Test:
        signature = _signature_for_pytest(test)

        @functools.wraps(test)
        def run_all(*args: Any, **kwargs: Any) -> None:
            __tracebackhide__ = True
            with bypassing_proxies(), ExitStack() as running:
                if virtual_time:
                    empty: _EmptyCluster = functools.partial(
                        simulated_cluster,
                        servers,
                        settings=settings,
                        snapshot=snapshot,
                        acl=acl,
                        seed=seed,
                        time_limit_s=time_limit_s,
                    )
                elif not (snapshot or acl) and (settings or {}).get("acl_enabled"):
                    # Start a new cluster for each run: a rewind would need a token, and there is
                    # none.
                    empty = functools.partial(
                        running_cluster, servers, settings=settings
                    )
                else:
                    shared = running.enter_context(
                        running_cluster(
                            servers, settings=settings, snapshot=snapshot, acl=acl
                        )
                    )
                    shared.checkpoint()
                    empty = functools.partial(_rewound, shared)
                play = functools.partial(
                    _play, functools.partial(test, *args, **kwargs), empty
                )
                first = play(replay or ())
                _check_first(first)
                if replay is not None:
                    return
                choices = _choices(
                    kinds,
                    len(first.schedule.requests),
                    servers,
                    virtual_time=virtual_time,
                )
                lost = _lost_writes(first.schedule, kinds)[: count // 2]
                failed = next(
                    (run for run in map(play, lost) if run.error is not None), None
                ) or _search(play, kinds, choices, faults_max, count, seed, lost)
            if failed is not None and failed.error is not None:
                failed.error.add_note(_story(failed.schedule))
                failed.error.add_note(_test_to_paste(test, failed.schedule.begun))
                raise failed.error

        run_all.__signature__ = signature  # type: ignore[attr-defined]
        return run_all

    return decorate


_EmptyCluster = Callable[[], AbstractContextManager[Cluster]]


def _signature_for_pytest(test: Test) -> inspect.Signature:
    """Return a test's signature without `cluster` and `faults`, which are not pytest fixtures."""
    if inspect.iscoroutinefunction(test):
        raise TypeError("@given_faults takes a plain def: call asyncio.run(…) in it")
    # An annotation may name a class that is imported only for type checkers.
    signature = inspect.signature(test, annotation_format=Format.STRING)
    others = dict(signature.parameters)
    if not (others.pop("cluster", None) and others.pop("faults", None)):
        raise TypeError(f"{test.__name__} must take the arguments cluster and faults")
    return signature.replace(parameters=list(others.values()))


@contextmanager
def _rewound(cluster: Cluster) -> Iterator[Cluster]:
    cluster.rewind(to_first=True)
    yield cluster


def _play(test: Test, empty: _EmptyCluster, steps: Sequence[At]) -> _Run:
    __tracebackhide__ = True
    failures: tuple[type[BaseException], ...] = (Exception, SystemExit)
    if pytest := sys.modules.get("pytest"):
        failures += (pytest.fail.Exception,)
    schedule = None
    try:
        with empty() as cluster, leading_to(cluster.urls, cluster.token):
            schedule = Schedule(cluster, steps)
            test(cluster=cluster, faults=schedule)
    except failures as error:
        # pytest-timeout ends a test with `pytest.fail`, which must not count as a failure of the
        # schedule. Its message differs between versions, so recognize it by its stack frame.
        is_timeout = any(
            frame.f_globals.get("__name__") == "pytest_timeout"
            for frame, _ in traceback.walk_tb(error.__traceback__)
        )
        if schedule is None or is_timeout:
            raise
        return _Run(schedule, error)
    return _Run(schedule, None)


def _check_first(run: _Run) -> None:
    """Raise the first run's error, or an error if that run tested nothing."""
    __tracebackhide__ = True
    schedule = run.schedule
    if run.error is not None:
        run.error.add_note(
            _story(schedule) if schedule.begun else "It fails without any fault."
        )
        raise run.error
    if not schedule.requests:
        raise AssertionError(
            "no request came to cluster.urls within `with faults:`, so nothing was tested"
        )
    if schedule.steps and not schedule.begun:
        raise AssertionError(
            f"no fault began: the tool sent only {len(schedule.requests)} requests"
        )


def _lost_writes(plain: Schedule, kinds: Sequence[str]) -> list[list[At]]:
    """Return, for each write of the run without faults, a schedule that loses the write's answer.

    These schedules are too useful to be left to the random draws.
    """
    return [
        [At(number, "lose_answers")]
        for number, request in enumerate(plain.requests, 1)
        if "lose_answers" in kinds and not request.startswith(("GET ", "HEAD "))
    ]


def _choices(
    kinds: Sequence[str], request_count: int, servers: int, *, virtual_time: bool
) -> dict[str, Sequence[Any]]:
    """Return the values from which each field of `At` is drawn, the simplest value first."""
    names = [f"server{number + 1}" for number in range(servers)]
    # Each field takes draws from the seed. So these are drawn only if one of the kinds reads them,
    # and a new kind of fault does not change what a seed draws for the others.
    optional: dict[str, Sequence[Any]] = {
        "other": ("", *names),
        "one_way": (False, True),
        # Real servers of tests elect after 0.2 s, so a longer delay would only replace the leader.
        "delay_s": (0.1, 0.5, 3.0) if virtual_time else (0.02, 0.05),
    }
    read = {field for kind in kinds for field in OPTIONS[kind]}
    return {
        # Faults make a tool send more requests than it does without them.
        "request": range(1, request_count + 3),
        "times": (1, 2, 3, 30) if virtual_time else (1, 2, 3),
        "status": (503, 500, 502, 504, 429),
        "applied": (False, True),
        "server": ("leader", *names),
        "seconds": (1.0, 5.0, 30.0) if virtual_time else (0.2, 1.0),
        "skew_s": (3600.0, -3600.0),
        **{field: values for field, values in optional.items() if field in read},
    }


def _search(
    play: Callable[[Sequence[At]], _Run],
    kinds: Sequence[str],
    choices: Mapping[str, Sequence[Any]],
    faults_max: int,
    count: int,
    seed: int,
    tried: Sequence[Sequence[At]],
) -> _Run | None:
    """Return the run of the simplest failing schedule that Hypothesis finds."""
    try:
        import hypothesis  # noqa: PLC0415  optional, and a replay does without it
        from hypothesis import strategies  # noqa: PLC0415  the same
    except ImportError:
        raise ImportError(
            "@given_faults needs Hypothesis: pip install hypothesis"
        ) from None

    def step(fields: dict[str, Any]) -> At:
        # A tool may rely on 429 and 503 meaning that nothing was done.
        fields["applied"] &= fields["status"] not in {429, 503}
        # A link needs two servers, and the leader may turn out to be the other one.
        if fields["server"] in {LEADER, fields.get("other")}:
            fields["other"] = ""
        if fields["kind"] in HIDDEN_BY_MAJORITY:
            fields["server"] = ""
        options = {name: fields[name] for name in OPTIONS[fields["kind"]]}
        return At(fields["request"], fields["kind"], **options)

    # Every step draws every field, so shrinking can change the kind and keep the rest.
    fields = {
        name: strategies.sampled_from(one)
        for name, one in {"kind": kinds, **choices}.items()
    }
    steps = strategies.lists(
        strategies.builds(dict, **fields).map(step), min_size=1, max_size=faults_max
    ).map(lambda drawn: tuple(sorted(drawn, key=lambda one: one.request)))

    # No schedule runs twice: with real servers it could end differently, and Hypothesis
    # would report a flaky test in place of the failure.
    failures: dict[tuple[At, ...], _Run] = {}
    passed = {tuple(one) for one in tried}

    # These are raised after the search: Hypothesis would take a time-out for a failure, and retry
    # it.
    interruptions: list[BaseException] = []

    def fails(schedule: tuple[At, ...]) -> bool:
        runs_max = count + (SHRINK_RUNS_MAX if failures else 0)
        is_new = schedule not in passed and schedule not in failures
        if is_new and len(passed) + len(failures) < runs_max and not interruptions:
            try:
                run = play(schedule)
            except BaseException as error:  # noqa: BLE001  raised below
                interruptions.append(error)
                return False
            if run.error is None:
                passed.add(schedule)
            else:
                failures[schedule] = run
        return schedule in failures

    settings = hypothesis.settings(
        max_examples=DRAWS_PER_SCHEDULE * count,
        database=None,
        deadline=None,
        phases=(hypothesis.Phase.generate, hypothesis.Phase.shrink),
    )
    rng = random.Random(seed)  # noqa: S311  no secrets
    found: tuple[At, ...] = ()
    with suppress(hypothesis.errors.NoSuchExample):
        found = hypothesis.find(steps, fails, settings=settings, random=rng)
    # Hypothesis sometimes leaves a step in that the failure does not need.
    for number in reversed(range(len(found))):
        shorter = found[:number] + found[number + 1 :]
        if shorter and fails(shorter):
            found = shorter
    if interruptions:
        raise interruptions[0]
    return failures.get(found)


def _story(schedule: Schedule) -> str:
    """Return a listing of the tool's requests and faults, starting just before the first fault."""
    lines = ["", "The tool's requests:"]
    first = max(1, min((step.request for step in schedule.begun), default=1) - 5)
    for number, exchange in enumerate(schedule.exchanges, 1):
        faults = "".join(
            f"  <- {one}" for one in schedule.begun if one.request == number
        )
        if faults or first <= number < first + REQUESTS_SHOWN_MAX:
            lines.append(f"{number:4} {exchange.text()}{faults}")
    return "\n".join(lines)


def _test_to_paste(test: Test, steps: Sequence[At]) -> str:
    """Print the test's source with `replay=steps` in its decorator, and return a hint to the user.

    The source is printed, and not put into the error, because pytest puts an `E` before each line
    of an error.
    """
    replay = f"replay={list(steps)}"
    hint = f"\nTo run this schedule alone, give @given_faults {replay}."
    try:
        source = textwrap.dedent(inspect.getsource(test))
        function = ast.parse(source).body[0]
    except OSError, SyntaxError:
        return hint
    for call in getattr(function, "decorator_list", ()):
        if isinstance(call, ast.Call) and ast.unparse(call.func).endswith(
            "given_faults"
        ):
            kept = [
                ast.unparse(one)
                for one in call.keywords
                if one.arg not in {"schedules", "faults_max"}
            ]
            lines = source.splitlines()
            lines[call.lineno - 1 : call.end_lineno] = [
                f"@given_faults({', '.join([replay, *kept])})"
            ]
            pasted = "\n".join(lines).replace(
                f"def {test.__name__}(", f"def {test.__name__}_replayed(", 1
            )
            print(f"\nfrom nodestate.testing import At, given_faults\n\n\n{pasted}")  # noqa: T201  see above
            return f"{hint}\nSuch a test, ready to paste, is at the end of stdout."
    return hint

"""The benchmark `overload`: how well an overloaded cluster serves a greedy tool and another client.

The tool sends to the leader at a fixed rate, gives up after 2 s, and retries twice. At most 7,000
of its calls are in flight. A write sets a variable. A list filters 3,000 nodes by a value that
nobody has asked for before. The second client has another address, opens a connection for each of
its four requests a second, and gives up after 2 s too; half of its requests are writes.

The capacity is the rate that 64 clients reach when they wait for each answer. A burst is 3 times
the capacity for 4 s, and then 0.6 times. Figures are from the second half of a run. The tool shares
the servers' cores, so it is written to use little processor time. Nomad's limit of connections for
one address is off, as in all benchmarks.

The steps `proxied-…` send the same loads, and measure the capacity, through `hiding_proxy`.
"""

import itertools
import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NamedTuple

import uvloop

from cluster.bench.cluster import BenchCluster, node_path, put
from cluster.bench.hasty_tool import HastyTool
from cluster.bench.hiding_proxy import hiding_proxy
from cluster.bench.load import LoadPlan, Request
from cluster.bench.lost_majority import measure_lost_majority
from cluster.bench.patient_writers import BURSTS, measure_burst
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.tls_return import measure_tls_return
from nodestate.config.settings import split_address

CALLS_MAX: Final = 7000
NODES: Final = 3000
WRITERS_AT_STOP: Final = 2000
SECOND_ADDRESS: Final = "127.0.0.2"
SECOND_RATE: Final = 4
CAPACITY_S: Final = 3.0
PROXIED_S: Final = 30.0
"""The length of a load's last phase behind the proxy. It is longer than a write may wait after its
caller has left."""
QUICK_SCALE: Final = 0.1


def _writes() -> Iterator[Request]:
    for number in itertools.count():
        yield put(f"/v1/var/load/v{number % 1000}", Items={"number": str(number)})


def _lists() -> Iterator[Request]:
    for number in itertools.count():
        yield Request("GET", f"/v1/nodes?filter=Meta.rack==r{number}x%20or%20Name==x")


def _of_second_client() -> Iterator[Request]:
    for number in itertools.count():
        yield put("/v1/var/second", Items={"number": str(number)})
        yield Request("GET", node_path(0))


class _Load(NamedTuple):
    """A load that the greedy tool sends: its requests, and how its rate changes over time.

    Each of the `phases` is a rate, as a multiple of the cluster's capacity, and a duration in
    seconds.
    """

    title: str
    requests: Callable[[], Iterator[Request]]
    phases: Sequence[tuple[float, float]]
    is_proxied: bool = False


_DIRECT_LOADS: Final = {
    "double": _Load("writes at 2 times the capacity", _writes, [(2, 12)]),
    "fivefold": _Load("writes at 5 times the capacity", _writes, [(5, 12)]),
    "write-burst": _Load("a burst of writes, then 0.6", _writes, [(3, 4), (0.6, 20)]),
    "list-burst": _Load("a burst of lists, then 0.6", _lists, [(3, 4), (0.6, 20)]),
}
LOADS: Final = _DIRECT_LOADS | {
    f"proxied-{name}": load._replace(
        title=f"proxied, {load.title}",
        phases=[*load.phases[:-1], (load.phases[-1][0], PROXIED_S)],
        is_proxied=True,
    )
    for name, load in _DIRECT_LOADS.items()
}


def _play_load(name: str, scale: float, cluster: BenchCluster) -> Round:
    load = LOADS[name]
    cluster.start()
    cluster.register(range(round(NODES * scale) if load.requests is _lists else 1))
    cluster.send(next(_writes()))  # the first variable creates the cluster's key
    if not load.is_proxied:
        return _send_load(name, scale, cluster, cluster.address())
    with hiding_proxy(cluster.leader.files) as address:
        return _send_load(name, scale, cluster, address)


def _send_load(name: str, scale: float, cluster: BenchCluster, address: str) -> Round:
    load = LOADS[name]
    requests = load.requests()
    plan = LoadPlan([*itertools.islice(requests, 20_000)], 64, CAPACITY_S * scale)
    capacity = uvloop.run(plan.run_sockets(address)).per_second
    term = cluster.term()
    phases = [(capacity * times, seconds * scale) for times, seconds in load.phases]
    total_s = sum(seconds for _, seconds in phases)
    new_tool = partial(HastyTool, address, calls_max=CALLS_MAX)
    tool = new_tool(requests, tries=3)
    second = new_tool(_of_second_client(), source=SECOND_ADDRESS)
    with ThreadPoolExecutor() as threads:
        asking = threads.submit(second.run, [(SECOND_RATE, total_s)])
        tool.run(phases)
        asking.result()
    half_s = total_s / 2
    useful = sum(half_s <= ended_s < total_s for _, ended_s in tool.successes) / half_s
    served = sum(began_s >= half_s for began_s, _ in second.successes)
    asked = sum(began_s >= half_s for began_s in second.beginnings)
    figures = {
        "capacity": ("capacity", capacity, "/s"),
        "useful": ("useful part of the capacity", useful / capacity, ""),
        "second": ("served part of the second client", served / asked, ""),
        "elections": ("elections", cluster.term() - term, ""),
    }
    return {
        f"overload_{name}_{key}": Measured(f"{load.title}: {what}", value, unit)
        for key, (what, value, unit) in figures.items()
    }


def _play_stop(scale: float, cluster: BenchCluster) -> Round:
    """Let clients connect and write as fast as they can, and then stop the leader."""
    cluster.start()
    cluster.send(next(_writes()))
    address = cluster.address()
    count = round(WRITERS_AT_STOP * scale)
    answered_count = 0
    with ExitStack() as stack:
        clients = []
        for request in itertools.islice(_writes(), count):
            clients.append(
                stack.enter_context(
                    socket.create_connection(split_address(address), 30)
                )
            )
            clients[-1].sendall(request.to_bytes(address))
        cluster.leader.terminate()
        for client in clients:
            with suppress(OSError):
                answered_count += client.recv(9) == b"HTTP/1.1 "
    title = f"SIGTERM among {count:,} writers: unanswered"
    return {"overload_stop": Measured(title, count - answered_count, "")}


def _measure(
    play: Callable[[float, BenchCluster], Round], report: Report, rounds: Rounds
) -> None:
    measure_in_rounds(
        report, rounds, partial(play, QUICK_SCALE if rounds.is_quick else 1)
    )


STEPS: Final[dict[str, Callable[[Report, Rounds], None]]] = {
    **{name: partial(_measure, partial(_play_load, name)) for name in LOADS},
    **{name: partial(measure_burst, name) for name in BURSTS},
    "sigterm": partial(_measure, _play_stop),
    "lost-majority": measure_lost_majority,
    "tls-return": measure_tls_return,
}

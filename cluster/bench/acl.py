"""What ACLs cost: the same loads with them and without, in turn.

Two clusters are up at once, the first one in one round being the second in the next. Two
that run the same differ by 5 to 10 percent for as long as they run, so that every few
rounds are with new ones. The token is a client's, with policies of the usual size, since a
management token needs none.
"""

import contextlib
import http.client
import itertools
import json
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from cluster.bench.against import Turn
from cluster.bench.cluster import (
    BATCH_NODES,
    SERVING_S,
    BenchCluster,
    clients_text,
    eligibility_writes,
    laid_out_cluster,
    registration,
)
from cluster.bench.load import (
    LoadFigures,
    LoadPlan,
    Request,
    run_client,
    run_for_a_time,
)
from cluster.bench.report import Figure
from cluster.fleet import make_fleet, node_id
from nodestate.processes import ServerFiles

OFF: Final = "off"
ON: Final = "on"
ENVIRONMENT: Final[Mapping[str, Mapping[str, str]]] = {
    OFF: {},
    ON: {"NODESTATE_ACL_ENABLED": "true"},
}
NODES_PER_RUN: Final = 100
CLIENTS: Final = 64
POLICIES: Final = {
    "nodes": 'node { policy = "write" } agent { policy = "read" }',
    "jobs": 'namespace "default" { policy = "write" } namespace "prod-*" '
    '{ policy = "read" } namespace "*" { capabilities = ["list-jobs"] }',
}


class AclSizes(msgspec.Struct, frozen=True, kw_only=True):
    """How long each load is, how often it is repeated, and how many nodes there are.

    There are as many `rounds` with each of the `starts` pairs of clusters.
    """

    load_s: float
    starts: int
    rounds: int
    nodes: int = 1000


class Kind(msgspec.Struct, frozen=True):
    """A kind of load, and which server it is put on."""

    name: str
    where: str


FULL: Final = AclSizes(load_s=1.0, starts=5, rounds=3)
QUICK: Final = AclSizes(load_s=1.0, starts=2, rounds=3)
READS: Final = "acl_reads"
WRITES: Final = "acl_writes"
KINDS: Final = [
    Kind(name, where) for where in ("leader", "follower") for name in (READS, WRITES)
]


class Side(msgspec.Struct, frozen=True):
    """One cluster, and the token that its clients show."""

    cluster: BenchCluster
    token: str

    def ask(
        self, requests: Sequence[Request], load_s: float, where: str
    ) -> LoadFigures:
        """Put load on the leader, or on a follower."""
        leads = where == "leader"
        files = self.cluster.leader if leads else self.cluster.follower
        return run_for_a_time(
            LoadPlan(
                address=files.http,
                connections=CLIENTS,
                requests=requests,
                seconds=load_s,
                token=self.token,
            )
        )


def measure_acls(*, is_quick: bool) -> Iterator[Figure]:
    """Read and write with ACLs and without; yield rates, and what ACLs cost."""
    yield from measure_sizes(QUICK if is_quick else FULL)


def measure_sizes(sizes: AclSizes) -> Iterator[Figure]:
    """Do so, for as long as the sizes say."""
    taken: defaultdict[Kind, list[dict[str, Turn]]] = defaultdict(list)
    for start in range(sizes.starts):
        for kind, turns in _measure_pair(sizes, start):
            taken[kind].append(turns)
    for kind in KINDS:
        yield from _figures(kind, taken[kind])


def _measure_pair(
    sizes: AclSizes, start: int
) -> Iterator[tuple[Kind, dict[str, Turn]]]:
    """Start two clusters, and yield every round's turns."""
    settings = list(ENVIRONMENT.items())[:: 1 if start % 2 == 0 else -1]
    with contextlib.ExitStack() as stack:
        sides = {
            name: _start(
                stack.enter_context(laid_out_cluster(environment=environment)),
                has_acls=name == ON,
            )
            for name, environment in settings
        }
        for side in sides.values():
            _register(side, sizes.nodes)
        firsts = itertools.cycle(range(0, sizes.nodes - NODES_PER_RUN, NODES_PER_RUN))
        for kind, number in itertools.product(KINDS, range(sizes.rounds)):
            if kind.name == READS:
                load = [Request("GET", f"/v1/node/{node_id(sizes.nodes - 1)}")]
            else:
                first = next(firsts)
                load = eligibility_writes(range(first, first + NODES_PER_RUN))
            is_turned = number % 2 == 1
            turns = _take_turn(
                sides, sizes.load_s, load, kind.where, is_turned=is_turned
            )
            yield kind, turns


def _start(cluster: BenchCluster, *, has_acls: bool) -> Side:
    """Start a cluster; where ACLs are on, bootstrap, and make a client's token."""
    cluster.start()
    return Side(cluster, make_token(cluster.leader) if has_acls else "")


def make_token(files: ServerFiles) -> str:
    """Return the secret of a new token that may write nodes."""
    manager = put(files, "/v1/acl/bootstrap", None, "")["SecretID"]
    for name, rules in POLICIES.items():
        body = {"Name": name, "Rules": rules}
        put(files, f"/v1/acl/policy/{name}", body, manager)
    token = {"Name": "bench", "Type": "client", "Policies": list(POLICIES)}
    secret: str = put(files, "/v1/acl/token", token, manager)["SecretID"]
    return secret


def put(files: ServerFiles, path: str, body: object, token: str) -> dict[str, Any]:
    """Return what a write answers, which must be a good one."""
    connection = http.client.HTTPConnection(files.http, timeout=SERVING_S)
    with contextlib.closing(connection):
        content = None if body is None else json.dumps(body)
        connection.request("PUT", path, content, {"X-Nomad-Token": token})
        answer = connection.getresponse()
        text = answer.read()
    assert answer.status == 200, f"PUT {path}: {answer.status} {text!r}"
    return dict(json.loads(text)) if text else {}


def _register(side: Side, count: int) -> None:
    fleet = make_fleet(range(count))
    batches = [
        registration(fleet[first : first + BATCH_NODES])
        for first in range(0, count, BATCH_NODES)
    ]
    plan = LoadPlan(
        address=side.cluster.leader.http,
        connections=1,
        requests=batches,
        token=side.token,
    )
    load = run_client(plan)
    assert load.refused + load.broken == 0, "not every node was registered"


def _figures(kind: Kind, rounds: Sequence[dict[str, Turn]]) -> Iterator[Figure]:
    """Yield both sides' medians, and the medians of the rounds' ratios.

    Processor time does not mind what else the machine does meanwhile.
    """
    what = "reads of one node" if kind.name == READS else "eligibility writes"
    title = f"{what}, {clients_text(CLIENTS)}"
    for setting in ENVIRONMENT:
        found = [taken[setting].load for taken in rounds]
        yield Figure(
            name=f"{kind.name}_{setting}",
            title=f"{title}, ACLs {setting}",
            value=statistics.median(load.per_second for load in found),
            unit="/s",
            where=kind.where,
            p50_ms=statistics.median(load.p50_ms for load in found),
            p99_ms=statistics.median(load.p99_ms for load in found),
        )
    rates = [taken[OFF].load.per_second / taken[ON].load.per_second for taken in rounds]
    times = [taken[ON].cpu_ms_each / taken[OFF].cpu_ms_each for taken in rounds]
    for end, measured, ratios in (
        ("cost", "what ACLs cost, by the rate", rates),
        ("cpu_cost", "what ACLs cost, in processor time of all servers", times),
    ):
        yield Figure(
            name=f"{kind.name}_{end}",
            title=f"{title}: {measured}",
            value=statistics.median(ratios),
            unit="x",
            where=kind.where,
        )


def _take_turn(
    sides: dict[str, Side],
    load_s: float,
    requests: Sequence[Request],
    where: str,
    *,
    is_turned: bool,
) -> dict[str, Turn]:
    """Put the same load on both sides, one after the other."""
    turns: dict[str, Turn] = {}
    for setting in list(sides)[:: -1 if is_turned else 1]:
        side = sides[setting]
        # An election since the last load moves it to the new leader.
        side.cluster.find_leader()
        before_s = side.cluster.cpu_s()
        load = side.ask(requests, load_s, where)
        assert load.refused + load.broken == 0, "some requests failed"
        turns[setting] = Turn(load, side.cluster.cpu_s() - before_s)
    return turns

"""The command line of `scripts/bench`: its flags, and the table of its benchmarks ("parts")."""

import argparse
import textwrap
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from cluster.bench import (
    comparisons,
    consul,
    disks,
    dispatches,
    finished_children,
    fleet,
    growth,
    handovers,
    history,
    idle_tasks,
    importing,
    inventory,
    inventory_commands,
    liveness,
    moves,
    names,
    node_watchers,
    nomad,
    operations,
    overload,
    page,
    reads,
    requests,
    rules,
    scheduling,
    watchers,
    work,
    writes,
)
from cluster.bench.cluster import AGAINST, THIS, Sides, laid_out_cluster
from cluster.bench.report import Report
from cluster.bench.rounds import Rounds
from cluster.bench.steps import STEPS
from cluster.commands.arguments import above_zero, caller_path, count
from nodestate.local.ending import (
    EXIT_FAILED,
    EXIT_OK,
    ClusterError,
    interrupted_at_end,
)
from nodestate.system.portable import allow_open_files

PARTS: Final = {
    "loads": requests.measure_loads,
    "rolling": operations.measure_rolling,
    "scale": operations.measure_scale,
    "work": work.measure_work,
    "acls": comparisons.measure_acls,
    "events": requests.measure_events,
    "agents": work.measure_agents,
    "rules": rules.measure_rules,
    "page": page.measure_page,
    "import": importing.measure_import,
    "names": names.measure_names,
}
PARTS_IN_ROUNDS: Final[dict[str, Callable[[Report, Rounds], None]]] = {
    "start": operations.measure_start,
    "queue": dispatches.measure_queue,
    "children": dispatches.measure_children,
    "metrics": dispatches.measure_metrics,
    "watchers": watchers.measure_watchers,
    "writes": writes.measure_writes,
    "reads": reads.measure_reads,
    "growth": growth.measure_growth,
    "history": history.measure_history,
    "dispatch": finished_children.measure_dispatch,
    "fleet": fleet.measure_fleet,
    "disks": disks.measure_disks,
    "moves": moves.measure_moves,
}
PARTS_WITH_FLAGS: Final = ("scheduling", "agent", "liveness", "handovers", "overload")
ALL_PARTS: Final = (*PARTS, *PARTS_WITH_FLAGS, *PARTS_IN_ROUNDS, "inventory")
INVENTORY_STEPS: Final = (*inventory_commands.STEPS, inventory.STEP)
BOXED_PARTS: Final = ("names", "moves", "inventory")
"""The parts that need Consul. They also need root, to create the namespaces that Consul runs in."""
DEFAULT_PARTS: Final = tuple(one for one in ALL_PARTS if one not in BOXED_PARTS)
COMPARABLE: Final = ("loads", *PARTS_WITH_FLAGS, *PARTS_IN_ROUNDS)
TEMPLATES: Final = "templates"
WATCHERS_STEPS: Final = (TEMPLATES, *node_watchers.STEPS)
NO_HISTORY: Final = "no-history"
STARTS: Final = 6
ROUNDS: Final = 3
QUICK_SCALE: Final = 0.1
WHAT_PARTS_MEASURE: Final = """\
parts (their modules in cluster/bench have the method):
  loads       rates of writes and reads, memory, and the time to wake watchers
  rolling     the longest pause of writes during a rolling restart
  scale       memory, disk, snapshots and a restart with 100,000 nodes
  work        placing and draining on 1,000 simulated nodes
  acls        what ACLs add to reads and writes
  events      the time until 1,000 consumers and 1,000 watchers see a change
  agents      what 500 agents cost the servers, over RPC and over HTTP
  rules       what node rules cost, and the time from a report to its hold
  page        what the web page costs with 5,000 changing nodes
  import      time and memory of `operator import`
  names       DNS beside Consul; needs root and Consul, and runs only if named
  scheduling  placing, draining, restart and failover
  agent       one real agent with 100 tasks
  liveness    how soon frozen machines are known, and whether living ones are spared
  handovers   a restart and three handovers with 100,000 nodes, beside busy loops
  overload    what succeeds beside a greedy tool, in a burst, at a stop, after an outage
  start       the time to run a command, and to start a server
  queue       the rate at which 20,000 dispatched jobs pass through 100 places
  children    the leader's memory after 20,000 collected dispatches
  metrics     the time of /v1/metrics with 10,000 dead children
  watchers    what 5,000 templates cost, and filters and followers of 100,000 nodes
  writes      the rate and the p99 of writes from 1, 64 and 256 clients, and of each kind
  reads       the rate of linearizable reads at the leader and at a follower
  growth      the leader's processor time for a request, with 3, 5 and 7 servers
  history     the disk that a million changes take, and the time to read them
  dispatch    what one more child costs a real agent that has run thousands
  fleet       5,000 connected agents at rest, in a failover, and reconnecting
  disks       how long a replacement waits for its predecessor's disk
  moves       the gap when an only instance moves; needs root and Consul, only if named
  inventory   100,000 external nodes and their commands; needs root and Consul, only if named
"""


def add_bench_arguments(command: argparse.ArgumentParser) -> None:
    command.epilog = WHAT_PARTS_MEASURE
    command.formatter_class = argparse.RawDescriptionHelpFormatter
    add = command.add_argument
    add("--json", type=caller_path, metavar="FILE", help="write figures there")
    add("--quick", action="store_true", help="short and coarse")
    add(
        "--only",
        action="extend",
        nargs="+",
        choices=ALL_PARTS,
        metavar="PART",
        help="these parts; default: all but names, moves and inventory",
    )

    meaning = f"of the parts {', '.join(COMPARABLE)}, turn about; by default of loads"
    add = command.add_argument_group("comparisons", textwrap.fill(meaning)).add_argument
    add("--against", type=caller_path, metavar="PATH", help="with another checkout")
    meaning = "with Nomad, or with this checkout without its history"
    add("--versus", choices=[comparisons.NOMAD, NO_HISTORY], help=meaning)
    meaning = f"rounds of loads (default: {STARTS}), scheduling, liveness, handovers and overload (1), others ({ROUNDS})"
    add("--starts", type=count, metavar="N", help=meaning)
    add(
        "--limit",
        type=above_zero,
        default=scheduling.LIMIT_S,
        metavar="SECONDS",
        help="for each step of a part; default: %(default)g",
    )
    add(
        "--steps",
        nargs="+",
        choices=[
            *STEPS,
            *liveness.STEPS,
            *WATCHERS_STEPS,
            *INVENTORY_STEPS,
            *overload.STEPS,
        ],
        default=(),
        metavar="STEP",
        help=f"of scheduling: {', '.join(STEPS)}, and those they need (default: all but "
        f"the last two); of liveness: {', '.join(liveness.STEPS)} (default: all); "
        f"of watchers: {', '.join(WATCHERS_STEPS)} (default: all); "
        f"of inventory: {', '.join(INVENTORY_STEPS)} (default: all); "
        f"of overload: {', '.join(overload.STEPS)} (default: all)",
    )
    meaning = (
        f"sizes of the fleet in liveness (default: {_listed(liveness.FULL.nodes)}), "
        f"handovers ({_listed(handovers.FULL.nodes)}), "
        f"inventory ({inventory.FULL.nodes}) "
        f"and watchers ({_listed(node_watchers.FULL.nodes)})"
    )
    add("--nodes", type=count, nargs="+", metavar="N", help=meaning)

    add = command.add_argument_group("the part scheduling").add_argument
    meaning = f"sizes of the fleet, in units of {scheduling.NODES:,} nodes; default: 1"
    add("--scale", type=above_zero, nargs="+", help=meaning)
    add("--slices", action="store_true", help="also time the event loops' turns")

    add, full = (
        command.add_argument_group("the part liveness").add_argument,
        liveness.FULL,
    )
    meaning = f"time at rest; default: {full.rest_s:g}"
    add("--rest-for", dest="rest_s", type=above_zero, metavar="SECONDS", help=meaning)
    meaning = f"time of the step busy, in whole minutes; default: {full.busy_s:g}"
    add("--busy-for", dest="busy_s", type=above_zero, metavar="SECONDS", help=meaning)
    meaning = f"size of its fleet; default: {full.busy_nodes}"
    add("--busy-nodes", type=count, metavar="N", help=meaning)
    meaning = (
        f"its busy loops (default: {full.busy_loops}), "
        f"and those of the part handovers ({handovers.FULL.busy_loops})"
    )
    add("--busy-loops", type=count, metavar="N", help=meaning)


def _listed(numbers: Sequence[int]) -> str:
    return " ".join(map(str, numbers))


def run_bench(options: argparse.Namespace) -> int:
    sides = _sides(options)
    is_comparison = len(sides) > 1
    parts = dict.fromkeys(
        options.only or (["loads"] if is_comparison else DEFAULT_PARTS)
    )
    if is_comparison and not parts.keys() <= set(COMPARABLE):
        raise ClusterError(f"only these parts can be compared: {', '.join(COMPARABLE)}")
    if "agent" in parts and options.versus == NO_HISTORY:
        raise ClusterError(
            "the part agent can be compared only with Nomad or a checkout"
        )
    for part in "history", "handovers":
        if part in parts and options.versus:
            raise ClusterError(f"the part {part} can be compared only with a checkout")
    boxed = [one for one in parts if one in BOXED_PARTS]
    if boxed and not consul.CONSUL.exists():
        raise ClusterError(f"the part {boxed[0]} {consul.NEEDS_CONSUL}")
    report, needs_nomad = Report(), options.versus == comparisons.NOMAD
    allow_open_files()
    with interrupted_at_end():
        if (needs_nomad or boxed) and not nomad.is_in_box():
            return nomad.run_again_in_box(needs_nomad=needs_nomad)
        try:
            for part in parts:
                print(part, flush=True)
                _measure(part, report, sides, options)
        finally:
            if options.json is not None:
                options.json.write_bytes(report.to_json())
    print("\n" + report.to_table())
    return EXIT_FAILED if report.failures else EXIT_OK


def _sides(options: argparse.Namespace) -> Sides:
    sides = {THIS: partial(laid_out_cluster)}
    if (path := options.against) is not None:
        if not (path / "nodestate" / "__main__.py").is_file():
            raise ClusterError(f"{path} is no checkout of nodestate")
        sides[AGAINST] = partial(laid_out_cluster, PYTHONPATH=str(path.resolve()))
    if options.versus == NO_HISTORY:
        sides[NO_HISTORY] = partial(laid_out_cluster, NODESTATE_HISTORY_ENABLED="false")
    elif options.versus:
        sides[comparisons.NOMAD] = partial(nomad.laid_out_nomad)
    return sides


def _measure(
    part: str, report: Report, sides: Sides, options: argparse.Namespace
) -> None:
    if part == "scheduling":
        scales = options.scale or [QUICK_SCALE if options.quick else 1]
        steps = STEPS.keys() & options.steps or scheduling.DEFAULT_STEPS
        plan = scheduling.Plan(
            scales, steps, options.limit, options.starts or 1, options.slices
        )
        scheduling.measure_scheduling(report, sides, plan)
    elif part == "liveness":
        liveness.measure_liveness(report, sides, _liveness_plan(options))
    elif part == "handovers":
        _measure_handovers(report, sides, options)
    elif part == "overload":
        rounds = Rounds(sides, options.starts or 1, options.limit, options.quick)
        named = [one for one in overload.STEPS if one in options.steps]
        for step in named or overload.STEPS:
            overload.STEPS[step](report, rounds)
    elif part == "inventory":
        _measure_inventory(report, options)
    elif part in PARTS_IN_ROUNDS:
        starts = options.starts or (1 if options.quick else ROUNDS)
        rounds = Rounds(sides, starts, options.limit, options.quick)
        if part == "watchers":
            _measure_watchers(report, rounds, options)
        else:
            PARTS_IN_ROUNDS[part](report, rounds)
    elif part == "agent":
        starts = options.starts or (1 if options.quick else ROUNDS)
        sizes = idle_tasks.QUICK if options.quick else idle_tasks.FULL
        idle_tasks.measure_agent(report, sides, sizes, starts=starts)
    elif len(sides) > 1:
        starts = options.starts or (1 if options.quick else STARTS)
        comparisons.compare_loads(report, sides, starts=starts)
    else:
        PARTS[part](report, is_quick=options.quick)


def _measure_handovers(
    report: Report, sides: Sides, options: argparse.Namespace
) -> None:
    sizes = handovers.QUICK if options.quick else handovers.FULL
    sizes = sizes._replace(
        nodes=options.nodes or sizes.nodes,
        busy_loops=options.busy_loops or sizes.busy_loops,
    )
    rounds = Rounds(sides, options.starts or 1, options.limit, options.quick)
    handovers.measure_handovers(report, rounds, sizes)


def _measure_inventory(report: Report, options: argparse.Namespace) -> None:
    sizes = inventory.QUICK if options.quick else inventory.FULL
    steps = [one for one in INVENTORY_STEPS if one in options.steps] or INVENTORY_STEPS
    for nodes in options.nodes or [sizes.nodes]:
        if nodes < inventory_commands.GROWTH:
            raise ClusterError("the part inventory needs at least ten nodes")
        for step in steps:
            if step == inventory.STEP:
                inventory.measure_inventory(report, sizes._replace(nodes=nodes))
            else:
                inventory_commands.STEPS[step](report, nodes)


def _measure_watchers(
    report: Report, rounds: Rounds, options: argparse.Namespace
) -> None:
    steps = {*WATCHERS_STEPS} & {*options.steps} or {*WATCHERS_STEPS}
    if steps - {TEMPLATES}:
        sizes = node_watchers.QUICK if options.quick else node_watchers.FULL
        sizes = sizes._replace(nodes=options.nodes or sizes.nodes)
        node_watchers.measure_node_watchers(report, rounds, steps, sizes)
    if TEMPLATES in steps:
        watchers.measure_watchers(report, rounds)


def _liveness_plan(options: argparse.Namespace) -> liveness.Plan:
    sizes = liveness.QUICK if options.quick else liveness.FULL
    given = {name: x for name in sizes._fields if (x := vars(options).get(name))}
    steps = liveness.STEPS.keys() & options.steps or liveness.STEPS.keys()
    return liveness.Plan(
        steps, sizes._replace(**given), options.limit, options.starts or 1
    )

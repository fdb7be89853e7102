"""The flags of `scripts/bench`, and the parts that it can measure."""

import argparse
from pathlib import Path
from typing import Final

from cluster.bench import comparisons, operations, page, requests, work
from cluster.bench.report import Report
from cluster.ending import EXIT_OK, interrupted_at_end
from nodestate.portable import allow_open_files

PARTS: Final = {
    "loads": requests.measure_loads,
    "start": operations.measure_start,
    "rolling": operations.measure_rolling,
    "scale": operations.measure_scale,
    "work": work.measure_work,
    "acls": comparisons.measure_acls,
    "events": requests.measure_events,
    "agents": work.measure_agents,
    "page": page.measure_page,
}


def add_bench_arguments(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add("--json", type=Path, metavar="FILE", help="write figures there")
    add("--quick", action="store_true", help="short and coarse")
    add("--only", action="append", choices=PARTS, help="this part; may be repeated")
    meaning = "only compare the rate and cost of writes with another checkout's"
    add("--against", type=Path, metavar="PATH", help=meaning)


def run_bench(options: argparse.Namespace) -> int:
    report = Report()
    allow_open_files()
    with interrupted_at_end():
        if options.against is not None:
            comparisons.measure_against(report, options.against, is_quick=options.quick)
        else:
            for part in dict.fromkeys(options.only or PARTS):
                print(part, flush=True)
                PARTS[part](report, is_quick=options.quick)
    print("\n" + report.to_table())
    if options.json is not None:
        options.json.write_bytes(report.to_json())
    return EXIT_OK

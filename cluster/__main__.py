"""`scripts/lab …`: what the lab can do, from a checkout."""

import argparse
import os
import secrets
import sys
import traceback
from collections.abc import Callable, Sequence
from typing import Final

from cluster.bench.command import add_bench_arguments, run_bench
from cluster.commands import by_hand
from cluster.commands.arguments import above_zero, caller_path, count
from cluster.commands.report import EXIT_INCONCLUSIVE, add_report_arguments, run_report
from cluster.commands.run import (
    add_replay_arguments,
    add_run_arguments,
    replay,
    run_scenarios,
)
from cluster.commands.soak import SoakOptions, run_soak
from cluster.flaws.museum import (
    add_museum_arguments,
    add_mutants_arguments,
    run_museum,
    run_mutants,
)
from cluster.foreign.storm import add_foreign_arguments, run_foreign
from cluster.real.doctor import add_doctor_arguments, run_doctor
from cluster.real.storm import add_storm_arguments, run_storm
from nodestate.cli.terminal import open_streams
from nodestate.local.ending import EXIT_FAILED, ClusterError, interrupted_at_end

EXAMPLES: Final = """\
a cluster to play with, and what to do to it from a second terminal:
  scripts/lab up
  scripts/lab status --live
  scripts/lab pause leader            the others elect another one
  scripts/lab isolate follower
  scripts/lab kill leader
  scripts/lab heal                    all run again, and reach each other
  .venv/bin/nodestate local -help     more faults: of links, disks and clocks

clusters that are broken and judged by themselves:
  scripts/lab run --seeds 500         simulated, hundreds in a minute
  scripts/lab museum                  public bugs, and how each would look here
  scripts/lab doctor                  each fault, and whether this machine allows it
  scripts/lab storm                   real servers, some of those faults, for a minute
  scripts/lab storm --count 10        ten such storms, each with faults of its own
  scripts/lab replay mine.toml        your own scenario: see docs/internals/lab.md
"""
EXIT_INTERRUPTED: Final = 130

Run = Callable[[argparse.Namespace], int]


def main(
    arguments: Sequence[str] | None = None,
    parser: argparse.ArgumentParser | None = None,
) -> int:
    """Do what was asked, and return the exit code."""
    open_streams()
    options = (parser or _parser()).parse_args(arguments)
    run: Run = options.run
    # For these commands, 1 stands for a violation.
    judges = run in (run_storm, replay, run_report)
    failure_code = EXIT_INCONCLUSIVE if judges else EXIT_FAILED
    try:
        return run(options)
    except ClusterError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return failure_code
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # Our output's reader is gone; keep the interpreter from failing on its last
        # flush.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return failure_code
    except Exception:
        if not judges:
            raise
        # Python would exit with 1.
        traceback.print_exc()
        return failure_code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/lab",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(metavar="COMMAND", required=True)

    def add(name: str, run: Run, meaning: str) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=meaning, description=meaning)
        command.set_defaults(run=run)
        return command

    by_hand.add_commands(add)
    add_storm_arguments(
        add("storm", run_storm, "real servers, drawn faults, a verdict")
    )
    add_foreign_arguments(add("foreign", run_foreign, "a storm on another system"))
    add_doctor_arguments(
        add("doctor", run_doctor, "list the faults, and which this machine allows")
    )
    add_run_arguments(add("run", run_scenarios, "simulated scenarios, each judged"))
    add_replay_arguments(add("replay", replay, "play a scenario's file, simulated"))
    add_museum_arguments(
        add("museum", run_museum, "re-create known bugs of other systems")
    )
    add_mutants_arguments(
        add("mutants", run_mutants, "see whether each flaw is caught")
    )
    add_report_arguments(add("report", run_report, "judge a run again, on one page"))
    _add_soak(add("soak", _run_soak, "servers under fire for long, and a verdict"))
    add_bench_arguments(add("bench", run_bench, "measure a cluster of three servers"))
    return parser


def _run_soak(options: argparse.Namespace) -> int:
    chosen = SoakOptions(
        seconds=options.minutes * 60,
        seed=secrets.randbelow(1_000_000) if options.seed is None else options.seed,
        server_count=options.servers,
        client_count=options.clients,
        snapshot_entries=options.snapshot_entries,
    )
    with interrupted_at_end():
        return run_soak(chosen, json_path=options.json)


def _add_soak(soak: argparse.ArgumentParser) -> None:
    soak.add_argument("--minutes", type=above_zero, default=30.0, help="default: 30")
    soak.add_argument("--seed", type=int, help="default: one that is drawn and printed")
    soak.add_argument("--servers", type=int, choices=(1, 3, 5), default=3)
    soak.add_argument("--clients", type=count, default=8, help="default: 8")
    soak.add_argument(
        "--snapshot-entries",
        type=count,
        default=3000,
        metavar="N",
        help="entries from one snapshot to the next; default: 3000",
    )
    soak.add_argument(
        "--json", type=caller_path, metavar="FILE", help="write all of it there"
    )


if __name__ == "__main__":
    raise SystemExit(main())

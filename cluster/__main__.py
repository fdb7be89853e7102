"""`scripts/lab …`: what the lab can do, from a checkout."""

import argparse
import os
import secrets
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from cluster.arguments import above_zero, count
from cluster.bench import command as bench
from cluster.bench.against import run_against
from cluster.down import run_down
from cluster.ending import interrupted_at_end
from cluster.flaws.museum import (
    add_museum_arguments,
    run_museum,
)
from cluster.flaws.mutants import add_mutants_arguments, run_mutants
from cluster.foreign.storm import add_foreign_arguments, run_foreign
from cluster.operate import (
    run_cut,
    run_heal,
    run_restart,
    run_signal,
    run_status,
)
from cluster.real.doctor import run_doctor
from cluster.real.storm import add_storm_arguments, run_storm
from cluster.reporting import add_report_arguments, run_report
from cluster.run import add_replay_arguments, add_run_arguments, replay, run_scenarios
from cluster.soak import SoakOptions, run_soak
from cluster.up import EXIT_FAILED, LOCAL, ClusterError, run_up
from nodestate.processes import ServerFiles, read_server_files

SIGNALS: Final = {
    "kill": "end a server as a power cut would",
    "pause": "stop a server in its tracks",
    "resume": "let it go on",
}
EXAMPLES: Final = """\
a cluster to play with, and what to do to it from a second terminal:
  scripts/lab up --links
  scripts/lab status --live
  scripts/lab pause leader            the others elect another one
  scripts/lab cut server1 server2
  scripts/lab kill leader
  scripts/lab heal                    all run again, and reach each other

clusters that are broken and judged by themselves:
  scripts/lab run --seeds 500         simulated, hundreds in a minute
  scripts/lab museum                  public bugs, and how each would look here
  scripts/lab doctor                  what can be done to real servers here
  scripts/lab storm                   all of it, for a minute
"""
EXIT_INTERRUPTED: Final = 130

Run = Callable[[argparse.Namespace], int]
Add = Callable[[str, Run, str], argparse.ArgumentParser]


def main(arguments: Sequence[str] | None = None) -> int:
    """Do what was asked, and return the exit code."""
    options = _parser().parse_args(arguments)
    run: Run = options.run
    try:
        return run(options)
    except ClusterError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # Whoever read our output has seen enough; keep the interpreter from complaining.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_FAILED


def _run_bench(options: argparse.Namespace) -> int:
    with interrupted_at_end():
        if options.against is not None:
            return run_against(
                options.against, json_path=options.json, is_quick=options.quick
            )
        return bench.run_bench(
            json_path=options.json, is_quick=options.quick, only=options.only or ()
        )


def _soak_options(options: argparse.Namespace) -> SoakOptions:
    seed = options.seed
    return SoakOptions(
        seconds=options.minutes * 60,
        seed=secrets.randbelow(1_000_000) if seed is None else seed,
        server_count=options.servers,
        client_count=options.clients,
        snapshot_entries=options.snapshot_entries,
    )


def _servers(options: argparse.Namespace) -> list[ServerFiles]:
    paths = options.config or sorted(LOCAL.glob("server*.toml"))
    try:
        return [read_server_files(path, directory=Path.cwd()) for path in paths]
    except (OSError, ValueError, KeyError, StopIteration) as error:
        raise ClusterError(f"cannot read the servers' settings: {error!r}") from error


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

    _add_running(add)
    _add_breaking(add)
    add_storm_arguments(add("storm", run_storm, "real servers, every fault, a verdict"))
    add_foreign_arguments(add("foreign", run_foreign, "a storm on another system"))
    add("doctor", lambda _: run_doctor(), "say which faults this machine allows")
    add_run_arguments(add("run", run_scenarios, "simulated scenarios, each judged"))
    add_replay_arguments(add("replay", replay, "play a scenario's file, simulated"))
    add_museum_arguments(add("museum", run_museum, "see public bugs, broken and whole"))
    add_mutants_arguments(
        add("mutants", run_mutants, "see whether each flaw is caught")
    )
    add_report_arguments(add("report", run_report, "judge a run again, on one page"))
    _add_soak(add("soak", _run_soak, "servers under fire for long, and a verdict"))
    _add_bench(add("bench", _run_bench, "measure a cluster of three servers"))
    return parser


def _add_running(add: Add) -> None:
    """Add what starts a cluster for a person, stops it and looks at it."""
    up = add(
        "up",
        lambda options: run_up(
            _servers(options), fresh=options.fresh, has_links=options.links
        ),
        "start the servers and stay in the foreground",
    )
    up.add_argument("--fresh", action="store_true", help="start from empty data")
    up.add_argument(
        "--links", action="store_true", help="put relays between them, for `cut`"
    )
    down = add(
        "down",
        lambda options: run_down(_servers(options)),
        "stop them, from another terminal",
    )
    status = add(
        "status",
        lambda options: run_status(_servers(options), is_live=options.live),
        "say who leads, and how far each server is",
    )
    status.add_argument("--live", action="store_true", help="again every second")
    for command in (up, down, status):
        _add_config(command)


def _add_breaking(add: Add) -> None:
    """Add what breaks a running cluster by hand, and what ends that."""
    for name, meaning in SIGNALS.items():
        _add_server(add(name, partial(_run_signal, name), meaning))
    _add_server(
        add(
            "restart",
            lambda options: run_restart(_servers(options), options.server),
            "start a server, and stop it first if it runs",
        )
    )
    cut = add(
        "cut",
        lambda options: run_cut(_servers(options), options.server, options.other),
        "cut two servers off from each other",
    )
    _add_server(cut)
    cut.add_argument("other", metavar="OTHER", help="the other one")
    heal = add(
        "heal",
        lambda options: run_heal(_servers(options)),
        "end all cuts and pauses, and start whoever was killed",
    )
    _add_config(heal)


def _run_signal(name: str, options: argparse.Namespace) -> int:
    return run_signal(_servers(options), options.server, name)


def _add_server(command: argparse.ArgumentParser) -> None:
    command.add_argument("server", metavar="SERVER", help="its name, or `leader`")
    _add_config(command)


def _add_config(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--config",
        action="append",
        type=Path,
        metavar="FILE",
        help="settings of one server, once for each; default: cluster/local",
    )


def _add_bench(measure: argparse.ArgumentParser) -> None:
    measure.add_argument(
        "--json", type=Path, metavar="FILE", help="write figures there"
    )
    measure.add_argument("--quick", action="store_true", help="short and coarse")
    measure.add_argument(
        "--only",
        action="append",
        choices=bench.PARTS,
        help="measure this part, once for each; default: all. How long a server and a "
        "command take to answer: --only start",
    )
    measure.add_argument(
        "--against",
        type=Path,
        metavar="PATH",
        help="only compare write throughput with another checkout's, in turn",
    )


def _run_soak(options: argparse.Namespace) -> int:
    with interrupted_at_end():
        return run_soak(_soak_options(options), json_path=options.json)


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
    soak.add_argument("--json", type=Path, metavar="FILE", help="write all of it there")


if __name__ == "__main__":
    raise SystemExit(main())

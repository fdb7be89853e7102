"""The command `scripts/lab storm --count N`: plays N storms in turn, and prints a line for each.

Each storm is a process of its own, because a storm sets up its network only once.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cluster.checkers.verdicts import Result, Verdict, last_line, not_judged, overall
from cluster.commands.report import EXIT_CODES
from nodestate.local.ending import interrupted_at_end
from nodestate.local.processes import tied_group

STORM: Final = (sys.executable, "-m", "cluster", "storm")
OUTPUT_NAME: Final = "output.txt"
_NOT_JUDGED: Final = re.compile(rf"^{Result.NOT_JUDGED}  +(.*?): (.*)", re.MULTILINE)


def play_series(seeds: Sequence[int], flags: Sequence[str], directory: Path) -> int:
    """Play a storm for each seed, and return the exit code.

    A storm's directory is kept only if the storm was violated or inconclusive.
    """
    verdicts: list[Verdict] = []
    reasons: dict[str, str] = {}
    with interrupted_at_end():
        for seed in seeds:
            run = directory / f"storm-{seed}"
            command = [*STORM, *flags, f"--seed={seed}", f"--out={run}"]
            result, reason, is_stopped = _play(command, run)
            verdicts.append(Verdict(run.name, result))
            output = (run / OUTPUT_NAME).read_text("utf-8", "replace")
            reasons.update(_NOT_JUDGED.findall(output))
            if result is Result.HELD:
                shutil.rmtree(run)
                print(f"{result:12}  storm {seed}", flush=True)
            else:
                print(f"{result:12}  storm {seed}: {reason}; kept in {run}", flush=True)
            if is_stopped:
                break
    results = [one.result for one in verdicts]
    counts = ", ".join(f"{results.count(one)} {one}" for one in EXIT_CODES)
    print(f"{len(results)} of {len(seeds)} storms: {counts}")
    unjudged = [not_judged(*one) for one in reasons.items()]
    print(*unjudged, last_line([*verdicts, *unjudged]), sep="\n")
    return EXIT_CODES[overall(verdicts)]


def _play(command: Sequence[str], run: Path) -> tuple[Result, str, bool]:
    """Return a storm's result, the reason, and whether the user ended the storm."""
    # The output is first written beside the run's directory, because the storm needs that directory
    # to be empty.
    path = run.with_suffix(".txt")
    is_stopped = False
    with (
        path.open("wb") as output,
        subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=tied_group(),
        ) as storm,
    ):
        try:
            storm.wait()
        except KeyboardInterrupt:
            is_stopped = True
            print("ending this storm, and judging it", file=sys.stderr, flush=True)
            storm.terminate()
    run.mkdir(exist_ok=True)
    text = path.rename(run / OUTPUT_NAME).read_text("utf-8", "replace")
    # Read the result from the output. The exit code alone is not enough: 1 stands for a violation,
    # but a Python that cannot start exits with 1 too.
    worst = re.search(r"^(violated|inconclusive)  +(.*)", text, re.MULTILINE)
    if worst:
        return Result(worst[1]), worst[2], is_stopped
    if is_stopped:
        return Result.INCONCLUSIVE, "ended early; play its seed to the end", True
    if storm.returncode:
        last = text.rstrip().rpartition("\n")[2]
        return (
            Result.INCONCLUSIVE,
            f"the lab ended with {storm.returncode}: {last}",
            False,
        )
    return Result.HELD, "", False

"""A program that reproduces the faults F1 to F23 on unmodified ("stock") PySyncObj.

`python -m tests.replication.stock_schedules [FAULT…]` plays a schedule of events for each fault,
and prints a line with what was done and what came of it. `stock_report.py` has the wording, and
`STOCK` in `faults.py` the expected results.
"""

import logging
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

from tests.replication import stock_schedules_log as log, stock_schedules_parts as parts
from tests.replication.stock_report import line_of

SCHEDULES = {
    "F1": log.cut_acknowledged_entries,
    "F2": log.commit_an_own_tail,
    "F3": log.count_an_old_acknowledgement,
    "F4": parts.lose_the_tail_in_a_compaction,
    "F5": parts.sync_nothing,
    "F6": log.forget_a_vote,
    "F7": parts.acknowledge_a_failed_install,
    "F8": parts.lead_with_an_empty_state,
    "F9": parts.apply_twice,
    "F10": parts.run_a_pickle,
    "F11": log.be_ready_with_nothing,
    "F12": log.count_a_vote_twice,
    "F13": parts.deny_what_is_committed,
    "F14": parts.choke_on_an_entry,
    "F15": log.never_find_the_place,
    "F16": parts.end_at_4_gib,
    "F17": parts.name_a_half_dump,
    "F18": log.depose_a_healthy_leader,
    "F19": log.believe_a_commit_index,
    "F20": parts.send_all_of_it_unanswered,
    "F21": log.cut_an_entry_wrongly,
    "F22": log.ignore_a_member,
    "F23": parts.apply_all_in_one_tick,
}


def report(faults):
    """Play the schedules of these faults, and yield the lines of the report."""
    yield f"PySyncObj {version('pysyncobj')}, unmodified: what was done -> what came of it"
    for fault in faults:
        with tempfile.TemporaryDirectory() as folder:
            yield line_of(fault, SCHEDULES[fault](Path(folder)))


def main(faults):
    for fault in faults:
        if fault not in SCHEDULES:
            sys.exit(
                f"there is no fault {fault!r}; the faults are F1 to F{len(SCHEDULES)}"
            )
    logging.disable()
    for line in report(faults or SCHEDULES):
        print(line)  # noqa: T201  that is what it is for


if __name__ == "__main__":
    main(sys.argv[1:])

"""Tests that the lab's histories are read back as they were written, and that a
bad line is named.
"""

from pathlib import Path

import pytest

from cluster.history import (
    BUFFER_BYTES,
    NEVER,
    Answer,
    AnyRecord,
    Change,
    Entry,
    Fault,
    HistoryError,
    HistoryWriter,
    Operation,
    Remark,
    Run,
    ServerState,
    Verb,
    Watch,
    node_state,
    read_history,
    read_records,
    write_history,
)

RECORDS: tuple[AnyRecord, ...] = (
    Run(engine="real", seed=7, servers=("a", "b"), versions={"python": "3.11"}),
    Operation(op="c1-1", client="c1", verb=Verb.DRAIN, node="n1", called_ns=5),
    Watch(client="w", node="", server="a", asked_index=1, wait_ms=9, called_ns=1),
    Fault(kind="kill", targets=("a",), began_ns=3, observed="exit code -9"),
    ServerState(server="a", at_ns=1, role="leader", term=2, memory_mib=40.5),
    Entry(index=9, term=2, op="c1-1", changes=(Change(Verb.DRAIN, "n1"),)),
    Remark(at_ns=4, promise="servers run on", text="a ended with 1"),
)


def test_every_kind_of_record_reads_back_as_written(tmp_path: Path):
    path = tmp_path / "history.jsonl"

    write_history(path, RECORDS)

    assert tuple(read_records(path)) == RECORDS
    history = read_history(path)
    assert (history.run, *history.operations, *history.watches) == RECORDS[:3]
    assert (*history.faults, *history.servers) == RECORDS[3:5]
    assert (*history.entries, *history.remarks) == RECORDS[5:]


def test_an_operation_without_a_recorded_end_is_open_and_unknown(tmp_path: Path):
    write_history(tmp_path / "h", RECORDS[1:2])

    (operation,) = read_history(tmp_path / "h").operations

    assert (operation.returned_ns, operation.answer) == (NEVER, Answer.UNKNOWN)


def test_a_writer_holds_back_no_more_than_its_buffer(tmp_path: Path):
    path = tmp_path / "history.jsonl"
    with HistoryWriter(path) as writer:
        written = 0
        while path.stat().st_size == 0:
            writer.write(RECORDS[1])
            written += 1
            assert written <= BUFFER_BYTES

    assert sum(1 for _ in read_records(path)) == written


def test_a_line_that_a_killed_driver_cut_short_is_left_out(tmp_path: Path):
    path = tmp_path / "history.jsonl"
    write_history(path, RECORDS)
    path.write_bytes(path.read_bytes()[:-2])

    assert tuple(read_records(path)) == RECORDS[:-1]


def test_the_error_for_an_invalid_history_record_names_its_file_and_line(
    tmp_path: Path,
):
    path = tmp_path / "history.jsonl"
    path.write_text('{"type":"run","engine":"real"}\n{"type":"run"}\n')

    with pytest.raises(HistoryError, match=r"history\.jsonl, line 2: .*engine"):
        read_history(path)


def test_a_node_state_is_written_as_status_eligibility_and_drain():
    assert node_state("ready", "eligible", drains=False) == "ready eligible"
    assert node_state("down", "ineligible", drains=True) == "down ineligible draining"

"""Has Porcupine, an outside checker of linearizability, judge storms on three real servers.

This is a second opinion: `porcupine/model.go` is written from the manual, and shares nothing with
the lab's checkers. The other tests show that the check can fail. `-rP` prints what was judged.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.log import LINEARIZABLE
from cluster.history import Answer, Operation, Verb, Watch, read_history, write_history
from tests.go.flags import PLAINLY
from tests.waiting import WORK_DEADLINE_S

ROOT = Path(__file__).parents[2]
SOURCE = Path(__file__).parent / "porcupine"
WORD_AFTER = {
    Verb.OPEN: "eligible",
    Verb.CLOSE: "ineligible",
    Verb.READY: "ready",
    Verb.DOWN: "down",
}
"""The word that a read shows after each of these writes."""

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("go"), reason="needs Go"),
    pytest.mark.skipif(sys.platform != "linux", reason="the lab's faults need Linux"),
]


def run(directory, *command):
    return subprocess.run(
        command,
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=WORK_DEADLINE_S,
    )


def play_storm(directory, *flags):
    """Return the history of a new storm, whatever the lab's own checkers say of it."""
    storm = ("storm", "--scenario", SOURCE / "storm.toml", "--out", directory, *flags)
    played = run(ROOT, sys.executable, "-m", "cluster", *storm)
    assert "in all: " in played.stdout, played.stdout + played.stderr
    return read_history(directory / "history.jsonl")


@pytest.fixture(scope="module")
def judge(tmp_path_factory):
    """Return a function that has Porcupine judge operations, and returns the verdict."""
    directory = tmp_path_factory.mktemp("porcupine")
    if (fetched := run(SOURCE, "go", "mod", "download")).returncode:
        assert "checksum mismatch" not in fetched.stderr, fetched.stderr
        pytest.skip(f"needs Porcupine: {fetched.stderr[-200:]}")
    built = run(SOURCE, "go", "build", *PLAINLY, "-o", directory / "porcupine")
    assert built.returncode == 0, built.stderr

    def verdict_on(operations, *flags):
        write_history(directory / "history.jsonl", operations)
        judged = run(directory, "./porcupine", *flags, "history.jsonl")
        sys.stdout.write(judged.stdout)
        assert not judged.stderr
        verdict = judged.stdout.splitlines()[-1]
        assert (judged.returncode == 0) == (verdict == "linearizable")
        return verdict

    return verdict_on


@pytest.fixture(scope="module")
def storm(tmp_path_factory):
    return play_storm(tmp_path_factory.mktemp("storm"))


def writes_between_reads(operations):
    """Yield a read, the node's next stored write, and a read that was sent after that write."""
    last_two = {}
    for one in operations:
        if not one.index or one.is_stale:
            continue
        before, write = last_two.get(one.node, (None, None))
        last_two[one.node] = write, one
        if (
            before
            and before.verb is one.verb is Verb.READ
            and write.verb is not Verb.READ
            and before.index < write.index == one.index
            and write.returned_ns < one.called_ns
        ):
            yield before, write, one


def test_the_history_of_a_fault_storm_is_linearizable(judge, storm):
    assert judge([*storm.operations, *storm.watches]) == "linearizable"

    assert any(one.node and one.answer is Answer.DONE for one in storm.watches)
    writes = [one for one in storm.operations if one.verb is not Verb.READ]
    assert any(one.answer is Answer.UNKNOWN for one in writes)
    assert len({one.term for one in storm.servers if one.role == "leader"}) > 1


@pytest.mark.parametrize(
    "flaw", ["reads_what_it_has", "answers_a_read_without_a_mode_at_once"]
)
def test_a_storm_on_servers_that_read_too_early_is_rejected(judge, tmp_path, flaw):
    flawed = play_storm(tmp_path, "--flaw", flaw)

    assert judge(flawed.operations).startswith("not linearizable")
    assert LINEARIZABLE in {one.promise for one in check_history(flawed) if one.first}


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_blocking_read_that_misses_a_write_is_rejected_unless_it_is_stale(
    judge, is_stale
):
    write = Operation(op="w", client="c", verb=Verb.REGISTER, node="n", called_ns=0)
    write = replace(write, returned_ns=1, answer=Answer.DONE, index=2)
    asked = {"client": "w", "node": "n", "server": "s", "asked_index": 1, "wait_ms": 1}
    told = {"answer": Answer.DONE, "index": 1, "seen": "absent"}
    watch = Watch(**asked, **told, called_ns=2, returned_ns=3, is_stale=is_stale)

    assert judge([write, watch]).startswith("not linearizable") != is_stale


def test_a_write_whose_effect_was_removed_is_rejected(judge, storm):
    """The read keeps its index, so only the node's state can betray the loss."""
    before, after = next(
        (before, after)
        for before, write, after in writes_between_reads(storm.operations)
        if write.verb in WORD_AFTER
        and WORD_AFTER[write.verb] not in before.seen.split()
    )
    lost = replace(after, seen=before.seen)

    verdict = judge(lost if one is after else one for one in storm.operations)

    assert verdict == "not linearizable: 1 of the nodes"


def test_a_node_event_whose_effect_was_removed_is_rejected(judge, storm):
    """A history does not record a node's events, so only the index can betray the loss."""
    before, after = next(
        (before, after)
        for before, write, after in writes_between_reads(storm.operations)
        if write.verb is Verb.EVENT
    )
    lost = replace(after, index=before.index)

    verdict = judge(lost if one is after else one for one in storm.operations)

    assert verdict == "not linearizable: 1 of the nodes"


def test_a_search_that_times_out_is_inconclusive(judge, storm):
    """To reject the read, the search would have to try each subset of 60 unknown writes."""
    close = Operation(op="w", client="c", verb=Verb.CLOSE, node="hard", called_ns=0)
    read = replace(close, verb=Verb.READ, returned_ns=1, answer=Answer.DONE, seen="?")

    verdict = judge([*storm.operations, *[close] * 60, read], "-timeout", "1s")

    assert verdict.startswith("inconclusive: the search timed out")


@pytest.mark.parametrize("is_read", [True, False], ids=["reads", "writes"])
def test_a_history_with_too_few_reads_or_writes_is_inconclusive(judge, is_read):
    """Many reads without a write prove as little as many writes without a read."""
    read = Operation(op="r", client="c", verb=Verb.READ, node="n", called_ns=0)
    read = replace(read, answer=Answer.DONE, seen="absent")
    first = read if is_read else replace(read, verb=Verb.REGISTER, seen="")
    operations = [
        replace(first, called_ns=2 * index, returned_ns=2 * index + 1, index=index)
        for index in range(1, 1000)
    ]

    assert judge(operations).startswith("inconclusive: fewer than")

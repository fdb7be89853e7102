"""Two answers of one index are the same, whoever gave them."""

from msgspec.structs import replace

from cluster.checkers.log import check_bodies
from cluster.history import ALL_NODES, Answer, Verb, Watch
from cluster.verdicts import Result
from tests.cluster.told import told

READ = told(Verb.READ, 1, 2, node=ALL_NODES, index=7, digest="a", server="server1")
WATCH = Watch(
    client="w1",
    node=ALL_NODES,
    server="server2",
    asked_index=6,
    wait_ms=9,
    called_ns=1,
    returned_ns=3,
    answer=Answer.DONE,
    index=7,
    digest="a",
)


def test_the_same_body_at_the_same_index_holds():
    later = replace(READ, index=8, digest="b")

    assert check_bodies([READ, WATCH, later]).result is Result.HELD


def test_another_body_at_the_same_index_is_found():
    verdict = check_bodies([replace(WATCH, digest="b"), READ])

    assert verdict.first is not None
    assert (verdict.first.op, verdict.first.contradicts) == ("w1", ("op1",))


def test_answers_with_nothing_to_compare_say_nothing():
    assert check_bodies([READ]).result is Result.INCONCLUSIVE

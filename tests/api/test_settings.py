"""Settings that are as they are: what is sent is held to them; and the index of the rest."""

import pytest

from nodestate.api.operator import check_unchanged, read_cas
from nodestate.calls.problems import ProblemError
from nodestate.errors import RequestError
from nodestate.model.node import Record


class Inner(Record, frozen=True, kw_only=True):
    word: str = "a"


class Outer(Record, frozen=True, kw_only=True):
    number: int = 1
    inner: Inner = Inner()


def test_what_is_the_same_passes():
    check_unchanged("it", Outer(), Outer())


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (Outer(number=2), "Number of it cannot be changed here: it is 1"),
        (
            Outer(inner=Inner(word="b")),
            'Inner.Word of it cannot be changed here: it is "a"',
        ),
    ],
)
def test_what_is_not_is_refused_with_what_it_is(sent, text):
    with pytest.raises(ProblemError) as refused:
        check_unchanged("it", sent, Outer())

    assert (refused.value.problem.status, refused.value.problem.text) == (501, text)


@pytest.mark.parametrize(("text", "cas"), [("", None), ("0", 0), ("7", 7)])
def test_a_write_may_name_the_index_that_it_follows(text, cas):
    assert read_cas({"cas": text}) == cas


@pytest.mark.parametrize("text", ["-1", "x", "9" * 30])
def test_an_index_that_is_none_is_refused(text):
    with pytest.raises(RequestError, match=r"^Error parsing cas value: "):
        read_cas({"cas": text})

"""Settings that are as they are: what is sent is held to them; and the index of the rest."""

import pytest

from nodestate.api.operator import read_cas


@pytest.mark.parametrize(("text", "cas"), [("", None), ("0", 0), ("7", 7)])
def test_a_write_may_name_the_index_that_it_follows(text, cas):
    assert read_cas({"cas": text}) == cas

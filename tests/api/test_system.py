"""What is asked of the cluster as a whole."""

import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import CollectNow, NotAnswered

COLLECT = "/v1/system/gc"
RECONCILE = "/v1/system/reconcile/summaries"


async def test_the_leader_is_asked_to_collect_garbage(api):
    answer = await api.put(COLLECT)

    assert (answer.status, answer.body) == (200, b"")
    assert answer.nomad_headers() == set()
    assert api.questions == [CollectNow(asked_by="anonymous")]


@pytest.mark.parametrize("error", [NoLeaderError("x"), OutcomeUnknownError("x")])
async def test_whoever_leads_next_is_asked_again(api, error):
    api.leader_calls.errors += [error, error]

    answer = await api.within(5, api.put(COLLECT))

    assert answer.status == 200
    assert len(api.questions) == 1


@pytest.mark.parametrize(
    ("may_apply", "status", "outcome"), [(False, 503, "none"), (True, 504, "unknown")]
)
async def test_who_asks_in_vain_is_told_what_may_still_happen(
    api, may_apply, status, outcome
):
    async def answer(_):
        return MSGPACK.encode(NotAnswered("x", may_apply=may_apply))

    api.leader_calls.answer_with(answer)
    refused = await api.within(5, api.put(COLLECT))

    assert (refused.status, refused.outcome) == (status, outcome)


async def test_summaries_are_always_right(api):
    written = api.replica.applied_index()

    answer = await api.put(RECONCILE)

    assert (answer.status, answer.body) == (200, b"")
    assert answer.nomad_headers() == set()
    assert api.replica.applied_index() == written

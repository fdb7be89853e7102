"""What the scheduler is set to: read, written whole, and refused by name if it is nothing."""

import pytest

from nodestate.api.jobs import REGISTRATION_DISABLED
from tests.api.working import submit

PATH = "/v1/operator/scheduler/configuration"


async def test_it_packs_and_preempts_nobody(api):
    answer = await api.get(PATH)

    assert answer.json == {
        "Index": 1,
        "KnownLeader": True,
        "LastContact": 0,
        "SchedulerConfig": {
            "CreateIndex": 1,
            "MemoryOversubscriptionEnabled": False,
            "ModifyIndex": 1,
            "PauseEvalBroker": False,
            "PreemptionConfig": {
                "BatchSchedulerEnabled": False,
                "ServiceSchedulerEnabled": False,
                "SysBatchSchedulerEnabled": False,
                "SystemSchedulerEnabled": False,
            },
            "RejectJobRegistration": False,
            "SchedulerAlgorithm": "binpack",
        },
    }


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_what_was_read_can_be_written_back(api, method):
    read = (await api.get(PATH)).json["SchedulerConfig"]

    answer = await api.ask(method, PATH, read)

    assert (answer.status, answer.json) == (
        200,
        {"Index": answer.index, "Updated": True},
    )
    now = (await api.get(PATH)).json["SchedulerConfig"]
    assert now == read | {"ModifyIndex": answer.index}


async def test_a_write_says_all_there_is_to_say(api):
    await api.put(PATH, {"SchedulerAlgorithm": "spread", "PauseEvalBroker": True})
    await api.put(PATH, {"SchedulerAlgorithm": "spread"})

    now = (await api.get(PATH)).json["SchedulerConfig"]
    assert (now["SchedulerAlgorithm"], now["PauseEvalBroker"]) == ("spread", False)


async def test_a_write_may_hold_only_for_what_was_read(api):
    first = await api.put(f"{PATH}?cas=1", {"SchedulerAlgorithm": "spread"})
    late = await api.put(f"{PATH}?cas=1", {})

    assert first.json == {"Index": first.index, "Updated": True}
    assert late.json == {"Index": first.index, "Updated": False}
    read = (await api.get(PATH)).json
    assert read["SchedulerConfig"]["SchedulerAlgorithm"] == "spread"


@pytest.mark.parametrize(
    ("sent", "status", "text"),
    [
        (
            {"PreemptionConfig": {"SystemSchedulerEnabled": True}},
            501,
            "PreemptionConfig.SystemSchedulerEnabled of the scheduler configuration "
            "cannot be changed here: it is false",
        ),
        (
            {"MemoryOversubscriptionEnabled": True},
            501,
            "MemoryOversubscriptionEnabled of the scheduler configuration cannot be "
            "changed here: it is false",
        ),
        ({"SchedulerAlgorithm": "luck"}, 400, 'invalid scheduler algorithm: "luck"'),
    ],
)
async def test_what_cannot_be_set_is_refused_by_name(api, sent, status, text):
    answer = await api.put(PATH, sent)

    assert (answer.status, answer.text) == (status, text)
    assert (await api.get(PATH)).json["Index"] == 1


async def test_a_cluster_can_be_closed_to_new_jobs(api):
    await api.put(PATH, {"RejectJobRegistration": True})

    with pytest.raises(AssertionError, match=REGISTRATION_DISABLED):
        await submit(api)
    await api.put(PATH, {})
    assert (await submit(api)).status == 200

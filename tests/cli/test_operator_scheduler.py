"""`operator scheduler`."""

import msgspec
import pytest

from tests.scripted_server import Answer

PATH = "/v1/operator/scheduler/configuration"
SETTINGS = {
    "SchedulerAlgorithm": "binpack",
    "MemoryOversubscriptionEnabled": False,
    "RejectJobRegistration": True,
    "PauseEvalBroker": False,
    "PreemptionConfig": {"SystemSchedulerEnabled": False},
    "CreateIndex": 1,
    "ModifyIndex": 7,
}
SHOWN = Answer({"SchedulerConfig": SETTINGS, "Index": 7})


async def test_the_settings_are_shown(scripted, run):
    scripted.on(PATH, SHOWN)

    ran = await run("operator scheduler get-config")
    as_json = await run("operator scheduler get-config -json")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == (
        "Scheduler Algorithm     = binpack\n"
        "Reject Job Registration = true\n"
        "Pause Eval Broker       = false\n"
        "Modify Index            = 7\n"
    )
    assert msgspec.json.decode(as_json.out) == SETTINGS


@pytest.mark.parametrize(
    ("flags", "cas"), [([], "7"), (["-check-index", "5"], "5")], ids=["", "check-index"]
)
async def test_what_a_flag_names_is_changed(scripted, run, flags, cas):
    scripted.on(PATH, SHOWN, Answer({"Updated": True, "Index": 8}))

    ran = await run(
        "operator scheduler set-config -scheduler-algorithm spread",
        *("-reject-job-registration=false", *flags),
    )

    assert (ran.code, ran.out, ran.err) == (0, "Configuration updated!\n", "")
    asked = scripted.asked[-1]
    assert (asked.method, asked.query) == ("PUT", {"cas": cas})
    changed = {"SchedulerAlgorithm": "spread", "RejectJobRegistration": False}
    assert asked.body == SETTINGS | changed


async def test_settings_that_have_changed_meanwhile_are_left_alone(scripted, run):
    scripted.on(PATH, SHOWN, Answer({"Updated": False, "Index": 8}))

    ran = await run("operator scheduler set-config -pause-eval-broker")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith("Configuration could not be atomically updated")

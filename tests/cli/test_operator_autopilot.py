"""`operator autopilot`."""

import pytest

from tests.scripted_server import Answer

CONFIGURATION = "/v1/operator/autopilot/configuration"
HEALTH = "/v1/operator/autopilot/health"
SETTINGS = {
    "CleanupDeadServers": True,
    "LastContactThreshold": "1s",
    "MaxTrailingLogs": 250,
    "ServerStabilizationTime": "0s",
    "EnableRedundancyZones": False,
    "DisableUpgradeMigration": False,
    "EnableCustomUpgrades": False,
    "CreateIndex": 1,
    "ModifyIndex": 7,
}


def server(number, *, healthy=True):
    return {
        "ID": f"server{number}",
        "Address": f"10.0.0.{number}:4647",
        "SerfStatus": "alive",
        "LastContact": "20ms",
        "LastTerm": 3,
        "LastIndex": 99,
        "Healthy": healthy,
        "Voter": True,
        "StableSince": "2023-11-14T22:13:20Z",
    }


async def test_the_settings_are_shown(scripted, run):
    scripted.on(CONFIGURATION, Answer(SETTINGS))

    ran = await run("operator autopilot get-config")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == (
        "CleanupDeadServers      = true\n"
        "LastContactThreshold    = 1s\n"
        "MaxTrailingLogs         = 250\n"
        "ServerStabilizationTime = 0s\n"
        "ModifyIndex             = 7\n"
    )


async def test_what_a_flag_names_is_changed_and_the_rest_is_written_back(scripted, run):
    scripted.on(CONFIGURATION, Answer(SETTINGS), Answer(True))

    ran = await run(
        "operator autopilot set-config",
        *("-cleanup-dead-servers=false", "-max-trailing-logs", "9"),
    )

    assert (ran.code, ran.out, ran.err) == (0, "Configuration updated!\n", "")
    asked = scripted.asked[-1]
    assert (asked.method, asked.query) == ("PUT", {"cas": "7"})
    changed = {"CleanupDeadServers": False, "MaxTrailingLogs": 9}
    assert asked.body == SETTINGS | changed


async def test_settings_that_have_changed_meanwhile_are_left_alone(scripted, run):
    scripted.on(CONFIGURATION, Answer(SETTINGS), Answer(False))

    ran = await run("operator autopilot set-config -cleanup-dead-servers")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith("Configuration could not be atomically updated")


@pytest.mark.parametrize(
    ("healthy", "status", "code"), [(True, 200, 0), (False, 429, 1)]
)
async def test_how_the_servers_do(scripted, run, healthy, status, code):
    shown = {
        "Healthy": healthy,
        "FailureTolerance": 0,
        "Leader": "server1",
        "Voters": ["server1", "server2"],
        "Servers": [server(1), server(2, healthy=healthy)],
    }
    scripted.on(HEALTH, Answer(shown, status=status))

    ran = await run("operator autopilot health")

    word = "true" if healthy else "false"
    assert (ran.code, ran.err) == (code, "")
    assert ran.out.startswith(f"Healthy          = {word}\nFailureTolerance = 0\n")
    assert ran.out.splitlines()[-1].split() == [
        *("server2", "10.0.0.2:4647", "alive", "20ms", "3", "99", "true", word),
        "2023-11-14T22:13:20Z",
    ]

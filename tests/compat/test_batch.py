"""Tests our answers about sysbatch, periodic and parameterized jobs against
those of Nomad 1.6.3.
"""

from base64 import b64encode

import pytest

from nodestate.model.text import NANOSECONDS, parse_rfc3339
from tests.build import job_body
from tests.compat.player import read_steps
from tests.compat.today import ALPHA, TodayPlayer
from tests.server.api.conftest import running_api
from tests.server.api.leading import leading_api

RECORDED_NS = parse_rfc3339("2026-12-24T18:07:16.5Z")
BETA = "22222222-2222-4222-8222-222222222222"
VECTORS = read_steps("11-plans-and-cron")[1:32]


def set_clock(api, now_ns=RECORDED_NS):
    api.clock.set_ahead((now_ns - api.clock.now_ns()) / 1e9)


async def test_each_cron_spec_has_the_recorded_launch_or_error():
    async with running_api() as api:
        set_clock(api)
        for step in VECTORS:
            job = job_body(Type="batch", Periodic=step["periodic"])

            answer = await api.put("/v1/job/web/plan", {"Job": job})

            if "error" in step:
                assert (answer.status, answer.text) == (400, step["error"])
            else:
                launch = answer.json["NextPeriodicLaunch"]
                assert launch == step["NextPeriodicLaunch"], step["why"]


async def play_sysbatch(player):
    for first, last in ((12, 13), (14, 18), (19, 22), (23, 25)):
        await player.play(first, last)
        await player.wait(2)
    await player.add_node(ID=BETA, Name="beta", Datacenter="dc2")
    await player.play(27, 30)
    await player.wait(2)
    await player.play(31)


async def play_periodic(player):
    await player.play(35, 37)
    await player.wait(2)
    await player.play(38, 43)
    set_clock(player.api, RECORDED_NS + 63 * NANOSECONDS)  # shortly before a launch
    await player.play(44)
    await player.wait(13.5)
    await player.play(45)
    await player.play(47, 52)
    # Nomad's forced launch fell on an existing child's second, and added no job to the list
    # of step 48. Here it always adds one, so it is played afterwards.
    await player.play(44)
    await player.play(46)
    await player.put("/v1/jobs", player.steps[12]["body"])
    await player.play(53, 65)


async def play_parameterized(player):
    player.steps[76]["body"]["Payload"] = b64encode(b"x" * 16385).decode()
    await player.play(67, 70)
    await player.wait(2)
    await player.play(71, 85)
    never = job_body("never", Type="batch", ParameterizedJob={"Payload": "forbidden"})
    await player.put("/v1/jobs", {"Job": never})
    await player.play(86, 98)


async def play_changes(player):
    await player.play(11)
    await player.wait(2)
    await player.play(12, 20)


async def play_drain(player):
    player.ours[player.steps[22]["path"].split("/")[3]] = ALPHA["ID"]
    lasting = player.steps[15]["body"]["Job"]
    for id_, kind in ("hold", "sysbatch"), ("sys", "system"):
        await player.put("/v1/jobs", {"Job": {**lasting, "ID": id_, "Type": kind}})
    await player.play(22)
    await player.wait(3)
    await player.play(23, 24)
    await player.wait(4)
    await player.play(25, 28)


@pytest.mark.parametrize(
    ("story", "play"),
    [
        ("11-jobs-today:sysbatch", play_sysbatch),
        ("11-jobs-today:periodic", play_periodic),
        ("11-jobs-today:parameterized", play_parameterized),
        ("11-details:sysbatch", play_changes),
        ("11-details:drain", play_drain),
    ],
)
async def test_each_part_of_the_batch_recordings_is_answered_as_recorded(story, play):
    async with leading_api() as api:
        set_clock(api)
        player = TodayPlayer(api, story)
        await player.add_node()

        await play(player)

    assert player.problems() == []

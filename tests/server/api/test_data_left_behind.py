"""Tests that a drain's preview names the data that would stay behind on the node."""

import pytest

from nodestate.cli.node.previews import preview_text
from nodestate.wire.nodes import PreviewShown, ProspectShown
from tests.build import group_body
from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.working import DRIVERS, ROOM, schedule, submit

STICKY = {"EphemeralDisk": {"Sticky": True}}
MIGRATING = {"EphemeralDisk": {"Migrate": True}}
HOUR = {"Deadline": 3_600_000_000_000}
USABLE = {"NodeResources": ROOM, "Drivers": DRIVERS}
OURS = {"kernel.name": "linux"}
COPYING = {**OURS, "nodestate.features": "disk_migration,sticky_disk"}
NOMADS = {**OURS, "nomad.version": "1.6.3", "nomad.revision": "a"}


async def left_behind(api, group, kind="service", spec=HOUR, agents=(OURS, OURS)):
    await api.register(NODE_ID, Attributes=agents[0], **USABLE)
    await submit(api, Type=kind, TaskGroups=[group_body(Count=1, **group)])
    schedule(api)
    for attributes in agents[1:]:
        await api.register(OTHER_ID, Attributes=attributes, **USABLE)
    body = {"NodeIDs": [NODE_ID], "DrainSpec": spec}
    (one,) = (await api.put("/v1/nodes/preview", body)).json["Allocations"]
    return one["LeftBehind"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("group", "more", "left"),
    [
        (STICKY, {}, "a sticky disk"),
        (STICKY, {"agents": [OURS]}, "a sticky disk"),
        ({}, {}, ""),
        (STICKY, {"kind": "system"}, ""),
        (STICKY, {"kind": "batch", "spec": {}}, ""),
        (STICKY, {"agents": [NOMADS, NOMADS]}, "a sticky disk"),
        (MIGRATING, {"agents": [NOMADS, NOMADS]}, ""),
        (MIGRATING, {"agents": [COPYING, COPYING]}, ""),
        (MIGRATING, {"agents": [COPYING, OURS]}, "a sticky disk"),
        (MIGRATING, {"agents": [NOMADS, COPYING]}, "a sticky disk"),
        (MIGRATING, {"agents": [NOMADS, OURS]}, "a sticky disk"),
        (MIGRATING, {"agents": [OURS, NOMADS]}, "a sticky disk"),
    ],
)
async def test_a_preview_names_the_data_that_a_move_leaves_behind(
    api, group, more, left
):
    assert await left_behind(api, group, **more) == left


def test_the_preview_text_names_data_left_behind_beside_the_move():
    one = ProspectShown(fate="moves", to_node_name="b", left_behind="a sticky disk")

    text = preview_text(PreviewShown(allocations=(one,), complete=True), {})

    assert "move to b, and leave the data of a sticky disk behind" in text

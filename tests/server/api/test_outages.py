"""Tests `GET /v1/nodes/outages`, which lists the nodes' outages, and the summary
of those outages.
"""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from nodestate.history import outages as search, reading, recorder
from nodestate.model.command import (
    MissExternalHeartbeats,
    MissHeartbeats,
    ReportExternalNodes,
)
from nodestate.model.node_id import node_key
from nodestate.model.text import NANOSECONDS, format_rfc3339
from tests.build import external_body, id_of
from tests.runner import sweeps
from tests.server.api import working
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.histories import CLOSE, OPEN, write_down
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import run_job

PATH = "/v1/nodes/outages"
MINUTE = 60 * NANOSECONDS


def now(api):
    return format_rfc3339(api.clock.now_ns())


async def add(api, name="a", node_id=NODE_ID, **fields):
    await api.put("/v1/nodes", {"Node": external_body(name, ID=node_id, **fields)})


async def report(api, *ids, is_down):
    """Change a status a minute after the last change; return the time and the index."""
    api.clock.set_ahead(60)
    keys = tuple(map(node_key, ids or [NODE_ID]))
    api.replica.apply(
        ReportExternalNodes(at_ns=api.clock.now_ns(), keys=keys, is_down=is_down)
    )
    return now(api), api.replica.applied_index()


def lapse(api, node_id=NODE_ID):
    """End a node's TTL a minute after the last change."""
    api.clock.set_ahead(60)
    key = node_key(node_id)
    node = api.replica.state().nodes[key]
    timed = {key: (node.create_index, node.ttl)}
    api.replica.apply(MissExternalHeartbeats(at_ns=api.clock.now_ns(), nodes=timed))


async def summary(api, query=""):
    answer = await api.get(f"{PATH}/summary?{query}")
    assert answer.status == 200, answer.text
    return answer.json


async def rows(api, keys, query=""):
    nodes = (await summary(api, query))["Nodes"]
    return [tuple(map(one.get, keys.split())) for one in nodes]


async def listed(api, query=""):
    answer = await api.get(f"{PATH}?{query}")
    assert answer.status == 200, answer.text
    return answer.json


async def outages(api, query=""):
    return (await listed(api, query))["Outages"]


async def test_an_outage_that_touches_the_window_is_listed_whole(api):
    await add(api)
    begins = (await api.get("/v1/history")).json["TravelBegins"]
    fell, fell_index = await report(api, is_down=True)
    api.clock.set_ahead(16)
    during = now(api)
    rose, rose_index = await report(api, is_down=False)
    await report(api, is_down=True)

    assert await listed(api, f"since={during}&until={during}") == {
        "Outages": [
            {
                "NodeID": NODE_ID,
                "Name": "a",
                "Status": "down",
                "From": fell,
                "FromIndex": fell_index,
                "To": rose,
                "ToIndex": rose_index,
                "Duration": 76 * NANOSECONDS,
                "Purged": False,
                "Maintenance": False,
                "Reason": "",
                "MaintenanceTo": None,
                "Cause": "reported",
                "External": True,
            }
        ],
        "Since": during,
        "Until": during,
        "TravelBegins": begins,
        "Complete": True,
        "Joined": {},
    }
    assert (await listed(api, f"node_id={NODE_ID}"))["Joined"] == {
        NODE_ID: begins["Time"]
    }
    api.clock.set_ahead(24 * 3600)
    (lasting,) = await outages(api)
    assert (lasting["To"], lasting["Duration"]) == (None, 24 * 3600 * NANOSECONDS)


async def test_a_renamed_and_purged_node_is_known_by_its_last_record(api):
    await add(api, "old", Meta={"rack": "r1"})
    await report(api, is_down=True)
    await report(api, is_down=False)
    await add(api, "new", Meta={"rack": "r2"})
    await report(api, is_down=True)
    await api.put(f"{NODE_PATH}/purge")

    found = await outages(api, "filter=Meta.rack==r2")

    assert [(one["Name"], one["Purged"]) for one in found] == [
        ("new", False),
        ("new", True),
    ]
    assert await outages(api, "filter=Meta.rack==r1") == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body", "reason"),
    [
        ("eligibility", {**CLOSE, "Reason": "new disks"}, "new disks"),
        ("eligibility", CLOSE, ""),
        ("drain", {"DrainSpec": {}, "Meta": {"message": "new disks"}}, "new disks"),
        ("hold/ada", {"Reason": "new disks"}, "new disks"),
        ("hold/ada", {}, "held by ada"),
    ],
)
async def test_a_maintenance_reason_is_kept_after_its_node_event_has_been_dropped(
    api, path, body, reason
):
    await add(api)
    await api.put(f"{NODE_PATH}/eligibility", {**CLOSE, "Reason": "an earlier one"})
    await api.put(f"{NODE_PATH}/eligibility", OPEN)
    await api.put(f"{NODE_PATH}/{path}", body)
    for is_down in [True, False] * 6:
        await report(api, is_down=is_down)

    (outage,) = await outages(api, f"since={now(api)}")

    assert (outage["Maintenance"], outage["Reason"]) == (True, reason)


async def test_a_node_that_is_disconnected_and_then_down_has_one_outage(api):
    await run_job(api)
    working.report(api, "running")
    at_ns = api.clock.now_ns()
    api.replica.apply(
        MissHeartbeats(
            at_ns=at_ns, keys=(node_key(NODE_ID),), seed=bytes(16), doubt_ns=10**12
        )
    )
    (first,) = await outages(api)

    await api.register(Status="down")

    assert (first["Status"], first["From"]) == ("disconnected", now(api))
    assert (first["Cause"], first["External"]) == ("ttl", False)
    assert await outages(api) == [first | {"Status": "down"}]


async def test_an_outage_that_began_before_a_restore_has_an_unknown_start(api):
    await add(api)
    fell, _ = await report(api, is_down=True)
    api.clock.set_ahead(60)
    assert (
        await restore(api, snapshot_of(api.replica.state()), "?force=true")
    ).status == 200
    restored = now(api)
    await report(api, is_down=False)

    found = await listed(api, f"since={fell}")

    (outage,) = found["Outages"]
    assert (found["Complete"], found["TravelBegins"]["Time"]) == (False, restored)
    assert (outage["From"], outage["FromIndex"], outage["Duration"]) == (
        None,
        0,
        60 * NANOSECONDS,
    )
    assert await outages(api, f"until={fell}") == []


async def test_an_outages_maintenance_ends_when_the_node_first_becomes_eligible_again(
    api,
):
    await add(api)
    await api.put(f"{NODE_PATH}/eligibility", CLOSE)
    await report(api, is_down=True)
    rose, _ = await report(api, is_down=False)
    await report(api, is_down=True)
    await add(api, "renamed")
    assert [one["MaintenanceTo"] for one in await outages(api)] == [rose, None]
    times = []
    for body in [OPEN, CLOSE] * 2:
        api.clock.set_ahead(60)
        await api.put(f"{NODE_PATH}/eligibility", body)
        times.append(now(api))

    (outage,) = await outages(api, f"since={now(api)}")

    assert (outage["Maintenance"], outage["MaintenanceTo"]) == (True, times[0])
    assert await rows(api, "Down DownInMaintenance") == [(5 * MINUTE, 2 * MINUTE)]


async def test_an_outage_from_before_the_history_has_its_cause_from_node_events(api):
    await add(api, "a", id_of(1), TTL=MINUTE)
    await add(api, "b", id_of(2))
    await api.register(Name="c")
    lapse(api, id_of(1))
    await report(api, id_of(1), id_of(2), is_down=True)
    keys = (node_key(NODE_ID),)
    api.replica.apply(
        MissHeartbeats(at_ns=api.clock.now_ns(), keys=keys, seed=bytes(16))
    )
    for status in ["ready", "down"]:
        await api.register(Name="c", Status=status)
    causes = [one["Cause"] for one in await outages(api)]

    await restore(api, snapshot_of(api.replica.state()), "?force=true")
    api.clock.set_ahead(60)

    assert causes == ["ttl", "reported", "ttl", "reported"]
    assert [one["Cause"] for one in await outages(api)] == ["ttl", "reported", ""]
    assert await rows(api, "Known Down UpPercent") == [(MINUTE, MINUTE, 0)] * 3


async def test_the_summary_counts_all_time_down_inside_the_window(api):
    await add(api, TTL=MINUTE)
    await api.put(f"{NODE_PATH}/eligibility", CLOSE)
    lapse(api)
    api.clock.set_ahead(60)
    since = now(api)
    api.clock.set_ahead(60)
    await api.put(f"{NODE_PATH}/eligibility", OPEN)
    await report(api, is_down=False)
    api.clock.set_ahead(300)
    await report(api, is_down=True)
    api.clock.set_ahead(60)
    until = now(api)
    await report(api, is_down=False)

    assert await summary(api, f"since={since}&until={until}") == {
        "Nodes": [
            {
                "NodeID": NODE_ID,
                "Name": "a",
                "Status": "ready",
                "Outages": 2,
                "Known": 9 * MINUTE,
                "Down": 3 * MINUTE,
                "DownInMaintenance": MINUTE,
                "DownByTTL": 2 * MINUTE,
                "UpPercent": 66.666,
            }
        ],
        "Since": since,
        "Until": until,
        "TravelBegins": (await listed(api))["TravelBegins"],
        "Complete": True,
        "WithoutTTL": 0,
    }


async def test_the_summary_lists_current_and_purged_nodes_worst_first(api):
    await api.register(Name="agent", Status="ready")
    await add(api, "dies later", id_of(1))
    await add(api, "gone", id_of(2))
    await add(api, "short", id_of(3))
    api.clock.set_ahead(80_000)
    await report(api, id_of(3), is_down=True)
    api.clock.set_ahead(0.001)
    until = now(api)
    await report(api, id_of(1), is_down=True)
    await add(api, "added later", id_of(4))
    await add(api, "passing", id_of(5))
    for number in (2, 5):
        await api.put(f"/v1/node/{id_of(number)}/purge")

    assert await rows(api, "Name Status UpPercent", f"until={until}") == [
        ("short", "down", 99.999),
        ("dies later", "down", 100),
        ("agent", "ready", 100),
        ("gone", "purged", 100),
        ("added later", "ready", None),
    ]
    assert (await summary(api))["WithoutTTL"] == 3
    assert (await summary(api, "filter=Name==short"))["WithoutTTL"] == 1
    assert await rows(api, "Name", f"node_id={id_of(2)}") == [("gone",)]
    assert await rows(api, "UpPercent", "until=2020-01-01T00:00:00Z") == [(None,)] * 4
    assert await summary(api, "until=2200-01-01T00:00:00Z") == await summary(api)


async def test_the_time_between_a_purge_and_a_return_is_neither_up_nor_down(api):
    for _ in range(3):
        await add(api)
        await report(api, is_down=True)
        api.clock.set_ahead(60)
        await api.put(f"{NODE_PATH}/purge")
        api.clock.set_ahead(600)

    assert await rows(api, "Status Known UpPercent") == [("purged", 6 * MINUTE, 50)]


async def test_outages_that_overlap_by_a_wrong_clock_give_no_negative_up_percent(api):
    await add(api, Status="down")
    early_ns = api.clock.now_ns()
    await report(api, is_down=False)
    keys = (node_key(NODE_ID),)
    api.replica.apply(ReportExternalNodes(at_ns=early_ns, keys=keys, is_down=True))

    assert await rows(api, "Outages Down UpPercent") == [(2, MINUTE, 0)]


async def test_a_thousand_nodes_in_one_entry_are_all_listed_and_in_the_history(
    make_api,
):
    api = await make_api(batch_nodes_max=1000)
    names = [f"n{number:04}" for number in range(sweeps.size(1000, 30))]
    await api.put("/v1/nodes", {"Nodes": [*map(external_body, names)]})
    fell, _ = await report(
        api, *(one.id for one in api.replica.state().nodes.values()), is_down=True
    )
    await write_down(api)
    api.clock.set_ahead(60)

    found = await outages(api, f"since={now(api)}")

    assert [(one["Name"], one["From"]) for one in found] == [
        (name, fell) for name in names
    ]
    (entry,) = (await api.get("/v1/history?per_page=1")).json["Entries"]
    assert sorted(one["Name"] for one in entry["Changes"]) == names


async def test_one_nodes_outages_read_only_the_history_chunks_that_have_the_node(
    api, monkeypatch
):
    await add(api)
    await add(api, "b", OTHER_ID)
    for is_down in [True, False] * 3:
        await write_down(api)
        await report(api, OTHER_ID, is_down=is_down)
    file = api.replica.history.file
    read, spans = file.read, []
    monkeypatch.setattr(file, "read", lambda some: (spans.extend(some), read(some))[1])

    assert await outages(api, f"node_id={NODE_ID}") == []
    assert spans == api.replica.history.spans[:1]


@pytest.mark.parametrize(
    ("query", "why"),
    [
        ("since=today", "RFC 3339"),
        ("since=2020-01-02T00:00:00Z&until=2020-01-01T00:00:00Z", "later than"),
        ("since=2200-01-01T00:00:00Z", "in the future"),
        ("filter=Nmae==a", "Nmae"),
        ("node_id=a", "36 characters"),
        ("node_id=" + "," * 100, "OUTAGE_NODE_IDS_MAX"),
    ],
)
async def test_a_wrong_query_is_refused(api, query, why):
    answer = await api.get(f"{PATH}?{query}")

    assert (answer.status, why in answer.text) == (400, True), answer.text


@pytest.mark.parametrize(
    ("module", "limit", "why"),
    [
        (search, "OUTAGES_MAX", "OUTAGES_MAX"),
        (reading, "UNDONE_RECORDS_MAX", "too many nodes"),
        (reading, "UNDO_S_MAX", "too many nodes"),
    ],
)
async def test_an_outage_search_over_a_size_or_time_limit_is_400(
    api, monkeypatch, module, limit, why
):
    await add(api, Status="down")
    monkeypatch.setattr(module, limit, 0 if module is search else -1)

    answer = await api.get(PATH)

    assert (answer.status, why in answer.text) == (400, True)


async def take_step(api, rng):
    """Change some of three external nodes and two ordinary ones."""
    number = rng.randrange(5)
    node_id = id_of(number)
    verb = rng.choice(["register"] * 4 + ["report"] * 3 + ["close", "purge", "save"])
    api.clock.set_ahead(1)
    if verb == "register" and number < 3:
        await add(
            api, rng.choice("abcdef"), node_id, Status=rng.choice(["ready", "down"])
        )
    elif verb == "register":
        await api.register(
            node_id, Status=rng.choice(["ready", "down", "initializing"])
        )
    elif verb == "report":
        await report(
            api, *map(id_of, rng.sample(range(3), 2)), is_down=rng.random() < 0.5
        )
    elif verb == "close":
        await api.put(f"/v1/node/{node_id}/eligibility", rng.choice([CLOSE, OPEN]))
    elif verb == "purge":
        await api.put(f"/v1/node/{node_id}/purge")
    else:
        await write_down(api)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(11))
async def test_the_outages_agree_with_reads_of_the_past_at_every_index(
    api, monkeypatch, seed
):
    rng = Random(seed)
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 5)
    monkeypatch.setattr(reading, "LOOKED_UP_KEYS_MAX", seed % 3)
    await add(api, "z", id_of(0))
    first_index = api.replica.applied_index()
    times = []
    for _ in range(sweeps.size(60, 25)):
        await take_step(api, rng)
        times.append(now(api))

    found = await outages(api)

    assert found
    for index in range(first_index, api.replica.applied_index() + 1):
        then = await api.get(f"/v1/nodes?filter=Status==down&at_index={index}")
        out = [
            one
            for one in found
            if one["FromIndex"] <= index < (one["ToIndex"] or index + 1)
        ]
        assert sorted(one["NodeID"] for one in out) == sorted(then.each("ID")), index
    for number in range(5):
        since, until = sorted(rng.sample(times, 2))
        touching = [
            one
            for one in found
            if one["From"] <= until and (one["To"] or since) >= since
        ]
        own = [one for one in touching if one["NodeID"] == id_of(number)]
        window = f"since={since}&until={until}"
        assert await outages(api, window) == touching
        assert await outages(api, f"{window}&node_id={id_of(number)}") == own


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(11))
async def test_the_summary_agrees_with_the_node_states_seen_during_the_window(
    api, seed
):
    rng = Random(seed)
    await add(api, "z", id_of(0))
    seen = []
    in_maintenance = {}  # of each node that is down
    for _ in range(sweeps.size(60, 25)):
        await take_step(api, rng)
        nodes = [*api.replica.state().nodes.values()]
        in_maintenance = {
            one.id: in_maintenance.get(one.id, True)
            and one.scheduling_eligibility == "ineligible"
            for one in nodes
            if one.is_silent
        }
        seen.append((api.clock.now_ns(), nodes, in_maintenance))

    for _ in range(5):
        first, last = sorted(rng.sample(range(len(seen)), 2))
        expected = Counter()
        for (at_ns, nodes, down), (next_ns, *_) in pairwise(seen[first : last + 1]):
            for node in nodes:
                expected[node.id, "Known"] += next_ns - at_ns
                if node.id in down:
                    expected[node.id, "Down"] += next_ns - at_ns
                if down.get(node.id):
                    expected[node.id, "DownInMaintenance"] += next_ns - at_ns
        since, until = (format_rfc3339(seen[one][0]) for one in (first, last))
        found = await summary(api, f"since={since}&until={until}")
        assert expected == {
            (one["NodeID"], key): one[key]
            for one in found["Nodes"]
            for key in ("Known", "Down", "DownInMaintenance")
            if one[key]
        }

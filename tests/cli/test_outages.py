"""Tests `node outages`: its table, its CSV and its summary."""

import json
from functools import partial

import pytest

from tests.build import external_body
from tests.cli.conftest import cells, run_at
from tests.scripted_server import Answer
from tests.server.api.restoring import restore, snapshot_of

IDS = [f"{digit * 8}-0000-4000-8000-000000000000" for digit in "123"]


@pytest.fixture
async def run(api):
    """`a` was down and is purged; another `a` is down, and so is `b`, which was `old`."""

    async def add(name, node_id, **fields):
        await api.put("/v1/nodes", {"Node": external_body(name, ID=node_id, **fields)})

    await add("a", IDS[0], Status="down")
    await add("old", IDS[2])
    await api.put(f"/v1/node/{IDS[2]}/hold/ada", {"Reason": "=disks"})
    api.clock.set_ahead(76)
    await api.put(f"/v1/node/{IDS[0]}/purge")
    await add("a", IDS[1], Status="down")
    await api.put("/v1/nodes/heartbeat", {"Down": ["old"]})
    await add("b", IDS[2])
    api.clock.set_ahead(5)
    return partial(run_at, f"127.0.0.1:{api.port}", clock=api.clock)


async def test_the_table_and_the_csv_have_times_lengths_and_reasons(run):
    table = await run("node outages")
    sheet = await run("node outages -out csv -since 2s -filter Name==b")

    first, later = "2023-11-14T22:13:20Z", "2023-11-14T22:14:36Z"
    assert cells(table.out) == [
        "Name|ID|Status|From|To|Duration|Maintenance|Maintenance To|Cause",
        f"a|11111111|down|{first}|{later} (purged)|1m16s|<none>|<none>|reported",
        f"a|22222222|down|{later}|ongoing|5s|<none>|<none>|reported",
        f"b|33333333|down|{later}|ongoing|5s|=disks|<none>|reported",
    ]
    assert table.err.startswith(f"Outages before {first} are unknown")
    assert sheet.out.splitlines() == [
        "Name,ID,Status,From,To,Seconds,Purged,Maintenance,Reason,"
        "Maintenance To,Cause,Seconds In Window",
        f"b,{IDS[2]},down,{later},,5,false,true,'=disks,,reported,2",
    ]
    assert sheet.err == ""


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "ids"),
    [
        ("a", IDS[:2]),
        ("old -since 2s", IDS[2:]),
        ("11111111 b", IDS[::2]),
        ("-until 10s", IDS[:1]),
    ],
)
async def test_a_name_finds_purged_and_renamed_nodes_too(run, words, ids):
    ran = await run(f"node outages -json {words}")

    assert [one["NodeID"] for one in json.loads(ran.out)["Outages"]] == ids


async def test_an_unknown_name_is_an_error_and_not_a_node_without_outages(run):
    ran = await run("node outages web9")

    assert (ran.code, '"web9"' in ran.err) == (1, True)


async def test_an_outage_from_before_a_restore_has_an_unknown_start(api, run):
    await restore(api, snapshot_of(api.replica.state()), "?force=true")
    api.clock.set_ahead(3)

    assert cells((await run("node outages b")).out)[1].endswith(
        "unknown|ongoing|at least 3s|=disks|<none>|reported"
    )
    assert (await run("node outages -until 1m")).out == "No known outages\n"


async def test_the_end_of_maintenance_is_shown(api, run):
    await run("node hold release -owner ada b")

    table = await run("node outages b")
    sheet = await run("node outages -out csv b")

    assert cells(table.out)[1].endswith("|=disks|2023-11-14T22:14:41Z|reported")
    assert sheet.out.endswith(",true,'=disks,2023-11-14T22:14:41Z,reported,5\n")


async def test_the_summary_has_a_row_for_each_node_and_warns_of_missing_ttls(run):
    table = await run("node outages -summary")
    sheet = await run("node outages -summary -out csv -since 20s -until 10s a")
    as_json = await run("node outages -summary -json -filter Name==b")

    assert cells(table.out) == [
        "Name|ID|Status|Outages|Down|Maintenance|Lapsed TTL|Known|Up",
        "a|22222222|down|1|5s|0s|0s|5s|0.000%",
        "a|11111111|purged|1|1m16s|0s|0s|1m16s|0.000%",
        "b|33333333|down|1|5s|5s|0s|1m21s|93.827%",
    ]
    assert table.err.startswith("2 external nodes have no TTL")
    assert "Outages before" in table.err
    assert sheet.out.splitlines() == [
        "Name,ID,Status,Outages,Down Seconds,Maintenance Seconds,"
        "Lapsed TTL Seconds,Known Seconds,Up Percent",
        f"a,{IDS[0]},purged,1,10,0,0,10,0",
        f"a,{IDS[1]},down,0,0,0,0,0,",
    ]
    assert sheet.err.startswith("1 external node has no TTL")
    assert [one["UpPercent"] for one in json.loads(as_json.out)["Nodes"]] == [93.827]
    assert (await run("node outages -summary -until 1h b")).out.endswith(" unknown\n")


@pytest.mark.sweep
@pytest.mark.parametrize("flags", ["", "-out csv", "-summary", "-summary -out csv"])
async def test_a_filter_that_matches_no_node_is_pointed_out(run, flags):
    misspelt = await run(f"node outages {flags} -filter Meta.Rack==r3")
    without_outage = await run(f"node outages {flags} -until 10s -filter Name==b")

    assert "No nodes match the filter" in misspelt.out + misspelt.err
    assert "No nodes" not in without_outage.out + without_outage.err


@pytest.mark.parametrize(("flag", "below"), [("", ""), ("-summary", "/summary")])
async def test_a_404_for_outages_is_blamed_on_an_older_release(scripted, flag, below):
    path = f"/v1/nodes/outages{below}"
    scripted.on(path, Answer(f"no such path: {path}", 404))

    ran = await run_at(scripted.address, f"node outages {flag}")

    assert (ran.out, "older release" in ran.hint) == ("", True)

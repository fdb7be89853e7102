"""Tests `node status`: the table of nodes, one node's details, and the message if none is found."""

import msgspec
import pytest

from tests.cli.conftest import NOW_NS, cells
from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node

DRAINING = {
    "Drain": True,
    "SchedulingEligibility": "ineligible",
    "DrainStrategy": {
        "Deadline": 3_600_000_000_000,
        "IgnoreSystemJobs": False,
        "ForceDeadline": "2023-11-14T23:13:20.5Z",
        "StartedAt": "2023-11-14T22:13:20.5Z",
    },
}
ALLOCATION = {
    "ID": "a1b2c3d4-0000-4000-8000-000000000001",
    "EvalID": "e1b2c3d4-0000-4000-8000-000000000001",
    "NodeID": NODE_ID,
    "NodeName": "web1",
    "TaskGroup": "cache",
    "Job": {"Type": "service", "Version": 3},
    "DesiredStatus": "run",
    "ClientStatus": "running",
    "Resources": {"CPU": 500, "MemoryMB": 256, "DiskMB": 300},
    "CreateTime": NOW_NS - 3_700 * 10**9,
    "ModifyTime": NOW_NS - 5 * 10**9,
    "CreateIndex": 9,
}


async def test_nodes_are_listed_newest_first(scripted, run):
    old, new = node(), node(ID=OTHER_ID, Name="web2", NodeClass="big", CreateIndex=8)
    scripted.add_nodes(old, new)

    ran = await run("node status")

    assert ran.out == (
        "ID        Node Pool  DC   Name  Class   Drain  Eligibility  Status\n"
        "f7476465  default    dc1  web2  big     false  eligible     ready\n"
        "f7476465  default    dc1  web1  <none>  false  eligible     ready\n"
    )
    assert (ran.code, ran.err) == (0, "")


async def test_a_verbose_list_has_full_ids_addresses_and_versions(scripted, run):
    scripted.add_nodes(node())

    shown = only_row(await run("node status -verbose"))

    assert shown["ID"] == NODE_ID
    assert (shown["Address"], shown["Version"]) == ("10.0.0.5", "0.10.9")


def only_row(ran):
    header, row = (line.split("|") for line in cells(ran.out))
    return dict(zip(header, row, strict=True))


async def test_the_allocs_and_os_flags_add_columns_to_the_node_list(scripted, run):
    scripted.add_nodes(node(Attributes={"os.name": "debian"}))
    scripted.on(
        f"/v1/node/{NODE_ID}/allocations",
        Answer([ALLOCATION, {**ALLOCATION, "ClientStatus": "complete"}]),
    )

    shown = only_row(await run("node status -allocs -os"))

    assert (shown["OS"], shown["Running Allocs"]) == ("debian", "1")
    assert scripted.queries("/v1/nodes") == [{"os": "true"}]


async def test_quiet_lists_ids(scripted, run):
    scripted.add_nodes(node(), node(ID=OTHER_ID, CreateIndex=8))

    assert (await run("node status -quiet")).out == f"{OTHER_ID}\n{NODE_ID}\n"


async def test_node_status_with_json_prints_the_servers_response(scripted, run):
    scripted.add_nodes(node())

    listed = await run("node status -json")
    single = await run("node status -json", NODE_ID)

    assert msgspec.json.decode(listed.out) == [node()]
    assert msgspec.json.decode(single.out) == node()
    assert single.out.startswith(f'{{\n    "ID": "{NODE_ID}",\n')


async def test_a_paginated_node_list_prints_the_command_for_the_next_page(
    scripted, run
):
    token = {"X-Nomad-NextToken": OTHER_ID}
    scripted.on("/v1/nodes", Answer([node()], headers=token))

    ran = await run(
        *("node", "status", "-quiet", "-per-page", "1", "-filter", 'Status == "ready"')
    )

    assert ran.out == f"{NODE_ID}\n"
    assert ran.err == (
        "\nResults have been paginated. To get the next page run:\n\n"
        "nodestate node status -quiet -filter 'Status == \"ready\"' -per-page 1 "
        f"-page-token {OTHER_ID}\n"
    )
    assert scripted.queries("/v1/nodes") == [
        {"per_page": "1", "filter": 'Status == "ready"'}
    ]


async def test_one_node_is_shown(scripted, run):
    scripted.add_nodes(node())

    ran = await run("node status f7476465")

    assert (
        ran.out
        == f"""\
ID            = {NODE_ID}
Name          = web1
Node Pool     = default
Class         = <none>
DC            = dc1
Drain         = false
Eligibility   = eligible
Status        = ready
Host Volumes  = db
Driver Status = docker (unhealthy),exec

Node Events
Time                  Subsystem       Message
2023-11-14T22:01:00Z  Driver: docker  Driver unhealthy
2023-11-14T22:00:00Z  Cluster         Node registered

Allocated Resources
CPU         Memory       Disk
0/3900 MHz  0 B/7.8 GiB  0 B/50 GiB

Allocations
No allocations placed
"""
    )
    assert (ran.code, ran.err) == (0, "")
    assert scripted.queries("/v1/nodes")[-1] == {"prefix": "f7476465"}


async def test_one_node_is_shown_in_full(scripted, run):
    scripted.add_nodes(node())
    scripted.on(f"/v1/node/{NODE_ID}/allocations", Answer([ALLOCATION]))

    ran = await run("node status -verbose", NODE_ID)

    assert cells(ran.out)[0] == f"ID = {NODE_ID}"
    assert "Driver Status" not in ran.out
    assert ran.out.endswith(f"""
Host Volumes
Name  ReadOnly  Source
db    true      /srv/db

Drivers
Driver  Detected  Healthy  Message  Time
docker  true      false    <none>   <none>
exec    true      true     <none>   2023-11-14T22:00:00Z
java    false     false    <none>   <none>

Node Events
Time                  Subsystem       Message           Details
2023-11-14T22:01:00Z  Driver: docker  Driver unhealthy  driver: docker, why: gone
2023-11-14T22:00:00Z  Cluster         Node registered   <none>

Allocated Resources
CPU           Memory           Disk
500/3900 MHz  256 MiB/7.8 GiB  300 MiB/50 GiB

Allocations
ID                                    Eval ID                               \
Node ID                               Node Name  Task Group  Version  Desired  Status   \
Created               Modified
{ALLOCATION["ID"]}  {ALLOCATION["EvalID"]}  {NODE_ID}  web1       cache       3        \
run      running  2023-11-14T21:11:40Z  2023-11-14T22:13:15Z

Attributes
driver.exec = 1
kernel.name = linux

Meta
rack = r1
""")


async def test_the_short_form_leaves_out_events_and_resources(scripted, run):
    scripted.add_nodes(node(**DRAINING))
    scripted.on(f"/v1/node/{NODE_ID}/allocations", Answer([ALLOCATION]))

    ran = await run("node status -short", NODE_ID)

    fields, allocations = map(cells, ran.out.split("\n\n"))
    assert "Drain = true; 2023-11-14T23:13:20Z deadline" in fields
    assert {"Eligibility = ineligible", "Host Volumes = db", "Drivers = exec"} < {
        *fields
    }
    assert allocations[2:] == ["a1b2c3d4|f7476465|cache|3|run|running|1h1m ago|5s ago"]


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"Deadline": -1, "ForceDeadline": None}, "true; force drain"),
        ({"Deadline": 0, "ForceDeadline": None}, "true; no deadline"),
        (
            {"Deadline": 0, "ForceDeadline": None, "IgnoreSystemJobs": True},
            "true; no deadline; ignoring system jobs",
        ),
    ],
)
async def test_node_status_describes_the_drain_strategy(scripted, run, changes, text):
    strategy = {**DRAINING["DrainStrategy"], **changes}
    scripted.add_nodes(node(Drain=True, DrainStrategy=strategy))

    ran = await run("node status", NODE_ID)

    assert f"Drain = {text}" in cells(ran.out)


async def test_a_node_with_only_an_id_and_a_status_is_shown(scripted, run):
    bare = {"ID": NODE_ID, "Status": "initializing"}
    scripted.add_nodes(bare)

    ran = await run("node status -verbose", NODE_ID)

    assert ran.code == 0
    assert "0/0 MHz  0 B/0 B  0 B/0 B" in ran.out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("typed", "asked"),
    [
        ("f7", "f7"),
        ("f747", "f747"),
        ("f7476465-4", "f7476465-"),
        ("f7476465-4d", "f7476465-4d"),
        ("f74", "f7"),
        ("f7476465-", "f7476465-"),
        ("f7476465-4d6", "f7476465-4d"),
        (NODE_ID, NODE_ID),
    ],
)
async def test_an_odd_length_id_prefix_is_sent_with_an_even_number_of_digits(
    scripted, run, typed, asked
):
    scripted.add_nodes(node())

    assert (await run("node status", typed)).code == 0
    assert scripted.queries("/v1/nodes")[-1] == {"prefix": asked}


async def test_many_nodes_under_a_prefix_are_listed(scripted, run):
    scripted.add_nodes(node(), node(ID=OTHER_ID, CreateIndex=8))

    ran = await run("node status f7")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err == (
        "Prefix matched multiple nodes\n\n"
        "ID        DC   Name  Class   Drain  Eligibility  Status\n"
        "f7476465  dc1  web1  <none>  false  eligible     ready\n"
        "f7476465  dc1  web1  <none>  false  eligible     ready\n"
    )


async def test_node_status_self_shows_the_agents_own_node(scripted, run):
    scripted.add_nodes(node())
    scripted.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": NODE_ID}}}))

    ran = await run("node status -self -short")

    assert cells(ran.out)[0] == f"ID = {NODE_ID}"


@pytest.mark.parametrize(
    ("stats", "text"),
    [
        ({}, "Nomad not running in client mode"),
        ({"client": {}}, "Failed to determine node ID"),
    ],
)
async def test_a_server_has_no_node_of_its_own(scripted, run, stats, text):
    scripted.on("/v1/agent/self", Answer({"stats": stats}))

    ran = await run("node status -self")

    assert (ran.code, ran.err) == (1, f"{text}\n")


async def test_headings_are_bold_on_a_terminal(scripted, run):
    scripted.add_nodes(node())

    ran = await run("node status", NODE_ID, has_colour=True)

    assert "\n\x1b[1mNode Events\x1b[0m\n" in ran.out


async def test_why_a_node_was_drained_is_shown(scripted, run):
    drain = {
        "UpdatedAt": "2023-11-14T22:13:20Z",
        "Status": "canceled",
        "Meta": {"message": "new disks", "cancel_message": "never mind"},
    }
    scripted.add_nodes(node(LastDrain=drain))

    ran = await run("node status", NODE_ID)

    shown = "Last Drain = canceled 2023-11-14T22:13:20Z; new disks; never mind"
    assert shown in cells(ran.out)


@pytest.mark.parametrize("words", [["node", "status"], ["eval", "list"]])
async def test_a_filter_that_matches_nothing_is_named(scripted, run, words):
    scripted.add_nodes()
    scripted.on("/v1/evaluations", Answer([]))

    ran = await run(*words, "-filter", 'Status == "x"')

    assert ran.out.endswith(" match the filter\n")

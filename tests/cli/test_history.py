"""Tests `history`, `diff`, `-at` and `-m` against the real API, with fakes behind the handlers."""

import json
from functools import partial

import pytest

from nodestate.cli.cluster import history
from nodestate.history import reading
from tests.build import NODE_ID, node_body
from tests.cli.conftest import cells, run_at, run_command
from tests.fsm.acls import uuid
from tests.fsm.work import WorkLog, placement, register_job
from tests.scripted_server import Answer
from tests.server.api.conftest import NODE_PATH, OTHER_ID
from tests.server.api.histories import CLOSE, OPEN, set_node
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import add_node, report, run_job, submit


@pytest.fixture
def typed(api):
    """Run a command at the API's time: `line` is split at spaces, `words` not."""
    return partial(run_at, f"http://127.0.0.1:{api.port}", clock=api.clock)


def heads(ran):
    assert ran.code == 0, ran.err
    return [line.split("|", 2)[2] for line in cells(ran.out) if line.startswith("20")]


async def test_a_history_entry_shows_its_time_author_reason_and_changes(api, typed):
    await add_node(api)
    await typed("node drain -enable -yes -detach -deadline 30m alpha -m", "new disks")
    ran = await typed("node history alpha")
    assert ran.out.splitlines()[:5] == [
        '2023-11-14T22:13:20Z  #11  node.drain  by anonymous  "new disks"',
        "    node alpha (f7476465)",
        "        SchedulingEligibility: eligible -> ineligible",
        "        Drain: false -> true",
        "        DrainStrategy = {Deadline: 30m0s, ForceDeadline: 2023-11-14T22:43:20Z}",
    ]
    assert ran.err == "This server's history begins at 2023-11-14T22:13:20Z\n"


@pytest.mark.slow
async def test_history_filters_by_time_text_author_and_kind_and_limits_the_count(
    api, typed, monkeypatch
):
    monkeypatch.setattr(history, "PER_PAGE_MAX", 2)
    await add_node(api)
    for body, reason in ((CLOSE, "fan"), (OPEN, "mended"), (CLOSE, "again")):
        await set_node(api, body, reason)
        await api.clock.step(3600)
    await typed("job stop -detach nothing")
    await submit(api)

    async def reasons(options):
        return [one.split("|")[-1] for one in heads(await typed(f"history {options}"))]

    assert await reasons("-since 150m -until 30m") == ['"again"', '"mended"']
    assert await reasons("-text FAN -by anonymous") == ['"fan"']
    assert await reasons("-since 90m -kind node") == ['"again"']
    assert len(await reasons("-n 0")) == 5
    assert "older entries" not in (await typed("history -n 0")).err
    assert await reasons("-kind job,alloc") == ["by anonymous"]
    assert (await typed("history -by ci")).out == "No changes found\n"
    three = await typed("history -n 3")
    assert (len(heads(three)), "older entries" in three.err) == (3, True)
    assert "evaluation" not in three.out
    assert "evaluation web" in (await typed("history -verbose")).out
    assert len(json.loads((await typed("history -n 3 -json")).out)["Entries"]) == 3


@pytest.mark.slow
async def test_a_purged_node_is_found_by_name_or_prefix_among_many(api, typed):
    names = [f"web1{number}" for number in range(reading.SHOWN_CHANGES_MAX)]
    nodes = [node_body(uuid(number), Name=name) for number, name in enumerate(names)]
    await api.put("/v1/nodes", {"Nodes": [*nodes, node_body(Name="web1")]})
    await api.put(f"{NODE_PATH}/purge", {"Reason": "sold"})
    for named in ("web1", "F747", "f7476465-4d6e-c0de-26d0-e383c49be941"):
        assert heads(await typed("node history", named)) == [
            'node.purge|by anonymous|"sold"',
            'node.register|by "client:*"',
        ]
    assert "and 16 more; in all 21 nodes" in (await typed("history")).out
    assert "multiple nodes" in (await typed("node history 0000")).err
    assert 'name "web" found' in (await typed("node history web")).err
    await api.register(OTHER_ID, Name="web1")
    assert len(heads(await typed("node history web1"))) == 1


async def test_a_name_wins_over_a_prefix_of_an_id_even_after_a_purge(api, typed):
    await api.register(Name="db1")
    await api.register(f"db1e0000{NODE_ID[8:]}", Name="mail")

    assert "mail" not in (await typed("node history -json db1")).out
    await api.put(f"{NODE_PATH}/purge", {"Reason": "sold"})
    assert "sold" in (await typed("node history db1")).out
    assert "mail" in (await typed("node history -json db1e")).out


async def test_node_history_finds_a_node_whose_name_looks_like_an_id(api, typed):
    await api.register(Name=OTHER_ID)

    assert len(heads(await typed("node history", OTHER_ID))) == 1


@pytest.mark.slow
async def test_a_job_and_an_allocation_have_a_history(api, typed):
    await run_job(api)
    (allocation,) = api.replica.state().allocations
    report(api, "failed")
    await typed("job stop -purge -detach web -m retired")
    assert heads(await typed("history job web"))[0].endswith('"retired"')
    ran = await typed("alloc history", allocation[:5])
    assert "ClientStatus: pending -> failed" in ran.out
    assert "created, NodeName = alpha" in ran.out


@pytest.mark.parametrize(
    ("typed_kinds", "sent"),
    [
        ("nodes,Jobs,allocs,-evals", "node,job,allocation,-evaluation"),
        ("tokens,policies,pool,bus", "acl_token,acl_policy,node_pool,bus"),
    ],
)
async def test_the_kind_flag_accepts_short_and_plural_forms(
    scripted, run, typed_kinds, sent
):
    scripted.on("/v1/history", Answer({}))
    await run(f"history -kind={typed_kinds}")
    assert scripted.asked[0].query["kind"] == sent


def reported(index, *fields):
    """Return an entry of an agent's report; a field is its name, before and after."""
    named = [dict(zip(("Name", "Before", "After"), one, strict=True)) for one in fields]
    change = {"Kind": "allocation", "ID": uuid(1), "Name": "web[0]", "Fields": named}
    return {
        "Index": index,
        "Operation": "allocation.report",
        "Actor": "anonymous",
        "Counts": {"allocation": 1},
        "Changes": [change],
    }


async def test_history_hides_routine_reports_and_shows_a_failure_uncut(scripted, run):
    events, message = "TaskStates.app.Events", f"Driver Failure: {'x' * 200}: denied"
    entries = [
        reported(9, ("FollowupEvalID", "", uuid(2))),
        reported(
            8,
            ("ClientDescription", "", "No tasks have started"),
            (events, None, "Received: Task received; Task Setup: Building"),
            ("NetworkStatus", None, {}),
        ),
        reported(
            7,
            ("ClientStatus", "pending", "failed"),
            ("ClientDescription", "No tasks have started", "Failed tasks"),
            ("TaskStates.app.State", "pending", "dead"),
            (events, None, f"Received: Task received; {message}"),
            ("Failure", None, 'task "app": denied'),
        ),
    ]
    scripted.on("/v1/history", Answer({"Entries": entries}))
    head, *lines = (await run("history -n 1")).out.splitlines()
    assert head == "#7  allocation.report  by the agent"
    assert [line.strip() for line in lines[1:]] == [
        "ClientStatus: pending -> failed",
        f'{events} = "Received: Task received; {message}"',
    ]
    for words in ("-verbose", "-json", "-value e"):
        assert "FollowupEvalID" in (await run(f"history {words}")).out


async def test_history_describes_a_membership_change_in_words(scripted, run):
    asked = {"Name": "Asked", "After": "remove"}
    change = {"Kind": "member", "ID": "server2", "Fields": [asked]}
    scripted.on("/v1/history", Answer({"Entries": [{"Changes": [change]}]}))
    assert "member server2  is to be removed" in (await run("history")).out


async def test_long_values_are_shown_where_they_differ(api, typed):
    for end in ("old", "new"):
        await api.register(Meta={"script": "x" * 500 + end})
    assert f'{"x" * 30}old" -> "…{"x" * 30}new"' in (await typed("history")).out


async def test_an_empty_history_or_diff_prints_a_hint(scripted, run):
    scripted.on("/v1/history", Answer({"FilteredByACLs": True}))
    scripted.on("/v1/history/diff", Answer({"FilteredByACLs": True}))
    for line, advice in (
        ("history", "token may read"),
        ("diff -from 1h", "token may read"),
        ("history -text nginx:1.5", "-value"),
        ("history job web", 'namespace "default"'),
    ):
        assert advice in (await run(line)).err, line


async def test_history_escapes_control_characters_in_user_text(api, typed):
    text = "a\x1b[2J\x9b\u202e\r\n2023-11-14T22:13:20Z  #1"
    await api.register(Meta={"rack": "r1"})
    first = api.replica.applied_index()
    await api.register(Name=text, Meta={text: text})
    assert (await typed("var put -m", text, "a", "b=c")).code == 0
    assert (await api.get("/v1/history")).json["Entries"][0]["Reason"] == text
    for line, count in (("history", 3), (f"diff -from-index {first}", 0)):
        ran = await typed(line)
        assert ran.out.replace("\n", "").isprintable()
        assert len(heads(ran)) == count
        assert r"a\u001b[2J\u009b\u202e\r\n" in ran.out


async def test_history_follow_prints_each_entry_once_and_retries_after_a_503(
    scripted, run, monkeypatch
):
    monkeypatch.setattr(history, "RETRY_S", 0)

    def page(*indexes, token=""):
        entries = [{"Index": index, "Operation": "node.drain"} for index in indexes]
        headers = {"X-Nomad-Index": str(indexes[0]), "X-Nomad-NextToken": token}
        return Answer(
            {"Entries": entries, "Gaps": [{"FirstIndex": 6, "LastIndex": 6}]},
            headers=headers,
        )

    scripted.on(
        "/v1/history",
        page(5, 4),
        Answer("no leader", status=503),
        page(9, 8, token="7"),
        page(7),
        Answer("Permission denied", status=403),
    )
    ran = await run("history -follow -json")
    assert [json.loads(one)["Index"] for one in ran.out.splitlines()] == [4, 5, 7, 8, 9]
    assert (ran.code, "asking again" in ran.err) == (1, True)
    assert "lacks entries 6 to 6" in ran.err
    afters = [one.query.get("after_index") for one in scripted.asked]
    assert afters == [None, "5", "5", "5", "9"]


def followed(index, *indexes, cluster="ours", token="", **page):
    """Return a page with entries at `indexes`, of a server that has applied `index`."""
    headers = {
        "X-Nomad-Index": str(max(indexes, default=1)),
        "X-Nomad-NextToken": token,
        "X-Nodestate-Cluster": cluster,
        "X-Nodestate-Position": f"{index}@{cluster}",
    }
    entries = [{"Index": one} for one in indexes]
    return Answer({"Entries": entries, **page}, headers=headers)


async def follow(scripted, run, *pages):
    """Return the printed indexes, the warnings, and each `after_index` that was sent."""
    scripted.on("/v1/history", *pages, Answer("Permission denied", status=403))
    ran = await run("history -follow -json")
    return (
        [json.loads(one)["Index"] for one in ran.out.splitlines()],
        [one for one in ran.err.splitlines() if one.startswith("Warning")],
        [
            one.query["after_index"]
            for one in scripted.asked
            if "after_index" in one.query
        ],
    )


async def test_history_follow_tells_of_the_gaps_of_each_page_once(scripted, run):
    old, new = {"FirstIndex": 2, "LastIndex": 3}, {"FirstIndex": 6, "LastIndex": 7}

    printed, warnings, afters = await follow(
        scripted,
        run,
        followed(4, 4, Gaps=[old]),
        followed(20, 9, token="8", Gaps=[old]),
        followed(20, 5, Gaps=[old, new]),
        followed(21, 21, Gaps=[old, new]),
    )

    assert printed == [4, 5, 9, 21]
    assert [one.partition("entries ")[2] for one in warnings] == ["2 to 3", "6 to 7"]
    assert afters == ["4", "4", "20", "21"]


async def test_history_follow_begins_anew_in_another_cluster(scripted, run):
    printed, warnings, afters = await follow(
        scripted,
        run,
        followed(50, 50),
        followed(7, cluster="new"),
        followed(7, 7, 6, cluster="new"),
    )

    assert printed == [50, 6, 7]
    assert ["another cluster" in one for one in warnings] == [True]
    assert afters == ["50", "1", "7"]


@pytest.mark.slow
async def test_status_commands_with_at_reproduce_their_earlier_output(api, typed):
    await run_job(api)
    await api.register(OTHER_ID, Name="beta")
    (allocation,) = api.replica.state().allocations
    lines = ["node status", "node status alpha", "job status", "job status web"]
    lines += ["alloc status", f"alloc status {allocation[:8]}", "job allocs web"]
    lines += ["deployment list"]
    index = api.replica.applied_index()
    then = [
        (await typed(line, "-verbose")).out.partition("\nWaits For")[0]
        for line in lines
    ]
    await api.clock.step(7200)
    report(api, "failed")
    await api.ask("DELETE", "/v1/job/web?purge=true")
    await api.put(f"{NODE_PATH}/purge")
    for line, out in zip(lines, then, strict=True):
        ran = await typed(line, "-verbose", "-at", "1h ago")
        assert ran.out.startswith(out), line
        assert ran.err == "As of 2023-11-14T23:13:20Z\n"
    paged = await typed("node status -per-page 1 -at 1h")
    assert f"-at-index {index} " in paged.out
    assert (
        "can go back to 2023-11-14T22:13:20Z" in (await typed("job status -at 3h")).err
    )
    assert cells((await typed("diff -from 1h -kind node,job")).out) == [
        f"From index {index} to {index + 3}: 1 node, 1 job changed",
        "|node alpha (f7476465)|removed",
        "|job web|removed",
    ]
    assert "nothing changed" in (await typed("diff -from 90m -to 1h")).out


async def test_a_read_at_a_past_index_fails_if_the_server_ignores_the_parameter(
    scripted, run
):
    scripted.on("/v1/nodes", Answer([]))
    ran = await run("node status -at-index 0")
    assert (ran.code, ran.out, "cannot read the past" in ran.err) == (1, "", True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "text"),
    [
        (
            "node status -at noonish",
            '-at "noonish" is not a time: give one such as 14:00',
        ),
        ("node status -at 1h -at-index 5", "mutually exclusive"),
        ("job status -at 1h -watch", "does not change"),
        ("history -follow -until 1h", "mutually exclusive"),
        ("history web", "history job web"),
        ("history -since 1h -until 2h", "later than -until"),
        ("history -n -1", "negative"),
        ("diff", "-from"),
    ],
)
def test_invalid_history_and_time_flags_are_refused_before_any_request(line, text):
    ran = run_command(line.split())
    assert (ran.code, text in ran.err) == (1, True), ran.err


@pytest.mark.parametrize(
    "text", ["a7476465-4d", "A7476465-4D6E-40DE-8C7A-00000000BEEF"]
)
async def test_a_purged_node_is_found_by_its_id_in_any_letter_case(api, typed, text):
    node = {
        "External": True,
        "Name": "db1",
        "ID": "A7476465-4d6e-40DE-8C7A-00000000BEEF",
    }
    await api.put("/v1/nodes", {"Node": node})
    await api.put(f"/v1/node/{node['ID']}/purge", {})

    ran = await typed("node history", text)

    assert ran.code == 0, ran.err
    assert "purge" in ran.out


# Restores

RESTORED = "may have changed this record"


async def test_a_records_history_warns_of_a_restore(api, typed):
    await add_node(api)
    saved = snapshot_of(api.replica.state())
    await set_node(api, CLOSE)
    before = await typed("node history alpha")
    restored = await restore(api, saved, X_Nodestate_Reason="undo")

    ran = await typed("node history alpha")

    assert ran.out == before.out
    assert ran.err.splitlines()[0] == (
        "Warning: the restore of a snapshot at 2023-11-14T22:13:20Z"
        f' (#{restored.index} by anonymous "undo") {RESTORED}'
    )
    (listed,) = json.loads((await typed("node history -json alpha")).out)["Restores"]
    assert listed["Index"] == restored.index
    assert RESTORED not in (await typed("history")).err


async def test_a_node_that_a_restore_has_removed_is_found_by_its_name(api, typed):
    empty = snapshot_of(api.replica.state())
    await add_node(api)
    for _ in range(history.RESTORES_MAX + 2):
        await restore(api, empty)

    ran = await typed("node history alpha")

    assert ("node alpha" in ran.out, ran.err.count(RESTORED)) == (True, 5)
    assert "2 earlier restores may have" in ran.err
    assert (await typed("node history -verbose alpha")).err.count(RESTORED) == 7


@pytest.mark.parametrize("line", ["history job web", "alloc history 0af99"])
async def test_history_of_a_restored_record_is_empty_and_mentions_the_restore(
    api, typed, line
):
    other = WorkLog(register_job())
    other.place(placement("0af996ed-0000-4000-8000-000000000001"))
    await restore(api, snapshot_of(other.state))

    ran = await typed(line)

    assert (ran.code, ran.out) == (0, "No changes found\n")
    assert RESTORED in ran.err
    assert "namespace" not in ran.err


async def test_following_a_record_warns_of_each_restore_once(
    scripted, run, monkeypatch
):
    monkeypatch.setattr(history, "LOOKS_APART_S", 0)
    old, new = {"Index": 7}, {"Index": 50}
    pages = [
        Answer({"Restores": one}) for one in ([old], [old], [new, old], [new, old])
    ]
    scripted.on("/v1/history", *pages, Answer("Permission denied", 403))

    ran = await run("history -follow namespace team")

    assert [ran.err.count(f"(#{one})") for one in (7, 50)] == [1, 1]

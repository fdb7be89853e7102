"""Tests the history's HTTP routes, which tell who changed what, when and why."""

import asyncio
from urllib.parse import quote

import pytest

from nodestate.fsm.tables import Change
from nodestate.history import kinds, reading, recorder
from nodestate.history.file import Found
from nodestate.model.text import format_rfc3339
from nodestate.wire.nodes import REASON_CHARACTERS_MAX
from tests.build import node_body
from tests.fsm.acls import delete_policies, delete_tokens, put_policies, uuid
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.everything import ROUTE, fill, requests
from tests.server.api.guarding import IN_TEAM, KINDS
from tests.server.api.histories import CLOSE, OPEN, entries, set_node, write_down
from tests.server.api.working import add_node, report, run_job, still_waits, submit

MANAGER = KINDS["management"]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 4)


def each(found, key):
    return [entry[key] for entry in found]


def fields_of(entry):
    changed = entry["Changes"][0]["Fields"]
    return {one["Name"]: (one["Before"], one["After"]) for one in changed}


def records_of(found):
    return {(one["Kind"], one["ID"]) for entry in found for one in entry["Changes"]}


# What an entry tells


async def test_a_nodes_history_tells_when_why_and_what_changed(api):
    await add_node(api)
    await api.clock.step(60)
    written = await set_node(api, CLOSE, "new disk")
    closed, registered = await entries(api, path=f"{NODE_PATH}/history")
    assert (closed["Operation"], closed["Reason"]) == ("node.eligibility", "new disk")
    assert closed["Index"] == written.index
    assert closed["Time"] == format_rfc3339(api.clock.now_ns())
    assert fields_of(closed) == {"SchedulingEligibility": ("eligible", "ineligible")}
    assert registered["Changes"][0]["Action"] == "created"


async def test_removed_records_keep_their_history(api):
    await run_job(api)
    (allocation,) = api.replica.state().allocations
    report(api, "running")
    await api.ask("DELETE", "/v1/job/web?purge=true")
    await api.put(f"{NODE_PATH}/purge")
    await write_down(api)
    for path in (NODE_PATH, "/v1/job/web"):
        last, *_, first = await entries(api, path=f"{path}/history")
        assert first["Changes"][0]["Action"] == "created"
        assert last["Changes"][0]["Action"] == "removed"
    *_, ran, placed = await entries(api, path=f"/v1/allocation/{allocation}/history")
    assert fields_of(placed) == {"NodeName": (None, "alpha")}
    assert fields_of(ran) == {"ClientStatus": ("pending", "running")}


async def test_a_large_entry_lists_all_its_nodes_and_can_fill_a_page(api, monkeypatch):
    nodes = [node_body(uuid(number), Name=f"n{number}") for number in range(300)]
    await api.put("/v1/nodes", {"Nodes": nodes})
    (entry,) = await entries(api)
    assert entry["Counts"] == {"node": 300}
    assert [one["Name"] for one in entry["Changes"]] == [one["Name"] for one in nodes]
    assert records_of(await entries(api, "name=n29")) == {("node", uuid(29))}
    monkeypatch.setattr(reading, "PAGE_CHANGES_MAX", 30)
    await api.put("/v1/nodes", {"Nodes": nodes[:30]})
    page = await api.get("/v1/history")
    assert (len(page.json["Entries"]), page.headers["x-nomad-nexttoken"]) == (
        1,
        str(entry["Index"]),
    )


async def test_a_tokens_name_outlives_the_token(guarded):
    await guarded.put(f"{NODE_PATH}/eligibility", KINDS["write"], CLOSE)
    guarded.apply(delete_tokens(uuid(5)))
    for by in ("token-5", uuid(5), uuid(5)[:8]):
        (entry,) = await entries(guarded.api, f"by={by}", secret=MANAGER)
        assert (entry["Actor"], entry["ActorName"]) == (uuid(5), "token-5")
    assert await entries(guarded.api, "by=token", secret=MANAGER) == []


# Reasons


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        ("caf%C3%A9 %F0%9F%94%A5", "café 🔥"),
        ("café".encode().decode("latin-1"), "café"),
        ("caf\xe9", "caf\N{REPLACEMENT CHARACTER}"),
        ("disk 90%full, 100%dead", "disk 90%full, 100%dead"),
        ("two%0Alines%1B[2J%00", "two\nlines\x1b[2J\0"),
        (quote("🔥" * REASON_CHARACTERS_MAX), "🔥" * REASON_CHARACTERS_MAX),
    ],
    ids=["escaped", "UTF-8", "no UTF-8", "per cent", "controls", "longest"],
)
async def test_a_reason_is_kept_as_text(api, sent, kept):
    await add_node(api)
    await set_node(api, CLOSE, sent)
    await write_down(api)
    assert (await entries(api))[0]["Reason"] == kept


async def test_a_write_with_too_long_a_reason_changes_nothing(api):
    await add_node(api)
    answer = await set_node(api, CLOSE, "x" * (REASON_CHARACTERS_MAX + 1))
    assert (answer.status, answer.outcome) == (400, "none")
    assert "at most 512" in answer.text
    assert len(await entries(api)) == 1


async def test_a_replayed_write_is_listed_once_with_its_first_reason(api):
    await add_node(api)
    await set_node(api, CLOSE, "first", **{"Idempotency-Key": "k"})
    again = await set_node(api, CLOSE, "second", **{"Idempotency-Key": "k"})
    assert again.headers["idempotency-replayed"] == "true"
    assert each(await entries(api), "Reason") == ["first", ""]


@pytest.mark.slow
async def test_every_write_to_the_log_takes_a_reason(api):
    await fill(api)
    without = set()
    for asked in requests(api):
        route, before = ROUTE[asked.name], api.replica.applied_index()
        if route.operation.takes_key:
            why = {"X-Nodestate-Reason": asked.name}
            await api.ask(route.methods[-1], asked.path({}), asked.body, why)
            told = await entries(api, f"after_index={before}")
            without |= {asked.name for one in told if not one["Reason"]}
    assert without == set()


async def test_a_stored_position_skips_only_the_entries_of_its_own_cluster(api):
    first = (await api.register()).index
    asking = {"X-Nodestate-Index-Cluster": "*"}
    page = await api.ask("GET", "/v1/history", headers=asking)
    later = (await set_node(api, CLOSE)).index

    own = await entries(api, f"after={page.headers['x-nodestate-position']}")
    foreign = await entries(api, f"kind=node&after={first}@other")

    assert (each(own, "Index"), each(foreign, "Index")) == ([later], [later, first])


async def trimmed(api):
    """Make three changes of a node, trim the first two, and return the indexes of all three."""
    indexes = [(await api.register()).index, (await set_node(api, CLOSE)).index]
    await write_down(api)
    await api.replica.history._drop_oldest(1)
    return [*indexes, (await set_node(api, OPEN)).index]


async def test_the_entries_that_were_trimmed_after_a_position_are_a_gap(api):
    first, lost, kept = await trimmed(api)
    api.replica.history.peer_ids = lambda: ["peer"]  # what was trimmed is not copied

    async def told(query):
        page = (await api.get(f"/v1/history?{query}")).json
        return each(page["Entries"], "Index"), [[*one.values()] for one in page["Gaps"]]

    assert await told(f"after_index={first}") == ([kept], [[lost, lost]])
    assert await told(f"after={kept}@other") == ([kept], [[2, lost]])
    assert await told(f"after_index={lost}") == ([kept], [])
    assert await told("after=0") == ([kept], [])
    assert await told(f"kind=job&after_index={first}") == ([], [])  # no job has changed


async def test_a_follower_asks_again_if_its_entries_are_trimmed_during_the_search(
    api, monkeypatch
):
    first = (await api.register()).index
    await set_node(api, CLOSE)
    await write_down(api)
    history = api.replica.history

    async def find_nothing(_):
        await history._drop_oldest(1)
        return Found({}, frozenset())

    monkeypatch.setattr(history.file, "find", find_nothing)

    assert (await api.get(f"{NODE_PATH}/history?after_index={first}")).status == 503


async def test_a_follower_gets_no_later_page_from_a_server_that_is_behind(api):
    last = (await api.register()).index
    path = f"/v1/history?stale&after_index={last}&next_token="

    assert (await api.get(f"{path}{last}")).status == 200
    assert (await api.get(f"{path}{last + 1}")).status == 503


# Searching


async def test_entries_are_picked_by_kind_time_and_text(api):
    await add_node(api)
    times = []
    for body, reason in ((CLOSE, "Straße"), (OPEN, "done")):
        await api.clock.step(60)
        times.append(format_rfc3339(api.clock.now_ns()))
        await set_node(api, body, quote(reason))
    await api.clock.step(60)
    await submit(api)

    async def found(query):
        return [one["Reason"] or one["Operation"] for one in await entries(api, query)]

    assert await found("kind=job") == await found("text=WEB") == ["job.register"]
    assert await found("kind=-node") == ["job.register"]
    assert await found("kind=node,-node") == []
    assert await found("text=strasse") == ["Straße"]
    assert await found(f"since={times[0]}&until={times[1]}") == ["done", "Straße"]
    assert await found(f"kind=node&prefix={NODE_ID[:3]}&until={times[0]}") == [
        "Straße",
        "node.register",
    ]
    assert await found("kind=job&id=web&namespace=other") == []


@pytest.mark.slow
@pytest.mark.parametrize("search_s_max", [1.0, -1.0])
async def test_a_value_is_found_in_the_fields_that_an_entry_changed(
    api, monkeypatch, search_s_max
):
    monkeypatch.setattr(reading, "SEARCH_S_MAX", search_s_max)
    await run_job(api)
    racks = [(await api.register(Meta={"rack": one})).index for one in ("R7", "8", "9")]
    report(api, "failed")
    failed = api.replica.applied_index()

    async def found(value):
        seen, token = [], "0"
        while token:
            answer = await api.get(f"/v1/history?value={value}&next_token={token}")
            assert search_s_max > 0 or len(answer.json["Entries"]) <= 1
            seen += [(one["Index"], one["Counts"]) for one in answer.json["Entries"]]
            token = answer.headers.get("x-nomad-nexttoken")
        return seen

    for _ in ("in memory", "in the file"):
        assert await found("r7") == [(racks[1], {"node": 1}), (racks[0], {"node": 1})]
        assert len(await found("meta.rack")) == 3
        assert await found("failed") == [(failed, {"allocation": 1})]
        await write_down(api)


@pytest.mark.parametrize(
    "query",
    [
        *("kind=nodes", "id=web", "kind=node&id=%ff", "since=14:00", "next_token=x"),
        *(
            "after_index=-1",
            "after=5",
            "after=5@a&after_index=5",
            "per_page=x",
            "namespace=a/b",
        ),
    ],
)
async def test_a_bad_parameter_is_refused(api, query):
    assert (await api.get(f"/v1/history?{query}")).status == 400


@pytest.mark.slow
@pytest.mark.parametrize("search_s_max", [1.0, -1.0])
async def test_history_pages_give_each_entry_once_even_if_a_search_runs_out_of_time(
    api, monkeypatch, search_s_max
):
    monkeypatch.setattr(reading, "SEARCH_S_MAX", search_s_max)
    first = (await api.register()).index
    indexes = [(await set_node(api, one)).index for one in [CLOSE, OPEN] * 6]
    await write_down(api)
    indexes += [(await set_node(api, one)).index for one in [CLOSE, OPEN] * 3]
    seen, sizes, token = [], set(), ""
    while not seen or token:
        query = f"per_page=5&after_index={first + 1}&next_token={token}"
        answer = await api.get(f"/v1/history?{query}")
        seen += each(answer.json["Entries"], "Index")
        sizes.add(len(answer.json["Entries"]))
        token = answer.headers.get("x-nomad-nexttoken", "")
        await submit(api, f"job{len(seen)}")
    assert seen == indexes[:0:-1]
    assert max(sizes) == (5 if search_s_max > 0 else 4)


async def test_a_search_of_one_large_entry_yields_to_the_event_loop(api, monkeypatch):
    monkeypatch.setattr(reading, "STEP_RECORDS", 10)
    nodes = [node_body(uuid(number)) for number in range(30)]
    await api.put("/v1/nodes", {"Nodes": nodes})
    looked_at, pauses = [], []

    async def pause_if_due(_):
        pauses.append(len(looked_at))

    monkeypatch.setattr(reading.Pace, "pause_if_due", pause_if_due)
    wanted = reading.Wanted(tables=["nodes"], count=1, sees=looked_at.append)
    async with reading.reading(api.replica.history, api.replica) as timeline:
        await timeline.page(wanted)
        assert {10, 20} <= {*pauses}
        pauses.clear()
        monkeypatch.setattr(reading, "STEP_RECORDS", 1)
        await timeline.page(reading.Wanted(tables=["nodes"], count=1, name="absent"))
        assert len(pauses) >= len(nodes)


@pytest.mark.parametrize("path", [f"{NODE_PATH}/history?", "/v1/history?kind=node&"])
async def test_a_blocking_history_read_wakes_only_on_new_matching_entries(api, path):
    seen = (await api.register()).index
    waiting = asyncio.create_task(api.get(f"{path}index={seen}&after_index={seen}"))
    await api.until_waiting()
    await submit(api)
    await still_waits(api)
    written = await set_node(api, CLOSE)
    answer = await waiting
    assert each(answer.json["Entries"], "Index") == [answer.index] == [written.index]
    assert "x-nomad-nexttoken" not in answer.headers


async def test_a_server_without_history_says_so(make_api):
    api = await make_api(history_enabled=False)
    for path in (
        "/v1/history",
        "/v1/nodes?at_index=9",
        "/v1/history/diff?from_index=9",
    ):
        answer = await api.get(path)
        assert (answer.status, "history_enabled" in answer.text) == (501, True)


# Two moments


async def test_a_diff_shows_net_changes_and_omits_records_that_came_and_went(api):
    await api.register(OTHER_ID, Name="beta")
    first = (await api.register()).index
    await api.put(f"/v1/node/{OTHER_ID}/purge")
    await api.register(Meta={"rack": "r1"})
    await api.register(Meta={"rack": "r2"})
    await submit(api, "brief")
    await api.ask("DELETE", "/v1/job/brief?purge=true")
    last = (await submit(api)).index
    await write_down(api)
    await api.register(Meta={"rack": "r3"})
    path = f"/v1/history/diff?from_index={first}&kind=node,job"
    diff = (await api.get(f"{path}&to_index={last}")).json
    assert diff["Counts"] == {"node": 2, "job": 1}
    told = [(one["Name"], one["Action"]) for one in diff["Changes"]]
    assert told == [("alpha", "updated"), ("beta", "removed"), ("web", "created")]
    assert fields_of(diff) == {"Meta.rack": (None, "r2")}
    assert fields_of((await api.get(path)).json) == {"Meta.rack": (None, "r3")}
    for query in ("", f"from_index={last}&to_index={first}", "from_index=1"):
        assert (await api.get(f"/v1/history/diff?{query}")).status == 400


async def test_a_diff_limits_its_listed_records_but_counts_all(api, monkeypatch):
    monkeypatch.setattr("nodestate.history.reading.DIFFERING_RECORDS_MAX", 1)
    first = (await submit(api)).index
    await api.register()
    await api.register(OTHER_ID)

    diff = (await api.get(f"/v1/history/diff?from_index={first}&kind=node")).json

    assert (diff["Counts"], len(diff["Changes"])) == ({"node": 2}, 1)


async def test_a_diff_leaves_out_a_record_that_was_changed_back(api):
    first = (await api.register(Name="alpha")).index
    await api.register(Name="beta")
    await api.register(Name="alpha")

    diff = (await api.get(f"/v1/history/diff?from_index={first}&kind=node")).json

    assert diff["Counts"] == {}


# Who sees what


@pytest.fixture
async def varied(guarded):
    """There are also variables, pools, and a change of the members."""
    for path, body in (
        ("var/app/db?namespace=team", {"Items": {"password": "first-value"}}),
        ("var/app/db?namespace=team", {"Items": {"password": "second-value"}}),
        ("var/other?namespace=team", {"Items": {"password": "third-value"}}),
        ("node/pool/gpu", {"Name": "gpu"}),
        ("node/pool/vault", {"Name": "vault"}),
    ):
        answer = await guarded.put(f"/v1/{path}", MANAGER, body)
        assert answer.status == 200, answer.text
    replica = guarded.api.replica
    replica.apply(delete_policies())
    voter = Change("members", "server2", None, {"Voter": True})
    replica.history.record_of_cluster(
        replica.applied_index(), 1, "member.change", [voter]
    )
    return guarded


IN_APP = 'namespace "team" { variables { path "app/*" { capabilities = ["list"] } } }'


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rules", "seen"),
    [
        ('node { policy = "deny" }', set()),
        ('node { policy = "read" }', {"node alpha", "member server2"}),
        ('node_pool "gpu" { policy = "read" }', {"node_pool gpu"}),
        (IN_APP, {"variable app/db"}),
        ('namespace "team" { capabilities = ["list-jobs"] }', {"namespace team"}),
        (
            'namespace "team" { capabilities = ["read-job"] }',
            {"namespace team", "job team-web", "deployment team-web"}
            | {"evaluation team-web", "allocation team-web.grp[0]"},
        ),
    ],
)
async def test_a_reader_sees_and_counts_only_what_it_may_read(varied, rules, seen):
    secret = varied.may(some=rules)
    found = await entries(varied.api, "per_page=200", secret=secret)
    diff = (await varied.get("/v1/history/diff?from_index=9", secret)).json

    def names(parts):
        changes = (one for part in parts for one in part["Changes"])
        return {f"{one['Kind']} {one['Name'] or one['ID']}" for one in changes}

    assert names(found) == seen
    assert names([diff]) == seen - {"member server2"}
    for part in (*found, diff):
        assert sum(part["Counts"].values()) == len(part["Changes"])


def in_team(capability):
    return f'namespace "team" {{ capabilities = ["{capability}"] }}'


def at_path(path, capability):
    rule = f'path "{path}" {{ capabilities = ["{capability}"] }}'
    return f'namespace "team" {{ variables {{ {rule} }} }}'


OF_CLUSTER = {"leader", "members"}
OF_OPERATORS = OF_CLUSTER | {"settings", "restore"}
OF_JOBS = {"jobs", "allocations", "evaluations", "deployments", "services", "erasures"}
SEEN_WITH = {
    'node { policy = "deny" }': set(),
    'node { policy = "read" }': {"nodes", *OF_CLUSTER},
    'node { policy = "write" }': {"nodes", *OF_CLUSTER},
    'operator { policy = "read" }': OF_OPERATORS,
    'operator { policy = "write" }': OF_OPERATORS,
    'agent { policy = "write" }': set(),
    'quota { policy = "write" }': set(),
    'plugin { policy = "read" }': set(),
    'host_volume "*" { policy = "write" }': set(),
    'node_pool "team" { capabilities = ["read"] }': {"node_pools"},
    'node_pool "team" { capabilities = ["write"] }': set(),
    'node_pool "team" { capabilities = ["delete"] }': set(),
    'node_pool "other" { policy = "write" }': set(),
    'namespace "other" { policy = "write" }': set(),
    in_team("read-job"): {"namespaces", *OF_JOBS},
    in_team("list-jobs"): {"namespaces"},
    in_team("submit-job"): {"namespaces"},
    in_team("read-logs"): {"namespaces"},
    in_team("read-job-scaling"): {"namespaces"},
    in_team("deny"): set(),
    at_path("team", "list"): {"variables"},
    at_path("team", "read"): {"variables"},
    at_path("team", "write"): set(),
    at_path("team", "destroy"): set(),
    at_path("other", "list"): set(),
}
"""The tables in which one right shows a record `team`, of the namespace `team`."""


@pytest.mark.slow
async def test_each_acl_right_shows_only_its_own_kinds_of_record_in_the_history(
    guarded, monkeypatch
):
    asked, page = [], reading.Timeline.page

    def noted(timeline, wanted):
        asked.append(wanted)
        return page(timeline, wanted)

    async def seen_by(secret, namespace="*"):
        await entries(guarded.api, f"namespace={namespace}", secret=secret)
        wanted, seen = asked.pop(), set()
        for table, kind in kinds.KINDS.items():
            own = "team" if kind.namespace_of else ""
            if wanted.sees(reading.Subject(table, "team", "team", "", own)):
                assert table in wanted.tables or not kind.word
                seen.add(table)
        assert {*wanted.tables} >= OF_OPERATORS  # the answer's index follows from them
        return seen

    monkeypatch.setattr(reading.Timeline, "page", noted)
    for rules, seen in SEEN_WITH.items():
        secret = guarded.may(some=rules)
        assert await seen_by(secret) == seen, rules
        assert await seen_by(secret, "other") == seen - OF_JOBS - {"variables"}, rules
    assert await seen_by(MANAGER, "team") == kinds.KINDS.keys()


async def test_a_token_sees_no_change_of_its_own_policy_or_of_itself(guarded):
    query = "kind=acl_policy,acl_role,acl_token"
    assert await entries(guarded.api, query, secret=MANAGER)
    assert await entries(guarded.api, query, secret=KINDS["write"]) == []


async def test_a_search_tells_nothing_of_hidden_records(varied):
    secret, hidden = varied.may(team=IN_TEAM), varied.allocation_of("web")

    async def told(path):
        answer = await varied.get(f"/v1/{path}&per_page=1", secret)
        return answer.json, answer.headers.get("x-nomad-nexttoken")

    nothing = await told("history?text=nowhere")
    assert nothing[0]["Entries"] == []
    for query in (
        "text=vault",
        "text=token-4",
        "name=web",
        "text=node.reg",
        "value=voter",
        "kind=node",
    ):
        assert await told(f"history?{query}") == nothing, query
    assert await told("history?kind=job&id=web") == nothing
    assert await told(f"allocation/{hidden}/history?") == nothing
    of_hidden = await varied.get(f"/v1/allocation/{hidden}/history", secret)
    of_none = await varied.get(f"/v1/allocation/{uuid(99)}/history", secret)
    assert of_hidden.index == of_none.index


async def test_only_a_reader_of_a_record_gets_the_records_own_index(guarded):
    state, id_ = guarded.api.replica.state(), guarded.allocation_of("web")
    own_index = state.allocations[id_].modify_index
    path = f"/v1/allocation/{id_}/history"

    assert (await guarded.get(path, KINDS["read"])).index == own_index
    guarded.apply(put_policies(reading=IN_TEAM))
    await guarded.run_job("later", "team")
    hidden = await guarded.get(path, KINDS["read"])
    assert hidden.index == state.table_index("allocations") > own_index


@pytest.mark.parametrize("path", ["/v1/history", "/v1/history/diff?from_index=9"])
async def test_filtered_by_acls_is_true_except_for_a_management_token(guarded, path):
    for secret in ("", KINDS["write"], MANAGER):
        answer = await guarded.get(path, secret)
        assert answer.json["FilteredByACLs"] == (secret != MANAGER)


async def test_a_diff_for_a_caller_without_rights_loads_no_large_table(
    guarded, monkeypatch
):
    undone, undo = [], reading.Timeline._undo

    def noted(timeline, table, *more):
        undone.append(table)
        return undo(timeline, table, *more)

    monkeypatch.setattr(reading.Timeline, "_undo", noted)
    assert (await guarded.get("/v1/history/diff?from_index=9", "")).json[
        "Changes"
    ] == []
    assert undone
    assert not {"nodes", "jobs", "allocations"} & {*undone}


async def test_revoked_rights_give_no_access_to_the_past(guarded):
    secret = guarded.may(team=IN_TEAM)
    then = guarded.api.replica.applied_index()
    paths = ["/v1/history?", "/v1/history/diff?from_index=9&"]
    paths += [
        f"/v1/{one}?namespace=*&at_index={then}&" for one in ("jobs", "allocations")
    ]
    for rules, is_seen in (
        (IN_TEAM, True),
        (IN_TEAM.replace("team", "default"), False),
    ):
        guarded.apply(put_policies(**{"team-21": rules}))
        for path in paths:
            answer = await guarded.get(f"{path}pretty", secret)
            assert (answer.status, "team-web" in answer.text) == (200, is_seen), path
    assert (await guarded.get(f"/v1/nodes?at_index={then}", secret)).status == 403


async def test_the_history_file_gives_the_same_answers_as_memory_and_no_secrets(varied):
    token = {"Name": "ci", "Type": "management"}
    secret = (await varied.put("/v1/acl/token", MANAGER, token)).json["SecretID"]
    paths = ("/v1/history?per_page=200", "/v1/history/diff?from_index=9")
    before = [(await varied.get(path, MANAGER)).text for path in paths]
    await write_down(varied.api)
    assert [(await varied.get(path, MANAGER)).text for path in paths] == before
    for hidden in (secret, *KINDS.values(), "-value", "password", "Ciphertext"):
        is_secret = hidden not in {"", KINDS["accessor"]}
        assert not (is_secret and hidden in "".join(before)), hidden

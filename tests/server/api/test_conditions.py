"""Tests node conditions over HTTP: who may report them, what is refused, and what
reaches the log.
"""

import asyncio
import re
from datetime import timedelta
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from nodestate.agents.links import HttpLink
from nodestate.client import Client
from nodestate.errors import NoLeaderError
from nodestate.model.command import ConditionReport, SetConditions, SuspectNodes
from nodestate.model.node import CONDITIONS_MAX
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.api.endpoints.metrics.gauges import NAMES_MAX
from tests.fsm.acls import delete_tokens, uuid
from tests.fsm.entries import purge
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import (
    KEY,
    OTHER_SECRET,
    READER,
    WRITER,
    lagging,
    put_while,
)
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.streaming import streaming

DISK = f"{NODE_PATH}/condition/disk"
FULL = {"Healthy": False, "Message": "98 % used", "Source": "df"}
SECOND = 10**9
METRICS = "/v1/metrics?format=prometheus"


@pytest.fixture
async def api(api):
    await api.register()
    return api


async def conditions(api, query=""):
    return (await api.get(f"{NODE_PATH}/conditions{query}")).json


def reported(healthy):
    report = ConditionReport("disk", healthy)
    return SetConditions(key=KEY, reports=(report,), at_ns=1)


async def test_the_conditions_key_is_shown_only_for_a_node_with_conditions(api):
    async def shown():
        return [await api.read(), *(await api.get("/v1/nodes")).json]

    never = await shown()
    await api.put(DISK, FULL)
    ill = await shown()
    listed = await conditions(api)
    await api.ask("DELETE", DISK)

    for before, during, after in zip(never, ill, await shown(), strict=True):
        assert before.keys() == after.keys() == during.keys() - {"Conditions"}
        assert during["Conditions"] == listed
    assert listed["disk"].items() >= (FULL | {"Status": "unhealthy"}).items()
    assert await conditions(api) == {}
    (entry,) = (await api.get("/v1/nodes?fields=Conditions")).json
    assert entry == {"ID": NODE_ID, "Conditions": None}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "body", "told"),
    [
        ("disk", {}, "Healthy"),
        ("disk", {"Healthy": "no"}, "Healthy"),
        ("disk", FULL | {"Message": "m" * 513}, "MESSAGE_CHARACTERS_MAX"),
        ("disk", FULL | {"Source": "s" * 65}, "SOURCE_CHARACTERS_MAX"),
        ("disk", FULL | {"TTL": SECOND - 1}, "TTL_NS_MIN"),
        ("disk", FULL | {"TTL": -SECOND}, "TTL_NS_MIN"),
        ("disk", FULL | {"TTL": 30 * 86400 * SECOND + 1}, "TTL_NS_MAX"),
        ("d" * 65, FULL, "invalid condition"),
        ("a%2Fb", FULL, "invalid condition"),
        ("a%20b", FULL, "invalid condition"),
        ("disk%0A", FULL, "invalid condition"),
        ("...", FULL, "invalid condition"),
    ],
)
async def test_an_invalid_condition_report_is_refused_and_changes_nothing(
    api, name, body, told
):
    answer = await api.put(f"{NODE_PATH}/condition/{name}", body)

    assert answer.status == 400
    assert told in answer.text
    assert await conditions(api) == {}


async def test_a_condition_report_at_every_size_and_ttl_limit_is_accepted(api):
    name = "aZ0-_.:" + "n" * 57
    body = {"Healthy": True, "Message": "é" * 512, "Source": "s" * 64}

    for ttl in (SECOND, 30 * 86400 * SECOND):
        await api.put(f"{NODE_PATH}/condition/{name}", body | {"TTL": ttl})
        assert (await conditions(api))[name]["TTL"] == ttl


async def test_a_repeated_or_refused_condition_report_is_not_logged(api):
    for number in range(CONDITIONS_MAX):
        await api.put(f"{NODE_PATH}/condition/c{number}", FULL)
    index = api.replica.applied_index()

    answers = [
        await api.put(f"{NODE_PATH}/condition/c0", FULL),
        await api.ask("DELETE", DISK),
        await api.put(DISK, FULL),
        await api.put(f"/v1/node/{UNKNOWN_ID}/condition/disk", FULL),
    ]

    assert [one.status for one in answers] == [200, 200, 409, 404]
    assert answers[0].json["Index"] == 0
    assert api.replica.applied_index() == index


@pytest.mark.slow
async def test_repeated_reports_renew_a_conditions_ttl_with_few_log_entries(api):
    index = api.replica.applied_index()

    for _ in range(60):
        await api.put(DISK, FULL | {"TTL": 60 * SECOND})
        until = api.replica.state().nodes[KEY].conditions["disk"].until
        assert until.ns >= api.clock.now_ns() + 60 * SECOND
        await api.clock.step(2)

    assert api.replica.applied_index() - index == 4


@pytest.mark.parametrize(
    ("method", "body"), [("PUT", {"Healthy": True}), ("DELETE", None)]
)
async def test_a_lagging_server_does_not_skip_a_condition_write_that_looks_unchanged_locally(
    guarded, method, body
):
    await guarded.ask(method, DISK, WRITER, body)
    lagging(guarded.api.replica, reported(healthy=False))

    answer = await guarded.ask(method, DISK, WRITER, body)

    assert answer.index == guarded.api.replica.applied_index()
    assert not guarded.api.replica.state().nodes[KEY].is_unhealthy


async def test_a_lagging_server_does_not_count_a_cleared_condition_towards_the_limit(
    guarded,
):
    await guarded.put(DISK, WRITER, FULL)
    for number in range(1, CONDITIONS_MAX):
        await guarded.put(f"{DISK}{number}", WRITER, FULL)
    lagging(guarded.api.replica, reported(healthy=None))

    assert (await guarded.put(f"{NODE_PATH}/condition/fan", WRITER, FULL)).status == 200


async def test_a_repeated_report_is_503_without_a_leader_to_confirm_it(api):
    await api.put(DISK, FULL)
    api.replica.read_errors = [NoLeaderError("No cluster leader")] * 1000

    answer = await api.within(30, api.put(DISK, FULL))

    assert (answer.status, answer.outcome) == (503, "none")


async def test_a_repeated_report_with_a_revoked_token_is_refused(guarded):
    await guarded.put(DISK, WRITER, FULL)
    lagging(guarded.api.replica, delete_tokens(uuid(5)))

    assert (await guarded.put(DISK, WRITER, FULL)).status == 403


async def test_the_idempotency_key_of_an_unchanged_report_is_remembered(api):
    await api.put(DISK, FULL)
    await api.ask("PUT", DISK, FULL, {"Idempotency-Key": "k"})
    await api.ask("DELETE", DISK)

    await api.ask("PUT", DISK, FULL, {"Idempotency-Key": "k"})

    assert await conditions(api) == {}


async def test_an_agent_reports_only_about_its_own_node(guarded):
    async with Client(f"http://127.0.0.1:{guarded.api.port}") as client:
        hour = timedelta(hours=1)
        await client.nodes.set_condition(
            NODE_ID, "disk", healthy=False, ttl=hour, secret_id=SECRET
        )
        refusals = [
            await guarded.put(DISK, OTHER_SECRET, {"Healthy": True}),
            await guarded.ask("DELETE", DISK, OTHER_SECRET),
        ]
        kept = guarded.api.replica.state().nodes[KEY].conditions["disk"]
        await client.nodes.clear_condition(NODE_ID, "disk", secret_id=SECRET)

    assert [one.status for one in refusals] == [403, 403]
    assert (kept.healthy, kept.ttl) == (False, 3600 * SECOND)
    assert not guarded.api.replica.state().nodes[KEY].conditions
    assert guarded.api.proposer.keys[-2:] == [None, None]


async def changes_by_secret(guarded, source="df"):
    """Return the statuses of each way in which the node could change `disk`."""
    bodies = ({"Healthy": True}, {"Healthy": False, "TTL": SECOND})
    answers = [await guarded.put(DISK, SECRET, b | {"Source": source}) for b in bodies]
    return {one.status for one in (*answers, await guarded.ask("DELETE", DISK, SECRET))}


@pytest.mark.sweep
@pytest.mark.parametrize("source", ["df", "nodestate-agent"])
@pytest.mark.parametrize("healthy", [False, True])
async def test_a_nodes_secret_cannot_change_a_condition_set_by_a_token(
    guarded, healthy, source
):
    body = {"Healthy": healthy, "Source": source}
    await guarded.put(DISK, SECRET, body)
    await guarded.put(DISK, WRITER, body)  # the same report, by another writer

    assert await changes_by_secret(guarded, source) == {403}

    assert (await guarded.ask("DELETE", DISK, WRITER)).status == 200
    assert await changes_by_secret(guarded, source) == {200}


@pytest.mark.sweep
@pytest.mark.parametrize(
    "report",
    [
        ConditionReport("disk", alerts={"a": "full"}),
        ConditionReport("disk", healthy=False, source="nodestate-servers"),
    ],
)
async def test_a_nodes_secret_cannot_change_a_condition_of_an_alert_or_of_the_servers(
    guarded, report
):
    settings = guarded.api.replica.state().settings
    settings[VERSION] = StateVersion(number=6)
    guarded.apply(SetConditions(key=KEY, reports=(report,), at_ns=1))
    settings[VERSION] = StateVersion(number=LATEST_VERSION)

    assert await changes_by_secret(guarded) == {403}


async def test_a_nodes_secret_cannot_evict_a_resolved_alert_at_the_condition_limit(
    guarded,
):
    reports = [ConditionReport(f"c{n}", healthy=True) for n in range(1, CONDITIONS_MAX)]
    reports += [ConditionReport("alert", alerts={"a": text}) for text in ("full", None)]
    guarded.apply(SetConditions(key=KEY, reports=tuple(reports), at_ns=1))

    assert (await guarded.put(DISK, SECRET, FULL)).status == 409
    assert (await guarded.put(DISK, WRITER, FULL)).status == 200


async def test_no_condition_is_protected_without_acls(api):
    """Else an agent could not end its own faults once ACLs are turned on."""
    await api.put(DISK, FULL)

    assert "Protected" not in (await conditions(api))["disk"]


async def test_an_agent_reads_current_conditions_from_a_lagging_server(guarded):
    node = SimpleNamespace(node_id=NODE_ID, secret_id=SECRET)
    lagging(guarded.api.replica, reported(healthy=False))

    async with Client(f"http://127.0.0.1:{guarded.api.port}") as client:
        assert list(await HttpLink(client).conditions(node)) == ["disk"]


async def test_a_condition_reports_command_carries_the_node_secrets_digest_for_a_recheck(
    guarded,
):
    await put_while(guarded, SECRET, path=DISK, body=FULL)

    secret_sha256 = guarded.api.replica.state().node_secrets[KEY]
    assert guarded.api.proposer.commands[-1].secret_sha256 == secret_sha256


async def test_a_registration_neither_adds_nor_removes_conditions(api):
    forged = {"gpu": {"Name": "gpu", "Healthy": False, "Status": "unhealthy"}}
    await api.put(DISK, FULL)

    await api.register(Conditions=forged, NodeClass="other")
    await api.register(OTHER_ID, Conditions=forged)

    assert list(await conditions(api)) == ["disk"]
    assert "Conditions" not in await api.read(OTHER_ID)


async def test_conditions_can_be_waited_for_read_in_the_past_and_restored(api):
    before = (await api.get(f"{NODE_PATH}/conditions")).index

    woken = await api.read_during(
        f"{NODE_PATH}/conditions?index={before}", lambda: api.put(DISK, FULL)
    )
    past = await conditions(api, f"?at_index={before}")
    snapshot = snapshot_of(api.replica.state())
    await api.ask("DELETE", DISK)
    await restore(api, snapshot)

    assert (list(woken.json), past) == (["disk"], {})
    assert await conditions(api) == woken.json
    assert (await api.get(f"/v1/node/{UNKNOWN_ID}/conditions")).status == 404


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "found"),
    [
        ("Conditions is not empty", [NODE_ID]),
        ("Conditions is empty", [OTHER_ID]),
        ('"disk" in Conditions', [NODE_ID]),
        ('Conditions.disk.Status == "unhealthy"', [NODE_ID]),
        ('Conditions["disk"].Healthy == false', [NODE_ID]),
        ('Conditions.disk.Status != "unhealthy"', [OTHER_ID]),
        ('Holds.0.Owner == "nobody"', []),
        ('Conditions.gpu.Status == "unhealthy"', []),
        ('any Conditions as _, c { c.Status == "unhealthy" }', [NODE_ID]),
    ],
)
async def test_the_list_is_filtered_by_conditions(api, expression, found):
    await api.register(OTHER_ID)
    await api.put(DISK, FULL)

    answer = await api.get(f"/v1/nodes?filter={quote(expression)}")

    assert answer.each("ID") == found


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
async def test_ttl_renewals_are_left_out_of_the_history_but_visible_with_at_index(
    api, is_saved
):
    pasts = {}
    for _ in range(40):
        index = (await api.put(DISK, FULL | {"TTL": 2 * SECOND})).index
        pasts[index] = await api.read()
        await api.clock.step(1.5)
    await api.put(DISK, {"Healthy": True})
    if is_saved:
        writing = asyncio.create_task(api.replica.history.write_behind())
        await api.replica.history.save(api.replica.applied_index())
        writing.cancel()
        assert api.replica.history.spans

    entries = (await api.get(f"{NODE_PATH}/history?per_page=3")).json["Entries"]

    operations = [one["Operation"] for one in entries]
    assert operations == ["node.conditions"] * 2 + ["node.register"]
    assert len(pasts) == 40
    for index, node in pasts.items():
        assert (await api.get(f"{NODE_PATH}?at_index={index}")).json == node


async def test_a_condition_report_is_streamed_as_a_node_condition_event(api):
    index = api.replica.applied_index() + 1
    await api.put(DISK, FULL)

    async with streaming(api, f"topic=Node&index={index}") as stream:
        while not (line := await stream.line()):
            pass

    (event,) = line["Events"]
    assert (event["Type"], event["Key"]) == ("NodeCondition", NODE_ID)
    assert event["Payload"]["Node"]["Conditions"] == await conditions(api)


def series(answer):
    found = re.findall(
        r'^nodestate_node_conditions\{condition="(.*)",status="(.*)"\} (\d+)$',
        answer.text,
        re.MULTILINE,
    )
    return {(name, status): int(count) for name, status, count in found}


@pytest.mark.slow
async def test_the_condition_gauge_limits_its_names_and_keeps_unhealthy_ones(api):
    for number, node_id in enumerate((NODE_ID, OTHER_ID, UNKNOWN_ID)):
        await api.register(node_id)
        path = f"/v1/node/{node_id}/condition"
        for name in range(CONDITIONS_MAX - 1):
            await api.put(f"{path}/c{number}-{name}", {"Healthy": True})
        await api.put(f"{path}/zfs", {"Healthy": number == 0})

    counts = series(await api.get(METRICS))

    assert len(counts) == 3 * (NAMES_MAX + 1)
    assert (counts["zfs", "unhealthy"], counts["zfs", "healthy"]) == (2, 1)
    assert sum(counts.values()) == 3 * CONDITIONS_MAX


async def test_condition_names_in_the_gauge_need_node_read(guarded):
    await guarded.put(DISK, WRITER, FULL)

    assert series(await guarded.get(METRICS, READER))["disk", "unhealthy"] == 1
    assert series(await guarded.get(METRICS, "")) == {}


# The servers' own name and source

UNREACHABLE = f"{NODE_PATH}/condition/unreachable"
WARNING = "x-nodestate-warning"


def suspect(api):
    api.replica.apply(SuspectNodes(at_ns=1, keys=(KEY,), heard=(), seed=bytes(16)))


@pytest.mark.sweep
@pytest.mark.parametrize("caller", [SECRET, WRITER])
@pytest.mark.parametrize("name", ["unreachable", "flapping", "disk"])
@pytest.mark.parametrize("source", ["nodestate-servers", " Nodestate-Servers"])
async def test_a_report_cannot_use_the_servers_name_as_its_source(
    guarded, caller, name, source
):
    body = {"Healthy": False, "Source": source}

    answer = await guarded.put(f"{NODE_PATH}/condition/{name}", caller, body)

    assert (answer.status, "only the servers" in answer.text) == (400, True)
    assert guarded.api.replica.state().nodes[KEY].condition(name) is None


async def test_a_report_named_unreachable_is_stored_with_a_warning(api):
    answer = await api.put(UNREACHABLE, {"Healthy": True, "Source": "ping"})

    assert "the servers replace" in answer.headers[WARNING]
    assert (await conditions(api))["unreachable"]["Source"] == "ping"
    assert WARNING not in (await api.ask("DELETE", UNREACHABLE)).headers


async def test_a_report_is_answered_though_its_node_is_purged_right_after_it(
    api, monkeypatch
):
    propose = api.proposer.propose

    async def propose_and_purge(command, **options):
        outcome = await propose(command, **options)
        api.replica.apply(purge(KEY))
        return outcome

    monkeypatch.setattr(api.proposer, "propose", propose_and_purge)

    answer = await api.put(UNREACHABLE, {"Healthy": True, "Source": "ping"})

    assert answer.status == 200
    assert KEY not in api.replica.state().nodes


@pytest.mark.parametrize(
    ("method", "body"), [("PUT", {"Healthy": True}), ("DELETE", None)]
)
@pytest.mark.parametrize("headers", [None, {"Idempotency-Key": "k"}])
async def test_a_write_to_the_servers_unreachable_condition_is_refused(
    api, method, body, headers
):
    suspect(api)
    before = await conditions(api)

    answer = await api.ask(method, UNREACHABLE, body, headers)

    assert (answer.status, "has no effect" in answer.text) == (409, True)
    assert await conditions(api) == before


async def test_a_first_registration_cannot_set_the_unreachable_condition(api):
    verdict = {"Status": "unhealthy", "Source": "nodestate-servers"}

    await api.register(OTHER_ID, Conditions={"unreachable": verdict})

    assert "Conditions" not in await api.read(OTHER_ID)


async def test_a_nodes_own_unreachable_report_is_accepted_again_after_suspicion(
    guarded,
):
    api, report = guarded.api, {"Healthy": False, "Source": "ping"}
    await guarded.put(UNREACHABLE, SECRET, report)
    suspect(api)

    while_suspected = await guarded.put(UNREACHABLE, SECRET, report)

    assert while_suspected.status == 409
    assert api.replica.state().nodes[KEY].is_unreachable

    api.replica.apply(SuspectNodes(at_ns=2, keys=(), heard=(KEY,), seed=bytes(16)))
    afterwards = await guarded.put(UNREACHABLE, SECRET, report)

    assert afterwards.status == 200
    assert api.replica.state().nodes[KEY].condition("unreachable").source == "ping"

"""Tests Alertmanager's webhook: which node and condition an alert means, and which
alerts are skipped.
"""

import asyncio

import pytest

from nodestate.errors import NoLeaderError
from nodestate.model.command import (
    ConditionReport,
    PurgeNodes,
    SetConditions,
    SuspectNodes,
)
from nodestate.model.conditions import ALERTS_MAX
from nodestate.model.node import CONDITIONS_MAX
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.api.endpoints.alerts import SKIPPED_SHOWN_MAX, WRITES_AT_ONCE_MAX
from tests.fakes import as_old_release
from tests.fsm.acls import delete_tokens, uuid
from tests.fsm.saving import load, pieces_of
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import KEY, READER, WRITER, lagging
from tests.server.api.ruling import act, add_nodes, put_rule

PATH = "/v1/nodes/alertmanager"
HOUR_S = 3600


@pytest.fixture
async def api(api):
    await api.register(Name="web1")
    await api.register(OTHER_ID, Name="web2")
    return api


def firing(summary="full", **labels):
    return {
        "status": "firing",
        "labels": {"alertname": "DiskFull", "instance": "web1", **labels},
        "annotations": {"summary": summary},
        "startsAt": "2026-01-01T00:00:00Z",
        "fingerprint": "0123456789abcdef",
    }


def resolved(**labels):
    return firing(**labels) | {"status": "resolved"}


def notification(*alerts):
    return {"version": "4", "receiver": "ns", "status": "firing", "alerts": alerts}


async def notify(api, *alerts):
    answer = await api.ask("POST", PATH, notification(*alerts))
    assert answer.status == 200, answer.text
    assert "x-nodestate-warning" not in answer.headers
    return answer.json


async def conditions(api, node_id=NODE_ID):
    return (await api.read(node_id)).get("Conditions", {})


async def told(api, node_id=NODE_ID):
    found = await conditions(api, node_id)
    return {name: (one["Status"], one["Message"]) for name, one in found.items()}


@pytest.mark.sweep
@pytest.mark.parametrize(
    "instance", ["web1", "web1:9100", NODE_ID, NODE_ID.upper(), f"{NODE_ID}:9100"]
)
async def test_an_alert_fires_and_resolves(api, instance):
    taken = await notify(api, firing("98 %\n used", instance=instance))
    assert (taken["ChangedCount"], taken["Index"]) == (1, api.replica.applied_index())
    assert await told(api) == {"DiskFull": ("unhealthy", "98 % used")}

    await notify(api, resolved(instance=instance))

    assert await told(api) == {"DiskFull": ("healthy", "")}
    assert (await conditions(api))["DiskFull"]["Source"] == "alertmanager"
    assert await conditions(api, OTHER_ID) == {}


async def test_the_node_label_is_configurable_and_a_node_name_may_end_like_a_port(
    make_api,
):
    api = await make_api(alertmanager_node_label="node")
    await api.register(Name="rack:1")
    await api.register(OTHER_ID, Name="rack")

    await notify(api, firing(instance="rack", node="rack:1"))

    assert (len(await told(api)), await told(api, OTHER_ID)) == (1, {})


async def test_an_alert_finds_an_agents_node_by_its_target_for_prometheus(api):
    await api.register(HTTPAddr="192.0.2.9:4646")
    listed = await api.get("/v1/nodes/prometheus?port=9100&filter=Name==alpha")
    ((target,),) = listed.each("targets")

    await notify(api, firing(instance=target))

    assert len(await told(api)) == 1


async def test_an_alert_finds_a_node_whose_name_is_an_ipv6_address(api):
    await api.register(Name="fd00::1")

    await notify(api, firing(instance="[fd00::1]:9100"))

    assert len(await told(api)) == 1


async def test_condition_names_and_messages_are_sanitized_and_truncated(api):
    await notify(
        api,
        firing("m" * 999, alertname="Disk füll " + "x" * 99),
        firing(nodestate_condition="a") | {"annotations": {"description": "long"}},
        firing(nodestate_condition="b") | {"annotations": None},
    )

    assert await told(api) == {
        "Disk_f_ll_" + "x" * 45 + "_08a1c7ba": ("unhealthy", "m" * 200),
        "a": ("unhealthy", "long"),
        "b": ("unhealthy", "DiskFull"),
    }


async def test_resolving_one_of_two_alerts_keeps_their_condition_unhealthy(api):
    await notify(api, firing("a", device="a"))
    since = (await conditions(api))["DiskFull"]["Since"]
    await api.clock.step(1)
    await notify(api, firing("b", device="b"))
    assert await told(api) == {"DiskFull": ("unhealthy", "a (and 1 more)")}

    await notify(api, resolved(device="a"))
    assert await told(api) == {"DiskFull": ("unhealthy", "b")}
    await notify(api, resolved(device="b"), firing("c", device="c"))

    assert await told(api) == {"DiskFull": ("unhealthy", "c")}
    assert (await conditions(api))["DiskFull"]["Since"] == since


async def test_two_concurrent_notifications_both_add_their_alert_to_the_condition(api):
    api.proposer.gate.clear()
    both = asyncio.gather(*(notify(api, firing(one, device=one)) for one in "ab"))
    await api.until(lambda: api.services.writing_count == 2)
    api.proposer.gate.set()
    await both

    assert await told(api) == {"DiskFull": ("unhealthy", "a (and 1 more)")}


async def test_the_order_of_labels_does_not_matter(api):
    await notify(api, firing(a="1", b="2"))
    await notify(api, resolved(b="2", a="1"))

    assert await told(api) == {"DiskFull": ("healthy", "")}


async def test_a_condition_at_its_alert_limit_takes_new_alerts_as_others_resolve(api):
    disks = [str(number) for number in range(ALERTS_MAX + 1)]
    await notify(api, *(firing(one, device=one) for one in disks[:-1]))
    assert (await notify(api, firing("last", device=disks[-1])))["ChangedCount"] == 0

    ended = (resolved(device=one) for one in disks[:-1])
    await notify(api, firing("last", device=disks[-1]), *ended)

    assert await told(api) == {"DiskFull": ("unhealthy", "last")}


async def test_repeated_alerts_and_resolutions_of_unknown_alerts_write_nothing(api):
    await api.put(f"{NODE_PATH}/condition/Fan", {"Healthy": False})
    await notify(api, firing())
    index = api.replica.applied_index()

    taken = await notify(
        api,
        firing(),
        resolved(device="other"),
        resolved(alertname="Fan"),
        resolved(instance="web2"),
    )

    assert (taken["ChangedCount"], taken["SkippedCount"]) == (0, 0)
    assert api.replica.applied_index() == index


@pytest.mark.parametrize(
    ("alert", "reason"),
    [
        (firing(instance="web9:9100"), "no node has this id or name"),
        (firing(instance="web1:http"), "no node has this id or name"),
        (firing(instance=NODE_ID[:8]), "no node has this id or name"),
        (firing(instance=""), "it has no label instance"),
        (firing(alertname=""), "it has no alertname"),
        (firing() | {"status": "pending"}, "its status is neither firing nor resolved"),
        (None, "its status is neither firing nor resolved"),
    ],
)
async def test_an_unusable_alert_is_skipped_and_the_rest_are_applied(
    api, alert, reason
):
    count = SKIPPED_SHOWN_MAX + 1

    taken = await notify(api, *[alert] * count, firing(instance="web2"))

    assert [one["Reason"] for one in taken["Skipped"]] == [reason] * SKIPPED_SHOWN_MAX
    assert (taken["SkippedCount"], taken["ChangedCount"]) == (count, 1)
    assert (await told(api), len(await told(api, OTHER_ID))) == ({}, 1)
    assert [one["event"] for one in api.logs].count("alerts skipped") == 1
    assert f"alerts_skipped_total {count}\n" in api.metrics.to_prometheus()


async def test_an_ambiguous_node_name_skips_a_firing_alert_but_not_a_resolution(api):
    await notify(api, firing(instance="web2"))
    await api.register(Name="web2")

    taken = await notify(
        api, firing(alertname="Hot", instance="web2"), resolved(instance="web2")
    )

    assert taken["Skipped"] == [
        {
            "Condition": "Hot",
            "Node": "web2",
            "Reason": "2 nodes have this name or address",
        }
    ]
    assert await told(api) == {}
    assert await told(api, OTHER_ID) == {"DiskFull": ("healthy", "")}


async def test_a_shared_name_prefers_the_live_node_over_the_down_node(api):
    await api.register(Name="web1", Status="down")
    await notify(api, firing(alertname="Gone"))
    await api.register(OTHER_ID, Name="web1")

    await notify(api, firing(), resolved(alertname="Gone"))

    assert await told(api) == {"Gone": ("healthy", "")}
    assert await told(api, OTHER_ID) == {"DiskFull": ("unhealthy", "full")}


async def test_a_node_at_its_condition_limit_evicts_only_the_oldest_resolved_alert(api):
    await api.put(f"{NODE_PATH}/condition/own", {"Healthy": True})
    names = [f"A{number}" for number in range(CONDITIONS_MAX + 1)]

    taken = await notify(api, *(firing(alertname=name) for name in names))
    assert ["CONDITIONS_MAX" in one["Reason"] for one in taken["Skipped"]] == [True] * 2
    for name in ("A7", "A3"):
        await api.clock.step(1)
        await notify(api, resolved(alertname=name))
    await api.put(f"{NODE_PATH}/condition/disk", {"Healthy": False})

    assert {"own", "A3", "A7", "disk"} - {*await told(api)} == {"A7"}


async def test_a_node_that_is_purged_meanwhile_is_skipped(api):
    api.proposer.gate.clear()
    asking = asyncio.create_task(notify(api, firing(), firing(instance="web2")))
    await api.until(lambda: api.services.writing_count == 2)
    api.replica.apply(PurgeNodes(keys=(KEY,), at_ns=1, seed=b"s"))
    api.proposer.gate.set()

    taken = await asking

    assert ([one["Node"] for one in taken["Skipped"]], taken["ChangedCount"]) == (
        ["web1"],
        1,
    )


@pytest.mark.parametrize(
    ("failed_count", "answered"),
    [(1, (504, "unknown")), (WRITES_AT_ONCE_MAX, (503, "none"))],
)
async def test_a_failed_write_is_an_error_so_that_alertmanagers_retry_applies_all_alerts(
    api, failed_count, answered
):
    alerts = [
        firing(alertname=f"A{number}", instance=name)
        for number in range(CONDITIONS_MAX)
        for name in ("web1", "web2")
    ]
    api.proposer.errors += [NoLeaderError("No cluster leader")] * failed_count

    answer = await api.ask("POST", PATH, notification(*alerts))
    await notify(api, *alerts)

    assert (answer.status, answer.outcome) == answered
    assert len(await told(api)) == len(await told(api, OTHER_ID)) == CONDITIONS_MAX


@pytest.mark.parametrize(
    "body", [{}, notification(firing()) | {"version": "5"}, notification("alert")]
)
async def test_a_body_that_is_not_a_notification_is_refused(api, body):
    assert (await api.ask("POST", PATH, body)).status == 400
    assert await told(api) == {}


async def test_a_bearer_token_with_node_write_is_needed(guarded):
    async def status(secret):
        body = notification(firing(instance=NODE_ID))
        headers = {"Authorization": f"Bearer {secret}"}
        return (await guarded.api.ask("POST", PATH, body, headers)).status

    statuses = [await status(one) for one in (UNKNOWN_ID, READER, SECRET, WRITER)]

    assert statuses == [403, 403, 403, 200]
    assert guarded.api.replica.state().nodes[KEY].is_unhealthy


async def test_a_lagging_server_applies_a_firing_alert_whose_condition_was_cleared_elsewhere(
    guarded,
):
    body = notification(firing(instance=NODE_ID))
    await guarded.put(PATH, WRITER, body)
    cleared = SetConditions(key=KEY, reports=(ConditionReport("DiskFull"),), at_ns=1)
    lagging(guarded.api.replica, cleared)

    assert (await guarded.put(PATH, WRITER, body)).json["ChangedCount"] == 1


async def test_a_revoked_token_learns_nothing_about_nodes(guarded):
    lagging(guarded.api.replica, delete_tokens(uuid(5)))

    assert (await guarded.put(PATH, WRITER, notification(firing()))).status == 403


async def test_an_alerts_message_is_updated_when_its_condition_is_at_the_alert_limit(
    api,
):
    disks = [f"d{number}" for number in range(2 * ALERTS_MAX)]
    await notify(api, firing("old", device="kept"))

    others = (firing(one, device=one) for one in disks)
    await notify(api, *others, firing("a new text", device="kept"))

    message = f"a new text (and {ALERTS_MAX - 1} more)"
    assert await told(api) == {"DiskFull": ("unhealthy", message)}


async def test_alerts_that_alertmanager_has_cut_off_are_counted(api):
    await api.ask("POST", PATH, notification(firing()) | {"truncatedAlerts": 7})

    assert "alerts_skipped_total 7\n" in api.metrics.to_prometheus()


async def test_each_part_of_a_large_notification_has_the_whole_deadline(api):
    propose, deadlines_s = api.proposer.propose, []

    async def noting(command, *, deadline_s, **more):
        deadlines_s.append(deadline_s)
        return await propose(command, deadline_s=deadline_s, **more)

    api.proposer.propose = noting
    api.proposer.gate.clear()
    alerts = [firing(alertname=f"A{one}") for one in range(WRITES_AT_ONCE_MAX)]
    asking = asyncio.create_task(notify(api, *alerts, firing(instance="web2")))
    await api.until(lambda: api.services.writing_count == WRITES_AT_ONCE_MAX)
    await api.clock.step(2)
    api.proposer.gate.set()
    await asking

    assert deadlines_s == [deadlines_s[0]] * (WRITES_AT_ONCE_MAX + 1)


@pytest.mark.parametrize(
    "names",
    [("磁盘已满", "内存不足"), ("load>5", "load<5"), ("x" * 64 + "a", "x" * 64 + "b")],
)
async def test_alerts_of_different_names_never_share_a_condition(api, names):
    await notify(api, *(firing(one, alertname=one) for one in names))

    assert {message for _, message in (await told(api)).values()} == set(names)


async def test_spaces_in_an_alerts_name_only_become_underscores(api):
    await notify(api, firing(alertname="Disk is full"))

    assert [*await told(api)] == ["Disk_is_full"]


async def test_an_alert_is_resolved_under_the_name_that_an_older_release_gave_it(api):
    await notify(api, firing(alertname="磁盘已满"))
    ((name, stored),) = (await conditions(api)).items()
    reports = ConditionReport(name), ConditionReport("____", alerts=stored["Alerts"])
    api.replica.apply(SetConditions(at_ns=1, key=KEY, reports=reports))

    await notify(api, resolved(alertname="磁盘已满"))

    assert await told(api) == {"____": ("healthy", "")}


# Groups

FULL, ENDED = {"DiskFull": ("unhealthy", "full")}, {"DiskFull": ("healthy", "")}


async def notify_group(api, *alerts, **fields):
    body = notification(*alerts) | {"groupKey": "{}:{a}"} | fields
    answer = await api.ask("POST", PATH, body)
    assert answer.status == 200, answer.text
    return answer.json


async def hold_for_alert(api):
    await add_nodes(api, 3)
    await put_rule(api, Condition="DiskFull")
    await notify_group(api, firing())
    act(api)
    assert (await api.read(NODE_ID))["SchedulingEligibility"] == "ineligible"


async def unheard(api):
    """Return what `doctor` says of alerts that are no longer heard of."""
    listed = (await api.get("/v1/status/doctor")).json["Findings"]
    return [one for one in listed if one["Check"] == "alert-unheard"]


@pytest.mark.parametrize("later", [firing, resolved])
async def test_an_alert_that_a_notification_lacks_opens_no_node_and_doctor_names_it(
    api, later
):
    await hold_for_alert(api)

    await notify_group(api, later(instance="web2"))
    act(api)

    assert await told(api) == FULL
    assert (await api.read(NODE_ID))["SchedulingEligibility"] == "ineligible"
    (finding,) = await unheard(api)
    assert "holds web1 for the alert DiskFull" in finding["Title"]
    assert finding["Command"] == f"nodestate node condition clear {NODE_ID} DiskFull"
    assert load(pieces_of(api.replica.state())).nodes == api.replica.state().nodes
    assert (await notify_group(api, later(instance="web2")))["Index"] == 0


async def test_an_alert_that_was_missing_is_heard_of_again_and_resolved(api):
    await hold_for_alert(api)
    since = (await conditions(api))["DiskFull"]["Since"]
    await notify_group(api, firing(instance="web2"))
    api.clock.pause(60)

    await notify_group(api, firing())
    assert await unheard(api) == []
    assert (await conditions(api))["DiskFull"][
        "Since"
    ] == since  # or a repair would repeat

    await notify_group(api, resolved())
    assert await told(api) == ENDED
    assert {"AlertGroups", "AlertsHeardUntil"}.isdisjoint(
        (await conditions(api))["DiskFull"]
    )


async def test_doctor_names_a_held_node_whose_alert_is_not_repeated_for_a_day(api):
    await hold_for_alert(api)
    api.clock.pause(HOUR_S / 2)
    assert (await notify_group(api, firing()))["Index"] == 0
    api.clock.pause(4 * HOUR_S)
    await notify_group(api, firing())

    api.clock.pause(24.5 * HOUR_S)
    assert await unheard(api) == []
    api.clock.pause(2 * HOUR_S)
    assert len(await unheard(api)) == 1


@pytest.mark.parametrize("name", ["DiskFull", "Other"])
async def test_doctor_names_no_alert_for_a_node_that_is_held_without_one(api, name):
    await hold_for_alert(api)
    reports = ConditionReport("DiskFull"), ConditionReport(name, healthy=False)

    api.replica.apply(SetConditions(at_ns=1, key=KEY, reports=reports))

    assert await unheard(api) == []


@pytest.mark.parametrize("disk", "ab")
async def test_doctor_names_a_node_once_the_last_alert_that_is_sent_ends(api, disk):
    await hold_for_alert(api)
    await notify_group(api, firing(disk="a"), firing(disk="b"), resolved())

    await notify_group(api, firing(disk=disk))
    await notify_group(api, resolved(disk=disk), groupKey="new")

    assert len(await unheard(api)) == 1


async def test_doctor_is_silent_about_a_missing_alert_that_holds_no_node(api):
    await put_rule(api, Condition="DiskFull", For=3600 * 10**9)
    await notify_group(api, firing())

    await notify_group(api, firing(instance="web2"))

    assert await unheard(api) == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    "fields",
    [
        {"groupKey": "{}:{b}"},
        {"groupKey": ""},
        {"receiver": "other"},
        {"externalURL": "http://other-site.example"},
        {"alerts": None},
        {"truncatedAlerts": 1},
    ],
)
async def test_only_a_whole_notification_of_its_own_group_can_lack_an_alert(
    api, fields
):
    await hold_for_alert(api)

    await notify_group(api, firing(instance="web2"), **fields)

    assert await unheard(api) == []


async def test_a_node_is_not_named_while_one_of_its_alerts_is_heard_of(api):
    await hold_for_alert(api)
    await notify_group(api, firing("a", disk="a"), groupKey="new")

    await notify_group(api, firing(instance="web2"))
    assert await unheard(api) == []
    await notify_group(api, firing(instance="web2"), groupKey="new")
    assert len(await unheard(api)) == 1


async def test_an_alert_of_a_renamed_node_lasts_until_it_is_resolved(api):
    await notify_group(api, firing())
    await api.register(Name="renamed")

    await notify_group(api, firing())
    assert await told(api) == FULL
    await notify_group(api, resolved())
    assert await told(api) == ENDED


async def test_an_alert_from_before_the_upgrade_counts_as_heard_of_from_its_start(api):
    api.replica.state().settings[VERSION] = StateVersion(number=12)
    with as_old_release():
        await hold_for_alert(api)
        await notify_group(api, firing(instance="web2"))
    assert await told(api) == FULL
    assert "AlertsHeardUntil" not in (await conditions(api))["DiskFull"]
    api.replica.state().settings[VERSION] = StateVersion(number=LATEST_VERSION)

    assert await unheard(api) == []
    api.clock.pause(26 * HOUR_S)
    assert len(await unheard(api)) == 1


async def test_an_alert_named_unreachable_gets_a_warning_and_cannot_replace_the_servers_condition(
    api,
):
    sent = notification(firing(alertname="unreachable"))
    stored = await api.ask("POST", PATH, sent)
    assert "the servers replace" in stored.headers["x-nodestate-warning"]
    assert stored.json["ChangedCount"] == 1

    api.replica.apply(SuspectNodes(at_ns=1, keys=(KEY,), heard=(), seed=bytes(16)))
    skipped = await api.ask("POST", PATH, sent)

    assert (skipped.json["ChangedCount"], skipped.json["SkippedCount"]) == (0, 1)
    assert api.replica.state().nodes[KEY].is_unreachable

"""Tests the trial of a node rule on past history: that it agrees with a live
rule, and its limits.
"""

from collections import defaultdict
from itertools import count
from random import Random

import pytest

from nodestate.history import recorder
from nodestate.model.command import MissHeartbeats
from nodestate.model.node_id import node_key
from nodestate.model.text import format_rfc3339, parse_rfc3339
from nodestate.server.api.endpoints.node_rules import trial as rule_trial
from tests.build import SECOND_NS, node_body
from tests.fsm.acls import uuid
from tests.fsm.entries import SEED
from tests.server.api.histories import write_down
from tests.server.api.leading import leading_api
from tests.server.api.ruling import add_nodes, put_rule, tell
from tests.server.api.test_node_rules import PATH

MINUTE_NS = 60 * SECOND_NS


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 4)


async def trial_of(api, since_ns=0, **fields):
    query = f"?since={format_rfc3339(since_ns)}" if since_ns else ""
    answer = await api.put(f"{PATH}/test{query}", {"Condition": "disk", **fields})
    assert answer.status == 200, answer.text
    return answer.json


async def stored_trial_of(api, **fields):
    """Return a trial that is the same from memory and from the file, which has patches."""
    trial = await trial_of(api, **fields)
    await write_down(api)
    assert await trial_of(api, **fields) == trial
    return trial


def minutes(spans, start_ns):
    """Return the node's name, and the minutes at which each span began and ended."""

    def minute(text):
        return text and (parse_rfc3339(text) - start_ns) / MINUTE_NS

    return [(o["NodeName"], minute(o["Began"]), minute(o["Ended"])) for o in spans]


async def live_through(api, *stories):
    """Report `(node, healthy)`, or nothing for `None`, a minute apart."""
    start_ns = api.clock.now_ns()
    for told in stories:
        api.clock.pause(60)
        if told:
            tell(api, told[0], healthy=told[1])
    return start_ns


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
async def test_the_trial_agrees_with_what_a_live_rule_did(seed):
    rule = {
        "For": 15 * SECOND_NS,
        "RecoverAfter": 3 * SECOND_NS,
        "Filter": 'NodeClass == "gpu" and SchedulingEligibility == "eligible"',
        "Action": "drain",
        "Budget": {"Percent": 25, "Per": "meta.rack"},
    }
    chance, live = Random(seed), defaultdict(list)
    async with leading_api() as api:
        await add_nodes(api, 10, NodeClass="gpu")
        await add_nodes(api, 1, first=11)
        await put_rule(api, **rule)
        start_ns = api.clock.now_ns()

        def note(change):
            if change.table == "nodes":
                was, now = (bool(o and o.holds) for o in (change.before, change.after))
                if was != now:
                    second = (api.clock.now_ns() - start_ns) // SECOND_NS
                    live[change.before.name].append(second)

        api.replica.state().on_change.append(note)
        for turn in range(40):
            if turn == 20:
                await add_nodes(api, 2, first=12, NodeClass="gpu")
            elif turn == 30:
                await add_nodes(api, 1, first=2, NodeClass="cpu")
            else:
                tell(
                    api, chance.choice([1, 2, 3, 4, 11]), healthy=chance.random() < 0.4
                )
            for _ in range(20):
                await api.clock.step(0.5)
        index = api.replica.applied_index()
        trial = await stored_trial_of(api, **rule)
        assert api.replica.applied_index() == index

    tried = defaultdict(list)
    for one in trial["Closings"]:
        times = filter(None, (one["Began"], one["Ended"]))
        tried[one["NodeName"]] += [
            (parse_rfc3339(t) - start_ns) // SECOND_NS for t in times
        ]
    assert tried == {name: pytest.approx(times, abs=1) for name, times in live.items()}
    assert trial["ClosingCount"] > 3
    assert trial["WaitCount"] > 0
    assert rule_trial.NO_ROOM in trial["Caveats"]


async def test_a_trial_reports_each_closing_and_wait_with_its_times(api):
    await add_nodes(api, 6)
    start_ns = await live_through(
        api, (1, False), (2, False), (3, False), (3, True), (1, True), None, None, None
    )

    trial = await trial_of(
        api, For=90 * SECOND_NS, RecoverAfter=2 * MINUTE_NS, Budget={"Nodes": 1}
    )

    assert minutes(trial["Closings"], start_ns) == [("n1", 2.5, 7), ("n2", 7, None)]
    assert minutes(trial["Waits"], start_ns) == [("n2", 3.5, 7)]
    assert trial["Waits"][0]["Description"] == "the rule's budget of 1 is used up"
    first = trial["Closings"][0]
    assert (first["Message"], first["Description"]) == ("full", "recovered")
    assert (trial["MostClosedCount"], trial["MatchingCount"]) == (1, 6)
    assert trial["Caveats"] == [rule_trial.ASSUMED, rule_trial.ALONE]
    assert api.replica.state().node_rules == {}


async def test_a_trial_applies_the_current_overall_budget(api):
    await add_nodes(api, 6)
    await live_through(api, (1, False), (2, False))
    await api.put("/v1/node-rules/budget", {"Nodes": 1})

    trial = await trial_of(api, Budget={"Nodes": 3})

    assert "over all rules" in trial["Waits"][0]["Description"]


async def test_a_trial_suspends_its_rule_for_good_once_most_nodes_are_unhealthy(api):
    await add_nodes(api, 3)
    start_ns = await live_through(api, (1, False), (2, False), (1, True), None)

    trial = await trial_of(api)

    assert parse_rfc3339(trial["SuspendedAt"]) == start_ns + 2 * MINUTE_NS
    assert trial["SuspendedDescription"] == "2 of 3 nodes were unhealthy"
    assert minutes(trial["Closings"], start_ns) == [("n1", 1, 3)]
    assert minutes(trial["Waits"], start_ns) == [("n2", 2, None)]


async def test_a_trial_leaves_down_nodes_out_of_the_count_that_suspends_its_rule(api):
    await add_nodes(api, 5)
    keys = tuple(node_key(uuid(number)) for number in (3, 4, 5))
    api.replica.apply(MissHeartbeats(at_ns=api.clock.now_ns(), keys=keys, seed=SEED))
    await live_through(api, (1, False), (2, False))

    trial = await stored_trial_of(api)

    assert trial["SuspendedDescription"] == "2 of 2 nodes were unhealthy"


async def test_a_trial_keeps_a_node_closed_after_its_third_closing(api):
    await add_nodes(api, 3)
    await live_through(api, *[(1, False), (1, True)] * 4)

    closings = (await trial_of(api))["Closings"]

    assert [one["Ended"] is None for one in closings] == [False, False, True]
    assert closings[-1]["Description"] == "closed 3 times; release it by hand"


async def test_a_trial_frees_the_budget_of_a_closed_node_that_is_purged(api):
    await add_nodes(api, 5)
    start_ns = await live_through(api, (1, False), (2, False), None)
    await api.put(f"/v1/node/{uuid(1)}/purge")

    trial = await stored_trial_of(api)

    assert minutes(trial["Closings"], start_ns) == [("n1", 1, 3), ("n2", 3, None)]
    assert trial["MatchingCount"] == 4


async def test_a_trials_filter_sees_each_node_as_it_was_at_the_time(api):
    """A change of eligibility is stored as a patch, without the node."""
    await add_nodes(api, 3)
    path, start_ns = f"/v1/node/{uuid(1)}/eligibility", api.clock.now_ns()
    await api.put(path, {"Eligibility": "ineligible"})
    await live_through(api, (1, False), None)
    await api.put(path, {"Eligibility": "eligible"})
    await live_through(api, None)
    await api.put(path, {"Eligibility": "ineligible"})

    trial = await stored_trial_of(api, Filter='SchedulingEligibility == "eligible"')

    assert minutes(trial["Closings"], start_ns) == [("n1", 2, None)]


async def test_a_trial_does_not_reclose_a_node_that_stopped_matching_the_filter_while_held(
    api,
):
    await add_nodes(api, 4)
    start_ns = await live_through(api, (1, False))
    await api.put(f"/v1/node/{uuid(1)}/eligibility", {"Eligibility": "ineligible"})
    await live_through(api, (1, True))

    trial = await trial_of(api, Filter='SchedulingEligibility == "eligible"')

    assert minutes(trial["Closings"], start_ns) == [("n1", 1, 2)]
    assert trial["MatchingCount"] == 3


async def test_no_closing_in_a_trial_ends_before_it_began_if_a_clock_went_back(api):
    await add_nodes(api, 3)
    start_ns = await live_through(api, None, (1, False))
    api.clock.set_back(60)
    tell(api, 1, healthy=True)
    api.clock.pause(120)

    assert minutes((await trial_of(api))["Closings"], start_ns) == [("n1", 2, 2)]


async def test_a_trials_limit_of_changes_does_not_split_a_log_entry(api, monkeypatch):
    monkeypatch.setattr(rule_trial, "CHANGES_MAX", 1)
    start_ns = api.clock.now_ns()
    await add_nodes(api, 1)
    api.clock.pause(60)
    await api.put("/v1/nodes", {"Nodes": [node_body(uuid(2)), node_body(uuid(3))]})

    assert parse_rfc3339((await trial_of(api))["Since"]) == start_ns


async def test_a_trial_starts_at_since_or_warns_of_a_short_history(api):
    await add_nodes(api, 5)
    start_ns = await live_through(api, (1, False), (1, True), (2, False), None, None)

    late = await trial_of(api, start_ns + 4 * MINUTE_NS)
    early = await trial_of(api, start_ns - MINUTE_NS)

    assert minutes(late["Closings"], start_ns) == [("n2", 4, None)]
    assert rule_trial.SHORT_HISTORY not in late["Caveats"]
    assert (early["ClosingCount"], parse_rfc3339(early["Since"])) == (2, start_ns)
    assert rule_trial.SHORT_HISTORY in early["Caveats"]
    ahead = format_rfc3339(start_ns + 60 * MINUTE_NS)
    assert (
        await api.put(f"{PATH}/test?since={ahead}", {"Condition": "a"})
    ).status == 400


async def test_a_trial_has_a_caveat_if_its_condition_was_never_reported(api):
    await add_nodes(api, 3)
    tell(api, 1)

    assert rule_trial.NEVER_SEEN in (await trial_of(api, Condition="dsik"))["Caveats"]


async def test_a_trial_with_too_many_changes_covers_only_the_newest(api, monkeypatch):
    monkeypatch.setattr(rule_trial, "CHANGES_MAX", 2)
    await add_nodes(api, 5)
    start_ns = await live_through(api, (1, False), (1, True), (2, False), (2, True))

    trial = await trial_of(api)

    assert minutes(trial["Closings"], start_ns) == [("n2", 3, 4)]
    assert parse_rfc3339(trial["Since"]) == start_ns + 2 * MINUTE_NS
    assert rule_trial.TOO_MUCH in trial["Caveats"]


async def test_a_long_list_of_closings_is_truncated_but_fully_counted(api, monkeypatch):
    monkeypatch.setattr(rule_trial, "SPANS_MAX", 1)
    await add_nodes(api, 5)
    start_ns = await live_through(api, (1, False), (1, True), (2, False), (2, True))

    trial = await trial_of(api)

    assert minutes(trial["Closings"], start_ns) == [("n1", 1, 2)]
    assert (trial["ClosingCount"], rule_trial.CUT in trial["Caveats"]) == (2, True)


async def test_a_trial_that_runs_out_of_time_says_so(api, monkeypatch):
    await add_nodes(api, 5)
    await live_through(api, (1, False), (1, True), None)
    monkeypatch.setattr(rule_trial, "TRIAL_S_MAX", 0)
    ticks, began_s = count(), api.clock.monotonic_s()
    monkeypatch.setattr(api.clock, "monotonic_s", lambda: began_s + next(ticks) / 1e6)

    trial = await trial_of(api)

    assert {rule_trial.TOO_MUCH, rule_trial.TOO_LONG} <= {*trial["Caveats"]}
    assert parse_rfc3339(trial["Until"]) < api.clock.now_ns()


async def test_without_a_history_there_is_no_trial(make_api):
    api = await make_api(history_enabled=False)

    assert (await api.put(f"{PATH}/test", {"Condition": "disk"})).status == 501


async def test_a_trial_closes_a_down_node_only_if_the_rule_dispatches_a_repair(api):
    await add_nodes(api, 3)
    keys = (node_key(uuid(1)),)
    api.replica.apply(MissHeartbeats(at_ns=api.clock.now_ns(), keys=keys, seed=SEED))
    await live_through(api, (1, False), None)

    repairing = await trial_of(api, Dispatch={"JobID": "repair"})

    assert [one["Description"] for one in repairing["Closings"]] == [""]
    assert (await trial_of(api))["ClosingCount"] == 0

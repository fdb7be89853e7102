"""Tests the `node rule` commands, and what `doctor` says of rules, against the API
in this process.
"""

import asyncio
import json

import pytest

from nodestate.clock import SystemIdSource
from nodestate.model.node_rule import Action, Budget, Relapses, Repair, RuleDrain
from tests.build import NODE_ID, SECOND_NS
from tests.cli.conftest import run_command
from tests.server.api.conftest import running_api
from tests.server.api.guarding import guard
from tests.server.api.leading import leading_api
from tests.server.api.ruling import act, add_nodes, put_rule, tell
from tests.server.api.test_node_rules import EXAMPLE
from tests.server.api.working import add_node, report, submit

HCL = """
node_rule "disk" {
  description     = "a full disk"
  condition       = "disk"
  for             = "1m30s"
  filter          = "NodeClass == \\"gpu\\""
  action          = "drain"
  recover_after   = "5m"
  release_by_hand = true

  drain {
    deadline           = "2h"
    ignore_system_jobs = false
  }
  dispatch { job_id = "mend" }
  budget {
    nodes   = 2
    percent = 20
    per     = "${meta.rack}"
  }
  relapses {
    count  = 2
    within = "2d12h"
  }
}
"""


async def run(api, line, **more):
    words = [*line.removeprefix("nodestate ").split()]
    more["environment"] = {"NODESTATE_ADDR": f"http://127.0.0.1:{api.port}"}
    return await asyncio.to_thread(run_command, words, ids=SystemIdSource(), **more)


async def findings(api, headers=None):
    """Return the findings that are not about servers, by check."""
    found = (await api.get("/v1/status/doctor", headers)).json["Findings"]
    return {
        one["Check"]: one
        for one in found
        if one["Check"].startswith(("rule-", "unhealthy-")) or "rules" in one["Title"]
    }


async def test_a_rule_in_hcl_is_applied_shown_and_deleted(api):
    applied = await run(api, "node rule apply -", typed=HCL)

    assert (applied.code, applied.out) == (0, 'Applied node rule "disk"\n')
    assert "does not exist" in applied.err
    rule, hour_ns = api.replica.state().node_rules["disk"], 3600 * SECOND_NS
    assert (rule.for_, rule.recover_after) == (90 * SECOND_NS, 300 * SECOND_NS)
    assert (rule.action, rule.release_by_hand) == (Action.DRAIN, True)
    assert (rule.drain, rule.dispatch, rule.budget, rule.relapses) == (
        RuleDrain(deadline=2 * hour_ns),
        Repair(job_id="mend"),
        Budget(nodes=2, percent=20, per="Meta.rack"),
        Relapses(count=2, within=60 * hour_ns),
    )
    assert (
        "20 %, at most 2 nodes per Meta.rack" in (await run(api, "node rule list")).out
    )
    assert "mend in default" in (await run(api, "node rule status disk")).out
    assert (await run(api, "node rule apply -check-index 0 -", typed=HCL)).code == 1
    assert (await run(api, "node rule delete disk")).code == 0
    assert (await run(api, "node rule list")).out == "No node rules\n"


async def test_a_rules_name_comes_from_the_flag_then_the_body_then_the_file_name(
    api, tmp_path
):
    (path := tmp_path / "file.rule.json").write_text(json.dumps(EXAMPLE), "utf-8")
    named = json.dumps({**EXAMPLE, "name": "inner"})

    await run(api, f"node rule apply {path}")
    await run(api, "node rule apply -", typed=named)
    await run(api, "node rule apply -name flag -", typed=named)
    nameless = await run(api, "node rule apply -", typed=json.dumps(EXAMPLE))

    assert [*api.replica.state().node_rules] == ["file", "inner", "flag"]
    assert "has no name" in nameless.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "error"),
    [
        ('fliter = "a"', "'fliter' at line 2, column 1 is unknown; the keys are"),
        ('standing = "resumed"', "is unknown"),
        ("for = 60", "is not a duration"),
        ('for = "soon"', "is not a duration"),
        ("budget = 2", "is not a block"),
        ('budget { nodes = "2" }', "is not an integer"),
        ('release_by_hand = "no"', "is not true or false"),
        ("action = 1", "is not a quoted string"),
        ('condition = "b"', "is given twice"),
        ('action = "reboot"', "expected hold or drain"),
    ],
)
async def test_a_wrong_file_says_what_is_wrong(api, line, error):
    typed = f'node_rule "disk" {{ condition = "disk"\n{line}\n}}'

    ran = await run(api, "node rule apply -", typed=typed)

    assert (ran.code, error in ran.err) == (1, True), ran.err
    assert api.replica.state().node_rules == {}


async def test_the_overall_budget_is_shown_set_and_lifted(api):
    await run(api, "node rule budget -nodes 20 -percent 5")
    assert "5 %, at most 20 nodes" in (await run(api, "node rule budget")).out

    await run(api, "node rule budget -nodes 0")
    assert "no limit" in (await run(api, "node rule budget")).out


async def test_rule_test_shows_durations_and_warns_of_a_short_history(api):
    await add_nodes(api, 5)
    tell(api, 1, 2)
    api.clock.pause(90)
    tell(api, 1, healthy=True)
    api.clock.pause(5)

    ran = await run(
        api,
        "node rule test -name disk -since 7d -",
        typed='{"Condition": "disk"}',
        clock=api.clock,
    )

    rows = [line.split()[1:] for line in ran.out.splitlines() if line.startswith("000")]
    assert [(row[0], " ".join(row[2:])) for row in rows] == [
        ("n1", "1m30s full recovered"),
        ("n2", "5s, and still full <none>"),
        ("n2", "1m30s full the rule's budget of 1 is used up"),
    ]
    assert "- The trial begins later than asked" in ran.out


@pytest.mark.slow
async def test_doctor_reports_nodes_beyond_a_rules_budget_and_a_suspended_rule(api):
    await add_nodes(api, 9)
    await put_rule(api)
    tell(api, 1)
    act(api)
    assert await findings(api) == {}

    tell(api, 2, 3)
    (waiting,) = (await findings(api)).values()
    assert "leaves n2, n3 open: the rule's budget of 1" in waiting["Title"]
    assert "waiting" in (await run(api, waiting["Command"])).out

    tell(api, 4, 5)
    act(api)
    (suspended,) = (await findings(api)).values()
    assert "suspended: 5 of 9 nodes" in suspended["Title"]
    assert (await run(api, suspended["Command"])).code == 0
    assert "n2, n3, n4 and 1 more" in (await findings(api))["rule-budget"]["Title"]


async def test_doctor_finds_a_suspended_rule_whose_nodes_are_well_again(api):
    await add_nodes(api, 3)
    await put_rule(api)
    tell(api, 1, 2)
    act(api)
    tell(api, 1, 2, healthy=True)

    assert [*await findings(api)] == ["rule-suspended"]


async def test_doctor_gives_the_command_for_a_node_that_must_be_released_by_hand(api):
    await add_nodes(api, 3)
    await put_rule(api, ReleaseByHand=True)
    tell(api, 1)
    act(api)
    tell(api, 1, healthy=True)

    ran = await run(api, (await findings(api))["rule-person"]["Command"])

    assert (ran.code, await findings(api)) == (0, {})


async def test_doctor_finds_a_node_whose_work_has_no_room():
    async with leading_api() as api:
        await add_node(api)
        await submit(api)
        while not api.replica.state().allocations:
            await api.clock.step(0.25)
        report(api, "running")
        await put_rule(api, Action="drain")
        tell(api, NODE_ID)
        for _ in range(20):
            await api.clock.step(0.25)

        ran = await run(api, (await findings(api))["rule-room"]["Command"])

        assert "web" in ran.out, ran
        assert not any(one.is_draining for one in api.replica.state().nodes.values())


async def test_an_unhealthy_node_without_a_rule_is_a_warning_only_once_rules_exist(api):
    await add_nodes(api, 3, NodeClass="gpu")
    await add_nodes(api, 1, first=4)
    tell(api, 1, 4)
    tell(api, 1, name="fan", healthy=True)
    assert (await findings(api))["unhealthy-nodes"]["Severity"] == "note"

    await put_rule(api, Filter='NodeClass == "gpu"')

    (found,) = (await findings(api)).values()
    assert found["Severity"] == "warning"
    assert found["Title"] == "No rule covers the unhealthy disk of n4"


async def test_doctor_names_unhealthy_nodes_only_to_a_token_that_may_read_nodes():
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)
        nodes = {"X-Nomad-Token": guarded.may(nodes='node { policy = "write" }')}
        agent = {"X-Nomad-Token": guarded.may(agent='agent { policy = "read" }')}
        tell(api, NODE_ID)
        assert [*await findings(api, nodes)] == ["unhealthy-nodes"]
        assert [*await findings(api, agent)] == [*await findings(api)] == ["token"]
        assert (await findings(api, agent))["token"]["Severity"] == "note"

        await api.ask("PUT", "/v1/node-rule/fan", {"Condition": "fan"}, nodes)

        assert [*await findings(api, agent)] == ["token"]
        assert (await findings(api, agent))["token"]["Severity"] == "unknown"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "is_warned", "is_reported"),
    [
        ("riad", True, False),
        ("raid", False, True),
        ("inodes", False, False),
        ("unreachable", False, False),
    ],
)
async def test_a_rule_for_a_condition_that_no_node_reports_says_so(
    api, name, is_warned, is_reported
):
    await add_nodes(api, 2)
    tell(api, 1, name="raid", healthy=True)
    typed = f'node_rule "r" {{ condition = "{name}" }}'

    applied = await run(api, "node rule apply -", typed=typed)
    status = await run(api, "node rule status r")

    text = f'node reports the condition "{name}"'
    assert (applied.code, text in applied.err) == (0, is_warned)
    assert ('did you mean "raid"' in applied.err) == is_warned
    assert (text not in status.out) == is_reported


async def test_a_rule_for_a_declared_check_that_never_failed_gets_no_warning(api):
    await add_nodes(api, 1, Attributes={"nodestate.checks": "gpu,raid"})

    right = await run(api, "node rule apply -name r -", typed='{"Condition": "raid"}')
    status = await run(api, "node rule status r")
    wrong = await run(api, "node rule apply -name r -", typed='{"Condition": "riad"}')

    assert (right.code, right.err) == (0, "")
    assert "No matching node" not in status.out
    assert 'did you mean "raid"' in wrong.err


async def test_a_rule_is_unreported_if_only_nodes_outside_its_filter_report(api):
    await add_nodes(api, 2)
    tell(api, 1)
    await put_rule(api, Filter='Name != "n1"')

    assert (await api.get("/v1/node-rule/disk/status")).json["IsUnreported"]

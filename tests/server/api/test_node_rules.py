"""Tests node rules over HTTP: what is refused, who may do what, and a rule's status."""

import pytest

from nodestate.model.command import SetRuleStanding, UpsertNodeRule
from nodestate.model.holds import is_owner_name
from nodestate.model.node_rule import NodeRule, Repair, Standing
from nodestate.model.outcome import Accepted
from tests.build import SECOND_NS, job_body
from tests.fsm import ruling
from tests.fsm.acls import uuid
from tests.server.api.conftest import NODE_ID
from tests.server.api.guarding import DENIED, KINDS, NODE_WRITER, told
from tests.server.api.histories import entries
from tests.server.api.ruling import act, add_nodes, put_rule, tell

PATH = "/v1/node-rule/disk"
ADMIN = KINDS["management"]
EXAMPLE = {
    "Condition": "disk",
    "For": 60000000000,
    "Filter": 'NodeClass == "gpu"',
    "Action": "drain",
    "Budget": {"Nodes": 2},
    "RecoverAfter": 300000000000,
}
REPAIRING = {"Condition": "disk", "Dispatch": {"JobID": "mend", "Namespace": "team"}}
NODE_READER = 'node { policy = "read" }'


def suspend(api):
    command = SetRuleStanding(at_ns=1, name="disk", standing=Standing.SUSPENDED)
    assert isinstance(api.replica.apply(command), Accepted)


async def test_a_rule_is_stored_with_its_defaults_and_can_be_written_back(api):
    written = await api.put(PATH, EXAMPLE)

    rule = (await api.get(PATH)).json
    assert {key: rule[key] for key in EXAMPLE} == EXAMPLE | {
        "Budget": {"Nodes": 2, "Percent": 0, "Per": ""}
    }
    assert (rule["Name"], rule["ModifyIndex"]) == ("disk", written.index)
    assert (await api.put(PATH, rule | {"Standing": "resumed"})).status == 200
    assert (await api.get("/v1/node-rules")).json == [rule]


@pytest.mark.parametrize("budget", [None, {}, {"Nodes": 0}, {"Per": "Datacenter"}])
async def test_a_rule_without_a_budget_gets_ten_percent(api, budget):
    await put_rule(api, Budget=budget)

    expected = {"Nodes": 0, "Percent": 10, "Per": ""} | (budget or {})
    assert (await api.get(PATH)).json["Budget"] == expected


async def test_a_budgets_per_key_is_stored_in_its_canonical_spelling(api):
    for sent, stored in {
        "${meta.Rack}": "Meta.Rack",
        "meta.rack.row": "Meta.rack.row",
        "${attr.kernel.name}": "Attributes.kernel.name",
        "Attributes.cpu.arch": "Attributes.cpu.arch",
        "${node.datacenter}": "Datacenter",
        "node.class": "NodeClass",
        "NodePool": "NodePool",
    }.items():
        await put_rule(api, Budget={"Nodes": 1, "Per": sent})
        assert (await api.get(PATH)).json["Budget"]["Per"] == stored


WRONG = [
    ({"Name": "other"}, "Name is not"),
    ({"Condition": ""}, "Condition must"),
    ({"Condition": "a b"}, "Condition must"),
    ({"Description": "x" * 257}, "Description has more"),
    ({"Fliter": ""}, '"Fliter", expected Filter'),
    (
        {"Budget": {"Max": 1}},
        'at Budget: found an unknown field "Max", expected Nodes or Percent or Per',
    ),
    ({"Filter": "Class =="}, "invalid Filter"),
    ({"Filter": 'Class == "gpu"'}, "invalid Filter"),
    ({"Filter": 'not LastDrain.Status == "complete"'}, "changes LastDrain"),
    ({"Filter": 'any Events as e { e.Message == "a" }'}, "changes Events"),
    ({"Action": "reboot"}, "at Action: found an unknown value, expected hold or drain"),
    ({"Action": []}, "at Action: found a list"),
    ({"For": 60}, "For must be 0, or from 1 ms"),
    ({"For": "1m"}, "in nanoseconds"),
    ({"RecoverAfter": -SECOND_NS}, "RecoverAfter must"),
    ({"RecoverAfter": 1 << 62}, "RecoverAfter must"),
    ({"Drain": {"Deadline": 3_600_000}}, "Drain.Deadline must be 0, or from 1 s"),
    ({"Relapses": {"Count": 1}}, "Relapses.Count must"),
    ({"Relapses": {"Count": 101}}, "Relapses.Count must"),
    ({"Relapses": {"Within": 0}}, "Relapses.Within must"),
    ({"Relapses": {"Within": -1}}, "Relapses.Within must"),
    ({"Budget": {"Nodes": -1}}, "Budget.Nodes must"),
    ({"Budget": {"Percent": 101}}, "Budget.Percent must"),
    ({"Budget": {"Percent": -1}}, "Budget.Percent must"),
    ({"Budget": {"Per": "rack"}}, "Budget.Per is"),
    ({"Budget": {"Per": "meta."}}, "Budget.Per is"),
    ({"Dispatch": {}}, "Dispatch.JobID must"),
    ({"Dispatch": {"JobID": "a", "Namespace": "*"}}, "invalid namespace"),
]


async def test_a_wrong_rule_is_refused_with_the_reason_and_writes_nothing(api):
    for fields, reason in WRONG:
        answer = await api.put(PATH, {"Condition": "disk", **fields})
        assert (answer.status, reason in answer.text) == (400, True), answer.text
    assert api.proposer.commands == []


async def test_a_rule_name_must_make_a_valid_hold_owner(api):
    await put_rule(api, "n" * 59)

    assert is_owner_name(api.replica.state().node_rules["n" * 59].owner)
    for name in ("n" * 60, "a%20b", "-a", "a%2Fb", "%ff"):
        path = f"/v1/node-rule/{name}"
        assert (await api.put(path, EXAMPLE)).status == 400
        assert (await api.get(path)).status == 404
        assert (await api.ask("DELETE", path)).status == 404


async def test_cas_guards_writing_resuming_and_deleting_a_rule(api):
    index = (await api.put(f"{PATH}?cas=0", EXAMPLE)).index
    assert (await api.put(f"{PATH}?cas=0", EXAMPLE)).status == 409
    suspend(api)

    assert (await api.put(f"{PATH}?cas={index}", EXAMPLE)).status == 409
    assert (await api.put(f"{PATH}/resume?cas={index}")).status == 409
    assert (await api.ask("DELETE", f"{PATH}?cas={index}")).status == 409
    resumed = await api.put(f"{PATH}/resume?cas={(await api.get(PATH)).index}")
    assert (await api.get(PATH)).json["Standing"] == "resumed"
    assert (await api.ask("DELETE", f"{PATH}?cas={resumed.index}")).status == 200
    assert (await api.put(f"{PATH}/resume")).status == 404


async def test_resuming_a_rule_that_changed_after_the_check_is_409(api, monkeypatch):
    await put_rule(api)
    suspend(api)
    propose = api.proposer.propose

    async def overtaken(command, **options):
        api.replica.apply(ruling.put_rule(dispatch=Repair(job_id="mend")))
        return await propose(command, **options)

    monkeypatch.setattr(api.proposer, "propose", overtaken)

    assert (await api.put(f"{PATH}/resume")).status == 409


async def test_a_repeated_resume_does_not_end_a_later_suspension(api):
    await put_rule(api)
    suspend(api)
    first = await api.ask("PUT", f"{PATH}/resume", None, {"Idempotency-Key": "k"})
    suspend(api)

    again = await api.ask("PUT", f"{PATH}/resume", None, {"Idempotency-Key": "k"})

    assert (again.status, again.index) == (200, first.index)
    assert (await api.get(PATH)).json["Standing"] == "suspended"


@pytest.mark.parametrize("path", [PATH, f"{PATH}/status", "/v1/node-rules"])
async def test_a_blocking_read_wakes_when_the_rule_changes(api, path):
    index = (await put_rule(api)).index

    answer = await api.read_during(
        f"{path}?index={index}", lambda: put_rule(api, Description="changed")
    )

    assert "changed" in answer.text
    assert answer.index > index


async def test_the_overall_budget_is_no_limit_until_it_is_set(api):
    path = "/v1/node-rules/budget"
    before = await api.get(path)
    await api.register()
    assert before.json == {"Nodes": 0, "Percent": 0, "Per": ""}
    for wrong in ({"Per": "Datacenter"}, {"Node": 1}, {"Percent": 101}, "null"):
        assert (await api.put(path, wrong)).status == 400

    after = await api.read_during(
        f"{path}?index={before.index}", lambda: api.put(path, {"Nodes": 3})
    )

    assert after.json["Nodes"] == 3


async def test_the_rule_status_has_counts_and_each_unhealthy_nodes_phase(api):
    await add_nodes(api, 7, NodeClass="gpu")
    await add_nodes(api, 1, first=8)
    await put_rule(api, Filter='NodeClass == "gpu"', Budget={"Nodes": 1})
    tell(api, 2, 3, 8)
    act(api)
    index = (await api.get(f"{PATH}/status")).index

    answer = await api.read_during(f"{PATH}/status?index={index}", lambda: tell(api, 1))

    status = answer.json
    counts = [status[f"{word}Count"] for word in ("Matching", "Unhealthy", "Closed")]
    assert counts == [7, 3, 1]
    used_up = "the rule's budget of 1 is used up"
    assert [
        (one["Name"], one["Phase"], one["Description"], one["Message"])
        for one in status["Nodes"]
    ] == [
        ("n1", "waiting", used_up, "full"),
        ("n2", "held", "", "full"),
        ("n3", "waiting", used_up, "full"),
    ]


async def test_a_rules_status_omits_a_node_that_has_recovered_and_is_eligible_again(
    api,
):
    await add_nodes(api, 3)
    await put_rule(api)
    tell(api, 1)
    act(api)
    tell(api, 1, healthy=True)
    act(api)

    status = (await api.get(f"{PATH}/status")).json

    assert (status["ClosedCount"], status["Nodes"]) == (0, [])


@pytest.mark.parametrize(
    ("block", "warning"),
    [
        ("no job", "does not exist"),
        (None, "is not parameterized"),
        ({"MetaOptional": ["message"]}, "neither node_id nor node_name"),
        ({"MetaRequired": ["node_name"]}, None),
        ({"MetaRequired": ["node_id", "ticket"]}, "requires a payload or a meta key"),
        ({"MetaOptional": ["node_id"], "Payload": "required"}, "requires a payload"),
        ({"MetaRequired": ["node_id"]}, None),
    ],
)
async def test_a_dispatch_rule_with_a_missing_or_unsuitable_job_gets_a_warning(
    api, block, warning
):
    if block != "no job":
        job = job_body("mend", Type="batch", ParameterizedJob=block)
        assert (await api.put("/v1/jobs", {"Job": job})).status == 200

    answer = await put_rule(api, Dispatch={"JobID": "mend"})

    found = answer.headers.get("x-nodestate-warning")
    assert found is None if warning is None else warning in found


async def test_writing_or_resuming_a_dispatch_rule_needs_dispatch_job_in_its_namespace(
    guarded,
):
    def dispatcher(namespace):
        rule = f'namespace "{namespace}" {{ capabilities = ["dispatch-job"] }}'
        return guarded.may(nodes=NODE_WRITER, jobs=rule)

    elsewhere, there = dispatcher("default"), dispatcher("team")

    assert told(await guarded.put(PATH, elsewhere, REPAIRING)) == DENIED
    assert (await guarded.put(PATH, there, REPAIRING)).status == 200
    suspend(guarded.api)
    assert told(await guarded.put(f"{PATH}/resume", elsewhere)) == DENIED
    assert (await guarded.put(f"{PATH}/resume", there)).status == 200


async def test_a_dispatch_rule_needs_management_while_job_registration_is_disabled(
    guarded,
):
    writer = guarded.may(
        nodes=NODE_WRITER, jobs='namespace "team" { policy = "write" }'
    )
    path = "/v1/operator/scheduler/configuration"
    await guarded.put(path, ADMIN, {"RejectJobRegistration": True})

    assert "are disabled" in (await guarded.put(PATH, writer, REPAIRING)).text
    assert (await guarded.put(PATH, writer, EXAMPLE)).status == 200
    assert (await guarded.put(PATH, ADMIN, REPAIRING)).status == 200


async def test_nobody_places_a_hold_in_the_name_of_a_rule(api):
    """With an end, it would count as a relapse, and dispatch the rule's job again."""
    await add_nodes(api, 1)
    await put_rule(api)
    path = f"/v1/node/{uuid(1)}/hold"

    assert (await api.put(f"{path}/rule:disk")).status == 409
    for owner in "disk", "rule:other":
        assert (await api.put(f"{path}/{owner}")).status == 200


@pytest.mark.slow
async def test_a_token_with_only_node_read_sees_no_job_name_in_rules(guarded):
    api, reader = guarded.api, guarded.may(nodes=NODE_READER)
    paths = (PATH, f"{PATH}/status", "/v1/node-rules", "/v1/history")

    async def shown(secret):
        answers = [await guarded.get(path, secret) for path in paths]
        assert {one.status for one in answers} == {200}
        return ["mend" in one.text for one in answers]

    async def run_job(**fields):
        job = job_body("mend", Namespace="team", Type="batch", **fields)
        await guarded.put("/v1/jobs?namespace=team", ADMIN, {"Job": job})

    await guarded.put(PATH, ADMIN, REPAIRING)
    await run_job()
    tell(api, NODE_ID)
    act(api)
    assert "cannot dispatch" in (await guarded.get(f"{PATH}/status", reader)).text
    assert (await shown(reader), await shown(ADMIN)) == ([False] * 4, [True] * 4)

    await guarded.ask("DELETE", "/v1/job/mend?namespace=team&purge=true", ADMIN)
    await run_job(ParameterizedJob={})
    act(api)
    (node,) = (await guarded.get(f"{PATH}/status", KINDS["read"])).json["Nodes"]
    assert node["DispatchedJobID"].startswith("mend/dispatch-")
    assert await shown(reader) == [False] * 4
    hidden = (await guarded.get(PATH, reader)).json
    assert (await guarded.put(PATH, ADMIN, hidden)).status == 400

    await guarded.put(PATH, ADMIN, {"Condition": "disk"})
    assert await shown(reader) == [False] * 4


async def test_the_history_has_the_changes_of_rules_and_of_their_budget(api):
    await put_rule(api)
    await put_rule(api, For=SECOND_NS)
    await api.put("/v1/node-rules/budget", {"Nodes": 3})

    budget, changed, _ = await entries(api, "kind=node_rule,rule_budget")

    assert budget["Changes"][0]["Kind"] == "rule_budget"
    (change,) = changed["Changes"]
    assert (change["ID"], [one["Name"] for one in change["Fields"]]) == (
        "disk",
        ["For"],
    )


async def test_doctor_names_a_stored_rule_whose_filter_no_longer_compiles(api):
    await add_nodes(api, 1)
    tell(api, 1)
    rule = NodeRule(name="old", condition="disk", filter=r'Meta.site == "caf\xe9"')
    api.replica.apply(UpsertNodeRule(at_ns=api.clock.now_ns(), rule=rule))

    answer = await api.get("/v1/status/doctor")

    assert answer.status == 200
    titles = {one["Check"]: one["Title"] for one in answer.json["Findings"]}
    assert "rule old" in titles["rule-person"]
    assert "is not UTF-8" in titles["rule-person"]
    assert "unhealthy-nodes" in titles


async def test_doctor_goes_on_to_the_rules_after_one_with_an_invalid_filter(api):
    for name in ("first", "second"):
        rule = NodeRule(name=name, condition="disk", filter=r'Meta.site == "caf\xe9"')
        api.replica.apply(UpsertNodeRule(at_ns=api.clock.now_ns(), rule=rule))

    answer = await api.get("/v1/status/doctor")

    assert "rule first has" in answer.text
    assert "rule second has" in answer.text

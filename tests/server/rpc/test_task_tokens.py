"""Tests a task's token: which agent gets it, what it gives access to, and when it ends."""

import asyncio
import json
from base64 import urlsafe_b64encode

import pytest
from msgspec.structs import replace

from nodestate.acl.permissions import Permissions, Resolver
from nodestate.acl.policies import VARIABLE_READ, VARIABLE_WRITE, parse_policy
from nodestate.acl.tasks import Claims, claims_of, signer_of
from nodestate.formats.secret import Secret
from nodestate.fsm.allocations import evolve_allocation_removed
from nodestate.fsm.state import State
from nodestate.jobspec.defaults import complete_job
from nodestate.model.acl import ACLPolicy, JobACL
from nodestate.model.command import RaiseVersion, RegisterJob, UpsertPolicies
from nodestate.model.event import AllocationRemoved
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.variable import PATH_CHARACTERS_MAX
from nodestate.model.versions import LATEST_VERSION
from tests.build import job_body
from tests.server.api.conftest import OTHER_ID
from tests.server.api.guarding import DENIED, KINDS, NOT_FOUND, OTHER_SECRET, guard
from tests.server.api.test_children import CLOCK, PRINT
from tests.server.api.working import schedule

MANAGER = KINDS["management"]
READS_NODES = 'node { policy = "read" }'
LONG = "x" * (PATH_CHARACTERS_MAX - len("nomad/jobs//grp"))
WITH_SLASH = (
    'namespace "*" { variables { path "/keys/*" { capabilities = ["read"] } } }'
)


async def token_of(agent, allocation_id):
    (sent,) = (await agent.call("Alloc.GetAllocs", AllocIDs=[allocation_id]))["Allocs"]
    (token,) = sent["SignedIdentities"].values()
    return token


@pytest.fixture
async def task(serve):
    """Return a server with ACLs, the agent that runs job `web`, and its task's token."""
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    return guarded, agent, await token_of(agent, guarded.allocation_of("web"))


async def grant(guarded, rules=READS_NODES, **scope):
    body = {"Name": "tasks", "Rules": rules, "JobACL": {"Namespace": "default"} | scope}
    assert (await guarded.put("/v1/acl/policy/tasks", MANAGER, body)).status == 200


async def test_only_its_own_agent_is_sent_a_token(served):
    agent = await served.join()
    id_ = await served.place()
    other = await served.join(OTHER_ID, OTHER_SECRET)

    token = await token_of(agent, id_)

    who = await agent.call("ACL.WhoAmI", AuthToken=token)
    assert who["Identity"]["Claims"] == {
        "AllocationID": id_, "JobID": "web", "Namespace": "default", "TaskName": "app",
    }  # fmt: skip
    assert token not in repr(await other.call("Alloc.GetAlloc", AllocID=id_))
    assert token not in (await served.api.get(f"/v1/allocation/{id_}")).text


async def test_a_changed_or_foreign_token_is_void(task):
    guarded, _, token = task
    state = guarded.api.replica.state()
    allocation = state.allocations[guarded.allocation_of("web")]
    (other_id,) = set(state.allocations) - {allocation.id}
    forged = [
        token[:-1],
        token + "é",
        token + ".x",
        token.replace(allocation.id, other_id),
        "task1.",
        f"task1.{allocation.id}._w.x",
        token.replace("task2", "task1"),
    ]

    assert claims_of(state, token) is not None
    assert [claims_of(state, one) for one in forged] == [None] * len(forged)


def jwt(allocation_id, task="app", signature="signed"):
    claims = {"nomad_allocation_id": allocation_id, "nomad_task": task}
    payload = urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=")
    return f"eyJhbGciOiJFZERTQSJ9.{payload}.{signature}"


async def test_a_task_from_nomad_keeps_its_token_and_no_other_jwt_counts(task):
    guarded, agent, _ = task
    state, id_ = guarded.api.replica.state(), guarded.allocation_of("web")
    (other_id,) = set(state.allocations) - {id_}
    state.put_at(State.nomad_task_tokens, id_, {"app": Secret(jwt(id_))})
    await grant(guarded, JobID="web")
    nested = urlsafe_b64encode(b'{"a":' + b"[" * 9000).decode()
    forged = [
        *(jwt(id_, signature=one) for one in ("", "other", "é", "signed.x")),
        *(jwt(id_, "other"), jwt(other_id), jwt("gone"), jwt(1)),
        *("eyJ", "eyJ..", "eyJ._w.x", "eyJ.A.x", f"eyJ.{nested}.x"),
    ]

    assert await token_of(agent, id_) == jwt(id_)
    assert (await guarded.get("/v1/nodes", jwt(id_))).status == 200
    assert [claims_of(state, one) for one in forged] == [None] * len(forged)
    assert jwt(id_) not in repr(await agent.call("Alloc.GetAlloc", AllocID=id_))

    await agent.call("Node.UpdateAlloc", Alloc=[{"ID": id_, "ClientStatus": "failed"}])
    assert claims_of(state, jwt(id_)) is None

    evolve_allocation_removed(state, AllocationRemoved(state.allocations[id_]))
    assert state.nomad_task_tokens == {}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("scope", "fits"),
    [
        ({"JobID": "*"}, True),
        ({"JobID": "*", "Group": "other"}, False),
        ({"JobID": "*", "Namespace": "team"}, False),
        ({"JobID": "w*"}, False),
        ({"JobID": "web"}, True),
        ({"JobID": "web", "Group": "grp", "Task": "app"}, True),
        ({"JobID": "web", "Group": "grp", "Task": "other"}, False),
        ({"JobID": "web", "Group": "other"}, False),
        ({"JobID": "we"}, False),
        ({"JobID": "web", "Namespace": "team"}, False),
    ],
)
async def test_a_task_has_the_policies_that_fit_it(task, scope, fits):
    guarded, agent, token = task
    assert (await guarded.get("/v1/nodes", token)).status == DENIED[0]

    await grant(guarded, **scope)

    assert (await guarded.get("/v1/nodes", token)).status == (200 if fits else 403)
    found = await agent.call("ACL.GetClaimPolicies", AuthToken=token)
    assert list(found["Policies"]) == (["tasks"] if fits else [])
    shown = (await guarded.get("/v1/acl/policy/tasks", MANAGER)).json["JobACL"]
    assert scope.items() <= shown.items()


def store(guarded, rules=READS_NODES, **fields):
    """Write the policy as a release did that accepted it."""
    policy = ACLPolicy(name="tasks", rules=rules, **fields)
    guarded.apply(UpsertPolicies(at_ns=1, policies=(policy,)))


async def test_a_path_with_a_leading_slash_is_refused_and_a_stored_one_is_named(task):
    guarded, _, _ = task
    path, body = "/v1/acl/policy/tasks", {"Name": "tasks", "Rules": WITH_SLASH}
    store(guarded, WITH_SLASH)

    refused = await guarded.put(path, MANAGER, body)
    read = await guarded.get(path, MANAGER)

    assert (refused.status, "begins with '/'" in refused.text) == (400, True)
    assert "begins with '/'" in read.headers["x-nodestate-warning"]


async def test_a_job_acl_without_a_job_is_refused_unless_it_is_stored(task):
    guarded, _, token = task
    rules, scope = READS_NODES, {"Namespace": "default"}
    path, body = "/v1/acl/policy/tasks", {"Name": "tasks", "Rules": rules}

    refused = await guarded.put(path, MANAGER, body | {"JobACL": scope})
    assert (refused.status, '"*"' in refused.text) == (400, True)
    assert (await guarded.get(path, MANAGER)).status == 404

    store(guarded, rules, job_acl=JobACL(namespace="default"))
    for answer in (
        await guarded.put(path, MANAGER, body | {"JobACL": scope, "Description": "d"}),
        await guarded.get(path, MANAGER),
        await guarded.get("/v1/acl/policies", MANAGER),
    ):
        assert answer.status == 200
        assert 'policy "tasks"' in answer.headers["x-nodestate-warning"]
    assert (await guarded.get("/v1/nodes", token)).status == 200
    widened = await guarded.put(path, MANAGER, body | {"JobACL": {"Namespace": "team"}})
    assert widened.status == 400


async def test_a_stored_wildcard_job_acl_matches_no_task_until_it_is_written_again(
    task,
):
    guarded, _, token = task
    store(guarded, job_acl=JobACL(namespace="default", job_id="*"))

    for path in ("/v1/acl/policies", "/v1/acl/policy/tasks"):
        answer = await guarded.get(path, MANAGER)
        assert "apply it again" in answer.headers["x-nodestate-warning"]
    assert (await guarded.get("/v1/nodes", token)).status == 403

    assert (await guarded.put(path, MANAGER, answer.json)).status == 200
    assert (await guarded.get("/v1/nodes", token)).status == 200
    again = await guarded.get(path, MANAGER)
    assert again.json["IsForAllJobs"]
    assert "x-nodestate-warning" not in again.headers


async def test_a_wildcard_job_acl_that_was_stored_before_state_version_6_stays_literal(
    task,
):
    guarded, _, _ = task
    claims = await claims_in(guarded, "web")
    guarded.api.replica.state().settings[VERSION] = StateVersion(number=5)
    scope = JobACL(namespace="default", job_id="*")
    stored = ACLPolicy(name="tasks", rules=READS_NODES, job_acl=scope)
    guarded.apply(UpsertPolicies(at_ns=1, policies=(stored,)))

    guarded.apply(RaiseVersion(at_ns=1, version=LATEST_VERSION))

    policy = guarded.api.replica.state().acl_policies["tasks"]
    assert not claims.fits(policy)


async def submit(guarded, id_, **fields):
    answer = await guarded.put("/v1/jobs", MANAGER, {"Job": job_body(id_, **fields)})
    assert answer.status == 200, answer.text
    return answer


async def claims_in(guarded, id_):
    """Place a job, and return who its task is."""
    schedule(guarded.api)
    state = guarded.api.replica.state()
    signer = signer_of(state, state.allocations[guarded.allocation_of(id_)])
    return claims_of(state, signer.token("app"))


@pytest.mark.sweep
@pytest.mark.parametrize("id_", ["web/dispatch-1", "web/periodic-1", "web-manual"])
async def test_a_submitted_jobs_parent_id_is_dropped(task, id_):
    guarded, _, _ = task

    await submit(guarded, id_, ParentID="web", Dispatched=True, Type="batch")

    job = guarded.api.replica.state().jobs["default", id_]
    assert (job.parent_id, job.dispatched) == ("", False)
    assert (await claims_in(guarded, id_)).job_id == id_


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("id_", "kind"),
    [
        ("web/dispatch-1", "batch"),
        ("web/periodic-1", "batch"),
        ("clock/periodic-1", "service"),
        ("clock/periodic-x", "batch"),
        ("clock/dispatch-1", "batch"),
    ],
)
async def test_a_stored_forged_parent_id_does_not_give_the_parents_identity(
    task, id_, kind
):
    guarded, _, _ = task
    await submit(guarded, "clock", **CLOCK)
    job = complete_job(job_body(id_, Type=kind))
    job = replace(job, parent_id=id_.partition("/")[0])

    guarded.apply(RegisterJob(job=job, at_ns=1, seed=b"false"))

    assert (await claims_in(guarded, id_)).job_id == id_


@pytest.mark.sweep
@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize(
    ("fields", "actions"),
    [
        (CLOCK, ["periodic/force"]),
        (PRINT, ["dispatch"]),
        (CLOCK | PRINT, ["dispatch", "periodic/force"]),
    ],
)
async def test_a_child_jobs_task_has_the_claims_of_the_submitted_job(
    task, fields, actions, is_purged
):
    guarded, _, _ = task
    await submit(guarded, "a/dispatch-b", **fields)
    ids, jobs = ["a/dispatch-b"], guarded.api.replica.state().jobs
    for action in actions:
        await guarded.put(f"/v1/job/{ids[-1]}/{action}", MANAGER, {})
        ids += [one.id for one in jobs.values() if one.parent_id == ids[-1]]
    for id_ in ids[:-1] if is_purged else ():
        await guarded.ask("DELETE", f"/v1/job/{id_}?purge=true", MANAGER)

    assert (await claims_in(guarded, ids[-1])).job_id == "a/dispatch-b"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("first", "second", "path"),
    [
        ("db", "db/grp", "nomad/jobs/db/grp"),
        ("db", "db/grp/app", "nomad/jobs/db/grp/app"),
        ("db/grp", "db", "nomad/jobs/db/grp"),
        pytest.param(LONG, f"{LONG}/grp", f"nomad/jobs/{LONG}/grp", id="longest"),
    ],
)
async def test_a_variable_path_shared_by_two_jobs_belongs_to_the_older_job(
    task, first, second, path
):
    guarded, _, _ = task
    await submit(guarded, first)

    for id_ in second, first, second:
        warning = (await submit(guarded, id_)).json["Warnings"]
        assert path in warning
        assert f'older job "{first}": those of "{second}"' in warning

    for id_, is_readable in (first, True), (second, False):
        may = Permissions(task=await claims_in(guarded, id_))
        assert may.allows_variable("default", path, VARIABLE_READ) is is_readable
        assert may.allows_variable("default", "nomad/jobs", VARIABLE_READ)


async def test_a_job_whose_id_extends_an_older_jobs_keeps_its_unshared_variable_path(
    task,
):
    guarded, _, _ = task

    assert "nomad/jobs" not in (await submit(guarded, "web/other")).json["Warnings"]

    may = Permissions(task=await claims_in(guarded, "web/other"))
    assert may.allows_variable("default", "nomad/jobs/web/other", VARIABLE_READ)


async def test_the_cache_of_task_permissions_is_bounded(task, monkeypatch):
    monkeypatch.setattr("nodestate.acl.permissions.TOKENS_KEPT_MAX", 1)
    guarded, _, _ = task
    state, resolver = guarded.api.replica.state(), Resolver()

    for id_ in "a", "b":
        await submit(guarded, id_)
        schedule(guarded.api)
        signer = signer_of(state, state.allocations[guarded.allocation_of(id_)])
        resolver._resolve_task(state, signer.token("app"))

    assert [one.job_id for one in resolver._tasks] == ["b"]


async def test_a_token_ends_with_its_allocation_even_in_a_blocking_query(task):
    guarded, agent, token = task
    await grant(guarded, JobID="web")
    index = (await guarded.get("/v1/nodes", token)).index
    waiting = asyncio.create_task(guarded.get(f"/v1/nodes?index={index}", token))
    await guarded.api.until_waiting()

    report = {"ID": guarded.allocation_of("web"), "ClientStatus": "failed"}
    await agent.call("Node.UpdateAlloc", Alloc=[report])

    answer = await waiting
    assert (answer.status, answer.text) == NOT_FOUND
    who = await agent.call("ACL.WhoAmI", AuthToken=token)
    assert who == {"Identity": {"ACLToken": None}}


async def test_a_task_writes_under_the_name_of_its_allocation(task):
    guarded, _, token = task
    await grant(guarded, 'namespace "default" { policy = "write" }', JobID="web")

    assert (await guarded.put("/v1/job/web/evaluate", token)).status == 200

    command = guarded.api.proposer.commands[-1]
    assert command.asked_by == f"task:{guarded.allocation_of('web')}"
    assert command.permit.token_index


@pytest.mark.parametrize(
    ("job_id", "rule", "path", "is_readable"),
    [
        ("web", "", "nomad/jobs", True),
        ("web", "", "nomad/jobs/web/g/t", True),
        ("web", "", "nomad/jobs/web/g/t/more", False),
        ("web", "", "nomad/jobs/web/other", False),
        ("*", "", "nomad/jobs/web", False),
        ("web", "nomad/jobs/web", "nomad/jobs/web", False),
        ("web", "nomad/*", "nomad/jobs/web", True),
    ],
)
def test_a_task_reads_its_own_variables(job_id, rule, path, is_readable):
    denial = f'path "{rule or "x"}" {{ capabilities = ["deny"] }}'
    policy = parse_policy(f'namespace "default" {{ variables {{ {denial} }} }}')

    may = Permissions([policy], task=Claims("default", job_id, "g", "t", "id"))

    assert may.allows_variable("default", path, VARIABLE_READ) is is_readable
    assert not may.allows_variable("default", path, VARIABLE_WRITE)
    assert not may.allows_variable("team", path, VARIABLE_READ)
    assert may.allows_services("team")

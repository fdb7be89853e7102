"""Tests that each command has a permanent tag in the log, and that old entries stay readable."""

from typing import get_args

import msgspec
import pytest

from nodestate.formats.secret import Secret
from nodestate.model import command as c
from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken, OneTimeToken
from nodestate.model.allocation import AllocatedResources, ReportedAllocation
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.evaluation import (
    Annotation,
    Evaluation,
    InPlaceUpdate,
    Placement,
    Plan,
    Stop,
)
from nodestate.model.job import Job, JobKey, JobVersionKey
from nodestate.model.join_token import JoinToken
from nodestate.model.namespace import Namespace
from nodestate.model.node import Node, NodeEvent, NodeKey, NodePool, NodeStatus
from nodestate.model.node_rule import Budget, NodeRule, Standing, Step
from nodestate.model.outcome import Origin
from nodestate.model.settings import AutopilotSettings
from nodestate.model.text import Timestamp
from nodestate.model.variable import Variable
from nodestate.model.versions import LATEST_VERSION
from nodestate.raft.entries import Envelope
from nodestate.replication.subjects import Names
from tests.build import new_state
from tests.fsm.pooling import CURSOR
from tests.rows import assert_rows

DECODER = msgpack_decoder(c.Command)
KEY = NodeKey("1" * 32)
JOB = JobKey(("default", "j"))
COMMANDS = {
    "node.register": c.RegisterNodes(
        at_ns=1, registrations=(c.Registration(KEY, Node(id="n"), b"d"),), seed=b"s"
    ),
    "node.status": c.UpdateNodeStatus(
        at_ns=1, key=KEY, status=NodeStatus.READY, secret_sha256=b"d", seed=b"s"
    ),
    "node.miss_heartbeat": c.MissHeartbeats(at_ns=1, keys=(KEY,), seed=b"s"),
    "node.events": c.EmitNodeEvents(
        at_ns=1, key=KEY, secret_sha256=b"d", events=(NodeEvent(message="m"),)
    ),
    "node.admit": c.AdmitAgents(at_ns=1, secrets_sha256={KEY: b"d"}, task_key=b"k"),
    "node.foreign_index": c.SetForeignIndex(
        at_ns=1, key=KEY, secret_sha256=b"d", foreign_index=7, seed=b"s"
    ),
    "node.drain": c.SetDrain(at_ns=1, key=KEY, strategy=None, seed=b"s"),
    "node.drain_complete": c.CompleteDrains(
        at_ns=1, drains=(c.CompletedDrain(KEY, 5),)
    ),
    "node.eligibility": c.SetEligibility(
        at_ns=1, key=KEY, eligibility="eligible", seed=b"s"
    ),
    "node.evaluate": c.EvaluateNode(at_ns=1, key=KEY, seed=b"s"),
    "node.hold": c.SetHold(at_ns=1, key=KEY, owner="oncall", until_ns=2, seed=b"s"),
    "node.release_hold": c.ReleaseHold(at_ns=1, key=KEY, owner="oncall", seed=b"s"),
    "node.end_holds": c.EndHolds(at_ns=1, keys=(KEY,), seed=b"s"),
    "status.explain": c.ExplainStatus(at_ns=1, job_key=JOB, reasons={"drainer": "x"}),
    "node.purge": c.PurgeNodes(at_ns=1, keys=(KEY,), seed=b"s"),
    "restore.begin": c.BeginRestore(at_ns=1, restore_id="r", byte_count=7, sha256=b"d"),
    "restore.piece": c.AddRestorePiece(at_ns=1, restore_id="r", number=0, piece=b"p"),
    "restore.finish": c.FinishRestore(at_ns=1, restore_id="r"),
    "restore.abandon": c.AbandonRestore(at_ns=1, restore_id="r"),
    "job.register": c.RegisterJob(
        at_ns=1, job=Job(id="j"), seed=b"s", enforced_index=7
    ),
    "job.deregister": c.DeregisterJob(at_ns=1, key=JOB, seed=b"s", is_purge=True),
    "job.evaluate": c.EvaluateJob(at_ns=1, key=JOB, seed=b"s", force_reschedule=True),
    "allocation.report": c.ReportAllocations(
        at_ns=1,
        reports=(
            c.AgentReport(
                KEY, b"d", (ReportedAllocation(id="a", client_status="running"),)
            ),
        ),
        seed=b"s",
    ),
    "allocation.mark": c.MarkAllocations(at_ns=1, ids=("a",), seed=b"s", is_paced=True),
    "allocation.start": c.StartAllocation(at_ns=1, id="a"),
    "plan.apply": c.ApplyPlan(
        at_ns=1,
        plan=Plan(
            eval_id="e",
            eval_modify_index=7,
            job_key=JOB,
            version=JobVersionKey("default", "j", 5, 1),
            placements=(
                Placement(
                    id="a",
                    name="j.g[0]",
                    task_group="g",
                    node_key=KEY,
                    resources=AllocatedResources(),
                ),
            ),
            stops=(Stop(id="b", node_key=KEY, description="d", only_with="a"),),
            updates=(
                InPlaceUpdate(id="c", node_key=KEY, resources=AllocatedResources()),
            ),
            annotations=(Annotation(id="d", node_key=KEY, followup_eval_id="f"),),
        ),
        evaluations=(Evaluation(id="f", wait_until=Timestamp(5)),),
    ),
    "evaluation.update": c.UpdateEvaluations(
        at_ns=1, changes=(c.EvaluationChange(Evaluation(id="e"), 7),), is_atomic=True
    ),
    "garbage.collect": c.CollectGarbage(
        at_ns=1,
        jobs=(c.SeenJob(JOB, 7),),
        allocation_ids=("a",),
        evaluation_ids=("e",),
        nodes=(c.SeenNode(KEY, 8),),
    ),
    "acl.policy.upsert": c.UpsertPolicies(at_ns=1, policies=(ACLPolicy(name="p"),)),
    "acl.policy.delete": c.DeletePolicies(at_ns=1, names=("p",)),
    "acl.token.upsert": c.UpsertTokens(
        at_ns=1,
        tokens=(
            c.TokenWrite(ACLToken(accessor_id="a"), Secret("s")),
            c.TokenWrite(ACLToken(accessor_id="b", policies=("p",))),
        ),
    ),
    "acl.token.delete": c.DeleteTokens(at_ns=1, accessor_ids=("a",)),
    "acl.bootstrap": c.BootstrapACL(
        at_ns=1, accessor_id="a", secret=Secret("s"), reset_index=7
    ),
    "acl.bootstrap_digest": c.BootstrapByDigest(
        at_ns=1, accessor_id="a", secret_sha256=b"d"
    ),
    "acl.role.upsert": c.UpsertRoles(
        at_ns=1, roles=(c.RoleWrite(ACLRole(id="r"), is_new=True),)
    ),
    "acl.role.delete": c.DeleteRoles(at_ns=1, ids=("r",)),
    "acl.one_time.create": c.CreateOneTimeToken(
        at_ns=1, token=OneTimeToken(secret_sha256=b"s")
    ),
    "acl.one_time.use": c.UseOneTimeToken(at_ns=1, secret_sha256=b"s"),
    "acl.token.expire": c.ExpireTokens(at_ns=1, accessor_ids=("a",)),
    "node_pool.upsert": c.UpsertNodePools(at_ns=1, pools=(NodePool(name="p"),)),
    "node_pool.delete": c.DeleteNodePools(at_ns=1, names=("p",)),
    "job.scale": c.ScaleJob(
        at_ns=1, key=JOB, group="g", count=0, meta={"a": 1}, seed=b""
    ),
    "job.revert": c.RevertJob(at_ns=1, key=JOB, version=1, prior_version=0, seed=b""),
    "job.launch": c.LaunchJobs(at_ns=1, launches=(c.Launch(CURSOR, 2),), seed=b""),
    "job.force_launch": c.ForceLaunch(at_ns=1, key=JOB, seed=b""),
    "job.dispatch": c.DispatchJob(
        at_ns=1, key=JOB, child_id="c", payload=b"\xff", meta={"a": "b"}, seed=b""
    ),
    "job.stable": c.SetJobStability(at_ns=1, key=JOB, version=1, is_stable=True),
    "deployment.pause": c.PauseDeployment(at_ns=1, id="d", is_paused=True, seed=b""),
    "deployment.fail": c.FailDeployment(at_ns=1, id="d", seed=b""),
    "deployment.promote": c.PromoteDeployment(at_ns=1, id="d", groups=("g",), seed=b""),
    "deployment.health": c.SetAllocationHealth(
        at_ns=1, id="d", healthy_ids=("a",), seed=b""
    ),
    "deployment.advance": c.AdvanceDeployments(at_ns=1, ids=("d",), seed=b""),
    "service.update": c.UpdateServices(at_ns=1, key=KEY, secret_sha256=b""),
    "service.delete": c.DeleteService(at_ns=1, namespace="n", id="i"),
    "join_token.create": c.CreateJoinToken(
        at_ns=1, token=JoinToken(id="i", secret_sha256=b"s")
    ),
    "node.conditions": c.SetConditions(
        at_ns=1, key=KEY, reports=(c.ConditionReport("disk"),), secret_sha256=b"s"
    ),
    "node.meta": c.ApplyNodeMeta(at_ns=1, key=KEY, meta={"a": None}, seed=b"s"),
    "node.suspect": c.SuspectNodes(at_ns=1, keys=(KEY,), seed=b"s" * 16),
    "node.end_doubt": c.EndDoubt(at_ns=1, keys=(KEY,), seed=b"s" * 16),
    "node.report_external": c.ReportExternalNodes(at_ns=1, keys=(KEY,), is_down=True),
    "node.miss_external": c.MissExternalHeartbeats(at_ns=1, nodes={KEY: (1, 2)}),
    "node.expire_conditions": c.ExpireConditions(at_ns=1, keys=(KEY,)),
    "node_rule.upsert": c.UpsertNodeRule(at_ns=1, rule=NodeRule(name="r")),
    "node_rule.delete": c.DeleteNodeRule(at_ns=1, name="r", seed=b""),
    "node_rule.standing": c.SetRuleStanding(
        at_ns=1, name="r", standing=Standing.ACTIVE
    ),
    "node_rule.budget": c.SetOverallBudget(at_ns=1, budget=Budget(nodes=1)),
    "node_rule.step": c.TakeRuleStep(
        at_ns=1,
        rule="r",
        rule_index=1,
        key=KEY,
        step=Step.CLOSE,
        seed=b"",
    ),
    "join_token.delete": c.DeleteJoinToken(at_ns=1, id="i"),
    "namespace.upsert": c.UpsertNamespace(at_ns=1, namespace=Namespace(name="n")),
    "variable.put": c.PutVariable(at_ns=1, variable=Variable(path="p"), cas_index=0),
    "root_key.rotate": c.RotateRootKey(at_ns=1, key_id="k", is_full=True),
    "root_key.remove": c.RemoveRootKey(at_ns=1, key_id="k"),
    "root_key.open": c.MarkOpenKeys(at_ns=1, key_ids=("k",)),
    "variable.rekey": c.RekeyVariables(
        at_ns=1, key_id="k", variables=(c.Rekeyed(("n", "p"), b"new", b"digest"),)
    ),
    "lock.acquire": c.AcquireLock(
        at_ns=1, variable=Variable(path="p"), lock_sha256=b"d", ttl_ns=2, delay_ns=3
    ),
    "lock.renew": c.RenewLock(at_ns=1, key=("n", "p"), lock_sha256=b"d"),
    "lock.release": c.ReleaseLock(at_ns=1, key=("n", "p"), lock_sha256=b"d"),
    "lock.revoke": c.RevokeLock(at_ns=1, key=("n", "p"), lock_index=7, is_forced=True),
    "lock.expire": c.ExpireLocks(at_ns=1, renewals=((("n", "p"), 7),)),
    "variable.delete": c.DeleteVariable(at_ns=1, key=("n", "p")),
    "job.erase": c.EraseJob(at_ns=1, key=("n", "j")),
    "namespace.delete": c.DeleteNamespace(at_ns=1, name="n"),
    "evaluation.delete": c.DeleteEvaluations(at_ns=1, ids=("e",)),
    "member.ask": c.AskOfMember(at_ns=1, server_id="server1", asked="add"),
    "clock.step": c.StepClock(at_ns=1, before_index=2, before_ns=3),
    "version.raise": c.RaiseVersion(at_ns=1, version=1),
    "setting.update": c.UpdateSetting(
        at_ns=1,
        setting=AutopilotSettings(max_trailing_logs=7),
        is_index_enforced=True,
        enforced_index=5,
    ),
}


@pytest.mark.sweep
@pytest.mark.parametrize("tag", COMMANDS)
def test_every_command_round_trips_with_its_wire_tag(tag):
    content = MSGPACK.encode(COMMANDS[tag])

    assert msgspec.msgpack.decode(content)["type"] == tag
    assert DECODER.decode(content) == COMMANDS[tag]


@pytest.mark.parametrize("tag", COMMANDS)
def test_a_commands_log_subjects_include_its_nodes(tag):
    """A new command may need a row in `_FURTHER` of replication/subjects.py."""
    command = COMMANDS[tag]
    has_none = tag.startswith(("restore.", "node_rule.budget", "acl.one_time.use"))
    body = Envelope(Origin("server1", "boot", 1), command)

    subjects = Names(lambda: None).subjects_of(body, new_state())

    assert bool(subjects) != has_none
    assert all(isinstance(one, str) for one in subjects)
    if tag != "node.register":
        assert (KEY[:8] in subjects) == (KEY.encode() in MSGPACK.encode(command))


def test_every_command_type_has_an_example():
    assert_rows(
        "COMMANDS in tests/model/test_command.py",
        map(type, COMMANDS.values()),
        "the union Command in nodestate/model/command.py",
        get_args(c.Command),
    )


def test_a_command_that_raises_the_state_to_an_unknown_version_fails_to_decode():
    """A server that went on without its rules would make another state."""
    command = c.RaiseVersion(at_ns=1, version=LATEST_VERSION + 1)

    with pytest.raises(msgspec.ValidationError):
        DECODER.decode(MSGPACK.encode(command))


def test_an_encoded_command_omits_fields_with_default_values():
    content = msgspec.msgpack.decode(MSGPACK.encode(COMMANDS["node.drain"]))

    assert content.keys() == {"type", "at_ns", "key", "strategy", "seed"}
    assert COMMANDS["node.drain"].asked_by == c.ANONYMOUS


@pytest.mark.parametrize("tag", ["node.explode", "", None])
def test_a_command_with_an_unknown_tag_fails_to_decode(tag):
    content = msgspec.msgpack.encode({"type": tag, "at_ns": 1, "key": KEY})

    with pytest.raises(msgspec.ValidationError):
        DECODER.decode(content)


def test_a_command_without_a_timestamp_fails_to_decode():
    content = msgspec.msgpack.encode({"type": "node.evaluate", "key": KEY, "seed": b""})

    with pytest.raises(msgspec.ValidationError, match="at_ns"):
        DECODER.decode(content)

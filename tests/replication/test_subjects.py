"""Tests the names of nodes, jobs and other records that `local log` shows after a command."""

from types import SimpleNamespace
from typing import get_args

import pytest

from nodestate.formats.secret import Secret
from nodestate.fsm.machine import apply
from nodestate.model import command as commands
from nodestate.model.acl import ACLToken
from nodestate.model.allocation import AllocatedResources
from nodestate.model.evaluation import InPlaceUpdate, Placement, Plan
from nodestate.model.fields import fields_of
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey
from nodestate.model.variable import VariableKey
from nodestate.raft.entries import decode_body
from nodestate.replication.subjects import Names
from tests.build import allocation, job, key, new_state
from tests.replication.written_logs import body_of, register

NODE = key(1)


@pytest.mark.parametrize(
    ("kind", "fields", "names"),
    [
        (commands.CompleteDrains, {"drains": (commands.CompletedDrain(NODE, 1),)}, "machine-1"),
        (commands.ReportAllocations, {"reports": (commands.AgentReport(NODE, b"", ()),), "seed": b""}, "machine-1"),
        (commands.MissExternalHeartbeats, {"nodes": {NODE: (1, 1)}}, "machine-1"),
        (commands.RegisterJob, {"job": job("web"), "seed": b""}, "web"),
        (commands.DeleteVariable, {"key": ("default", "app/db")}, "app/db"),
        (commands.DeleteNamespace, {"name": "ops"}, "ops"),
        (commands.DeletePolicies, {"names": ("a", "b")}, "a b"),
        (commands.RaiseVersion, {"version": 3}, "3"),
        (commands.FinishRestore, {"restore_id": "r"}, ""),
    ],
)  # fmt: skip
def test_local_log_names_the_records_that_a_command_affects(kind, fields, names):
    state = new_state()
    apply(state, 2, register(1))

    body = decode_body(body_of(kind(at_ns=0, **fields)))

    assert Names(pytest.fail).subjects_of(body, state) == names.split()


def subjects_of(command, state):
    return Names(lambda: None).subjects_of(decode_body(body_of(command)), state)


def test_a_renaming_is_found_by_both_names():
    state = new_state()
    apply(state, 2, register(1))

    assert subjects_of(register(1, name="new"), state) == ["new", "machine-1"]


def test_an_allocation_is_named_by_its_job_and_node_even_if_its_plan_was_lost():
    mark = commands.MarkAllocations(at_ns=0, ids=("a", "unknown-id"), seed=b"")
    placement = Placement(
        id="a", name="", task_group="", node_key=NODE, resources=AllocatedResources()
    )
    plan = Plan(
        eval_id="",
        eval_modify_index=0,
        job_key=("default", "web"),
        placements=(placement,),
    )
    names = Names(lambda: None)
    for command in (register(1), commands.ApplyPlan(at_ns=0, plan=plan)):
        names.learn_from_entry(body_of(command))

    found = names.subjects_of(decode_body(body_of(mark)), new_state())

    assert found == ["web", "machine-1", "unknown-"]


def test_every_field_that_is_read_by_its_name_has_the_expected_type():
    expected = {
        "key": {NodeKey, JobKey, VariableKey},
        "keys": {tuple[NodeKey, ...]},
        "name": {str},
        "names": {tuple[str, ...]},
    }

    for kind in get_args(commands.Command):
        for field in fields_of(kind):
            assert field.type in expected.get(field.name, {field.type}), kind


def token(name):
    made = ACLToken(accessor_id="accessor-id", name=name, type="management")
    return commands.TokenWrite(made, Secret("secret"))


UPDATE = Plan(
    eval_id="",
    eval_modify_index=0,
    job_key=("default", "web"),
    updates=(InPlaceUpdate(id="a", node_key=NODE, resources=AllocatedResources()),),
)


@pytest.mark.parametrize(
    ("kind", "fields", "names"),
    [
        (commands.CollectGarbage, {"evaluation_ids": ("x",)}, "evaluated"),
        (commands.CollectGarbage, {"deployment_ids": ("x",)}, "deployed"),
        (commands.DeleteService, {"namespace": "default", "id": "x"}, "http machine-1"),
        (commands.DeleteTokens, {"accessor_ids": ("x",)}, "operator"),
        (commands.DeleteJoinToken, {"id": "x"}, "x"),
        (commands.UpsertTokens, {"tokens": (token("ci"), token(""))}, "ci accessor"),
        (commands.ExplainStatus, {"node_key": NODE, "reasons": {}}, "machine-1"),
        (commands.ApplyPlan, {"plan": UPDATE}, "web machine-1"),
    ],
)
def test_an_id_is_looked_up_only_among_the_records_of_its_kind(kind, fields, names):
    state = SimpleNamespace(
        nodes={NODE: SimpleNamespace(name="machine-1")},
        evaluations={"x": SimpleNamespace(job_id="evaluated")},
        deployments={"x": SimpleNamespace(job_key=("default", "deployed"))},
        services={"x": SimpleNamespace(service_name="http", node_id=NODE)},
        acl_tokens={"x": SimpleNamespace(name="operator")},
    )

    assert subjects_of(kind(at_ns=0, **fields), state) == names.split()


def test_the_files_are_searched_once_and_only_for_unknown_ids():
    searches, state = [], new_state()
    names = Names(lambda: searches.append(1))
    purged = allocation("a")
    names.learn_from_state(SimpleNamespace(nodes={}, allocations={"a": purged}))
    names.subjects_of(decode_body(body_of(register(1))), state)

    def marked(*ids):
        mark = commands.MarkAllocations(at_ns=0, ids=ids, seed=b"")
        return names.subjects_of(decode_body(body_of(mark)), state)

    assert (marked("a"), searches) == ([purged.job_id, "machine-1"], [])
    assert (marked("b", "c"), searches) == (["b", "c"], [1])

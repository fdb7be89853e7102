"""The names that `local log` shows behind a command."""

from typing import get_args

import pytest

from nodestate.fsm.machine import apply
from nodestate.model import command as commands
from nodestate.model.fields import fields_of
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey
from nodestate.model.variable import VariableKey
from nodestate.raft.entries import decode_body
from nodestate.replication.subjects import subjects_of
from tests.build import job, key, new_state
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
def test_a_command_names_its_subjects(kind, fields, names):
    state = new_state()
    apply(state, 2, register(1))

    body = decode_body(body_of(kind(at_ns=0, **fields)))

    assert subjects_of(body, state) == names.split()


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

"""Builds a state that has a record in every table, and every field of a node set somewhere."""

from nodestate.formats.secret import Secret
from nodestate.fsm import machine
from nodestate.fsm.state import State
from nodestate.model.acl import OneTimeToken
from nodestate.model.command import (
    AdmitAgents,
    ApplyNodeMeta,
    CreateJoinToken,
    CreateOneTimeToken,
    EraseJob,
    RemoveRootKey,
    Restoring,
    RotateRootKey,
    SetOverallBudget,
)
from nodestate.model.join_token import JoinToken
from nodestate.model.node_rule import Budget, RuleCase
from nodestate.model.outcome import IdempotencyKey, Origin, Request
from nodestate.model.silence import Silence
from tests.fsm.acls import acl_commands
from tests.fsm.deploying import deployment_commands
from tests.fsm.entries import N1, N2, drain, evaluate, register, registration
from tests.fsm.pooling import pool_commands, raise_version
from tests.fsm.ruling import put_rule
from tests.fsm.test_golden import commands
from tests.fsm.test_locks import acquire
from tests.fsm.work import Working, work


def full_state(observer=None):
    """Return a state with a record in every table: most from entries, a few put in by hand."""
    log = Working(version=0)
    log.state.on_change += [observer] if observer else []
    log.apply(raise_version())
    log.put_system_job()
    log.put_allocation()
    for made in commands():
        if not isinstance(made, Restoring):
            log.apply(made)
    for made in work(log):
        log.apply(made)
    for made in acl_commands(log):
        log.apply(made)
    for made in pool_commands(log):
        log.apply(made)
    for made in deployment_commands(log):
        log.apply(made)
    requests = [
        (register(registration(N1), registration(N2)), "", "boot"),
        (drain(node_key=N2), "key", "boot"),
        (evaluate(N1), "another", "later"),
    ]
    for index, (command, key, boot_id) in enumerate(requests, 5000):
        machine.apply(log.state, index, command, _request(index, key, boot_id))
    tokens = {"web": Secret("eyJ.b.c"), "log": Secret("eyJ.a.c")}
    log.state.put_at(State.nomad_task_tokens, min(log.state.allocations), tokens)
    log.apply(
        AdmitAgents(at_ns=1, secrets_sha256=log.state.node_secrets, task_key=b"k")
    )
    log.apply(CreateJoinToken(at_ns=1, token=JoinToken(id="i", secret_sha256=b"s")))
    log.apply(put_rule())
    log.apply(SetOverallBudget(at_ns=1, budget=Budget(nodes=1)))
    log.state.put(State.rule_cases, RuleCase(rule="disk", node_key=N1))
    log.apply(EraseJob(at_ns=1, key=("default", "gone")))
    # No entry can make this record here, because the log's ACLs are bootstrapped already.
    log.state.put_at(State.acl_digests, min(log.state.acl_tokens), b"d" * 32)
    log.apply(acquire())
    one_time = OneTimeToken(accessor_id=min(log.state.acl_tokens), secret_sha256=b"o")
    log.apply(CreateOneTimeToken(at_ns=1, token=one_time))
    silence = Silence(job_versions={"a": 0})
    log.state.put_at(State.silences, min(log.state.nodes), silence)
    log.apply(
        ApplyNodeMeta(at_ns=1, key=min(log.state.nodes), meta={"a": "b"}, seed=b"s")
    )
    for key_id in "removed", "active":
        log.apply(RotateRootKey(at_ns=1, key_id=key_id))
    log.apply(RemoveRootKey(at_ns=1, key_id="removed"))
    log.state.on_change.clear()
    return log.state


def _request(sequence, key, boot_id):
    idempotency = IdempotencyKey(key, b"f" * 32) if key else None
    return Request(Origin("A", boot_id, sequence), 1, idempotency)

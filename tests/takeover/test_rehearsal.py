"""Tests what a rehearsal, which is a simulated copy of a cluster, keeps of a snapshot
and what it drops.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.model.node import compute_class
from nodestate.model.secrets import holds_secrets
from nodestate.takeover import rehearsal
from nodestate.takeover.reading import read_snapshot
from nodestate.takeover.rehearsal import PLACEHOLDER, read_rehearsal
from tests import build
from tests.local.fleets import (
    KEPT,
    OF_NOMAD,
    save_fleet,
    saved_fleet,
    secrets_of_nomad,
)
from tests.takeover.snapshots import VARIABLE

REWRITTEN = {"nodes", "acl_tokens", "acl_bootstrap", "root_keys"}
WITH_SECRETS = {
    *("node_secrets", "acl_secrets", "nomad_task_tokens", "task_keys"),
    *("job_sources", "variables", "acl_digests", "leases"),
}


def encoded(state):
    return b"".join(encode_pieces(state))


def test_the_list_of_tables_emptied_for_their_secrets_is_complete():
    """A secret field in a job or a node must be taken out by itself."""
    tables = (one for one in State.tables if holds_secrets(one.types[1]))

    assert {one.name for one in tables if one.is_restored} == WITH_SECRETS


def test_a_rehearsal_keeps_tables_without_secrets_as_imported():
    imported = read_snapshot(OF_NOMAD).state

    state = read_rehearsal(OF_NOMAD).imported.state

    for name in {one.name for one in State.tables} - REWRITTEN - WITH_SECRETS:
        assert getattr(state, name) == getattr(imported, name), name
    assert state.acl_policies
    assert state.acl_roles


def test_a_rehearsal_marks_a_node_as_adopted_and_clears_its_http_address():
    (before,) = read_snapshot(OF_NOMAD).state.nodes.values()

    (node,) = read_rehearsal(OF_NOMAD).imported.state.nodes.values()

    attributes = before.attributes | {"unique.nodestate.adopted": "true"}
    assert node == replace(before, attributes=attributes, http_addr="")
    assert node.computed_class == compute_class(node)


def test_no_secret_of_nomads_snapshot_is_kept():
    content = encoded(read_rehearsal(OF_NOMAD).imported.state)

    assert [one for one in secrets_of_nomad() if one in content] == []


@pytest.mark.slow
def test_no_secret_of_our_snapshot_is_kept(tmp_path):
    path = save_fleet(tmp_path / "our.snap", has_acls=True)
    before = read_snapshot(path).state

    state = read_rehearsal(path).imported.state

    secrets = saved_fleet(has_acls=True).secrets
    secrets = [*secrets, *(one.ciphertext for one in before.variables.values())]
    assert [one for one in secrets if one in encoded(state)] == []
    assert state.root_keys.keys().isdisjoint(before.root_keys)
    assert before.sessions
    assert state.sessions == {}
    assert KEPT.encode() in encoded(state)


def test_tokens_in_jobs_are_dropped_and_the_scheduler_runs(monkeypatch):
    read = read_snapshot(OF_NOMAD)
    state = read.state
    for table in (State.jobs, State.job_versions):
        for job in list(getattr(state, table.name).values()):
            tokens = {"vault_token": "hvs.secret", "consul_token": "consul-secret"}
            state.put(table, replace(job, region="eu", **tokens))
    state.put(State.settings, replace(state.scheduler, pause_eval_broker=True))
    monkeypatch.setattr(rehearsal, "read_snapshot", lambda *_, **__: read)

    made = read_rehearsal(OF_NOMAD)

    content = encoded(made.imported.state)
    assert b"hvs.secret" not in content
    assert b"consul-secret" not in content
    assert not made.imported.state.scheduler.pause_eval_broker
    assert made.settings["region"] == "eu"


def test_variables_keep_their_paths_and_count_as_no_loss():
    imported = read_rehearsal(OF_NOMAD).imported

    (cipher,) = imported.root_keys
    items = {one.path: cipher.decrypt(one) for one in imported.state.variables.values()}
    assert items == {"nomad/jobs/usesvar": PLACEHOLDER}
    assert imported.report.is_safe


def test_a_cluster_without_variables_gets_no_key(edited):
    edited.drop(VARIABLE)

    imported = read_rehearsal(edited.write()).imported

    assert (imported.root_keys, imported.state.root_keys) == ((), {})


@pytest.mark.slow
@pytest.mark.parametrize("has_acls", [None, False])
def test_the_only_token_is_a_new_one(has_acls):
    made = read_rehearsal(OF_NOMAD, has_acls=has_acls)

    state = made.imported.state
    assert made.settings["acl_enabled"] is (has_acls is None)
    if has_acls is None:
        assert list(state.acl_tokens.values()) == [state.acl_token_of(made.token)]
        assert state.acl_token_of(made.token).is_management
        assert state.acl_bootstrap
    else:
        assert (made.token, state.acl_tokens) == ("", {})


def test_an_external_node_gets_no_agent_and_needs_no_heartbeat(monkeypatch):
    read = read_snapshot(OF_NOMAD)
    switch = build.node(9, name="10.0.0.9", external=True, address="10.0.0.9")
    read.state.put_at(State.nodes, build.key(9), replace(switch, ttl=10**10))
    monkeypatch.setattr(rehearsal, "read_snapshot", lambda *_, **__: read)

    state = read_rehearsal(OF_NOMAD).imported.state

    assert state.nodes[build.key(9)] == switch
    assert build.key(9) not in state.node_secrets
    rehearsal.reserve_addresses(state)
    assert state.nodes[state.external_keys_by_name[switch.name]].address.startswith(
        "198.19."
    )


def test_a_rehearsal_replaces_external_node_addresses_with_reserved_ones():
    state = build.new_state()
    hosts = ["db.example", "10.0.0.9", "db.example", "10.0.0.9.example", ""]
    for number, host in enumerate(hosts):
        node = build.external_node(number, address=host)
        state.put_at(State.nodes, build.key(number), node)

    rehearsal.reserve_addresses(state)

    addresses = [one.address for one in state.nodes.values()]
    assert addresses == [f"198.19.0.{number}" for number in (1, 2, 1, 3, 4)]

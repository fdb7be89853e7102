"""Tests that each field of a record that is sent again whole has an owner: the
sender, or the servers.

A second write must replace the fields that are sent, and keep all others. The functions that do so
name the fields one by one, so a new field is easily lost, or keeps its first value for ever. These
tests take the fields from the record's class, and so cover a new field as soon as it is declared.
"""

from enum import Enum
from types import NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin

import pytest
from msgspec import Struct, UnsetType
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm.jobs import is_same_spec
from nodestate.fsm.machine import apply
from nodestate.fsm.state import State
from nodestate.jobspec.file_blocks import JOB
from nodestate.model.allocation import Allocation
from nodestate.model.evaluation import InPlaceUpdate
from nodestate.model.fields import fields_of
from nodestate.model.job import Job
from nodestate.model.node import Node
from nodestate.model.outcome import Accepted
from nodestate.model.settings import AutopilotSettings, SchedulerSettings
from nodestate.model.text import Timestamp
from nodestate.server.calls.agents import registration_of, report_of
from nodestate.wire.acl import PolicySent, RoleSent, TokenSent
from nodestate.wire.external_nodes import external_registration
from nodestate.wire.nodes import NodeSent, PoolSent
from nodestate.wire.operator import AutopilotSent, SchedulerConfiguration
from nodestate.wire.sent_nodes import _ONLY_EXTERNAL, _ONLY_ORDINARY
from nodestate.wire.variables import VariableSent
from nodestate.wire.work import AllocationSent, NamespaceSent, ReportSent
from tests.build import SECRET_ID, id_of, job, new_state
from tests.fakes import SequentialIds
from tests.fsm import acls, pooling, ruling, work
from tests.fsm.entries import N1, Log, register


class Fate(Enum):
    """What a second write does about the stored value of a field."""

    KEPT = "keeps the stored value"
    REPLACED = "replaces the stored value"  # by what a first write would store
    OTHER = "stores neither the old value nor that of a first write"
    REFUSED = "is refused if the value differs"
    KEY = "finds the record by it"  # not tested: another key names another record


KEPT, REPLACED, OTHER, REFUSED, KEY = Fate

# Common exceptions to the rule: a fate, and its reason.
IDENTIFIES = (KEY, "it identifies the record")
STAMPED = (REPLACED, "each write sets it to its own index or time")
DERIVED = (REPLACED, "each write computes it anew")
ONLY_WHEN_NEW = (KEPT, "what is sent counts only for a new record")
FIXED = (REFUSED, "it cannot be changed")

FIRST_INDEX = 2000
SECOND_INDEX = 2001
PLAIN_SAMPLES = {
    NoneType: [],
    UnsetType: [],
    bool: [True, False],
    int: [7, 8],
    float: [7.5, 8.5],
    str: ["sample", "other"],
    bytes: [b"sample", b"other"],
    Any: ["sample", "other"],
    Timestamp: [Timestamp(7), Timestamp(8)],
}


def samples(kind):
    """Return values of a type, other than `None` and `UNSET`: at least two, if it has two."""
    origin = get_origin(kind) or kind
    parts = get_args(kind)
    if origin in PLAIN_SAMPLES:
        return PLAIN_SAMPLES[origin]
    if origin is Literal:
        return list(parts)
    if origin is Annotated:
        return samples(parts[0])
    if origin in (Union, UnionType):
        return [value for part in parts for value in samples(part)]
    if origin is dict:
        return [{samples(parts[0])[0]: value} for value in samples(parts[1])]
    if origin in (tuple, list, set, frozenset):
        items = [samples(part) for part in parts if part is not ...]
        return [origin(some[end] for some in items) for end in (0, -1)]
    if isinstance(kind, NewType):
        return samples(kind.__supertype__)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return list(kind)
    if isinstance(kind, type) and issubclass(kind, Struct):
        fields = {one.name: samples(one.type) for one in fields_of(kind)}
        return [
            kind(**{name: some[end] for name, some in fields.items() if some})
            for end in (0, -1)
        ]
    pytest.fail(f"Add two values of {kind} to `PLAIN_SAMPLES` in {__file__}.")


def other_value(record, field):
    """Return a value that the record's field does not have; `None` if there is no such value."""
    present = getattr(record, field.name)
    return next((one for one in samples(field.type) if one != present), None)


def names_in(kind):
    return {field.name for field in fields_of(kind)}


def assert_owners(function, table, key, command, *, sent, exceptions, new_log=Log):
    """Assert that a second write replaces the fields in `sent`, and keeps all others.

    For each field, the record is written, gets a sample in that field, and is written again.
    `command(log, text)` returns a write; it uses the text to make the two writes differ.
    `exceptions` has the fields with another fate, and `function` says where to mend a fault.
    """

    def stored(log):
        return getattr(log.state, table.name)[key]

    def write(log, index):
        # Not `log.apply`, which checks invariants that a sample may break.
        return apply(log.state, index, command(log, f"write {index}")).outcome

    def written_once(index):
        log = new_log()
        outcome = write(log, index)
        assert isinstance(outcome, Accepted), outcome
        return log

    fresh = stored(written_once(SECOND_INDEX))

    def fate_of(name, sample):
        log = written_once(FIRST_INDEX)
        log.state.put_at(table, key, replace(stored(log), **{name: sample}))
        if not isinstance(write(log, SECOND_INDEX), Accepted):
            return REFUSED
        value = getattr(stored(log), name)
        if value == sample:
            return KEPT
        return REPLACED if value == getattr(fresh, name) else OTHER

    kind = type(fresh)
    faults = [
        f"{kind.__name__} has no field `{name}`. Remove it from this test's exceptions."
        for name in sorted(exceptions.keys() - names_in(kind))
    ]
    for field in fields_of(kind):
        name = field.name
        usual = (REPLACED, "it is sent") if name in sent else (KEPT, "it is not sent")
        wanted, reason = exceptions.get(name, usual)
        if name in exceptions and wanted is usual[0]:
            faults.append(
                f"`{name}` follows the rule. Remove it from this test's exceptions."
            )
        sample = other_value(fresh, field)
        if wanted is KEY or sample is None:
            continue
        fate = fate_of(name, sample)
        if fate is not wanted:
            faults.append(
                f"For {kind.__name__}.{name}, a second write {fate.value}. The rule is "
                f"that it {wanted.value}, because {reason}. Change {function}; "
                "or, if that is intended, this test's exceptions."
            )
    assert not faults, "\n".join(faults)


# Nodes

ORDINARY = NodeSent(
    id=id_of(N1),
    secret_id=SECRET_ID,
    name="alpha",
    datacenter="dc1",
    attributes={"kernel.name": "linux"},
    status="ready",
)
EXTERNAL = NodeSent(id=id_of(N1), name="alpha", external=True)
VALID_VALUES = {
    "id": id_of(2),
    "status": "down",
    "scheduling_eligibility": "ineligible",
    "ttl": "5m",
}
"""For the fields of `NodeSent` whose samples a registration refuses."""


def register_node(sent):
    if sent.external:
        return register(external_registration(sent, SequentialIds().new_id))
    return register(registration_of(sent))


def fields_taken(sent):
    """Return the fields of `NodeSent` that this kind of node neither refuses nor warns of."""
    other_kinds = _ONLY_ORDINARY if sent.external else _ONLY_EXTERNAL
    return {
        field.name
        for field in fields_of(NodeSent)
        if field.encode_name.lower() not in other_kinds
    }


@pytest.mark.parametrize(
    ("plain", "function", "other_kinds_keys"),
    [
        (ORDINARY, "`_node` in server/calls/agents.py", "_ONLY_EXTERNAL"),
        (
            EXTERNAL,
            "`external_registration` in wire/external_nodes.py",
            "_ONLY_ORDINARY",
        ),
    ],
    ids=["ordinary", "external"],
)
def test_a_new_node_stores_each_sent_field_or_warns_of_it(
    plain, function, other_kinds_keys
):
    def stored(sent):
        state = new_state()
        apply(state, FIRST_INDEX, register_node(sent))
        (node,) = state.nodes.values()
        return node

    # The secret is stored apart from the node, and `external` chooses the kind of node.
    names = (names_in(NodeSent) & names_in(Node)) - {"secret_id", "external"}
    taken = fields_taken(plain)
    for field in fields_of(NodeSent):
        name = field.name
        if name not in names:
            continue
        value = VALID_VALUES.get(name) or other_value(plain, field)
        try:
            node = stored(replace(plain, **{name: value}))
        except RequestError as error:
            pytest.fail(
                f"Add a valid `{name}` to `VALID_VALUES` in {__file__}: {error}"
            )
        is_stored = getattr(node, name) != getattr(stored(plain), name)
        where = f"`{other_kinds_keys}` in wire/sent_nodes.py"
        if name in taken:
            assert is_stored, (
                f"NodeSent.{name} is dropped without a warning. Copy it in {function}; "
                f"or, if this kind of node lacks it, add its key to {where}."
            )
        else:
            assert not is_stored, (
                f"NodeSent.{name} is stored. Remove its key from {where}."
            )


def test_each_field_of_an_ordinary_node_has_an_owner():
    assert_owners(
        "`_registered_again` in fsm/nodes.py",
        State.nodes,
        N1,
        lambda _, text: register_node(replace(ORDINARY, meta={"text": text})),
        sent=names_in(NodeSent),
        exceptions={
            "id": IDENTIFIES,
            "external": (KEY, "a node cannot change its kind"),
            "scheduling_eligibility": ONLY_WHEN_NEW,
            "drain": ONLY_WHEN_NEW,
            "drain_strategy": ONLY_WHEN_NEW,
            "computed_class": DERIVED,
            "shows_life": DERIVED,
            "status_updated_at": STAMPED,
            "modify_index": STAMPED,
        },
    )


def test_each_field_of_an_external_node_has_an_owner():
    assert_owners(
        "`_updated` in fsm/external_nodes.py",
        State.nodes,
        N1,
        lambda _, text: register_node(replace(EXTERNAL, meta={"text": text})),
        sent=fields_taken(EXTERNAL),
        exceptions={
            "id": IDENTIFIES,
            "external": (KEY, "a node cannot change its kind"),
            "status": ONLY_WHEN_NEW,
            "scheduling_eligibility": ONLY_WHEN_NEW,
            "computed_class": DERIVED,
            "modify_index": STAMPED,
        },
    )


# Jobs

FILE_KEYS = {field.key for field in JOB.fields.values()}
IN_JOB_FILES = {one.name for one in fields_of(Job) if one.encode_name in FILE_KEYS}
ONLY_IN_JSON = (REPLACED, "job files lack it, but a job in JSON sends it")
UNSUPPORTED = (REPLACED, "it is always empty")
OF_ONE_VERSION = (REPLACED, "it describes one version, and a new version starts afresh")
JOB_EXCEPTIONS = {
    "id": IDENTIFIES,
    "namespace": IDENTIFIES,
    "type": FIXED,
    "periodic": (REFUSED, "a job cannot stop being periodic"),
    "parameterized_job": (REFUSED, "a job cannot stop being parameterized"),
    "dispatched": (REFUSED, "a dispatched job cannot be registered again"),
    "stop": ONLY_IN_JSON,
    "parent_id": (
        REPLACED,
        "no request may name a parent: only a job that a parent has launched keeps it",
    ),
    "payload": ONLY_IN_JSON,
    "dispatch_idempotency_token": (REPLACED, "only a dispatched job has it"),
    "consul_namespace": UNSUPPORTED,
    "vault_namespace": UNSUPPORTED,
    "nomad_token_id": UNSUPPORTED,
    "stable": OF_ONE_VERSION,
    "strict": OF_ONE_VERSION,
    "status_description": OF_ONE_VERSION,
    "version": (OTHER, "it counts the versions"),
    "status": DERIVED,
    "explicit_update": DERIVED,
    "submit_time": STAMPED,
    "modify_index": STAMPED,
    "job_modify_index": STAMPED,
}


def test_each_field_of_a_job_has_an_owner():
    assert_owners(
        "`_registered` in fsm/jobs.py (for a field of job files, `JOB` in jobspec/file_blocks.py)",
        State.jobs,
        work.WEB,
        lambda _, text: work.register_job(job(meta={"text": text})),
        sent=IN_JOB_FILES,
        exceptions=JOB_EXCEPTIONS,
    )


def test_a_field_that_servers_keep_makes_no_new_version_of_a_job():
    for field in fields_of(Job):
        if field.name not in IN_JOB_FILES and field.name not in JOB_EXCEPTIONS:
            known = replace(job(), **{field.name: other_value(job(), field)})
            assert is_same_spec(known, job()), (
                f"Add `{field.name}` to `_SERVER_FIELDS` in fsm/jobs.py."
            )


# Allocations and their services

FULL_REPORT = replace(samples(AllocationSent)[0], id="a-1", client_status="running")
"""A report sets every field, because the servers keep some that it leaves out."""


def with_allocation():
    log = work.WorkLog(work.register_job())
    log.carry_out(work.placement("a-1"))
    return log


def report(sent):
    caller = SimpleNamespace(node_key=lambda: N1)
    checked, _ = report_of(caller, ReportSent(secret_id=SECRET_ID, alloc=[sent]))
    return work.report(*checked.allocations)


def test_each_field_of_a_report_is_stored():
    log = with_allocation()
    before = log.alloc("a-1")

    log.accept(report(FULL_REPORT))

    for name in sorted((names_in(AllocationSent) & names_in(Allocation)) - {"id"}):
        assert getattr(log.alloc("a-1"), name) != getattr(before, name), (
            f"AllocationSent.{name} is dropped. Copy it in `_reported_allocation` in "
            "server/calls/agents.py, and in `_reported` in fsm/allocations.py."
        )


def test_a_report_changes_only_the_agents_fields_of_an_allocation():
    assert_owners(
        "`_reported` in fsm/allocations.py",
        State.allocations,
        "a-1",
        lambda _, text: report(replace(FULL_REPORT, client_description=text)),
        sent=names_in(AllocationSent),
        exceptions={
            "id": IDENTIFIES,
            "deployment_status": (OTHER, "agent and servers share it; see `_health`"),
            "has_reported_health": DERIVED,
            "waits_for": DERIVED,
            "modify_index": STAMPED,
            "modify_time": STAMPED,
        },
        new_log=with_allocation,
    )


def test_an_in_place_update_replaces_an_allocations_job_fields():
    update = InPlaceUpdate(id="a-1", node_key=N1, resources=work.resources())
    of_job = {name for name in names_in(Allocation) if name.startswith("job_")}
    assert_owners(
        "`_updated` in fsm/plans.py",
        State.allocations,
        "a-1",
        lambda log, _: log.plan(updates=(update,)),
        sent=names_in(InPlaceUpdate) | of_job,
        exceptions={
            "id": IDENTIFIES,
            "node_key": IDENTIFIES,
            "job_id": IDENTIFIES,
            "job_type": (KEPT, "a job cannot change its type"),
            "allocated_resources": (REPLACED, "it is sent as `resources`"),
            "eval_id": (REPLACED, "it names the plan's evaluation"),
            "waits_for": DERIVED,
            "modify_index": STAMPED,
            "alloc_modify_index": STAMPED,
            "modify_time": STAMPED,
        },
        new_log=with_allocation,
    )


def test_each_field_of_a_service_instance_has_an_owner():
    # An instance is its own request body, so no class says which fields are sent.
    sent = "id alloc_id service_name address port tags meta provider check_status"
    copied = (REPLACED, "it is copied from the allocation or its node")
    assert_owners(
        "`decide_update_services` in fsm/services.py (for a field that agents send, `sent` here)",
        State.services,
        work.instance("a-1").id,
        lambda _, text: work.update_services(work.instance("a-1", address=text)),
        sent=set(sent.split()),
        exceptions={
            "id": IDENTIFIES,
            "namespace": copied,
            "job_id": copied,
            "node_id": copied,
            "datacenter": copied,
            "health": DERIVED,
            "withheld": DERIVED,
            "modify_index": STAMPED,
        },
        new_log=with_allocation,
    )


# What operators write


def test_each_field_of_a_node_rule_has_an_owner():
    # A rule is its own request body, so no class says which fields are sent.
    sent = (
        "name description condition for_ filter action drain dispatch budget "
        "recover_after release_by_hand relapses"
    )
    assert_owners(
        "`decide_upsert_node_rule` in fsm/node_rules.py (for a field that users send, `sent` here)",
        State.node_rules,
        "disk",
        lambda _, text: ruling.put_rule("disk", description=text),
        sent=set(sent.split()),
        exceptions={"name": IDENTIFIES, "modify_index": STAMPED},
    )


def test_each_field_of_a_node_pool_has_an_owner():
    assert_owners(
        "`_written` in fsm/node_pools.py",
        State.node_pools,
        "gpu",
        lambda _, text: pooling.put_pools("gpu", description=text),
        sent=names_in(PoolSent),
        exceptions={"name": IDENTIFIES, "modify_index": STAMPED},
    )


def test_each_field_of_a_namespace_has_an_owner():
    assert_owners(
        "`decide_upsert_namespace` in fsm/namespaces.py",
        State.namespaces,
        "shop",
        lambda _, text: pooling.put_namespace("shop", description=text),
        sent=names_in(NamespaceSent),
        exceptions={"name": IDENTIFIES, "hash": DERIVED, "modify_index": STAMPED},
    )


def test_each_field_of_a_variable_has_an_owner():
    assert_owners(
        "`decide_write` in fsm/variables.py",
        State.variables,
        ("default", "db"),
        lambda *_: pooling.put_variable("db"),
        sent=names_in(VariableSent),
        exceptions={
            "namespace": IDENTIFIES,
            "path": IDENTIFIES,
            "ciphertext": (REPLACED, "it is sent as `items`"),
            "key_id": (REPLACED, "it names the key of the ciphertext"),
            "modify_index": STAMPED,
        },
    )


def test_each_field_of_a_policy_has_an_owner():
    assert_owners(
        "`_policy` in fsm/acl.py",
        State.acl_policies,
        "reader",
        lambda _, text: acls.put_policies(reader=text),
        sent=names_in(PolicySent),
        exceptions={
            "name": IDENTIFIES,
            "is_for_all_jobs": DERIVED,
            "hash": DERIVED,
            "modify_index": STAMPED,
        },
    )


def test_each_field_of_a_role_has_an_owner():
    def put_role(log, text):
        is_new = acls.R1 not in log.state.acl_roles
        return acls.put_roles(acls.role(description=text), is_new=is_new)

    assert_owners(
        "`_written_role` in fsm/acl.py",
        State.acl_roles,
        acls.R1,
        put_role,
        sent=names_in(RoleSent),
        exceptions={"id": IDENTIFIES, "hash": DERIVED, "modify_index": STAMPED},
        new_log=lambda: Log(acls.put_policies(reader="")),
    )


def test_each_field_of_a_token_has_an_owner():
    def put_token(log, text):
        if acls.A1 in log.state.acl_tokens:
            return acls.change_token(name=text)
        return acls.put_tokens(acls.new_token(name=text))

    assert_owners(
        "`_changed_token` in fsm/acl.py",
        State.acl_tokens,
        acls.A1,
        put_token,
        sent=names_in(TokenSent),
        exceptions={
            "accessor_id": IDENTIFIES,
            "is_global": FIXED,
            "expiration_time": ONLY_WHEN_NEW,
            "expiration_ttl": ONLY_WHEN_NEW,
            "hash": DERIVED,
            "modify_index": STAMPED,
        },
    )


def test_each_field_of_the_autopilot_settings_has_an_owner():
    assert_owners(
        "`decide_update_setting` in fsm/settings.py",
        State.settings,
        AutopilotSettings.kind,
        lambda *_: pooling.update_setting(AutopilotSettings()),
        sent=names_in(AutopilotSent),
        exceptions={"modify_index": STAMPED},
    )


def test_each_field_of_the_scheduler_settings_has_an_owner():
    assert_owners(
        "`decide_update_setting` in fsm/settings.py",
        State.settings,
        SchedulerSettings.kind,
        lambda *_: pooling.update_setting(SchedulerSettings()),
        sent=names_in(SchedulerConfiguration),
        exceptions={"create_index": (KEPT, "clients only send it back")},
    )

"""Tests which changes of a job need its allocations replaced."""

from time import process_time

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.model.job import (
    Affinity,
    Constraint,
    DeviceRequest,
    EphemeralDisk,
    LogConfig,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    RestartPolicy,
    Spread,
    UpdateStrategy,
)
from nodestate.model.node import NetworkResource, Port
from nodestate.planning.updates import (
    is_destructive,
)
from tests.planning.works import group, job

BEFORE = job(group())
AFFINITY = (Affinity(l_target="${node.class}", r_target="big"),)
CONSTRAINT = (Constraint(l_target="${node.class}", r_target="big", operand="="),)


def network(mbits=10, dynamic="http", static=80):
    return [
        NetworkResource(
            mbits=mbits,
            dynamic_ports=[Port(label=dynamic)],
            reserved_ports=[Port(label="admin", value=static)],
        )
    ]


def of_group(before=BEFORE, **fields):
    (old,) = before.task_groups
    return replace(before, task_groups=(replace(old, **fields),))


def of_task(before=BEFORE, **fields):
    (old,) = before.task_groups
    (task,) = old.tasks
    return of_group(before, tasks=(replace(task, **fields),))


WITH_NETWORK = of_task(resources=Resources(cpu=100, networks=network()))
WITH_GROUP_NETWORK = of_group(networks=network())


def networked(**fields):
    return of_task(resources=Resources(cpu=100, networks=network(**fields)))


DESTRUCTIVE = {
    "tasks": of_group(tasks=()),
    "task name": of_task(name="other"),
    "driver": of_task(driver="docker"),
    "user": of_task(user="root"),
    "config": of_task(config={"command": "/bin/true"}),
    "env": of_task(env={"A": "1"}),
    "artifacts": of_task(artifacts=[{"GetterSource": "x"}]),
    "vault": of_task(vault={"Policies": ["x"]}),
    "templates": of_task(templates=[{"DestPath": "x"}]),
    "meta": replace(BEFORE, meta={"a": "1"}),
    "group meta": of_group(meta={"a": "1"}),
    "task meta": of_task(meta={"a": "1"}),
    "network": of_task(resources=Resources(cpu=100, memory_mb=100, networks=network())),
    "cpu": of_task(resources=Resources(cpu=101, memory_mb=100)),
    "memory": of_task(resources=Resources(cpu=100, memory_mb=101)),
    "devices": of_task(
        resources=Resources(
            cpu=100, memory_mb=100, devices=(DeviceRequest(name="gpu"),)
        )
    ),
    "disk": of_group(ephemeral_disk=EphemeralDisk(size_mb=11)),
    "sticky": of_group(ephemeral_disk=EphemeralDisk(size_mb=10, sticky=True)),
    "group network": of_group(networks=network()),
}

IN_PLACE = {
    "affinities": replace(BEFORE, affinities=AFFINITY),
    "group affinities": of_group(affinities=AFFINITY),
    "task affinities": of_task(affinities=AFFINITY),
    "spreads": replace(BEFORE, spreads=(Spread(attribute="x"),)),
    "group spreads": of_group(spreads=(Spread(attribute="x"),)),
    "nothing": BEFORE,
    "count": of_group(count=99),
    "constraints": replace(BEFORE, constraints=CONSTRAINT),
    "group constraints": of_group(constraints=CONSTRAINT),
    "task constraints": of_task(constraints=CONSTRAINT),
    "restart": of_group(restart_policy=RestartPolicy(attempts=9)),
    "reschedule": of_group(reschedule_policy=ReschedulePolicy(attempts=9)),
    "migrate": of_group(migrate=MigrateStrategy(max_parallel=9)),
    "update": of_group(update=UpdateStrategy(max_parallel=9)),
    "priority": replace(BEFORE, priority=99),
    "services": of_task(services=[{"Name": "x"}]),
    "kill timeout": of_task(kill_timeout=9),
    "leader": of_task(leader=True),
    "logs": of_task(log_config=LogConfig(max_files=9)),
    "shutdown delay": of_task(shutdown_delay=9),
    "iops": of_task(resources=Resources(cpu=100, memory_mb=100, iops=9)),
    "empty": of_task(env={}, artifacts=[], templates=[], affinities=()),
}


@pytest.mark.parametrize("after", DESTRUCTIVE.values(), ids=DESTRUCTIVE)
def test_a_destructive_change_is_detected_in_both_directions(after):
    assert is_destructive(BEFORE, after, "web")
    assert is_destructive(after, BEFORE, "web")


@pytest.mark.parametrize("after", IN_PLACE.values(), ids=IN_PLACE)
def test_an_in_place_change_is_not_destructive(after):
    assert not is_destructive(BEFORE, after, "web")


@pytest.mark.parametrize(
    ("fields", "is_replaced"),
    [
        ({}, False),
        ({"mbits": 11}, False),
        ({"dynamic": "rpc"}, True),
        ({"static": 81}, True),
    ],
)
def test_a_changed_port_is_destructive_but_changed_bandwidth_is_not(
    fields, is_replaced
):
    assert is_destructive(WITH_NETWORK, networked(**fields), "web") is is_replaced
    after = of_group(networks=network(**fields))
    assert is_destructive(WITH_GROUP_NETWORK, after, "web") is is_replaced


def test_assigned_dynamic_port_numbers_are_not_compared():
    given = [
        NetworkResource(mbits=10, dynamic_ports=[Port(label="http", value=20_001)])
    ]
    asked = [NetworkResource(mbits=10, dynamic_ports=[Port(label="http")])]

    assert not is_destructive(of_group(networks=given), of_group(networks=asked), "web")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"templates": [{"DestPath": "x"}]}, {"templates": [{"DestPath": "x", "SourcePath": None}]}),
        ({"artifacts": [{"GetterSource": "x"}]}, {"artifacts": [{"GetterSource": "x", "GetterMode": "any"}]}),
        ({"vault": {"Policies": ["x"]}}, {"vault": {"Policies": ["x"], "Env": True}}),
    ],
)  # fmt: skip
def test_explicit_defaults_from_another_client_are_not_destructive(before, after):
    assert not is_destructive(of_task(**before), of_task(**after), "web")


@pytest.mark.parametrize(
    ("before", "after", "is_replaced"),
    [
        (1, True, True),
        (0, False, True),
        ([{"a": 0}], [{"a": False}], True),
        (True, True, False),
        (1, 1.0, False),
        (True, ["boolean", True], True),
    ],
)
def test_a_config_is_compared_as_its_driver_reads_it(before, after, is_replaced):
    old, new = of_task(config={"x": before}), of_task(config={"x": after})

    assert is_destructive(old, new, "web") is is_replaced
    assert is_destructive(new, old, "web") is is_replaced


texts = st.none() | st.dictionaries(st.sampled_from("abc"), st.sampled_from("01"))
levels = st.tuples(texts, texts, texts)


@pytest.mark.slow
@given(levels, levels)
def test_meta_is_compared_after_merging_job_group_and_task(old, new):
    def of(job_meta, group_meta, task_meta):
        return replace(
            of_group(of_task(meta=task_meta), meta=group_meta), meta=job_meta
        )

    def seen(levels):
        return {key: text for level in levels for key, text in (level or {}).items()}

    assert is_destructive(of(*old), of(*new), "web") is (seen(old) != seen(new))


@pytest.mark.slow
def test_thousands_of_tasks_and_meta_keys_are_compared_quickly():
    """To put the texts together for each task took 20 seconds."""
    (task,) = group().tasks
    tasks = tuple(replace(task, name=f"t{number}") for number in range(15_000))
    before = of_group(tasks=tasks)
    before = replace(before, meta={f"m{number}": "" for number in range(25_000)})
    began_s = process_time()

    assert not is_destructive(before, replace(before, priority=1), "web")

    assert process_time() - began_s < 4


def test_a_group_missing_from_a_version_counts_as_destructive():
    assert is_destructive(BEFORE, BEFORE, "other")


# Templates, artifacts and Vault blocks, as different clients write them


def differ(name, one, other):
    return is_destructive(of_task(**{name: one}), of_task(**{name: other}), "web")


S = 1_000_000_000
TEMPLATE = {"EmbeddedTmpl": "x", "DestPath": "local/x"}
TEMPLATE_OF_2019 = {
    **TEMPLATE,
    "SourcePath": "",
    "ChangeMode": "restart",
    "ChangeSignal": "",
    "Splay": 5 * S,
    "Perms": "0644",
    "LeftDelim": "{{",
    "RightDelim": "}}",
    "Envvars": False,
    "VaultGrace": 15 * S,
}
TEMPLATE_OF_2025 = {
    **TEMPLATE_OF_2019,
    "ChangeScript": None,
    "Once": False,
    "Uid": None,
    "Gid": None,
    "Wait": None,
    "ErrMissingKey": False,
    "VaultGrace": 0,
}
ARTIFACT = {"GetterSource": "https://example.com/a.tgz"}
VAULT = {"Policies": ["p"]}


@pytest.mark.parametrize(
    "same",
    [
        dict.fromkeys(TEMPLATE_OF_2025) | TEMPLATE,
        TEMPLATE_OF_2019,
        TEMPLATE_OF_2025,
        {"embeddedtmpl": "x", "destPath": "local/x"},
        {**TEMPLATE, "OfALaterVersion": 1},
        {**TEMPLATE, "Uid": -1, "Gid": -1, "Wait": {}},
    ],
)
def test_a_template_compares_equal_across_client_versions_and_spellings(same):
    assert not differ("templates", [same], [TEMPLATE])


@pytest.mark.parametrize(
    ("one", "same"),
    [
        ({"ChangeMode": "signal"}, {"ChangeMode": "signal", "ChangeSignal": "sighup"}),
        ({"ChangeMode": "noop"}, {"ChangeMode": "noop", "ChangeSignal": "SIGHUP"}),
        (
            {"ChangeScript": {"Command": "/x"}},
            {"ChangeScript": {"Command": "/x", "Args": [], "Timeout": 5 * S}},
        ),
        ({"Wait": {"Min": 5}}, {"Wait": {"Min": 5, "Max": None}}),
    ],
)
def test_nested_template_fields_are_compared_with_their_defaults(one, same):
    assert not differ("templates", [one], [same])


@pytest.mark.parametrize(
    "other",
    [
        {"EmbeddedTmpl": "y"},
        {"ChangeMode": "noop"},
        {"ChangeMode": "signal", "ChangeSignal": "SIGUSR1"},
        {"ChangeScript": {"Command": "/x"}},
        {"Wait": {"Min": 5}},
        {"Splay": 0},
        {"Uid": 0},
    ],
)
def test_a_template_with_a_changed_field_compares_as_different(other):
    assert differ("templates", [{**TEMPLATE, **other}], [TEMPLATE])


@pytest.mark.parametrize(
    "same",
    [
        {"GetterOptions": None},
        {"GetterOptions": {}, "GetterHeaders": {}},
        {"GetterMode": "any", "RelativeDest": "local/"},
        {"GetterInsecure": False, "Chown": False},
    ],
)
def test_an_artifact_compares_equal_with_or_without_explicit_defaults(same):
    assert not differ("artifacts", [{**ARTIFACT, **same}], [ARTIFACT])


@pytest.mark.parametrize(
    ("place", "is_same"),
    [("local/a.tgz", True), ("local/", False), ("local/b.tgz", False)],
)
def test_a_file_artifacts_default_destination_has_the_sources_file_name(place, is_same):
    file = {**ARTIFACT, "GetterMode": "file"}
    placed = {**file, "RelativeDest": place}

    assert (not differ("artifacts", [placed], [file])) is is_same


@pytest.mark.parametrize(
    "same",
    [
        dict.fromkeys(("Env", "Namespace", "ChangeMode", "ChangeSignal")),
        {"Env": True, "ChangeMode": "restart", "ChangeSignal": "SIGHUP"},
        {"Role": "", "Cluster": "", "AllowTokenExpiration": False},
        {"Cluster": "default"},
    ],
)
def test_a_vault_block_compares_equal_with_or_without_explicit_defaults(same):
    assert not differ("vault", {**VAULT, **same}, VAULT)


def test_an_empty_vault_block_differs_from_no_vault_block():
    assert differ("vault", {}, None)


def test_a_key_in_two_spellings_is_compared_by_the_value_sent_to_agents():
    private = {**TEMPLATE, "Perms": "0600"}
    both = {**private, "perms": "0644"}

    assert differ("templates", [private], [both])
    assert not differ("templates", [TEMPLATE], [both])


def test_mounts_are_compared_with_their_defaults():
    mount = {"Volume": "data"}

    assert not differ(
        "volume_mounts", [mount], [{**mount, "PropagationMode": "private"}]
    )
    assert differ("volume_mounts", [mount], [{**mount, "ReadOnly": True}])


@pytest.mark.parametrize("sent", ["x", 5, [5, None, ["x"]]])
@pytest.mark.parametrize("name", ["templates", "artifacts", "vault", "volume_mounts"])
def test_a_malformed_block_is_compared_as_sent(name, sent):
    assert not differ(name, sent, sent)
    assert differ(name, sent, "y")
    assert differ(name, sent, None)
    assert differ(name, None, sent)


def test_a_template_with_another_change_signal_compares_as_different():
    signalled = {**TEMPLATE, "ChangeMode": "signal"}

    assert differ("templates", [signalled], [{**signalled, "ChangeSignal": "SIGUSR1"}])


def test_an_unreadable_service_does_not_change_how_templates_are_compared():
    old, new = (
        of_task(services="web", templates=[one]) for one in (TEMPLATE, TEMPLATE_OF_2025)
    )

    assert not is_destructive(old, new, "web")

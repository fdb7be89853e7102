"""Tests the defaults that a job gets for the fields that its author left out."""

import json
from pathlib import Path

import msgspec
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.jobspec.defaults import complete_job
from nodestate.model.encoding import encode_json
from nodestate.model.job import (
    Affinity,
    EphemeralDisk,
    Job,
    JobType,
    LogConfig,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    RestartPolicy,
    Spread,
    UpdateStrategy,
    VolumeRequest,
)
from nodestate.model.node import NetworkResource
from nodestate.model.text import IN_NANOSECONDS
from nodestate.model.versions import without_newer_fields

S = 1_000_000_000
MINIMAL = {
    "ID": "web",
    "Datacenters": ["dc1"],
    "TaskGroups": [{"Name": "g", "Tasks": [{"Name": "t", "Driver": "exec"}]}],
}


def complete(*, group=None, **fields):
    groups = [{**MINIMAL["TaskGroups"][0], **(group or {})}]
    return complete_job({**MINIMAL, "TaskGroups": groups, **fields})


def group_of(job):
    return job.task_groups[0]


def test_a_minimal_job_gets_the_default_values():
    job = complete()

    assert (job.name, job.namespace, job.region) == ("web", "default", "global")
    assert (job.type, job.priority) == (JobType.SERVICE, 50)
    assert group_of(job).count == 1
    assert group_of(job).ephemeral_disk == EphemeralDisk(size_mb=300)
    task = group_of(job).tasks[0]
    assert task.resources == Resources(cpu=100, memory_mb=300)
    assert task.log_config == LogConfig(max_files=10, max_file_size_mb=10)
    assert task.kill_timeout == 5 * S


@pytest.mark.parametrize(
    ("kind", "attempts", "interval"),
    [("service", 2, 1800 * S), ("batch", 3, 86_400 * S), ("system", 2, 1800 * S)],
)
def test_the_default_restart_policy_depends_on_the_job_type(kind, attempts, interval):
    policy = group_of(complete(Type=kind)).restart_policy

    assert policy == RestartPolicy(
        attempts=attempts, interval=interval, delay=15 * S, mode="fail"
    )


@pytest.mark.parametrize(
    ("kind", "policy"),
    [
        (
            "service",
            ReschedulePolicy(
                delay=30 * S,
                delay_function="exponential",
                max_delay=3600 * S,
                unlimited=True,
            ),
        ),
        (
            "batch",
            ReschedulePolicy(
                attempts=1, interval=86_400 * S, delay=5 * S, delay_function="constant"
            ),
        ),
        ("system", None),
        ("bogus", None),
    ],
)
def test_the_default_reschedule_policy_depends_on_the_job_type(kind, policy):
    assert group_of(complete(Type=kind)).reschedule_policy == policy


def test_a_service_migrates_and_updates_one_at_a_time_by_default():
    job = complete()

    assert group_of(job).migrate == MigrateStrategy(
        max_parallel=1,
        health_check="checks",
        min_healthy_time=10 * S,
        healthy_deadline=300 * S,
    )
    assert group_of(job).update == UpdateStrategy(
        stagger=30 * S,
        max_parallel=1,
        health_check="checks",
        min_healthy_time=10 * S,
        healthy_deadline=300 * S,
        progress_deadline=600 * S,
    )
    assert job.update == UpdateStrategy(stagger=30 * S, max_parallel=1)


@pytest.mark.parametrize("kind", ["batch", "system"])
def test_batch_and_system_jobs_get_no_default_migrate_or_update_block(kind):
    job = complete(Type=kind)

    assert (group_of(job).migrate, group_of(job).update) == (None, None)
    assert job.update == UpdateStrategy()


def test_a_priority_of_zero_is_the_default():
    assert complete(Priority=0).priority == 50


def test_an_explicit_zero_stays():
    job = complete(
        group={
            "Count": 0,
            "Migrate": {"MinHealthyTime": 0, "MaxParallel": None},
            "EphemeralDisk": {"SizeMB": 0},
        },
    )

    assert group_of(job).count == 0
    assert group_of(job).migrate.min_healthy_time == 0
    assert group_of(job).migrate.max_parallel == 1
    assert group_of(job).ephemeral_disk.size_mb == 0


def test_a_groups_blocks_override_the_jobs_field_by_field():
    job = complete(
        Migrate={"MaxParallel": 3, "MinHealthyTime": 5},
        Reschedule={"Delay": 7, "MaxDelay": 9},
        Update={"MaxParallel": 4, "Canary": 1},
        group={
            "Migrate": {"MaxParallel": 2},
            "ReschedulePolicy": {"Delay": 8},
            "Update": {"Canary": 2},
        },
    )

    group = group_of(job)
    assert (group.migrate.max_parallel, group.migrate.min_healthy_time) == (2, 5)
    assert group.migrate.healthy_deadline == 300 * S
    assert (group.reschedule_policy.delay, group.reschedule_policy.max_delay) == (8, 9)
    assert (group.update.max_parallel, group.update.canary) == (4, 2)
    assert job.update == UpdateStrategy(stagger=30 * S, max_parallel=4)


def test_an_update_block_of_zeros_turns_off_the_default_update_strategy():
    zeros = {"Stagger": 0, "MaxParallel": 0, "Canary": 0}

    job = complete(Update=zeros)

    assert (job.update, group_of(job).update) == (UpdateStrategy(), None)


def test_a_batch_jobs_migrate_and_update_blocks_are_kept_for_validation():
    job = complete(
        Type="batch", Migrate={"MaxParallel": 1}, group={"Update": {"Canary": 1}}
    )

    assert group_of(job).migrate is not None
    assert group_of(job).update is not None


def test_affinities_and_spreads_get_a_default_weight():
    job = complete(
        Affinities=[{"LTarget": "a", "RTarget": "b", "Operand": "="}],
        Spreads=[{"Attribute": "c", "SpreadTarget": []}],
    )

    assert job.affinities == (Affinity(l_target="a", r_target="b", operand="="),)
    assert job.spreads == (Spread(attribute="c", weight=50),)


def test_networks_have_no_bandwidth():
    task = {
        "Name": "t",
        "Resources": {"Networks": [{"DynamicPorts": [{"Label": "http"}]}]},
    }

    job = complete(group={"Networks": [{"Mode": "host", "MBits": 0}], "Tasks": [task]})

    assert group_of(job).networks == [NetworkResource(mode="host")]
    assert group_of(job).tasks[0].resources.networks[0].mbits == 0
    assert group_of(job).tasks[0].resources.cpu == 100


def test_a_volume_may_be_named_like_a_field():
    volumes = {"Name": {"Type": "host", "Source": "s", "ReadOnly": None}}

    job = complete(group={"Volumes": volumes})

    assert group_of(job).volumes == {"Name": VolumeRequest(type="host", source="s")}


def test_a_driver_config_is_kept_unchanged():
    config = {"args": [], "x": None, "y": {"z": 1.5}}
    task = {"Name": "t", "Driver": "exec", "Config": config, "Env": {}}

    job = complete(group={"Tasks": [task]})

    assert group_of(job).tasks[0].config == config
    assert group_of(job).tasks[0].env is None


def test_submitted_values_of_server_owned_fields_are_ignored():
    job = complete(
        Status="running", Version=7, Stable=True, SubmitTime=5, CreateIndex=5, JobModifyIndex="x"
    )  # fmt: skip

    assert job == complete()


def test_the_requests_namespace_applies_unless_the_job_names_one():
    assert complete_job(MINIMAL, namespace="prod").namespace == "prod"
    named = {**MINIMAL, "Namespace": "own"}
    assert complete_job(named, namespace="prod").namespace == "own"


def test_a_job_that_names_no_pool_is_in_the_default_one():
    assert complete(NodePool="gpu").node_pool == "gpu"
    assert complete(NodePool="").node_pool == complete().node_pool == "default"


def test_unknown_fields_are_ignored():
    assert complete(Identity="x", group={"Consul": {}}) == complete()


@pytest.mark.parametrize(
    ("fields", "where"),
    [
        ({"Priority": "high"}, "Job.Priority"),
        ({"TaskGroups": {"Name": "g"}}, "Job.TaskGroups"),
        ({"TaskGroups": [5]}, "Job.TaskGroups[0]"),
        ({"TaskGroups": [{"Count": 1.5}]}, "Job.TaskGroups[0].Count"),
        ({"TaskGroups": [{"Migrate": 5}]}, "Job.TaskGroups[0].Migrate"),
        ({"TaskGroups": [{"Tasks": [{"Resources": []}]}]}, "Job.TaskGroups[0].Tasks[0].Resources"),
        ({"Datacenters": [5]}, "Job.Datacenters[0]"),
        ({"Type": 5}, "Job.Type"),
        ({"Priority": 2**70}, "Job"),
        ({"TaskGroups": [{"Services": {"x": 2**70}}]}, "Job"),
    ],
)  # fmt: skip
def test_a_type_error_names_the_path_of_its_field(fields, where):
    with pytest.raises(RequestError) as caught:
        complete_job({**MINIMAL, **fields})

    assert where in str(caught.value)


@pytest.mark.parametrize(
    ("group", "said"),
    [
        ({"ShutdownDelay": "5s"}, f"ShutdownDelay: found a string, expected an integer{IN_NANOSECONDS}"),
        ({"MaxClientDisconnect": "5s"}, f"MaxClientDisconnect: found a string, expected an integer{IN_NANOSECONDS}"),
        ({"Disconnect": {"StopOnClientAfter": "5s"}}, f"Disconnect.StopOnClientAfter: found a string, expected an integer{IN_NANOSECONDS}"),
        ({"ShutdownDelay": 1.5}, "ShutdownDelay: found a number, expected an integer"),
        ({"Migrate": True}, "Migrate: found true or false, expected an object"),
        ({"Networks": [{"DNS": {"Servers": "a"}}]}, "Networks[0].DNS.Servers: found a string, expected a list"),
    ],
)  # fmt: skip
def test_an_optional_field_of_the_wrong_type_gets_our_own_error(group, said):
    with pytest.raises(RequestError) as caught:
        complete_job({**MINIMAL, "TaskGroups": [group]})

    assert str(caught.value) == f"Job.TaskGroups[0].{said}"


def with_one_field(kind, value):
    """Yield `value`, and for each field at any depth of `kind` a block with `value` there."""
    yield value
    for one in getattr(kind, "types", [kind]):
        for field in getattr(one, "fields", ()):
            for inner in with_one_field(field.type, value):
                yield {field.encode_name: inner}
        if hasattr(one, "item_type"):
            yield from ([inner] for inner in with_one_field(one.item_type, value))
        if hasattr(one, "value_type"):
            yield from ({"a": inner} for inner in with_one_field(one.value_type, value))


@pytest.mark.slow
@pytest.mark.parametrize("value", ["5s", 5, 1.5, True, [None], {"a": 1}])
def test_no_field_gets_the_type_error_of_msgspec(value):
    _, *jobs = with_one_field(msgspec.inspect.type_info(Job), value)
    errors = []
    for job in jobs:
        try:
            complete_job(job)
        except RequestError as error:
            errors.append(str(error))

    assert errors
    assert [one for one in errors if "`" in one] == []


@pytest.mark.parametrize("kind", ["service", "batch", "system"])
def test_filling_in_defaults_is_idempotent(kind):
    job = complete(Type=kind)

    again = complete_job(json.loads(encode_json(job)))

    # Whoever sends a service back as it was read also sends an update block.
    assert replace(again, explicit_update=UNSET) == job


RECORDED = Path(__file__).parent / "recorded_job.json"
OURS = {"Status", "Version", "SubmitTime", "CreateIndex", "ModifyIndex", "JobModifyIndex"}  # fmt: skip


def test_a_recorded_job_gets_the_defaults_that_nomad_gave_it():
    recorded = json.loads(RECORDED.read_text())

    job = complete_job(recorded["sent"])
    made = json.loads(encode_json(job))

    # The recorded server is of a version without pools, and without the newer fields.
    assert made.pop("NodePool") == "default"
    for name in made.keys() - recorded["shown"].keys():
        assert not made.pop(name)
    assert without_newer_fields(job, 3) == job
    assert made.keys() == recorded["shown"].keys()
    shown = {name: recorded["shown"][name] for name in made.keys() - OURS}
    assert with_keys_of(shown, made) == shown


def with_keys_of(shown, made):
    if isinstance(shown, dict):
        return {name: with_keys_of(each, made[name]) for name, each in shown.items()}
    if isinstance(shown, list):
        return [with_keys_of(*pair) for pair in zip(shown, made, strict=True)]
    return made


@pytest.mark.parametrize("own", [{}, {"Update": {"Canary": 1}}])
def test_a_group_added_to_a_job_that_was_read_gets_the_default_update(own):
    shown = msgspec.to_builtins(complete().update)

    assert group_of(complete(Update=shown, group=own)) == group_of(complete(group=own))

"""Tests which jobs are invalid, and that the errors have the wording that Nomad's clients know."""

import json
from pathlib import Path

import pytest

from nodestate.jobspec import rules
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.rules import CORE, PAYLOAD, refuse_submission
from nodestate.jobspec.submission import read_submission
from nodestate.model.text import fault_list

S = 1_000_000_000
TASK = {"Name": "t", "Driver": "exec"}
GROUP = {"Name": "g", "Tasks": [TASK]}
JOB = {"ID": "web", "Datacenters": ["dc1"], "TaskGroups": [GROUP]}
LONG = "x" * 1025
TOO_LONG = "characters, at most 1024 are allowed"
AT_MOST_TASKS = "at most 1000 are allowed"
STATIC = {"Label": "a", "Value": 80}


def faults_of(sent):
    return fault_list(rules.faults_of(complete_job(sent)))


def of_job(**fields):
    return faults_of({**JOB, **fields})


def of_group(*, job=None, **fields):
    return faults_of({**JOB, **(job or {}), "TaskGroups": [{**GROUP, **fields}]})


def of_task(**fields):
    return of_group(Tasks=[{**TASK, **fields}])


def in_group(*faults):
    return fault_list([f"Task group g validation failed: {fault_list(faults)}"])


def in_network(*faults):
    return in_group(f"Task group network validation failed: {fault_list(faults)}")


def in_task(*faults, name="t"):
    return in_group(f"Task {name} validation failed: {fault_list(faults)}")


@pytest.mark.parametrize("kind", ["service", "batch", "system"])
def test_a_small_job_is_valid(kind):
    assert of_job(Type=kind) == ""


def test_faults_are_listed_as_nomad_lists_them():
    assert fault_list(["a"]) == "1 error occurred:\n\t* a\n\n"
    assert fault_list(["a", "b"]) == "2 errors occurred:\n\t* a\n\t* b\n\n"
    assert in_group("x").endswith("\t* x\n\n\n\n")


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"ID": ""}, "Missing job ID"),
        ({"ID": "x y"}, "Job ID contains a space"),
        ({"ID": "x\0y"}, "Job ID contains a null character"),
        ({"ID": LONG}, f"Job ID has 1025 {TOO_LONG}"),
        ({"Name": LONG}, f"Job name has 1025 {TOO_LONG}"),
        ({"Namespace": LONG}, f"Job namespace has 1025 {TOO_LONG}"),
        ({"Type": "bogus"}, 'Invalid job type: "bogus"'),
        ({"Priority": 101}, "job priority must be between [1, 100]"),
        ({"Priority": -1}, "job priority must be between [1, 100]"),
        ({"Datacenters": ["dc1", ""]}, "Job datacenter must be non-empty string"),
        (
            {"Datacenters": ["dc1"] * 251},
            "Job has 251 datacenters, at most 250 are allowed",
        ),
        ({"Datacenters": ["dc1", LONG]}, f"Job datacenter has 1025 {TOO_LONG}"),
        ({"TaskGroups": []}, "Missing job task groups"),
        (
            {"TaskGroups": [{**GROUP, "Name": f"g{number}"} for number in range(251)]},
            "Job has 251 task groups, at most 250 are allowed",
        ),
    ],
)
def test_an_invalid_job_field_is_reported(fields, fault):
    assert f"\t* {fault}\n" in of_job(**{"Name": "n", **fields})


def test_an_empty_job_id_is_reported_as_missing_id_and_missing_name():
    assert of_job(ID="").startswith("2 errors occurred:\n\t* Missing job ID\n\t* Missing job name\n")  # fmt: skip


@pytest.mark.parametrize(
    ("groups", "fault"),
    [
        ([{**GROUP, "Name": ""}], "Job task group 1 missing name"),
        ([GROUP, GROUP], "Job task group 2 redefines 'g' from group 1"),
        ([{**GROUP, "Name": LONG}], f"Name of job task group 1 has 1025 {TOO_LONG}"),
    ],
)
def test_a_missing_repeated_or_long_group_name_is_refused(groups, fault):
    assert of_job(TaskGroups=groups) == fault_list([fault])


def test_a_system_job_with_a_count_above_one_is_refused():
    text = of_group(job={"Type": "system"}, Count=2)

    assert text == fault_list(
        ["Job task group g has count 2. Count cannot exceed 1 with system scheduler"]
    )


def test_the_total_count_of_all_groups_is_limited():
    most = [{**GROUP, "Count": 49_999}, {**GROUP, "Name": "h", "Count": 1}]
    more = [most[0], {**most[1], "Count": 2}]

    assert of_job(TaskGroups=most) == ""
    assert of_job(TaskGroups=more) == fault_list(
        ["total count was greater than job_max_count: 50001 > 50000"]
    )


AFFINITY = {"LTarget": "a", "RTarget": "b", "Operand": "="}


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"Affinities": [AFFINITY]}, "System jobs may not have an affinity block"),
        ({"Spreads": [{"Attribute": "a"}]}, "System jobs may not have a spread block"),
    ],
)
def test_a_system_job_may_have_no_affinity_or_spread(fields, fault):
    assert of_job(Type="system", **fields) == fault_list([fault])
    assert of_group(job={"Type": "system"}, **fields) == in_group(fault)


def test_a_system_job_is_not_rescheduled():
    policy = {"Attempts": 1, "Interval": 60 * S, "Delay": 5 * S}

    text = of_group(job={"Type": "system"}, ReschedulePolicy=policy)

    assert text == in_group("System jobs should not have a reschedule policy")


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"Count": -1}, "Task group count can't be negative"),
        ({"Tasks": []}, "Missing tasks for task group"),
        ({"EphemeralDisk": {"SizeMB": 9}, "Tasks": [{**TASK, "LogConfig": {"MaxFiles": 0}}]},
         "minimum DiskMB value is 10; got 9"),
        ({"Tasks": [{**TASK, "Leader": True}, {**TASK, "Name": "u", "Leader": True}]},
         "Only one task may be marked as leader"),
        ({"Tasks": [TASK, TASK]}, "Task 2 redefines 't' from task 1"),
        ({"Tasks": [{**TASK, "Name": LONG}]}, f"Name of task 1 has 1025 {TOO_LONG}"),
        ({"Volumes": {"v": {"Type": "csi", "Source": "s"}}},
         "Volume v has unrecognised type csi: CSI is not supported"),
        ({"Volumes": {"v": {"Type": "host"}}}, "Volume v has an empty source"),
        ({"RestartPolicy": {"Mode": "maybe"}}, 'Unsupported restart mode: "maybe"'),
        ({"RestartPolicy": {"Mode": "delay", "Attempts": 0}},
         'Restart policy "delay" with 0 attempts is ambiguous'),
        ({"RestartPolicy": {"Interval": S, "Attempts": 0}},
         "Interval can not be less than 5s (got 1s)"),
        ({"RestartPolicy": {"Interval": 20 * S}},
         "Restart policy can't restart the TaskGroup 2 times in an interval of 20s "
         "with a delay of 15s"),
    ],
)  # fmt: skip
def test_an_invalid_group_field_is_reported(fields, fault):
    assert of_group(**fields) == in_group(fault)


@pytest.mark.parametrize(
    "fields",
    [
        {"Datacenters": None},
        {"Datacenters": ["dc*", "eu-*"]},
        {"Type": "system", "Update": {"MaxParallel": 1}},
        {"Type": "system", "TaskGroups": [{**GROUP, "Update": {"MaxParallel": 1}}]},
        {"TaskGroups": [{**GROUP, "Tasks": [{**TASK, "Resources": {"CPU": 1}}]}]},
    ],
)
def test_jobs_as_people_write_them_have_no_faults(fields):
    assert of_job(**fields) == ""


@pytest.mark.parametrize(
    ("kind", "block"),
    [("batch", "Update"), ("batch", "Migrate"), ("system", "Migrate")],
)
def test_update_and_migrate_blocks_are_refused_for_the_wrong_job_type(kind, block):
    text = of_group(job={"Type": kind}, **{block: {"MaxParallel": 1}})

    assert text == in_group(f'Job type "{kind}" does not allow {block.lower()} block')


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"MaxParallel": -1}, "MaxParallel must be >= 0 but found -1"),
        ({"HealthCheck": ""}, "Missing HealthCheck"),
        ({"HealthCheck": "manual"}, 'Invalid HealthCheck: "manual"'),
        ({"MinHealthyTime": -S}, "MinHealthyTime is -1s and must be >= 0"),
        ({"HealthyDeadline": -S}, "HealthyDeadline is -1s and must be >= 0"),
        (
            {"MinHealthyTime": 300 * S},
            "MinHealthyTime must be less than HealthyDeadline",
        ),
    ],
)
def test_an_invalid_migrate_block_is_reported(fields, fault):
    assert of_group(Migrate=fields) == in_group(fault)


LIMITED = {
    "Attempts": 2,
    "Interval": 60 * S,
    "Delay": 5 * S,
    "DelayFunction": "constant",
    "Unlimited": False,
}


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"Unlimited": True}, "Reschedule Policy with Attempts = 2, Interval = 1m0s, and Unlimited = true is ambiguous"),
        ({"DelayFunction": "x"}, 'Invalid delay function "x", must be one of ["constant" "exponential" "fibonacci"]'),
        ({"Delay": S}, "Delay cannot be less than 5s (got 1s)"),
        ({"DelayFunction": "exponential", "MaxDelay": S}, "Max Delay cannot be less than Delay 5s (got 1s)"),
        ({"Interval": 14 * S}, "Interval cannot be less than 15s (got 14s)"),
        ({"Attempts": 13}, 'Reschedule Policy can\'t have 13 attempts in an interval of 1m0s and initial delay 5s for the "constant" delay function'),
        ({"DelayFunction": "exponential", "MaxDelay": 10 * S, "Attempts": 7},
         'Reschedule Policy can\'t have 7 attempts in an interval of 1m0s and initial delay 5s for the "exponential" delay function'),
        ({"DelayFunction": "exponential", "MaxDelay": 3600 * S, "Attempts": 4},
         'Reschedule Policy can\'t have 4 attempts in an interval of 1m0s and initial delay 5s for the "exponential" delay function'),
        ({"DelayFunction": "fibonacci", "MaxDelay": 600 * S, "Attempts": 6},
         'Reschedule Policy can\'t have 6 attempts in an interval of 1m0s and initial delay 5s for the "fibonacci" delay function'),
    ],
)  # fmt: skip
def test_an_invalid_reschedule_policy_is_reported(fields, fault):
    assert of_group(ReschedulePolicy={**LIMITED, **fields}) == in_group(fault)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"Attempts": 12},
        {"DelayFunction": "fibonacci", "MaxDelay": 600 * S, "Attempts": 4},
        {"Attempts": 0, "Delay": 0, "Interval": 0},
        {"DelayFunction": "exponential", "MaxDelay": 10 * S, "Attempts": 6},
        {"DelayFunction": "exponential", "MaxDelay": 3600 * S, "Attempts": 3},
    ],
)
def test_a_feasible_reschedule_policy_is_valid(fields):
    assert of_group(ReschedulePolicy={**LIMITED, **fields}) == ""


@pytest.mark.parametrize("function", ["constant", "exponential", "fibonacci"])
def test_a_huge_number_of_reschedule_attempts_is_refused_without_hanging(function):
    policy = {
        **LIMITED,
        "DelayFunction": function,
        "Attempts": 2**62,
        "Interval": 2**62,
        "MaxDelay": 5 * S,
    }

    assert "can't have 4611686018427387904 attempts" in of_group(
        ReschedulePolicy=policy
    )


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"Name": "a/b"}, "Task name cannot include slashes"),
        ({"Driver": ""}, "Missing task driver"),
        ({"Resources": {"CPU": 0}}, fault_list([fault_list(["minimum CPU value is 1; got 0"])])),
        ({"Resources": {"MemoryMB": 9}}, fault_list([fault_list(["minimum MemoryMB value is 10; got 9"])])),
        ({"Resources": {"Networks": [{"MBits": -1}]}}, fault_list(["minimum MBits value is 0; got -1"])),
        ({"LogConfig": {"MaxFiles": 30}},
         "log storage (300 MB) must be less than requested disk capacity (300 MB)"),
        ({"Constraints": [{"Operand": "distinct_hosts"}]},
         "Constraint 1 has disallowed Operand at task level: distinct_hosts"),
    ],
)  # fmt: skip
def test_an_invalid_task_field_is_reported(fields, fault):
    assert of_task(**fields) == in_task(fault, name=fields.get("Name", "t"))


@pytest.mark.parametrize("function", ["exponential", "fibonacci"])
@pytest.mark.parametrize("delay", [0, -1])
def test_a_delay_that_never_grows_is_refused_without_counting_attempts(function, delay):
    policy = {"DelayFunction": function, "Attempts": 2**62, "Delay": delay}

    assert "Delay cannot be less than 5s" in of_group(ReschedulePolicy=LIMITED | policy)


def test_a_task_without_a_name_is_refused():
    assert of_task(Name="") == in_group(
        "Task 1 missing name",
        f"Task  validation failed: {fault_list(['Missing task name'])}",
    )


@pytest.mark.parametrize(
    ("constraint", "why"),
    [
        ({"LTarget": "a"}, "Missing constraint operand"),
        ({"LTarget": "a", "Operand": "="}, 'Operator "=" requires an RTarget'),
        ({"RTarget": "a", "Operand": "="}, "No LTarget provided but is required by constraint"),
        ({"LTarget": "a", "Operand": "~"}, 'Unknown constraint type "~"'),
        ({"Operand": "is_set"}, "No LTarget provided but is required by constraint"),
    ],
)  # fmt: skip
def test_an_invalid_constraint_is_reported_on_job_group_and_task(constraint, why):
    fault = f"Constraint 1 validation failed: {fault_list([why])}"

    assert of_job(Constraints=[constraint]) == fault_list([fault])
    assert of_group(Constraints=[constraint]) == in_group(fault)
    assert of_task(Constraints=[constraint]) == in_task(fault)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("0", "Distinct Property must have an allowed count of 1 or greater: 0 < 1"),
        *(
            (
                text,
                f'Failed to convert RTarget "{text}" to uint64: strconv.ParseUint: '
                f'parsing "{text}": {reason}',
            )
            for text, reason in (
                ("two", "invalid syntax"),
                ("-1", "invalid syntax"),
                ("\u0663", "invalid syntax"),
                (str(2**64), "value out of range"),
                ("9" * 5000, "value out of range"),
            )
        ),
    ],
)
def test_a_distinct_property_count_must_be_a_positive_integer(text, why):
    constraint = {"LTarget": "a", "Operand": "distinct_property", "RTarget": text}
    fault = f"Constraint 1 validation failed: {fault_list([why])}"

    assert of_job(Constraints=[constraint]) == fault_list([fault])
    assert of_group(Constraints=[constraint]) == in_group(fault)


@pytest.mark.parametrize(
    "constraint",
    [
        {"Operand": "distinct_hosts"},
        {"LTarget": "a", "Operand": "distinct_property"},
        {"LTarget": "a", "Operand": "distinct_property", "RTarget": "3"},
        {"LTarget": "a", "Operand": "distinct_property", "RTarget": str(2**64 - 1)},
        {"LTarget": "a", "Operand": "distinct_property", "RTarget": "0" * 5000 + "1"},
        {"LTarget": "a", "Operand": "is_not_set"},
        {"LTarget": "a", "RTarget": "b", "Operand": "set_contains_any"},
    ],
)
def test_a_well_formed_constraint_is_valid(constraint):
    assert of_job(Constraints=[constraint]) == ""


def test_a_repeated_port_label_or_static_port_is_refused():
    second = {"Resources": {"Networks": [{"DynamicPorts": [{"Label": "a"}]}]}}
    third = {"Resources": {"Networks": [{"ReservedPorts": [{**STATIC, "Label": "b"}]}]}}

    text = of_group(
        Networks=[{"ReservedPorts": [STATIC]}],
        Tasks=[{**TASK, **second}, {**TASK, "Name": "u", **third}],
    )

    assert text == in_network(
        "Port label a already in use by taskgroup network",
        "Static port 80 already reserved by taskgroup network:a",
    )


@pytest.mark.parametrize(("count", "is_valid"), [(500, True), (501, False)])
def test_the_number_of_tasks_in_a_job_is_limited(count, is_valid):
    tasks = [{**TASK, "Name": f"t{number}"} for number in range(count)]
    groups = [{**GROUP, "Name": name, "Tasks": tasks} for name in ("a", "b")]

    text = of_job(TaskGroups=groups)

    assert text == (
        "" if is_valid else fault_list([f"Job has 1002 tasks, {AT_MOST_TASKS}"])
    )


@pytest.mark.parametrize(
    ("networks", "count", "found"),
    [
        ([{"DynamicPorts": [{"Label": "x" * 60_000}]}], 1, ""),
        ([{"DynamicPorts": [{"Label": "x" * 65_536}]}], 1, "of task group g have 65"),
        (
            [{"DynamicPorts": [{"Label": "x" * 60_000}]}],
            5000,
            "of all allocations have",
        ),
        ([], 50_000, ""),
    ],
    ids=["one", "large", "together", "most"],
)
def test_the_size_of_networks_is_limited_per_group_and_for_all_allocations(
    networks, count, found
):
    text = of_group(Count=count, Networks=networks)

    assert found in text
    assert bool(text) is bool(found)


@pytest.mark.parametrize("more", [0, 1])
def test_the_number_of_ports_in_a_group_is_limited(more):
    reserved = [{"Label": f"r{port}", "Value": port} for port in range(500)]
    dynamic = [{"Label": f"d{number}"} for number in range(500 + more)]

    text = of_group(Networks=[{"ReservedPorts": reserved, "DynamicPorts": dynamic}])

    fault = "Task group has 1001 ports, at most 1000 are allowed"
    assert text == (in_network(fault) if more else "")


LINUX = {"LTarget": "${attr.kernel.name}", "Operand": "=", "RTarget": "linux"}
RACK = {"Attribute": "${meta.rack}", "SpreadTarget": [{"Value": "r1", "Percent": 1}]}


@pytest.mark.parametrize("more", [0, 1])
def test_the_number_of_constraints_affinities_and_spreads_is_limited(more):
    task = {**TASK, "Constraints": [LINUX] * 50, "Affinities": [LINUX] * 50}
    group = {**GROUP, "Tasks": [task], "Constraints": [LINUX] * 50}
    group |= {"Affinities": [LINUX] * 49, "Spreads": [RACK]}

    text = of_job(
        TaskGroups=[group],
        Constraints=[LINUX] * (48 + more),
        Affinities=[LINUX],
        Spreads=[RACK],
    )

    fault = (
        "There are 251 constraints, affinities and spreads of the job, its groups and its "
        "tasks, at most 250 are allowed"
    )
    assert text == (fault_list([fault]) if more else "")


@pytest.mark.parametrize("more", [0, 1])
def test_the_length_of_constraints_affinities_and_spreads_is_limited(more):
    known = len("${meta.rack}" + "r1") + len("${attr.kernel.name}" + "=")
    long = {**LINUX, "RTarget": "x" * (65_536 - known + more)}

    text = of_job(Constraints=[long], Spreads=[RACK])

    fault = (
        "Constraints, affinities and spreads of the job, its groups and its tasks have "
        "65537 characters, at most 65536 are allowed"
    )
    assert text == (fault_list([fault]) if more else "")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({}, ""),
        ({"Type": "_core"}, CORE),
        ({"Dispatched": True}, ""),
        ({"Payload": "eA=="}, PAYLOAD),
    ],
)
def test_a_core_job_or_a_job_with_a_payload_cannot_be_submitted(fields, reason):
    assert refuse_submission(complete_job({**JOB, **fields})) == reason


RECORDED = json.loads((Path(__file__).parent / "recorded_validations.json").read_text())


@pytest.mark.parametrize("recorded", RECORDED)
def test_update_scaling_and_disconnect_are_judged_as_by_nomad_1_6(recorded):
    job, warnings, _ = read_submission(recorded["job"])

    assert (fault_list(rules.faults_of(job)), warnings) == (
        recorded["error"],
        recorded["warnings"],
    )


def test_canaries_count_towards_the_size_of_a_job():
    job, _, _ = read_submission(
        {"ID": "a", "TaskGroups": [{"Update": {"Canary": 10**9}}]}
    )

    assert "greater than job_max_count: 1000000001 > 50000" in fault_list(
        rules.faults_of(job)
    )

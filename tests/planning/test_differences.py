"""Tests what a dry run shows of the differences between two versions of a job."""

import json
from pathlib import Path

import pytest
from hypothesis import example, given, strategies as st
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model.encoding import encode_json
from nodestate.model.job import (
    Affinity,
    Constraint,
    EphemeralDisk,
    Job,
    RestartPolicy,
    VolumeRequest,
)
from nodestate.model.job_diff import (
    DiffType,
    FieldDiff,
    GroupDiff,
    JobDiff,
    ObjectDiff,
    TaskDiff,
)
from nodestate.model.node import NetworkResource, Port
from nodestate.planning import job_diff
from nodestate.planning.job_diff import STEP_FIELDS
from nodestate.planning.reconciled import Changes
from tests.planning.works import changed, group, job, with_count
from tests.steps import finish


def compare_jobs(old, new, changes):
    return finish(job_diff.compare_jobs(old, new, changes))


def fields_of(diff):
    """Return the fields that differ: type, old and new text, by name."""
    return {
        field.name: (field.type, field.old, field.new)
        for field in diff.fields or ()
        if field.type is not DiffType.NONE
    }


def only_group(old, new):
    diff = compare_jobs(job(old), changed(job(new)), {})
    assert diff.task_groups is not None
    (found,) = diff.task_groups
    return found


def with_task(**fields):
    made = group()
    return replace(made, tasks=(replace(made.tasks[0], **fields),))


def test_the_diff_of_a_new_job_shows_everything_as_added():
    diff = compare_jobs(None, job(group(count=2)), {"web": Changes(placed=2)})

    assert (diff.type, diff.id) == (DiffType.ADDED, "job")
    assert fields_of(diff)["Priority"] == ("Added", "", "50")
    assert diff.objects == (
        ObjectDiff(
            type=DiffType.ADDED,
            name="Datacenters",
            fields=(FieldDiff(type=DiffType.ADDED, name="Datacenters", new="dc1"),),
        ),
    )
    assert diff.task_groups is not None
    (web,) = diff.task_groups
    assert (web.type, web.updates) == (DiffType.ADDED, {"create": 2})
    assert web.tasks[0].annotations == ("forces create",)


def test_server_owned_fields_are_left_out_of_a_diff():
    same = replace(job(), version=7, submit_time=9, modify_index=9, stable=True)

    diff = compare_jobs(job(), same, {"web": Changes(ignored=10)})

    assert diff.type is DiffType.NONE
    assert (diff.fields, diff.objects) == (None, None)
    assert diff.task_groups is not None
    (web,) = diff.task_groups
    assert (web.type, web.updates) == (DiffType.NONE, {"ignore": 10})


@pytest.mark.parametrize(
    ("count", "annotation"), [(11, "forces create"), (9, "forces destroy")]
)
def test_a_changed_count_is_annotated_with_create_or_destroy(count, annotation):
    diff = compare_jobs(job(), changed(with_count(job(), count)), {})

    assert diff.type is DiffType.EDITED
    assert diff.task_groups is not None
    (web,) = diff.task_groups
    assert fields_of(web) == {"Count": ("Edited", "10", str(count))}
    (counted,) = [field for field in web.fields or () if field.name == "Count"]
    assert counted.annotations == (annotation,)


def test_a_changed_task_is_annotated_as_destructive_or_in_place():
    replaced = only_group(group(), with_task(config={"command": "x", "args": ["a"]}))
    in_place = only_group(group(), with_task(kill_timeout=9))

    assert replaced.tasks is not None
    assert in_place.tasks is not None
    assert replaced.type is in_place.type is DiffType.EDITED
    assert replaced.tasks[0].annotations == ("forces create/destroy update",)
    assert in_place.tasks[0].annotations == ("forces in-place update",)
    (config,) = replaced.tasks[0].objects or ()
    assert config.name == "Config"
    assert fields_of(config) == {
        "command": ("Edited", "/bin/sleep", "x"),
        "args[0]": ("Added", "", "a"),
    }


def test_a_group_diff_has_its_fields_tasks_and_update_counts():
    (app,) = group().tasks
    old = group(count=1, tasks=(app, replace(app, name="same")))
    tasks = replace(app, user="www"), old.tasks[1]
    new = replace(old, count=2, tasks=tasks)
    changes = Changes(
        ignored=1,
        placed=2,
        migrated=3,
        stopped=4,
        updated_in_place=5,
        updated=6,
        canaries=7,
    )

    (shown,) = compare_jobs(job(old), job(new), {"web": changes}).task_groups

    count = FieldDiff(
        type="Edited", name="Count", old="1", new="2", annotations=("forces create",)
    )
    user = FieldDiff(type="Added", name="User", new="www")
    assert shown == GroupDiff(
        type="Edited",
        name="web",
        fields=(count,),
        tasks=(
            TaskDiff(
                type="Edited",
                name="app",
                fields=(user,),
                annotations=("forces create/destroy update",),
            ),
            TaskDiff(name="same"),
        ),
        updates={
            "ignore": 1,
            "create": 2,
            "migrate": 3,
            "destroy": 4,
            "in-place update": 5,
            "create/destroy update": 6,
            "canary": 7,
        },
    )


@pytest.mark.parametrize(
    ("is_added", "note"), [(True, "forces create"), (False, "forces destroy")]
)
def test_an_added_or_deleted_group_shows_no_task_name_or_inherited_policy_twice(
    is_added, note
):
    policy = RestartPolicy(attempts=1)
    made = replace(with_task(restart_policy=policy), count=1, restart_policy=policy)
    jobs = job(group("z")), job(made, group("z"))

    web, _ = compare_jobs(*jobs[:: 1 if is_added else -1], {}).task_groups

    (count,), (task,) = web.fields, web.tasks
    assert (count.name, count.annotations, task.annotations) == (
        "Count",
        (note,),
        (note,),
    )
    assert "Name" not in fields_of(task)
    assert "RestartPolicy" in [one.name for one in web.objects]
    assert "RestartPolicy" not in [one.name for one in task.objects]


def test_dynamic_ports_are_shown_by_label_and_without_a_number():
    ports = [
        Port(label="b", value=7, host_network="a"),
        Port(label="a", value=9, host_network="b"),
    ]

    (network,) = only_group(
        group(), group(networks=[NetworkResource(dynamic_ports=ports)])
    ).objects

    shown = [fields_of(one) for one in network.objects]
    assert [(one["Label"][2], "Value" in one) for one in shown] == [
        ("a", False),
        ("b", False),
    ]


@pytest.mark.parametrize(
    ("names", "kind"), [("ab", "Added"), ("", "Deleted"), ("b", "Edited")]
)
def test_a_string_set_that_only_grows_or_shrinks_is_added_or_deleted(names, kind):
    diff = compare_jobs(job(datacenters=("a",)), job(datacenters=tuple(names)), {})

    assert [one.type for one in diff.objects] == [kind]


def test_a_config_value_changed_from_1_to_true_is_shown_as_edited():
    diff = only_group(with_task(config={"x": 1}), with_task(config={"x": True}))

    assert diff.tasks is not None
    (config,) = diff.tasks[0].objects or ()
    assert fields_of(config) == {"x": ("Edited", "1", "true")}


def test_groups_are_matched_by_name_in_a_diff():
    diff = compare_jobs(job(group("a"), group("b")), job(group("b"), group("c")), {})

    types = {one.name: str(one.type) for one in diff.task_groups or ()}
    assert types == {"a": "Deleted", "b": "None", "c": "Added"}


def test_map_entries_are_diffed_key_by_key():
    old = job(meta={"a": "1", "b": "2"}, all_at_once=True)
    new = job(meta={"b": "3", "c": "4"})

    assert fields_of(compare_jobs(old, new, {})) == {
        "AllAtOnce": ("Edited", "true", "false"),
        "Meta[a]": ("Deleted", "1", ""),
        "Meta[b]": ("Edited", "2", "3"),
        "Meta[c]": ("Added", "", "4"),
    }


def test_list_members_are_shown_as_added_or_deleted_and_never_as_edited():
    linux = Constraint(l_target="${attr.kernel.name}", operand="=", r_target="linux")
    hosts = Constraint(operand="distinct_hosts")
    old = job(constraints=(linux,), datacenters=("dc1", "dc2"))
    new = job(constraints=(hosts,), datacenters=("dc2", "dc3"))

    objects = compare_jobs(old, new, {}).objects or ()

    assert [(one.name, str(one.type)) for one in objects] == [
        ("Datacenters", "Edited"),
        ("Constraint", "Added"),
        ("Constraint", "Deleted"),
    ]
    shown = [(field.old, field.new) for field in objects[0].fields or ()]
    assert shown == [("", "dc3"), ("dc1", ""), ("dc2", "dc2")]


def test_volumes_are_compared_by_name():
    old = group(volumes={"data": VolumeRequest(source="a"), "log": VolumeRequest()})
    new = group(volumes={"data": VolumeRequest(source="b")})

    objects = only_group(old, new).objects or ()

    assert [(one.name, str(one.type)) for one in objects] == [
        ("Volume", "Edited"),
        ("Volume", "Deleted"),
    ]


def test_the_migrate_flag_of_a_disk_is_diffed_as_a_field_and_not_a_block():
    old = group()
    new = replace(old, ephemeral_disk=EphemeralDisk(size_mb=10, migrate=True))

    (disk,) = only_group(old, new).objects or ()

    assert (disk.name, disk.objects) == ("EphemeralDisk", None)
    assert fields_of(disk) == {"Migrate": ("Edited", "false", "true")}


anything = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["a", "Volumes", "Config", "Networks"]), inner, max_size=3
        )
    ),
    max_leaves=8,
)


@pytest.mark.sweep
@example(old=[False], new=[0])
@given(old=anything, new=anything)
def test_a_driver_config_of_any_shape_can_be_diffed(old, new):
    """No shape of it is an error, and what differs is found unless it is an empty one."""
    diff = only_group(with_task(config=old), with_task(config=new))

    assert diff.tasks is not None
    # To Python, `False` is `0`.
    before, after = (json.dumps(one, sort_keys=True) for one in (old, new))
    assert (diff.tasks[0].type is DiffType.EDITED) == (before != after)
    encode_json(diff)


def test_a_diff_is_encoded_with_nomads_json_keys():
    affinity = Affinity(l_target="${node.class}", operand="=", r_target="a")
    diff = compare_jobs(job(), job(affinities=(affinity,)), {})

    assert b'"TaskGroups":[' in encode_json(diff)
    assert encode_json(JobDiff(id="a")) == (
        b'{"Type":"None","ID":"a","Fields":null,"Objects":null,"TaskGroups":null}'
    )


def test_diffing_does_not_modify_the_job():
    wanted = job()
    before = encode_json(wanted)

    compare_jobs(wanted, changed(wanted), {})

    assert encode_json(wanted) == before
    assert isinstance(wanted, Job)


def test_a_diff_of_many_fields_yields_between_steps():
    old, new = (
        job(with_task(config={"args": [text] * 10 * STEP_FIELDS})) for text in "ab"
    )

    assert len(list(job_diff.compare_jobs(old, new, {}))) >= 30


RECORDED = json.loads((Path(__file__).parent / "recorded_plans.json").read_text())
ELSEWHERE = {
    "Cores", "Disabled", "HostNetwork", "MemoryMaxMB", "RenderTemplates",
    "MBits", "Migrate", "Stagger", "Value",
}  # fmt: skip
"""Fields and blocks that only one of the two has, or has other defaults for."""


def changes_in(diff, *path):
    """Yield all that is not the same, with where it is."""
    place = (*path, diff.get("Name", ""))
    yield place, diff["Type"], tuple(diff.get("Annotations") or ())
    for field in diff.get("Fields") or ():
        if field["Name"] not in ELSEWHERE and field["Type"] != "None":
            texts = (field.get("Old", ""), field.get("New", ""))
            notes = tuple(field.get("Annotations") or ())
            yield place, field["Type"], field["Name"], *texts, notes
    for key in ("Objects", "TaskGroups", "Tasks"):
        for inner in diff.get(key) or ():
            if inner["Name"] not in ELSEWHERE:
                yield from changes_in(inner, *place)


@pytest.mark.parametrize("plan", RECORDED["plans"], ids=lambda plan: plan["why"])
def test_a_job_diff_has_the_same_changes_as_a_recorded_nomad_servers(plan):
    old, new = complete_job(RECORDED["registered"]), complete_job(plan["job"])

    shown = json.loads(encode_json(compare_jobs(old, new, {})))

    assert sorted(changes_in(shown), key=repr) == sorted(
        changes_in(plan["diff"]), key=repr
    )


def test_a_diff_of_two_versions_has_no_annotations_or_update_counts():
    old, new = job(group(count=1)), job(group(count=2))

    shown = encode_json(finish(job_diff.compare_jobs(old, new)))

    assert b'"Name":"Count","Old":"1","New":"2","Annotations":null' in shown
    assert b'"Updates":null' in shown


def test_unchanged_fields_are_left_out_of_a_diff():
    wanted = job(group(count=1), priority=50)

    diff = compare_jobs(wanted, replace(wanted, priority=60), {})

    assert [field.name for field in diff.fields or ()] == ["Priority"]
    (shown,) = diff.task_groups or ()
    assert (shown.fields, shown.objects) == (None, None)

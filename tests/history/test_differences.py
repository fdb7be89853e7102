"""Tests which fields the history shows of a change, and how it shows them."""

from msgspec.structs import replace

from nodestate.history.differences import FIELDS_MAX, VALUE_LENGTH_MAX, differences
from nodestate.model.acl import ACLPolicy
from nodestate.model.allocation import (
    Allocation,
    DeploymentStatus,
    TaskEvent,
    TaskState,
)
from nodestate.model.job import Job, Task, TaskGroup
from nodestate.model.node import Driver, Hold, Node, NodeEvent
from nodestate.model.text import Timestamp


def shown(before, **changed):
    found = differences(before, replace(before, **changed))
    return {one.name: (one.before, one.after) for one in found}


def test_a_diff_omits_indexes_and_timestamps_but_not_meta_keys_named_like_them():
    node = Node(drivers={"exec": Driver()})
    assert shown(
        node,
        modify_index=9,
        status_updated_at=9,
        computed_class="v1:9",
        drivers={"exec": Driver(update_time=Timestamp(9))},
        attributes={},
        meta={"ModifyIndex": "9"},
    ) == {"Meta.ModifyIndex": (None, "9")}


def test_a_diff_identifies_holds_and_tasks_by_name():
    oncall = Hold(owner="oncall", reason="fan", since=Timestamp(9), actor="a")
    assert shown(Node(), holds=(oncall,)) == {
        "Holds[oncall]": (None, {"Owner": "oncall", "Reason": "fan"})
    }

    def groups(driver):
        return (TaskGroup(name="web", tasks=(Task(name="app", driver=driver),)),)

    assert shown(Job(task_groups=groups("exec")), task_groups=groups("docker")) == {
        "TaskGroups[web].Tasks[app].Driver": ("exec", "docker")
    }


def test_a_failed_task_says_why():
    started, ended = (
        TaskEvent(type="Started"),
        TaskEvent(type="Terminated", display_message="Exit Code: 1"),
    )
    running = TaskState(state="running", events=(started,))
    dead = TaskState(state="dead", finished_at=Timestamp(9), events=(started, ended))
    assert shown(
        Allocation(task_states={"app": running}),
        task_states={"app": dead},
        deployment_status=DeploymentStatus(healthy=False, timestamp=Timestamp(9)),
    ) == {
        "TaskStates.app.State": ("running", "dead"),
        "TaskStates.app.Events": (None, "Terminated: Exit Code: 1"),
        "DeploymentStatus": (None, {"Healthy": False}),
    }


def test_a_failure_is_named_once_even_if_its_event_came_with_an_earlier_report():
    ended = TaskEvent(type="Terminated", exit_code=3)
    waiting = TaskState(state="pending", restarts=1, events=(ended,))
    dead = replace(
        waiting,
        state="dead",
        failed=True,
        events=(ended, TaskEvent(type="Not Restarting", fails_task=True)),
    )
    running = Allocation(task_states={"app": TaskState(state="running")})
    restarted = Allocation(task_states={"app": waiting})
    failed = Allocation(task_states={"app": dead})

    for told in (
        shown(running, task_states=restarted.task_states),
        shown(restarted, task_states=failed.task_states),
        shown(failed, client_status="failed"),
    ):
        assert told["Failure"][1].startswith('task "app": exited with code 3')
    assert "Failure" not in shown(failed, desired_status="stop")
    assert "Failure" not in shown(running, client_status="failed")


def test_a_nodes_events_are_shown_only_if_nothing_else_changed():
    events = (NodeEvent(message="Driver exec is unhealthy"),)
    assert shown(Node(), events=events) == {"Events": (None, events[0].message)}
    assert shown(Node(), events=events, drain=True) == {"Drain": (False, True)}


def test_long_values_are_truncated_around_the_first_difference():
    rules = "x" * 5 * VALUE_LENGTH_MAX
    ((old, new),) = shown(
        ACLPolicy(rules=f"{rules}read{rules}"), rules=f"{rules}deny{rules}"
    ).values()
    assert ("xread" in old, "xdeny" in new) == (True, True)
    assert len(old) == len(new) == VALUE_LENGTH_MAX + 1
    ((_, holds),) = shown(Node(), holds=(Hold(owner="a", reason=rules),)).values()
    assert len(holds) == VALUE_LENGTH_MAX + 1
    assert (
        len(shown(Node(), meta=dict.fromkeys(map(str, range(99)), "a"))) == FIELDS_MAX
    )


def test_reordering_the_os_signals_attribute_is_not_a_change():
    before, same, fewer = (
        Node(attributes={"os.signals": one})
        for one in ("SIGHUP,SIGINT", "SIGINT,SIGHUP", "SIGINT")
    )
    assert differences(before, same) == ()
    assert [one.name for one in differences(before, fewer)] == ["Attributes.os.signals"]

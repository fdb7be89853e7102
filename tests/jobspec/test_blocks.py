"""Tests how a job's blocks are read into typed records, also if some of them are malformed."""

from msgspec.structs import replace

from nodestate.jobspec.block_rules import block_faults
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.shown import shown_job
from nodestate.jobspec.submission import read_submission


def submitted(*tasks):
    tasks = [{"Name": "t", **task} for task in tasks]
    return read_submission({"ID": "web", "TaskGroups": [{"Name": "g", "Tasks": tasks}]})


def test_the_blocks_of_a_job_are_read_once():
    job, *_ = submitted({"Services": [{}]})
    (group,) = job.task_groups
    (task,) = group.tasks

    assert blocks_of(job).of(group, task) is blocks_of(job).of(group, task)
    (service,) = blocks_of(replace(job, name="other")).services_in(group)
    assert service.name == "other-g-t"


def test_two_tasks_with_the_same_name_keep_their_own_blocks():
    job, *_ = submitted({"Services": [{"Name": "a"}]}, {"Services": [{"Name": "b"}]})

    services = blocks_of(job).services_in(job.task_groups[0])

    assert [one.name for one in services] == ["a", "b"]


def test_a_block_of_the_wrong_type_hides_no_other():
    job, warnings, _ = submitted({"Services": "web", "Templates": [{"Perms": "rw"}]})

    assert "Services: Expected `array`" in warnings
    assert 'Failed to parse "rw" as octal' in "".join(block_faults(job))


def test_unreadable_templates_imply_no_constraint():
    job, *_ = submitted({"KillSignal": "SIGINT", "Templates": "x"})

    assert shown_job(job).task_groups[0].constraints is None


def test_an_unreadable_template_may_set_any_variable():
    task = {"Env": {"A": "${NOMAD_PORT_web}"}}

    assert "NOMAD_PORT_web" in submitted(task).warnings
    assert "NOMAD_PORT_web" not in submitted(task | {"Templates": "x"}).warnings


def test_the_same_wrong_value_is_named_whatever_the_order_of_the_keys():
    for template in ({"DestPath": 1, "Splay": "x"}, {"Splay": "x", "DestPath": 1}):
        assert "$[0].DestPath" in submitted({"Templates": [template]}).warnings


def test_the_ids_that_servers_give_services_and_checks_are_not_warned_of():
    service = {"ID": "a", "Checks": [{"ID": "b"}]}

    assert "ID" not in submitted({"Services": [service]}).warnings

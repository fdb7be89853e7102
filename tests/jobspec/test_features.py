"""Tests which features a task group needs from our own agent."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec import docker_config, features
from nodestate.jobspec.blocks import BLOCKS_MAX
from nodestate.jobspec.docker_config import FIRST_OPTIONS, OPTIONS
from nodestate.jobspec.features import demands_of
from nodestate.jobspec.sources import shown_source
from nodestate.jobspec.submission import read_submission
from nodestate.jobspec.template_functions import FIRST_FUNCTIONS, PARSED_CHARACTERS_MAX
from nodestate.languages.templating import FUNCTIONS

TEMPLATE = {"EmbeddedTmpl": "x", "DestPath": "local/x"}


def job_of(*tasks, **of_group):
    named = [
        {"Name": f"t{number}", "Driver": "raw_exec", **task}
        for number, task in enumerate(tasks)
    ]
    group = {"Name": "g", "Tasks": named, **of_group}
    return read_submission({"ID": "web", "TaskGroups": [group]}).job


def needed(*tasks, **of_group):
    job = job_of(*tasks, **of_group)
    found = demands_of(job, job.task_groups[0])
    return [(demand.feature, name) for demand, name in found.items()]


def test_a_feature_is_listed_once_with_the_first_task_that_needs_it():
    with_template = {"Templates": [TEMPLATE]}

    assert needed({}, with_template, with_template) == [("templates", "t1")]


def test_only_an_old_version_of_a_job_runs_without_its_services():
    task = {"Identity": {"Env": True}, "Services": [{"Name": 1}]}
    job = job_of(task, Services=[{"Name": "web"}] * (BLOCKS_MAX + 1))
    (group,) = job.task_groups

    assert [one.feature for one in demands_of(job, group)] == ["blocks.many"]
    assert not demands_of(replace(job, strict=UNSET), group)


def test_a_task_over_the_block_limit_needs_the_many_blocks_feature():
    task = {"Templates": [TEMPLATE] * (BLOCKS_MAX + 1)}

    assert ("blocks.many", "t0") in needed(task)


def test_demands_are_computed_once_for_a_version():
    job = job_of({"Templates": [TEMPLATE]})
    (group,) = job.task_groups

    assert demands_of(job, group) is demands_of(replace(job, modify_index=9), group)


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("https://host/f.zip", None),
        ("http::https://bucket.s3.amazonaws.com/f", None),
        ("${meta.mirror}/f", None),
        ("git::https://me:hush@host/r", "git"),
        ("github.com/o/${NOMAD_JOB_NAME}", "git"),
        ("git@host:o/r.git", "git"),
        ("s3://bucket/f", "s3"),
        ("bucket.s3.amazonaws.com/f", "s3"),
        ("gcs::https://host/f", "gcs"),
        ("hush:hush@host/f", "other"),
        ("file:///f", "other"),
        ("https://host/f.zip//part", "subdirectory"),
        ("https://host/folder/", "directory"),
        ("https://host/f?checksum=file:https://host/sums", "checksum-file"),
    ],
)
def test_an_artifact_that_is_not_a_plain_download_needs_a_further_feature(source, kind):
    job = job_of({"Artifacts": [{"GetterSource": source}]})

    _, *more = demands_of(job, job.task_groups[0])

    assert [one.feature for one in more] == ([f"artifacts.{kind}"] if kind else [])
    assert "hush" not in str(more)


@pytest.mark.parametrize(
    ("source", "shown"),
    [
        ("https://me:hush@host/f?key=hush#hush", "https://host/f"),
        ("git::https://me:hu/sh@host/f", "git::https://host/f"),
        ("https://me:hu?sh@host/f", "https://..."),
        ("https://host/f?to=a@b&key=hush", "https://..."),
    ],
)
def test_a_source_is_shown_without_credentials(source, shown):
    assert shown_source(source) == shown


@pytest.mark.parametrize(
    ("fields", "more"),
    [
        ({"EmbeddedTmpl": '{{ env "a" }} key nomadVar {{/* key */}}'}, []),
        ({"EmbeddedTmpl": '{{ key "a" }}{{ made }}'}, ["templates.key", "templates.made"]),
        ({"EmbeddedTmpl": "{{ key }}<< nomadServices >>", "LeftDelim": "<<", "RightDelim": ">>"}, ["identity"]),
        ({"EmbeddedTmpl": '{{ nomadVar "a" }}' + " " * PARSED_CHARACTERS_MAX}, ["identity"]),
        ({"EmbeddedTmpl": "{{ if }}"}, []),
        ({"EmbeddedTmpl": '{{ service "a" }}{{ services }}'}, ["templates.service", "templates.services", "identity"]),
        ({"EmbeddedTmpl": '{{- range $i, $a := service "a" }}' + " " * PARSED_CHARACTERS_MAX}, ["templates.service", "identity"]),
        ({"EmbeddedTmpl": '{{ $service := env "service" }} service "a"' + " " * PARSED_CHARACTERS_MAX}, []),
    ],
)  # fmt: skip
def test_a_template_needs_features_for_its_functions_and_identity_for_reads(
    fields, more
):
    found = needed({"Templates": [TEMPLATE | fields]})

    assert [feature for feature, _ in found] == ["templates", *more]


@pytest.mark.parametrize("driver", ["raw_exec", "docker"])
def test_a_change_script_needs_only_templates(driver):
    block = TEMPLATE | {"ChangeMode": "script", "ChangeScript": {"Command": "a"}}

    found = needed({"Driver": driver, "Templates": [block]})

    assert [feature for feature, _ in found] == ["templates"]


def container(**config):
    return {"Driver": "docker", "Config": {"image": "box:1", **config}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("config", "feature"),
    [
        ({"ports": ["http"], "labels": [{"a": 1}], "cap_add": ["CAP_CHOWN"]}, None),
        ({"volumes": ["local/a:/a", "../alloc/data:/b", ".:/c"]}, None),
        ({"mount": [{"type": "tmpfs", "target": "/a"}], "privileged": False}, None),
        ({"args": {"not": "a list"}}, None),
        ({"interactive": True, "ipc_mode": "private"}, None),
        ({"security_opt": ["no-new-privileges", "no-new-privileges:true"]}, None),
        ({"logging": [{"config": [{"max-size": "1m"}]}]}, None),
        ({"tty": True}, "docker.option.tty"),
        ({"logging": [{"type": "journald"}]}, "docker.log_driver.journald"),
        ({"logging": {"driver": "syslog"}}, "docker.log_driver.syslog"),
        ({"runtime": "runc"}, "docker.runtime.runc"),
        ({"devices": [{"host_path": "/dev/dri"}]}, "docker.device./dev/dri"),
        ({"ipc_mode": "container:other"}, "docker.privileged"),
        ({"pid_mode": "host"}, "docker.privileged"),
        ({"userns_mode": "host"}, "docker.privileged"),
        ({"uts_mode": "${meta.mode}"}, "docker.privileged"),
        ({"security_opt": ["seccomp=unconfined"]}, "docker.privileged"),
        ({"security_opt": ["no-new-privileges=false"]}, "docker.privileged"),
        ({"security_opt": ["seccomp:/etc/profile.json"]}, "docker.seccomp_file"),
        ({"privileged": "true"}, "docker.privileged"),
        ({"cap_add": ["NET_RAW"]}, "docker.cap.net_raw"),
        ({"cap_add": ["ALL"]}, "docker.cap.all"),
        ({"volumes": ["/srv:/a"]}, "docker.volumes"),
        ({"volumes": ["..:/a"]}, "docker.volumes"),
        ({"volumes": ["../.tasks.json:/a"]}, "docker.volumes"),
        ({"volumes": ["local/../../../other:/a"]}, "docker.volumes"),
        ({"volumes": ["${meta.path}:/a"]}, "docker.volumes"),
        (
            {"mounts": [{"type": "bind", "source": "/", "target": "/a"}]},
            "docker.volumes",
        ),
        ({"mount": [{"source": "named", "target": "/a"}]}, "docker.volumes"),
    ],
)
def test_a_privileged_or_unknown_docker_option_needs_a_feature(config, feature):
    assert needed(container(**config)) == ([(feature, "t0")] if feature else [])


def test_no_option_or_function_is_added_without_a_feature_of_its_own():
    """Servers take each of these for granted, also of an agent of an earlier release."""
    assert len(FIRST_OPTIONS) == len(FIRST_OPTIONS & OPTIONS) == 41
    assert len(FIRST_FUNCTIONS) == len(FIRST_FUNCTIONS & FUNCTIONS) == 103


def test_a_new_docker_option_or_template_function_gets_its_own_feature(monkeypatch):
    for module in (docker_config, features):
        monkeypatch.setattr(module, "OPTIONS", OPTIONS | {"later"})
    monkeypatch.setattr(features, "FUNCTIONS", FUNCTIONS | {"later"})
    templates = {"Templates": [TEMPLATE | {"EmbeddedTmpl": "{{ later }}"}]}
    later = {"docker.option.later", "templates.later"}

    assert later <= dict(needed(container(later=1) | templates)).keys()
    assert later <= features.later_features()


def test_a_service_with_address_mode_alloc_needs_a_docker_feature():
    service = {"Name": "web", "Provider": "nomad", "AddressMode": "alloc"}

    assert needed(container(), Services=[service]) == [("docker.address_mode", "t0")]


def test_raw_exec_with_a_bridge_or_a_volume_needs_a_feature():
    mounting = {"VolumeMounts": [{"Volume": "v", "Destination": "/v"}]}

    assert needed({}, Networks=[{"Mode": "bridge"}]) == [("raw_exec.bridge", "t0")]
    assert ("raw_exec.volumes", "t0") in needed(mounting)

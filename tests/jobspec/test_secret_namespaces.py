"""Tests the warning for a `secret` block that reads `default` from a job of another namespace."""

import json

import pytest

from nodestate.jobspec.submission import read_submission
from tests.build import group_body, job_body
from tests.cli.conftest import run_command

WARNING = (
    'Task "grp.app": the secret "db" reads the namespace "default" '
    'without config { namespace = "shop" }'
)


def job(**secret):
    secrets = [{"Name": "db", "Provider": "nomad", "Path": "a", **secret}]
    tasks = [group_body()["Tasks"][0] | {"Secrets": secrets}]
    return job_body(TaskGroups=[group_body(Tasks=tasks)])


@pytest.mark.parametrize(
    ("namespace", "secret", "is_warned"),
    [
        ("shop", {}, True),
        ("shop", {"Config": {}}, True),
        ("shop", {"Config": {"namespace": "default"}}, False),
        ("shop", {"Config": {"namespace": "shop"}}, False),
        ("shop", {"Provider": "vault"}, False),
        ("default", {}, False),
    ],
)
def test_a_secret_that_names_no_namespace_is_warned_of(namespace, secret, is_warned):
    text = read_submission(job(**secret), namespace=namespace).warnings

    assert (WARNING in text, "reads the namespace" in text) == (is_warned, is_warned)


@pytest.mark.parametrize("namespace", ["shop", "*"])
def test_validate_knows_the_namespace_of_the_environment(namespace):
    ran = run_command(
        ["job", "validate", "-"],
        typed=json.dumps(job()),
        environment={"NODESTATE_NAMESPACE": namespace},
    )

    assert (ran.code, "the secret" in ran.out) == (0, namespace == "shop")

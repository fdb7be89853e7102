"""Tests that the guides work with the token that the security guide gives to a team."""

import re
import sys

import pytest

from nodestate.testing import running_cluster
from tests.cluster.running import STEADY
from tests.manual.test_documentation import commands_of, text_of
from tests.manual.test_readme import Reader
from tests.runner.warm_command_line import prepared
from tests.server.rpc.test_guides import DOCKER_GUIDE, docker_with_busybox
from tests.server.rpc.test_without_consul import start
from tests.waiting import until

SECURITY_GUIDE = "docs/operate/security.md"
SHARING_A_CLUSTER = (
    *(f"docs/jobs/{one}.md" for one in ("batch", "deployments", "docker", "run-a-job")),
    *("docs/jobs/services.md", "docs/jobs/variables.md", "docs/operate/production.md"),
)


def commands(page, beginning):
    return [one for one, _ in commands_of(page) if one.startswith(beginning)]


def the_docker_guide_of_a_team(directory):
    def succeed(command):
        ran = reader.run(command)
        assert ran.returncode == 0, ran.stdout
        return ran.stdout.strip()

    docker = docker_with_busybox(directory)
    (programs := directory / "bin").mkdir()
    reader = Reader(DOCKER_GUIDE, programs, directory)
    with (
        prepared(programs / "nodestate"),
        running_cluster(settings={**STEADY, "acl_enabled": True}) as cluster,
    ):
        environment, secret = reader.environment, "-t '{{.SecretID}}'"
        environment["NODESTATE_ADDR"] = cluster.processes[0].files.url
        environment["NODESTATE_TOKEN"] = succeed(f"nodestate acl bootstrap {secret}")
        flags = re.search("`(-service-namespace .*)`", text_of(SECURITY_GUIDE))[
            1
        ].split()
        flags += ["-dns=127.0.0.1:8600", "-docker", "-network-interface=docker0"]
        words = [sys.executable, "-m", "nodestate", "node", "agent", *flags]
        words += [f"-data-dir={directory / 'node'}"]
        start(
            directory,
            "node",
            *words,
            env=environment | {"DOCKER_HOST": docker.endpoint},
        )
        for beginning in (
            "nodestate namespace",
            "nodestate acl policy apply shop-team",
        ):
            succeed(*commands(SECURITY_GUIDE, beginning))
        until(lambda: "ready" in succeed("nodestate node status"))
        token = succeed(f"nodestate acl token create -policy shop-team {secret}")
        environment |= {"NODESTATE_TOKEN": token, "NODESTATE_NAMESPACE": "shop"}

        for command in commands(DOCKER_GUIDE, ("nodestate var put", "cat >")):
            succeed(command)
        assert "Warning" not in succeed("nodestate job run -detach httpd.nomad.hcl")
        assert succeed("nodestate job wait httpd").endswith("is healthy")

        (shell,) = commands(DOCKER_GUIDE, "nodestate alloc exec")
        assert succeed(f"echo 'echo $PASSWORD' | {shell}") == "hunter2"
        call = "wget -qO- http://httpd.service.consul:8080"
        assert succeed(f"echo '{call}' | {shell}") == "Hello"
        (logs,) = commands(DOCKER_GUIDE, "nodestate alloc logs")
        until(lambda: "response:200" in succeed(logs))
        for command in commands("docs/jobs/variables.md", "nodestate var"):
            succeed(command)
        assert "403" in reader.run("nodestate var put -namespace default a k=v").stdout


@pytest.mark.release
def test_the_docker_guide_works_with_a_teams_token(play_with_docker):
    play_with_docker(the_docker_guide_of_a_team)


@pytest.mark.parametrize("pattern", [r'(?m)^job "(\w+)"', r"var put (nomad/\S+)"])
def test_no_guide_takes_the_job_or_the_variable_of_another(pattern):
    names = [x for one in SHARING_A_CLUSTER for x in re.findall(pattern, text_of(one))]

    assert sorted(names) == sorted(set(names))

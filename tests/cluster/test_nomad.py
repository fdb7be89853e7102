"""Tests Nomad's own unmodified command line against three servers.

Servers and commands have a network of their own with nothing but loopback: Nomad looks for
clouds and other services wherever it runs.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.real.doctor import NAMESPACES, examine
from nodestate.testing import running_cluster
from tests.cluster.running import STEADY

ROOT = Path(__file__).parent.parent.parent
PLACE = ROOT / ".data" / "nomad"
NOMAD = PLACE / "bin" / "nomad"
# Later versions are not under an open-source licence.
INSTALL = (
    f"micromamba create -y -p {PLACE.relative_to(ROOT)}"
    " -c conda-forge --override-channels nomad=1.6.3"
)
COMMAND_S_MAX = 90.0

ACCESS = """
1    node status                                     Permission denied
0    acl bootstrap                                   Type = management
1    acl bootstrap                                   ACL bootstrap already done
0    acl token self                                  Type = management
0    ui -authenticate -show-url                      ?ott=
0    acl policy apply anonymous all.hcl              Successfully wrote
0    acl policy info anonymous                       Name = anonymous
0    acl policy list                                 anonymous
0    acl role create -name=all -policy=anonymous     Policies = anonymous
0    acl role list                                   all <none> anonymous
0    acl token create -name=ci -role-name=all        Type = client
0    acl token list                                  ci client false
"""
"""What each ends with, what is typed after `nomad`, and words of what it prints."""

WORK = """
0    server members                                  alive true 3
0    operator raft list-peers                        follower true 3

0    node status                                     dc1 simulated-00000 <none> false
0    node status -allocs                             simulated-00000
0    node status {node}                              Allocated Resources
0    node status -verbose {node}                     Attributes
0    node status -json {node}                        "Reserved": {
0    node eligibility -disable {node}                ineligible for scheduling
0    node eligibility -enable {node}                 eligible for scheduling
1    node eligibility -enable 00000000               No node(s) with prefix or id
0    node pool apply gpu.hcl                         Successfully applied
0    node pool info gpu                              rack = r1
0    node pool list                                  gpu <none>
0    node pool nodes default                         simulated-00000
0    node pool jobs default                          No jobs
0    node pool delete gpu                            Successfully deleted

0    job init                                        Example job file written
0    job validate example.nomad.hcl                  validation successful
1    job plan example.nomad.hcl                      (1 create)
0    job init -short short.hcl                       Example job file written
0    job validate short.hcl                          validation successful
0    job validate web.hcl                            validation successful
1    job plan web.hcl                                (2 create)
0    job run web.hcl                                 finished with status "complete"
0    job plan web.hcl                                (2 ignore)
0    job status                                      web service 50 running
0    job status web                                  Desired Status
0    alloc status {alloc}                            Job ID = web
0    alloc status -verbose {alloc}                   Placement Metrics
0    eval status {eval}                              TriggeredBy = job-register
0    eval list                                       job-register
0    node status -verbose {busy}                     app 0 run running

0    node drain -enable -yes -deadline 5s {busy}     have stopped
0    node status {busy}                              Node drain complete
0    node drain -disable -yes {busy}                 drain strategy unset
0    job stop -purge web                             finished with status "complete"
1    job status web                                  No job(s) with prefix or ID "web"
"""

DEPLOYMENTS = """
0    job run shop.hcl                                Deployment completed successfully
0    scaling policy list                             true horizontal Namespace:default
0    scaling policy info {policy}                    Max = 4
1    job plan -var=release=2 shop.hcl                (1 canary, 1 ignore)
0    job run -detach -var=release=2 shop.hcl         registration successful
0    deployment status {canary}                      requires manual promotion
1    job scale shop 3                                blocked due to active deployment
0    deployment pause {canary}                       paused
0    deployment list                                 shop 1 paused
0    deployment resume -detach {canary}              resumed
0    job promote shop                                Deployment completed successfully
0    job history -p shop                             Version = 1 Stable = true
0    job scale shop 2                                Deployment completed successfully
0    job scaling-events shop                         app 2 1
0    job run -detach -preserve-counts shop.hcl       registration successful
0    deployment fail -detach {second}                Auto-reverted to job version 2
0    job deployments shop                            rolling back to job version 2
0    job revert shop 1                               Deployment completed successfully
0    job status shop                                 Latest Deployment
"""

FILES = {
    "shop.hcl": """
variable "release" {
  default = "1"
}

job "shop" {
  group "app" {
    update {
      canary           = 1
      auto_revert      = true
      min_healthy_time = "10ms"
    }

    scaling {
      min = 1
      max = 4
    }

    task "app" {
      driver = "raw_exec"

      config {
        command = "/opt/shop-${var.release}"
      }
    }
  }
}
""",
    "gpu.hcl": """
node_pool "gpu" {
  meta {
    rack = "r1"
  }
}
""",
    "all.hcl": """
namespace "*" {
  policy = "write"
}
node {
  policy = "write"
}
""",
    "web.hcl": """
job "web" {
  datacenters = ["dc1"]

  group "app" {
    count = 2

    task "app" {
      driver = "raw_exec"

      config {
        command = "/bin/sleep"
        args    = ["1000"]
      }

      resources {
        cpu    = 100
        memory = 64
      }
    }
  }
}
""",
}


@pytest.mark.slow
@pytest.mark.skipif(not NOMAD.exists(), reason=f"needs Nomad 1.6.3: {INSTALL}")
def test_nomads_commands_end_with_the_expected_output_against_our_servers(tmp_path):
    if reason := examine().reason_against(2):
        pytest.skip(reason)
    in_a_box = 'ip link set lo up && exec "$@"'
    program = (sys.executable, "-m", __name__, tmp_path)

    ran = subprocess.run(
        [*NAMESPACES, "sh", "-c", in_a_box, "box", *program],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (ran.returncode, ran.stdout) == (0, ""), ran.stderr


def differences(directory):
    """Type all commands, and yield what is not as it should be."""
    for name, text in FILES.items():
        (directory / name).write_text(text)
    with running_cluster(3, settings={**STEADY, "acl_enabled": True}) as cluster:
        terminal = Terminal(cluster, directory)
        yield from terminal.differences(ACCESS)
        cluster.run_agents(3)
        yield from terminal.differences(WORK)
        yield from terminal.differences(DEPLOYMENTS)


class Terminal:
    """Where commands are typed; once there is a secret, it is in the environment.

    What a name in braces was found to be, it stays: what runs there moves.
    """

    def __init__(self, cluster, directory):
        self._client = cluster.client
        self._directory = directory
        self._found = {}
        self._environment = {"PATH": os.defpath, "NOMAD_ADDR": cluster.url}

    def differences(self, commands):
        for line in filter(None, commands.splitlines()):
            code, command, words = re.split(r"\s{2,}", line)
            command = re.sub(r"{(\w+)}", self._look_up, command)
            ran = self._type(command)
            if (ran.returncode, words in " ".join(ran.stdout.split())) != (
                int(code),
                True,
            ):
                yield f"nomad {command}: {ran.returncode}, not {code} and {words!r}"
                yield ran.stdout
            if secret := re.search(r"Secret ID\s+= (\S+)", ran.stdout):
                self._environment.setdefault("NOMAD_TOKEN", secret[1])

    def _type(self, command):
        return subprocess.run(
            [NOMAD, *command.split()],
            cwd=self._directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )

    def _look_up(self, name):
        if name[1] not in self._found:
            self._found[name[1]] = LOOK_UPS[name[1]](self._client)
        return self._found[name[1]]


def busy_node(client):
    return next(
        listed[0].node_id
        for listed in client.allocations.watch()
        if listed and listed[0].client_status == "running"
    )


def awaiting_promotion(client):
    """Return the id of the deployment whose canary is healthy, once there is one."""
    return next(
        one.id
        for one in client.jobs.deployment.watch("shop")
        if one and one.is_active and one.task_groups["app"].healthy_allocs
    )


LOOK_UPS = {
    "node": lambda client: client.nodes.list()[0].id,
    "busy": busy_node,
    "alloc": lambda client: client.allocations.list()[0].id,
    "policy": lambda client: client.scaling_policies.list()[0].id,
    "canary": awaiting_promotion,
    "second": awaiting_promotion,
    "eval": lambda client: client.allocations.list()[0].eval_id,
}
"""What a command names in braces."""


if __name__ == "__main__":
    sys.stdout.write("\n".join(differences(Path(sys.argv[1]))))

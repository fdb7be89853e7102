"""Tests that work which should run does run, by counting real processes on
agents of Nomad 1.6.3.
"""

from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

SETTINGS = {"heartbeat_ttl_s_min": 1.0, "heartbeat_grace_s": 30.0}
JOB = """
job "NAME" {
  type = "TYPE"
  group "app" {
    GROUP
    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["VERSION"]
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
"""
STOPS_ON = """
    stop_after_client_disconnect = "8s"
    constraint {
      attribute = "${node.unique.name}"
      value     = "NODE"
    }
"""
OLD, NEW, OTHER, BROKEN = "7001", "7002", "7003", "no-number"
"""What the tasks sleep for, which tells their processes apart."""


def processes(version):
    """Return the ids of the tasks that run a version; the box has no other processes."""
    found = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if path.read_text() == f"/bin/sleep\0{version}\0":
                found.add(int(path.parent.name))
    return found


class Fleet:
    """One server, and its agents."""

    def __init__(self, cluster, directory, agent_count):
        self.cluster, self.client = cluster, cluster.client
        (address,) = open_agents_ports(cluster)
        self.agents = [Agent(directory, n + 1, address) for n in range(agent_count)]
        until(lambda: len(self.node_ids()) == agent_count)

    def node_ids(self):
        return [one.id for one in self.client.nodes.list() if one.status == "ready"]

    def nomad(self, *words, **more):
        return nomad(self.cluster.url, *words, **more)

    def run(self, version, group="", *, name="web", kind="service"):
        text = JOB.replace("NAME", name).replace("TYPE", kind)
        text = text.replace("GROUP", group).replace("VERSION", version)
        self.nomad("job", "run", "-detach", "-", typed=text)

    def runs(self, version, count, name="web"):
        """Say whether so many processes run, and the server shows as many."""
        listed = self.client.jobs.allocations(name)
        shown = sum(one.client_status == "running" for one in listed)
        return len(processes(version)) == shown == count

    def deployment_is(self, version_number, status):
        found = self.client.jobs.deployment("web")
        return found and (found.job_version, found.status) == (version_number, status)


@contextmanager
def running_fleet(directory, agent_count=1):
    with running_cluster(settings=SETTINGS) as cluster:
        yield Fleet(cluster, directory, agent_count)


def a_broken_version_of_a_service_without_an_update_block(directory):
    group = "count = 4\nrestart { attempts = 0 }\nreschedule {\nattempts = 0\nunlimited = false\n}"
    with running_fleet(directory, 2) as fleet:
        fleet.run(OLD, group)
        until(lambda: fleet.deployment_is(0, "successful"))
        before = processes(OLD)
        assert len(before) == 4

        fleet.run(BROKEN, group)
        until(lambda: fleet.deployment_is(1, "failed") and fleet.runs(OLD, 3))
        assert processes(OLD) < before

        fleet.run(NEW, group)
        for count in range(1, 5):
            until(lambda count=count: len(processes(NEW)) >= count)
            assert len(processes(OLD) | processes(NEW)) >= 3
        until(lambda: fleet.deployment_is(2, "successful") and fleet.runs(NEW, 4))
        assert not processes(OLD)


def work_that_its_agent_stopped_while_the_servers_were_away(directory):
    """One allocation on each agent: with two that are overdue, an agent stops neither."""
    with running_fleet(directory, 2) as fleet:
        fleet.run(
            OTHER, STOPS_ON.replace("NODE", "client1"), name="report", kind="batch"
        )
        fleet.run(OLD, STOPS_ON.replace("NODE", "client2"))
        until(lambda: fleet.runs(OLD, 1) and fleet.runs(OTHER, 1, "report"))
        assert fleet.deployment_is(0, "running")

        fleet.cluster.processes[0].kill()
        until(lambda: not processes(OLD) and not processes(OTHER))
        fleet.cluster.start()

        until(lambda: fleet.runs(OLD, 1) and fleet.runs(OTHER, 1, "report"))
        until(lambda: fleet.deployment_is(0, "successful"))


def a_restore_to_an_older_version(directory):
    group = 'count = 2\nupdate { min_healthy_time = "1s" }'
    with running_fleet(directory) as fleet:
        fleet.run(OLD, group)
        until(lambda: fleet.deployment_is(0, "successful"))
        fleet.cluster.checkpoint()
        fleet.run(NEW, group)
        until(lambda: fleet.deployment_is(1, "successful") and not processes(OLD))

        fleet.cluster.rewind()
        until(lambda: fleet.runs(OLD, 2) and not processes(NEW))

        fleet.run(OTHER, group)
        until(lambda: fleet.runs(OTHER, 2) and not processes(OLD))


def a_changed_system_job_on_closed_and_draining_nodes(directory):
    with running_fleet(directory, 3) as fleet:
        closed, drained, _ = fleet.node_ids()
        fleet.run(OLD, kind="system")
        until(lambda: fleet.runs(OLD, 3))
        before = processes(OLD)
        fleet.nomad("node", "eligibility", "-disable", closed)
        fleet.nomad("node", "drain", "-enable", "-ignore-system", "-detach", drained)

        fleet.run(NEW, kind="system")
        until(lambda: len(processes(NEW)) == 1 and len(processes(OLD)) == 2)
        wanted = [
            one.job_version
            for one in fleet.client.jobs.allocations("web")
            if one.desired_status == "run"
        ]
        assert (sorted(wanted), processes(OLD) < before) == ([0, 0, 1], True)

        fleet.nomad("node", "eligibility", "-enable", closed)
        until(lambda: len(processes(NEW)) == 2 and len(processes(OLD)) == 1)


@pytest.mark.release
@pytest.mark.parametrize(
    "story",
    [
        a_broken_version_of_a_service_without_an_update_block,
        work_that_its_agent_stopped_while_the_servers_were_away,
        a_restore_to_an_older_version,
        a_changed_system_job_on_closed_and_draining_nodes,
    ],
)
def test_the_wanted_processes_run_on_nomads_agents_after_updates_and_outages(
    story, tmp_path_factory
):
    play_in_box(story, tmp_path_factory.mktemp("box"))

"""Tests holds on nodes with the unmodified command line and agents of Nomad 1.6.3."""

import re
import subprocess
import sys

import pytest

from tests.server.rpc.box import WAIT_S_MAX, nomad, play_in_box, start_nomad
from tests.server.rpc.test_real_stories import SECOND, running_site, sleeping
from tests.waiting import until

DRAINS_ON_SHUTDOWN = {
    "client": 'drain_on_shutdown { deadline = "10s" }',
    "more": "leave_on_terminate = true",
}
SINGLE = """
variable "gate" {}

job "single" {
  group "g" {
    meta { nodestate_start_first = "true" }
    update { min_healthy_time = "1s" }
    migrate { min_healthy_time = "1s" }
    task "gate" {
      driver = "raw_exec"
      lifecycle { hook = "prestart" }
      config {
        command = "/bin/sh"
        args    = ["-c", "until [ -e ${var.gate} ]; do sleep 0.1; done"]
      }
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["1001"]
      }
    }
  }
}
"""


def owners(site, agent):
    return [one.owner for one in site.client.nodes.read(agent.node_id).holds or ()]


def nomads_commands_and_a_restart_leave_a_hold_alone(directory):
    with running_site(directory) as site:
        agent, nodes = site.join(), site.client.nodes
        id_, processes = agent.node_id, site.run("web", 1000)
        nodes.hold(id_, "oncall", reason="packet loss")

        def node(words, exits=0):
            return nomad(site.url, "node", *words.split(), exits=exits)

        assert "ineligible" in node("status")
        assert "Node hold placed" in node(f"status {id_}")
        assert "packet loss" in node(f"status -verbose {id_}")
        for opening in ("eligibility -enable", "drain -disable -yes"):
            assert "held by oncall (packet loss)" in node(f"{opening} {id_}", exits=1)

        agent.kill()
        agent.start()
        until(lambda: nodes.read(id_).holds[0].ready_index)
        assert nodes.read(id_).scheduling_eligibility == "ineligible"
        assert (owners(site, agent), sleeping(1000)) == (["oncall"], processes)

        assert "Drain complete" in node(f"drain -enable -force -yes {id_}")
        until(lambda: not sleeping(1000))
        assert owners(site, agent) == ["eligibility", "oncall"]
        nodes.release_hold(id_, "oncall")
        assert "ineligible" in node("status")
        node(f"eligibility -enable {id_}")
        until(lambda: sleeping(1000))

        switch = nodes.register_external({"Name": "switch1", "Address": "127.0.0.7"})
        nodes.hold(switch.id, "oncall")
        assert re.search(
            r"switch1 .* 127\.0\.0\.7 .* ineligible", node("status -verbose")
        )
        for flag in ("", "-verbose", "-json"):
            assert "switch1" in node(f"status {flag} {switch.id}")


def a_roll_restarts_each_agent_once_its_work_has_left(directory):
    with running_site(directory) as site:
        agents = [site.join(1), site.join(2, **DRAINS_ON_SHUTDOWN)]
        quick = {"MinHealthyTime": SECOND}
        site.run("web", 1000, 2, Migrate=quick, Update=quick)
        for agent in agents:
            (directory / f"{agent.name}.pid").write_text(str(agent.process.pid))
        words = f"-m nodestate node roll -yes -address {site.url} client1 client2 --"
        stop = ["sh", "-c", 'kill "$(cat "$0/$1.pid")"', directory, "{}"]
        with subprocess.Popen([sys.executable, *words.split(), *stop]) as roll:
            try:
                for agent in agents:  # as their service manager would
                    agent.process.wait(60)
                    placed = site.client.nodes.allocations(agent.node_id)
                    assert all(one.client_status == "complete" for one in placed)
                    assert sleeping(1000)
                    assert owners(site, agent)
                    agent.start()
                assert roll.wait(60) == 0
            finally:
                roll.kill()

        for agent in agents:
            node = site.client.nodes.read(agent.node_id)
            assert (node.scheduling_eligibility, node.drain) == ("eligible", False)
        until(lambda: len(sleeping(1000)) == 2)
        nomads_drain_starts_first_where_the_job_asks(site)


def nomads_drain_starts_first_where_the_job_asks(site):
    client, gate = site.client, site.directory / "gate"
    client.jobs.stop("web")
    gate.touch()
    nomad(site.url, "job", "run", "-detach", f"-var=gate={gate}", "-", typed=SINGLE)
    until(
        lambda: [x.status for x in client.jobs.deployments("single")] == ["successful"]
    )
    (old,), processes = client.jobs.allocations("single"), sleeping(1001)
    gate.unlink()

    drain = start_nomad(site.url, "node", "drain", "-enable", "-yes", old.node_id)
    until(lambda: site.statuses("single") == ["running", "running"])
    assert sleeping(1001) == processes
    assert "Replacement Alloc ID" in nomad(site.url, "alloc", "status", old.id)
    assert len(re.findall("run +running", nomad(site.url, "status", "single"))) == 2
    assert drain.poll() is None

    gate.touch()
    printed, _ = drain.communicate(timeout=WAIT_S_MAX)
    assert (drain.returncode, "have stopped" in printed) == (0, True), printed
    until(lambda: site.statuses("single") == ["complete", "running"])
    (process,) = sleeping(1001)
    assert process not in processes


@pytest.mark.release
@pytest.mark.parametrize(
    "story",
    [
        nomads_commands_and_a_restart_leave_a_hold_alone,
        a_roll_restarts_each_agent_once_its_work_has_left,
    ],
)
def test_holds_work_with_nomads_agents_and_command_line(story, tmp_path_factory):
    # A short path: agents make Unix sockets below it.
    play_in_box(story, tmp_path_factory.mktemp("n"))

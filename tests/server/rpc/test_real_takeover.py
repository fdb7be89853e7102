"""Our servers take over from real ones of Nomad 1.6.3, whose agents and tasks run on.

With `raw_exec`, ACLs and TLS, these stories cover:

- one Nomad server and three; our first server started first, and last
- services with ports and checks; system, batch and sysbatch jobs; periodic and dispatched
  children
- templates that read variables and services, also one that still waits for its variable
- a deployment half way, canaries that wait for promotion, a drain under way, a blocked
  evaluation
- a task that fails while there are no servers, and agents that restart afterwards
- the way back, after a deployment, a new job and a purged one

docs/operate/migrate-from-nomad.md says what is not covered. Snapshots of later versions of
Nomad are read as far as their source describes them, and what is not understood is reported.
"""

import os
import signal
import socket

import pytest

from nodestate.local.processes import take_free_ports
from tests.server.rpc.box import play_in_box
from tests.server.rpc.moving import Site, tasks, tasks_of
from tests.waiting import until

JOB = """
job "{name}" {{
  {job}
  group "g" {{
    {group}
    task "app" {{
      driver = "raw_exec"
      {task}
      config {{
        command = "/bin/sh"
        args    = ["-c", "{script}"]
      }}
      resources {{
        cpu    = 10
        memory = 16
      }}
    }}
  }}
}}
"""
QUICK = """
migrate { min_healthy_time = "100ms" }
update { min_healthy_time = "100ms" }
"""
SERVED = """
network {
  port "http" {}
}
service {
  name     = "web"
  provider = "nomad"
  port     = "http"
}
"""
GATED = """
service {{
  provider = "nomad"
  address  = "127.0.0.1"
  port     = "{port}"
  check {{
    type     = "tcp"
    interval = "1s"
    timeout  = "1s"
  }}
}}
"""
NO_RESTARTS = """
restart {
  attempts = 0
  mode     = "fail"
}
reschedule { delay = "5s" }
"""
LABELLED = """
constraint {
  attribute = "${meta.label}"
  value     = "yes"
}
"""
PAYLOAD = 'dispatch_payload { file = "payload" }'
BATCH = 'type = "batch"'
NOTE = "echo ran $(cat local/payload) >>{directory}/{name}"
WORD = '{{ with nomadVar "nomad/jobs/reader" }}{{ .word }}{{ end }}'
EVERYTHING = """
{{ range nomadService "many" }}{{ . }} {{ end }}
{{ range nomadService 2 "key" "many" }}{{ .Port }} {{ end }}
{{ range nomadServices }}{{ if eq .Name "many" }}{{ .Tags }}{{ end }}{{ end }}
{{ range nomadVarList "nomad/jobs/mirror" }}{{ .Path }} {{ .ModifyIndex }} {{ .ModifyTime }}{{ end }}
{{ with nomadVar "nomad/jobs/mirror" }}{{ .Metadata.CreateIndex }} {{ .word }}{{ end }}
"""
MANY = """
service {{
  name     = "many"
  provider = "nomad"
  address  = "127.0.0.1"
  port     = "{0}"
  tags     = ["z", "{0}"]
}}
"""
PORTS = '{{ range nomadService "web-g" }}{{ .Port }} {{ end }}'


def job_file(name, *, job="", group="", task="", script="exec /bin/sleep 600"):
    return JOB.format(**locals())


def noting_job(site, name, job):
    """Return a job whose task adds a line to the file with the job's name, and ends."""
    script = NOTE.format(directory=site.directory, name=name)
    return job_file(name, job=job, script=script)


def notes(site, name):
    path = site.directory / name
    return path.read_text().splitlines() if path.exists() else []


def template(text, change_mode="noop"):
    return f"""template {{
      destination = "local/seen"
      change_mode = "{change_mode}"
      data        = <<END
{text}
END
    }}"""


class Gate:
    """The health check of a group, which passes while the gate is open."""

    def __init__(self):
        (self._port,) = take_free_ports(1)
        self.block = GATED.format(port=self._port)
        self.open()

    def open(self):
        self._listener = socket.create_server(("127.0.0.1", self._port), backlog=1000)

    def close(self):
        self._listener.close()


def a_cluster_is_taken_over(directory):
    site, gate = Site(directory), Gate()

    def rolling(version):
        group = f"count = 2\n{QUICK}{gate.block}"
        return job_file("rolling", group=group, task=f"env {{ VERSION = {version} }}")

    site.run(rolling(0))
    site.put_variable("nomad/jobs/reader", "first")
    files = [
        job_file("web", group=QUICK + SERVED),
        job_file("system", job='type = "system"'),
        job_file("reader", group=QUICK, task=template(WORD)),
        noting_job(site, "once", BATCH),
    ]
    for text in files:
        site.run(text)
    site.ask(
        "/v1/acl/policy/nodes", {"Name": "nodes", "Rules": 'node { policy = "read" }'}
    )
    token = site.ask("/v1/acl/token", {"Type": "client", "Policies": ["nodes"]})[
        "SecretID"
    ]
    site.until_deployed("rolling", 0)
    gate.close()
    old = tasks_of("rolling")
    site.run(rolling(1))
    until(lambda: len(tasks_of("rolling") - old) == len(tasks_of("rolling") & old) == 1)
    until(lambda: len(site.allocations("rolling", "running")) == 2)
    until(lambda: site.allocations("once", "complete") and len(tasks()) == 6)
    site.until_deployed("web", 0)
    before = tasks()

    site.save()
    site.stop_nomad()
    site.import_snapshot()
    site.start_ours()
    site.pause(is_paused=False)

    assert len(site.ask("/v1/nodes", token=token)) == 2
    assert "403" in site.nomad("job status web", token=token, exits=1)
    site.put_variable("nomad/jobs/reader", "second")
    until(lambda: site.rendered("reader") == ["second"])
    placed = {one["ID"] for one in site.ask("/v1/allocations")}
    for text in (*files, rolling(1)):
        site.run(text)
    site.until_evaluated()
    assert {one["ID"] for one in site.ask("/v1/allocations")} == placed
    assert site.deployment("rolling")["Status"] == "running"
    assert tasks() == before

    gate.open()
    site.until_deployed("rolling", 1)
    assert len(before.keys() - tasks().keys()) == 1
    assert not tasks_of("rolling") & old

    (web,) = site.allocations("web")
    site.nomad(f"node drain -enable -yes -detach {web['NodeID']}")
    until(lambda: not site.ask(f"/v1/node/{web['NodeID']}")["Drain"])
    until(lambda: len(tasks()) == 5)
    (moved,) = until(lambda: site.ask("/v1/service/web"))
    assert moved["NodeID"] != web["NodeID"]
    assert notes(site, "once") == ["ran"]
    until(lambda: len(site.ask("/v1/status/peers")) == 3)


def begin_drain(site, gate):
    """Drain the first node of two instances, of which the second waits for the gate."""
    first, second = site.node_ids.values()
    site.nomad(f"node eligibility -disable {second}")
    site.run(job_file("web", group=f"count = 2\n{QUICK}{gate.block}"))
    site.until_deployed("web", 0)
    site.nomad(f"node eligibility -enable {second}")
    gate.close()
    site.run(job_file("system", job='type = "system"'))
    site.run(noting_job(site, "sysbatch", 'type = "sysbatch"'))
    until(lambda: len(site.allocations("sysbatch", "complete")) == 2)
    site.nomad(f"node drain -enable -yes -detach {first}")
    until(
        lambda: len({one["NodeID"] for one in site.allocations("web", "running")}) == 2
    )


def begin_work(site):
    """Start nine tasks, and some that wait; return the id of a dispatched job."""

    def canaries(version):
        group = 'update {\n canary = 1\n min_healthy_time = "100ms"\n}'
        return job_file("canaries", group=group, task=f"env {{ VERSION = {version} }}")

    site.put_variable("nomad/jobs/reader", "first")
    site.put_variable("nomad/jobs/mirror", "still")
    many = "".join(map(MANY.format, (9, 10, 700, 8, 66)))
    for text in (
        canaries(0),
        # It restarts if anything is rendered otherwise than with Nomad's answers.
        job_file("mirror", group=QUICK + many, task=template(EVERYTHING, "restart")),
        job_file("reader", group=QUICK, task=template(WORD, "restart")),
        job_file("finder", group=QUICK, task=template(PORTS)),
        job_file("waiter", task=template(WORD.replace("reader", "waiter"))),
        job_file("failing", group=QUICK + NO_RESTARTS),
        job_file("blocked", job=LABELLED),
        job_file("sweep", job='type = "sysbatch"'),
        job_file("clock", job=f'{BATCH}\n periodic {{ cron = "@yearly" }}'),
        noting_job(site, "ticks", f'{BATCH}\n periodic {{ cron = "*/5 * * * * * *" }}'),
        job_file("print", job=f"{BATCH}\n parameterized {{}}", task=PAYLOAD),
    ):
        site.run(text)
    site.nomad("job periodic force -detach clock")
    child = site.ask("/v1/job/print/dispatch", {"Payload": "aGk="})["DispatchedJobID"]
    for job_id in ("canaries", "reader", "finder", "failing", "mirror"):
        site.until_deployed(job_id, 0)
    site.run(canaries(1))
    site.nomad("job scale -detach reader 1")  # in place: the task keeps its token
    site.until_deployed("reader", 1)
    until(lambda: site.deployment("canaries")["TaskGroups"]["g"]["HealthyAllocs"])
    until(lambda: len(tasks_of("canaries")) == 2 and notes(site, "ticks"))
    until(lambda: len(tasks()) == 13)
    return child


def a_busy_cluster_is_taken_over(directory):
    site, gate = Site(directory, nomad_count=3), Gate()
    first, second = site.node_ids.values()
    begin_drain(site, gate)
    child = begin_work(site)

    site.save()
    site.stop_nomad()
    os.kill(*tasks_of("failing"), signal.SIGKILL)
    until(lambda: not tasks_of("failing"))
    before = tasks()
    for server in site.servers[1:]:
        server.start()
    until(lambda: all("server started" in one.log_text() for one in site.servers[1:]))
    site.import_snapshot()
    site.start_ours()
    site.pause(is_paused=False)

    def ended():
        """Return the jobs of the old tasks that have ended."""
        return sorted(
            before[pid].split(".")[0] for pid in before.keys() - tasks().keys()
        )

    until(lambda: tasks_of("failing"))
    tick_count = len(notes(site, "ticks"))
    until(lambda: len(notes(site, "ticks")) > tick_count)
    site.put_variable("nomad/jobs/waiter", "late")
    site.ask("/v1/client/metadata", {"NodeID": second, "Meta": {"label": "yes"}})
    until(lambda: tasks_of("waiter") and tasks_of("blocked"))
    site.restart_agents()
    assert site.ask(f"/v1/node/{first}")["Drain"]
    assert site.deployment("canaries")["Status"] == "running"
    assert ended() == []

    site.put_variable("nomad/jobs/reader", "second")
    site.nomad(f"deployment promote -detach {site.deployment('canaries')['ID']}")
    (stopped,) = site.allocations(child)
    site.nomad(f"alloc stop -detach {stopped['ID']}")
    site.until_deployed("canaries", 1)
    until(lambda: ended() == ["canaries", child, "reader"])
    (again,) = until(lambda: site.allocations(child, "running"))
    assert site.nomad(f"alloc fs {again['ID']} app/local/payload").strip() == "hi"

    gate.open()
    until(lambda: not site.ask(f"/v1/node/{first}")["Drain"])
    site.nomad("job scale -detach web 3")
    until(lambda: len(tasks_of("web")) == len(site.rendered("finder")) == 3)
    assert ended() == ["canaries", child, "reader", "system", "web"]
    assert notes(site, "sysbatch") == ["ran", "ran"]


def is_collected(site, job_id):
    """Collect garbage, and say whether the job's allocations are gone."""
    site.nomad("system gc")
    return all(one["JobID"] != job_id for one in site.ask("/v1/allocations"))


def a_cluster_goes_back(directory):
    site = Site(directory)
    site.put_variable("nomad/jobs/reader", "first")
    site.run(job_file("reader", group=QUICK, task=template(WORD)))
    site.run(job_file("system", job='type = "system"'))
    site.run(job_file("web", group=QUICK + SERVED))
    site.run(job_file("work", job=BATCH))
    site.until_deployed("web", 0)
    site.until_deployed("reader", 0)
    until(lambda: len(tasks()) == 5)
    site.nodestate("agent -check -config server1.toml")
    site.save()
    site.nodestate(
        "operator import -check -keystore nomad0/server/keystore backup.snap"
    )
    site.stop_nomad()
    site.import_snapshot()
    site.start_ours()
    until(lambda: site.nomad("server members").count("alive") == 3)
    assert site.nomad("node status").count("ready") == 2
    assert site.nomad("job status").count("running") == 4
    site.pause(is_paused=False)

    site.run(job_file("new"))
    site.run(job_file("web", group=QUICK + SERVED, task="env { VERSION = 1 }"))
    site.until_deployed("web", 1)
    site.nomad("job stop -detach -purge work")
    until(lambda: tasks_of("new") and not tasks_of("work"))
    # Only what the agent has reported is collected; Nomad replaces what was just stopped.
    until(lambda: is_collected(site, "work"))
    # A restarted task takes the token that our servers have sent.
    site.nomad(f"alloc restart {site.allocations('reader')[0]['ID']}")
    until(lambda: tasks_of("reader"))
    kept = tasks_of("reader") | tasks_of("system")
    ours = tasks_of("new") | tasks_of("web")

    site.nodestate("operator snapshot save -no-keys latest.snap")
    site.stop_ours()
    told = site.nodestate(
        "operator hand-back -latest latest.snap backup.snap back.snap"
    )
    assert [line[-3:] for line in told.splitlines()[1:3]] == ["= 2", "= 2"]
    site.start_nomad()
    site.nomad("operator snapshot restore back.snap")
    until(lambda: not ours & tasks().keys())
    site.pause(is_paused=False)

    until(lambda: tasks_of("web") and site.allocations("web", "running"))
    (web,) = site.allocations("web", "running")
    until(
        lambda: [one["AllocID"] for one in site.ask("/v1/service/web")] == [web["ID"]]
    )
    site.put_variable("nomad/jobs/reader", "second")
    until(lambda: site.rendered("reader") == ["second"])
    site.restart_agents()
    site.put_variable("nomad/jobs/reader", "third")
    until(lambda: site.rendered("reader") == ["third"])
    assert tasks().keys() == kept | tasks_of("web")
    site.nomad("job stop -detach system")
    until(lambda: not tasks_of("system"))


@pytest.mark.release
@pytest.mark.parametrize(
    "story",
    [
        a_cluster_is_taken_over,
        a_busy_cluster_is_taken_over,
        a_cluster_goes_back,
    ],
)
def test_a_takeover_from_real_nomad_servers_works(story, tmp_path_factory):
    # A short path: agents make Unix sockets below it.
    play_in_box(story, tmp_path_factory.mktemp("n"))

"""Tests the options of Nomad's own command line that affect a real agent or the scheduler."""

import json

import pytest

from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.server.rpc.box import (
    Agent,
    ask,
    nomad,
    open_agents_ports,
    play_in_box,
    with_tls,
)
from tests.waiting import until

JOB = """
job "slow" {
  group "app" {
    shutdown_delay = "1h"
    service {
      name     = "app"
      provider = "nomad"
    }
    task "app" {
      driver         = "raw_exec"
      shutdown_delay = "1h"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
    }
  }
}
"""


def stops_and_deletions(directory):
    with running_cluster() as cluster:
        (address,), (url,) = open_agents_ports(cluster), cluster.urls
        client = cluster.client

        def with_status(status):
            found = client.jobs.allocations("slow")
            return [one.id for one in found if one.client_status == status]

        Agent(directory, 1, address)
        nomad(url, "job", "run", "-detach", "-", typed=JOB)
        (first,) = until(lambda: with_status("running"))

        client.allocations.stop(first, no_shutdown_delay=True)
        until(lambda: with_status("complete") and with_status("running"))
        nomad(url, "job", "stop", "-detach", "-no-shutdown-delay", "slow")
        until(lambda: len(with_status("complete")) == 2)

        nomad(url, "operator", "scheduler", "set-config", "-pause-eval-broker=true")
        ids = [client.jobs.evaluate("slow").eval_id for _ in range(3)]
        assert "deleted 1 evaluation" in nomad(url, "eval", "delete", ids[0])
        pending = ("-filter", 'Status == "pending"')
        assert "deleted" in nomad(url, "eval", "delete", "-yes", *pending)
        assert not {one.id for one in client.evaluations.list()} & set(ids)

        nomad(url, "operator", "scheduler", "set-config", "-pause-eval-broker=false")
        nomad(url, "job", "run", "-detach", "-", typed=JOB)
        until(lambda: with_status("running"))


@pytest.mark.release
def test_stops_skip_the_shutdown_delay_and_evaluations_are_deleted(tmp_path):
    play_in_box(stops_and_deletions, tmp_path)


FILES = {
    "web.hcl": """
job "web" {
  group "app" {
    update { min_healthy_time = "1s" }
    scaling { max = 3 }
    service {
      name     = "app"
      provider = "nomad"
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
    }
  }
}
""",
    "print.hcl": """
job "print" {
  type = "batch"
  parameterized { meta_optional = ["a"] }
  group "app" {
    task "app" {
      driver = "raw_exec"
      config { command = "/bin/true" }
    }
  }
}
""",
    "policy.hcl": 'namespace "*" { policy = "read" }\n',
    "pool.hcl": 'node_pool "gpu" {\n  meta { a = "b" }\n}\n',
    "team.hcl": 'name = "team"\ncapabilities {\n  enabled_task_drivers = ["exec"]\n}\n',
}
BEFORE_WORK = """
namespace apply DIR/team.hcl
namespace apply -description=again team
namespace status team
namespace delete team
node pool apply DIR/pool.hcl
node pool nodes -per-page=1 -filter=Name!=a default
node pool jobs -per-page=1 -filter=Name!=a default
node pool delete gpu
acl policy apply -description=a -namespace=default -job=web -group=app p DIR/policy.hcl
acl role create -name=r -policy=p
acl token create -name=t -policy=p -role-name=r -ttl=1h
acl token list
acl auth-method list
var put a b=c
var put -force a b=d
var list -per-page=1 -filter=Path!=b a
var get a
var purge a
operator root keyring rotate -full
operator autopilot set-config -max-trailing-logs=300 -min-quorum=1
operator scheduler set-config -memory-oversubscription=true
operator raft list-peers -stale
server force-leave nobody
server members
agent-info
plugin status
volume status
job validate DIR/web.hcl
job run -detach -policy-override -check-index=0 -eval-priority=70 DIR/web.hcl
job run -detach -preserve-counts DIR/print.hcl
job dispatch -detach -meta=a=b -idempotency-token=once -id-prefix-template=x print
"""
WITH_WORK = """
status web
job status -verbose -all-allocs -evals web
job allocs -all web
job deployments -all web
job history -p -full web
job inspect -version=0 web
job eval -detach -force-reschedule web
job scaling-events web
scaling policy list -job=web -type=horizontal
service list
service info -per-page=1 -filter=Port!=1 app
eval list -job=web -status=complete -per-page=1 -filter=Priority!=1
deployment list -filter=JobID!=a
alloc status -stats ALLOC
alloc checks ALLOC
alloc logs -stderr -tail -n=1 ALLOC app
alloc fs ALLOC alloc
alloc fs -stat ALLOC alloc
alloc exec -i=false -t=false -task=app ALLOC /bin/true
alloc signal -s=SIGCONT ALLOC app
alloc restart -all-tasks ALLOC
node status -verbose -stats NODE
node status -os -allocs -per-page=1 -filter=Name!=a
node meta apply -node-id=NODE -unset=a b=c
node meta read -node-id=NODE
alloc stop -detach -no-shutdown-delay ALLOC
job scale -detach web app 2
job revert -detach -consul-token=a -vault-token=b web 0
node eligibility -disable NODE
node drain -enable -yes -detach -deadline=1h -m=why -meta=a=b NODE
node drain -disable -yes -keep-ineligible NODE
job stop -detach -yes -purge -global -eval-priority=70 web
system reconcile summaries
system gc
"""


def usual_commands(directory):
    settings, tls = with_tls(directory)
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    settings |= {"acl_enabled": True, "heartbeat_grace_s": 600.0, "rpc": address}
    with running_cluster(settings=settings) as cluster:
        url = cluster.url
        token = json.loads(nomad(url, "acl", "bootstrap", "-json"))["SecretID"]

        def read(path):
            return json.loads(ask(url, path, token)[1])

        def run(lines, **names):
            for name, text in names.items():
                lines = lines.replace(name, text)
            for line in lines.strip().splitlines():
                nomad(url, *line.split(), token=token)

        for name, text in FILES.items():
            (directory / name).write_text(text)
        Agent(directory, 1, address, more=f"{tls}\nacl {{ enabled = true }}")
        (node,) = until(lambda: read("/v1/nodes?filter=Status==ready"))
        run(BEFORE_WORK, DIR=str(directory))
        (instance,) = until(lambda: read("/v1/service/app"))
        until(lambda: read("/v1/job/web/deployment")["Status"] == "successful")
        run(WITH_WORK, ALLOC=instance["AllocID"], NODE=node["ID"])


@pytest.mark.release
def test_the_request_check_refuses_none_of_the_usual_commands(tmp_path):
    play_in_box(usual_commands, tmp_path)

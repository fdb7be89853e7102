"""`-t` prints the same in Nomad's command line and in ours, field by field."""

import json
import re

import pytest

from nodestate.cli.catalog import find
from nodestate.testing import running_cluster
from tests.cli.conftest import run_command
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

JOB = """
job "web" {
  meta { owner = "ops" }
  group "app" {
    update {
      min_healthy_time = "1ms"
      health_check     = "task_states"
    }
    scaling {
      max = 3
      policy { target = 2000000 }
    }
    network {
      port "http" {}
    }
    service {
      name     = "web"
      provider = "nomad"
      tags     = ["a", "b"]
      check {
        type      = "tcp"
        port      = "http"
        interval  = "1h"
        timeout   = "1500ms"
        on_update = "ignore"
      }
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
      template {
        data        = "x"
        destination = "local/x"
        wait {
          min = "1s"
          max = "90s"
        }
      }
    }
  }
}
"""
TOO_LARGE = """
job "large" {
  type = "batch"
  group "app" {
    task "app" {
      driver = "raw_exec"
      config { command = "/bin/true" }
      resources { memory = 9000000 }
    }
  }
}
"""
USUAL = {
    "node status": (
        '{{range .}}{{if eq .Status "ready"}}{{printf "%-9s %5d %t\\n" .Name '
        ".CreateIndex .Drain}}{{end}}{{end}}{{len .}} {{(index . 0).ID | sprig_upper}}"
    ),
    "node status {node}": (
        '{{index .Attributes "kernel.name"}} {{index .Meta "no"}}|{{.Meta.no}} '
        '{{eq .Meta.no "x"}} {{.Meta.no | sprig_default "d"}} {{if .DrainStrategy}}d{{end}} '
        "{{range $name, $_ := .Drivers}}{{$name}}{{.UpdateTime.Unix}}{{end}}\n"
    ),
    "alloc status {alloc}": (
        '{{with index .TaskStates "app"}}{{.FinishedAt.IsZero}}{{end}} '
        "{{range .AllocatedResources.Shared.Ports}}{{.HostIP}}:{{.Value}}{{end}}"
    ),
    "job inspect web": (
        "{{range .TaskGroups}}{{.Count}} {{range .Tasks}}{{.Config}} {{len .Env}} "
        '{{sprig_toJson .Config}}{{end}}{{end}} {{sprig_join "," .Datacenters}} {{.Meta}}'
    ),
    "namespace inspect default": "{{.Name}}",
    "agent-info": "{{.Member.Name}} {{.Config.Region}} {{.Stats.nomad.leader}}",
    "operator metrics": "{{with index .Gauges 0}}{{.Name}} {{.DisplayLabels}}{{end}}",
    "operator scheduler get-config": "{{.SchedulerConfig.SchedulerAlgorithm}}",
}
"""Templates as people write them."""
WHOLE = (
    *("node status", "node status {node}", "node meta read -node-id {node}"),
    *("node pool list", "node pool info default", "node pool nodes default"),
    *("node pool jobs default", "job inspect", "job inspect web", "job inspect large"),
    *("job history web", "job history -version 0 web", "job allocs web"),
    *("job deployments web", "job deployments -latest web", "deployment list"),
    *("deployment status {deployment}", "alloc status", "alloc status {alloc}"),
    *("alloc checks {alloc}", "eval list", "eval status {evaluation}", "service list"),
    *("service info web", "scaling policy list", "scaling policy info {policy}"),
    *("namespace list", "namespace status default", "server members"),
)
"""The commands of which every field is compared."""
OF_ACLS = ("acl token list", "acl policy list", "acl role list")
NEVER_SENT = re.compile(
    r"\.(Advertise|DiskSize|LogConfig.Enabled|Services \d\).CheckRestart|Scaling.Namespace)$"
    r"|(?<!DesiredTransition)\.(Migrate|Reschedule)\b|^\$\.Services$"
)
"""Fields of the Go package that no server fills."""


def paths(value, path="$"):
    """Yield an expression for each leaf of what `-json` prints."""
    if isinstance(value, list) and value:
        for at, one in enumerate(value):
            yield from paths(one, f"(index {path} {at})")
    elif isinstance(value, dict) and value:
        for key, one in value.items():
            is_name = re.fullmatch(r"[A-Z]\w*", key)
            inner = f"{path}.{key}" if is_name else f'(index {path} "{key}")'
            yield from paths(one, inner)
    elif not NEVER_SENT.search(path):
        yield path


def with_flags(line, *flags):
    words = line.split()
    count = len(words) - len(find(words)[1])
    return [*words[:count], *flags, *words[count:]]


def compare(url, line, template="", token=""):
    """Without a template, compare every field."""
    if not template:
        shown = json.loads(nomad(url, *with_flags(line, "-json"), token=token))
        if line.startswith("scaling policy info"):
            del shown["Namespace"]  # never sent either
        template = "".join(f"{one} = {{{{{one}}}}}\n" for one in paths(shown))
    words = with_flags(line, "-t", template)
    environment = {"NOMAD_ADDR": url, "NOMAD_TOKEN": token}

    def at_rest():
        """An agent may report between the two commands."""
        before = run_command(words, environment=environment)
        theirs = nomad(url, *words, token=token)
        return run_command(words, environment=environment) == before and (
            before,
            theirs,
        )

    ours, theirs = until(at_rest)
    assert ours.code == 0, (line, ours.err)
    for pair in zip(ours.out.split("\n"), theirs.split("\n"), strict=True):
        assert pair[0] == pair[1], (line, pair)


def work(directory):
    with running_cluster() as cluster:
        (address,), (url,) = open_agents_ports(cluster), cluster.urls
        client = cluster.client
        Agent(directory, 1, address)
        (node,) = until(lambda: [x for x in client.nodes.list() if x.status == "ready"])
        for job in (TOO_LARGE, JOB):
            nomad(url, "job", "run", "-detach", "-", typed=job)
        until(lambda: client.jobs.read("web").stable)
        (allocation,) = client.allocations.list()
        until(lambda: client.tasks.checks(allocation.id))
        until(lambda: all(x.status != "pending" for x in client.evaluations.list()))
        ids = {
            "node": node.id,
            "alloc": allocation.id,
            "deployment": client.deployments.list()[0].id,
            "evaluation": client.jobs.evaluations("large")[0].id,
            "policy": client.scaling_policies.list()[0].id,
        }
        for line, template in (*USUAL.items(), *((one, "") for one in WHOLE)):
            compare(url, line.format(**ids), template)


def acls(_directory):
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        (url,) = cluster.urls
        token = nomad(url, "acl", "bootstrap", "-t", "{{.SecretID}}").strip()
        rules = 'node { policy = "read" }'
        nomad(url, "acl", "policy", "apply", "p", "-", typed=rules, token=token)
        nomad(url, "acl", "role", "create", "-name=r", "-policy=p", token=token)
        template = "{{.Policies}} {{.ExpirationTTL}} {{len .SecretID}} {{.Global}}"
        compare(url, "acl token create -policy=p -ttl=90m", template, token)
        for line in OF_ACLS:
            compare(url, line, token=token)


@pytest.mark.release
@pytest.mark.parametrize("story", [work, acls])
def test_templates_print_what_nomads_print(tmp_path, story):
    play_in_box(story, tmp_path)

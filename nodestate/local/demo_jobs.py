"""The jobs of `up -demo`, written as job files so that the web page can show and edit them."""

from string import Template
from textwrap import indent
from typing import Final, NamedTuple

from nodestate.model.job import SIMULATED_FAILURE

POOL: Final = "demo"


class DemoJob(NamedTuple):
    """One job of the demo, which has a single group with a single task.

    `of_job`, `of_group` and `of_task` are extra HCL blocks for the job, the group and the task.
    """

    name: str
    type: str
    instances: int
    cpu_mhz: int
    memory_mb: int
    node_class: str = ""
    gpu_count: int = 0
    of_job: str = ""
    of_group: str = ""
    of_task: str = ""


_FILE: Final = Template("""\
job "$name" {
  type      = "$type"
  node_pool = "$pool"
$of_job
  group "$name" {
    count = $instances
$of_group
    task "$name" {
      driver = "docker"

      config {
        image = "$name:1.$release"
      }
$of_task
      resources {
        cpu    = $cpu_mhz
        memory = $memory_mb
$devices      }
    }
  }
}
""")
_LONG_RUNNING: Final = Template("""
constraint {
  attribute = "$${node.class}"
  value     = "$node_class"
}

update {
  max_parallel     = 3
  min_healthy_time = "3s"
}

# Slow, so that a drain can be watched.
migrate {
  max_parallel     = 1
  min_healthy_time = "100s"
}
""")
_SERVED: Final = """
network {
  port "http" {}
}

service {
  name     = "${JOB}"
  provider = "nomad"
  port     = "http"

  check {
    name     = "ready"
    type     = "http"
    path     = "/health"
    interval = "10s"
    timeout  = "2s"
  }
}
"""
_PERIODIC: Final = """
periodic {
  cron             = "*/5 * * * *"
  prohibit_overlap = true
}
"""
_PARAMETERIZED: Final = """
parameterized {
  meta_required = ["album"]
}
"""
_GIVES_UP: Final = """
restart {
  attempts = 0
  mode     = "fail"
}

reschedule {
  attempts  = 0
  unlimited = false
}
"""
_FAILS: Final = f"""
# Delete this block, and the simulated task runs.
meta {{
  {SIMULATED_FAILURE} = "cannot reach smtp.example:587: connection refused"
}}
"""

SEARCH: Final = DemoJob(
    "search", "service", 30, 1800, 32_768, "memory", of_group=_SERVED
)
WIKI: Final = DemoJob("wiki", "service", 1, 300, 512, "general", of_group=_SERVED)
REPORT: Final = DemoJob("report", "batch", 2, 500, 1024, of_job=_PERIODIC)
THUMBNAILS: Final = DemoJob("thumbnails", "batch", 1, 500, 512, of_job=_PARAMETERIZED)
JOBS: Final = (
    DemoJob("logs", "system", 1, 300, 256),
    DemoJob("proxy", "service", 40, 1000, 1024, "edge", of_group=_SERVED),
    DemoJob("api", "service", 180, 1400, 4096, "general"),
    DemoJob("checkout", "service", 90, 2000, 6144, "general"),
    DemoJob("cache", "service", 45, 1200, 49_152, "memory"),
    DemoJob("inference", "service", 18, 4000, 32_768, "gpu", gpu_count=2),
    SEARCH,
    WIKI,
    REPORT,
    THUMBNAILS,
    DemoJob("warehouse", "service", 6, 2000, 196_608, "memory"),  # fits on no node
    DemoJob(
        "mailer", "service", 1, 200, 256, "general", of_group=_GIVES_UP, of_task=_FAILS
    ),
)


def job_file(job: DemoJob, release: int = 0) -> str:
    of_group, devices = job.of_group, ""
    if job.type == "service":
        of_group = _LONG_RUNNING.substitute(node_class=job.node_class) + of_group
    if job.gpu_count:
        devices = f'\ndevice "nvidia/gpu" {{\n  count = {job.gpu_count}\n}}\n'
    return _FILE.substitute(
        job._asdict(),
        pool=POOL,
        release=release,
        of_job=indent(job.of_job, " " * 2),
        of_group=indent(of_group, " " * 4),
        of_task=indent(job.of_task, " " * 6),
        devices=indent(devices, " " * 8),
    )

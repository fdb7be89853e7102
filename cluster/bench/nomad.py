"""Runs Nomad 1.6.3 for comparisons: three servers as a `BenchCluster`, and an agent.

Nomad runs only in the "box", a set of Linux namespaces that `BOX` creates. The box has no network
interface but loopback and no cgroups, and no process survives it. Nomad keeps its defaults, except
as "How Nomad is measured" in docs/internals/performance.md says.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, override

from cluster.bench.agents import register_nodes, registration_body
from cluster.bench.bare_load import Prepared, prepare_rpc
from cluster.bench.cluster import BenchCluster, stopped_at_end
from nodestate.local.ending import ClusterError
from nodestate.local.processes import ServerFiles, ServerProcess, take_free_ports

ROOT: Final = Path(__file__).parents[2]
NOMAD: Final = ROOT / ".data/nomad/bin/nomad"
INSTALL: Final = (
    "micromamba create -y -p .data/nomad -c conda-forge --override-channels nomad=1.6.3"
)
BOX: Final = (
    *("setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid"),
    *("--fork", "--mount-proc", "--kill-child", "sh", "-c"),
    'ip link set lo up || exit; umount -l -R /sys/fs/cgroup; "$@" & wait $!',
    "box",
)
ENVIRONMENT: Final = {
    "PATH": os.defpath,
    "HOME": "/",
    "DOCKER_HOST": "unix:///nonexistent",
}
FIRST_TASK_PORT: Final = 61_000
"""The lowest port for the tasks of Nomad's agent. It is above the ports of servers, of our agent's
tasks, and of outgoing connections."""
IN_BOX: Final = "BENCH_IS_IN_BOX"
LONG_TTLS: Final = 'min_heartbeat_ttl = "24h"\n  failover_heartbeat_ttl = "24h"'
PATIENT_RAFT: Final = "raft_multiplier = 5"
"""The setting that lengthens Nomad's Raft timeouts. It makes Nomad less likely to lose its leader
while a fleet joins on the same two cores."""
SERVER_CONFIGURATION: Final = """
name = "{name}"
data_dir = "{data_dir}"
bind_addr = "127.0.0.1"
log_level = "warn"
disable_update_check = true
ports {{
  http = {http}
  rpc = {rpc}
  serf = {serf}
}}
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  address = "127.0.0.1:1"
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
limits {{
  http_max_conns_per_client = 0
  rpc_max_conns_per_client = 0
}}
server {{
  enabled = true
  bootstrap_expect = 3
  {ttls}
  # One consumer reads the events of all nodes, and must not be dropped.
  event_buffer_size = 1000
  server_join {{
    retry_join = {peers}
    retry_interval = "1s"
  }}
}}
"""
AGENT_CONFIGURATION: Final = """
name = "{name}"
data_dir = "{directory}"
bind_addr = "127.0.0.1"
disable_update_check = true
ports {{ http = {port} }}
# Nobody listens there, so that the command line has to go through a server.
advertise {{
  http = "127.0.0.1:1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  address = "127.0.0.1:1"
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
client {{
  enabled = true
  servers = ["{server}"]
  network_interface = "lo"
  cpu_total_compute = 4000
  min_dynamic_port = {first_port}
  max_dynamic_port = {last_port}
  gc_disk_usage_threshold = 100
  options = {{
    "driver.allowlist" = "{drivers}"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault{denied}"
  }}
  {client}
}}
plugin "raw_exec" {{
  config {{
    enabled = true
    no_cgroups = true
  }}
}}
{more}
"""


def missing_for_box(*, needs_nomad: bool = True) -> str:
    """Return why the namespaces of `BOX`, or Nomad, cannot be run here; "" if they can."""
    if needs_nomad and not NOMAD.exists():
        return f"needs Nomad 1.6.3: {INSTALL}"
    tried = ["env", *BOX, "true"]
    if subprocess.run(tried, capture_output=True, check=False).returncode:
        return "needs root, unshare and ip, for a network with only loopback"
    return ""


def is_in_box() -> bool:
    return IN_BOX in os.environ and {one for _, one in socket.if_nameindex()} == {"lo"}


def run_again_in_box(*, needs_nomad: bool) -> int:
    """Run this process's command line in the namespaces of `BOX`, and return its exit code."""
    if IN_BOX in os.environ:
        raise ClusterError("the box has a network interface besides loopback")
    if missing := missing_for_box(needs_nomad=needs_nomad):
        raise ClusterError(f"this benchmark {missing}")
    # Ctrl-C kills what is in the box, so its files are removed from outside.
    with tempfile.TemporaryDirectory(prefix="nodestate-box-") as directory:
        return subprocess.call(
            [*BOX, sys.executable, "-m", "cluster", *sys.argv[1:]],
            env=os.environ | {IN_BOX: "1", "TMPDIR": directory},
        )


def with_consul(configuration: str, address: str) -> str:
    """Change a filled-in `AGENT_CONFIGURATION` to use the Consul agent at `address`."""
    text = configuration.replace('address = "127.0.0.1:1"', f'address = "{address}"')
    return text.replace(",consul,", ",")  # take Consul off the fingerprint denylist


def agent_command(directory: Path, server: str, consul_url: str = "") -> list[str]:
    """Configure an agent that joins the RPC address `server`, and return its command."""
    assert is_in_box(), "Nomad runs only in the box"
    path = directory / "agent.hcl"
    (port,) = take_free_ports(1)
    configuration = AGENT_CONFIGURATION.format(
        name="agent",
        directory=directory / "data",
        port=port,
        server=server,
        first_port=FIRST_TASK_PORT,
        last_port=FIRST_TASK_PORT + 3999,
        drivers="raw_exec",
        denied="",
        client="",
        more="",
    )
    # Another agent copies a disk from this address.
    configuration = configuration.replace(
        'http = "127.0.0.1:1"', f'http = "127.0.0.1:{port}"'
    )
    if consul_url:
        configuration = with_consul(configuration, consul_url)
    path.write_text(configuration, "utf-8")
    return [str(NOMAD), "agent", f"-config={path}"]


class _NomadProcess(ServerProcess):
    @override
    def start(
        self,
        environment: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] = (),
    ) -> None:
        assert is_in_box(), "Nomad runs only in the box"
        super().start(
            command=[str(NOMAD), "agent", f"-config={self.files.config_path}"]
        )


class NomadCluster(BenchCluster):
    """A `BenchCluster` of Nomad's servers.

    They accept the registration of nodes only over RPC, at the port that their peers use too.
    """

    @override
    def open_rpc(self) -> None:
        self.rpc = {one.name: one.peer for one in self.servers}

    @override
    def note_turns(self) -> None:
        """Do nothing: Nomad has no event loop to time."""

    @override
    def use_default_ttls(self) -> None:
        self._reconfigure(LONG_TTLS, "")

    @override
    def use_patient_raft(self) -> None:
        self._reconfigure("server {", f"server {{\n  {PATIENT_RAFT}")

    def _reconfigure(self, old: str, new: str) -> None:
        for path in (one.config_path for one in self.servers):
            path.write_text(path.read_text("utf-8").replace(old, new), "utf-8")

    @override
    def register(self, numbers: range) -> float:
        began_s = time.monotonic()
        asyncio.run(register_nodes(self.leader.files.peer, numbers))
        return len(numbers) / (time.monotonic() - began_s)

    @override
    def prepare_registrations(self, numbers: range) -> Prepared:
        bodies = map(registration_body, numbers)
        return prepare_rpc(self.leader.files.peer, "Node.Register", bodies)


@contextmanager
def laid_out_nomad() -> Iterator[BenchCluster]:
    with tempfile.TemporaryDirectory(prefix="nomad-bench-") as text:
        directory, ports, processes = Path(text), take_free_ports(9, for_udp=True), []
        peers = json.dumps([f"127.0.0.1:{port}" for port in ports[2::3]])
        for number in range(3):
            http, rpc, serf = ports[3 * number : 3 * number + 3]
            name = f"server{number + 1}"
            files = ServerFiles(
                name=name,
                http=f"127.0.0.1:{http}",
                peer=f"127.0.0.1:{rpc}",
                config_path=directory / f"{name}.hcl",
                data_dir=directory / name,
                log_path=directory / f"{name}.log",
                directory=directory,
            )
            configuration = SERVER_CONFIGURATION.format(
                name=name,
                data_dir=files.data_dir,
                http=http,
                rpc=rpc,
                serf=serf,
                peers=peers,
                ttls=LONG_TTLS,
            )
            files.config_path.write_text(configuration, "utf-8")
            processes.append(_NomadProcess(files, ENVIRONMENT))
        with stopped_at_end(processes):
            yield NomadCluster(processes)

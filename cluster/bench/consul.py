"""Runs a real Consul 1.7.3, for end-to-end tests and benchmarks.

Consul is started only in a network namespace that has nothing but loopback (see `nomad.BOX`).
"""

import json
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from cluster.bench.nomad import ENVIRONMENT, ROOT
from nodestate.local.ending import ClusterError
from nodestate.local.processes import take_free_ports

CONSUL: Final = ROOT / ".data/consul/bin/consul"
NEEDS_CONSUL: Final = "needs Consul in .data/consul, where .ci/programs installs it"
WAIT_S_MAX: Final = 120


@dataclass(frozen=True)
class Consul:
    """A running Consul agent of the datacenter `dc1`, on 127.0.0.1."""

    url: str
    dns_port: int
    pid: int

    def ask(self, path: str, body: object = None) -> Any:
        """Return the JSON of a GET, or of a PUT if there is a body."""
        request = urllib.request.Request(self.url + path)  # noqa: S310  always http
        if body is not None:
            request.method, request.data = "PUT", json.dumps(body).encode()
        with urllib.request.urlopen(request, timeout=WAIT_S_MAX) as answer:  # noqa: S310
            return json.loads(answer.read() or "null")

    def register(
        self, name: str, address: str, port: int, status: str = "passing", **more: Any
    ) -> None:
        """Register a service instance with one check; `more` may be `ID`, `Tags` or `Meta`."""
        service = {"ID": f"{name}-{address}-{port}", "Name": name, "Address": address}
        service |= more
        check = {"TTL": "24h", "Status": status}
        self.ask(
            "/v1/agent/service/register", {**service, "Port": port, "Check": check}
        )


@contextmanager
def running_consul(
    directory: Path, node_name: str = "node1", server: Consul | None = None
) -> Iterator[Consul]:
    """Run a Consul server during the block or, if `server` is given, a client that joins it."""
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise ClusterError(
            "Consul runs only in a network that has nothing but loopback"
        )
    names = ("http", "dns", "server", "serf_lan")
    ports = dict(zip(names, take_free_ports(len(names), for_udp=True), strict=True))
    settings = {
        "node_name": node_name,
        "log_level": "warn",
        "disable_update_check": True,
        "connect": {"enabled": False},
        "ports": {**ports, "serf_wan": -1, "grpc": -1},
    }
    if server is None:
        role = ["-dev"]
    else:
        peer_port = server.ask("/v1/agent/self")["Member"]["Port"]
        role = ["-bind=127.0.0.1", f"-join=127.0.0.1:{peer_port}"]
        role.append(f"-data-dir={directory / 'consul'}")
    path = directory / "consul.json"
    path.write_text(json.dumps(settings))
    words = [str(CONSUL), "agent", *role, f"-config-file={path}"]
    with (directory / "consul.log").open("wb") as log:
        process = subprocess.Popen(words, env=ENVIRONMENT, stdout=log, stderr=log)
    try:
        consul = Consul(f"http://127.0.0.1:{ports['http']}", ports["dns"], process.pid)
        end_s = time.monotonic() + WAIT_S_MAX
        while not _has_registered_itself(consul):
            if process.poll() is not None or time.monotonic() > end_s:
                raise ClusterError(f"Consul did not start: see {log.name}")
            time.sleep(0.05)
        yield consul
    finally:
        process.kill()
        process.wait()


def _has_registered_itself(consul: Consul) -> bool:
    with suppress(OSError):
        return bool(consul.ask("/v1/health/service/consul?passing"))
    return False

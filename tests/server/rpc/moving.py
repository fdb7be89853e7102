"""A cluster of Nomad 1.6.3 with ACLs and TLS, and the steps that migrate it to nodestate.

The steps are those of docs/operate/migrate-from-nomad.md. Everything runs in the box (`box.py`).

Our servers take the addresses and certificates of Nomad's, so one URL serves for both.
"""

import json
import os
import ssl
import subprocess
import sys
import urllib.request

import psutil

from nodestate.errors import NodestateError
from nodestate.formats.secret import new_cluster_key
from nodestate.local.processes import (
    ServerProcess,
    lay_out,
    stop_all,
    take_free_ports,
)
from tests.server.rpc.box import ENVIRONMENT, NOMAD, WAIT_S_MAX, Agent, nomad
from tests.urls import open_url
from tests.waiting import until

SERVER = """
name = "nomad{number}"
data_dir = "{directory}/nomad{number}"
bind_addr = "127.0.0.1"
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
server {{
  enabled = true
  bootstrap_expect = {count}
  min_heartbeat_ttl = "500ms"
  heartbeat_grace = "600s"
  server_join {{
    retry_join = ["127.0.0.1:{first_serf}"]
    retry_interval = "200ms"
  }}
}}
"""
SECURED = """
acl {{ enabled = true }}
tls {{
  http = true
  rpc = true
  verify_server_hostname = true
  ca_file = "{directory}/nomad-agent-ca.pem"
  cert_file = "{directory}/global-{role}-nomad.pem"
  key_file = "{directory}/global-{role}-nomad-key.pem"
}}
"""
QUICK_TEMPLATES = """
template {
  wait {
    min = "100ms"
    max = "1s"
  }
  nomad_retry {
    attempts    = 0
    backoff     = "250ms"
    max_backoff = "1s"
  }
}
"""
SLEEP = ["/bin/sleep", "600"]


def tasks():
    """Return, by pid, the allocation name of each running task's process."""
    return {
        one.pid: one.info["environ"]["NOMAD_ALLOC_NAME"]
        for one in psutil.process_iter(["cmdline", "environ"])
        if one.info["cmdline"] == SLEEP and one.info["environ"]
    }


def tasks_of(job_id):
    return {pid for pid, name in tasks().items() if name.startswith(f"{job_id}.")}


class Site:
    """A site that is migrated: Nomad's servers, our three, and two agents. All end with the box."""

    def __init__(self, directory, nomad_count=1):
        os.chdir(directory)
        self.directory, self.token = directory, ""
        self._ca = f"{directory}/nomad-agent-ca.pem"
        for line in ("ca create", "cert create -server", "cert create -client"):
            nomad("", "tls", *line.split())
        self._tls = ssl.create_default_context(cafile=self._ca)
        https, rpcs, peers = (take_free_ports(3) for _ in range(3))
        serfs = take_free_ports(3, for_udp=True)
        self.url = f"https://127.0.0.1:{https[0]}"
        self._nomad_count = nomad_count
        for number in range(nomad_count):
            text = SERVER.format(
                number=number,
                directory=directory,
                http=https[number],
                rpc=rpcs[number],
                serf=serfs[number],
                first_serf=serfs[0],
                count=nomad_count,
            )
            secured = SECURED.format(directory=directory, role="server")
            (directory / f"nomad{number}.hcl").write_text(text + secured)
        self.start_nomad()
        self.servers = self._lay_out_ours(https, rpcs, peers)
        secured = SECURED.format(directory=directory, role="client")
        self.agents = [
            Agent(
                directory,
                number,
                f"127.0.0.1:{rpcs[0]}",
                client=QUICK_TEMPLATES,
                more=secured,
            )
            for number in (1, 2)
        ]
        self.token = self.ask("/v1/acl/bootstrap", {})["SecretID"]
        until(lambda: [one["Status"] for one in self.ask("/v1/nodes")] == ["ready"] * 2)
        self.node_ids = {one["Name"]: one["ID"] for one in self.ask("/v1/nodes")}

    def _lay_out_ours(self, https, rpcs, peers):
        key = self.directory / "cluster.key"
        key.write_text(new_cluster_key())
        key.chmod(0o600)
        settings = {
            "acl_enabled": True,
            "cluster_key_file": key.name,
            "heartbeat_ttl_s_min": 0.5,
            "heartbeat_grace_s": 600.0,
            "http_tls_cert": "global-server-nomad.pem",
            "http_tls_key": "global-server-nomad-key.pem",
            "rpc_tls_ca": "nomad-agent-ca.pem",
            "rpc_tls_cert": "global-server-nomad.pem",
            "rpc_tls_key": "global-server-nomad-key.pem",
            "segment_bytes": 1 << 20,
        }
        ports = [port for pair in zip(https, peers, strict=True) for port in pair]
        laid_out = lay_out(self.directory, settings=settings, ports=ports[::-1])
        for files, port in zip(laid_out, rpcs, strict=True):
            path = files.config_path
            path.write_text(f'rpc = "127.0.0.1:{port}"\n{path.read_text()}')
        return [ServerProcess(files) for files in laid_out]

    # Requests to the servers that run now, Nomad's or ours

    def ask(self, path, body=None, *, token=""):
        data = None if body is None else json.dumps(body).encode()
        headers = {"X-Nomad-Token": token or self.token}
        request = urllib.request.Request(self.url + path, data, headers)
        try:
            with open_url(request, timeout=WAIT_S_MAX, context=self._tls) as answer:
                return json.loads(answer.read() or "null")
        except OSError as error:
            raise NodestateError(f"{path}: {error}") from error

    def nomad(self, line, **more):
        return nomad(
            self.url, *line.split(), **{"token": self.token, "ca": self._ca} | more
        )

    def run(self, text):
        self.nomad("job run -detach -", typed=text)

    def put_variable(self, path, word):
        self.ask(f"/v1/var/{path}", {"Items": {"word": word}})

    def allocations(self, job_id, status=""):
        found = self.ask(f"/v1/job/{job_id}/allocations")
        return [one for one in found if status in ("", one["ClientStatus"])]

    def deployment(self, job_id):
        return self.ask(f"/v1/job/{job_id}/deployment") or {"Status": ""}

    def until_deployed(self, job_id, version):
        def is_deployed():
            found = self.deployment(job_id)
            return found["Status"] == "successful" and found["JobVersion"] == version

        until(is_deployed)

    def until_evaluated(self):
        until(lambda: not self.ask("/v1/evaluations?status=pending"))

    def rendered(self, job_id):
        """Return the words in the files that the templates of a job's running allocations wrote."""
        found = self.allocations(job_id, "running")
        paths = (f"{one['NodeName']}/alloc/{one['ID']}/app/local/seen" for one in found)
        return [
            word for one in paths for word in (self.directory / one).read_text().split()
        ]

    def restart_agents(self):
        """Kill and restart both agents, and wait until each has found its tasks and a server."""
        for agent in self.agents:
            agent.kill()
            agent.log.write_text("")
            agent.start()
        for agent in self.agents:
            until(lambda log=agent.log: "node registration complete" in log.read_text())

    # The steps of the migration

    def start_nomad(self):
        self._nomads = []
        for number in range(self._nomad_count):
            with (self.directory / f"nomad{number}.log").open("ab") as log:
                words = [NOMAD, "agent", f"-config=nomad{number}.hcl"]
                self._nomads.append(
                    subprocess.Popen(words, env=ENVIRONMENT, stdout=log, stderr=log)
                )
        until(lambda: self.ask("/v1/status/leader"))

    def pause(self, *, is_paused):
        self.nomad(f"operator scheduler set-config -pause-eval-broker={is_paused}")

    def save(self):
        self.pause(is_paused=True)
        self.nomad("operator snapshot save backup.snap")

    def stop_nomad(self):
        for process in self._nomads:
            process.terminate()
        for process in self._nomads:
            process.wait(WAIT_S_MAX)

    def nodestate(self, line):
        words = [sys.executable, "-m", "nodestate", *line.split()]
        told = {
            "NOMAD_ADDR": self.url,
            "NOMAD_CACERT": self._ca,
            "NOMAD_TOKEN": self.token,
        }
        ran = subprocess.run(
            words, env=os.environ | told, check=False, capture_output=True, text=True
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    def import_snapshot(self):
        return self.nodestate(
            "operator import -config server1.toml -keystore nomad0/server/keystore backup.snap"
        )

    def start_ours(self):
        """Start our servers, and wait until the agents have reported on every running task."""
        for server in self.servers:
            if not server.is_running:
                server.start()

        def have_reported():
            return all(
                any(event["Type"] == "Reconnected" for event in task["Events"])
                for one in self.ask("/v1/allocations?namespace=*")
                if one["ClientStatus"] == "running"
                for task in one["TaskStates"].values()
            )

        until(have_reported)

    def stop_ours(self):
        stop_all(self.servers)

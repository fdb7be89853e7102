"""Runs real agents of Nomad 1.6.3 in "the box", a sandbox of Linux namespaces.

The box has only a loopback network and no cgroups, and no process survives it.
"""

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress

import pytest

from cluster.bench.nomad import (
    AGENT_CONFIGURATION,
    BOX,
    ENVIRONMENT,
    FIRST_TASK_PORT,
    NOMAD,
    ROOT,
    missing_for_box,
    with_consul,
)
from nodestate.local.processes import take_free_ports
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.runner.fork_server import is_forking

WAIT_S_MAX = 60


def play_in_box(story, directory, box=BOX, wait_s_max=600):
    """Run `story(directory)` in a process of its own, in the box."""
    if missing := missing_for_box():
        pytest.skip(missing)
    forking = "from tests.runner.fork_server import forking\nwith forking(): "
    program = (
        f"import pathlib, sys; from {story.__module__} import {story.__name__} as story\n"
        + (forking if is_forking() else "")
        + "story(pathlib.Path(sys.argv[1]))"
    )
    ran = subprocess.run(
        [*box, sys.executable, "-c", program, directory],
        cwd=ROOT,
        check=False,
        timeout=wait_s_max,
        stderr=subprocess.PIPE,
        text=True,
    )
    for path in sorted(directory.glob("*.log")):
        sys.stdout.write(f"{path.name}:\n{path.read_text()[-1500:]}\n")
    assert ran.returncode == 0, ran.stderr


class Agent:
    def __init__(
        self,
        directory,
        number,
        server,
        *,
        client="",
        more="",
        denied="",
        drivers="raw_exec",
        consul="",
    ):
        self.name = f"client{number}"
        self.directory = directory / self.name
        (port,) = take_free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self.log = directory / f"{self.name}.log"
        self._path = directory / f"{self.name}.hcl"
        # All agents share one address here, so each has ports of its own.
        first_port = FIRST_TASK_PORT + 500 * number
        text = AGENT_CONFIGURATION.format(
            name=self.name,
            directory=self.directory,
            port=port,
            server=server,
            first_port=first_port,
            last_port=first_port + 499,
            client=client,
            more=more,
            drivers=drivers,
            denied=denied and f",{denied}",
        )
        if consul:
            text = with_consul(text, consul)
        self._path.write_text(text)
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [NOMAD, "agent", f"-config={self._path}"],
                env=ENVIRONMENT,
                stdout=log,
                stderr=log,
            )

    def kill(self):
        self.process.kill()
        self.process.wait()


def start_nomad(url, *words, token="", ca=""):
    return subprocess.Popen(
        [NOMAD, *words],
        env={
            **ENVIRONMENT,
            "NOMAD_ADDR": url,
            "NOMAD_TOKEN": token,
            "NOMAD_CACERT": ca,
        },
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def nomad(url, *words, typed="", token="", ca="", exits=0):
    """Run Nomad's command line, and return what it printed."""
    process = start_nomad(url, *words, token=token, ca=ca)
    printed, _ = process.communicate(typed, timeout=WAIT_S_MAX)
    assert process.returncode == exits, (
        f"nomad {words}: {process.returncode}\n{printed}"
    )
    return printed


def ask(url, path, token="", body=None, method=None):
    """Send an HTTP request, and return the response's status and body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(
        url + path, data, {"X-Nomad-Token": token}, method=method
    )
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def open_agents_ports(cluster):
    """Restart each server with a fixed RPC port for agents, and return those addresses."""
    addresses = [f"127.0.0.1:{port}" for port in take_free_ports(len(cluster.urls))]
    for process, address in zip(cluster.processes, addresses, strict=True):
        process.kill()
        path = process.files.config_path
        path.write_text(f"rpc = {json.dumps(address)}\n{path.read_text()}")
    cluster.start()
    return addresses


def with_tls(directory):
    """Write certificates, and return a server's TLS settings and an agent's `tls` block.

    With them, the agent can join a server that has ACLs on.
    """
    authority = make_authority()
    ca = write_authority(directory, authority)
    server, client = (
        write_pair(
            directory, role, server_pair(authority, dns_names=(f"{role}.global.nomad",))
        )
        for role in ("server", "client")
    )
    settings = {"rpc_tls_ca": ca, "rpc_tls_cert": server[0], "rpc_tls_key": server[1]}
    block = f"""tls {{
      rpc = true
      verify_server_hostname = true
      ca_file = "{ca}"
      cert_file = "{client[0]}"
      key_file = "{client[1]}"
    }}"""
    return settings, block


def watch_terminal(own):
    """Return a function that says whether the terminal at descriptor `own` has shown some bytes."""
    shown = bytearray()
    os.set_blocking(own, False)

    def shows(text):
        with suppress(BlockingIOError):
            shown.extend(os.read(own, 4096))
        return text in shown

    return shows

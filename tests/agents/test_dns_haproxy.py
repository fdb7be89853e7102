"""Tests that a real HAProxy finds a service's instances through the node's DNS server."""

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from tests.agents.test_dns import HOST, forwarded, instance, node  # noqa: F401  fixtures
from tests.waiting import until

PACKAGES = Path(__file__).parents[2] / ".data/haproxy"
CONFIG = """
global
  log stdout format raw local0
defaults
  log global
resolvers usual
  nameserver node {address}
  timeout resolve 100ms
resolvers large
  nameserver node {address}
  timeout resolve 100ms
  accepted_payload_size 8192
frontend in
  bind abns@nodestate-{pid}
backend forty
  server-template web 40 _forty._tcp.service.consul resolvers large init-addr none
backend hundred
  server-template web 100 _many._tcp.service.consul resolvers large init-addr none
backend addresses
  server-template web 100 many.service.consul:80 resolvers large init-addr none
backend usual
  server-template web 20 many.service.consul:80 resolvers usual init-addr none
"""


@pytest.mark.slow
@pytest.mark.skipif(not PACKAGES.exists(), reason="needs HAProxy: run .ci/programs")
async def test_haproxy_gets_all_instances_and_keeps_them(node, tmp_path):  # noqa: F811  a fixture
    """Nothing is sent to the instances: they have no checks, and get no requests."""
    node.services["many"] = [instance(f"127.1.0.{x}") for x in range(1, 101)]
    node.services["forty"] = node.services["many"][:40]
    asked, instances = [], node.instances
    node.instances = lambda name: asked.append(name) or instances(name)
    config, log = tmp_path / "haproxy.cfg", tmp_path / "haproxy.log"
    config.write_text(CONFIG.format(address=f"{HOST}:{node.port}", pid=os.getpid()))
    libraries = {"LD_LIBRARY_PATH": str(next(PACKAGES.glob("usr/lib/*-linux-gnu*")))}
    words = [PACKAGES / "usr/sbin/haproxy", "-f", config]

    def counts():
        lines = [x for x in log.read_text().splitlines() if "changed its IP" in x]
        names = ("forty", "hundred", "addresses", "usual")
        return [len({x.split()[0] for x in lines if x.startswith(n)}) for n in names]

    with log.open("w") as output:
        haproxy = await asyncio.create_subprocess_exec(
            *words, env=libraries, stdout=output, stderr=subprocess.DEVNULL
        )
    try:
        await asyncio.to_thread(until, lambda: asked.count("forty") > 10)
        await asyncio.to_thread(until, lambda: counts() == [40, 100, 100, 20])
    finally:
        haproxy.kill()
        await haproxy.wait()

    assert "going DOWN" not in log.read_text()

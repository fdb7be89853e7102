"""Tests that error messages tell the user how to fix the problem."""

import asyncio
import json
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from nodestate.agents.host.directory import open_directory
from nodestate.cli import hints
from nodestate.cli.node import docker_flags
from nodestate.clock import SystemIdSource
from nodestate.languages.hcl import grammar
from nodestate.local import keeper
from nodestate.testing import running_cluster
from tests.build import SECRET_ID, external_body, node_body
from tests.cli.conftest import NO_SERVER, run_at, run_command
from tests.scripted_server import Answer
from tests.waiting import DEADLINE_S, until


@pytest.mark.parametrize(
    ("flags", "is_hinted"),
    [
        ("-external -address {}", True),
        ("-external -address {} -node-address 192.0.2.7", False),
        ("-address {}", False),
        ("-external", False),
    ],
)
def test_an_unreachable_address_in_external_register_hints_at_node_address(
    flags, is_hinted
):
    ran = run_command(f"node register -name a {flags.format(NO_SERVER)}".split())

    assert ("-node-address" in ran.hint) is is_hinted
    assert hints.NO_SERVER in ran.hint


@pytest.mark.parametrize("text", ["start: /other/", None])
def test_a_conflicting_hcl2_package_is_named_in_the_error(monkeypatch, tmp_path, text):
    if text:
        (tmp_path / "hcl2.lark").write_text(text)
    (tmp_path / "j.hcl").write_text('job "j" {}')
    monkeypatch.setattr(grammar, "files", lambda _: tmp_path)
    monkeypatch.setattr(grammar, "_parser", grammar._parser.__wrapped__)

    ran = run_command(["job", "run", "-output", str(tmp_path / "j.hcl")])

    assert ran.code == 1
    assert "bc-python-hcl2" in ran.err


def test_an_agent_says_which_host_volume_it_waits_for(monkeypatch):
    said = []
    has_spoken = threading.Event()
    console = SimpleNamespace(error=lambda text: (said.append(text), has_spoken.set()))
    args = SimpleNamespace(host_volume=[("db", "/mnt/db")])
    hung = SimpleNamespace(F_OK=0, access=lambda *_: has_spoken.wait(DEADLINE_S))
    monkeypatch.setattr(docker_flags, "VOLUME_SILENCE_S", 0)
    monkeypatch.setattr(docker_flags, "os", hung)

    volumes = docker_flags.read_host_volumes(
        SimpleNamespace(args=args, console=console)
    )

    assert [one.name for one in volumes] == ["db"]
    assert said[0].startswith('Waiting for -host-volume db: "/mnt/db"')


@pytest.mark.slow
async def test_an_agent_with_a_mismatched_secret_blames_node_json_not_the_join_token(
    api, tmp_path
):
    with open_directory(tmp_path / "node", SystemIdSource(), keeps_tasks=False) as kept:
        await api.register(kept.node_id)
    command = [sys.executable, "-m", "nodestate", "node", "agent", "-raw-exec"]
    command += [f"-data-dir={tmp_path}/node", f"-address=127.0.0.1:{api.port}"]

    ran = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=DEADLINE_S
    )

    assert f"{tmp_path}/node/node.json" in ran.stderr
    assert "join token" not in ran.stderr


async def test_a_node_body_with_an_extra_key_named_node_is_registered(api):
    typed = json.dumps(node_body(node="rack 3"))

    ran = await run_at(f"127.0.0.1:{api.port}", "node register -file -", typed=typed)

    assert ran.code == 0


async def test_doctor_names_an_external_node_that_is_down(api):
    await api.put("/v1/nodes", {"Node": external_body("db1", Status="down")})

    ran = await run_at(f"127.0.0.1:{api.port}", "doctor")

    assert "Nodes that are down: db1" in ran.out


@pytest.mark.slow
def test_with_acls_an_agent_with_a_mismatched_secret_still_blames_node_json(tmp_path):
    log = tmp_path / "log"
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        secret = cluster.client.acl.bootstrap().secret_id
        variables = {"NOMAD_ADDR": cluster.url, "NOMAD_TOKEN": secret}
        creating = ["node", "join-token", "create", "-quiet", "-uses=2"]
        token = run_command(creating, environment=variables).out.strip()
        command = [sys.executable, "-m", "nodestate", "node", "agent", "-join", token]
        command += [f"-data-dir={tmp_path}/node", f"-address={cluster.url}"]

        def run_until(text):
            with log.open("w") as file, subprocess.Popen(command, stderr=file) as agent:
                try:
                    until(lambda: text in log.read_text())
                finally:
                    agent.terminate()

        run_until("node registered")
        with open_directory(
            tmp_path / "node", SystemIdSource(), keeps_tasks=False
        ) as kept:
            identity = kept.path / "node.json"
            identity.write_text(identity.read_text().replace(kept.secret_id, SECRET_ID))
        run_until("node.json")

    assert "join token" not in log.read_text()


def test_the_suggested_first_node_and_the_register_example_are_external_nodes():
    assert "-external" in keeper._WITHOUT_GUESTS[0]
    assert "-node-address 192.0.2.7" in run_command(["node", "register", "-help"]).out


@pytest.mark.parametrize(("status", "is_hinted"), [(404, True), (403, False)])
async def test_external_register_hints_at_node_address_after_a_404_but_not_a_403(
    scripted, run, status, is_hinted
):
    if status == 403:  # the 404 of a path without a script names no outcome
        scripted.on("/v1/nodes", Answer("Permission denied", status))

    ran = await run(f"node register -external -name a -address {scripted.address}")

    assert ("-node-address" in ran.hint) is is_hinted

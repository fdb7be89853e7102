"""Tests `up` and the `local` commands, which run and control a cluster on this machine."""

import os
import re
import socket
import subprocess
import sys
import uuid

import pytest

from nodestate.cli.cluster.doctor import _without_systemd
from nodestate.client import SyncClient
from nodestate.local.cluster import LocalCluster, rpc_address, write_configs
from nodestate.local.processes import _claim_port, take_free_ports
from nodestate.server.api.endpoints.doctor.findings import READ_LOG
from nodestate.wire.doctor import Finding
from tests.cli.conftest import run_command
from tests.local.fleets import OF_NOMAD, all_bytes, secrets_of_nomad
from tests.local.running import NODESTATE, is_alive, ports_in, running_up
from tests.waiting import until

SLEEPER = {
    "ID": "sleeper",
    "TaskGroups": [
        {
            "Name": "main",
            "Tasks": [
                {
                    "Name": "sleep",
                    "Driver": "raw_exec",
                    "Config": {"command": "sleep", "args": ["600"]},
                }
            ],
        }
    ],
}


def test_the_servers_of_up_listen_on_ports_1000_apart_from_4646(tmp_path):
    configs = write_configs(tmp_path, 5, 4646, has_rpc=True)

    servers = LocalCluster(configs, tmp_path, print).servers

    assert [(one.http, one.peer, rpc_address(one)) for one in servers] == [
        (f"127.0.0.1:{n}646", f"127.0.0.1:{n}647", f"127.0.0.1:{n}648")
        for n in range(4, 9)
    ]


@pytest.mark.parametrize(
    ("check", "told", "advised"),
    [
        ("address", "systemctl status nodestate", "nodestate local heal -address=http://127.0.0.1:5646"),
        ("history", READ_LOG, "server2.log"),
        ("no-vote", READ_LOG, "server3.log"),
        ("address", "nodestate operator autopilot health", "autopilot health"),
    ],
)  # fmt: skip
def test_doctor_advises_no_systemd_commands_for_a_local_cluster(
    tmp_path, check, told, advised
):
    cluster = LocalCluster(
        write_configs(tmp_path, 3, 4646, has_rpc=True), tmp_path, print
    )
    finding = Finding(
        check=check, severity="", title="", server="server2", command=told
    )

    assert _without_systemd(finding, cluster, "server3").command.endswith(advised)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("-servers=2", "-servers must be 1, 3 or 5"),
        ("-servers=0", "-servers must be 1, 3 or 5"),
        ("-node -docker -servers=0", "-servers must be 1, 3 or 5"),
        ("-port=64000", "-port must be 0 to 63533"),
        ("-port=-1", "-port must be 0 to 63533"),
        ("-nodes=-1", "Error: -nodes must be 0 to 50000"),
        ("-nodes=50001", "Error: -nodes must be 0 to 50000"),
        ("-nodes=3 -demo", "Error: -demo has its own nodes, and takes no -nodes"),
        (
            "-- -name=a",
            'Error: "-name=a": the only arguments are flags for the agent of -node: give -node, and put them after --',
        ),
        ("-node 3", 'Error: "3" is not a flag of `node agent`'),
    ],
)
def test_bad_flags_leave_nothing_behind(tmp_path, flag, said):
    ran = run_command(["up", f"-data-dir={tmp_path / 'new'}", *flag.split()])

    assert (ran.code, ran.err.splitlines()[0]) == (1, said)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("flag", ["-servers=3", "-port=1234"])
def test_flags_may_not_contradict_the_data_directory(tmp_path, flag):
    (port,) = take_free_ports(1)
    write_configs(tmp_path, 1, port, has_rpc=True)

    ran = run_command(["up", flag, f"-data-dir={tmp_path}"])

    assert ran.code == 1
    assert f"has a cluster with -servers 1 -port {port}" in ran.err


def test_up_names_a_port_in_use_and_leaves_no_config_in_the_data_directory(tmp_path):
    (port,) = take_free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        ran = run_command(
            ["up", "-servers=1", f"-port={port}", f"-data-dir={tmp_path}"]
        )

    assert ran.code == 1
    assert f"port in use: 127.0.0.1:{port} (HTTP of server1)" in ran.err
    assert "-port" in ran.err
    assert list(tmp_path.glob("*.toml")) == []


def test_local_silence_requires_a_node_name_or_a_filter():
    ran = run_command(["local", "silence"])

    assert (ran.code, "Give a node's name, or -filter" in ran.err) == (1, True)


def test_without_a_cluster_nothing_is_killed():
    (port,) = take_free_ports(1)

    ran = run_command(["local", "kill", "leader", f"-address=localhost:{port}/ui/"])

    assert ran.code == 1
    assert f"No cluster of 'nodestate up' runs at 127.0.0.1:{port}" in ran.err
    assert "do not act on servers that honcho or systemd started" in ran.hint


@pytest.mark.release
def test_a_lone_server_is_healed_and_no_process_outlives_a_killed_up(tmp_path):
    (tmp_path / "agent.toml").write_text('name = "mine"')
    of_agent = "--", "-config", "agent.toml", "-meta=rack=r1"
    with running_up(tmp_path, "-servers=1", "-node", "-data-dir=kept", *of_agent) as up:
        address = f"-address={up.addresses}"
        with SyncClient(up.addresses) as client:
            (node,) = client.nodes.list(filter='Meta.rack == "r1"')
            assert node.name == "mine"
            client.jobs.register(SLEEPER)
        until(lambda: "sleep" in {one.name() for one in up.descendants()})

        assert (
            "no simulated nodes"
            in run_command(["local", "silence", "-filter=x", address]).err
        )

        port = up.addresses.rpartition(":")[2]
        second = run_command(["up", "-servers=1", f"-port={port}"])
        assert f"process {up.process.pid} runs a cluster there" in second.err
        assert (
            f"local down -address {up.addresses.removeprefix('http://')}`" in second.err
        )

        assert run_command(["local", "kill", "leader", address]).code == 0
        until(lambda: f"nodestate local heal {address}" in up.output())
        advised = run_command(["doctor", address]).out
        assert f"nodestate local heal {address}" in advised
        assert "systemctl" not in advised
        assert "healed" in run_command(["local", "heal", address]).out
        assert run_command(["local", "status", address]).code == 0
        until(lambda: run_command(["doctor", "-ignore=disk", address]).code == 0)
        assert run_command(["local", "restart", "server1", address]).code == 0
        assert " down " not in run_command(["local", "status", address]).out

        processes = up.descendants()
        up.process.kill()
        until(lambda: not any(map(is_alive, processes)))

    with running_up(tmp_path, "-data-dir=kept") as up:
        with SyncClient(up.addresses) as client:
            assert [job.id for job in client.jobs.list()] == ["sleeper"]
        assert run_command(["local", "down", address]).out == "stopped\n"
        assert up.process.wait() == 0


@pytest.mark.release
def test_the_agent_of_up_finds_relative_paths_in_the_callers_folder(tmp_path):
    (tmp_path / "msgspec.py").write_text("raise SystemExit('a module of the user')")
    of_agent = "--", "-data-dir=mine"
    program = sys.executable, "-P", "-m", "nodestate"
    with running_up(tmp_path, "-servers=1", "-node", *of_agent, program=program):
        pass

    assert any((tmp_path / "mine").iterdir())


# ACLs


def exported_token(up):
    """Return the token that a shell has after the `export` lines of the greeting."""
    lines = re.findall(r"^  ((?:export|unset) .*)", up.output(), flags=re.MULTILINE)
    script = "\n".join([*lines, "echo ${NODESTATE_TOKEN:-$NOMAD_TOKEN}"])
    shell = ["env", "NODESTATE_TOKEN=other", "sh", "-c", script]
    return subprocess.check_output(shell, text=True).strip()


@pytest.mark.release
def test_up_with_acls_runs_both_kinds_of_nodes_and_survives_a_restart(tmp_path):
    flags = "-node", "-nodes=2", "-data-dir=kept"
    with running_up(tmp_path, "-acl", *flags) as up:
        address, token = f"-address={up.addresses}", exported_token(up)
        assert "403" in run_command(["node", "status", address]).err
        with SyncClient(up.addresses, token=token) as client:
            assert [one.status for one in client.nodes.list()] == ["ready"] * 3
        signed_in = run_command(["ui", "-authenticate", address, f"-token={token}"])
        assert "?ott=" in signed_in.out
        assert run_command(["local", "kill", "leader", address]).code == 0
        assert run_command(["local", "heal", address]).code == 0
        assert run_command(["local", "status", address]).code == 0
        assert run_command(["local", "silence", "simulated-00000", address]).code == 0
    logs = [path.read_text() for path in tmp_path.glob("kept/data/*.log")]
    assert [text for text in (up.output(), *logs) if token in text] == []
    assert (tmp_path / "kept/data/management.token").stat().st_mode & 0o077 == 0

    # Neither the missing flag nor the variable opens the cluster.
    environment = {**os.environ, "NODESTATE_ACL_ENABLED": "false"}
    with running_up(tmp_path, *flags, environment=environment) as up:
        assert exported_token(up) == token
        assert "403" in run_command(["node", "status", address]).err
        with SyncClient(up.addresses, token=token) as client:
            assert [one.status for one in client.nodes.list()] == ["ready"] * 3


@pytest.mark.slow
def test_the_variable_for_acls_gives_nodes_a_token_and_a_foreign_token_is_named(
    tmp_path,
):
    environment = {**os.environ, "NODESTATE_ACL_ENABLED": "true"}
    flags = "-servers=1", "-nodes=2", f"-data-dir={tmp_path}"
    with (
        running_up(tmp_path, *flags, environment=environment) as up,
        SyncClient(up.addresses, token=exported_token(up)) as client,
    ):
        assert len(client.nodes.list()) == 2
    (tmp_path / "data/management.token").write_text(str(uuid.uuid4()))

    ran = subprocess.run(
        [*NODESTATE, "up", *flags], capture_output=True, text=True, check=False
    )

    assert ran.returncode == 1
    assert "write one of their management tokens into that file" in ran.stderr


def test_acls_are_not_added_to_a_cluster_that_was_started_without(tmp_path):
    write_configs(tmp_path, 1, take_free_ports(1)[0], has_rpc=True)

    ran = run_command(["up", "-acl", f"-data-dir={tmp_path}"])

    assert (ran.code, "was not started with -acl" in ran.err) == (1, True)
    assert list(tmp_path.rglob("*.token")) == []


# Rehearsals


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ([f"-from={OF_NOMAD}", "-node"], "A rehearsal takes neither -node nor -demo"),
        ([f"-from={OF_NOMAD}", "-demo"], "A rehearsal takes neither -node nor -demo"),
        ([f"-from={OF_NOMAD}", "-nodes=1"], "nor -nodes"),
        (["-from="], "-from is empty"),
        ([f"-from={__file__}"], "neither a snapshot of Nomad nor one of nodestate"),
    ],
)
def test_up_from_a_snapshot_with_invalid_flags_leaves_no_files(tmp_path, flags, said):
    ran = run_command(["up", "-port=0", *flags, f"-data-dir={tmp_path / 'new'}"])

    assert ran.code == 1
    assert said in ran.err
    assert list(tmp_path.iterdir()) == []


def test_up_from_a_snapshot_on_a_port_in_use_leaves_the_data_directory_empty(tmp_path):
    (port,) = take_free_ports(1)
    flags = "-servers=1", f"-port={port}", f"-data-dir={tmp_path}"
    with socket.create_server(("127.0.0.1", port)):
        ran = run_command(["up", f"-from={OF_NOMAD}", *flags])

    assert "port in use" in ran.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.release
def test_a_rehearsal_takes_the_folder_of_a_wiped_cluster(tmp_path):
    kept = tmp_path / "kept"
    flags = "-servers=1", f"-data-dir={kept}"
    with running_up(tmp_path, *flags):
        (kept / "data/server1").rename(tmp_path / "gone")
    assert {_claim_port(one) for one in ports_in(kept)} == {False}  # stay reserved

    with running_up(tmp_path, *flags, f"-from={OF_NOMAD}") as up:
        token = (kept / "rehearsal.token").read_text().strip()
        with SyncClient(up.addresses, token=token) as client:
            assert len(client.nodes.list()) == 1
    assert any(kept.glob("data/server1/rescued/*.snap"))


@pytest.mark.release
def test_up_from_a_nomad_snapshot_keeps_no_secrets_and_survives_a_restart(tmp_path):
    kept, dc1 = tmp_path / "kept", '-filter=Datacenter == "dc1"'
    flags = "-servers=1", f"-data-dir={kept}"
    with running_up(tmp_path, *flags, f"-from={OF_NOMAD}") as up:
        address = f"-address={up.addresses}"
        token = (kept / "rehearsal.token").read_text().strip()
        client = SyncClient(up.addresses, token=token)
        listening = {
            connection.laddr.port
            for process in up.descendants()
            for connection in process.net_connections()
            if connection.status == "LISTEN"
        }
        assert len(listening) == 2  # HTTP and peers
        assert "leads" in run_command(["local", "status", address]).out
        assert client.variables.read("nomad/jobs/usesvar").items.keys() == {
            "placeholder"
        }

        assert (
            run_command(["local", "silence", dc1, address]).out
            == "silenced 1 of 1 nodes\n"
        )
        assert [one.status for one in client.nodes.list()] == ["down"]
        missed = run_command(["local", "revive", "-filter=Name == other", address])
        assert (missed.code, "no simulated node" in missed.err) == (1, True)

    content = all_bytes(tmp_path)  # with the output
    assert b"nomad/jobs/usesvar" in content
    assert [one for one in secrets_of_nomad() if one in content] == []
    assert token not in up.output()
    assert (kept / "rehearsal.token").stat().st_mode & 0o077 == 0
    assert (
        "has a cluster already" in run_command(["up", *flags, f"-from={OF_NOMAD}"]).err
    )
    assert "neither -node" in run_command(["up", *flags, "-node"]).err

    with running_up(tmp_path, *flags) as up, client:
        assert "0 up, 1 silent" in up.output()
        assert run_command(["local", "revive", dc1, address]).code == 0
        until(lambda: client.jobs.summary("web").summary["g"].running == 3)
        (server,) = (one for one in up.descendants() if "nodestate" in one.cmdline())
        assert server.cmdline()[3] == "agent"

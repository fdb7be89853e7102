"""Tests the command `agent`: how it is configured, and how it runs as a real process."""

import os
import re
import signal
import socket
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import msgspec
import pytest

from nodestate.cli.cluster import agent
from nodestate.cli.main import main
from nodestate.config.settings import SECRET_SETTINGS, SETTINGS, ServerConfig
from nodestate.errors import ConfigError
from nodestate.local.processes import tied_group
from tests.cli.conftest import cells, run_command
from tests.scripted_server import NODE_ID


class FakeServer:
    """Takes down what it is run with, and whether its directory was there."""

    def __init__(self):
        self.config = ServerConfig()
        self.had_directory = False

    def run(self, config, greet=None, settings=None, parts=None):
        self.config = config
        self.had_directory = Path(config.data_dir).is_dir()
        if config.http.endswith(":81"):
            raise ConfigError("http: cannot listen on 127.0.0.1:81: Permission denied")
        return 7


@pytest.fixture
def server(monkeypatch):
    fake = FakeServer()
    monkeypatch.setattr(agent, "_run_server", fake.run)
    return fake


def agent_run(*words, **environment):
    return run_command(["agent", *words], environment=environment)


def test_agent_without_flags_uses_the_defaults_and_returns_the_servers_exit_code(
    server,
):
    ran = agent_run()

    assert (ran.code, ran.out, ran.err) == (7, "", "")
    assert server.config == ServerConfig()


def test_dev_mode_warns_that_it_ignores_the_http_address_in_the_environment(server):
    ran = agent_run("-dev", NODESTATE_HTTP="0.0.0.0:80")

    assert server.config.http == "127.0.0.1:4646"
    assert re.match(r"Warning: -dev ignores NODESTATE_HTTP.* -http", ran.err)
    assert agent_run("-dev", "-http=127.0.0.1:80", NODESTATE_HTTP="a:80").err == ""
    assert agent_run("-dev").err == ""


@pytest.mark.parametrize("source", ["flag", "environment", "file"])
@pytest.mark.parametrize(
    ("host", "variable", "is_warned"),
    [
        ("127.0.0.1", "1", True),
        ("localhost", "1", True),
        ("[::1]", "1", True),
        ("0.0.0.0", "1", False),
        ("127.0.0.1", "", False),
    ],
)
def test_the_config_check_warns_of_a_loopback_address_in_a_container(
    tmp_path, source, host, variable, is_warned
):
    http, path = f"{host}:80", tmp_path / "s.toml"
    path.write_text(f'http = "{http}"')
    flags = {"flag": ["-dev", f"-http={http}"], "file": [f"-config={path}"]}
    environment = {"NODESTATE_HTTP": http} if source == "environment" else {}
    environment["NODESTATE_ACL_ENABLED"] = "false"

    ran = agent_run(
        "-check", *flags.get(source, []), NODESTATE_IN_CONTAINER=variable, **environment
    )

    assert (ran.code, "give -http 0.0.0.0:80" in ran.err) == (0, is_warned)


@pytest.mark.slow
def test_a_server_on_loopback_in_a_container_logs_that_it_is_unreachable():
    with subprocess.Popen(
        [sys.executable, "-m", "nodestate", "agent", "-dev", "-port", "0"],
        env=os.environ | {"NODESTATE_IN_CONTAINER": "1"},
        stderr=subprocess.PIPE,
        text=True,
        process_group=tied_group(),
    ) as process:
        try:
            log = "".join(takewhile(lambda x: "http_address" not in x, process.stderr))
        finally:
            process.terminate()

    assert re.search("nothing outside this container.* -http 0.0.0.0:", log)


def test_flags_override_the_environment_which_overrides_the_config_file(
    server, tmp_path
):
    path = tmp_path / "s.toml"
    path.write_text('region = "file"\ndatacenter = "file"\nlog_level = "error"\n')

    agent_run(
        *("--config", str(path), "-log-level=debug"),
        NODESTATE_DATACENTER="environment",
        NODESTATE_LOG_LEVEL="warning",
    )

    assert server.config.region == "file"
    assert server.config.datacenter == "environment"
    assert server.config.log_level == "debug"


@pytest.mark.parametrize(
    ("words", "http"),
    [
        ([], "127.0.0.1:4646"),
        (["-port", "0"], "127.0.0.1:0"),
        (["--port=81234"], None),
        (["-http", "127.0.0.1:5000"], "127.0.0.1:5000"),
    ],
)
def test_dev_mode_runs_a_lone_server_in_a_temporary_directory(server, words, http):
    ran = agent_run("-dev", *words, "-log-level", "warning")

    if http is None:
        assert ran.err == (
            'Error in configuration: flag -http: http = "127.0.0.1:81234": '
            "the port must be a number from 0 to 65535\n"
        )
        return
    assert server.config.http == http
    assert server.config.log_level == "warning"
    assert server.config.servers == ()
    assert server.had_directory
    assert not Path(server.config.data_dir).exists()


def test_dev_mode_keeps_a_given_data_directory(server, tmp_path):
    agent_run("-dev", "-data-dir", str(tmp_path))

    assert server.config.data_dir == str(tmp_path)
    assert tmp_path.exists()


def test_dev_mode_reads_the_environment_except_for_name_and_servers(server):
    agent_run(
        "-dev", NODESTATE_REGION="eu", NODESTATE_SERVERS="[]", NODESTATE_NAME="s1"
    )

    assert (server.config.region, server.config.name) == ("eu", "dev")


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["x"], 1, "This command takes no arguments"),
        (["-dev", "-config", "x"], 1, "-dev can't be combined with -config"),
        (["-port", "1"], 1, "-port goes with -dev; a server's address is set by -http"),
        (["-port", "x"], 2, "argument -port: invalid int value: 'x'"),
        (
            ["-config", "/none.toml"],
            1,
            "Error in configuration: /none.toml: cannot be read: "
            "No such file or directory",
        ),
        (
            ["-log-level", "loud"],
            1,
            'Error in configuration: flag -log-level: log_level = "loud": '
            "must be one of debug, info, warning, error",
        ),
        (
            ["-http", "127.0.0.1:81"],
            1,
            "Error in configuration: http: cannot listen on 127.0.0.1:81: "
            "Permission denied",
        ),
    ],
)
def test_invalid_agent_arguments_are_refused_with_the_reason(server, words, code, text):
    ran = agent_run(*words)

    assert (ran.code, ran.out) == (code, "")
    assert ran.err.split("\nFor additional help")[0].rstrip("\n") == text


def test_every_setting_is_a_flag():
    text = agent_run("-h").out

    for setting in SETTINGS.keys() - SECRET_SETTINGS:
        assert f"  -{setting.replace('_', '-')} <" in text


def test_a_boolean_setting_needs_no_value_on_the_command_line(server):
    agent_run("-dev", "-acl-enabled", "-port", "0")
    assert server.config.acl_enabled

    agent_run("-dev", "-acl-enabled", "false")
    assert not server.config.acl_enabled


def test_cluster_keys_cannot_be_given_as_a_flag():
    ran = agent_run("-cluster-keys", "x")

    assert ran.code == 2
    assert "flag provided but not defined: -cluster-keys" in ran.err


def test_the_config_check_validates_the_file_and_starts_no_server(server, tmp_path):
    path = tmp_path / "s.toml"
    path.write_text('name = "s1"\ndata_dir = "/none"\n')
    right = agent_run("-check", "-config", str(path))
    path.write_text('nmae = "s1"\n')
    wrong = agent_run("-check", "-config", str(path))

    assert (right.code, right.err) == (0, "")
    assert right.out == (
        "The configuration is right: s1 would listen at 127.0.0.1:4646\n"
    )
    assert (wrong.code, wrong.out) == (1, "")
    assert "did you mean name?" in wrong.err
    assert server.config == ServerConfig()


@pytest.mark.parametrize(
    ("backups", "is_right"), [("new", True), ("a/new", True), ("volume/new", False)]
)
def test_the_config_check_warns_of_a_backup_dir_that_would_not_be_created(
    tmp_path, backups, is_right
):
    data, backups = str(tmp_path / "a/data"), str(tmp_path / backups)

    ran = agent_run(
        "-check", "-data-dir", data, "-backup-dir", backups, "-backup-public-keys=[]"
    )

    assert (ran.code, "is right" in ran.out) == (0, is_right)
    assert ("backups would fail" in ran.err) != is_right


@pytest.mark.parametrize(
    "words",
    [
        ["-cluster-key-file", "/none"],
        ["-http-tls-cert", "/none", "-http-tls-key", "/none"],
    ],
)
def test_the_config_check_fails_on_a_missing_key_or_certificate_file(words):
    ran = agent_run("-check", *words)

    assert ran.code == 1
    assert "/none" in ran.err


def test_help_groups_the_settings_and_shows_choices_and_defaults():
    text = agent_run("-h").out

    assert "\n\nlogs:\n  -log-level <debug|info|warning|error>\n" in text
    assert "(default info)" in text


@pytest.mark.parametrize(
    "flags",
    [
        *("-http 0.0.0.0:4646", "-http [::]:4646", "-http nodes.example:4646"),
        *("-rpc 10.0.0.1:4648", "-dev -http 0.0.0.0:4646"),
    ],
)
def test_an_open_port_passes_the_check_only_if_acl_enabled_is_written(flags):
    refused = agent_run("-check", *flags.split())
    accepted = agent_run("-check", *flags.split(), "-acl-enabled=false")

    assert refused.code == 1
    assert "acl_enabled = true to require tokens, or acl_enabled = false" in refused.err
    assert (accepted.code, accepted.err) == (0, "")
    assert agent_run("-check", *flags.split(), "-acl-enabled").code == 0


def test_ports_on_loopback_need_no_acl_enabled():
    assert agent_run("-check", "-rpc", "127.0.0.1:4648").code == 0


# `agent -dev` as a real process, and a node's life through the command line.

SECRET = "11111111-1111-4111-8111-111111111111"
STOP_S = 20


@pytest.fixture
def dev_server(tmp_path):
    """Run a server on a free port; yields the process and its address."""
    environment = {
        **os.environ,
        "TMPDIR": str(tmp_path),
        "NODESTATE_LOG_FORMAT": "json",
    }
    process = subprocess.Popen(
        [sys.executable, "-m", "nodestate", "agent", "-dev", "-port", "0"],
        stderr=subprocess.PIPE,
        text=True,
        env=environment,
        process_group=tied_group(),
    )
    try:
        assert process.stderr is not None
        lines = []
        for line in process.stderr:
            lines.append(line)
            if found := re.search(r'"http_address":\s*"([^"]+)"', line):
                break
        else:
            pytest.fail(f"the server ended: {''.join(lines)}")
        yield process, f"http://{found[1]}"
    finally:
        process.kill()
        process.communicate()


@pytest.fixture
def command(dev_server, capsys):
    _, address = dev_server

    def run(*words):
        code = main([*words, "-address", address])
        captured = capsys.readouterr()
        assert code == 0, captured.err
        return str(captured.out)

    return run


@pytest.mark.slow
@pytest.mark.unforked
def test_dev_mode_on_a_terminal_prints_the_ui_url_and_no_info_logs():
    reading, writing = os.openpty()
    with (
        subprocess.Popen(
            [sys.executable, "-m", "nodestate", "agent", "-dev", "-port", "0"],
            stderr=writing,
            process_group=tied_group(),
        ) as process,
        os.fdopen(reading, encoding="utf-8") as terminal,
    ):
        os.close(writing)
        try:
            said = [terminal.readline()]
            while not said[-1].startswith("the page: "):
                said.append(terminal.readline())
        finally:
            process.terminate()

    assert re.fullmatch(r"the page: http://127.0.0.1:[1-9]\d*/ui/\n", said[-1])
    assert not any("info" in line for line in said)


@pytest.mark.slow
@pytest.mark.unforked
def test_a_port_in_use_gets_advice():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        ran = subprocess.run(
            [sys.executable, "-m", "nodestate", "agent", "-dev", "-port", port],
            check=False,
            capture_output=True,
            text=True,
        )

    assert ran.returncode == 1
    assert "another program listens there" in ran.stderr.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.unforked
def test_a_node_is_registered_drained_and_purged_on_a_real_dev_server(
    dev_server, command, tmp_path
):
    process, _ = dev_server
    secret = ("-secret-id", SECRET)

    registered = command(
        *("node", "register", "-id", NODE_ID, "-name", "web1", *secret),
        *("-attribute", "kernel.name=linux", "-cpu", "4000", "-memory", "8192"),
    )
    assert registered.startswith(f'Node "{NODE_ID}" registered\nHeartbeat TTL = ')
    assert {"f7476465", "web1", "eligible", "ready"} < {
        *command("node", "status").split()
    }
    assert "heartbeat accepted" in command("node", "heartbeat", *secret, NODE_ID)

    drained = command("node", "drain", "-enable", "-yes", "-m", "new disks", "f7476465")
    assert f"Drain complete for node {NODE_ID}" in drained
    shown = command("node", "status", "web1")
    assert "; new disks\n" in shown
    assert "Eligibility = ineligible" in cells(shown)
    assert "Node drain complete" in shown
    assert "CPU         Memory       Disk\n0/4000 MHz  0 B/8.0 GiB  0 B/0 B\n" in shown

    opened = command("node", "eligibility", "-enable", "f7476465")
    assert opened.endswith("eligible for scheduling\n")
    assert "Nothing on it needs" in command("node", "evaluate", "f7476465")
    in_full = msgspec.json.decode(command("node", "status", "-json", "f7476465"))
    assert in_full["LastDrain"]["Meta"] == {"message": "new disks"}
    assert in_full["SchedulingEligibility"] == "eligible"

    assert " true " in command("server", "members")
    assert command("node", "purge", "-yes", "f7476465").endswith("purged\n")
    assert command("node", "status") == "No nodes registered\n"

    process.send_signal(signal.SIGINT)
    assert process.wait(STOP_S) == 0
    assert list(Path(tmp_path).glob("nodestate-dev-*")) == []

"""Tests the settings that `up -bind` would start the servers with.

No test here opens a port to a network.
"""

import pytest

from nodestate.config.sources import load_config
from nodestate.local.cluster import write_configs
from nodestate.local.keeper import Keeper
from tests.cli.conftest import run_command


@pytest.fixture
def started(monkeypatch):
    configs = []

    def run(keeper):
        configs.extend(
            load_config(one.files.config_path, one.environment, {})
            for one in keeper._processes
        )

    monkeypatch.setattr(Keeper, "run", run)
    return configs


@pytest.fixture
def up(started, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def run(flags, **environment):
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        return run_command(["up", *flags.split()], environment=environment)

    return run


@pytest.mark.parametrize("flags", ["", "-demo", "-nodes=2"])
def test_a_public_bind_exposes_only_http_and_refuses_real_agents(up, started, flags):
    ran = up(f"-bind 0.0.0.0 {flags}")

    assert ran.code == 0
    assert "the network can read and write" in ran.err
    assert {one.acl_enabled for one in started} == {False}
    assert [
        (one.http, one.peer, one.rpc, one.real_agents_refused) for one in started
    ] == [(f"0.0.0.0:{n}646", f"127.0.0.1:{n}647", "", True) for n in (4, 5, 6)]


@pytest.mark.parametrize("flags", ["", "-bind 127.0.0.1"])
def test_up_binds_to_loopback_by_default_and_allows_real_agents(up, started, flags):
    ran = up(f"-servers=1 -node -data-dir=kept {flags}")

    assert (ran.code, ran.err) == (0, "")
    assert [(one.http, one.rpc, one.real_agents_refused) for one in started] == [
        ("127.0.0.1:4646", "127.0.0.1:4648", False)
    ]


@pytest.mark.parametrize("host", ["::", "localhost", "192.0.2.1", "0.0.0.0:4646"])
def test_bind_accepts_only_the_loopback_or_the_wildcard_address(up, started, host):
    ran = up(f"-bind={host}")

    assert (ran.code, started) == (1, [])
    assert "-bind must be 127.0.0.1 or 0.0.0.0" in ran.err


@pytest.mark.parametrize("flags", ["-node", "-from a.snap", "-data-dir kept"])
def test_a_public_bind_is_refused_with_node_from_or_data_dir(
    up, started, tmp_path, flags
):
    ran = up(f"-bind 0.0.0.0 {flags}")

    assert (ran.code, started, list(tmp_path.iterdir())) == (1, [], [])
    assert f"can't be combined with {flags.split()[0]}:" in ran.err


@pytest.mark.parametrize(
    "name",
    ["DATA_DIR", "BACKUP_DIR", "REAL_AGENTS_REFUSED", "PEER", "RPC", "SERVERS", "JOIN"],
)
def test_a_public_bind_is_refused_with_variables_that_undo_its_restrictions(
    up, started, name
):
    ran = up("-bind 0.0.0.0", **{f"NODESTATE_{name}": "0"})

    assert (ran.code, started) == (1, [])
    assert f"can't be combined with NODESTATE_{name}" in ran.err


@pytest.mark.parametrize("http", ["127.0.0.1:4646", "0.0.0.0:4646"])
def test_the_flag_overrides_the_variable(up, started, http):
    ran = up(f"-servers=1 -bind {http.partition(':')[0]}", NODESTATE_HTTP="[::]:80")

    assert [one.http for one in started] == [http]
    assert "-bind overrides NODESTATE_HTTP" in ran.err


def test_without_bind_a_public_nodestate_http_is_used_with_a_warning(up, started):
    ran = up("-servers=1 -node", NODESTATE_HTTP="0.0.0.0:4646")

    assert [one.http for one in started] == ["0.0.0.0:4646"]
    assert started[0].acl_enabled is None, "so the server refuses to start"
    assert "-bind" in ran.err


CLOSED = "nothing outside this container"


@pytest.mark.parametrize(
    ("flags", "environment"),
    [
        ("-nodes=3", {}),
        ("-bind 127.0.0.1", {}),
        ("-servers=1", {"NODESTATE_HTTP": "[::1]:80"}),
        ("-servers=1 -bind 127.0.0.1", {"NODESTATE_HTTP": "0.0.0.0:80"}),
    ],
)
def test_up_on_loopback_in_a_container_warns_that_it_is_unreachable(
    up, flags, environment
):
    ran = up(flags, NODESTATE_IN_CONTAINER="1", **environment)

    assert (ran.code, ran.err.count(CLOSED)) == (0, 1)
    assert ran.err.endswith("give -bind 0.0.0.0\n")


@pytest.mark.parametrize("flag", ["-node", "-data-dir=kept"])
def test_the_container_warning_names_the_flag_that_conflicts_with_a_public_bind(
    up, flag
):
    ran = up(flag, NODESTATE_IN_CONTAINER="1")

    assert f"-bind 0.0.0.0 in place of {flag.partition('=')[0]}\n" in ran.err


@pytest.mark.parametrize(
    ("flags", "environment"),
    [
        ("-bind 0.0.0.0", {}),
        ("-bind 0.0.0.0", {"NODESTATE_HTTP": "127.0.0.1:80"}),
        ("-servers=1", {"NODESTATE_HTTP": "0.0.0.0:80"}),
        ("", {"NODESTATE_IN_CONTAINER": ""}),
    ],
)
def test_no_container_warning_with_a_public_address_or_outside_a_container(
    up, flags, environment
):
    ran = up(flags, **{"NODESTATE_IN_CONTAINER": "1", **environment})

    assert (ran.code, CLOSED in ran.err) == (0, False)


def test_no_container_warning_if_a_config_file_binds_a_server_publicly(up, tmp_path):
    *_, path = write_configs(tmp_path, 3, 4646, has_rpc=False)
    path.write_text(f'http = "0.0.0.0:6646"\n{path.read_text()}')

    ran = up("-data-dir=.", NODESTATE_IN_CONTAINER="1")

    assert (ran.code, ran.err) == (0, "")


def test_up_hides_the_container_variable_from_its_servers(up, monkeypatch):
    processes = []
    monkeypatch.setattr(Keeper, "run", lambda one: processes.extend(one._processes))

    up("-servers=1", NODESTATE_IN_CONTAINER="1")

    assert "NODESTATE_IN_CONTAINER" not in processes[0].environment

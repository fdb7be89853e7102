"""Tests where a server listens if its own machine resolves the server's name to a
loopback address.
"""

import socket

import pytest
from msgspec.structs import replace

from nodestate.clock import SystemClock
from nodestate.config import listening
from nodestate.config.listening import listen_address, warnings_about_loopback
from nodestate.config.settings import ServerConfig, ServerEntry
from tests.cli.conftest import run_command

HOSTS = {
    "m21.lan": ["127.0.1.1"],
    "m22.lan": ["10.0.0.22"],
    "both.lan": ["10.0.0.21", "127.0.1.1"],
    "own.lan": ["127.0.0.1"],
    "alias.test": ["127.0.0.1", "::1"],
    "localhost": ["127.0.0.1"],
    "a.localhost": ["127.0.0.1"],
    "localhost.localdomain": ["127.0.0.1"],
    "OWN.lan": ["::1"],
    "127.0.1.1": ["127.0.1.1"],
}
OPENED, CLOSED = "listens on all interfaces", "no other machine reaches"
PORTS = {"http": 4646, "peer": 4647, "rpc": 4648}


@pytest.fixture(autouse=True)
def _resolver(monkeypatch):
    def resolve(host, *_, **__):
        if host not in HOSTS:
            raise socket.gaierror
        return [(0, 0, 0, "", (one, 0)) for one in HOSTS[host]]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(socket, "gethostname", lambda: "Own")
    yield
    listening._loopback_address.cache_clear()


def secure(*hosts):
    return ServerConfig(
        name="s0",
        servers=tuple(
            ServerEntry(name=f"s{n}", http=f"{host}:4646", peer=f"{host}:4647")
            for n, host in enumerate(hosts)
        ),
        **{setting: f"{hosts[0]}:{port}" for setting, port in PORTS.items()},
        acl_enabled=True,
        http_tls_cert="a.pem",
        peer_tls_cert="a.pem",
        rpc_tls_cert="a.pem",
    )


def opened(config):
    return [one for one in PORTS if listen_address(config, one) == ("", PORTS[one])]


@pytest.mark.parametrize(
    ("hosts", "warning"),
    [
        ("m21.lan m22.lan", OPENED),
        ("m21.lan alias.test m22.lan", OPENED),
        ("m21.lan unknown.lan", OPENED),
        ("both.lan m22.lan", OPENED),
        ("alias.test m22.lan", OPENED),
        ("m21.lan", OPENED),
        ("own.lan", OPENED),
        ("OWN.lan", OPENED),
        ("alias.test", CLOSED),
        ("m21.lan m21.lan alias.test", CLOSED),
        ("m22.lan m21.lan", ""),
        ("unknown.lan m22.lan", ""),
        ("localhost m22.lan", ""),
        ("a.localhost m22.lan", ""),
        ("localhost.localdomain m22.lan", ""),
        ("127.0.1.1 m22.lan", ""),
    ],
)
def test_a_secure_server_listens_everywhere_if_loopback_would_hide_it_from_others(
    hosts, warning
):
    config = secure(*hosts.split())

    assert opened(config) == ([*PORTS] if warning == OPENED else [])
    warnings = warnings_about_loopback(config)
    assert [warning in one for one in warnings] == ([True] if warning else [])


def test_a_secure_server_that_joins_opens_its_ports_to_other_machines():
    assert opened(replace(secure("alias.test"), join=True)) == [*PORTS]


@pytest.mark.parametrize(
    ("change", "closed"),
    [
        ({"acl_enabled": False}, [*PORTS]),
        ({"acl_enabled": False, "http_tls_verify_client": True}, []),
        ({"http_tls_cert": ""}, [*PORTS]),
        ({"rpc_tls_cert": ""}, ["rpc"]),
    ],
)
def test_without_tls_or_acls_a_port_stays_closed_with_a_warning(change, closed):
    config = replace(secure("m21.lan", "m22.lan"), **change)

    assert opened(config) == [one for one in PORTS if one not in closed]
    warnings = warnings_about_loopback(config)
    named = [one.partition(":")[0] for one in warnings if CLOSED in one]
    assert "".join(named) == ", ".join(closed)
    assert all("127.0.1.1" in one for one in warnings)


def test_a_check_says_where_the_server_would_listen(tmp_path):
    words = ["cluster", "init", "-out", str(tmp_path), "-server", "a=m21.lan"]
    run_command(words, clock=SystemClock())

    ran = run_command(["agent", "-check", "-config", str(tmp_path / "a/server.toml")])
    plain = run_command(
        ["agent", "-check", "-http", "m21.lan:4646", "-acl-enabled=false"]
    )

    assert (ran.code, OPENED in ran.err) == (0, True)
    assert plain.code == 0
    assert CLOSED in plain.err

"""Tests that the production guides give certificates and settings that work, by
command and by hand.
"""

import contextlib
import re
import shlex
import ssl
import time
from pathlib import Path

import pytest

from nodestate.cli.main import main
from nodestate.config.settings import split_address
from nodestate.config.sources import advice_if_open, load_config, warning_about_agents
from nodestate.tls import certificates
from nodestate.tls.contexts import (
    PeerTls,
    http_context,
    rpc_context,
    warnings_about_names,
)

DOCS = Path(__file__).parents[2] / "docs"
TWO_SCREENS = 105


def text_of(page):
    return (DOCS / page).read_text(encoding="utf-8").replace("\\\n", "")


def handshake(server, ca, name):
    """Raise unless a client that trusts `ca` takes the server's certificate for `name`."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = ssl.create_default_context(cafile=ca).wrap_bio(
        to_client, to_server, server_hostname=name
    )
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    with contextlib.suppress(ssl.SSLWantReadError):
        server.wrap_bio(to_server, to_client, server_side=True).do_handshake()
    client.do_handshake()


@pytest.mark.sweep
@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_server_that_is_set_up_by_hand_is_trusted_on_each_port(
    number, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    page = text_of("reference/server.md").partition("## A cluster by hand")[2]
    peer, address, agents = re.findall(r"^\| `(.+?)` \|", page, re.MULTILINE)
    subject = certificates.Subject(
        name="any",
        dns_names=[peer.replace("server1", f"server{number}"), agents],
        ip_addresses=[address.replace(".0.1", f".0.{number}")],
    )
    validity = certificates.validity_of(time.time_ns(), 1)
    authority = certificates.new_authority(validity)
    pair = authority.issue(subject, validity)
    Path("ca.pem").write_bytes(authority.pair.certificate_pem)
    Path("server.pem").write_bytes(pair.certificate_pem)
    Path("server-key.pem").write_bytes(pair.key_pem)
    Path("server-key.pem").chmod(0o600)
    (settings,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    name, rpc, rest = settings.split("\n", 2)
    path = tmp_path / "server.toml"
    path.write_text(
        "\n".join(
            (name.replace("1", str(number)), rpc.replace(".1:", f".{number}:"), rest)
        )
    )

    assert_trusted(load_config(path, {}, {}), number)


@pytest.mark.slow
def test_the_servers_of_the_guides_are_trusted_on_each_port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    guides = ("production", "add-nodes", "servers")
    page = "".join(text_of(f"operate/{one}.md") for one in guides)
    for command in re.findall(r"^nodestate (cluster .*)", page, re.MULTILINE):
        assert main(shlex.split(command)) == 0

    for number in (2, 3, 4):
        path = tmp_path / f"prod/server{number}/server.toml"
        assert_trusted(load_config(path, {}, {}), number)


def test_the_production_guides_setup_steps_fit_on_two_screens():
    steps, end, _ = text_of("operate/production.md").partition("The cluster is set up.")

    assert end
    assert len(steps.splitlines()) <= TWO_SCREENS


def assert_trusted(config, number):
    host = f"10.0.0.{number}"
    assert [split_address(one) for one in (config.http, config.peer, config.rpc)] == [
        (host, 4646),
        (host, 4647),
        (host, 4648),
    ]
    assert config.acl_enabled
    assert (advice_if_open(config), warning_about_agents(config)) == ("", "")
    assert warnings_about_names(config) == []
    PeerTls(config)  # raises if the other servers would refuse the certificate
    handshake(http_context(config), config.http_tls_client_ca, host)
    handshake(rpc_context(config), config.rpc_tls_ca, "server.global.nomad")

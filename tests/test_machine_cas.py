"""Tests that health checks and clients trust the same CAs as Go's clients, and no others."""

import asyncio
import datetime
import os
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodestate.agents.host.health.probes import run_probe
from nodestate.client import ONCE, Client
from nodestate.client_tls import client_context, shared_context
from nodestate.config.settings import ServerConfig
from nodestate.errors import NodestateError
from nodestate.tls.contexts import rpc_context
from tests.agents.test_probes import serving
from tests.authorities import shake_hands, write_secret

LEADER = b'HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n"a"'


class Issued:
    """A certificate without key usages, as a plain `openssl req -x509` makes it."""

    def __init__(self, name, issuer=None, *, address="", days=1):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer, now = issuer or self, datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer.name,
            self.name,
            self.key.public_key(),
            x509.random_serial_number(),
            now - datetime.timedelta(days=2),
            now + datetime.timedelta(days=days),
        ).add_extension(x509.BasicConstraints(not address, None), critical=True)
        if address:
            names = x509.SubjectAlternativeName(
                [x509.IPAddress(ip_address(address)), x509.DNSName(f"{name}.test")]
            )
            builder = builder.add_extension(names, critical=False)
        signed = builder.sign(issuer.key, hashes.SHA256())
        self.pem = signed.public_bytes(serialization.Encoding.PEM)

    def write(self, directory):
        key = self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        return write_secret(directory / "own.pem", self.pem + key)

    def accepting(self, directory):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.write(directory))
        return context


ROOT = Issued("root")
MIDDLE = Issued("middle", ROOT)
LEAF = Issued("leaf", ROOT, address="127.0.0.1")
ALONE = Issued("alone", address="127.0.0.1")


@pytest.fixture
def cas(tmp_path, monkeypatch):
    """The machine's folder of CAs; its file is `ca.pem` beside it."""
    (folder := tmp_path / "cas").mkdir()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", f"{tmp_path / 'none'}::{folder}")
    shared_context.cache_clear()
    yield folder
    shared_context.cache_clear()


async def refusal_of_client(probe, tls=None):
    url = f"https://127.0.0.1:{probe.port}"
    try:
        async with Client(url, retries=ONCE, tls=tls) as client:
            await client.status.leader()
    except NodestateError as error:
        return str(error)
    return ""


@pytest.mark.sweep
@pytest.mark.parametrize("place", ["ca.pem", "cas/not-hashed.crt"])
@pytest.mark.parametrize(
    ("trusted", "shown", "refusal"),
    [
        (ROOT, LEAF, ""),
        (MIDDLE, Issued("leaf", MIDDLE, address="127.0.0.1"), ""),
        (ALONE, ALONE, ""),
        (MIDDLE, LEAF, "unable to get local issuer"),
        (ROOT, ALONE, "signed certificate"),
        (ROOT, Issued("leaf", ROOT, address="127.0.0.2"), "mismatch"),
        (ROOT, Issued("leaf", ROOT, address="127.0.0.1", days=-1), "expired"),
    ],
)
async def test_checks_and_clients_trust_exactly_the_machines_cas(
    cas, tmp_path, place, trusted, shown, refusal
):
    (tmp_path / place).write_bytes(trusted.pem)
    (cas / "README").write_text("no certificate")
    os.mkfifo(cas / "never-read")

    async with serving(LEADER, tls=shown.accepting(tmp_path)) as (probe, _):
        found = await run_probe(probe._replace(scheme="https"))
        said = await refusal_of_client(probe)

    assert (found.status == "failure", bool(said)) == (bool(refusal),) * 2
    assert refusal in found.output
    assert refusal in said


@pytest.mark.usefixtures("cas")
async def test_a_check_takes_a_name_that_ends_in_a_dot(tmp_path):
    (tmp_path / "ca.pem").write_bytes(ROOT.pem)

    async with serving(LEADER, tls=LEAF.accepting(tmp_path)) as (probe, _):
        dotted = probe._replace(scheme="https", tls_server_name="leaf.test.")
        assert (await run_probe(dotted)).status == "success"


@pytest.mark.usefixtures("cas")
async def test_an_https_check_does_not_wait_for_a_busy_default_executor(tmp_path):
    loop, disk = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))

    async with serving(LEADER, tls=LEAF.accepting(tmp_path)) as (probe, _):
        busy = loop.run_in_executor(None, disk.wait)
        found = await run_probe(
            probe._replace(scheme="https", is_verified=False, timeout_s=5)
        )
        disk.set()
        await busy

    assert found.status == "success"


async def test_a_ca_path_needs_no_hashed_names_and_a_given_ca_replaces_the_machines_cas(
    cas, tmp_path
):
    (cas / "root.pem").write_bytes(ROOT.pem)
    (tmp_path / "ca.pem").write_bytes(ROOT.pem)
    (tmp_path / "other.pem").write_bytes(ALONE.pem)

    async with serving(LEADER, tls=LEAF.accepting(tmp_path)) as (probe, _):
        assert not await refusal_of_client(probe, client_context(ca_path=str(cas)))
        other = client_context(ca_cert=str(tmp_path / "other.pem"))
        assert await refusal_of_client(probe, other)


@pytest.mark.usefixtures("cas")
async def test_a_check_accepts_an_old_cipher_but_the_api_client_keeps_pythons_defaults(
    tmp_path,
):
    (tmp_path / "ca.pem").write_bytes(ROOT.pem)
    old = LEAF.accepting(tmp_path)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    old.set_ciphers("ECDHE-ECDSA-AES128-SHA")

    async with serving(LEADER, tls=old) as (probe, _):
        assert (await run_probe(probe._replace(scheme="https"))).status == "success"
        # Debian's Python leaves the ciphers to OpenSSL, whose default has this one.
        usual = {one["name"] for one in ssl.create_default_context().get_ciphers()}
        is_usual = "ECDHE-ECDSA-AES128-SHA" in usual
        assert bool(await refusal_of_client(probe)) is not is_usual


@pytest.mark.slow
def test_a_servers_ca_may_be_an_intermediate_one(tmp_path):
    (ca := tmp_path / "ca.pem").write_bytes(MIDDLE.pem)
    own = Issued("leaf", MIDDLE, address="127.0.0.1").write(tmp_path)
    settings = ServerConfig(rpc_tls_cert=own, rpc_tls_key=own, rpc_tls_ca=str(ca))
    dialling = client_context(client_cert=own, client_key=own, skip_verify=True)

    server, _ = shake_hands(rpc_context(settings), dialling)

    assert server.getpeercert()


@pytest.mark.slow
@pytest.mark.unforked
@pytest.mark.usefixtures("cas")
def test_aiohttp_imported_while_a_command_loads_still_gets_the_machines_cas(tmp_path):
    (tmp_path / "ca.pem").write_bytes(ROOT.pem)
    code = (
        "from nodestate.cli.main import loading\n"
        "with loading():\n"
        "    from aiohttp.connector import _SSL_CONTEXT_VERIFIED as made\n"
        "assert len(made.get_ca_certs()) == 1"
    )
    subprocess.run([sys.executable, "-c", code], check=True)

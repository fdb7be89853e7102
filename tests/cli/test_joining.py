"""Tests `node join-token`, and how a join token makes `node agent` trust a server."""

import asyncio
import ssl
from argparse import Namespace
from hashlib import sha256

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from nodestate.cli.node import joining, node_agent
from nodestate.cli.session import Session
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError
from nodestate.tls.certificates import root_of
from nodestate.tls.contexts import http_authority
from nodestate.wire.join_tokens import AuthorityShown, parse_join_text
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.cli.conftest import NO_SERVER, run_command
from tests.server.api.conftest import running_api
from tests.server.api.guarding import KINDS, guard

SECRET = "0123456789abcdef" * 2
OURS, OTHER = make_authority(), make_authority()


def pem_of(authority):
    return authority.pair.certificate_pem.decode()


FINGERPRINT = sha256(ssl.PEM_cert_to_DER_cert(pem_of(OURS))).hexdigest()
TOKEN = f"nsjoin1.{FINGERPRINT}.{SECRET}"


async def typed(line, clock=None, **environment):
    ports = {"clock": clock} if clock else {}
    return await asyncio.to_thread(
        run_command, line.split(), environment=environment, **ports
    )


async def test_tokens_are_created_listed_and_deleted():
    async with running_api(acl_enabled=True) as api:
        await guard(api)
        admin = {
            "NODESTATE_ADDR": f"http://127.0.0.1:{api.port}",
            "NODESTATE_TOKEN": KINDS["management"],
        }
        made = await typed(
            "node join-token create -quiet -uses 3 -node-pool gpu -ttl 2s", **admin
        )
        secret = parse_join_text(made.out).secret.reveal()
        assert "no fingerprint" in made.err
        listed = (await typed("node join-token list", **admin)).out
        id_, *words = listed.splitlines()[1].split()
        assert words[:4] == ["gpu", "0", "of", "3"]
        for late_s, status in ((1, "valid"), (1, "expired")):
            await api.clock.step(late_s)
            ran = await typed("node join-token list", clock=api.clock, **admin)
            assert ran.out.split()[-1] == status

        mistaken = await typed(f"node join-token delete {made.out}", **admin)
        assert mistaken.code == 1
        assert secret not in listed + mistaken.err
        assert (await typed(f"node join-token delete {id_}", **admin)).code == 0
        assert (await typed("node join-token list", **admin)).out == "No join tokens\n"
        assert " -join nsjoin1." in (await typed("node join-token create", **admin)).out


def test_a_server_publishes_only_the_ca_that_signed_its_certificate(tmp_path):
    cert, key = write_pair(tmp_path, "server", server_pair(OURS))

    def shown(*authorities):
        ca = write_authority(tmp_path, *authorities)
        return http_authority(
            ServerConfig(http_tls_cert=cert, http_tls_key=key, http_tls_client_ca=ca)
        )

    assert AuthorityShown(certificate=shown(OTHER, OURS)).fingerprint() == FINGERPRINT
    assert shown(OTHER) == shown() == ""


def test_an_intermediate_ca_is_not_taken_for_the_root():
    own, root = (
        x509.load_pem_x509_certificate(one.pair.certificate_pem)
        for one in (OTHER, OURS)
    )
    dates = own.not_valid_before_utc, own.not_valid_after_utc
    between = (
        x509.CertificateBuilder(root.subject, own.subject, own.public_key(), 1, *dates)
        .sign(load_pem_private_key(OURS.pair.key_pem, None), SHA256())
        .public_bytes(Encoding.PEM)
    )
    leaf, root_pem = server_pair(OTHER).certificate_pem, OURS.pair.certificate_pem

    assert root_of(leaf, [between]) == b""
    assert root_of(leaf + between, [between + root_pem]) == root_pem


async def test_the_join_tokens_ca_overrides_the_configured_ca_which_overrides_the_saved_ca(
    tmp_path, monkeypatch
):
    async def fetch(*_):
        return pem_of(OURS)

    async def trusted(token=None, **environment):
        session = Session(console=None, environment=environment, clock=None, ids=None)
        session = await joining.trusting(session, token, tmp_path)
        return session.setting("ca_cert", "CACERT")

    monkeypatch.setattr(joining, "_fetch_authority", fetch)
    kept = tmp_path / "ca.pem"
    kept.write_text(pem_of(OTHER))

    assert await trusted() == str(kept)
    assert await trusted(NOMAD_CACERT="named") == "named"
    assert await trusted(parse_join_text(TOKEN), NOMAD_CACERT="named") == str(kept)
    assert kept.read_text() == pem_of(OURS)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (f"-join {TOKEN[:-1]}", "not of the form"),
        ("-join=", "-join is empty"),
        ("-join-file /no/such/file", "cannot be read"),
        (f"-join-file {TOKEN}", "belongs in -join"),
        (f"-token {TOKEN} -address http://127.0.0.1:0", "belongs in -join"),
        (f"-join {TOKEN} -join-file f", "mutually exclusive"),
        (f"-join {TOKEN} -address http://127.0.0.1:0", "https://"),
    ],
)
async def test_bad_input_leaves_no_directory_and_shows_no_secret(tmp_path, flags, said):
    ran = await typed(f"node agent -data-dir {tmp_path}/node {flags}")

    assert (ran.code, said in ran.err, SECRET[:-1] in ran.err) == (1, True, False)
    assert not (tmp_path / "node").exists()


@pytest.mark.parametrize("flag", ["config", "join_file"])
def test_a_rotated_join_token_is_reread_but_unused_if_malformed_or_needing_https(
    tmp_path, flag
):
    file, new = tmp_path / "file", "f" * 32
    args = Namespace(**{"config": None, "join_file": None, flag: str(file)})
    session = Session(console=None, environment={}, clock=None, ids=None, args=args)
    secret = joining.renewed_secret(session, parse_join_text(f"nsjoin1.none.{SECRET}"))
    assert secret() == SECRET

    for token, sent in (
        (f"nsjoin1.none.{new}", new),
        ('half"', SECRET),
        (f"nsjoin1.{FINGERPRINT}.{new}", SECRET),  # the address has no HTTPS
    ):
        file.write_text(f'join = "{token}"' if flag == "config" else token)
        assert secret() == sent


def test_the_agent_reads_the_join_secret_at_startup_in_case_the_file_hangs_later(
    tmp_path, monkeypatch
):
    def link(client, join_secret, *, first_secret=""):
        given.append(first_secret)
        raise ConfigError("the agent need not start")

    given = []
    monkeypatch.setattr(node_agent, "HttpLink", link)
    monkeypatch.setattr(node_agent, "configure_logging", lambda *_: None)
    monkeypatch.setattr(node_agent, "local_machine", lambda *_: None)
    (tmp_path / "join").write_text(f"nsjoin1.none.{SECRET}")
    line = f"node agent -data-dir {tmp_path}/node -join-file {tmp_path}/join"

    ran = run_command([*line.split(), "-address", NO_SERVER], environment={})

    assert given == [SECRET], ran.err

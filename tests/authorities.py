"""Makes certificate authorities and certificates for servers and clients under test."""

import contextlib
import ssl
import time

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from nodestate.config.settings import peer_dns_name
from nodestate.tls.certificates import Pair, Subject, new_authority, validity_of

DAY_NS = 86_400_000_000_000
VERSION_3, VERSION_2 = b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x01"
"""The DER bytes of a certificate's X.509 version field."""


def make_authority():
    return new_authority(validity_of(time.time_ns(), 1))


def server_pair(
    authority,
    name="server1",
    *,
    region="global",
    days_ago=0,
    days=1,
    dns_names=None,
    is_server=True,
):
    """Issue a certificate and key, valid for `days` from `days_ago`, so possibly expired.

    By default the certificate is like one from `tls cert create`.
    """
    if dns_names is None:
        dns_names = (peer_dns_name(name, region), "localhost")
    subject = Subject(
        name=name, dns_names=dns_names, ip_addresses=["127.0.0.1"], is_server=is_server
    )
    return authority.issue(
        subject, validity_of(time.time_ns() - int(days_ago * DAY_NS), days)
    )


def altered(authority, pair, old, new):
    """Return the pair with the bytes `old` of its certificate replaced by `new`, signed again.

    This makes certificates that no library would. The authority must come from `derived_authority`:
    its Ed25519 signatures all have one length, so the new one fits in place.
    """
    certificate = x509.load_pem_x509_certificate(pair.certificate_pem)
    before = certificate.tbs_certificate_bytes
    assert before.count(old) == 1
    assert len(old) == len(new)
    after = before.replace(old, new)
    key = load_pem_private_key(authority.pair.key_pem, None)
    assert isinstance(key, Ed25519PrivateKey)
    content = certificate.public_bytes(Encoding.DER).replace(before, after)
    content = content.replace(certificate.signature, key.sign(after))
    return Pair(ssl.DER_cert_to_PEM_cert(content).encode(), pair.key_pem)


def write_secret(path, content, mode=0o600):
    path.write_bytes(content)
    path.chmod(mode)
    return str(path)


def write_pair(directory, stem, pair):
    """Write a certificate and its key to files, and return both paths."""
    certificate = directory / f"{stem}.pem"
    certificate.write_bytes(pair.certificate_pem)
    return str(certificate), write_secret(directory / f"{stem}-key.pem", pair.key_pem)


def write_authority(directory, *authorities, stem="ca"):
    path = directory / f"{stem}.pem"
    path.write_bytes(b"".join(each.pair.certificate_pem for each in authorities))
    return str(path)


def peer_settings(directory, pair, *trusted):
    """Write a server's files for TLS with its peers, and return the settings that name them."""
    directory.mkdir(exist_ok=True)
    certificate, key = write_pair(directory, "peer", pair)
    return {
        "peer_tls_cert": certificate,
        "peer_tls_key": key,
        "peer_tls_ca": write_authority(directory, *trusted),
    }


def shake_hands(accepting, dialling):
    """Do a TLS handshake in memory between two contexts; return the server's and client's ends.

    Raises the `ssl.SSLError` of whichever end refuses.
    """
    to_dialling, to_accepting = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialling.wrap_bio(to_dialling, to_accepting)
    server = accepting.wrap_bio(to_accepting, to_dialling, server_side=True)
    for end in (client, server, client, server):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return server, client

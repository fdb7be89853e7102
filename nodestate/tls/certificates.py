"""Create CAs and certificates as PEM, without file I/O.

A CA is either derived from the cluster key, so that each server can issue its own
certificate at start-up, or created by an operator and kept in files.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Final, override

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from nodestate.config.settings import peer_dns_name
from nodestate.errors import ConfigError

DERIVATION: Final = b"nodestate peer authority, version 1"
"""The `info` parameter of HKDF, which derives the CA's key. Changing it changes every cluster's
CA."""

# Certificates from the cluster key never expire. Any holder of that key can issue a new
# certificate, so expiry would only cut off long-running servers and those with a wrong clock.
# Rotate the key instead.
_ALWAYS: Final = (
    datetime(2020, 1, 1, tzinfo=UTC),
    datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
)
_CLOCKS_APART: Final = timedelta(hours=1)
"""How far new certificates are backdated, to allow for clock skew."""

_PrivateKey = ed25519.Ed25519PrivateKey | ec.EllipticCurvePrivateKey
_Validity = tuple[datetime, datetime]


class Pair(msgspec.Struct, frozen=True):
    """A certificate and its private key, as PEM. `repr` hides both."""

    certificate_pem: bytes
    key_pem: bytes

    @override
    def __repr__(self) -> str:
        return "Pair(<redacted>)"


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's common name and subject alternative names."""

    name: str
    dns_names: Sequence[str] = ()
    ip_addresses: Sequence[str] = ()
    is_server: bool = True

    def fits(self, host: str) -> bool:
        """Say whether a client that dials `host` would accept a certificate with these names.

        Only the alternative names count, not the common name.
        """
        try:
            return str(ip_address(host.partition("%")[0])) in self.ip_addresses
        except ValueError:
            name = host.encode("idna").decode().lower().removesuffix(".")
        fitting = name, f"*.{name.partition('.')[2]}"
        return any(one.lower() in fitting for one in self.dns_names)


class Authority:
    """A certificate authority (CA): its certificate, and the private key that it signs with."""

    def __init__(self, certificate: x509.Certificate, key: _PrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @property
    def pair(self) -> Pair:
        """Return the certificate and key as PEM."""
        return Pair(_pem(self._certificate), _key_pem(self._key))

    def issue(self, subject: Subject, validity: _Validity) -> Pair:
        """Issue a certificate with a new P-256 key, which all clients support."""
        return self._issue(subject, validity, ec.generate_private_key(ec.SECP256R1()))

    def issue_to_peer(self, server_name: str, region: str) -> Pair:
        """Issue a server's peer certificate, which never expires."""
        subject = Subject(
            name=server_name, dns_names=(peer_dns_name(server_name, region),)
        )
        return self._issue(subject, _ALWAYS, ed25519.Ed25519PrivateKey.generate())

    def renew(self, certificate_pem: bytes, validity: _Validity) -> bytes:
        """Return one of this CA's certificates with new dates, or raise `ValueError`."""
        try:
            old = x509.load_pem_x509_certificate(certificate_pem)
            old.verify_directly_issued_by(self._certificate)
        except ValueError, TypeError, InvalidSignature, x509.InvalidVersion:
            raise ValueError("is no certificate of this CA") from None
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), x509.random_serial_number()
        )
        builder = builder.not_valid_before(validity[0]).not_valid_after(validity[1])
        for one in old.extensions:
            builder = builder.add_extension(one.value, one.critical)
        return _pem(_signed(builder, self._key))

    def _issue(self, subject: Subject, validity: _Validity, key: _PrivateKey) -> Pair:
        builder = _builder(subject.name, key, validity)
        builder = builder.issuer_name(self._certificate.subject)
        builder = builder.serial_number(x509.random_serial_number())
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if subject.is_server:
            # Every server is dialled by its peers, and dials them.
            usages.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
        names: list[x509.GeneralName] = [
            *(x509.DNSName(name) for name in subject.dns_names),
            *(x509.IPAddress(ip_address(text)) for text in subject.ip_addresses),
        ]
        if names:
            alternative = x509.SubjectAlternativeName(names)
            builder = builder.add_extension(alternative, critical=False)
        builder = (
            builder.add_extension(x509.BasicConstraints(False, None), critical=True)
            .add_extension(_key_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(
                    self._key.public_key()
                ),
                critical=False,
            )
        )
        return Pair(_pem(_signed(builder, self._key)), _key_pem(key))


def derived_authority(cluster_key: bytes) -> Authority:
    """Derive a CA from a cluster key; every server gets identical bytes."""
    derivation = HKDF(hashes.SHA256(), length=32, salt=None, info=DERIVATION)
    key = ed25519.Ed25519PrivateKey.from_private_bytes(derivation.derive(cluster_key))
    # During key rotation two CAs are trusted, and need distinct names.
    fingerprint = _fingerprint(key)
    builder = _authority_builder(
        f"nodestate cluster {fingerprint[:8].hex()}", key, _ALWAYS
    ).serial_number(int.from_bytes(fingerprint[:8], "big") | 1)
    return Authority(_signed(builder, key), key)


def new_authority(validity: _Validity, *, domains: Sequence[str] = ()) -> Authority:
    """Create a CA; `domains` become its name constraints."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"nodestate CA {_fingerprint(key)[:8].hex()}"
    builder = _authority_builder(name, key, validity)
    builder = builder.serial_number(x509.random_serial_number())
    if domains:
        permitted = [x509.DNSName(domain) for domain in domains]
        constraints = x509.NameConstraints(permitted, None)
        builder = builder.add_extension(constraints, critical=True)
    return Authority(_signed(builder, key), key)


def read_authority(certificate_pem: bytes, key_pem: bytes) -> Authority:
    """Load a CA from PEM, or raise `ConfigError`."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
        key = serialization.load_pem_private_key(key_pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(
            f"not a certificate and a plain key in PEM: {error}"
        ) from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey):
        raise ConfigError("the key is neither ECDSA nor Ed25519")
    if _public_bytes(certificate.public_key()) != _public_bytes(key.public_key()):
        raise ConfigError("the key is not the certificate's")
    if not _is_authority(certificate):
        raise ConfigError("the certificate is not a CA's")
    return Authority(certificate, key)


def expires_at_s(certificate_pem: bytes) -> float:
    """Return the first certificate's expiry in Unix time, or raise `ValueError`."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
    except x509.InvalidVersion as error:
        raise ValueError("is not of X.509 version 3") from error
    return certificate.not_valid_after_utc.timestamp()


def root_of(chain_pem: bytes, others_pem: Sequence[bytes]) -> bytes:
    """Return the root CA of a chain as PEM, or `b""` if it is not found.

    The root is looked for at the end of the chain, and then in the files `others_pem`. Raises
    `ValueError` for a file without certificates.
    """
    try:
        chain = x509.load_pem_x509_certificates(chain_pem)
        others = [c for pem in others_pem for c in x509.load_pem_x509_certificates(pem)]
    except x509.InvalidVersion as error:
        raise ValueError("a certificate is not of X.509 version 3") from error
    for one in (chain[-1], *others):
        if _is_issued_by(chain[-1], one) and _is_issued_by(one, one):
            return _pem(one)
    return b""


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def subject_of(certificate_pem: bytes) -> Subject:
    """Return the names of the first certificate, or raise `ValueError`."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
        found = [one.value for one in certificate.extensions]
    except (
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        raise ValueError(str(error)) from error
    names = [
        name
        for one in found
        if isinstance(one, x509.SubjectAlternativeName)
        for name in one
    ]
    common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return Subject(
        name=str(common[0].value) if common else "",
        dns_names=[one.value for one in names if isinstance(one, x509.DNSName)],
        ip_addresses=[
            str(one.value) for one in names if isinstance(one, x509.IPAddress)
        ],
    )


def validity_of(now_ns: int, days: int) -> _Validity:
    """Return the validity period of a certificate issued now."""
    now = datetime.fromtimestamp(now_ns // 1_000_000_000, UTC)
    return now - _CLOCKS_APART, now + timedelta(days=days)


def _authority_builder(
    name: str, key: _PrivateKey, validity: _Validity
) -> x509.CertificateBuilder:
    return (
        _builder(name, key, validity)
        .issuer_name(_name(name))
        .add_extension(x509.BasicConstraints(True, 0), critical=True)
        .add_extension(_key_usage(is_authority=True), critical=True)
    )


def _builder(
    name: str, key: _PrivateKey, validity: _Validity
) -> x509.CertificateBuilder:
    start, end = validity
    public = key.public_key()
    return (
        x509.CertificateBuilder()
        .subject_name(_name(name))
        .public_key(public)
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(
            x509.SubjectKeyIdentifier.from_public_key(public), critical=False
        )
    )


def _signed(builder: x509.CertificateBuilder, key: _PrivateKey) -> x509.Certificate:
    is_edwards = isinstance(key, ed25519.Ed25519PrivateKey)
    return builder.sign(key, None if is_edwards else hashes.SHA256())


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        found = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    except x509.ExtensionNotFound:
        return False
    return found.value.ca


def _fingerprint(key: _PrivateKey) -> bytes:
    digest = hashes.Hash(hashes.SHA256())
    digest.update(_public_bytes(key.public_key()))
    return digest.finalize()


def _public_bytes(key: object) -> bytes:
    assert hasattr(key, "public_bytes")
    encoded: bytes = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return encoded


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: _PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )

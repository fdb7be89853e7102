"""Builds a server's TLS contexts from its settings, and reads whom a certificate identifies.

Only this module of the package reads files. Any problem with a file raises a `ConfigError` that
names the setting and the file, and shows nothing of a key.
"""

import codecs
import contextlib
import os
import ssl
import stat
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from nodestate.client_tls import no_password, reason_of
from nodestate.config.settings import (
    EVERYWHERE,
    PEER_DOMAIN,
    ServerConfig,
    is_loopback,
    peer_dns_name,
    split_address,
)
from nodestate.errors import ConfigError, PeerRefusedError
from nodestate.formats.secret import parse_cluster_keys
from nodestate.formats.texts import PIPE_READ_ONCE
from nodestate.system.portable import readable_file
from nodestate.tls import certificates

PEM_BYTES_MAX: Final = 1 << 20
_NAMES_SHOWN: Final = 3

_AlternativeNames = Sequence[tuple[str, str]]


class PeerContexts(NamedTuple):
    """The TLS contexts for incoming and outgoing peer connections."""

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext


class PeerTls:
    """Holds a server's contexts for mutual TLS with its peers, the other servers.

    A reload affects new connections only.
    """

    def __init__(self, config: ServerConfig) -> None:
        """Read the keys and certificates; raise `ConfigError` if a peer would refuse them."""
        self._config = config
        self.contexts = _peer_contexts(config)
        self._expires_at_s = certificate_expires_at_s(config, "peer_tls_cert")

    def reload(self) -> Callable[[], None]:
        """Reload the files, and return a function that undoes the reload.

        On an error nothing changes.
        """
        before = self.contexts, self._expires_at_s
        contexts = _peer_contexts(self._config)
        expires_at_s = certificate_expires_at_s(self._config, "peer_tls_cert")
        self.contexts, self._expires_at_s = contexts, expires_at_s

        def go_back() -> None:
            self.contexts, self._expires_at_s = before

        return go_back

    def expires_at_s(self) -> float:
        """Return the expiry of `peer_tls_cert` in Unix time; 0 if that setting is unset."""
        return self._expires_at_s

    def peer_name(self, session: ssl.SSLObject) -> str:
        """Return the authenticated peer's name, or raise `PeerRefusedError`."""
        return _certified_name(session, self._config.region)


def http_context(settings: ServerConfig) -> ssl.SSLContext | None:
    """Return the HTTPS context, or `None` for plain HTTP."""
    if not settings.has_http_tls:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    _load_own(context, settings, "http_tls_cert", "http_tls_key")
    if settings.http_tls_client_ca:
        _trust_file(context, settings, "http_tls_client_ca")
        context.verify_mode = (
            ssl.CERT_REQUIRED if settings.http_tls_verify_client else ssl.CERT_OPTIONAL
        )
    return context


def http_authority(settings: ServerConfig) -> str:
    """Return the root CA of the HTTPS certificate as PEM, or "" if no configured file has it."""
    if not settings.has_http_tls:
        return ""
    names = ("http_tls_cert", "http_tls_client_ca", "peer_tls_ca", "rpc_tls_ca")
    try:
        own, *others = (_read_file(settings, n) for n in names if getattr(settings, n))
        return certificates.root_of(own, others).decode()
    except ConfigError, ValueError:
        return (
            ""  # OpenSSL takes more forms of a CA, and the server must start with those
        )


def rpc_context(settings: ServerConfig) -> ssl.SSLContext | None:
    """Return the mutual TLS context for agents, or `None` without TLS."""
    if not settings.rpc_tls_cert:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    _load_own(context, settings, "rpc_tls_cert", "rpc_tls_key")
    _trust_file(context, settings, "rpc_tls_ca")
    return context


class Holder(Enum):
    """The kind of caller that a client certificate was issued to, judged by its names."""

    AGENT = "an agent or a server of this region"
    OTHER = "the command line, another region, or no certificate at all"
    UNNAMED = "none of its names is of the form ROLE.REGION.nomad or .nodestate"


def holder_of(certificate: Mapping[str, Any] | None, region: str) -> Holder:
    """Say which kind of caller a verified certificate belongs to.

    As in Nomad, the common name counts as well as the alternative DNS names.
    """
    if not certificate:
        return Holder.OTHER
    subject = [pair for part in certificate.get("subject", ()) for pair in part]
    names = {
        name
        for kind, name in (*subject, *certificate.get("subjectAltName", ()))
        if kind in ("commonName", "DNS")
    }
    of_agents = (
        f"client.{region}.nomad",
        f"server.{region}.nomad",
        f"client.{region}.nodestate",
    )
    of_peers = f".{region}.{PEER_DOMAIN}"
    if any(name in of_agents or name.endswith(of_peers) for name in names):
        return Holder.AGENT
    has_role = any(name.endswith((".nomad", ".nodestate")) for name in names)
    return Holder.OTHER if has_role else Holder.UNNAMED


def certificate_expires_at_s(settings: ServerConfig, setting: str) -> float:
    """Return when the certificate that `setting` names expires, in Unix time; 0 if it is unset."""
    if not getattr(settings, setting):
        return 0.0
    try:
        return certificates.expires_at_s(_read_file(settings, setting))
    except ValueError as error:
        raise _complaint(settings, setting, str(error)) from error


def authorities_expire_at_s(settings: ServerConfig) -> float:
    """Return the earliest expiry among the root CAs of the server's certificates, in Unix time.

    Returns 0 if no root CA is known.
    """
    own = ["http_tls_cert", "peer_tls_cert", "rpc_tls_cert"]
    if not any(getattr(settings, setting) for setting in own):
        return 0.0

    def read(names: Sequence[str]) -> list[bytes]:
        return [_read_file(settings, one) for one in names if getattr(settings, one)]

    try:
        trusted = read(["http_tls_client_ca", "peer_tls_ca", "rpc_tls_ca"])
        roots = [certificates.root_of(chain, trusted) for chain in read(own)]
        return min(map(certificates.expires_at_s, filter(None, roots)), default=0.0)
    except ValueError:  # OpenSSL accepts files that `cryptography` refuses
        return 0.0


def warnings_about_names(config: ServerConfig) -> list[str]:
    """Return a warning for each certificate that lacks the name that its callers will expect.

    These are not errors: a client may dial another name, or be told which name to expect.
    """
    warnings = []
    if config.http_tls_cert:
        listed = (one.http for one in config.servers if one.name == config.name)
        host, _ = split_address(next(listed, config.http))
        warnings.append(_lack_of_name(config, "http_tls_cert", host, "HTTPS clients"))
    if config.rpc_tls_cert:
        name = f"server.{config.region}.nomad"
        warnings.append(_lack_of_name(config, "rpc_tls_cert", name, "Nomad's agents"))
    return [warning for warning in warnings if warning]


def _lack_of_name(config: ServerConfig, setting: str, host: str, who: str) -> str:
    try:
        subject = certificates.subject_of(_read_file(config, setting))
        is_fitting = subject.fits(host)
    except ValueError as error:
        return str(_complaint(config, setting, f"its names cannot be read: {error}"))
    names = [*subject.dns_names, *subject.ip_addresses]
    if host in EVERYWHERE:
        # Which of the machine's addresses clients dial is unknown, but it is neither a loopback
        # address nor a name that ends in `.nodestate` or `.nomad`.
        is_fitting = not all(
            is_loopback(name) or name.endswith((".nodestate", ".nomad"))
            for name in names
        )
        host, flag = "an address that other machines dial", "ipaddress ADDRESS"
    else:
        try:
            flag = f"ipaddress {ip_address(host)}"
        except ValueError:
            flag = f"dnsname {host}"
    if is_fitting:
        return ""
    reason = (
        f"{who} would refuse it: it does not name {host}, but "
        f"{', '.join(names) or 'nothing'}; create it again with -additional-{flag}"
    )
    return str(_complaint(config, setting, reason))


def _peer_contexts(config: ServerConfig) -> PeerContexts:
    contexts = PeerContexts(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    # No session resumption: every connection is authenticated in full.
    contexts.accepting.num_tickets = 0
    # Peers are dialled by address; `_certified_name` checks who they are.
    contexts.dialling.check_hostname = False
    for context in contexts:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
    if config.peer_tls_cert:
        for context in contexts:
            _load_own(context, config, "peer_tls_cert", "peer_tls_key")
            _trust_file(context, config, "peer_tls_ca")
    else:
        _load_derived(contexts, config)
    _rehearse(contexts, config)
    return contexts


def _load_derived(contexts: PeerContexts, config: ServerConfig) -> None:
    """Load a certificate that the first cluster key's CA issues, and trust the CAs of all keys."""
    authorities = [certificates.derived_authority(key) for key in _cluster_keys(config)]
    own = authorities[0].issue_to_peer(config.name, config.region)
    trusted = b"".join(authority.pair.certificate_pem for authority in authorities)
    for context in contexts:
        _load_pair(context, own.certificate_pem, own.key_pem)
        context.load_verify_locations(cadata=trusted.decode())


def _cluster_keys(config: ServerConfig) -> tuple[bytes, ...]:
    if config.cluster_keys:
        return parse_cluster_keys(config.cluster_keys.reveal())
    content = _read_file(config, "cluster_key_file", is_secret=True)
    try:
        return parse_cluster_keys(content.decode("ascii", errors="replace"))
    except ConfigError as error:
        raise _complaint(config, "cluster_key_file", str(error)) from None


def _rehearse(contexts: PeerContexts, config: ServerConfig) -> None:
    """Handshake with ourselves, to find a bad certificate before a peer does."""
    to_dialling, to_accepting = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = contexts.dialling.wrap_bio(to_dialling, to_accepting)
    accepting = contexts.accepting.wrap_bio(to_accepting, to_dialling, server_side=True)
    setting = "peer_tls_cert" if config.peer_tls_cert else "cluster_key_file"
    try:
        for end in (dialling, accepting, dialling, accepting):
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        name = _certified_name(accepting, config.region)
    except (ssl.SSLError, PeerRefusedError) as error:
        raise _complaint(
            config, setting, f"peers would refuse it: {reason_of(error)}"
        ) from error
    if name != config.name:
        wanted = peer_dns_name(config.name, config.region)
        raise _complaint(
            config, setting, f'is the certificate of "{name}"; it must name {wanted}'
        )


def _certified_name(session: ssl.SSLObject, region: str) -> str:
    """Return the name of the server that the other side's certificate was issued to.

    Raises `PeerRefusedError` unless the certificate names exactly one server, in this region. Names
    outside `PEER_DOMAIN` are ignored, so that a server may show the same certificate to its
    clients.
    """
    try:
        certificate = session.getpeercert() or {}
    except UnicodeDecodeError as error:
        raise PeerRefusedError("a name in its certificate is not text") from error
    alternative = cast(_AlternativeNames, certificate.get("subjectAltName", ()))
    names = [name for kind, name in alternative if kind == "DNS"]
    peers = [name for name in names if name.endswith(f".{PEER_DOMAIN}")]
    if len(peers) != 1:
        raise PeerRefusedError(
            f"a certificate must name one server, as in {peer_dns_name('NAME', region)}; "
            f"this one names {', '.join(names[:_NAMES_SHOWN]) or 'none'}"
        )
    suffix = f".{region}.{PEER_DOMAIN}"
    if not peers[0].endswith(suffix):
        raise PeerRefusedError(f"its certificate is for another region: {peers[0]}")
    return peers[0].removesuffix(suffix)


def _load_own(
    context: ssl.SSLContext, settings: ServerConfig, certificate: str, key: str
) -> None:
    certificate_pem = _read_file(settings, certificate)
    key_pem = _read_file(settings, key, is_secret=True)
    try:
        _load_pair(context, certificate_pem, key_pem)
    except ssl.SSLError as error:
        path = getattr(settings, key)
        raise _complaint(
            settings, certificate, f"cannot be used with key {path}: {reason_of(error)}"
        ) from error


def _load_pair(context: ssl.SSLContext, certificate_pem: bytes, key_pem: bytes) -> None:
    """Load a certificate and its key into a context from memory, so that the key stays off disk.

    `ssl` takes only paths, so the bytes go through `readable_file`.
    """
    with readable_file(certificate_pem + b"\n" + key_pem) as path:
        context.load_cert_chain(path, password=no_password)


def _trust_file(context: ssl.SSLContext, settings: ServerConfig, setting: str) -> None:
    try:
        context.load_verify_locations(
            cadata=_read_file(settings, setting).decode("ascii", errors="ignore")
        )
    except (ssl.SSLError, ValueError) as error:
        raise _complaint(
            settings, setting, f"has no certificates in PEM: {reason_of(error)}"
        ) from error
    if not context.get_ca_certs():
        raise _complaint(settings, setting, "has no certificate of a CA")
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA need not be a root


def _read_file(
    settings: ServerConfig, setting: str, *, is_secret: bool = False
) -> bytes:
    path = Path(getattr(settings, setting))
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            content = file.read(PEM_BYTES_MAX + 1)
    except OSError as error:
        raise _complaint(
            settings, setting, f"cannot be read: {error.strerror}"
        ) from error
    if not content and stat.S_ISFIFO(status.st_mode):
        raise _complaint(settings, setting, f"is empty: {PIPE_READ_ONCE}")
    if len(content) > PEM_BYTES_MAX:
        raise _complaint(settings, setting, f"is larger than {PEM_BYTES_MAX} bytes")
    if b"\0" in content[:4]:  # OpenSSL would only say that it finds no PEM
        raise _complaint(settings, setting, "is in UTF-16: save it as UTF-8")
    if is_secret and _is_readable_by_others(status):
        mode = stat.S_IMODE(status.st_mode)
        raise _complaint(
            settings,
            setting,
            f"has mode {mode:04o}: others can read it; "
            "make it 0600, or 0640 if it is root's",
        )
    return content.removeprefix(codecs.BOM_UTF8)


def _is_readable_by_others(status: os.stat_result) -> bool:
    """Say whether the mode of a file with a secret is too open.

    The rule is PostgreSQL's: the group may read the file only if root owns it.
    """
    harmless = 0o740 if status.st_uid == 0 else 0o700
    return bool(stat.S_IMODE(status.st_mode) & ~harmless)


def _complaint(settings: ServerConfig, setting: str, reason: str) -> ConfigError:
    value = getattr(settings, setting)
    return ConfigError(f'{setting} = "{value}": {reason}')

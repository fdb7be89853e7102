"""Builds the TLS contexts of clients, and turns OpenSSL's errors into readable text.

This is separate from `nodestate.tls.contexts`, so that a command does not load what only a server
needs.
"""

import os
import ssl
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from nodestate.errors import ConfigError
from nodestate.formats.texts import PIPE_READ_ONCE, is_pipe
from nodestate.system.portable import CA_FOLDER

__all__ = ["client_context"]

CA_VARIABLES: Final = ("SSL_CERT_FILE", "SSL_CERT_DIR")


def client_context(
    *,
    ca_cert: str = "",
    ca_path: str = "",
    ca_der: bytes | None = None,
    client_cert: str = "",
    client_key: str = "",
    skip_verify: bool = False,
) -> ssl.SSLContext:
    """Return a client's TLS context, which trusts the system's CAs unless others are given.

    Raises `ConfigError`, naming the file, if a file cannot be used.
    """
    if bool(client_cert) != bool(client_key):
        raise ConfigError("a client's certificate and its key go together")
    try:
        context = ssl.create_default_context(
            cafile=ca_cert or None, capath=ca_path or None
        )
        if ca_der and not (ca_cert or ca_path):
            context.load_verify_locations(cadata=ca_der)
    except (OSError, ssl.SSLError) as error:
        reason = _reason_with_pipes(error, ca_cert)
        raise ConfigError(f"CA {ca_cert or ca_path}: {reason}") from error
    if ca_path:
        _trust_folder(context, ca_path)
    elif not ca_cert:
        folders = os.getenv("SSL_CERT_DIR") or CA_FOLDER
        for one in filter(None, folders.split(os.pathsep)):
            _trust_folder(context, one, ssl.get_default_verify_paths().cafile or "")
    context.minimum_version = max(context.minimum_version, ssl.TLSVersion.TLSv1_2)
    # As in Go, a CA needs no key usage, and any trusted certificate may end a chain.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if client_cert:
        try:
            context.load_cert_chain(client_cert, client_key, no_password)
        except (OSError, ssl.SSLError) as error:
            reason = _reason_with_pipes(error, client_cert, client_key)
            raise ConfigError(
                f"certificate {client_cert} with key {client_key}: {reason}"
            ) from error
    return context


def _reason_with_pipes(error: OSError, *names: str) -> str:
    # A command may create several clients, and only the first finds any data in a pipe.
    if any(is_pipe(Path(name)) for name in names):
        return f"{reason_of(error)}; perhaps because {PIPE_READ_ONCE}"
    return reason_of(error)


def _trust_folder(context: ssl.SSLContext, folder: str, loaded: str = "") -> None:
    """Trust every certificate file in a folder, as Go does.

    OpenSSL alone finds only files with a hashed name. `loaded` is a file that is already trusted.
    """
    context.load_verify_locations(capath=folder)
    hashed = map(str, Path(folder).glob("????????.0"))
    known = {os.path.realpath(one) for one in (loaded, *hashed)}
    for file in Path(folder).glob("*"):
        with suppress(OSError):
            if file.is_file() and os.path.realpath(file) not in known:
                context.load_verify_locations(file)


@cache
def shared_context(
    *, skip_verify: bool = False, is_lax: bool = False
) -> ssl.SSLContext:
    """Return a context for HTTPS with the system's CAs, which the first call loads.

    With `is_lax`, the context also accepts the old ciphers and short keys that Go's clients accept.
    """
    context = client_context(skip_verify=skip_verify)
    context.set_alpn_protocols(["http/1.1"])
    if is_lax:
        context.set_ciphers("DEFAULT:@SECLEVEL=1")
    return context


def reason_of(error: Exception) -> str:
    """Return the reason for a TLS or system error, without OpenSSL's source location."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return str(error.verify_message)
    if reason := getattr(error, "reason", ""):
        return str(reason).replace("_", " ").lower()
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)


def no_password() -> bytes:
    """Refuse an encrypted key, as OpenSSL's password callback: there is nobody to ask."""
    raise ssl.SSLError(0, "the key is encrypted")

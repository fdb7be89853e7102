"""The variables that name a cluster, which the command line and `from_environment` both read."""

import os
import ssl
from collections.abc import Mapping
from typing import Any, Final

from nodestate.client.connections import DEFAULT_ADDRESS
from nodestate.client_tls import client_context
from nodestate.formats.texts import setting_in
from nodestate.model.text import parse_bool
from nodestate.system.tool_environment import TEST_FOLDER_VARIABLE

TEST_NODE_VARIABLE: Final = "NODESTATE_TEST_NODE_ID"
"""`nodestate test -self` sets it to the id of the node on which the tool under test runs."""


def client_options(
    environment: Mapping[str, str], given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a client's arguments: those in `given`, and the others from the environment."""
    options: dict[str, Any] = {
        "addresses": setting_in(environment, "ADDR") or DEFAULT_ADDRESS,
        "token": setting_in(environment, "TOKEN"),
        "region": setting_in(environment, "REGION"),
        "namespace": setting_in(environment, "NAMESPACE"),
        "tls_server_name": setting_in(environment, "TLS_SERVER_NAME"),
        **given,
    }
    if "tls" not in given and "https://" in str(options["addresses"]).lower():
        options["tls"] = tls_context(environment)
    return options


def tls_context(
    environment: Mapping[str, str], ca_der: bytes | None = None
) -> ssl.SSLContext:
    """Return the TLS context that the environment describes.

    Raises `ConfigError` if a certificate or key file cannot be used.
    """
    return client_context(
        ca_cert=setting_in(environment, "CACERT"),
        ca_path=setting_in(environment, "CAPATH"),
        ca_der=ca_der,
        client_cert=setting_in(environment, "CLIENT_CERT"),
        client_key=setting_in(environment, "CLIENT_KEY"),
        skip_verify=bool(parse_bool(setting_in(environment, "SKIP_VERIFY"))),
    )


def default_address_and_token() -> tuple[str, str]:
    """Return the address and the token for a client that was given no address.

    The environment is read only in a test, where the default address would lead the
    tool under test to the user's own cluster. Elsewhere the environment may name production, which
    a program that was written for the default address must not reach.
    """
    address = setting_in(os.environ, "ADDR")
    if address and os.environ.get(TEST_FOLDER_VARIABLE):
        return address, setting_in(os.environ, "TOKEN")
    return DEFAULT_ADDRESS, ""

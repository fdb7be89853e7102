"""Tests how addresses in settings are parsed, and that each setting's default is
within its bounds.
"""

import msgspec
import pytest

from nodestate.config.settings import (
    SETTINGS,
    ServerConfig,
    split_address,
)


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("[::1]:65535", ("::1", 65_535)),
        ("a.example:80", ("a.example", 80)),
    ],
)
def test_an_address_is_host_and_port(address, expected):
    assert split_address(address) == expected


@pytest.mark.parametrize(
    "address",
    [
        "",
        ":",
        ":80",
        "a host:80",
        "host\n:80",
        "\udcff:80",
        "host",
        "host:",
        "host:-1",
        "host:٣",
        "::1:80",
        "[]x:1:1",
        "10.0.0..4:80",
        f"{'a' * 64}.example:80",
    ],
)
def test_an_invalid_address_is_refused(address):
    with pytest.raises(ValueError, match=r"^(must|the port must) "):
        split_address(address)


def test_defaults_are_within_their_own_bounds():
    for name, field in SETTINGS.items():
        default = getattr(ServerConfig(), name)
        # What is not set has no bounds to be within.
        if default or default == 0:
            msgspec.convert(msgspec.to_builtins(default), field.type)

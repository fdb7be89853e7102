"""The hints below errors."""

import pytest

from nodestate.cli.hints import NO_SERVER, advice
from nodestate.errors import ResponseError, UnreachableError


@pytest.mark.parametrize(("word", "bound"), [("more", "max"), ("less", "min")])
def test_a_refused_ttl_names_its_setting(word, bound):
    text = f"token 0 invalid: expiration time cannot be {word} than 1h in the future"

    hint = advice(ResponseError(400, text), "acl token create")

    assert f"acl_token_ttl_s_{bound}" in hint


@pytest.mark.parametrize(
    ("address", "is_local"),
    [
        ("http://127.0.0.1:4646", True),
        ("http://localhost:4646", True),
        ("http://[::1]:4646", True),
        ("https://127.0.0.1:4646", False),
        ("http://10.0.0.1:4646", False),
        ("http://localhost.example:4646", False),
    ],
)
def test_only_a_local_address_is_told_to_start_servers_here(address, is_local):
    error = UnreachableError(f"no connection to {address}: Connection refused")

    hint = advice(error, "node status")

    assert (hint == NO_SERVER) == is_local
    assert ("nodestate local heal" in hint) == is_local
    assert ("systemctl status nodestate" in hint) != is_local

"""Tests the hints that the command line prints below errors, and that they show no password."""

import pytest

from nodestate.cli.hints import NO_SERVER, advice
from nodestate.clock import SystemClock
from nodestate.errors import ResponseError, UnreachableError
from tests import build
from tests.cli.conftest import run_at
from tests.scripted_server import Answer


@pytest.mark.parametrize(("word", "bound"), [("more", "max"), ("less", "min")])
def test_a_refused_token_ttl_hints_at_the_setting_that_limits_it(word, bound):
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
def test_the_hint_to_start_local_servers_is_only_for_a_local_http_address(
    address, is_local
):
    error = UnreachableError(f"no connection to {address}: Connection refused")

    hint = advice(error, "node status")

    assert (hint == NO_SERVER) == is_local
    assert ("nodestate local heal" in hint) == is_local
    assert ("systemctl status nodestate" in hint) != is_local


@pytest.mark.parametrize(
    ("user", "environment"),
    [("ops:made-up@", {}), ("", {"NOMAD_HTTP_AUTH": "ops:made-up"})],
)
async def test_a_401_says_that_no_password_was_sent(scripted, user, environment):
    scripted.on("/v1/nodes", Answer("Authorization Required", 401))
    address = scripted.address.replace("//", f"//{user}")

    ran = await run_at(address, "node status", environment=environment)

    assert "no password was sent" in ran.hint
    assert "made-up" not in ran.out + ran.err + ran.hint
    assert "Authorization" not in scripted.asked[0].headers


@pytest.mark.parametrize(
    "address",
    [
        "http://ops:made-up@127.0.0.1:port",
        "ftp://ops:made-up@127.0.0.1",
        "http://ops:made-up/too@127.0.0.1",
        "ops:made-up,too@127.0.0.1",
    ],
)
async def test_an_invalid_address_is_refused_without_its_password(address):
    ran = await run_at(address, "node status")

    assert "address" in ran.err
    assert "made-up" not in ran.out + ran.err + ran.hint


@pytest.mark.sweep
@pytest.mark.parametrize("password", ["made-up", "made-up,too", "made-up/too"])
@pytest.mark.parametrize("words", ["local status", "simulate-agents -nodes=1 -for=0s"])
async def test_local_status_and_simulate_agents_hide_the_password_in_an_address(
    scripted, words, password
):
    scripted.on("/v1/nodes", Answer([]), Answer({"Results": [{"ID": build.id_of(1)}]}))
    address = scripted.address.replace("//", f"//ops:{password}@")

    ran = await run_at(address, f"{words} -address={address}", clock=SystemClock())

    assert "-address" in ran.err + ran.hint or "without a user or password" in ran.err
    assert "made-up" not in ran.out + ran.err + ran.hint


async def test_an_invalid_address_without_a_password_is_quoted():
    ran = await run_at("ftp://127.0.0.1", "node status")

    assert "'ftp://127.0.0.1'" in ran.err

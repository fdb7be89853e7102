"""The hints below errors."""

import pytest

from nodestate.cli.hints import advice
from nodestate.errors import ResponseError


@pytest.mark.parametrize(("word", "bound"), [("more", "max"), ("less", "min")])
def test_a_refused_ttl_names_its_setting(word, bound):
    text = f"token 0 invalid: expiration time cannot be {word} than 1h in the future"

    hint = advice(ResponseError(400, text), "acl token create")

    assert f"acl_token_ttl_s_{bound}" in hint

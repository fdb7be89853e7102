"""Tests how secrets and cluster keys are parsed and compared, and that neither is
shown by accident.
"""

import base64

import msgspec
import pytest

from nodestate.errors import ConfigError
from nodestate.formats.secret import Secret, new_cluster_key, parse_cluster_keys

KEY = bytes(range(32))
OTHER = bytes(range(32, 64))
KEY_TEXT = base64.b64encode(KEY).decode()
OTHER_TEXT = base64.b64encode(OTHER).decode()


def test_new_cluster_keys_are_distinct_and_32_bytes_long():
    keys = {parse_cluster_keys(new_cluster_key()) for _ in range(8)}

    assert len(keys) == 8
    assert {len(key) for (key,) in keys} == {32}


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (KEY_TEXT, (KEY,)),
        (f"\n {KEY_TEXT}\r\n\n", (KEY,)),
        (f"{OTHER_TEXT}\n{KEY_TEXT}\n", (OTHER, KEY)),
        (f"{KEY_TEXT},{OTHER_TEXT}", (KEY, OTHER)),
    ],
)
def test_cluster_keys_are_parsed_in_the_order_given(text, keys):
    assert parse_cluster_keys(text) == keys


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "has 0 keys"),
        (f"{KEY_TEXT} {OTHER_TEXT} {KEY_TEXT}", "has 3 keys"),
        (f"{KEY_TEXT} {KEY_TEXT}", "has the same key twice"),
        (KEY_TEXT[:-1], "key 1 is not 32 bytes in base64"),
        (KEY_TEXT.replace("A", "*"), "key 1 is not 32 bytes in base64"),
        (f"{KEY_TEXT} {base64.b64encode(KEY[1:]).decode()}", "key 2 is not 32 bytes"),
        (base64.b64encode(KEY + b"0").decode(), "key 1 is not 32 bytes in base64"),
        ("ä" * 44, "key 1 is not 32 bytes in base64"),
        (base64.b64encode(bytes(32)).decode(), "key 1 was not made at random"),
        (base64.b64encode(b"password" * 4).decode(), "key 1 was not made at random"),
    ],
)
def test_an_invalid_cluster_key_is_refused_without_being_quoted(text, reason):
    with pytest.raises(ConfigError, match=reason) as caught:
        parse_cluster_keys(text)

    assert all(word not in str(caught.value) for word in text.split())


def test_a_secret_is_hidden_from_str_repr_and_json():
    secret = Secret(KEY_TEXT)

    assert secret.reveal() == KEY_TEXT
    for shown in (str(secret), repr(secret), f"{secret}", f"{[secret]}"):
        assert KEY_TEXT not in shown
    with pytest.raises(TypeError):
        msgspec.json.encode({"key": secret})


def test_secrets_compare_by_value_and_never_equal_a_string():
    assert Secret("a") == Secret("a")
    assert hash(Secret("a")) == hash(Secret("a"))
    assert Secret("a") != Secret("b")
    assert Secret("a") != "a"
    assert Secret("a")
    assert not Secret("")

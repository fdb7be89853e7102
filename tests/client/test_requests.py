"""Addresses, paths and answers, without a socket."""

import pytest

from nodestate.client.transport import Reply, base_address, path_of, written_out
from nodestate.errors import ConfigError


@pytest.mark.parametrize(
    ("address", "base"),
    [
        ("http://127.0.0.1:4646", "http://127.0.0.1:4646"),
        ("https://nodes.example/", "https://nodes.example"),
        ("http://[::1]:4646/v1", "http://[::1]:4646"),
        ("https://gate.example/nomad/v1/", "https://gate.example/nomad"),
        ("10.0.0.1:4646", "http://10.0.0.1:4646"),
    ],
)
def test_an_address_is_what_stands_before_v1(address, base):
    assert base_address(address) == base


@pytest.mark.parametrize(
    "address",
    [
        "",
        "ftp://x",
        "http://",
        "http://x:port",
        "http://x:65536",
        "http://[",
        "http://::1:80",
        "http://10.0.0..4:4646",
        f"http://{'a' * 64}.example",
    ],
)
def test_what_is_no_address_is_refused(address):
    with pytest.raises(ConfigError, match=r"address .*: must be like http://127"):
        base_address(address)


def test_no_part_of_a_path_leaves_its_place():
    assert path_of("node", "../a?b#c", "drain") == "/v1/node/..%2Fa%3Fb%23c/drain"


def test_a_record_in_the_place_of_its_id_is_refused():
    with pytest.raises(TypeError, match="expected an id or a name, found a Reply"):
        path_of("node", Reply(200, {}, b""))


def test_what_says_nothing_is_not_written_out():
    said = written_out(prefix="", per_page=0, reverse=False, os=True, index=7)

    assert said == {"os": "true", "index": "7"}


def test_an_answer_without_headers_is_of_no_index():
    assert (Reply(200, {}, b"").index(), Reply(200, {}, b"").is_replayed) == (0, False)

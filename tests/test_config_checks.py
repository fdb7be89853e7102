"""Which settings do not go together, and how that is said."""

import pytest

from nodestate.acl.rules import EXPIRY_NS_MAX, EXPIRY_NS_MIN
from nodestate.configuration import check_config
from nodestate.errors import ConfigError
from nodestate.model.text import NANOSECONDS
from nodestate.secret import Secret, new_cluster_key
from nodestate.settings import ServerConfig, ServerEntry

PEER = {"peer_tls_cert": "c", "peer_tls_key": "k", "peer_tls_ca": "a"}
HTTP = {"http_tls_cert": "c", "http_tls_key": "k"}
KEY = Secret(new_cluster_key())


def servers(count, **last):
    """Return the servers of a cluster, of which the last one differs."""
    entries = [
        {"name": f"s{n}", "peer": f"127.0.0.1:{n}7", "http": f"127.0.0.1:{n}6"}
        for n in range(1, count + 1)
    ]
    return tuple(ServerEntry(**entry) for entry in [*entries[:-1], entries[-1] | last])


def config(**settings):
    """Return the configuration of the first server."""
    own = {"name": "s1", "peer": "127.0.0.1:17", "http": "127.0.0.1:16"}
    return ServerConfig(**{**own, **settings})  # as sent


def complaint(**settings):
    with pytest.raises(ConfigError) as caught:
        check_config(config(**settings))
    return str(caught.value)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (
            {"election_timeout_s_min": 2.0},
            "election_timeout_s_max = 2.0: must be above election_timeout_s_min, 2.0",
        ),
        (
            {"raft_heartbeat_s": 0.4},
            "raft_heartbeat_s = 0.4: must be at most a third of "
            "election_timeout_s_min, 1.0",
        ),
        (
            {"blocking_wait_s_max": 60.0},
            "blocking_wait_s_default = 300.0: must be at most blocking_wait_s_max, 60.0",
        ),
        (
            {"batch_body_bytes_max": 1024},
            "batch_body_bytes_max = 1024: must be at least body_bytes_max, 1048576",
        ),
        (
            {"acl_token_ttl_s_min": 61.0, "acl_token_ttl_s_max": 60.0},
            "acl_token_ttl_s_max = 60.0: must be at least acl_token_ttl_s_min, 61.0",
        ),
    ],
)
def test_limits_that_leave_no_room_for_each_other_are_refused(settings, expected):
    assert complaint(**settings).startswith(f"settings: {expected}")


def test_three_heartbeats_may_just_fit_into_an_election_timeout():
    check_config(config(raft_heartbeat_s=0.1, election_timeout_s_min=0.3))


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 6, 7])
def test_a_cluster_has_one_three_or_five_servers(count):
    if count in {1, 3, 5}:
        check_config(config(servers=servers(count)))
    else:
        refusal = f"servers = {count}: a cluster has 1, 3 or 5 servers"
        assert refusal in complaint(servers=servers(count))


def test_a_server_that_joins_says_only_where_it_listens():
    check_config(config(join=True))

    assert "join = True: a server that joins has no list of servers" in complaint(
        join=True, servers=servers(3)
    )
    assert "port 0 cannot be reached" in complaint(join=True, peer="127.0.0.1:0")


@pytest.mark.parametrize(
    ("part", "value", "expected"),
    [
        ("name", "s1", 'servers = "s1": is the name of two servers'),
        ("peer", "127.0.0.1:17", 'servers = "127.0.0.1:17": is the peer of two servers'),
        ("http", "127.0.0.1:16", 'servers = "127.0.0.1:16": is the http of two servers'),
        ("name", "s 3", "servers = \"s 3\": a server's name must be 1 to 63 letters"),
        ("peer", "10.0.0.3:37", 'servers = "10.0.0.3:37": servers listen for each other'),
        ("peer", "127.0.0.1:0", 'servers = "s3": port 0 cannot be reached'),
        ("http", "127.0.0.1:0", 'servers = "s3": port 0 cannot be reached'),
        ("http", "x", 'servers = "x": must be host:port'),
    ],
)  # fmt: skip
def test_a_bad_list_of_servers_is_refused(part, value, expected):
    message = complaint(servers=servers(3, **{part: value}))

    assert message.startswith(f"settings: {expected}")


def test_a_server_that_is_not_in_its_own_list_is_refused():
    assert complaint(name="s9", servers=servers(3)) == (
        'settings: name = "s9": is not among the servers, which are s1, s2, s3'
    )


def test_a_peer_address_other_than_the_listed_one_is_refused():
    assert complaint(peer="127.0.0.1:99", servers=servers(3)) == (
        'settings: peer = "127.0.0.1:99": differs from the peer address of s1 '
        'in servers, "127.0.0.1:17"'
    )


@pytest.mark.parametrize(
    "settings",
    [
        {"cluster_key_file": "key"},
        {"peer_tls_cert": "cert", "peer_tls_key": "key", "peer_tls_ca": "ca"},
    ],
)
def test_servers_that_prove_who_they_are_may_listen_anywhere(settings):
    assert complaint(peer="10.0.0.1:4647").endswith("peer_tls_key and peer_tls_ca")

    check_config(config(peer="10.0.0.1:4647", **settings))


def test_acls_are_off_and_bounds_nomads_unless_said_otherwise():
    settings = ServerConfig()

    assert not settings.acl_enabled
    assert settings.acl_token_ttl_s_min * NANOSECONDS == EXPIRY_NS_MIN
    assert settings.acl_token_ttl_s_max * NANOSECONDS == EXPIRY_NS_MAX


@pytest.mark.parametrize(
    "settings",
    [
        {"acl_token_ttl_s_min": 60.0, "acl_token_ttl_s_max": 60.0},
        {"http_response_headers": {"X-Frame-Options": "DENY", "a_b": ""}},
        {"http_hosts_allowed": ("nodes", "nodes.example", "a-1.b_c.example")},
        {"http_origins_allowed": ("https://nodes.example", "http://localhost:3000")},
        {"audit_enforced": True, "audit_file": "audit.jsonl"},
        {**HTTP, "region": "eu.west"},
    ],
)
def test_what_may_be(settings):
    check_config(config(**settings))


@pytest.mark.parametrize("name", ["a b", "", "a:", "é", "a\r\nb"])
def test_a_headers_name_is_a_token(name):
    assert "a name is letters" in complaint(http_response_headers={name: "x"})


@pytest.mark.parametrize("text", ["a\rb", "a\nb", "a\r\nX: y", "\x00", "\x7f", "é"])
def test_a_headers_text_cannot_begin_another(text):
    assert "no line breaks" in complaint(http_response_headers={"X-A": text})


@pytest.mark.parametrize(
    "name",
    [
        *("Content-Length", "content-type", "DATE", "Transfer-Encoding", "Connection"),
        *("X-Nomad-Index", "x-nodestate-outcome", "X-Request-Id", "Vary", "Allow"),
    ],
)
def test_headers_that_the_server_sets_are_its_own(name):
    assert complaint(http_response_headers={"A": "b", name: "1"}) == (
        f'settings: http_response_headers = "{name}": '
        "is a header that the server sets itself"
    )


def test_a_header_is_set_once():
    refusal = 'http_response_headers = "a": is there twice'

    assert refusal in complaint(http_response_headers={"A": "1", "a": "2"})


@pytest.mark.parametrize("host", ["", "*", "a:80", "[::1]", "a/b", ".a", "a.", "a b"])
def test_a_host_is_a_name_without_a_port(host):
    message = complaint(http_hosts_allowed=("good", host))

    assert f'http_hosts_allowed = "{host}": is no host name' in message


@pytest.mark.parametrize(
    "origin",
    ["*", "null", "nodes.example", "https://", "https://a/", "ftp://a", "http://a:b"],
)
def test_an_origin_is_what_browsers_send(origin):
    message = complaint(http_origins_allowed=(origin,))

    assert f'http_origins_allowed = "{origin}": is no origin' in message


@pytest.mark.parametrize(
    ("settings", "has_peer_tls", "has_http_tls"),
    [
        ({}, False, False),
        (PEER, True, False),
        ({"cluster_key_file": "f"}, True, False),
        ({"cluster_keys": KEY}, True, False),
        (HTTP, False, True),
        ({**HTTP, **PEER, "http_tls_client_ca": "a"}, True, True),
        (
            {**HTTP, "http_tls_client_ca": "a", "http_tls_verify_client": True},
            False,
            True,
        ),
    ],
)
def test_certificates_and_keys_that_go_together(settings, has_peer_tls, has_http_tls):
    tls = config(**settings)

    check_config(tls)
    assert (tls.has_peer_tls, tls.has_http_tls) == (has_peer_tls, has_http_tls)


@pytest.mark.parametrize(
    ("settings", "setting", "rule"),
    [
        ({"audit_enforced": True}, "audit_enforced", "is of no use without audit_file"),
        (
            {"peer_tls_cert": "c"},
            "peer_tls_cert",
            "is of no use without peer_tls_key and peer_tls_ca",
        ),
        (
            {"peer_tls_key": "k", "peer_tls_ca": "a"},
            "peer_tls_key",
            "is of no use without peer_tls_cert",
        ),
        ({"http_tls_key": "k"}, "http_tls_key", "is of no use without http_tls_cert"),
        (
            {**PEER, "cluster_key_file": "f"},
            "cluster_key_file",
            "cannot be combined with peer_tls_cert: set one of them",
        ),
        (
            {"cluster_keys": KEY, "cluster_key_file": "f"},
            "cluster_keys",
            "cannot be combined with cluster_key_file: set one of them",
        ),
        (
            {"cluster_keys": Secret("x y z")},
            "cluster_keys",
            "has 3 keys, and should have one, or two while they are exchanged",
        ),
        (
            {"http_tls_client_ca": "a"},
            "http_tls_client_ca",
            "is of no use without http_tls_cert",
        ),
        (
            {**HTTP, "http_tls_verify_client": True},
            "http_tls_verify_client",
            "is of no use without http_tls_client_ca",
        ),
        (
            # Or a certificate might name two servers.
            {"cluster_keys": KEY, "region": "eu.west"},
            "region",
            "has no dots where servers have certificates",
        ),
    ],
)
def test_what_does_not_go_together_is_named_with_what_is_missing(
    settings, setting, rule
):
    message = complaint(**settings)

    assert message.startswith(f"settings: {setting} = ")
    assert message.endswith(f": {rule}")

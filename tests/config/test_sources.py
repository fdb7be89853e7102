"""Tests where a server's settings come from, and how a mistake in them is reported."""

import json
from pathlib import Path

import msgspec
import pytest

from nodestate.acl.rules import EXPIRY_NS_MAX, EXPIRY_NS_MIN
from nodestate.config.settings import (
    SETTINGS,
    ServerConfig,
    ServerEntry,
    allowed,
    environment_name,
)
from nodestate.config.sources import check_config, dev_config, load_config
from nodestate.errors import ConfigError
from nodestate.formats.secret import Secret, new_cluster_key
from nodestate.model.text import NANOSECONDS
from nodestate.replication.peers import servers_of

LOCAL = Path(__file__).parents[2] / "cluster" / "local"
DOCS = Path(__file__).parents[2] / "docs"
THREE = [
    {"name": f"s{n}", "peer": f"127.0.0.1:{n}7", "http": f"127.0.0.1:{n}6"}
    for n in (1, 2, 3)
]
KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
OTHER_KEY = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8="
NEEDED_BESIDE = {
    "acl_bootstrap_sha256": ("acl_enabled",),
    "peer_tls_cert": ["peer_tls_key", "peer_tls_ca"],
    "peer_tls_key": ["peer_tls_cert", "peer_tls_ca"],
    "peer_tls_ca": ["peer_tls_cert", "peer_tls_key"],
    "http_tls_cert": ["http_tls_key"],
    "http_tls_key": ["http_tls_cert"],
    "http_tls_client_ca": ["http_tls_cert", "http_tls_key"],
    "http_tls_verify_client": ["http_tls_client_ca", "http_tls_cert", "http_tls_key"],
    "audit_enforced": ["audit_file"],
    "rpc_advertise": ["rpc"],
    "rpc_tls_cert": ["rpc", "rpc_tls_key", "rpc_tls_ca"],
    "rpc_tls_key": ["rpc", "rpc_tls_cert", "rpc_tls_ca"],
    "rpc_tls_ca": ["rpc", "rpc_tls_cert", "rpc_tls_key"],
}


def write(directory, text):
    path = directory / "server.toml"
    path.write_text(text)
    return path


def complaint(path=None, environment=None, overrides=None):
    with pytest.raises(ConfigError) as caught:
        load_config(path, environment or {}, overrides or {})
    return str(caught.value)


def cluster(servers, **others):
    return {"NODESTATE_SERVERS": json.dumps(servers), "NODESTATE_NAME": "s1"} | others


def test_without_a_file_environment_or_flags_the_defaults_apply():
    assert load_config(None, {}, {}) == ServerConfig()


@pytest.mark.parametrize(
    ("setting", "given", "taken"),
    [
        ("log_level", "INFO", "info"),
        ("log_level", "WARN", "warning"),
        ("log_level", "Trace", "debug"),
        ("log_format", "JSON", "json"),
        ("read_consistency", "Consistent", "consistent"),
        ("audit_requests", "ALL", "all"),
        ("acl_enabled", "TRUE", True),
    ],
)
def test_an_enum_setting_is_accepted_in_any_case_and_in_nomads_spelling(
    tmp_path, setting, given, taken
):
    for config in (
        load_config(write(tmp_path, f'{setting} = "{given}"'), {}, {}),
        load_config(None, {environment_name(setting): given}, {}),
        load_config(None, {}, {setting: given}),
    ):
        assert getattr(config, setting) == taken


def test_an_invalid_enum_value_is_quoted_as_it_was_written():
    assert 'log_level = "LOUD": must be' in complaint(overrides={"log_level": "LOUD"})


def test_flags_override_the_environment_which_overrides_the_file(tmp_path):
    path = write(tmp_path, 'log_level = "error"\nregion = "eu"\nname = "a"\n')
    environment = {"NODESTATE_LOG_LEVEL": "debug", "NODESTATE_REGION": "us"}

    config = load_config(path, environment, {"log_level": "warning"})

    assert (config.name, config.region, config.log_level) == ("a", "us", "warning")


@pytest.mark.sweep
@pytest.mark.parametrize("setting", SETTINGS)
def test_every_setting_can_be_set_by_the_environment(setting):
    samples = {
        "servers": '[{"name":"server1","peer":"127.0.0.1:4647","http":"127.0.0.1:1"}]',
        "http_response_headers": '{"X-Cluster": "blue"}',
        "http": "0.0.0.0:80",
        "peer": "[::1]:4647",
        "rpc": "0.0.0.0:4648",
        "rpc_advertise": "nodes.example:4648",
        "log_level": "debug",
        "log_format": "json",
        "read_consistency": "default",
        "raft_heartbeat_s": "0.05",
        "blocking_wait_s_max": "301",
        "election_timeout_s_min": "0.5",
        "election_timeout_s_max": "3.5",
        "cluster_keys": f"{KEY} {OTHER_KEY}",
        "http_tls_verify_client": "true",
        "acl_enabled": "true",
        "services_healthy_only": "true",
        "acl_bootstrap_sha256": "0f" * 32,
        "paths_relative_to_file": "true",
        "namespaces_required": "false",
        "metrics_of_dead_children": "false",
        "alertmanager_node_label": "node",
        "real_agents_refused": "true",
        "http_hosts_allowed": "nodes.example, nodes",
        "http_origins_allowed": "https://nodes.example",
        "requests_per_second_max": "0.5",
        "connection_requests_per_second_max": "1",
        "audit_requests": "all",
        "audit_enforced": "true",
        "join": "true",
        "history_enabled": "false",
        "short_heartbeat_ttls": "false",
        "network_doubt_nomad_agents": "true",
        "backup_public_keys": "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
    }
    default = getattr(ServerConfig(), setting)
    text = samples.get(setting)
    if text is None:
        text = default + "x" if isinstance(default, str) else str(default - 1)

    beside = {one: samples.get(one, "file") for one in NEEDED_BESIDE.get(setting, ())}
    environment = {environment_name(name): value for name, value in beside.items()}

    config = load_config(None, {environment_name(setting): text, **environment}, {})

    assert getattr(config, setting) != default
    if setting not in {"servers", "http"}:
        others = {name: getattr(config, name) for name in SETTINGS if name != setting}
        defaults = {name: getattr(ServerConfig(), name) for name in others}
        if setting in {"heartbeats_per_second_max", "failover_heartbeat_ttl_s"}:
            defaults["short_heartbeat_ttls"] = False
        assert others == defaults | {
            name: text == "true" or text for name, text in beside.items()
        }


@pytest.mark.parametrize("written", [{}, {"short_heartbeat_ttls": "true"}])
def test_writing_the_default_failover_ttl_does_not_turn_on_short_heartbeat_ttls(
    written,
):
    config = load_config(None, {}, {"failover_heartbeat_ttl_s": "300", **written})

    assert config.short_heartbeat_ttls == bool(written)


@pytest.mark.sweep
@pytest.mark.parametrize("setting", SETTINGS)
def test_every_setting_refuses_an_invalid_value(setting):
    text = complaint(None, {environment_name(setting): ""})

    assert text.startswith(f'environment {environment_name(setting)}: {setting} = "": ')
    assert text.endswith(allowed(setting)) or setting == "servers"


def test_a_number_at_its_bound_is_accepted_and_beyond_it_is_refused():
    lowest, highest = {"raft_heartbeat_s": "0.01"}, {"election_timeout_s_max": "120"}
    assert load_config(None, {}, lowest).raft_heartbeat_s == 0.01
    assert load_config(None, {}, highest).election_timeout_s_max == 120.0

    assert complaint(overrides={"raft_heartbeat_s": "0.009"}) == (
        'flag -raft-heartbeat-s: raft_heartbeat_s = "0.009": '
        "must be a number from 0.01 to 10"
    )
    assert complaint(overrides={"election_timeout_s_max": "120.1"}).endswith(
        "must be a number from 0.05 to 120"
    )
    for nonsense in ("nan", "inf", "1s", "-1"):
        assert "must be a number" in complaint(
            overrides={"propose_timeout_s": nonsense}
        )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("body_bytes_max = 1", "body_bytes_max = 1: must be an integer from 1024 to"),
        ("body_bytes_max = 2000.5", "body_bytes_max = 2000.5: must be an integer"),
        ("log_level = true", "log_level = True: must be one of debug, info, warning, error"),
        ("name = \"a b\"", 'name = "a b": must be 1 to 63 letters'),
        ("log_levl = 'info'", "no setting is called 'log_levl'; did you mean log_level?"),
        ("zzz = 1", "no setting is called 'zzz'"),
        ("name = ", "not valid TOML: Invalid value (at end of document)"),
        ("http = 'localhost'", 'http = "localhost": must be host:port'),
        ("http = '::1:80'", 'http = "::1:80": must be host:port, with an IPv6 host'),
        ("http = 'localhost:65536'", "the port must be a number from 0 to 65535"),
        ("peer = '10.0.0.1:4647'", 'peer = "10.0.0.1:4647": servers listen for each'),
        ("peer = '0.0.0.0:4647'", 'peer = "0.0.0.0:4647": servers listen for each'),
        ("peer = 'db1.example:4647'", "on the loopback interface only"),
        ("[[servers]]\nname = 'x'", "(Object missing required field `peer` - at `$[0]`)"),
        (
            "[[servers]]\nname='a'\npeer='b'\nhttp='c'\nrole='d'",
            "(Object contains unknown field `role` - at `$[0]`)",
        ),
        ("[http_response_headers]\n'a b' = 'x'", "a name is letters, digits"),
        ("[http_response_headers]\na = \"x\\ny\"", "a value has no line breaks"),
        (
            "election_timeout_s_min = 2",
            "election_timeout_s_max = 2.0: must be above election_timeout_s_min, 2.0",
        ),
    ],
)  # fmt: skip
def test_a_mistake_in_a_file_is_named_with_the_file(tmp_path, text, expected):
    path = write(tmp_path, text)

    message = complaint(path)

    assert message.startswith(f"{path}: ")
    assert expected in message


def test_a_file_that_is_not_there_is_named(tmp_path):
    assert complaint(tmp_path / "none.toml") == (
        f"{tmp_path / 'none.toml'}: cannot be read: No such file or directory"
    )


def test_a_file_in_another_encoding_is_refused(tmp_path):
    path = tmp_path / "latin1.toml"
    path.write_bytes(b'name = "\xe9"')

    assert complaint(path) == (
        f"{path}: line 1, column 9: is not UTF-8: save it as UTF-8"
    )


def test_a_misspelt_variable_is_refused_and_unrelated_variables_are_ignored():
    assert complaint(None, {"NODESTATE_LOG_LEVL": "debug"}) == (
        "environment NODESTATE_LOG_LEVL: no such setting; "
        "did you mean NODESTATE_LOG_LEVEL?"
    )
    strangers = {
        "NODESTATE_PORT": "tcp://10.0.0.1:80",
        "NODESTATE_SERVICE_HOST": "10.0.0.1",
        "NODESTATE_ADDR": "http://127.0.0.1:1",
        "NODESTATE_TOKEN": "t",
        "NODESTATE_SECRET_ID": "s",
        "NODESTATE_NAMESPACE": "n",
        "NODESTATE_FAIL": "f",
        "nodestate_log_level": "no",
        "HTTP": "no",
    }
    assert load_config(None, strangers, {}) == ServerConfig()


def test_a_server_listens_where_the_list_of_servers_says():
    config = load_config(None, cluster(THREE), {})

    assert (config.peer, config.http) == ("127.0.0.1:17", "127.0.0.1:16")
    assert config.servers[1] == ServerEntry(
        name="s2", peer="127.0.0.1:27", http="127.0.0.1:26"
    )


def test_http_may_listen_elsewhere_than_it_is_reached():
    config = load_config(None, cluster(THREE, NODESTATE_HTTP="0.0.0.0:16"), {})

    assert config.http == "0.0.0.0:16"


@pytest.mark.parametrize("number", [1, 2, 3])
def test_the_local_clusters_files_set_each_servers_name_and_ports(number):
    config = load_config(LOCAL / f"server{number}.toml", {}, {})

    assert config.name == f"server{number}"
    assert config.data_dir == f".data/server{number}"
    assert config.http == f"127.0.0.1:{number + 3}646"
    assert config.peer == f"127.0.0.1:{number + 3}647"
    assert [entry.name for entry in config.servers] == ["server1", "server2", "server3"]


def test_the_dev_config_is_a_single_server_on_loopback(tmp_path):
    config = dev_config(0, str(tmp_path))

    assert (config.http, config.peer) == ("127.0.0.1:0", "127.0.0.1:0")
    assert config.servers == ()
    assert config.data_dir == str(tmp_path)
    with pytest.raises(ConfigError, match="the port must be a number"):
        dev_config(65_536, str(tmp_path))


def test_the_toml_examples_of_the_settings_page_load(tmp_path):
    examples = (DOCS / "reference/settings.md").read_text().split("```toml\n")[1:]

    names = [
        load_config(write(tmp_path, example.split("```")[0]), {}, {}).name
        for example in examples
    ]

    assert names == ["server1"]


@pytest.mark.parametrize(
    ("settings", "source"),
    [
        ({"http_tls_key": "key"}, "flag -http-tls-key: http_tls_key"),
        ({"region": "eu.west", "cluster_key_file": "key"}, "flag -region: region"),
    ],
)
def test_tls_settings_that_do_not_fit_are_named_with_their_source(settings, source):
    assert complaint(overrides=settings).startswith(source)


def test_a_secret_is_taken_from_the_environment_alone(tmp_path):
    text = f"cluster_keys = {KEY!r}"
    refusal = (
        "cluster_keys: a secret is set by NODESTATE_CLUSTER_KEYS in the environment"
    )

    for message in (
        complaint(write(tmp_path, text)),
        complaint(overrides={"cluster_keys": KEY}),
    ):
        assert refusal in message
        assert KEY not in message
    config = load_config(None, {"NODESTATE_CLUSTER_KEYS": KEY}, {})
    assert config.cluster_keys.reveal() == KEY


@pytest.mark.parametrize("text", [KEY[:-2], f"{KEY} {KEY}", "x" * 44])
def test_an_invalid_secret_is_not_shown_in_its_error(text):
    message = complaint(None, {"NODESTATE_CLUSTER_KEYS": text})

    assert message.startswith("environment NODESTATE_CLUSTER_KEYS: cluster_keys = ")
    assert text not in message
    assert KEY[:20] not in message


def test_a_shown_configuration_has_no_secret():
    config = load_config(None, {"NODESTATE_CLUSTER_KEYS": KEY}, {})

    assert KEY not in repr(config)
    assert "<redacted>" in repr(config)
    with pytest.raises(TypeError):
        msgspec.json.encode(config)


# Which settings do not go together, and how that is said


PEER = {"peer_tls_cert": "c", "peer_tls_key": "k", "peer_tls_ca": "a"}
HTTP = {"http_tls_cert": "c", "http_tls_key": "k"}
SECRET_KEY = Secret(new_cluster_key())


def servers(count, **last):
    """Return the servers of a cluster, of which the last one differs."""
    entries = [
        {"name": f"s{n}", "peer": f"127.0.0.1:{n}7", "http": f"127.0.0.1:{n}6"}
        for n in range(1, count + 1)
    ]
    return tuple(ServerEntry(**entry) for entry in [*entries[:-1], entries[-1] | last])


def first_server(**settings):
    """Return the configuration of the first server."""
    own = {"name": "s1", "peer": "127.0.0.1:17", "http": "127.0.0.1:16"}
    return ServerConfig(**{**own, **settings})  # as sent


def objection(**settings):
    with pytest.raises(ConfigError) as caught:
        check_config(first_server(**settings))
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
    assert objection(**settings).startswith(f"settings: {expected}")


def test_an_election_timeout_of_exactly_three_heartbeats_is_accepted():
    check_config(first_server(raft_heartbeat_s=0.1, election_timeout_s_min=0.3))


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 6, 7])
def test_a_cluster_has_one_three_or_five_servers(count):
    if count in {1, 3, 5}:
        check_config(first_server(servers=servers(count)))
    else:
        refusal = f"servers = {count}: a cluster has 1, 3 or 5 servers"
        assert refusal in objection(servers=servers(count))


def test_a_server_that_joins_may_list_any_number_of_servers():
    check_config(first_server(join=True))
    check_config(first_server(join=True, servers=servers(4)))

    assert "port 0 cannot be reached" in objection(join=True, peer="127.0.0.1:0")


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
    message = objection(servers=servers(3, **{part: value}))

    assert message.startswith(f"settings: {expected}")


def test_a_server_that_is_not_in_its_own_list_is_refused():
    assert objection(name="s9", servers=servers(3)) == (
        'settings: name = "s9": is not among the servers, which are s1, s2, s3'
    )


def test_a_peer_address_other_than_the_listed_one_is_refused():
    assert objection(peer="127.0.0.1:99", servers=servers(3)) == (
        'settings: peer = "127.0.0.1:99": differs from the peer address of s1 '
        'in servers, "127.0.0.1:17"; behind NAT, give peer the host 0.0.0.0'
    )


@pytest.mark.parametrize("peer", ["0.0.0.0:99", "[::]:99"])
def test_a_founder_behind_nat_listens_everywhere_and_advertises_its_listed_address(
    peer,
):
    config = first_server(peer=peer, servers=servers(3), cluster_key_file="key")

    check_config(config)

    assert servers_of(config)[0].peer_address == "127.0.0.1:17"


@pytest.mark.parametrize(
    "settings",
    [
        {"cluster_key_file": "key"},
        {"peer_tls_cert": "cert", "peer_tls_key": "key", "peer_tls_ca": "ca"},
    ],
)
def test_a_peer_address_beyond_loopback_needs_peer_authentication(settings):
    assert objection(peer="10.0.0.1:4647").endswith("peer_tls_key and peer_tls_ca")

    check_config(first_server(peer="10.0.0.1:4647", **settings))


def test_acls_default_to_off_and_token_ttl_bounds_to_nomads():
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
def test_valid_settings_pass_the_check(settings):
    check_config(first_server(**settings))


@pytest.mark.parametrize("name", ["a b", "", "a:", "é", "a\r\nb"])
def test_an_invalid_response_header_name_is_refused(name):
    assert "a name is letters" in objection(http_response_headers={name: "x"})


@pytest.mark.parametrize("text", ["a\rb", "a\nb", "a\r\nX: y", "\x00", "\x7f", "é"])
def test_a_response_header_value_with_a_control_or_non_ascii_character_is_refused(text):
    assert "no line breaks" in objection(http_response_headers={"X-A": text})


@pytest.mark.parametrize(
    "name",
    [
        *("Content-Length", "content-type", "DATE", "Transfer-Encoding", "Connection"),
        *("X-Nomad-Index", "x-nodestate-outcome", "X-Request-Id", "Vary", "Allow"),
    ],
)
def test_a_response_header_that_the_server_sets_itself_is_refused(name):
    assert objection(http_response_headers={"A": "b", name: "1"}) == (
        f'settings: http_response_headers = "{name}": '
        "is a header that the server sets itself"
    )


def test_a_response_header_given_twice_is_refused():
    refusal = 'http_response_headers = "a": is there twice'

    assert refusal in objection(http_response_headers={"A": "1", "a": "2"})


@pytest.mark.parametrize("host", ["", "*", "a:80", "[::1]", "a/b", ".a", "a.", "a b"])
def test_an_allowed_host_must_be_a_name_without_a_port(host):
    message = objection(http_hosts_allowed=("good", host))

    assert f'http_hosts_allowed = "{host}": is no host name' in message


@pytest.mark.parametrize(
    "origin",
    ["*", "null", "nodes.example", "https://", "https://a/", "ftp://a", "http://a:b"],
)
def test_an_allowed_origin_must_have_the_form_that_browsers_send(origin):
    message = objection(http_origins_allowed=(origin,))

    assert f'http_origins_allowed = "{origin}": is no origin' in message


@pytest.mark.parametrize(
    ("settings", "has_peer_tls", "has_http_tls"),
    [
        ({}, False, False),
        (PEER, True, False),
        ({"cluster_key_file": "f"}, True, False),
        ({"cluster_keys": SECRET_KEY}, True, False),
        (HTTP, False, True),
        ({**HTTP, **PEER, "http_tls_client_ca": "a"}, True, True),
        (
            {**HTTP, "http_tls_client_ca": "a", "http_tls_verify_client": True},
            False,
            True,
        ),
    ],
)
def test_complete_tls_settings_turn_on_peer_or_http_tls(
    settings, has_peer_tls, has_http_tls
):
    tls = first_server(**settings)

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
            {"cluster_keys": SECRET_KEY, "cluster_key_file": "f"},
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
            {"cluster_keys": SECRET_KEY, "region": "eu.west"},
            "region",
            "has no dots where servers have certificates",
        ),
    ],
)
def test_incomplete_or_conflicting_settings_are_refused_with_their_rule(
    settings, setting, rule
):
    message = objection(**settings)

    assert message.startswith(f"settings: {setting} = ")
    assert message.endswith(f": {rule}")


@pytest.mark.parametrize(
    "table",
    ['[[servers]]\nname = "a"\npeer = "a:1"\nhttp = "a:2"', "[http_response_headers]"],
)
def test_a_setting_that_was_appended_to_a_table_is_told_where_it_belongs(
    tmp_path, table
):
    path = tmp_path / "server.toml"
    path.write_text(f"{table}\nacl_enabled = true\n")

    with pytest.raises(ConfigError, match=r"acl_enabled stands in .* above the tables"):
        load_config(path, {}, {})

"""Settings: where they come from, and how a mistake is reported."""

import json
from pathlib import Path

import msgspec
import pytest

from nodestate.configuration import dev_config, load_config
from nodestate.errors import ConfigError
from nodestate.settings import (
    SETTINGS,
    ServerConfig,
    ServerEntry,
    allowed,
    environment_name,
)

LOCAL = Path(__file__).parent.parent / "cluster" / "local"
DOCS = Path(__file__).parent.parent / "docs"
THREE = [
    {"name": f"s{n}", "peer": f"127.0.0.1:{n}7", "http": f"127.0.0.1:{n}6"}
    for n in (1, 2, 3)
]
KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
OTHER_KEY = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8="
NEEDED_BESIDE = {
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


def test_without_anything_the_defaults_hold():
    assert load_config(None, {}, {}) == ServerConfig()


def test_flags_win_over_the_environment_and_that_over_the_file(tmp_path):
    path = write(tmp_path, 'log_level = "error"\nregion = "eu"\nname = "a"\n')
    environment = {"NODESTATE_LOG_LEVEL": "debug", "NODESTATE_REGION": "us"}

    config = load_config(path, environment, {"log_level": "warning"})

    assert (config.name, config.region, config.log_level) == ("a", "us", "warning")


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
        "read_consistency": "consistent",
        "raft_heartbeat_s": "0.05",
        "blocking_wait_s_max": "301",
        "election_timeout_s_min": "0.5",
        "election_timeout_s_max": "3.5",
        "cluster_keys": f"{KEY} {OTHER_KEY}",
        "http_tls_verify_client": "true",
        "acl_enabled": "true",
        "http_hosts_allowed": "nodes.example, nodes",
        "http_origins_allowed": "https://nodes.example",
        "requests_per_second_max": "0.5",
        "connection_requests_per_second_max": "1",
        "audit_requests": "all",
        "audit_enforced": "true",
        "join": "true",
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
        assert others == defaults | beside


@pytest.mark.parametrize("setting", SETTINGS)
def test_every_setting_refuses_what_is_no_value_of_it(setting):
    text = complaint(None, {environment_name(setting): ""})

    assert text.startswith(f'environment {environment_name(setting)}: {setting} = "": ')
    assert text.endswith(allowed(setting)) or setting == "servers"


def test_both_sides_of_a_bound():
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
        ("body_bytes_max = 1", "body_bytes_max = 1: must be a whole number from 1024 to"),
        ("body_bytes_max = 2000.5", "body_bytes_max = 2000.5: must be a whole number"),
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
        ("[http_response_headers]\na = \"x\\ny\"", "a text has no line breaks"),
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
        f"{path}: line 1, column 9: is not UTF-8: save it as that"
    )


def test_a_misspelt_variable_is_named_and_a_stranger_is_left_alone():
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
def test_the_local_cluster_is_on_its_ports(number):
    config = load_config(LOCAL / f"server{number}.toml", {}, {})

    assert config.name == f"server{number}"
    assert config.data_dir == f".data/server{number}"
    assert config.http == f"127.0.0.1:{number + 3}646"
    assert config.peer == f"127.0.0.1:{number + 3}647"
    assert [entry.name for entry in config.servers] == ["server1", "server2", "server3"]


def test_a_server_for_trying_things_stands_alone(tmp_path):
    config = dev_config(0, str(tmp_path))

    assert (config.http, config.peer) == ("127.0.0.1:0", "127.0.0.1:0")
    assert config.servers == ()
    assert config.data_dir == str(tmp_path)
    with pytest.raises(ConfigError, match="the port must be a number"):
        dev_config(65_536, str(tmp_path))


def test_the_examples_on_the_page_are_good(tmp_path):
    examples = (DOCS / "configuration.md").read_text().split("```toml\n")[1:]

    names = [
        load_config(write(tmp_path, example.split("```")[0]), {}, {}).name
        for example in examples
    ]

    assert names == ["server1", "server1"]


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
def test_a_secret_is_not_shown_even_if_it_is_none(text):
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

"""Tests what `server install` and `node install` would write, and what they refuse."""

import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from nodestate.cli.install import node, resolved, server, service
from nodestate.formats.secret import Secret
from nodestate.wire.join_tokens import JoinText
from tests.cli.conftest import run_command
from tests.cli.pipes import Grep

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for module in (node, resolved, server):
        for name, path in vars(module).copy().items():
            if isinstance(path, Path):
                moved = tmp_path / path.relative_to("/")
                moved.parent.mkdir(parents=True, exist_ok=True)
                monkeypatch.setattr(module, name, moved)
    run_command(["cluster", "init", "-out", "prod", "-server", "a=10.0.0.1"])


def dry_run(line, **environment):
    return run_command([*shlex.split(line), "-dry-run"], environment=environment)


def written(path, line, **environment):
    ran = dry_run(line, **environment)
    assert ran.code == 0, ran.err
    return re.search(rf"(?s)==> {path} .*?\n(.*?)\n(==> |Would )", ran.out)[1]


def flags(line="", **environment):
    return tomllib.loads(written(node.CONFIG, f"node install {line}", **environment))


def fill(folder, name="lock"):
    Path(folder).mkdir(parents=True)
    Path(folder, name).touch()


def test_a_rerun_keeps_flags_unless_they_are_given_or_unset():
    first = "node install -raw-exec -class big -datacenter fra -cpu 5 -meta a=1"
    node.CONFIG.write_text(written(node.CONFIG, first))
    expected = flags() | {"datacenter": "dc1", "cpu": 0, "raw_exec": False}
    del expected["class"]

    again = "-datacenter dc1 -cpu 0 -raw-exec=false -unset class"
    assert flags(again, NODESTATE_TOKEN="mine", NODESTATE_ADDR="http://b") == expected
    assert expected["meta"] == {"a": "1"}


def test_a_rerun_changes_only_the_keys_that_it_names():
    first = "node install -meta rack=r1 -meta a.b-c=1 -meta x=1"
    node.CONFIG.write_text(written(node.CONFIG, first))

    found = flags("-meta gpu=yes -meta x=2 -unset meta.a.b-c")

    assert found["meta"] == {"rack": "r1", "gpu": "yes", "x": "2"}
    assert flags("-unset meta -meta x=3")["meta"] == {"x": "3"}
    assert 'no key "rak"' in dry_run("node install -unset meta.rak").err


def test_a_data_directory_with_files_must_be_an_agents():
    fill("own", "agent.lock")
    fill("foreign", "notes")

    assert dry_run("node install -data-dir own").code == 0
    assert "is not an agent's" in dry_run("node install -data-dir foreign").err


def test_only_a_token_that_is_given_as_a_flag_is_stored():
    assert "token" not in flags(NODESTATE_TOKEN="mine", NOMAD_TOKEN="mine")
    assert "token" in flags("-token its", NODESTATE_TOKEN="mine")


def test_install_makes_paths_absolute_and_keeps_environment_settings():
    found = flags("-data-dir d", NODESTATE_CACERT="ca.pem", NODESTATE_ADDR="http://b")

    assert found["data_dir"] == str(Path("d").absolute())
    assert found["ca_cert"] == str(Path("ca.pem").absolute())
    assert found["address"] == "http://b"


def test_node_install_accepts_start_first_without_a_drain_flag():
    assert flags("-start-first")["start_first"] is True


def test_a_node_without_a_driver_is_warned_of():
    assert "can run no task" in dry_run("node install").err
    assert "can run no task" not in dry_run("node install -docker").err
    node.CONFIG.write_text(written(node.CONFIG, "node install -raw-exec"))
    assert "can run no task" not in dry_run("node install -class big").err


@pytest.mark.parametrize(
    ("line", "is_warned"),
    [
        ("-drain-on-shutdown 1h", True),
        ("-max-kill-timeout 10m", True),
        ("-drain-on-shutdown 25m", False),
    ],
)
def test_install_warns_of_a_shutdown_that_may_take_over_30_minutes(line, is_warned):
    ran = dry_run(f"node install -raw-exec {line}")
    assert (ran.code, "30 minutes" in ran.err) == (0, is_warned)


def test_a_server_that_stays_on_loopback_is_warned_of(monkeypatch):
    monkeypatch.setattr(
        "socket.getaddrinfo", lambda *_: [(0, 0, 0, "", ("127.0.1.1",))]
    )
    Path("prod/a/server.toml").write_text(
        'acl_enabled = false\nhttp = "hidden.lan:4646"\n'
    )

    ran = dry_run("server install prod/a")

    assert (ran.code, "is 127.0.1.1 here" in ran.err) == (0, True)


def test_special_characters_are_escaped_in_toml_and_unit_files():
    table = {"meta": {'a.b"': '"\nraw_exec = true\\ \x7f\x1b %h $A \N{ROCKET}'}}
    assert tomllib.loads(service.toml(table)) == table
    assert '="/a b/%%h"\n' in written(node.UNIT, "node install -data-dir '/a b/%h'")


def test_a_dry_run_shows_no_secret():
    said = dry_run("node install -token hunter2 -check 'db=login hunter2'").out
    assert "token" in said
    assert "hunter2" not in said
    said = dry_run("server install prod/a").out
    assert "server-key.pem" in said
    assert "PRIVATE" not in said


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("-cpu -1", "negative"),
        ("-dns 8600", "IP:PORT"),
        ("-network-interface none0", "none0"),
        ("-drain-on-shutdown soon", "soon"),
        ("-drain-on-shutdown 0 -start-first", "needs -drain-on-shutdown"),
        ("-task-user no-such-user", "no-such-user"),
        ("-unset klass", "klass"),
        ("-join nonsense", "join token"),
        ("-data-dir prod", "not an agent's"),
        ("-data-dir '/a\nUser=b'", "cannot name"),
    ],
)
def test_a_bad_flag_is_refused(line, reason):
    assert reason in dry_run(f"node install {line}").err


def test_install_takes_over_the_flags_and_user_of_a_handwritten_unit():
    unit = Path("prod/nodestate-node.service").read_text()
    unit = unit.replace("User=nodestate-node", "User=nobody")
    node.UNIT.write_text(unit.replace("-raw-exec", "-raw-exec \\\n -class 'a b'"))
    node.VARIABLES.write_text('NODESTATE_ADDR="http://b"\nNODESTATE_JOIN_TOKEN=x\n')

    expected = {"class": "a b", "address": "http://b", "task_user": "nobody"}
    assert flags().items() >= expected.items()

    node.UNIT.write_text(f"{unit}Environment=A=1\n")
    assert "its Environment cannot be taken over" in dry_run("node install").err


def test_server_install_points_the_config_at_the_installed_keys_and_data():
    text = written(server.CONFIG, "server install prod/a", NODESTATE_LOG_LEVEL="debug")
    found = tomllib.loads(text)

    assert found["log_level"] == "debug"
    assert found["data_dir"] == str(server.HOME / "data")
    assert found["peer_tls_key"] == str(server.CONFIG.parent / "server-key.pem")


def test_an_open_port_is_installed_only_once_acl_enabled_is_written():
    settings = 'http = "10.0.0.1:4646"\n'
    server.CONFIG.write_text(settings)

    refused = dry_run("server install")
    Path("prod/a/server.toml").write_text(f"acl_enabled = false\n{settings}")

    assert refused.code == 1
    assert f"At the top of {server.CONFIG}, add acl_enabled = true" in refused.err
    assert "acl_enabled = false" in written(server.CONFIG, "server install prod/a")


def test_an_installed_server_gets_the_keys_for_backups_from_its_folder():
    Path("prod/a/backup.pub").write_text(f"{Path('prod/backup.pub').read_text()}# ours")

    found = tomllib.loads(written(server.CONFIG, "server install prod/a"))

    assert found["backup_public_keys"] == Path("prod/backup.pub").read_text().split()


def test_a_server_that_would_be_installed_without_keys_for_backups_is_warned_of():
    Path("prod/a/backup.pub").unlink()

    assert "cannot restore variables" in dry_run("server install prod/a").err


def test_imported_data_never_replaces_other_data():
    fill("prod/a/data")
    assert "prod/a/data there" in dry_run("server install prod/a").out
    fill(server.HOME / "data")
    assert "neither is overwritten" in dry_run("server install prod/a").err


def test_a_data_directory_that_is_a_mount_point_is_not_moved(monkeypatch):
    fill("prod/a/data")
    monkeypatch.setattr(Path, "is_mount", lambda path: path.match("a/data"))

    assert "is a mount point" in dry_run("server install prod/a").err


def test_the_data_of_another_server_is_not_used():
    settings = written(server.CONFIG, "server install prod/a")
    server.CONFIG.write_text(settings.replace('"a"', '"b"'))
    fill(server.HOME / "data")
    assert "has the data of b" in dry_run("server install prod/a").err


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_analyze_rates_the_server_units_exposure_under_3():
    server.UNIT.write_text(written(server.UNIT, "server install prod/a"))
    words = ["systemd-analyze", "security", "--offline=true", "--threshold=29"]
    subprocess.run([*words, server.UNIT], check=True, capture_output=True)


def test_a_join_token_replaces_the_operators_token_and_ca():
    token = JoinText(secret=Secret("0" * 32), fingerprint="1" * 64).reveal()
    shell = {"NOMAD_TOKEN": "mine", "NOMAD_CACERT": "prod/nodestate-ca.pem"}

    found = flags(f"-address https://b -join {token}", **shell)

    assert not found.keys() & {"join", "token", "ca_cert"}


def test_server_uninstall_keeps_the_node_agents_systemd_drop_ins(monkeypatch):
    monkeypatch.setattr(service, "require_systemd", lambda: None)
    monkeypatch.setattr(service, "call", lambda *_: "")
    own = [server.UNIT, *service.tunnel_order(server.UNIT)]
    others = [node.CONTAINER_ORDER, *service.tunnel_order(node.UNIT)]
    for path in (*own[:-1], *others):
        path.parent.mkdir(exist_ok=True)
        path.write_text(service.MARK)

    assert run_command(["server", "uninstall"]).code == 0

    assert [one for one in (*own, *others) if one.exists()] == others


@pytest.mark.parametrize(("role", "module"), [("server", server), ("node", node)])
def test_a_closed_pipe_does_not_cut_an_uninstallation_short(monkeypatch, role, module):
    calls = []
    monkeypatch.setattr(service, "require_systemd", lambda: None)
    for caller in (service, node, resolved):
        monkeypatch.setattr(caller, "call", lambda *words: calls.append(words))
    module.CONFIG.write_text(f'data_dir = "{Path("data").absolute()}"')

    with pytest.raises(BrokenPipeError):
        run_command([role, "uninstall", "-delete-data"], out=Grep(0))

    assert "rm" in [words[0] for words in calls]

"""Tests that the cluster's folder stays correct as servers come and go, so a
recovery can rely on it.
"""

import re
import shutil
import stat
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.cli.test_cluster_folders import (
    admin_environment,
    config_of,
    free_ports,
    good,
    run,
    tree,
)
from tests.cli.test_importing import KEYSTORE, SNAPSHOT
from tests.waiting import read_until

INIT = "cluster init -out prod -server a=ha -server b=hb -server c=hc"
ADD = "cluster add-server -dir prod -server"
REMOVE = "cluster remove-server -dir prod -server"
IMPORT = f"operator import -force {KEYSTORE} -config {{}}/server.toml {SNAPSHOT}"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def edit(file, old, new):
    text, count = re.subn(old, new, Path(file).read_text())
    assert count
    Path(file).write_text(text)


def add_as_0_3_0(name, address):
    """Add a server that lists no other, and that no other file names."""
    before = tree()
    good(f"{ADD} {name}={address}")
    for file, content in before.items():
        if file.endswith((".toml", ".env", ".hcl")):
            Path(file).write_bytes(content)
    own = config_of(f"prod/{name}")
    addresses = f'http = "{own.http}"\npeer = "{own.peer}"\n'
    edit(f"prod/{name}/server.toml", r"(?s)\[\[servers.*", addresses)


def assert_members(names):
    folders = sorted(one.parent for one in Path("prod").glob("*/server.toml"))
    assert [one.name for one in folders] == list(names)
    for folder in folders:
        tables = tomllib.loads((folder / "server.toml").read_text())["servers"]
        assert config_of(folder).join or any("join" in one for one in tables)
        assert sorted(one["http"] for one in tables) == [
            f"h{name}:4646" for name in names
        ]
    urls, admin = [f"https://h{name}:4646" for name in names], admin_environment()
    assert (admin["NODESTATE_ADDR"], admin["NOMAD_ADDR"]) == (",".join(urls), urls[0])
    for file in Path("prod").glob("*/client.hcl"):
        assert re.findall(r"h(.):4648", file.read_text()) == list(names)


def test_every_file_names_the_servers_after_each_change():
    good(INIT)
    good("cluster nomad-agent -dir prod -name n")

    good(f"{ADD} d=hd")
    assert_members("abcd")
    for gone, left in (("a", "bcd"), ("d", "bc"), ("b", "c")):
        assert f"remove-peer -peer-id {gone}" in good(f"{REMOVE} {gone}")
        assert_members(left)
    good(f"{ADD} d=hd")
    assert_members("cd")
    assert stat.S_IMODE(Path("prod/admin.env").stat().st_mode) == 0o600


@pytest.mark.slow
def test_add_server_keeps_the_founders_bootstrap_settings_until_an_import():
    good(INIT)
    first = config_of("prod/a")

    good(f"{ADD} d=hd")
    good(f"{ADD} e=he")

    assert_members("abcde")
    assert config_of("prod/a") == first
    good(IMPORT.format("prod/e"))
    assert (config_of("prod/a").join, len(config_of("prod/a").servers)) == (True, 5)


@pytest.mark.slow
@pytest.mark.parametrize("is_on", [True, False])
def test_an_added_server_inherits_services_healthy_only(is_on):
    good(INIT)
    if not is_on:
        for name in "abc":
            edit(f"prod/{name}/server.toml", "services_healthy_only = true", "")

    good(f"{ADD} d=hd")

    assert config_of("prod/d").services_healthy_only == is_on


def test_a_server_that_is_added_and_removed_again_is_in_no_list():
    good(INIT)
    good(f"{ADD} d=hd")
    good(f"{REMOVE} d")

    assert_members("abc")


@pytest.mark.slow
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_adding_and_removing_servers_keeps_edited_settings_comments_and_data(newline):
    good(INIT)
    file = "prod/b/server.toml"
    edit(file, r"\A", 'http = "0.0.0.0:4646"\njoin = false # why\n')
    edit(file, r'(\[\[servers]]\nname = "b")', r"# rack 2\n\1 # here")
    edit(file, r"\Z", '[http_response_headers]\nname = "x"')
    edit(file, "\n", newline)
    edit("prod/admin.env", "NOMAD_ADDR=.*", "NOMAD_ADDR=https://lb")
    edit("prod/admin.env", "(NODESTATE_ADDR=)(.*)", r'\1"https://lb,\2" # ours')
    Path("prod/a/backups").mkdir()

    good(f"{ADD} d=[fd00::4]")
    good(f"{REMOVE} a")

    assert all(one in Path(file).read_text() for one in ("# why", "# rack", "# here"))
    assert config_of("prod/b").http_response_headers == {"name": "x"}
    assert config_of("prod/b").http == "0.0.0.0:4646"
    admin = admin_environment()
    assert admin["NOMAD_ADDR"] == "https://lb"
    hosts = admin["NODESTATE_ADDR"].replace("https://", "")
    assert hosts == "lb,hb:4646,hc:4646,[fd00::4]:4646"
    assert [one.name for one in Path("prod/a").iterdir()] == ["backups"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        (r'\Aname = "c"', 'name = "b"', "are both settings of the server b"),
        (r"(?s)\[\[.*", 'servers = [{name="c", http="hc:1", peer="hc:2"}]', "tables"),
        (r"(?s)\[\[.*", 'join = true\npeer = "0.0.0.0:1"', "no address to dial"),
    ],
)
def test_remove_server_changes_no_file_if_a_config_cannot_be_updated(
    old, new, complaint
):
    good(INIT)
    edit("prod/c/server.toml", old, new)
    before = tree()

    assert complaint in run(f"{REMOVE} a").err
    assert tree() == before


def test_a_server_whose_folder_was_deleted_can_be_removed():
    good(INIT)
    good("cluster nomad-agent -dir prod -name n")
    shutil.rmtree("prod/a")

    good(f"{REMOVE} a")

    assert_members("bc")


@pytest.mark.slow
@pytest.mark.parametrize(("seeded", "others"), [("b", "c, d"), ("d", "b, c")])
def test_an_import_takes_the_members_from_an_old_folder(seeded, others):
    good(INIT)
    add_as_0_3_0("d", "hd")
    shutil.rmtree("prod/a")
    before, words = tree(), IMPORT.format(f"prod/{seeded}")

    good(words.replace("-force", "-force -check"))
    assert tree() == before
    assert f"Start {others} with empty" in good(words)

    assert_members("bcd")
    assert f"{seeded}/data is not empty" in run(IMPORT.format("prod/c")).err


@pytest.mark.slow
def test_an_import_outside_the_cluster_folder_takes_the_members_from_its_config():
    good(INIT)
    good(f"{ADD} d=hd")
    shutil.copytree("prod/d", "home/d")
    for file in ("admin.env", "nodestate-ca.pem"):
        shutil.copy(f"prod/{file}", "home")

    assert "Start a, b, c with empty" in good(IMPORT.format("home/d"))


@pytest.mark.slow
def test_a_cluster_restored_on_an_added_server_survives_removing_the_founder():
    def start(name):
        words = ["-m", "nodestate", "agent", "-config", f"prod/{name}/server.toml"]
        running[name] = stack.enter_context(subprocess.Popen([sys.executable, *words]))
        stack.callback(running[name].kill)

    def kill(name):
        running[name].kill()
        running[name].wait()

    def until(words, text, times=1):
        read = partial(run, words, environment=admin_environment())
        read_until(read, lambda ran: (ran.out + ran.err).count(text) >= times)

    running = {}
    with ExitStack() as stack:
        good(f"cluster init -out prod -server a=127.0.0.1:{free_ports()}")
        edit("prod/a/server.toml", r"\A", "formation_wait_s = 0\n")
        start("a")
        until("namespace apply saved", "Success")
        good("operator snapshot save backup.snap", environment=admin_environment())
        add_as_0_3_0("b", f"127.0.0.1:{free_ports()}")
        kill("a")
        shutil.rmtree("prod/a/data")

        good("operator import -config prod/b/server.toml backup.snap")
        start("a")  # with its old settings, it would form a cluster at once
        read_until(Path("prod/a/data/identity").exists, bool)
        start("b")
        until("operator raft list-peers", "true", times=2)
        until("namespace apply later", "Success")

        until("operator raft remove-peer -peer-id a", "emoved")
        good(f"{REMOVE} a")
        kill("a")
        kill("b")
        start("b")
        until("namespace apply last", "Success")
        until("namespace list", "saved")
        until("namespace list", "later")


def test_a_server_is_added_to_servers_that_listen_everywhere_behind_nat():
    good(INIT)
    for name in "abc":
        listening = 'http = "0.0.0.0:4646"\npeer = "0.0.0.0:4647"\n'
        edit(f"prod/{name}/server.toml", r"\A", listening)

    good(f"{ADD} d=hd")

    peers = [one.peer for one in config_of("prod/d").servers]
    assert peers == ["ha:4647", "hb:4647", "hc:4647", "hd:4647"]

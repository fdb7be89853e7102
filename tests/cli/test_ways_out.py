"""Tests that the advice after a mishap with data directories works: each test
follows it to the data.
"""

import json
import os
import re
import shlex
import shutil
import sys

import pytest

from nodestate.local.processes import ServerProcess, lay_out, stop_all
from nodestate.model.versions import LATEST_VERSION
from tests.cli.conftest import run_command
from tests.waiting import WORK_DEADLINE_S, read_until, until

pytestmark = pytest.mark.slow
LOST = (
    "No leader can be elected: the data of server1 and server2 is gone,"
    " and server3 has the last copy"
)


@pytest.fixture
def new_servers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    servers = []

    def make(count, **settings):
        settings |= {"segment_bytes": 1 << 20, "formation_wait_s": 0}
        files = lay_out(tmp_path, count=count, settings=settings)
        servers.extend(map(ServerProcess, files))
        return servers

    yield make
    stop_all(servers)


def start(servers):
    for server in servers:
        server.start()


def patched(server, code):
    """Return a command that runs `code`, and then the server."""
    main = "import runpy; runpy.run_module('nodestate', run_name='__main__')"
    return [sys.executable, "-c", f"{code}; {main}", *server.files.command[3:]]


def ask(server, command, *arguments):
    words = [*command.split(), f"-address={server.files.url}", *arguments]
    return read_until(lambda: run_command(words), lambda ran: ran.code == 0).out


def follow(command):
    ran = run_command(shlex.split(command)[1:])
    assert ran.code == 0, ran


def alarms(servers, title):
    """Return the findings but notes, once the first has `title` in its title."""
    words = ["doctor", "-json", "-address", ",".join(o.files.url for o in servers)]
    findings = read_until(
        lambda: json.loads(run_command(words).out)["Findings"],
        lambda found: found and title in found[0]["Title"],
    )
    return [one for one in findings if one["Severity"] in {"critical", "warning"}]


def empty_two(servers):
    stop_all(servers)
    for server in servers[:2]:
        server.files.data_dir.rename(server.files.name)
    start(servers)


def rebuild(servers, advice):
    stop_all(servers)
    for server in servers:
        server.files.data_dir.rename(f"{server.files.data_dir}.old")
    command = re.search("'(nodestate operator import .*?)'", advice)[1]
    follow(command.replace("SETTINGS", "server1.toml"))
    start(servers)


def test_doctors_advice_recovers_a_cluster_with_two_of_three_directories_emptied(
    new_servers,
):
    servers = new_servers(3)
    start(servers)
    ask(servers[2], "var put", "-force", "oven", "heat=high")
    empty_two(servers)

    (finding,) = alarms(servers[:1], "server1 has an empty data directory")
    assert finding["Command"].endswith(",".join(one.files.url for one in servers))
    finding = alarms(servers, LOST)[0]
    assert "nodestate doctor" in servers[0].log_text()
    follow(finding["Command"])
    rebuild(servers, finding["Advice"])
    assert "high" in ask(servers[2], "var get", "oven")

    # An imported cluster begins with one member, and an empty server knows of no others.
    until(lambda: ask(servers[2], "operator raft list-peers").count("true") == 3)
    for server in servers[:2]:
        shutil.rmtree(server.files.name)
    empty_two(servers)
    for server in servers[:2]:
        alarms([server], f"{server.files.name} has an empty data directory")
    assert "put the directory back" in alarms(servers, LOST)[0]["Advice"]
    stop_all(servers[:2])
    for server in servers[:2]:
        shutil.rmtree(server.files.data_dir)
        shutil.move(server.files.name, server.files.data_dir)
    start(servers[:2])
    assert "high" in ask(servers[0], "var get", "oven")


@pytest.mark.release
def test_doctors_advice_recovers_the_last_copy_of_the_data_with_acls_on(new_servers):
    servers = new_servers(3, acl_enabled=True)
    start(servers)
    token = json.loads(ask(servers[2], "acl bootstrap", "-json"))["SecretID"]
    ask(servers[2], "var put", f"-token={token}", "-force", "oven", "heat=high")
    empty_two(servers)

    finding = alarms(servers, LOST)[0]
    assert "first stop server3" in finding["Advice"]
    servers[2].stop()
    servers[2].start(dict(re.findall(r"(NODESTATE_\w+)=(\S*)", finding["Advice"])))
    alarms(servers[2:], LOST)
    follow(finding["Command"])
    rebuild(servers, finding["Advice"])

    assert "high" in ask(servers[2], "var get", f"-token={token}", "oven")


def test_a_downgrade_asks_for_the_newer_release(new_servers):
    (server,) = new_servers(1)
    server.start()
    ask(server, "var put", "-force", "oven", "heat=high")
    server.stop()

    older = (
        f"import nodestate.model.versions as v; v.LATEST_VERSION = {LATEST_VERSION - 1}"
    )
    server.start(command=patched(server, older))
    assert server.wait(within_s=WORK_DEADLINE_S) == 1

    last_line = server.log_text().splitlines()[-1]
    assert "written by a newer version of nodestate, so run that version" in last_line
    assert "could not be applied" not in server.log_text()
    server.start()
    assert "high" in ask(server, "var get", "oven")


def test_doctor_advises_chown_for_a_data_directory_that_became_unreadable(new_servers):
    (server,) = new_servers(1)
    often = "import nodestate.replication.rescue as r; r.CHECK_S = 0.05"
    command = patched(server, often)
    if os.getuid() == 0:
        if not shutil.which("setpriv"):
            pytest.skip("root may use any file")
        command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", *command]
    server.start(command=command)
    ask(server, "var put", "-force", "oven", "heat=high")

    server.files.data_dir.chmod(0)  # as after a chown, which only root could do
    try:
        finding = alarms([server], "Permission denied")[0]
    finally:
        server.files.data_dir.chmod(0o700)

    assert finding["Advice"].startswith("Give the data directory")
    assert "empty" not in finding["Advice"]
    assert finding["Command"].startswith("chown -R ")
    ask(server, "doctor")
    assert server.stop() == 0
    server.start()
    assert "high" in ask(server, "var get", "oven")

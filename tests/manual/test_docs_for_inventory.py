"""Tests the guide "Keep an inventory", with ACLs, a real Prometheus and a real Ansible.

The probe goes to the test's own server. The web servers then get other addresses, which nothing
reaches: `ssh` is a stand-in, and Prometheus scrapes through a proxy that answers by itself.
"""

import csv
import json
import os
import re
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

from nodestate.cli.catalog import find
from nodestate.local.cluster import write_configs
from nodestate.local.processes import take_free_ports, tied_group
from tests.manual.test_documentation import (
    ROOT,
    commands_of,
    script_of,
    surroundings_of,
    text_of,
)
from tests.runner.warm_command_line import prepared
from tests.urls import open_url
from tests.waiting import DEADLINE_S, read_until

PAGE = "docs/integrate/inventory.md"
PROMETHEUS = ROOT / ".data/prometheus/bin/prometheus"
ANSIBLE = ROOT / ".data/ansible/bin/ansible"

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        not (PROMETHEUS.exists() and ANSIBLE.exists()),
        reason="needs Prometheus and Ansible: .ci/programs fetches them",
    ),
]

ODD = '-V; {{ 6 * 7 }}, "ü"'
WEB = {
    "web1": ("192.0.2.11", "r1"),
    "web2": ("[2001:db8::13]", "r2"),
    ODD: ("192.0.2.14", ODD),
}
STAND_INS = {
    "sleep": "",
    # After `reboot`, a machine answers once more, is then away, and then has a new boot id.
    "ssh": """
        while [ "$1" != -- ]; do shift; done
        case "$3,$(cat "$2" 2>/dev/null)" in
          apt-get*) echo "patched $2" >>ssh.log ;;
          reboot,) echo stopping >"$2"; exit 255 ;;
          *boot_id,) echo old ;;
          *boot_id,stopping) echo away >"$2"; echo old ;;
          *boot_id,away) echo back >"$2"; exit 255 ;;
          *boot_id,back) echo "back $2" >>ssh.log; echo new ;;
          *) exit 1 ;;
        esac
    """,
}


def block(kind):
    return re.search(f"(?s)```{kind}\n(.*?)```", text_of(PAGE))[1]


def save_machines(path):
    """Save the guide's file as a spreadsheet does, with some odd rows."""
    header, *rows = csv.reader(block("csv").splitlines())
    odd = [ODD, " LOCALHOST ", "web", ODD, "key", "192.0.2.99"]
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file).writerows(
            [
                [*header, "{{6*7}}", "ansible_host"],
                [],
                *([*row, "", ""] for row in rows),
                ["", " "],
                odd,
                ["spare", *5 * [""]],
                [],
            ]
        )


class Exporter(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


def start_prometheus(stack, directory, server):
    """Return a function that gives the address and rack of each scraped instance."""
    proxy = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Exporter))
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    stack.callback(proxy.shutdown)
    config = yaml.safe_load(block("yaml").replace("127.0.0.1:4646", server))
    (job,) = config["scrape_configs"]
    job |= {
        "proxy_url": f"http://127.0.0.1:{proxy.server_port}",
        "scrape_interval": "1s",
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    process = subprocess.Popen(
        [PROMETHEUS, f"--web.listen-address={address}"],
        cwd=directory,
        process_group=tied_group(),
    )
    stack.callback(process.wait)
    stack.callback(process.kill)

    def scraped():
        targets, url = [], f"http://{address}/api/v1/targets"
        with suppress(OSError), open_url(url) as answer:
            targets = json.load(answer)["data"]["activeTargets"]
        return {
            one["labels"]["instance"]: (one["scrapeUrl"], one["labels"]["rack"])
            for one in targets
            if one["health"] == "up"
        }

    return scraped


def check_roll(log):
    under_way, done = set(), set()
    for event, machine in map(str.split, log.splitlines()):
        if event == "patched":
            under_way.add(machine)
        else:
            under_way.remove(machine)
            done.add(machine)
        assert len(under_way) <= 2
    assert done == {f"root@{address.strip('[]')}" for address, _ in WEB.values()}


def check_registration_and_probe(shell):
    before = shell("nodestate operator api /v1/nodes")
    shell("nodestate node register -external -file edited.csv")
    assert shell("nodestate operator api /v1/nodes") == before

    nodes = json.loads(shell("nodestate operator api /v1/nodes"))
    assert {one["Name"]: one["Status"] for one in nodes} == {
        **dict.fromkeys([*WEB, "spare"], "ready"),
        "switch1": "down",
    }


def variables_in_ansible(shell, directory):
    """Return each web server's variables as a task sees them; `debug` connects nowhere."""
    task = "-m debug -a 'var=hostvars[inventory_hostname]'"
    shell(f"ansible role_web -i inventory {task} --tree seen")
    results = (json.loads(path.read_text()) for path in directory.glob("seen/*"))
    found = [one["hostvars[inventory_hostname]"] for one in results]
    return {one["node_name"]: one for one in found}


def test_the_inventory_guide_works_with_real_ansible_and_prometheus(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in STAND_INS.items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    save_machines(tmp_path / "machines.csv")
    folders = [
        programs,
        Path(sys.executable).parent,
        ANSIBLE.parent,
        os.environ["PATH"],
    ]
    environment = {
        "PATH": ":".join(map(str, folders)),
        "HOME": str(tmp_path),
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "true",
    }

    def shell(script):
        ran = subprocess.run(
            ["timeout", str(DEADLINE_S), "bash", "-c", script],
            check=False,
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    with ExitStack() as stack:
        stack.enter_context(prepared(programs / "nodestate"))
        server = stack.enter_context(surroundings_of(PAGE, tmp_path))["127.0.0.1:4646"]
        environment["NODESTATE_ADDR"] = f"http://{server}"

        probe = f"probe -port {server.partition(':')[2]}"
        printed = shell(script_of(PAGE, {"probe -port 4646": probe}))

        assert "@role_switch:\n  |  |--switch1" in printed
        assert re.search(r"switch1 .* down .* ongoing", printed)
        environment["NODESTATE_TOKEN"] = (tmp_path / "write.token").read_text().strip()
        check_registration_and_probe(shell)
        assert "is this machine" in shell("! ./patch-machine 127.0.0.1 2>&1")
        environment["NODESTATE_TOKEN"] = (tmp_path / "read.token").read_text().strip()
        assert "denied" in shell(f"! nodestate node {probe} 2>&1")

        environment["NODESTATE_TOKEN"] = (tmp_path / "write.token").read_text().strip()
        with (tmp_path / "moved.csv").open("w", encoding="utf-8") as file:
            csv.writer(file).writerows(
                [("Name", "IP"), *((k, v[0]) for k, v in WEB.items())]
            )
        shell("nodestate node register -external -file moved.csv")
        scraped = start_prometheus(stack, tmp_path, server)
        roll, _ = commands_of(PAGE)[-1]
        assert "Rolled 3 nodes" in shell(roll.replace("-plan", "-yes"))
        check_roll((tmp_path / "ssh.log").read_text())
        del environment["NODESTATE_TOKEN"]

        seen = variables_in_ansible(shell, tmp_path)
        assert seen.keys() == WEB.keys()
        assert seen["web1"]["meta_owner"] == "shop"
        assert (seen[ODD]["ansible_host"], seen[ODD]["meta_rack"]) == WEB[ODD]
        assert seen[ODD]["meta_column_6_7"] == "key"
        assert re.fullmatch("[0-9a-f-]{36}", seen[ODD]["inventory_hostname"])
        # Without the mark `__ansible_unsafe`, the same task does evaluate the name.
        script = tmp_path / "inventory"
        plain = json.loads(
            shell("./inventory"),
            object_hook=lambda one: one.get("__ansible_unsafe", one),
        )
        script.write_text(f"#!/bin/sh\ncat <<'END'\n{json.dumps(plain)}\nEND\n")
        assert '-V; 42, "ü"' in variables_in_ansible(shell, tmp_path)

        wanted = {
            name: (f"http://{address}:9100/metrics", rack)
            for name, (address, rack) in WEB.items()
        }
        read_until(scraped, wanted.__eq__)


def test_the_units_run_commands_that_exist(tmp_path):
    server, *lines = re.findall(r"ExecStart=\S+ (.*)", text_of(PAGE))

    assert (
        server == f"agent -config {write_configs(tmp_path, 1, 0, has_rpc=True)[0].name}"
    )
    for line, words in zip(lines, ("node probe", "node watch"), strict=True):
        command, rest = find(line.split())
        assert (command.words, command.parser().parse(rest).arguments) == (words, [])

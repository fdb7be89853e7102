"""Tests that real processes import, probe and watch an inventory with ACLs, through a
loss of the leader.
"""

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from nodestate.cli.inventory.probing import REPORTS_APART_S
from nodestate.cli.inventory.second_tries import SECOND_TRY_S
from nodestate.client import Query, SyncClient
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.local.processes import take_free_ports, tied_group
from nodestate.testing import running_cluster
from tests.cli.conftest import run_command
from tests.cli.lasting import timeless
from tests.waiting import until

EVERY_S = 10


@pytest.mark.release
def test_each_node_outage_is_announced_once_and_listed_with_its_true_times(tmp_path):
    ports = dict(zip("abc", take_free_ports(3), strict=True))
    rows = "".join(f"{name};127.0.0.1;{port}\n" for name, port in ports.items())
    mailbox = tmp_path / "mailbox"
    mailbox.touch()
    with ExitStack() as stack:
        cluster = stack.enter_context(
            running_cluster(3, settings={"acl_enabled": True})
        )
        tokens = {"all": cluster.client.acl.bootstrap().secret_id}

        def settings(right):
            return {
                "NODESTATE_ADDR": ",".join(cluster.urls),
                "NODESTATE_TOKEN": tokens[right],
            }

        def run(right, line, typed=""):
            ran = run_command(
                line.split(),
                typed=typed,
                environment=settings(right),
                ids=SystemIdSource(),
                clock=SystemClock(),
            )
            assert ran.code == 0, ran
            return ran.out.strip()

        def start(right, line):
            words = [sys.executable, "-m", "nodestate", *line.split()]
            process = subprocess.Popen(
                words, env=os.environ | settings(right), process_group=tied_group()
            )
            stack.callback(process.wait)
            stack.callback(process.kill)

        def listen(name):
            return stack.enter_context(socket.create_server(("127.0.0.1", ports[name])))

        def mails():
            return [line[21:] for line in mailbox.read_text().splitlines()]

        for right in ("read", "write"):
            run("all", f"acl policy apply {right} -", f'node {{ policy = "{right}" }}')
            tokens[right] = run(
                "all", f"acl token create -policy {right} -t {{{{.SecretID}}}}"
            )
        run(
            "write",
            "node register -external -ttl 5m -file -",
            f"Name;IP;Probe Port\n{rows}",
        )
        listeners = {name: listen(name) for name in "ab"}
        start("write", f"node probe -port {ports['a']} -every {EVERY_S}s")
        start("read", f"node watch -- tee -a {mailbox}")
        until(mails)

        closed_s = time.time()
        listeners["a"].close()
        until(lambda: len(mails()) >= 2)
        cluster.kill_leader()
        opened_s = time.time()
        listen("a")
        until(lambda: len(mails()) >= 3)

        assert timeless(mails()) == [
            '"c" is down since T (reported down)',
            '"a" is down since T (reported down)',
            '"a" is ready after D',
        ]
        client = stack.enter_context(SyncClient(cluster.urls, token=tokens["read"]))
        lasting, ended = client.nodes.outages(query=Query(consistent=True)).outages
        assert (lasting.name, lasting.to_index, ended.name) == ("c", 0, "a")
        late_s_max = EVERY_S + SECOND_TRY_S + REPORTS_APART_S
        assert 0 < ended.from_.ns / 1e9 - closed_s < late_s_max
        assert 0 < ended.to.ns / 1e9 - opened_s < late_s_max
        assert len(run("read", "node outages -out csv a").splitlines()) == 2

"""Tests that an alert from a real Alertmanager gets a node drained, repaired and opened again."""

import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path

import pytest

from nodestate.agents.fates import Behaviour
from nodestate.agents.identities import FleetSpec
from nodestate.client import Query, SyncClient
from nodestate.local.processes import take_free_ports, tied_group
from nodestate.testing.agents import Agents
from tests.build import SECOND_NS, group_body, job_body
from tests.history.test_short_disk import OWN_MOUNTS
from tests.real_server import HttpClient, running_server
from tests.waiting import until

UNPACKED = Path(__file__).parents[2] / ".data/alertmanager/usr"
ALERTMANAGER = UNPACKED / "bin/prometheus-alertmanager"
# Debian's build does not start without its templates at their installed place.
WITH_TEMPLATES = 'mount --bind "$0/share" /usr/share && exec "$@"'
TOKEN = "0b7c1f5e-52f3-4b6c-9d0e-7a41c2d9e8f1"
COUNT = 6
SETTINGS = {
    "acl_enabled": True,
    "acl_bootstrap_sha256": sha256(TOKEN.encode()).hexdigest(),
    "heartbeat_grace_s": 600.0,
}
# Each alert is a group, and so a request, of its own.
CONFIG = """
route:
  receiver: nodestate
  group_by: ['...']
  group_wait: 100ms
  group_interval: 200ms
receivers:
  - name: nodestate
    webhook_configs:
      - url: http://{address}/v1/nodes/alertmanager
        http_config:
          authorization:
            credentials: {token}
"""
WEB = job_body(
    TaskGroups=[
        group_body(
            Count=COUNT,
            Migrate={"MaxParallel": 1, "MinHealthyTime": 10 * SECOND_NS},
            Update={"MaxParallel": COUNT},
        )
    ]
)
REPAIR = job_body(
    "repair", Type="batch", ParameterizedJob={"MetaRequired": ["node_id", "node_name"]}
)
RULE = {"Condition": "DiskFull", "Action": "drain", "Dispatch": {"JobID": "repair"}}


@contextmanager
def running_alertmanager(directory, address):
    """Yield a function that posts one alert."""
    config, (port,) = directory / "alertmanager.yml", take_free_ports(1)
    config.write_text(CONFIG.format(address=address, token=TOKEN), encoding="utf-8")
    words = [
        *(*OWN_MOUNTS, "sh", "-c", WITH_TEMPLATES, UNPACKED),
        ALERTMANAGER,
        f"--config.file={config}",
        f"--storage.path={directory / 'alertmanager'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--cluster.listen-address=",
    ]
    api, log = HttpClient(f"127.0.0.1:{port}"), directory / "alertmanager.log"
    began = datetime.now(UTC) - timedelta(minutes=1)

    def is_ready():
        if process.poll() is not None:
            pytest.skip(f"Alertmanager does not start here: {log.read_text()[-500:]}")
        with suppress(ConnectionError):
            return api.get("/-/ready").status == 200

    def post(name, device, *, is_firing):
        ends = datetime.now(UTC) + timedelta(hours=is_firing)
        labels = {"alertname": "DiskFull", "instance": f"{name}:9100", "device": device}
        alert = {
            "labels": labels,
            "annotations": {"summary": f"{device} is full"},
            "startsAt": began.isoformat(),
            "endsAt": ends.isoformat(),
        }
        answer = api.ask(
            "POST", "/api/v2/alerts", [alert], {"Content-Type": "application/json"}
        )
        assert answer.status == 200, answer.text

    with (
        log.open("wb") as output,
        subprocess.Popen(
            words,
            env={"PATH": os.environ["PATH"]},
            stderr=output,
            process_group=tied_group(),
        ) as process,
    ):
        try:
            until(is_ready)
            yield post
        finally:
            process.kill()
            sys.stdout.write(log.read_text())


def serving(client, **when):
    """Return the node of each instance of the service that is healthy and stays."""
    return [
        one.node_id
        for one in client.allocations.list(Query(**when))
        if (one.job_id, one.desired_status, one.client_status)
        == ("web", "run", "running")
        and one.deployment_status
        and one.deployment_status.healthy
    ]


def play(client, post):
    client.jobs.register(WEB)
    client.jobs.register(REPAIR)
    client.node_rules.put("disks", RULE)
    until(
        lambda: (
            client.jobs.deployment("web")
            and client.jobs.deployment("web").status == "successful"
        )
    )
    first_index = client.allocations.list.answer().index
    ((node_id, count),) = Counter(serving(client)).most_common(1)
    assert count > 1, "or no drain could take too many at once"
    name = client.nodes.read(node_id).name

    def message():
        condition = client.nodes.conditions(node_id).get("DiskFull")
        return condition and condition.message

    post("no-such-node", "sda", is_firing=True)
    post(name, "sda", is_firing=True)
    post(name, "sdb", is_firing=True)
    until(lambda: message() == "sda is full (and 1 more)")
    (repair,) = until(
        lambda: [
            one for one in client.jobs.list(prefix="repair/") if one.status == "dead"
        ]
    )
    assert client.jobs.read(repair.id).meta == {"node_id": node_id, "node_name": name}
    assert node_id not in serving(client, at_index=repair.create_index)

    post(name, "sda", is_firing=False)
    until(lambda: message() == "sdb is full")
    assert [one.owner for one in client.nodes.read(node_id).holds] == ["rule:disks"]
    post(name, "sdb", is_firing=False)
    until(lambda: client.nodes.read(node_id).scheduling_eligibility == "eligible")

    until(lambda: len(serving(client)) == COUNT)
    indexes = range(first_index, client.allocations.list.answer().index + 1)
    assert min(len(serving(client, at_index=one)) for one in indexes) == COUNT - 1
    assert len(client.jobs.list(prefix="repair/")) == 1
    assert [one.id for one in client.nodes.list() if one.conditions] == [node_id]


@pytest.mark.release
def test_an_alertmanager_alert_gets_a_node_drained_repaired_and_eligible_again(
    tmp_path,
):
    if not (ALERTMANAGER.exists() and shutil.which("unshare")):
        pytest.skip("needs unshare, and Alertmanager, which .ci/programs fetches")
    with (
        running_server(tmp_path, **SETTINGS) as server,
        SyncClient(f"http://{server.address}", token=TOKEN) as client,
        running_alertmanager(tmp_path, server.address) as post,
    ):
        agents = Agents(client, FleetSpec(node_count=3), Behaviour(speed=30), TOKEN)
        agents.start()
        try:
            play(client, post)
        finally:
            agents.stop()
        until(lambda: "no-such-node" in server.log())

"""Tests the manual's alert rules, in a real Prometheus that scrapes a real server."""

import json
import re
import subprocess
from pathlib import Path
from urllib.error import URLError

import pytest

from nodestate.local.processes import take_free_ports, tied_group
from nodestate.testing import running_cluster
from tests.build import group_body, job_body
from tests.urls import open_url
from tests.waiting import read_until

ROOT = Path(__file__).parents[2]
PROMETHEUS = ROOT / ".data/prometheus/bin/prometheus"

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not PROMETHEUS.exists(), reason="there is no Prometheus"),
]


def write_settings(directory, url):
    page = (ROOT / "docs/operate/monitoring.md").read_text(encoding="utf-8")
    (rules,) = re.findall(r"```yaml\n(groups:.*?)```", page, re.DOTALL)
    (directory / "rules.yml").write_text(rules)
    scraped = {
        "job_name": "nodestate",
        "metrics_path": "/v1/metrics",
        "params": {"format": ["prometheus"]},
        "static_configs": [{"targets": [url.removeprefix("http://")]}],
    }
    settings = {
        "global": {"scrape_interval": "500ms", "evaluation_interval": "500ms"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [scraped],
    }
    (directory / "prometheus.yml").write_text(json.dumps(settings))


def active_alerts(address):
    try:
        with open_url(f"http://{address}/api/v1/alerts", timeout=5) as answer:
            alerts = json.load(answer)["data"]["alerts"]
    except URLError:  # it is starting
        return None
    return sorted(one["labels"]["alertname"] for one in alerts)


def test_alerts_fire_for_a_dead_node_and_end_when_it_is_closed_and_the_job_stopped(
    tmp_path,
):
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    with running_cluster(1) as cluster:
        node = cluster.add_node()
        cluster.set_status(node.id, "down")
        group = group_body(Services=[{"Name": "api"}])
        cluster.client.jobs.register(job_body(TaskGroups=[group]))
        write_settings(tmp_path, cluster.url)
        words = [PROMETHEUS, f"--web.listen-address={address}"]
        with subprocess.Popen(
            words, cwd=tmp_path, process_group=tied_group()
        ) as prometheus:
            try:
                wanted = ["JobNotRunning", "NodeDead", "ServiceWithoutInstances"]
                read_until(
                    lambda: active_alerts(address), lambda found: found == wanted
                )

                cluster.client.nodes.set_eligibility(node.id, "ineligible")
                cluster.client.jobs.stop("web")

                read_until(lambda: active_alerts(address), lambda found: found == [])
            finally:
                prometheus.kill()

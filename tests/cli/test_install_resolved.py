"""Tests what `node install -dns` would write for systemd-resolved."""

import pytest

from nodestate.cli.install import node
from tests.cli.test_install import _machine, dry_run, written  # noqa: F401  a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("given", "port"), [("0.0.0.0:8600", 8600), ("::1", 53)])
def test_node_install_configures_systemd_resolved_only_with_the_dns_flag(given, port):
    assert "route-dns" not in dry_run("node install").out
    unit = written(node.UNIT, f"node install -dns {given}")
    assert f" node route-dns {port}\n" in unit

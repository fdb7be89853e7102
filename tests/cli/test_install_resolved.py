"""What `node install -dns` would write for systemd-resolved."""

import pytest

from nodestate.cli.install import resolved
from tests.cli.test_install import _machine, dry_run, written  # noqa: F401  a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("given", "port"), [("0.0.0.0:8600", 8600), ("::1", 53)])
def test_resolved_is_set_up_if_it_runs_and_dns_is_asked_for(given, port):
    line = f"node install -dns {given}"
    assert "resolvectl" not in dry_run(line).out
    resolved.OF_RESOLVED.touch()
    assert "resolvectl" not in dry_run("node install").out
    assert f" nodestate0 192.0.0.8:{port};" in written(resolved.DROP_IN, line)

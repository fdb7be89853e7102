"""What is loaded for a command and for a server, and what is not."""

import gc
import json
import os
import subprocess
import sys

import pytest

from nodestate.cli.main import loading
from tests.cli.conftest import NO_SERVER

LOADED = "import json, sys; print(json.dumps([name for name in sys.modules if sys.modules[name]]))"


def loaded_by(code):
    """Return the modules that a new process has loaded after some code."""
    ran = subprocess.run(
        [sys.executable, "-c", f"{code}\n{LOADED}"],
        capture_output=True,
        check=True,
        text=True,
    )
    return set(json.loads(ran.stdout.splitlines()[-1]))


@pytest.mark.slow
def test_a_command_that_asks_nobody_loads_no_client():
    loaded = loaded_by("from nodestate.cli.main import main\nmain(['version'])")

    assert "nodestate.cli.agent" in loaded
    assert loaded.isdisjoint({"aiohttp", "nodestate.client", "nodestate.cli.nodes"})


@pytest.mark.slow
def test_a_command_that_asks_a_server_loads_only_what_it_needs():
    loaded = loaded_by(
        "from nodestate.cli.main import main\n"
        f"main(['node', 'status', '-address', '{NO_SERVER}'])"
    )

    assert "aiohttp" in loaded
    assert loaded.isdisjoint(
        {"lark", "nodestate.agents", "nodestate.server", "structlog", "uvloop"}
    )


@pytest.mark.slow
def test_a_server_loads_only_what_it_needs_to_serve():
    loaded = loaded_by(
        "from nodestate.cli.main import loading\n"
        "with loading():\n"
        "    from nodestate import server"
    )

    assert "nodestate.api.server" in loaded
    assert loaded.isdisjoint({"cryptography.x509", "lark", "nodestate.client", "rich"})


def test_afterwards_all_is_as_it_was(monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "mine.pem")
    monkeypatch.delitem(sys.modules, "rich", raising=False)

    with loading():
        assert not gc.isenabled()
        assert os.environ["SSL_CERT_FILE"] == os.devnull
        with pytest.raises(ModuleNotFoundError):
            import rich  # noqa: F401, PLC0415

    assert gc.isenabled()
    assert os.environ["SSL_CERT_FILE"] == "mine.pem"
    assert "rich" not in sys.modules


def test_what_was_not_set_is_not_set_afterwards(monkeypatch):
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)

    with loading():
        pass

    assert "SSL_CERT_FILE" not in os.environ

"""Tests that a started server or agent needs no more files of its package.

An upgrade replaces those files under the running process, which would then mix two releases.
"""

import ast
import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.unforked]

ROOT = Path(__file__).parent.parent
ONLY_BEFORE_THE_START = {
    "nodestate.client": {"nodestate.client.sync"},
    "nodestate.cli.main": {"nodestate.cli.overview"},
    "nodestate.cli.session": {"nodestate.client", "nodestate.client.environment", "nodestate.languages.templating", "nodestate.languages.templating.answers"},
    "nodestate.cli.cluster.agent": {"nodestate.local.switched"},
    "nodestate.cli.node.node_agent": {"nodestate.agents.host.names.consul_api", "nodestate.agents.host.names.dns"},
}  # fmt: skip
"""The lazy imports that are used before the start or never, by the module that has them."""
START = """
import json, sys
from nodestate.cli.main import main
from {module} import {owner}
async def tell(*_, **__): print(json.dumps([*sys.modules]))
{owner}.{function} = tell
main(sys.argv[1:])
"""
SERVER = START.format(module="nodestate.server", owner="server", function="serve")
AGENT = START.format(
    module="nodestate.agents.host.service", owner="HostAgent", function="run"
)
PAGE = """
import sys
from types import SimpleNamespace as Fake
from nodestate.server.api import web
page = web.WebPage(Fake(config=Fake(http_origins_allowed=()), leadership=None))
page._other_origins = list
sys.addaudithook(lambda event, args: event == "open" and sys.exit(f"opened {args[0]}"))
assert page.answer(Fake(method="GET"), "/ui/", "").status == 200
"""


def source_of(module):
    path = ROOT / module.replace(".", "/")
    files = (path.with_suffix(".py"), path / "__init__.py")
    return next(filter(Path.is_file, files), None)


def imports_of(module):
    """Return our modules that a module imports anywhere, also lazily or in a function."""
    names = set()
    for node in ast.walk(ast.parse(source_of(module).read_bytes())):
        if isinstance(node, ast.Import):
            names |= {one.name for one in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {node.module, *(f"{node.module}.{x.name}" for x in node.names)}
    return {one for one in names if one.startswith("nodestate.") and source_of(one)}


@pytest.mark.parametrize(
    ("code", "words"),
    [
        (SERVER, "agent -dev"),
        (AGENT, "node agent -data-dir data"),
        (AGENT, "node agent -data-dir data -dns 127.0.0.1:{} -consul-api 127.0.0.1:{}"),
    ],
    ids=["server", "agent", "agent with names"],
)
def test_a_started_process_has_no_module_left_to_import(
    tmp_path, unused_tcp_port_factory, code, words
):
    ports = [unused_tcp_port_factory() for _ in range(3)]
    said = subprocess.check_output(
        [sys.executable, "-c", code, *words.format(*ports).split()],
        cwd=tmp_path,
        env={"NODESTATE_ADDR": f"http://127.0.0.1:{ports[-1]}"},
    )
    loaded = set(json.loads(said.splitlines()[-1]))

    late = {
        (module, other)
        for module in loaded
        if module.startswith("nodestate")
        for other in imports_of(module) - loaded
        if other not in ONLY_BEFORE_THE_START.get(module, ())
    }
    assert late == set()


def test_the_web_page_is_served_without_opening_a_file():
    subprocess.run([sys.executable, "-c", PAGE], check=True)

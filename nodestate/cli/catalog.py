"""Finds a command by searching the source files, so that only its own module is imported.

Importing every module would take longer than most commands run.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

from nodestate import cli
from nodestate.cli.nomad_commands import spelled_out
from nodestate.cli.session import DECLARED, Command

_DECLARATION: Final = re.compile(rb'\n@command\(\s*(?:"([^"]+)")?')
_LISTED_FIRST: Final = (
    "cluster/up", "cluster/local", "cluster/local_faults", "cluster/agent", "node/nodes",
    "inventory/registration", "inventory/probing", "inventory/node_watch", "inventory/outages",
    "node/node_agent", "node/metadata",
    "node/drains", "node/join_tokens", "node/conditions", "roll/roll", "node/node_pools",
    "node/holds", "node/node_rules", "job/jobs", "job/batch", "job/erasures", "job/restarts",
    "job/starts", "job/scaling", "job/deployments", "job/work", "job/tasks", "job/shell",
    "job/evaluations", "cluster/any_status", "cluster/history", "job/services",
    "access/namespaces", "access/variables", "access/locks", "access/acl",
    "cluster/operator", "cluster/snapshots", "cluster/journal", "cluster/doctor",
    "cluster/root_keys", "cluster/importing", "cluster/requests", "cluster/figures",
    "cluster/folders", "cluster/tls", "node/simulate_agents", "cluster/fault_search",
    "cluster/page", "completion",
)  # fmt: skip
"""The files with commands, in the order in which the command reference lists them. A file needs no
entry here: the other files follow, sorted by name."""


def find(arguments: Sequence[str]) -> tuple[Command | None, Sequence[str]]:
    """Return the command that the first words name, if any, and the remaining words."""
    arguments = spelled_out(arguments)
    named = [one for one in _files() if one.split() == [*arguments[: len(one.split())]]]
    if not named:
        return None, arguments
    words = max(named, key=len)
    return _load(words), arguments[len(words.split()) :]


def all_commands(noun: str = "") -> Mapping[str, Command]:
    """Return the commands by name, in the order of the command reference.

    If `noun` is given, only the commands whose name begins with that word are returned.
    """
    return {one: _load(one) for one in _files() if noun in {"", one.split()[0]}}


def _load(words: str) -> Command:
    import_module(f"nodestate.cli.{_files()[words].replace('/', '.')}")
    return DECLARED[words]


@cache
def _files() -> Mapping[str, str]:
    """Return a map from each command's name to the file that declares it, such as `node/nodes`."""
    paths = {
        path.relative_to(root).as_posix().removesuffix(".py"): path
        for root in cli.__path__
        for path in sorted(Path(root).rglob("[a-z]*.py"))
    }
    files: dict[str, str] = {}
    for file in dict.fromkeys([*_LISTED_FIRST, *paths]):
        source = paths[file].read_bytes() if file in paths else b""
        for found in _DECLARATION.findall(source):
            words = found.decode()
            assert words, f"{file}: @command must begin with a text in double quotes"
            assert words not in files, f"{file}: '{words}' is declared twice"
            files[words] = file
    return files

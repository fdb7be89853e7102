"""Add this tree's routes, commands, settings, metrics and Python names to tests/released.txt.

Run it as `.venv/bin/python -m scripts.released` when a release is made. It only adds.
tests/test_released.py checks that everything in that file is still there.
"""

import dis
import enum
import inspect
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Unpack, get_args, get_origin

from nodestate.api.openapi import describe
from nodestate.api.routes import ROUTES
from nodestate.cli.catalog import all_commands
from nodestate.cli.nomad_commands import ALIASES
from nodestate.client import Client, SyncClient
from nodestate.config.settings import SETTINGS, environment_name
from nodestate.testing.agents import Agents
from nodestate.testing.cluster import Cluster

ROOT: Final = Path(__file__).parents[1]
FILE: Final = ROOT / "tests/released.txt"
CLIENTS: Final = {"client": Client, "sync_client": SyncClient}
"""The clients, by the prefix of their recorded names. A name such as `client.nodes` stands for the
class of that attribute of the client."""
GIVEN: Final = {"test_cluster": Cluster, "test_agents": Agents}
"""The classes whose instances tests get from a fixture, and so never import."""

NOT_OFFERED: Final = {
    # `nodestate test` calls these from other modules. Tests have `slow_drain` and `rewind`.
    "test_cluster.delay_stops",
    "test_cluster.free_locks",
    "test_cluster.retire_absent_agents",
    # The fixtures call this between two tests.
    "test_cluster.start_over",
    # The agent calls this. Programs have `Client(cluster_id=…)`.
    "nodestate.client.Client.stay_with",
    "sync_client.asynchronous.stay_with",
    # The servers tell the kinds of agent apart by these.
    "nodestate.model.node.ADOPTED",
    "nodestate.model.node.OWN_BUILD",
    # The servers word their own errors with this.
    "nodestate.errors.listening_reason",
    # Only a server's keyring catches this.
    "nodestate.errors.UnsyncedNameError",
    # The servers and the command line share these.
    "nodestate.errors.drop_tracebacks",
    "nodestate.model.deployment.latest_of",
    "nodestate.wire.nodes.APPLIED_KEYS",
}
"""Names that are not recorded because the manual does not offer them, although they have no leading
underscore."""
NODE_PROPERTIES: Final = {
    ".has_own_agent",
    ".has_real_agent",
    ".has_simulated_agent",
    ".host",
}
WORDS_NOT_OFFERED: Final = {
    # The servers derive these from fields, and the manual offers only the fields.
    "nodestate.model.node.Node": NODE_PROPERTIES,
    "nodestate.wire.nodes.FullNode": NODE_PROPERTIES,
    "nodestate.answers.DrainSpec": {".keeps_start_first"},
    "nodestate.wire.nodes.DrainSpec": {".keeps_start_first"},
    # The scheduler and the state machine tell each other these; no answer has them.
    "nodestate.model.evaluation.Placement": {".lost_canary", "lost_canary="},
    "nodestate.model.evaluation.PlanResult": {".missed_count", "missed_count="},
    # These tell the server how to read the body.
    "nodestate.wire.nodes.ExternalHeartbeatsSent": {".decisive_key", ".lenient_keys"},
    # The client reads this to block on a record that does not exist yet.
    "nodestate.client.NodeChangedError": {".index"},
    "nodestate.errors.ResponseError": {".index"},
    # The cluster's `reboot` reads the secrets.
    "test_agents": {".secrets"},
    # `nodestate test` and the fixtures pass these; they may change with its faults.
    "nodestate.testing.running_cluster": {"hides_addresses=", "purged_nodes_rejoin="},
    "nodestate.testing.FaultProxy": {".own_node"},
    "test_cluster": {".is_whole", ".own_node"},
    "nodestate.agents.fates.Behaviour": {
        *(".delays_drain", "delays_drain="),
        *(".rejoins", "rejoins="),
    },
    # The client's methods return these objects, and no program builds them.
    "nodestate.client.Reading": {"4=watching", "watching="},
    "nodestate.client.FollowedNodes": {
        *("1=calls", "2=chosen", "3=wait_s"),
        *("calls=", "chosen=", "wait_s="),
    },
    "nodestate.client.SyncFollowedNodes": {
        *("1=loop", "2=followed", "loop=", "followed="),
        *(".asynchronous", ".loop"),
    },
}
"""The arguments and attributes that are not recorded either, by the recorded name that they belong
to."""

Names = dict[str, set[str]]
"""Maps each released name to its words, such as a command's flags or a route's parameters. A name
begins with its kind, as in `command node drain`."""


def released() -> Names:
    lines = FILE.read_text("utf-8").splitlines()
    rows = (line.partition(":") for line in lines if not line.startswith("#"))
    return {name: set(words.split()) for name, _, words in rows}


def routes() -> Names:
    document = describe(ROUTES)
    shared = document["components"]["parameters"]
    return {
        f"route {method.upper()} {path}": {
            one.get("name") or shared[one["$ref"].rpartition("/")[2]]["name"]
            for one in operation["parameters"]
        }
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }


def commands() -> Names:
    return {
        f"command {words}": {f"-{name}" for name in command.parser().declared}
        for words, command in all_commands().items()
    }


def aliases() -> Names:
    return {f"alias {alias}": set(meant.split()) for alias, meant in ALIASES.items()}


def settings() -> Names:
    return {f"setting {name}": {environment_name(name)} for name in SETTINGS}


def metrics() -> Names:
    """Return the metrics from their generated page, since only a running server declares them."""
    page = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
    rows = re.findall(r"(?m)^\| `(\w+)` \| (\w+) \|([^|]*)\|", page)
    return {
        f"metric {name}": {kind, *re.findall(r"`(\w+)`", labels)}
        for name, kind, labels in rows
    }


# Python


def public_modules() -> set[str]:
    page = (ROOT / "docs/reference/python-api.md").read_text("utf-8")
    section = page.partition("## Public modules")[2].partition("\n## ")[0]
    return set(re.findall(r"`(nodestate\.[\w.]+)`", section))


def python_words(name: str) -> set[str] | None:
    """Return the arguments and attributes of what a dotted name refers to; `None` if it is gone."""
    try:
        found = _resolve(name)
    except (AttributeError, ImportError):
        return None
    if not inspect.isclass(found):
        is_called = inspect.isroutine(found) and ".pytest_plugin." not in name
        return _arguments(found) if is_called else set()
    is_imported = name.partition(".")[0] not in {*CLIENTS, *GIVEN}
    is_built = is_imported and not issubclass(found, enum.Enum)
    arguments = _arguments(found) if is_built else set()
    return arguments | {f".{one}" for one in _attributes(found)}


@cache
def _resolve(name: str) -> Any:
    owner, _, last = name.rpartition(".")
    if name in CLIENTS:
        return CLIENTS[name]()
    if name in GIVEN:
        return GIVEN[name]
    if owner in CLIENTS:
        return type(getattr(_resolve(owner), last))
    if owner and hasattr(_resolve(owner), last):
        return getattr(_resolve(owner), last)
    return import_module(name)


def _arguments(function: Any) -> set[str]:
    """Return a function's arguments: `name=` if passed by keyword, and `1=name` if by position."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # a class with a constructor in C, such as a plain exception
        return set()
    words = set()
    for place, one in enumerate((x for x in parameters if x.name != "self"), 1):
        if one.kind in {one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD}:
            words.add(f"{place}={one.name}")
        if one.kind in {one.KEYWORD_ONLY, one.POSITIONAL_OR_KEYWORD}:
            words.add(f"{one.name}=")
        elif get_origin(one.annotation) is Unpack:
            words |= {f"{key}=" for key in get_args(one.annotation)[0].__annotations__}
        elif one.kind is not one.POSITIONAL_ONLY:
            words.add("*" if one.kind is one.VAR_POSITIONAL else "**")
    return words


def _attributes(kind: type) -> set[str]:
    """Return a class's public attributes: those declared, and those that `__init__` assigns.

    Of the class and its bases, only nodestate's own count.
    """
    names: set[str] = set()
    for one in kind.__mro__:
        if one.__module__.startswith("nodestate."):
            names |= {*vars(one), *getattr(one, "__members__", ())}
            if inspect.isfunction(init := vars(one).get("__init__")):
                names.update(_assigned_to_self(init))
    return {name for name in names if not name.startswith("_")}


def _assigned_to_self(function: Any) -> Iterator[str]:
    for before, step in pairwise(dis.get_instructions(function)):
        # From Python 3.13 on, one instruction may load both the value and its owner.
        loaded = before.argval if isinstance(before.argval, tuple) else (before.argval,)
        if step.opname == "STORE_ATTR" and loaded[-1] == "self":
            yield step.argval


def _python_names() -> Iterator[str]:
    """Yield the names in the public modules, the pytest fixtures, and the clients' attributes."""
    yield "nodestate.cli.main.main"
    for name in public_modules() - {"nodestate.cli.main"}:
        module = import_module(name)
        defined = re.findall(
            r"(?m)^(?:class |def |async def |(?=\w+(?::| =) ))([a-zA-Z]\w*)",
            inspect.getsource(module),
        )
        for one in getattr(module, "__all__", defined):
            if hasattr(module, one):
                yield f"{name}.{one}"
    for one in dir(import_module("nodestate.pytest_plugin")):
        if one.startswith("nodestate_"):
            yield f"nodestate.pytest_plugin.{one}"
    yield from GIVEN
    for client in CLIENTS:
        for name, part in vars(_resolve(client)).items():
            if name[0] != "_" and type(part).__module__.startswith("nodestate."):
                yield f"{client}.{name}"


def python() -> Names:
    found: Names = {}
    for name in _python_names():
        if name in NOT_OFFERED:
            continue
        words, owner = python_words(name) or set(), _resolve(name)
        for member in _attributes(owner) if inspect.isclass(owner) else ():
            if inspect.isroutine(getattr(owner, member, None)):
                method = f"{name}.{member}"
                if method not in NOT_OFFERED:
                    found[f"python {method}"] = python_words(method) or set()
                words.remove(f".{member}")
        found[f"python {name}"] = words - WORDS_NOT_OFFERED.get(name, set())
    return found


def add(new: Names) -> None:
    heading = re.findall(r"(?m)^#.*", FILE.read_text("utf-8"))
    names = released()
    for name, words in new.items():
        names.setdefault(name, set()).update(words)
    lines = [" ".join([f"{name}:", *sorted(names[name])]) for name in sorted(names)]
    FILE.write_text("\n".join([*heading, *lines, ""]), "utf-8")


if __name__ == "__main__":
    add(routes() | commands() | aliases() | settings() | metrics() | python())

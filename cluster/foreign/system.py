"""Loads the TOML file that describes another system, and the adapter that talks to its servers.

`etcd.toml` and `etcd.py` are the documented examples.
"""

import runpy
import shutil
import subprocess
from pathlib import Path
from string import Template
from typing import Annotated, Any, Final

import msgspec

from nodestate.errors import TextError
from nodestate.formats.texts import text_of
from nodestate.local.ending import ClusterError

VERSION_S_MAX: Final = 60.0
PORTS: Final = {"client": 7001, "peer": 7002, "peer_listen": 7003}
"""The ports of every server. Each server has its own address in the run's network namespace."""


class System(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The TOML file that says how to start another system's servers, and names their adapter."""

    adapter: str
    command: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    servers: Annotated[int, msgspec.Meta(ge=1, le=9)] = 3
    member: str = "${peer}"
    version: tuple[str, ...] = ()

    def command_of(self, number: int, *, here: Path, data: Path) -> list[str]:
        numbers = range(1, self.servers + 1)
        members = ",".join(
            Template(self.member).substitute(addresses(one)) for one in numbers
        )
        words = {**addresses(number), "members": members, "here": here, "data": data}
        return [Template(word).substitute(words) for word in self.command]

    def read_version(self) -> str:
        if not self.version:
            return ""
        said = subprocess.run(
            self.version, capture_output=True, timeout=VERSION_S_MAX, check=False
        )
        return said.stdout.decode(errors="replace").partition("\n")[0]


def addresses(number: int) -> dict[str, str]:
    """Return a server's name and addresses, keyed by their placeholders in the TOML file."""
    host = f"127.0.0.{10 + number}"
    found = {"name": f"server{number}", "host": host}
    for name, port in PORTS.items():
        found |= {name: f"{host}:{port}", f"{name}_port": str(port)}
    return found


def read_system(path: Path) -> System:
    try:
        system = msgspec.toml.decode(text_of(path.read_bytes()), type=System)
        command = system.command_of(1, here=path.resolve().parent, data=Path())
    except KeyError as error:
        known = ", ".join([*addresses(1), "members", "here", "data"])
        raise ClusterError(
            f"{path}: no placeholder {error}; there are {known}"
        ) from None
    except (OSError, ValueError, TextError, msgspec.MsgspecError) as error:
        raise ClusterError(f"{path}: {error}") from error
    for program in (command[0], *system.version[:1]):
        if shutil.which(program) is None:
            raise ClusterError(
                f"{path}: {program} is not installed, or not on the PATH"
            )
    if not (path.parent / system.adapter).is_file():
        raise ClusterError(f"{path}: there is no adapter {system.adapter} beside it")
    return system


def load_adapter(path: Path) -> Any:
    adapter = runpy.run_path(str(path)).get("Adapter")
    if not (hasattr(adapter, "read") and hasattr(adapter, "write")):
        raise ClusterError(f"{path}: needs a class Adapter with read and write")
    return adapter

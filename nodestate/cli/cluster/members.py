"""Reads which servers a cluster's folder has, and updates its files when that set changes.

The cluster's folder is the one that `cluster init` wrote. Each subfolder with a `server.toml`
counts as a member.

When a server is added, its `[[servers]]` table in the others' settings gets `join = true`, so the
original servers form the cluster as before. After any other change to a file's list of servers, the
whole file gets `join = true`: the list may be ahead of the running cluster, and must not form a
second one.
"""

import json
import os
import re
import shlex
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import asdict

from nodestate.cli.cluster.tls import CA_CERTIFICATE, CA_KEY, read_file, write_new
from nodestate.cli.session import CommandError, error_prefix
from nodestate.config.settings import (
    EVERYWHERE,
    ServerConfig,
    ServerEntry,
    split_address,
)
from nodestate.config.sources import load_config
from nodestate.formats.texts import read_text
from nodestate.local.ending import cleaning_up_at_end
from nodestate.system.portable import exists, sync_directory

ADMIN_FILE: Final = "admin.env"
SETTINGS_FILE: Final = "server.toml"

_TABLE: Final = re.compile(r"(?m)^[ \t]*\[\[ *servers *]].*\n((?![ \t]*\[).*\n)*")
_ADMIN_LINE: Final = re.compile(r"(?m)^((?:export )?(?:NODESTATE|NOMAD)_ADDR=)(\S+)")
_AGENT_LINE: Final = re.compile(r'(?m)^(\s*servers\s*=\s*)\[((?:"[^"]*"|[\s,])*)]')

Servers = Mapping[Path, ServerConfig]


def read_servers(folder: Path) -> Servers:
    """Return the settings of each server in a cluster's folder, by their file."""
    paths = sorted(folder.glob(f"*/{SETTINGS_FILE}"))
    if not paths:
        raise CommandError(
            f"{folder} contains no folder of a server",
            hint="copy one back: its settings say where the cluster is",
        )
    with error_prefix("Error in configuration"):
        servers = {path: load_config(path, {}, {}) for path in paths}
    files: dict[str, Path] = {}
    for path, server in servers.items():
        if (first := files.setdefault(server.name, path)) != path:
            raise CommandError(
                f"{first} and {path} are both settings of the server {server.name}"
            )
    return servers


def servers_around(settings: Path) -> Servers:
    """Return the servers of the cluster's folder that contains the file `settings`.

    The result is empty if the file is in no such folder, as when a server's folder was copied out.
    """
    folder = settings.parent.resolve().parent
    if settings.name != SETTINGS_FILE or not exists(folder / CA_CERTIFICATE):
        return {}
    has_others = len(list(folder.glob(f"*/{SETTINGS_FILE}"))) > 1
    return read_servers(folder) if has_others or exists(folder / CA_KEY) else {}


def entry_of(server: ServerConfig) -> ServerEntry:
    """Return the name and addresses at which peers reach a server, from its own settings."""
    for entry in server.servers:
        if entry.name == server.name:
            return entry
    if EVERYWHERE & {split_address(one)[0] for one in (server.peer, server.http)}:
        hint = "give its settings a [[servers]] table with its name, peer and http"
        raise CommandError(f"{server.name} has no address to dial", hint=hint)
    return ServerEntry(name=server.name, http=server.http, peer=server.peer)


def dialled_rpc(server: ServerConfig) -> str:
    return server.rpc_advertise or server.rpc


def dialled_addresses(server: ServerConfig) -> list[str]:
    """Return the HTTP, peer and RPC addresses at which a server is reached.

    Wildcards such as `0.0.0.0` are left out: behind NAT, all servers may listen on the same one.
    """
    entry = entry_of(server)
    addresses = filter(None, (entry.http, entry.peer, dialled_rpc(server)))
    return [one for one in addresses if split_address(one)[0] not in EVERYWHERE]


def updated_files(before: Servers, after: Sequence[ServerConfig]) -> dict[Path, bytes]:
    """Return the new content of each file that must change when the servers become `after`."""
    folder = next(iter(before)).parent.parent
    entries = [entry_of(one) for one in after]
    files = {
        path: _with_servers(path, entries, is_addition=len(after) > len(before))
        for path, server in before.items()
        if server in after
        and (len(after) != len(before) or set(server.servers) != set(entries))
    }
    known = {dialled_rpc(one) for one in before.values()}
    for server in before.values():
        # A server whose folder was deleted by hand is left only in these lists.
        for one in server.servers or [entry_of(server)]:
            host, _, port = one.peer.rpartition(":")
            known |= {f"https://{one.http}", f"{host}:{int(port) + 1}"}

    def merged(found: list[str], wanted: list[str]) -> list[str]:
        """Return `wanted`, plus the addresses in `found` that the operator has added.

        An example is the address of a load balancer.
        """
        kept = [one for one in found if one in wanted or one not in known]
        return list(dict.fromkeys(kept + wanted))

    def edit_admin(line: re.Match[str]) -> str:
        found = line[2].strip("'\"").split(",")
        urls = merged(found, [f"https://{one.http}" for one in entries])
        value = urls[0] if "NOMAD" in line[1] else ",".join(urls)
        return line[0] if known.isdisjoint(found) else line[1] + shlex.quote(value)

    def edit_agent(line: re.Match[str]) -> str:
        found = re.findall(r'"([^"]*)"', line[2])
        value = merged(found, [dialled_rpc(one) for one in after if one.rpc])
        return line[0] if known.isdisjoint(found) else line[1] + json.dumps(value)

    for path in (*folder.glob(ADMIN_FILE), *sorted(folder.glob("*/client.hcl"))):
        old = os.fsdecode(read_file(str(path)))
        new = _AGENT_LINE.sub(edit_agent, _ADMIN_LINE.sub(edit_admin, old))
        if new != old:
            files[path] = os.fsencode(new)
    return files


def _with_servers(
    path: Path, entries: Iterable[ServerEntry], *, is_addition: bool
) -> bytes:
    """Return a settings file's content with `entries` as its list of servers.

    The text is edited line by line, so that comments are kept. The result is then parsed, and
    `CommandError` is raised if the edit did not have the intended effect.
    """
    text = read_text(path).rstrip() + "\n"
    old, wanted = tomllib.loads(text), [asdict(one) for one in entries]
    listed, joining = old.get("servers", ()), {"join": True}
    marked = [one if one in listed else one | joining for one in wanted]
    if (
        is_addition
        and listed
        and not old.get("join")
        and all(x in marked for x in listed)
    ):
        wanted, joining = marked, {}
    kept = [one for one in listed if one in wanted]
    added = [one for one in wanted if one not in kept]

    def edit_table(table: re.Match[str]) -> str:
        if tomllib.loads(table[0])["servers"][0] in kept:
            return table[0]
        return "".join(re.findall(r"(?m)^[ \t]*#.*\n", table[0]))

    if joining:
        text = text if "join" in old else f"join = true\n{text}"
        text = re.sub(r"(?m)^(\s*join\s*=\s*)false", r"\1true", text)
    with suppress(tomllib.TOMLDecodeError):
        text = _TABLE.sub(edit_table, text)
        text += "".join(f"\n[[servers]]\n{as_toml(one)}" for one in added)
        if tomllib.loads(text) == old | joining | {"servers": kept + added}:
            return text.encode()
    raise CommandError(f"{path} cannot be edited: list servers as [[servers]] tables")


def as_toml(settings: Mapping[str, object]) -> str:
    """Format settings as lines of TOML.

    Values must be printable strings, lists of those, or booleans, which TOML writes as JSON does.
    """
    return "".join(
        f"{name} = {json.dumps(value, ensure_ascii=False)}\n"
        for name, value in settings.items()
    )


@contextmanager
def replacing(files: Mapping[Path, bytes]) -> Iterator[None]:
    """Replace the files' contents when the `with` block ends without an exception.

    All new contents are written to temporary files first, so a full disk changes nothing.
    """
    real = {path.resolve(): content for path, content in files.items()}
    staged = {path: path.with_name(f".{path.name}.{os.getpid()}") for path in real}
    with cleaning_up_at_end(), ExitStack() as cleaning:
        for path, content in real.items():
            write_new(str(staged[path]), content, path.stat().st_mode)
            cleaning.callback(staged[path].unlink, missing_ok=True)
        yield
        for path in real:
            staged[path].replace(path)
    for path in real:
        # An error would wrongly suggest that nothing has changed.
        with suppress(OSError):
            sync_directory(path.parent)

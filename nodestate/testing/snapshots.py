"""Prepares the files of a test's servers, which may have ACLs, or begin with a snapshot."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from nodestate.errors import SnapshotError
from nodestate.local.processes import ServerFiles, Setting, lay_out
lazy from nodestate.takeover import rehearsal as rehearsals
lazy from nodestate.takeover.rehearsal import Rehearsal

Snapshot = str | os.PathLike[str] | None


def lay_out_from(
    snapshot: Snapshot,
    directory: Path,
    count: int,
    settings: Mapping[str, Setting],
    ports: Sequence[int] = (),
    *,
    acl: bool = False,
) -> tuple[list[ServerFiles], Rehearsal | None]:
    """Write the configuration of `count` servers, and return their files and the loaded snapshot.

    With a snapshot, its state is also written into the first server's data directory. Without one,
    this is just `lay_out`, and the second result is `None`.
    """
    if acl:
        settings = {"acl_enabled": True, **settings}
        if not settings["acl_enabled"]:
            raise ValueError("acl=True contradicts the setting acl_enabled")
    if snapshot is None:
        # Without the setting, a test that restores a backup with tokens would be locked out.
        settings = {"acl_enabled": False, **settings}
        return lay_out(directory, count=count, settings=settings, ports=ports), None
    has_acls = bool(settings["acl_enabled"]) if "acl_enabled" in settings else None
    try:
        rehearsal = rehearsals.read_rehearsal(Path(snapshot), has_acls=has_acls)
    except SnapshotError as error:
        raise SnapshotError(f"{snapshot}: {error}") from None
    rehearsals.reserve_addresses(rehearsal.imported.state)
    settings = {**rehearsal.settings, **settings}
    servers = lay_out(directory, count=count, settings=settings, ports=ports)
    rehearsal.seed(servers[0].config_path, servers[0].data_dir)
    return servers, rehearsal

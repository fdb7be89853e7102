"""Writes an imported state as the data directory of a new cluster's first server.

Only one server is seeded like this. It begins as the only voter, and adds the other servers as they
start with empty directories. Meanwhile those form no cluster of their own if they have the setting
`join`, or if they list the seeded server, which never says that it is empty. Two seeded servers
would each lead a cluster, and both would answer agents.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.clock import SystemClock, SystemIdSource
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError, JournalError, system_reason
from nodestate.fsm.state import State
from nodestate.ports import DirectoryIdentity
from nodestate.raft.members import (
    ClusterImage,
    Configuration,
    MemberEntry,
    encode_image,
)
from nodestate.raft.messages import Formation
from nodestate.replication.formation import FIRST_TERM, first_entry
from nodestate.replication.peers import servers_of
from nodestate.replication.wipes import RESCUED_FOLDER, clear_mark, is_wiped
from nodestate.storage.directory import DIRECTORY_MODE
from nodestate.storage.disk import LOCK_NAME, SystemDisk
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.storage.identity import IDENTITY_FILE, encode_identity
from nodestate.storage.journal import Journal
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.storage.snapshots import SnapshotStore
from nodestate.system.metrics import MetricsRegistry
from nodestate.system.portable import exists, sync_directory
from nodestate.takeover.reading import Imported

_NO_DATA: Final = frozenset({LOCK_NAME, RESCUED_FOLDER, "lost+found"})


def check_target(config: ServerConfig) -> None:
    """Raise `ConfigError` unless the settings say who the members are, and `data_dir` is unused."""
    if config.join and not config.servers:
        raise ConfigError(
            "join is set, and no [[servers]] say who the members are: import in the"
            " cluster's folder, or list all servers in the settings of each"
        )
    directory = Path(config.data_dir).absolute()
    try:
        names = {one.name for one in directory.iterdir()}
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"data_dir {directory}: {system_reason(error)}") from error
    if names - _NO_DATA and not is_wiped(names):
        raise ConfigError(
            f"data_dir {directory} is not empty, and an import only writes a new one:"
            " all servers of the new cluster must start without data of their own"
        )


async def seed_directory(config: ServerConfig, imported: Imported) -> None:
    """Write `config.data_dir` durably; after an error or a cancellation nothing is left.

    Raises `ConfigError` as `check_target` does, and `JournalError` if the disk fails.
    """
    check_target(config)
    with _new_directory(config) as disk:
        await _write(disk, config, imported)


@contextmanager
def _new_directory(config: ServerConfig) -> Iterator[SystemDisk]:
    directory = Path(os.path.realpath(config.data_dir))
    try:
        is_there = exists(directory)
        with _in_place(directory, config) if is_there else _aside(directory) as disk:
            yield disk
    except OSError as error:
        raise JournalError(
            f"cannot write {directory}: {system_reason(error)}"
        ) from error


@contextmanager
def _aside(directory: Path) -> Iterator[SystemDisk]:
    """Yield a temporary directory beside `directory`, and rename it to that after success."""
    made = [one for one in directory.parents if not exists(one)]
    staged = None
    try:
        directory.parent.mkdir(parents=True, exist_ok=True)
        staged = Path(
            tempfile.mkdtemp(prefix=f"{directory.name}.import-", dir=directory.parent)
        )
        staged.chmod(DIRECTORY_MODE)
        with closing(SystemDisk(staged)) as disk:
            disk.lock()
            yield disk
        staged.rename(directory)  # fails if a server has made the directory meanwhile
    except BaseException:
        if staged is not None:
            shutil.rmtree(staged, ignore_errors=True)
        for parent in made:
            with suppress(OSError):
                parent.rmdir()
        raise
    for one in (directory, *made):
        sync_directory(one.parent)


@contextmanager
def _in_place(directory: Path, config: ServerConfig) -> Iterator[SystemDisk]:
    """Lock and yield the existing, empty `directory`; after a failure, remove what was written.

    The directory is written in place because it may be a mount point, which cannot be replaced.
    """
    disk, owner = SystemDisk(directory), directory.stat()
    before = set(directory.iterdir())
    try:
        disk.lock()
        check_target(config)  # a server may have used it before the lock was taken
        clear_mark(disk)
        before &= set(directory.iterdir())
    except BaseException:
        disk.close()
        raise
    try:
        with closing(disk):
            yield disk
        if os.geteuid() == 0:  # the directory was made for the server's user
            for file in set(directory.iterdir()) - before:
                os.chown(file, owner.st_uid, owner.st_gid)
    except BaseException:
        for file in set(directory.iterdir()) - before:
            if file.name != RESCUED_FOLDER:
                file.unlink()
        raise


async def _write(disk: SystemDisk, config: ServerConfig, imported: Imported) -> None:
    """Write the data directory's files: the snapshot first, and the identity file last.

    With that order, no server starts on a directory that is only partly written.
    """
    clock, ids = SystemClock(), SystemIdSource()
    own = DirectoryIdentity(config.name, ids.new_id(), cluster_id=ids.new_id())
    servers = servers_of(config)
    formation = Formation(
        own.cluster_id,
        ((own.server_id, own.incarnation),),
        tuple((one.server_id, one.peer_address, one.http_address) for one in servers),
    )
    members = tuple(
        MemberEntry(name, own.incarnation, peer, http, is_voter=True)
        if name == own.server_id
        else MemberEntry(name, "", peer, http, is_voter=False)
        for name, peer, http in formation.addresses
    )
    meta = SnapshotMeta(
        index=imported.index,
        term=FIRST_TERM,
        configuration=encode_image(ClusterImage(formation, Configuration(members))),
        configuration_index=imported.index,
        cluster_id=own.cluster_id,
    )
    # Clear `shows_life`, so that the first leader gives agents minutes to send a heartbeat: they
    # may have to be told the new servers' addresses first.
    for key, node in list(imported.state.ordinary_nodes.items()):
        imported.state.put_at(State.nodes, key, replace(node, shows_life=UNSET))
    await SnapshotStore(disk, clock).write(meta, imported.state)
    if imported.root_keys:
        disk.replace_file(
            KEYRING_FILE, b"".join(one.line for one in imported.root_keys)
        )
    # The journal needs only its first entry: a server whose snapshot is beyond the journal's end
    # continues after the snapshot.
    journal = Journal.open(
        disk, segment_bytes=config.segment_bytes, clock=clock, metrics=MetricsRegistry()
    )
    journal.set_hard_state(FIRST_TERM, None)
    journal.append(first_entry(formation))

    def stop_when_durable() -> None:
        if journal.durable_position() == journal.position():
            raise _DurableError

    with closing(journal), suppress(_DurableError):
        await journal.run(stop_when_durable)
    disk.replace_file(IDENTITY_FILE, encode_identity(own))


class _DurableError(Exception):
    """Raised to stop `Journal.run`, which otherwise runs for ever, once the journal is on disk."""

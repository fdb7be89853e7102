"""The file `identity`, which records the server and cluster that a data directory belongs to."""

import zlib
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.clock import IdSource
from nodestate.errors import FormationError
from nodestate.ports import DirectoryIdentity, Disk
from nodestate.storage.snapshot_format import NEWER

IDENTITY_FILE: Final = "identity"
_FORMAT: Final = 1
_ADVICE: Final = (
    "put this server's own file back or, if a majority of the servers is sound,"
    " replace this server"
)


class LostIdentityError(FormationError):
    """The identity is missing or damaged; the directory's snapshots can still be imported."""


class _IdentityFile(msgspec.Struct, frozen=True):
    format: int
    identity: DirectoryIdentity
    checksum: int


def read_identity(disk: Disk, server_id: str) -> DirectoryIdentity | None:
    """Return the data directory's identity, or `None` if it has no identity file.

    Raises FormationError if the file is damaged, or is another server's.
    """
    content = disk.read_file(IDENTITY_FILE)
    if content is None:
        return None
    identity = decode_identity(content)
    if identity.server_id != server_id:
        raise FormationError(
            f"the data directory belongs to server {identity.server_id!r},"
            f" not to {server_id!r}: check the settings name and data_dir"
        )
    return identity


def load_identity(
    disk: Disk, server_id: str, ids: IdSource, *, has_log: bool
) -> DirectoryIdentity:
    """Return the data directory's identity; an empty directory gets a new one, durably.

    Raises FormationError as `read_identity` does. Also raises it if there is a log but no
    identity file, or if the file names a cluster but the log is gone.
    """
    identity = read_identity(disk, server_id)
    if identity is None:
        if has_log:
            raise LostIdentityError(
                f"the data directory has a log but no file {IDENTITY_FILE!r}: {_ADVICE}"
            )
        identity = DirectoryIdentity(server_id, ids.new_id())
        disk.replace_file(IDENTITY_FILE, encode_identity(identity))
    if identity.cluster_id and not has_log:
        raise FormationError(
            f"the data directory belongs to cluster {identity.cluster_id}, but its"
            " log is gone: restore it, or empty the directory, and the cluster will"
            " take the server back as a learner"
        )
    disk.set_owner(identity)
    return identity


def check_cluster(
    identity: DirectoryIdentity | None, file_name: str, cluster_id: str
) -> None:
    """Raise FormationError if a file's `cluster_id` differs from the cluster in `identity`."""
    if identity is not None and _differ(identity.cluster_id, cluster_id):
        raise FormationError(
            f"the data directory has files of two clusters: {file_name} is of cluster"
            f" {cluster_id}, and {IDENTITY_FILE!r} of cluster {identity.cluster_id}."
            f" Nothing was changed. Move the foreign file out of the directory; if it has"
            f" taken another's place, {_ADVICE}"
        )


def record_cluster(
    disk: Disk, identity: DirectoryIdentity, cluster_id: str
) -> DirectoryIdentity:
    """Durably record the directory's cluster, and return the identity with that cluster.

    If the log is lost later, the directory is then not mistaken for a new one.
    """
    check_cluster(identity, "the log", cluster_id)
    if identity.cluster_id:
        return identity
    formed = replace(identity, cluster_id=cluster_id)
    disk.replace_file(IDENTITY_FILE, encode_identity(formed))
    disk.set_owner(formed)
    return formed


def is_foreign(content: bytes | None, own: DirectoryIdentity) -> bool:
    """Say whether `content` is a valid identity of another incarnation or cluster."""
    try:
        found = decode_identity(content or b"")
    except FormationError:
        return False
    is_other_cluster = _differ(found.cluster_id, own.cluster_id)
    return is_other_cluster or found.incarnation != own.incarnation


def _differ(cluster_id: str, other_id: str) -> bool:
    # An identity has no cluster id until its cluster has formed.
    return bool(cluster_id and other_id) and cluster_id != other_id


def encode_identity(identity: DirectoryIdentity) -> bytes:
    """Return the content of an identity file: one line of JSON with a checksum."""
    checksum = zlib.crc32(msgspec.json.encode(identity))
    return msgspec.json.encode(_IdentityFile(_FORMAT, identity, checksum)) + b"\n"


def decode_identity(content: bytes) -> DirectoryIdentity:
    """Read the content of an identity file; raises FormationError if it is damaged."""
    try:
        file = msgspec.json.decode(content, type=_IdentityFile)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise LostIdentityError(
            f"file {IDENTITY_FILE!r} is damaged: {error}; {_ADVICE}"
        ) from error
    if file.format != _FORMAT:
        raise FormationError(
            f"file {IDENTITY_FILE!r} has unknown format {file.format}: {NEWER}"
        )
    found = zlib.crc32(msgspec.json.encode(file.identity))
    if found != file.checksum:
        raise LostIdentityError(
            f"file {IDENTITY_FILE!r} is damaged:"
            f" checksum {found:08x}, expected {file.checksum:08x}; {_ADVICE}"
        )
    return file.identity

"""Tests how an import reads snapshots and keystores in the forms that people have, and
which it refuses.
"""

import gzip
import io
import json
import os
import shutil
import tarfile
import tracemalloc
from hashlib import sha256

import pytest

from nodestate.errors import SnapshotError
from nodestate.fsm.disconnects import restore_index
from nodestate.model.versions import LATEST_VERSION
from nodestate.storage.encryption import KEYRING_FILE, Cipher
from nodestate.storage.snapshot_format import SnapshotEncoder, SnapshotMeta
from nodestate.takeover import archive, records
from nodestate.takeover.reading import INDEX_MARGIN, INDEX_MAX, read_snapshot
from tests.fsm import recordings
from tests.fsm.saving import load, pieces_of
from tests.fsm.test_locks import Cluster, acquire
from tests.takeover.snapshots import (
    ALLOCATION,
    NODE,
    RECORDED,
    SNAPSHOT,
    found,
    recorded,
)

ZIPPED = SNAPSHOT.read_bytes()
TAR = gzip.decompress(ZIPPED)
(KEY_FILE,) = RECORDED.glob("*.nks.json")
MEMORY_BYTES_MAX = 100 << 20


def members():
    with tarfile.open(SNAPSHOT) as opened:
        return {one.name: opened.extractfile(one).read() for one in opened}


def tar_of(files, **options):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w", **options) as opened:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mtime = len(data), 0.5
            opened.addfile(member, io.BytesIO(data))
    return content.getvalue()


def tar_with_meta(**fields):
    """Return the archive with another `meta.json`, and checksums that hold."""
    files = members()
    files["meta.json"] = json.dumps(json.loads(files["meta.json"]) | fields).encode()
    sums = (f"{sha256(one).hexdigest()}  {name}\n" for name, one in files.items())
    return tar_of(files | {"SHA256SUMS": "".join(sums).encode()})


def flipped(content, at):
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


def header_of(name, size):
    member = tarfile.TarInfo(name)
    member.size = size
    return member.tobuf(tarfile.GNU_FORMAT)


def written(tmp_path, content):
    (tmp_path / "file").write_bytes(content)
    return tmp_path / "file"


def refusal(path, keystore=None):
    """Return why a file is refused, which must take little memory to find out."""
    tracemalloc.start()
    try:
        with pytest.raises(SnapshotError) as raised:
            read_snapshot(path, keystore)
        assert tracemalloc.get_traced_memory()[1] < MEMORY_BYTES_MAX
    finally:
        tracemalloc.stop()
    return str(raised.value)


@pytest.mark.parametrize("is_packed_again", [False, True])
def test_unzipped_or_repacked_archive_is_read(tmp_path, is_packed_again):
    files = {f"./backup/{name}": one for name, one in reversed(members().items())}
    content = tar_of({"._junk": b"x", **files}) if is_packed_again else TAR

    imported = read_snapshot(written(tmp_path, content), RECORDED)

    assert imported.report == recorded().report


@pytest.mark.slow
def test_a_record_split_across_read_buffers_is_read_whole(monkeypatch):
    whole = recorded().report
    monkeypatch.setattr(archive, "READ_BYTES", 37)

    assert recorded().report == whole


def test_progress_only_rises_and_reaches_its_end():
    told = []

    read_snapshot(SNAPSHOT, progress=lambda done, total: told.append(done / total))

    assert told == sorted(told)
    assert told[0] < told[-1] == 1


def test_a_snapshot_file_that_changes_during_the_import_is_refused():
    file = io.BytesIO(TAR)
    opened = archive.Archive(file, lambda *_: None)
    file.getbuffer()[TAR.index(b"raw_exec")] ^= 1

    with pytest.raises(SnapshotError, match="changed while it was read"):
        list(opened.records())


ZEROS = gzip.compress(bytes(1 << 20)) * 500
BAD_FILES = {
    "empty": (b"", "neither a snapshot"),
    "text": (b"job {}\n" * 500, "neither a snapshot"),
    "zipped text": (gzip.compress(b"job {}\n" * 500), "neither a snapshot"),
    "another tar": (tar_of({"a": b"b"}), "has no state.bin"),
    "cut": (ZIPPED[:9000], "cut off"),
    "cut in its last bytes": (ZIPPED[:-3], "cut off"),
    "cut tar": (TAR[:50_000], "cut off"),
    "cut in a header": (TAR[:1030], "cut off"),
    "other format": (tar_with_meta(Version=2), "it has format 2"),
    "other size": (tar_with_meta(Size=7), "but meta.json says 7"),
    "bad meta": (tar_with_meta(Index="x"), "meta.json cannot be read"),
    "flipped": (flipped(ZIPPED, 9000), "damaged"),
    "flipped tar": (flipped(TAR, 50_000), "state.bin does not have the checksum"),
    "flipped meta": (flipped(TAR, 540), "meta.json does not have the checksum"),
    "flipped header": (flipped(TAR, 1030), "a header is wrong"),
    "empty sums": (tar_of(members() | {"SHA256SUMS": b""}), "not have the checksum"),
    "twice": (TAR[:1024] + TAR, "has meta.json twice"),
    "endless state": (gzip.compress(header_of("state.bin", 1 << 50)) + ZEROS, "unpacks"),
    "endless meta": (gzip.compress(header_of("meta.json", 1 << 50)) + ZEROS, "large"),
    "endless padding": (ZIPPED + ZEROS, "goes on behind"),
}  # fmt: skip


@pytest.mark.sweep
@pytest.mark.parametrize("name", BAD_FILES)
def test_bad_file_is_refused(tmp_path, name):
    content, text = BAD_FILES[name]

    assert text in refusal(written(tmp_path, content))


BAD_RECORDS = {
    "huge text": (b"\0\xdb\xff\xff\xff\xff", "claims more bytes than there are"),
    "huge list": (b"\0\xdd\x7f\xff\xff\xff", "claims more bytes than there are"),
    "type alone": (b"\0", "claims more bytes than there are"),
    "deep": (b"\0" + b"\x91" * 100_000 + b"\0", "nested too deeply"),
    "no msgpack": (b"\0\xc1", "is not msgpack"),
    "no map": (b"\4\1", "is not a record as Nomad writes it"),
    "extension": (b"\0\x81\xa1a\xd4\1\1", "is not a record as Nomad writes it"),
}  # fmt: skip


@pytest.mark.sweep
@pytest.mark.parametrize("name", BAD_RECORDS)
def test_bad_record_is_refused(edited, name):
    content, text = BAD_RECORDS[name]
    edited.records = []

    assert text in refusal(edited.write(content))


@pytest.mark.slow
def test_an_oversized_record_is_refused_before_it_is_fully_read(edited, monkeypatch):
    monkeypatch.setattr(archive, "RECORD_BYTES_MAX", 1 << 20)

    path = edited.write(b"\0\xdb\xff\xff\xff\xff", bytes(3 << 20))

    assert "has over 1048576 bytes" in refusal(path)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [NODE, ALLOCATION])
def test_record_of_too_many_values_is_refused(edited, monkeypatch, kind):
    monkeypatch.setattr(records, "VALUES_MAX", 10_000)
    edited.first(kind)["Resources"] = [[{}] * 9000] * 2

    assert "has over 10000 values" in refusal(edited.write())


def test_long_record_of_few_values_is_read(edited, monkeypatch):
    monkeypatch.setattr(records, "VALUES_MAX", 10_000)
    edited.first(NODE)["Meta"] = {"long": "x" * 20_000}

    assert edited.imported().state.nodes


def test_a_missing_path_a_directory_or_a_pipe_is_refused_as_a_snapshot(tmp_path):
    os.mkfifo(tmp_path / "pipe")

    assert refusal(tmp_path / "none") == "No such file or directory"
    assert refusal(tmp_path) == refusal(tmp_path / "pipe") == "it is not a regular file"


@pytest.mark.sweep
@pytest.mark.parametrize("given", [".", "server", "server/keystore", "file"])
def test_the_keystore_path_may_be_the_data_directory_a_subfolder_or_a_key_file(
    tmp_path, given
):
    (folder := tmp_path / "server/keystore").mkdir(parents=True)
    shutil.copy(KEY_FILE, folder)
    shutil.copy(KEY_FILE, tmp_path / "file")

    assert read_snapshot(SNAPSHOT, tmp_path / given).state.variables


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keystore_is_read_however_an_editor_saved_it(tmp_path, encoding):
    keystore = written(tmp_path, KEY_FILE.read_text().encode(encoding))

    assert read_snapshot(SNAPSHOT, keystore).state.variables


def test_keystore_of_later_nomad_is_read(tmp_path):
    stored = json.loads(KEY_FILE.read_text())
    stored["WrappedDEK"] = {"ciphertext": stored.pop("DEK")}

    keystore = written(tmp_path, json.dumps(stored).encode())

    assert read_snapshot(SNAPSHOT, keystore).state.variables


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"KEK": "aHVudGVyMg=="}, "its KEK does not open its key"),
        ({"KEK": ["aHVudGVyMg=="]}, "is no file of Nomad's keystore"),
        ({"KEK": ""}, "only an outside KMS"),
    ],
)
def test_bad_keystore_is_refused_but_not_quoted(tmp_path, change, text):
    stored = json.loads(KEY_FILE.read_text()) | change

    said = refusal(SNAPSHOT, written(tmp_path, json.dumps(stored).encode()))

    assert text in said
    assert "aHVudGVy" not in said


def test_keystore_without_keys_is_refused(tmp_path):
    assert "has no *.nks.json" in refusal(SNAPSHOT, tmp_path)
    assert "No such file" in refusal(SNAPSHOT, tmp_path / "none")


# Our own snapshots


def own_file(pieces, index):
    encoder = SnapshotEncoder()
    opening = encoder.opening(SnapshotMeta(index=index, term=3))
    return opening + encoder.frame(pieces) + encoder.footer()


def test_an_imported_lock_keeps_its_lease_but_loses_its_holders_id(tmp_path):
    old = Cluster()
    old.takes(acquire())
    file = written(tmp_path, own_file(pieces_of(old.state), old.index))

    imported = read_snapshot(file, opens_variables=False)

    (lease,) = imported.state.leases.values()
    assert (lease.lock, lease.id_sha256) == (old.lock, b"")


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["ed888dc-v3", "1855ed5-v3", "1855ed5-v4"])
def test_a_snapshot_of_an_earlier_release_is_imported_with_its_indexes(tmp_path, name):
    logs = recordings.read(name).values()
    pieces = max((one.pieces for one in logs), key=len)
    saved = load(pieces)

    imported = read_snapshot(written(tmp_path, own_file(pieces, 9000)), now_ns=10**18)

    state = load(pieces_of(imported.state))
    assert saved.version < state.version == LATEST_VERSION
    assert (state.nodes, state.jobs) == (saved.nodes, saved.jobs) != ({}, {})
    assert restore_index(state) == imported.index == 9000 + INDEX_MARGIN
    assert state.agent_index_offset >= 10**15
    assert "default" in state.namespaces


def test_importing_a_nodestate_snapshot_without_its_keyring_reports_lost_variables(
    tmp_path,
):
    first = recorded()
    path = written(tmp_path, own_file(pieces_of(first.state), first.index))
    (tmp_path / KEYRING_FILE).write_bytes(first.root_keys[0].line)
    (tmp_path / "other").write_bytes(Cipher(bytes(32)).line)

    for keystore in (None, tmp_path / "other"):
        without = read_snapshot(path, keystore)
        assert list(found(without.report.losses)) == ["variables"]
        assert without.state.variables == first.state.variables
    for keystore in (tmp_path, tmp_path / KEYRING_FILE):
        again = read_snapshot(path, keystore)
        assert again.report.is_safe
        assert again.root_keys[0].line == first.root_keys[0].line
    assert "has no key" in refusal(path, KEY_FILE)


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, INDEX_MAX])
def test_snapshot_with_an_impossible_index_is_refused(tmp_path, index):
    content = own_file(pieces_of(recorded().state), index)

    assert refusal(written(tmp_path, content)) == f"it has the index {index}"


def test_progress_reaches_its_end_for_a_nodestate_snapshot(tmp_path):
    content, told = own_file(pieces_of(recorded().state), 9000), []

    read_snapshot(written(tmp_path, content), progress=lambda *both: told.append(both))

    assert told[-1] == (len(content), len(content))


def test_a_truncated_or_corrupt_nodestate_snapshot_is_refused(tmp_path):
    content = own_file(pieces_of(recorded().state), 9000)

    assert "ends too early" in refusal(written(tmp_path, content[:-50]))
    assert "checksum" in refusal(written(tmp_path, flipped(content, 500)))

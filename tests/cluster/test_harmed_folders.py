"""Tests each kind of damage to each kind of file in a data directory, with its
server running or not.

The next start has every acknowledged write, or says what is wrong and what to do. After an orderly
stop, following that advice recovers every write. A foreign folder stays the same, byte for byte.
"""

import random
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cluster.folders import (
    contents,
    follow_import_advice,
    node_names,
    refusal_in,
    refusal_of,
    register,
    serving,
    try_to_register,
)
from tests.real_server import ServerEndedError

pytestmark = pytest.mark.slow

CLOSED_SEGMENT = "journal-00000001.log"
OPEN_SEGMENT = "journal-00000002.log"
SNAPSHOT = "snapshot-*"
FOLDER = "folder"
FILES = (
    *("identity", CLOSED_SEGMENT, OPEN_SEGMENT, "durable", SNAPSHOT, "keyring"),
    *("history.sqlite", "history.sqlite-wal", "events", "applied", "servers", "lock"),
)
ACTS = ("deleted", "emptied", "older", "foreign")

UNNOTICED = {
    (FOLDER, "deleted", "stopped"): "nothing",
    (FOLDER, "emptied", "stopped"): "nothing",
    (FOLDER, "foreign", "stopped"): "foreign",
    (FOLDER, "older", "stopped"): "older",
}
"""The cells that leave a sound folder, so that no start can notice them, and what is served."""
REMEDY = re.compile("replace this server|operator import|add the backup of the file")
VARIABLE = "/v1/var/secret"


class Sample(NamedTuple):
    """A stopped server's folder, and copies that were made earlier, each with its nodes."""

    folder: Path
    names: set
    copies: list
    last_copy_names: set


def make_sample(place, word, *, node_count):
    """Write nodes before and after a snapshot, and a variable, into two segments."""
    data = place / "data"
    noise = random.Random(word)
    names = set()

    def add_node():
        name = f"{word}{len(names)}"
        register(server, name, noise=noise.randbytes(100 * len(word)).hex())
        names.add(name)

    with serving(place) as server:
        add_node()
        assert server.get("/v1/operator/snapshot").status == 200
        copies = [shutil.copytree(data, place / "first")]
        assert server.put(VARIABLE, {"Items": {"of": word}}).status == 200
        assert server.get("/v1/operator/snapshot").status == 200
        while not read(data, OPEN_SEGMENT).strip(b"\0"):
            add_node()
        copies.append(shutil.copytree(data, place / "second"))
        last_copy_names = set(names)
        for _ in range(node_count):
            add_node()
        server.kill()  # which leaves the history's write-ahead log
    return Sample(data, names, copies, last_copy_names)


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    return make_sample(tmp_path_factory.mktemp("own"), "own", node_count=2)


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    """A longer log, so that no refusal comes from `durable` alone."""
    return make_sample(tmp_path_factory.mktemp("other"), "it", node_count=9)


@pytest.fixture
def data(tmp_path, own):
    return shutil.copytree(own.folder, tmp_path / "data")


def read(folder, pattern):
    found = sorted(folder.glob(pattern))
    return found[-1].read_bytes() if found else b""


def empty(folder):
    for path in folder.iterdir():
        path.unlink()


def harm_folder(data, act, own, other):
    match act:
        case "deleted":
            # Renamed first: a server that writes its keyring again would make `rmtree` fail.
            shutil.rmtree(data.rename(data.with_name("gone")), ignore_errors=True)
        case "emptied":
            empty(data)
        case "older":
            shutil.copytree(own.copies[-1], data, dirs_exist_ok=True)
        case "foreign":
            data.rename(data.with_name("mine"))
            shutil.copytree(other.folder, data)


def harm(data, what, act, own, other):
    if what == FOLDER:
        harm_folder(data, act, own, other)
        return
    path = max(data.glob(what))
    match act:
        case "deleted":
            path.unlink()
        case "emptied":
            path.write_bytes(b"")
        case "older":
            first, second = own.copies
            path.write_bytes(read(first, what) or read(second, what))
        case "foreign":
            theirs = max(other.folder.glob(what))
            path.unlink()
            shutil.copy(theirs, data)


def complaint_of_start(place, names, word="own"):
    """Return what the server says is wrong, or "" if it has all writes."""
    try:
        with serving(place) as server:
            assert node_names(server) - {"after"} <= names <= node_names(server)
            variable = server.get(VARIABLE)
    except ServerEndedError as ended:
        return refusal_in(ended)
    assert "Traceback" not in server.log()
    if variable.status != 200:
        return variable.text
    assert variable.json["Items"] == {"of": word}
    return ""


def run_import(place, folder, *flags):
    command = [sys.executable, "-m", "nodestate", "operator", "import", *flags]
    command += ["-config", place / "server.toml", "-keyring", folder / "keyring"]
    done = subprocess.run(
        [*command, max(folder.glob(SNAPSHOT))], check=False, capture_output=True
    )
    assert done.returncode == 0, done.stderr


def test_the_table_has_each_kind_of_file(own):
    listed = {path for what in FILES for path in own.folder.glob(what)}
    assert listed == set(own.folder.iterdir())


@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize("what", [*FILES, FOLDER])
def test_a_start_on_a_harmed_folder_has_the_expected_nodes_or_names_a_remedy(
    data, own, other, what, act
):
    harm(data, what, act, own, other)

    if served := UNNOTICED.get((what, act, "stopped")):
        names = {"nothing": set(), "foreign": other.names, "older": own.last_copy_names}
        with serving(data.parent) as server:
            assert node_names(server) == names[served]
    elif complaint := complaint_of_start(data.parent, own.names):
        assert REMEDY.search(complaint), complaint


@pytest.mark.release
@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize("what", [*FILES, FOLDER])
def test_a_folder_harmed_while_serving_still_starts_or_names_a_remedy(
    data, own, other, what, act
):
    place = data.parent
    with serving(place) as server:
        register(server, "before")
        harm(data, what, act, own, other)
        names = own.names | {"before"} | try_to_register(server, "after")
        is_orderly = server.stop() == 0
    assert "Traceback" not in server.log()

    if (what, act) == (FOLDER, "foreign"):
        assert contents(data) == contents(other.folder)
        assert "the state is saved" in server.log()
        shutil.rmtree(data)
        (place / "mine").rename(data)
    if (data / "wiped").exists():
        run_import(place, data)
    complaint = complaint_of_start(place, names)

    if not complaint:
        return
    assert REMEDY.search(complaint), complaint
    # A foreign identity makes the folder foreign, so the stop has saved nothing there.
    if is_orderly and (what, act) != ("identity", "foreign"):
        assert "delete the files" not in complaint
        follow_import_advice(place, complaint)
        assert complaint_of_start(place, names) == ""


# Further ways to exchange a folder, and advice that the table does not follow


@pytest.mark.parametrize("way", ["removed", "refilled", "relinked"])
def test_a_running_server_does_not_write_to_another_clusters_folder_swapped_in(
    data, own, other, way
):
    place = data.parent
    theirs = shutil.copytree(other.folder, place / "theirs")
    data.symlink_to(data.rename(place / "mine"))
    with serving(place) as server:
        register(server, "before")
        if way == "refilled":
            (theirs / "identity").rename(data / "identity")
            for path in data.glob(SNAPSHOT):
                path.unlink()
            for path in theirs.iterdir():
                path.rename(data / path.name)
        else:
            data.unlink()
            data.symlink_to(theirs)
        if way == "removed":
            harm_folder(place / "mine", "deleted", own, other)
        register(server, "after")
        # These write the keyring, the events, the history and a snapshot, if they can.
        server.put(VARIABLE, {"Items": {"of": "own"}})
        server.get("/v1/operator/snapshot")
        assert server.stop() == 0

    assert contents(data) == contents(other.folder)
    verdict = "the state is saved" if way == "relinked" else "the state is not saved"
    assert verdict in server.log()
    assert ("directory was removed" in server.log()) == (way == "removed")


@pytest.mark.parametrize("what", ["identity", SNAPSHOT, "journal-*"])
def test_a_start_on_the_files_of_two_clusters_is_refused_and_changes_no_file(
    data, other, what
):
    for path in data.glob(what):
        path.unlink()
    for path in other.folder.glob(what):
        shutil.copy(path, data)
    before = contents(data)

    assert "files of two clusters" in refusal_of(data.parent)
    assert contents(data) == before


def test_an_outdated_journal_without_its_identity_file_is_refused_with_import_advice(
    data, own, other
):
    with serving(data.parent) as server:
        register(server, "before")
        for name in (OPEN_SEGMENT, "durable"):
            harm(data, name, "older", own, other)
        (data / "identity").unlink()

    assert not (data / "identity").exists()
    refusal = refusal_of(data.parent)
    assert "delete the files" not in refusal
    follow_import_advice(data.parent, refusal)
    assert complaint_of_start(data.parent, own.names | {"before"}) == ""


def test_the_state_is_saved_and_importable_after_the_data_links_target_is_removed(
    data, own, other
):
    place = data.parent
    data.symlink_to(data.rename(place / "target"))
    with serving(place) as server:
        register(server, "before")
        harm_folder(place / "target", "deleted", own, other)
    saved = contents(data)

    run_import(place, data, "-check")
    assert contents(data) == saved
    run_import(place, data)
    assert complaint_of_start(place, own.names | {"before"}) == ""


def test_the_refusals_advice_repairs_a_backup_that_was_copied_during_writes(data, own):
    # `tar` has read the journal first, and the other files some writes later.
    shutil.copy(own.copies[-1] / OPEN_SEGMENT, data)

    refusal = refusal_of(data.parent)
    for name in re.search(r"delete the files '(\w+)' and '(\w+)'", refusal).groups():
        (data / name).unlink()

    assert complaint_of_start(data.parent, own.last_copy_names) == ""

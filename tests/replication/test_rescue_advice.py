"""Tests the recovery command that a server advises when it refuses to start."""

import shlex
import sys
from pathlib import Path

import pytest

from nodestate.replication.rescue_advice import import_advice, rescue_advice
from nodestate.storage.journal_recovery import ShortJournalError

OLDER = f"snapshot-{9:020}-2.snap"
NEWER = f"snapshot-{10:020}-2.snap"


def advice_for(folder, *files, settings=None):
    for name in files:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()
    return import_advice([folder / "a", folder / "b c", folder / "gone"], settings)


def command_in(advice):
    return shlex.split(advice.split("`")[1].strip("()"))


@pytest.mark.parametrize(
    ("earlier", "suffix"), [([], ".old"), (["a.old/lock"], ".old.old")]
)
def test_the_newest_snapshot_is_imported_with_its_keyring(tmp_path, earlier, suffix):
    files = [f"a/{OLDER}", f"b c/{NEWER}", "b c/keyring", *earlier]

    advice = advice_for(tmp_path, *files, settings=Path("a.toml"))

    aside = f"{tmp_path}/b c{suffix}"
    assert f"add {suffix} to the name" in advice
    assert command_in(advice) == [
        *("cd", str(Path.cwd()), "&&", sys.executable, "-m", "nodestate"),
        *("operator", "import", "-config", "a.toml"),
        *("-keyring", f"{aside}/keyring", f"{aside}/{NEWER}"),
    ]


def test_the_advice_names_no_file_that_the_server_lacks(tmp_path):
    assert "has no snapshot" in advice_for(tmp_path, "a/lock")

    words = command_in(advice_for(tmp_path, f"a/{OLDER}"))

    assert words[-3:] == ["-config", "SETTINGS", f"{tmp_path}/a.old/{OLDER}"]


@pytest.mark.parametrize(
    ("files", "last_index", "is_advised"),
    [([], 0, False), ([], 1, True), ([NEWER], 10, False), ([NEWER], 11, True)],
)
def test_deleting_the_durable_file_is_advised_only_if_the_journal_is_the_newest_data(
    tmp_path, files, last_index, is_advised
):
    for name in files:
        (tmp_path / name).touch()

    advice = rescue_advice(ShortJournalError("", last_index), [tmp_path], None)

    assert ("delete the files" in advice) == is_advised

"""Tests what `operator import` prints, and when it refuses to import."""

import json

import pytest

from nodestate.cli.cluster.importing import ROWS_MAX
from tests.cli.conftest import cells, run_command
from tests.takeover.snapshots import (
    ALLOCATION,
    BUSY,
    MANAGEMENT_SECRET,
    PASSWORD,
    RECORDED,
    SNAPSHOT,
    Edited,
)

KEYSTORE = f"-keystore={RECORDED}"


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def run(tmp_path, data):
    (config := tmp_path / "server.toml").write_text(
        f'data_dir = "{data}"\nacl_enabled = true\nrpc = "127.0.0.1:0"\n'
        "segment_bytes = 65536\n"
    )
    return lambda *words: run_command(
        ["operator", "import", f"-config={config}", *map(str, words)]
    )


def test_import_prints_the_same_report_as_check_and_refuses_a_second_run(run, data):
    checked = run("-check", KEYSTORE, SNAPSHOT)
    assert (checked.code, data.exists()) == (0, False)
    assert "allocations|11" in cells(checked.out)

    ran, again = run(KEYSTORE, SNAPSHOT), run("-force", KEYSTORE, SNAPSHOT)

    assert ran.code == 0
    assert ran.out.startswith(checked.out.rpartition("\n\n")[0])
    assert f"Wrote {data}" in ran.out
    assert again.code == 1
    assert "is not empty" in again.err


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((KEYSTORE, "-keyring=keys"), "mutually exclusive"),
        (("-keyring=",), "-keyring is empty"),
        ((f"-keyring={__file__}",), "is no file of Nomad's keystore"),
    ],
)
def test_an_invalid_keyring_flag_is_refused(run, data, words, said):
    ran = run("-force", *words, SNAPSHOT)

    assert (ran.code, said in ran.err, data.exists()) == (1, True, False)


@pytest.mark.sweep
@pytest.mark.parametrize("words", [(), ("-check",), ("-json",)])
def test_an_import_that_puts_live_allocations_at_risk_needs_force(run, data, words):
    ran = run(*words, SNAPSHOT)

    assert (ran.code, data.exists()) == (1, False)
    assert "usesvar.g[0]" in ran.out
    assert "1 live allocation is at risk" in ran.err
    assert "-force" in ran.hint


@pytest.mark.slow
def test_force_imports_a_snapshot_despite_losses(run, data):
    ran = run("-force", "-json", f"-keystore={BUSY}", BUSY / "cluster.snap")

    assert (ran.code, data.exists()) == (0, True)
    assert "ACL auth methods" in [one["What"] for one in json.loads(ran.out)["Losses"]]
    assert "throwaway" not in ran.out + ran.err


@pytest.mark.slow
def test_the_import_report_truncates_risks_and_json_lists_them_all(run, tmp_path):
    edited = Edited(tmp_path)
    first = edited.first(ALLOCATION, JobID="usesvar")
    edited.records += [
        (ALLOCATION, first | {"ID": str(n)}) for n in range(ROWS_MAX + 4)
    ]
    path = edited.write()

    shown, whole = run(path), run("-json", path)

    assert shown.out.count("usesvar.g[0]") == ROWS_MAX
    assert "and 5 more: -json lists them all" in shown.out
    assert len(json.loads(whole.out)["Risks"]) == ROWS_MAX + 5
    assert not any(one in whole.out for one in (MANAGEMENT_SECRET, PASSWORD, "eyJ"))


def test_bad_file_leaves_no_directory(run, data, tmp_path):
    (path := tmp_path / "cut.snap").write_bytes(SNAPSHOT.read_bytes()[:5000])

    ran = run("-force", path)

    assert (ran.code, data.exists()) == (1, False)
    assert ran.err == f"Error reading {path}: it ends too early: the file was cut off\n"


def test_import_needs_the_config_flag_except_with_check():
    words = ["operator", "import", KEYSTORE, str(SNAPSHOT)]

    assert "-config is required" in run_command(words).err
    assert run_command([*words, "-check"]).code == 0

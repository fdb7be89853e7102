"""Tests `scripts/environment`, with stand-ins for Python and uv."""

import fcntl
import os
import shutil
import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

# Each stand-in notes its step. At the step $INTERRUPTED it acts as pip does at Ctrl-C.
STEP = """#!/bin/bash
step() {
  echo "$1" >> used
  [ "$1" != "$INTERRUPTED" ] || { trap '' INT; kill -INT 0; exit 1; }
}
install() {
  local package=.venv/lib/python/site-packages/${EXTRA:-base}
  [ ! -d $package.dist-info ] || return 0
  mkdir -p $package.dist-info
  echo package.py,, > $package.dist-info/RECORD
  step "$1"
  [ -z "$OFFLINE" ] && [ "$1:$UV" != uv:failing ] || { rm -r $package.dist-info; exit 1; }
  touch $package.py .venv/bin/nodestate
  echo package.dist-info/INSTALLER,, >> $package.dist-info/RECORD
}
"""
PYTHON = f"""{STEP}
case "$*" in
  *flock*) exec "{sys.executable}" "$@" ;;
  "-m venv"*)
    mkdir -p .venv/bin && cp "$0" .venv/bin/python
    step venv
    echo "#!$(pwd -P)/.venv/bin/python" > .venv/bin/pip ;;
  *"config list") [ "${{PIP_QUIET:-1}}" != 0 ] || echo "$SETTING" ;;
  *--target*)
    step fetch
    [ "$UV" != missing ] && mkdir -p .venv/uv/bin && cp uv .venv/uv/bin ;;
  *install*) [ "${{PIP_USER:-0}}" = 0 ] && install pip ;;
esac
"""
UV = f"{STEP}\necho noise of uv >&2\ninstall uv\n"
OLD_PYTHON = """#!/bin/bash
[[ "$*" != *"config list" ]] || { echo "$SETTING"; exit; }
[[ "$*" = *"--target .data/uv"* && "${PIP_REQUIRE_VIRTUALENV:-0}" = 0 && -z "$NO_INDEX" ]] &&
  mkdir -p .data/uv/bin && cp fetching-uv .data/uv/bin/uv
"""
# The download succeeds under the condition $NEEDS. `find` refuses what the real uv refuses.
FETCHING_UV = f"""{STEP}
case "$2" in
  install) step python && [ -z "$OFFLINE" ] && eval "$NEEDS" ;;
  find) [ -z "$UV_PYTHON_PREFERENCE$UV_NO_MANAGED_PYTHON" ] && echo "$FETCHED" ;;
esac
"""


@pytest.fixture
def checkout(pytestconfig, tmp_path):
    folder = tmp_path / "my checkout"
    shutil.copytree(pytestconfig.rootpath / "scripts", folder / "scripts")
    for name in ("pyproject.toml", "constraints.txt", "used"):
        (folder / name).touch()
    for path, text in {tmp_path / "python": PYTHON, folder / "uv": UV}.items():
        path.write_text(text)
        path.chmod(0o755)
    return folder


def begin(checkout, program="true", **variables):
    script = f'extra=${{EXTRA:-}} source "$0"; {program}'
    return subprocess.Popen(
        ["bash", "-c", script, checkout / "scripts/environment"],
        env={**os.environ, "PYTHON": str(checkout.with_name("python")), **variables},
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def ended(process):
    _, said = process.communicate(timeout=DEADLINE_S)
    assert "noise" not in said
    assert "python3-venv" not in said
    return process.returncode


def steps(checkout):
    return (checkout / "used").read_text().split()


@pytest.mark.parametrize(
    ("setting", "uv", "used"),
    [
        ("global.timeout='60'", "working", ["fetch", "uv"]),
        ("", "failing", ["fetch", "uv", "pip"]),
        ("", "missing", ["fetch", "pip"]),
        ("global.index-url='https://mirror.example/'", "working", ["pip"]),
        (":env:.no-index='1'", "working", ["pip"]),
        ("global.proxy='http://proxy.example'", "working", ["pip"]),
    ],
)
def test_pip_installs_if_uv_cannot_or_would_miss_a_setting(checkout, setting, uv, used):
    assert ended(begin(checkout, SETTING=setting, UV=uv)) == 0
    assert steps(checkout) == ["venv", *used]


@pytest.fixture
def only_old_python(checkout, tmp_path):
    """Return the variables of a machine on which every Python is too old."""
    programs = tmp_path / "bin"
    programs.mkdir()
    texts = {
        programs / name: OLD_PYTHON for name in ("python3.15", "python3", "python")
    }
    for path, text in {**texts, checkout / "fetching-uv": FETCHING_UV}.items():
        path.write_text(text)
        path.chmod(0o755)
    return {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PYTHON": "",
        "FETCHED": str(tmp_path / "python"),
        "REQUESTS_CA_BUNDLE": "",
        "CURL_CA_BUNDLE": "",
    }


def test_a_machine_with_an_old_python_fetches_a_new_one_once(checkout, only_old_python):
    for _ in range(2):
        assert ended(begin(checkout, **only_old_python)) == 0

    assert steps(checkout) == ["python", "venv", "fetch", "uv"]


def test_a_python_without_zstd_is_passed_over(checkout, only_old_python, tmp_path):
    python = tmp_path / "python-without-zstd"
    program = "import sys; sys.modules['_zstd'] = None; exec(sys.argv[1])"
    only_c = f'[ "$1" != -c ] || exec "{sys.executable}" -c "{program}" "$2"'
    python.write_text(OLD_PYTHON.replace("\n", f"\n{only_c}\n", 1))
    python.chmod(0o755)

    assert ended(begin(checkout, **only_old_python | {"PYTHON": str(python)})) == 0
    assert steps(checkout)[0] == "python"


@pytest.mark.parametrize(
    "machine",
    [
        {"NEEDS": '[[ "$*" = *"--tls-ca-store system"* ]]'},
        {"NEEDS": '[[ "$*" != *--no-config* ]]'},  # a proxy in uv.toml
        {"NEEDS": '[[ "$*" = *--no-config* ]]'},  # `required-version` in uv.toml
        {"NEEDS": '[ "$HTTPS_PROXY" = p:1 ]', "SETTING": "global.proxy='p:1'"},
        {"NEEDS": '[ "$SSL_CERT_FILE" = "a b" ]', "SETTING": ":env:.cert='a b'"},
        {"NEEDS": '[ "$SSL_CERT_FILE" = ca ]', "REQUESTS_CA_BUNDLE": "ca"},
        {"PIP_REQUIRE_VIRTUALENV": "true"},
        {"UV_PYTHON_PREFERENCE": "system"},
        {"UV_NO_MANAGED_PYTHON": "1"},
    ],
)
def test_python_is_fetched_under_the_users_settings(checkout, only_old_python, machine):
    assert ended(begin(checkout, **only_old_python | machine)) == 0


@pytest.mark.parametrize("lack", ["OFFLINE", "NO_INDEX"])
def test_a_failed_fetch_ends_with_two_other_ways_to_get_python(
    checkout, only_old_python, lack
):
    start = begin(checkout, **{lack: "1"}, **only_old_python)

    _, said = start.communicate(timeout=DEADLINE_S)

    assert start.returncode == 1
    assert "venv" not in steps(checkout)
    for words in ("needs Python 3.15 or later", "pyenv install", "conda create"):
        assert words in said.splitlines()[-1]


def test_ctrl_c_during_the_download_starts_no_second_try(checkout, only_old_python):
    assert ended(begin(checkout, INTERRUPTED="python", **only_old_python)) == 130
    assert steps(checkout) == ["python"]


@pytest.mark.parametrize("step", ["venv", "fetch", "uv"])
def test_ctrl_c_ends_the_set_up_and_the_next_start_completes_it(checkout, step):
    assert ended(begin(checkout, INTERRUPTED=step)) == 130
    assert steps(checkout)[-1] == step

    assert ended(begin(checkout)) == 0
    assert any(checkout.glob(".venv/**/base.py"))


@pytest.mark.parametrize("mishap", [{"OFFLINE": "1"}, {"INTERRUPTED": "uv"}])
def test_failed_extras_leave_an_environment_that_starts_offline(checkout, mishap):
    assert ended(begin(checkout)) == 0
    assert ended(begin(checkout, EXTRA="dev", **mishap)) != 0
    assert ended(begin(checkout, EXTRA="dev", OFFLINE="1")) != 0

    assert ended(begin(checkout, OFFLINE="1")) == 0
    assert ended(begin(checkout, EXTRA="dev")) == 0
    assert any(checkout.glob(".venv/**/dev.py"))
    assert steps(checkout).count("venv") == 1


def test_only_one_of_two_concurrent_starts_installs(checkout):
    lock = os.open(checkout, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    starts = [begin(checkout), begin(checkout)]
    said = [one.stderr.readline() for one in starts]
    os.close(lock)

    assert [ended(one) for one in starts] == [0, 0]
    assert all("waiting" in line for line in said)
    assert steps(checkout) == ["venv", "fetch", "uv"]


def test_the_started_program_does_not_inherit_the_install_lock(checkout):
    program = "EXTRA=dev extra=dev bash scripts/environment"
    assert ended(begin(checkout, program)) == 0


def test_a_link_to_the_checkout_uses_the_same_environment(checkout):
    link = checkout.with_name("link")
    link.symlink_to(checkout)

    for folder in (link, checkout, link):
        assert ended(begin(folder)) == 0

    assert steps(checkout) == ["venv", "fetch", "uv"]


def test_a_cdpath_leads_to_no_other_projects_scripts(checkout, tmp_path):
    (tmp_path / "other" / "scripts").mkdir(parents=True)
    variables = {"PYTHON": str(tmp_path / "python"), "CDPATH": str(tmp_path / "other")}

    subprocess.run(
        ["bash", "-c", "source scripts/environment"],
        cwd=checkout,
        env=os.environ | variables,
        check=True,
    )

    assert steps(checkout) == ["venv", "fetch", "uv"]


def test_pip_installs_into_the_environment_even_with_pip_user(checkout):
    assert ended(begin(checkout, PIP_USER="yes", UV="missing")) == 0


def test_an_environment_is_made_in_a_venv_folder_that_cannot_be_removed(
    checkout, tmp_path
):
    """`rm` empties a volume, and then fails to remove the folder itself."""
    (checkout / ".venv").mkdir()
    rm = tmp_path / "bin" / "rm"
    rm.parent.mkdir()
    rm.write_text(
        f'#!/bin/sh\n[ "$*" != "-rf .venv" ] && exec {shutil.which("rm")} "$@"'
    )
    rm.chmod(0o755)

    assert ended(begin(checkout, PATH=f"{rm.parent}:{os.environ['PATH']}")) == 0
    assert steps(checkout) == ["venv", "fetch", "uv"]

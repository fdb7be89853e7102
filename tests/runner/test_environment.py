"""Which installer `scripts/environment` uses, with stand-ins for Python and uv."""

import os
import shutil
import subprocess

import pytest

from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

PYTHON = """#!/bin/sh
case "$*" in
  *"config list") echo "$SETTING" ;;
  *--target*) [ "$UV" != missing ] && mkdir -p .venv/uv/bin && cp uv .venv/uv/bin ;;
  *install*) echo pip >> used ;;
esac
"""
UV = """#!/bin/sh
echo uv >> used
[ "$UV" = working ]
"""


@pytest.mark.parametrize(
    ("setting", "uv", "used"),
    [
        ("global.timeout='60'", "working", ["uv"]),
        ("", "failing", ["uv", "pip"]),
        ("", "missing", ["pip"]),
        ("global.index-url='https://mirror.example/'", "working", ["pip"]),
        (":env:.no-index='1'", "working", ["pip"]),
        ("global.proxy='http://proxy.example'", "working", ["pip"]),
    ],
)
def test_pip_installs_if_uv_cannot_or_would_miss_a_setting(
    pytestconfig, tmp_path, setting, uv, used
):
    shutil.copytree(pytestconfig.rootpath / "scripts", tmp_path / "scripts")
    (tmp_path / ".venv/bin").mkdir(parents=True)
    for name, text in {
        ".venv/bin/python": PYTHON,
        ".venv/bin/pip": f"#!{tmp_path}/.venv/bin/python",
        "uv": UV,
        "pyproject.toml": "",
        "constraints.txt": "",
    }.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    subprocess.run(
        ["bash", tmp_path / "scripts/environment"],
        env={**os.environ, "SETTING": setting, "UV": uv},
        check=True,
        timeout=DEADLINE_S,
    )

    assert (tmp_path / "used").read_text().split() == used

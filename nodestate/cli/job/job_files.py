"""Reads job files in HCL, with their variables and the HCL functions that access local files.

Importing this module loads the HCL parser, so `jobs` imports it only for a file in HCL.
"""

import base64
import fnmatch
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from nodestate.cli.session import STANDARD_INPUT, Session
from nodestate.errors import system_reason
from nodestate.formats.texts import FILE_BYTES_MAX, read_text
from nodestate.jobspec.job_file import read_job_file
from nodestate.languages.hcl.functions import Function
from nodestate.languages.hcl.syntax import Source
from nodestate.languages.hcl.values import (
    Budget,
    UnsuitableError,
    Value,
    as_string,
    set_of,
)
from nodestate.languages.hcl.variables import Inputs, joined_inputs
from nodestate.wire.work import SubmissionSent

VARIABLE_PREFIX: Final = "NOMAD_VAR_"
_ALTERNATIVES: Final = re.compile(r"\{([^{}]*)\}")


def read_hcl_job(
    session: Session, path: str, text: str
) -> tuple[dict[str, Any], SubmissionSent]:
    """Evaluate a job file in HCL; return the job's JSON, and the source to be stored beside it.

    Raises `TextError`.
    """
    args = session.args
    environment = {
        name.removeprefix(VARIABLE_PREFIX): value
        for name, value in session.environment.items()
        if name.startswith(VARIABLE_PREFIX)
    }
    files = [
        Source(one, read_text(Path(one), may_be_empty=True)) for one in args.var_file
    ]
    inputs = Inputs(environment, files, dict(args.var), args.hcl2_strict is not False)
    source = Source("stdin" if path == STANDARD_INPUT else path, text)
    outside = {**_FUNCTIONS, "uuidv4": Function(session.ids.new_id)}
    job, declared = read_job_file(source, inputs, outside)
    variables, flags = joined_inputs(inputs, declared)
    return job, SubmissionSent(
        source=text, format="hcl2", variable_flags=flags, variables=variables
    )


def _expanded(text: str) -> str:
    if "\0" in text:
        raise UnsuitableError("a path cannot hold a zero byte")
    return os.path.expanduser(text)  # noqa: PTH111  # leaves an unknown user as it is


def _path(value: Value) -> Path:
    """Convert an HCL argument to a path.

    As in Nomad, a relative path starts at the working directory, not at the job file.
    """
    return Path(_expanded(as_string(value)))


def _content(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UnsuitableError(f"{path.absolute()}: {system_reason(error)}") from error
    if len(content) > FILE_BYTES_MAX:
        raise UnsuitableError(f"{path} is larger than {FILE_BYTES_MAX} bytes")
    return content


def _file(path: Path) -> str:
    content = _content(path)
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise UnsuitableError(
            f"{path} is not UTF-8: save it as UTF-8; filebase64 reads any bytes"
        ) from error


def _fileset(budget: Budget, folder: Path, pattern: str) -> Value:
    """Return the files under `folder` that match a glob pattern, for HCL's `fileset`.

    `**` matches any number of folders, and `{a,b}` matches either `a` or `b`.
    """
    if found := _ALTERNATIVES.search(pattern):
        budget.spend(len(pattern) ** 2)
        before, after = pattern[: found.start()], pattern[found.end() :]
        patterns = (before + one + after for one in found[1].split(","))
        return set_of(
            name for one in patterns for name in _fileset(budget, folder, one)
        )
    parts = [*Path(pattern).parts, *(["*"] if pattern.endswith("**") else [])]
    paths = _matches(budget, folder, parts)
    return set_of(os.path.relpath(one, folder) for one in paths)


def _matches(budget: Budget, path: Path, parts: list[str]) -> Iterator[Path]:
    budget.spend(10)
    if not parts:
        if os.path.isfile(path):  # noqa: PTH113  # never raises
            yield path
        return
    first, *rest = parts
    try:
        names = ["..", *(one.name for one in path.iterdir())]
    except OSError:
        return
    if first == "**":
        yield from _matches(budget, path, rest)
        for name in names[1:]:
            if not (path / name).is_symlink():
                yield from _matches(budget, path / name, parts)
        return
    for name in fnmatch.filter(names if first == ".." else names[1:], first):
        yield from _matches(budget, path / name, rest)


_FUNCTIONS: Final = {
    "abspath": Function(os.path.abspath, (as_string,)),
    "basename": Function(lambda text: Path(text).name or text or ".", (as_string,)),
    "dirname": Function(
        lambda text: os.path.normpath(text[: text.rfind("/") + 1]), (as_string,)
    ),
    "file": Function(_file, (_path,)),
    "filebase64": Function(
        lambda path: base64.b64encode(_content(path)).decode(), (_path,)
    ),
    "fileexists": Function(os.path.isfile, (_path,)),
    "fileset": Function(_fileset, (_path, as_string), pays=True),
    "pathexpand": Function(_expanded, (as_string,)),
}

"""The environment variables that lead a tool under test to the test's servers, and to no others.

This module is outside `testing`, because the pytest plugin loads it on Windows too.
"""

import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, override
lazy import multiprocessing

TEST_FOLDER_VARIABLE: Final = "NODESTATE_TEST_DIR"
"""Names a folder for the files of the tool under test, and so marks a test's environment."""
_NOWHERE: Final = "http://127.0.0.1:0"
"""An address at which no server can listen."""
_HOST: Final = "127.0.0.1"
_OF_ONE_CLUSTER: Final = (
    "TOKEN", "REGION", "NAMESPACE", "CACERT", "CAPATH", "CLIENT_CERT", "CLIENT_KEY",
    "TLS_SERVER_NAME", "HTTP_AUTH",
)  # fmt: skip
OF_ANOTHER_CLUSTER: Final = frozenset(
    f"{prefix}_{name}" for prefix in ("NOMAD", "NODESTATE") for name in _OF_ONE_CLUSTER
)
"""The user's variables that the tool does not get, since they are meant for another cluster."""


def cluster_variables(urls: Sequence[str], token: str = "") -> dict[str, str]:
    """Return the variables that name a cluster. Nomad's clients get only the first address."""
    addresses = {"NOMAD_ADDR": urls[0], "NODESTATE_ADDR": ",".join(urls)}
    return addresses | ({"NOMAD_TOKEN": token} if token else {})


def past_proxies(environment: Mapping[str, str], hosts: str = _HOST) -> dict[str, str]:
    """Return the variables that let a child process reach `hosts` without the user's HTTP proxy."""
    others = environment.get("no_proxy") or environment.get("NO_PROXY")
    if others == "*":
        return {}
    direct = ",".join(filter(None, (others, hosts)))
    return {"no_proxy": direct, "NO_PROXY": direct}


def lead_nowhere() -> Callable[[], None]:
    """Let this process find no cluster; return a function that undoes that, as often as needed."""
    return _replace({**cluster_variables([_NOWHERE]), TEST_FOLDER_VARIABLE: os.devnull})


@contextmanager
def leading_to(
    urls: Sequence[str], token: str = "", shell: Mapping[str, str] | None = None
) -> Iterator[None]:
    """In the block, let this process and its children find only the cluster at `urls`.

    `shell` is the environment before the test. A token or a namespace that differs from it is the
    test's own, and stays.
    """
    if shell is None:
        shell = {} if TEST_FOLDER_VARIABLE in os.environ else os.environ
    dropped = dict.fromkeys(
        name
        for name in OF_ANOTHER_CLUSTER & shell.keys()
        if os.environ.get(name) == shell[name]
    )
    with (
        tempfile.TemporaryDirectory(prefix="nodestate-test-") as folder,
        _setting(
            {**dropped, **cluster_variables(urls, token), TEST_FOLDER_VARIABLE: folder}
        ),
    ):
        yield


@contextmanager
def bypassing_proxies() -> Iterator[None]:
    """Add the servers' host to both spellings of `no_proxy`: tools differ in which they read."""
    before = {name: os.environ.get(name) for name in ("no_proxy", "NO_PROXY")}
    during = {}
    for name, value in before.items():
        # The default has the host twice, so that it differs from the plain host that a user's
        # fixture may set.
        hosts = value or before[name.swapcase()] or f"{_HOST},{_HOST}"
        # A star means every host only while it stands alone.
        is_covered = hosts == "*" or _HOST in hosts.split(",")
        during[name] = hosts if is_covered else f"{hosts},{_HOST}"
    with _setting(during):
        yield


@contextmanager
def _setting(during: Mapping[str, str | None]) -> Iterator[None]:
    undo = _replace(during)
    try:
        yield
    finally:
        undo()


def _replace(during: Mapping[str, str | None]) -> Callable[[], None]:
    """Set variables, and return a function that undoes that; `None` removes a variable."""
    before = {name: os.environ.get(name) for name in during}
    for name, value in during.items():
        _set(name, value)
    # multiprocessing passes `_config` on to every process that it starts; it has no public hook.
    config = multiprocessing.current_process()._config  # type: ignore[attr-defined]  # noqa: SLF001
    carried = config.setdefault(__name__, _CarriedVariables({}))
    carried.names |= OF_ANOTHER_CLUSTER | during.keys()

    def undo() -> None:
        for name, value in before.items():
            # Otherwise a fixture of wider scope has set it, for later tests too.
            if os.environ.get(name) == during[name]:
                _set(name, value)

    return undo


def _set(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


class _CarriedVariables:
    """Gives a child of `multiprocessing` its parent's present values of some variables.

    A child of the fork server inherits the environment that the parent had when the fork server
    started. That may be the shell's, with the user's own cluster, or that of an earlier test. This
    object is pickled for each child, and sets the variables there before the child's code runs.
    """

    def __init__(self, variables: Mapping[str, str | None]) -> None:
        self.names = set(variables)
        for name, value in variables.items():
            _set(name, value)

    @override
    def __reduce__(self) -> tuple[type, tuple[dict[str, str | None]]]:
        return type(self), ({name: os.environ.get(name) for name in self.names},)

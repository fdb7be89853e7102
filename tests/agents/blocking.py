"""Sets blockbuster up to find the calls that would block the agent's event loop."""

import inspect
import sys
import traceback
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from blockbuster import BlockBuster, BlockBusterFunction, BlockingError

from nodestate import agents

EXCEPTIONS = {
    # Runs at the agent's start, before the node joins or looks after a task.
    "host/service.py": {"_take_stock"},
    # These commands do not run inside a live agent.
    "cli/install/stop_tasks.py": {"_stop_tasks"},
    "cli/node/own_node.py": {"use_own_node"},
    # Reads the machine's resolver settings in /etc and /run, which each lookup keeps in the
    # kernel's cache.
    "host/names/forwarding.py": {"_choose"},
    # Reads a library's grammar from the program's own disk when a task's config first needs it.
    "languages/hcl/grammar.py": {"_parser"},
    # Cgroups are in memory, but tests have theirs in a directory.
    "host/drivers/cgroups.py": {"open", "make", "find", "remove"},
    # The simulated event loop runs the work of threads itself.
    "testing/simulated/loop.py": {"call"},
}
IN_MEMORY = ("/proc", "/sys")
ALSO_BLOCKING = (
    "builtins.open",
    "io.open",
    "os.open",
    "os.lstat",
    "os.chmod",
    "os.chown",
    "os.mkfifo",
    "os.pread",
    "os.fsync",
    "fcntl.flock",
    "subprocess.Popen.__init__",
    "subprocess.Popen.wait",
)
"""Blocking calls that blockbuster does not watch by default."""

_AGENT = agents.__path__[0]
_TESTS = str(Path(__file__).parents[1])


@contextmanager
def watching():
    """Watch for blocking calls, and yield a list in which each call is recorded with its stack."""

    def noted(name):
        frames = (x for x in traceback.extract_stack() if x.filename.startswith(_AGENT))
        places = (f"{Path(one.filename).name}:{one.lineno}" for one in frames)
        found.append(f"{name} on the event loop: {' > '.join(places)}")
        return BlockingError(name)

    found = []
    buster = BlockBuster(agents)
    for name in ALSO_BLOCKING:
        buster.functions[name] = BlockBusterFunction(None, name, scanned_modules=agents)
    for name, function in buster.functions.items():
        function.can_block_functions += EXCEPTIONS.items()
        function.can_block_predicate = _widened(name, function.can_block_predicate)
    with mock.patch("blockbuster.blockbuster.BlockingError", noted):
        buster.activate()
        try:
            yield found
        finally:
            buster.deactivate()


def _widened(name, is_allowed):
    def may_block(*args, **kwargs):
        if is_allowed(*args, **kwargs):
            return True
        file = args[0] if args else ""
        if name == "io.open" and isinstance(file, int):
            return True  # it is open already
        path = file if isinstance(file, Path) else getattr(file, "name", file)
        is_in_memory = isinstance(path, str | Path) and str(path).startswith(IN_MEMORY)
        return is_in_memory or _is_called_by_test()

    return may_block


def _is_called_by_test():
    """Say whether a test or a fake made the blocking call, through plain functions only.

    Such a call is allowed.
    """
    for frame, _ in traceback.walk_stack(sys._getframe(2)):
        code = frame.f_code
        if code.co_filename.startswith(_TESTS):
            return True
        is_async = code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR)
        if is_async or code.co_qualname == "Handle._run":
            return False
    return False

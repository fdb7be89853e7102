"""The clusters behind the pytest fixtures: the tests of a run share them, with a reset between."""

from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from nodestate.errors import NodestateError
from nodestate.testing import running_cluster

if TYPE_CHECKING:  # `running_cluster` loads it while the servers start
    from nodestate.testing.cluster import Cluster

SERVER_COUNTS: Final = {"nodestate_server": 1, "nodestate_cluster": 3}
_BROKEN: Final = (NodestateError, OSError, RuntimeError)
"""The errors that a rewind raises if a test has ruined the cluster.

They include `TimeoutError`, which is an `OSError`.
"""


class SharedCluster:
    """A running cluster that tests use in turn; each finds it empty, or with a snapshot's state."""

    def __init__(self, count: int, snapshot: Path | None, *, acl: bool = False) -> None:
        self.snapshot = snapshot
        self.acl = acl
        with ExitStack() as stack:
            self.cluster = stack.enter_context(
                running_cluster(count, snapshot=snapshot, acl=acl)
            )
            if snapshot is None:
                self.cluster.checkpoint()
            self._tidy_index = self._last_index()
            self.close = stack.pop_all().close

    def take(self) -> Cluster:
        """Return the cluster for a test to use. `tidy` must be called before the next test."""
        self._tidy_index = None
        self.cluster.exchanges.clear()
        return self.cluster

    def tidy(self) -> None:
        """Reset the cluster to its first state, unless it is untouched since the last reset."""
        cluster = self.cluster
        cluster.client.open()
        cluster.client.asynchronous.namespace = ""
        for process in cluster.processes:
            if process.is_running and not cluster.servers.is_paused(process):
                process.thaw()
        # Mark the cluster as untidy first: a test's time limit may end this call at any point.
        tidy_index, self._tidy_index = self._tidy_index, None
        with suppress(*_BROKEN):
            self._tidy_index = self._rewind_unless_at(tidy_index)
        if self._tidy_index is None:
            cluster.start_over()
            self._tidy_index = self._last_index()

    def _rewind_unless_at(self, index: int | None) -> int | None:
        """Rewind the cluster, unless it is untouched and its log ends at `index`.

        Returns the `_last_index` of the cluster afterwards.
        """
        # The agents of a snapshot's nodes go on working between two tests.
        may_be_tidy = self.snapshot is None and self.cluster.is_whole
        if index is not None and may_be_tidy and self._last_index() == index:
            return index
        self.cluster.rewind(to_first=True)
        return self._last_index()

    def _last_index(self) -> int | None:
        """Return where the log ends, or `None` if a server was removed or added."""
        servers = self.cluster.client.operator.health().servers
        names = {process.files.name for process in self.cluster.processes}
        if {one.id for one in servers} != names:
            return None
        return max(one.last_index for one in servers)


class SharedClusters:
    """Owns the clusters that the fixtures share, and starts each on demand.

    It is registered as a pytest plugin when the first test needs a server. A start that was
    interrupted, as by a test's time limit, is tried again by the next test.
    """

    def __init__(self) -> None:
        self._empty: dict[str, SharedCluster] = {}
        self._marked: dict[str, SharedCluster] = {}
        self._ready: set[str] = set()
        """The fixtures whose empty cluster was tidied for the present test."""

    def close(self) -> None:
        with ExitStack() as stack:
            for shared in (*self._empty.values(), *self._marked.values()):
                stack.callback(shared.close)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        """Reset the clusters that this test uses, before any of its fixtures writes to them.

        The previous test's other fixtures may have written after nodestate's fixture had ended.
        """
        self._ready = self._empty.keys() & getattr(item, "fixturenames", ())
        for fixture in self._ready:
            self._empty[fixture].tidy()

    def empty(self, fixture: str) -> SharedCluster:
        if fixture not in self._empty:
            self._empty[fixture] = SharedCluster(SERVER_COUNTS[fixture], None)
        elif fixture not in self._ready:  # the test has called `getfixturevalue`
            self._empty[fixture].tidy()
        return self._empty[fixture]

    def marked(
        self, fixture: str, snapshot: Path | None, *, acl: bool
    ) -> SharedCluster:
        """Return the fixture's cluster for a test with marks, reset or newly started.

        If the fixture has a cluster for other marks, that cluster is stopped.
        """
        shared = self._marked.get(fixture)
        if shared is not None and (shared.snapshot, shared.acl) == (snapshot, acl):
            shared.tidy()
            return shared
        if shared is not None:
            self._marked.pop(fixture).close()
        self._marked[fixture] = SharedCluster(SERVER_COUNTS[fixture], snapshot, acl=acl)
        return self._marked[fixture]

"""The seam to PySyncObj: pinned, disarmed, and never near pickle (k1)."""

import hashlib
import io
import pickle
import re
from pathlib import Path

import pysyncobj
import pytest

from nodestate.errors import JournalError
from nodestate.raft.core import Engine
from nodestate.raft.pysyncobj import DisarmedSyncObj
from tests.replication.fakes import HandCluster

AUDITED_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def test_the_stock_module_is_the_one_that_was_audited():
    content = Path(pysyncobj.syncobj.__file__).read_bytes()

    assert hashlib.sha256(content).hexdigest() == AUDITED_SHA256


def test_every_overridden_name_is_still_there():
    stock = vars(pysyncobj.SyncObj)
    overrides = [name for name, _ in _overrides()]

    assert overrides
    assert [name for name in overrides if name not in stock] == []


def test_every_override_names_the_fault_it_answers():
    for name, value in _overrides():
        if name not in {"_SyncObj__generateRaftTimeout", "destroy"}:
            assert re.search(r"\(F\d", value.__doc__), name


def test_nothing_of_ours_hides_a_name_of_the_base_by_accident():
    stock = set(vars(pysyncobj.SyncObj)) - {"__init__", "__module__", "__doc__"}
    overrides = {name for name, _ in _overrides()}

    assert stock & set(vars(Engine)) == set()
    assert stock & set(vars(DisarmedSyncObj)) == overrides


def test_the_core_reads_and_writes_the_state_of_the_base():
    subject = engine()

    subject._set_term(7, "B")

    assert subject.term() == subject.raftCurrentTerm == 7
    assert subject._SyncObj__votedForNodeId == "B"


def _overrides():
    for name, value in vars(DisarmedSyncObj).items():
        if getattr(value, "__override__", False):
            yield name, value


@pytest.mark.parametrize("name", ["load", "loads", "dump", "dumps"])
def test_pickle_is_poisoned(name):
    with pytest.raises(JournalError, match="pickle"):
        getattr(pysyncobj.pickle, name)(b"cos\nsystem\n(S'true'\ntR.")
    if hasattr(pysyncobj.journal, name):
        with pytest.raises(JournalError, match="pickle"):
            getattr(pysyncobj.journal, name)(b"")


def test_the_standard_pickle_is_as_it_was():
    unpickler = pickle._Unpickler

    assert unpickler.dispatch[pickle.BINSTRING[0]] is unpickler.load_binstring
    short = unpickler.dispatch[pickle.SHORT_BINSTRING[0]]
    assert short is unpickler.load_short_binstring
    assert pickle.load(io.BytesIO(pickle.dumps([1]))) == [1]


def engine():
    return HandCluster("A")["A"].engine


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("_applyCommand", (b"", None)),
        ("addNodeToCluster", ("B",)),
        ("removeNodeFromCluster", ("B",)),
        ("_addNodeToCluster", (["B"], None)),
        ("setCodeVersion", (0,)),
        ("transferLeadership", ()),
        ("forceLogCompaction", ()),
        ("doTick", ()),
        ("_SyncObj__onMessageReceived", ("B", {})),
        ("_SyncObj__sendAppendEntries", ()),
        ("_SyncObj__doApplyCommand", (b"\x00",)),
        ("_SyncObj__loadDumpFile", (False,)),
        ("_SyncObj__doChangeCluster", (("add", "B"),)),
        ("_SyncObj__onReadonlyNodeConnected", ("B",)),
    ],
)
def test_what_must_never_run_raises(name, arguments):
    with pytest.raises(JournalError):
        getattr(engine(), name)(*arguments)


def test_stock_leftovers_do_nothing():
    subject = engine()

    subject._checkCommandsToApply()
    subject._SyncObj__tryLogCompaction()
    assert subject._SyncObj__parseChangeClusterRequest(b"\x02x") is None
    subject.destroy()


def test_the_log_as_the_base_sees_it_is_our_journal():
    server = HandCluster("A")["A"]
    view = server.engine._SyncObj__raftLog

    assert len(view) == server.journal.last_index() == 1
    assert view[0] == view[-1] == server.journal.entry(1)
    view.add(b"\x01", 2, 1)
    assert view[-1].index == server.journal.last_index() == 2
    view.deleteEntriesFrom(1)
    assert server.journal.last_index() == 1
    with pytest.raises(JournalError):
        view.clear()
    with pytest.raises(JournalError):
        view.deleteEntriesTo(1)
    assert view.getRaftCommitIndex() == 1

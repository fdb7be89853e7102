"""Tests our use of PySyncObj: the parts that we keep work, its version is pinned, and it
never uses pickle.
"""

import hashlib
import io
import pickle
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pysyncobj
import pytest

from nodestate.errors import JournalError
from nodestate.model.outcome import Accepted
from nodestate.raft.core import APPLY_ENTRIES_MAX, APPLY_S_MAX, Engine
from nodestate.raft.pysyncobj import APPLY_STEP_ENTRIES, LARGE_ENTRY_BYTES, SyncObjBase
from tests.replication.clusters import KEY, register, servers, until, with_cluster
from tests.replication.fakes import HandCluster

AUDITED_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def test_the_installed_pysyncobj_module_has_the_audited_checksum():
    content = Path(pysyncobj.syncobj.__file__).read_bytes()

    assert hashlib.sha256(content).hexdigest() == AUDITED_SHA256


def test_every_overridden_name_exists_in_syncobj():
    stock = vars(pysyncobj.SyncObj)
    overrides = [name for name, _ in _overrides()]

    assert overrides
    assert [name for name in overrides if name not in stock] == []


def test_every_override_cites_a_pysyncobj_fault_in_its_docstring():
    for name, value in _overrides():
        assert re.search(r"\(F\d", value.__doc__), name


def test_only_declared_overrides_shadow_names_of_syncobj():
    class Plain:
        def __init__(self): ...

    stock = set(vars(pysyncobj.SyncObj)) - set(vars(Plain))
    overrides = {name for name, _ in _overrides()}

    assert stock & set(vars(Engine)) == set()
    assert stock & set(vars(SyncObjBase)) == overrides


def test_the_engine_keeps_term_and_vote_in_syncobj():
    subject = engine()

    subject._set_term(7, "B")

    assert subject.term() == subject.raftCurrentTerm == 7
    assert subject._SyncObj__votedForNodeId == "B"


def _overrides():
    for name, value in vars(SyncObjBase).items():
        if getattr(value, "__override__", False):
            yield name, value


@pytest.mark.parametrize("name", ["load", "loads", "dump", "dumps"])
def test_pysyncobjs_pickle_functions_raise(name):
    with pytest.raises(JournalError, match="pickle"):
        getattr(pysyncobj.pickle, name)(b"cos\nsystem\n(S'true'\ntR.")
    if hasattr(pysyncobj.journal, name):
        with pytest.raises(JournalError, match="pickle"):
            getattr(pysyncobj.journal, name)(b"")


def test_the_standard_librarys_pickle_is_left_unpatched():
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
        ("_SyncObj__loadDumpFile", (False,)),
        ("_SyncObj__doChangeCluster", (("add", "B"),)),
        ("_SyncObj__onReadonlyNodeConnected", ("B",)),
    ],
)
def test_disabled_syncobj_methods_raise(name, arguments):
    with pytest.raises(JournalError):
        getattr(engine(), name)(*arguments)


def test_unused_syncobj_hooks_do_nothing():
    subject = engine()

    subject._checkCommandsToApply()
    subject._SyncObj__tryLogCompaction()
    assert subject._SyncObj__parseChangeClusterRequest(b"\x02x") is None


def test_the_syncobj_log_is_a_view_of_the_journal():
    server = HandCluster("A")["A"]
    view = server.engine._SyncObj__raftLog

    assert list(view) == [(b"", 0, 0), (server.journal.entry(1).body, 1, 1)]
    view.add(b"\x01", 2, 1)
    assert view[-1] == (b"\x01", 2, 1)
    view.deleteEntriesFrom(2)
    assert server.journal.last_index() == 1
    with pytest.raises(JournalError):
        view.clear()
    with pytest.raises(JournalError):
        view.deleteEntriesTo(1)
    assert view.getRaftCommitIndex() == 1


def test_last_index_and_term_survive_compaction_of_the_whole_log():
    a = HandCluster("A").elect("A")
    end = a.journal.last_index(), a.journal.last_term()

    a.journal.shorten(end[0] + 1)

    assert (a.engine._last_index(), a.engine._last_term()) == end


@contextmanager
def calls_into_pysyncobj():
    """Record (object, caller, method, arguments) of calls from or to PySyncObj's code.

    Calls of its journal interface count, too.
    """
    calls = []

    def record(frame, event, _):
        if event != "call":
            return
        owner, caller = frame.f_locals.get("self"), frame.f_back.f_code
        files = (frame.f_code.co_filename, caller.co_filename)
        is_log = isinstance(owner, pysyncobj.journal.Journal)
        if is_log or pysyncobj.syncobj.__file__ in files:
            calls.append((owner, caller, frame.f_code.co_name, dict(frame.f_locals)))

    sys.setprofile(record)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def arguments_of(calls, owner, method):
    return [args for one, _, name, args in calls if one is owner and name == method]


@pytest.mark.slow
@with_cluster(3)
async def test_an_acknowledged_write_is_appended_and_applied_through_pysyncobj(
    cluster, follower
):
    replicas = [server.replica for server in servers(cluster)]
    with calls_into_pysyncobj() as calls:
        outcome = await register(follower)
        await until(lambda: all(replica.state().node(KEY) for replica in replicas))

    assert isinstance(outcome, Accepted)
    stock_loop = pysyncobj.SyncObj._SyncObj__applyLogEntries.__code__
    for replica in replicas:
        engine = replica.engine
        (added,) = arguments_of(calls, engine._SyncObj__raftLog, "add")
        applied = [
            arguments["command"]
            for owner, caller, name, arguments in calls
            if (owner, caller, name) == (engine, stock_loop, "__doApplyCommand")
        ]
        assert applied[-1] == added["command"]
        assert added["idx"] == engine.raftLastApplied == outcome.index
        assert replica.state().node(KEY).modify_index == engine.raftLastApplied


def test_roles_change_and_the_log_is_cut_through_pysyncobj():
    cluster = HandCluster("ABC")
    with calls_into_pysyncobj() as calls:
        a = cluster.elect("A")
        cluster.isolate("A")
        lost_index = a.propose("lost")
        a.step()
        cluster.elect("B")
        cluster.connect("A", "B")
        cluster.settle()

    roles = [one["newState"] for one in arguments_of(calls, a.engine, "__setState")]
    cuts = arguments_of(calls, a.engine, "__deleteEntriesFrom")
    assert roles[:3] == [1, 2, 0]  # candidate, leader, follower
    assert [cut["fromIDx"] for cut in cuts] == [lost_index]
    assert a.terms() == cluster["B"].terms()


def with_a_backlog(count, size=0):
    """Return a leader whose next tick commits so many entries."""
    a = HandCluster("A").elect("A")
    for number in range(count):
        a.propose(f"v{number}".ljust(size))
    a.sync()
    return a


def test_a_large_entry_is_prepared_one_step_per_tick_and_applied_in_order():
    a = HandCluster("A").elect("A")
    for body in "before", "large".ljust(LARGE_ENTRY_BYTES), "after":
        a.propose(body)
    a.sync()
    answers, applied_counts = [False, False, True], []

    def prepare(entry):
        assert entry.index == a.engine.applied_index() + 1
        return answers.pop(0)

    a.engine._prepare = prepare
    while answers:
        a.tick()
        applied_counts.append(len(a.bodies()))

    assert applied_counts == [1, 1, 3]


@pytest.mark.parametrize(
    ("name", "backlog", "step_count"),
    [
        ("B", APPLY_STEP_ENTRIES, 1),
        ("B", APPLY_STEP_ENTRIES + 1, 3),
        ("A", APPLY_STEP_ENTRIES + 1, 1),
    ],
)
def test_a_lagging_follower_prepares_a_large_entry_in_a_single_tick(
    name, backlog, step_count
):
    cluster = HandCluster("AB")
    a, server = cluster.elect("A"), cluster[name]
    a.propose("large", LARGE_ENTRY_BYTES)
    for _ in range(backlog - 1):
        a.propose("small")
    answers = [False, False, True]
    server.engine._prepare = lambda _: answers.pop(0)

    a.step()
    cluster.deliver("A", "B")
    a.engine.deliver("B", cluster.links["B", "A"].pop())
    if server is not a:
        cluster.beat(a)
        server.engine.deliver("A", cluster.links["A", "B"].pop())
    server.tick()

    assert 3 - len(answers) == step_count


def test_one_tick_applies_a_bounded_number_of_entries():
    a = with_a_backlog(APPLY_ENTRIES_MAX + 5)

    a.tick()
    assert len(a.bodies()) == APPLY_ENTRIES_MAX
    a.tick()
    assert len(a.bodies()) == APPLY_ENTRIES_MAX + 5


@pytest.mark.parametrize(
    ("size", "count"), [(0, APPLY_STEP_ENTRIES), (LARGE_ENTRY_BYTES, 1)]
)
def test_one_tick_stops_applying_when_its_time_is_over(size, count):
    a = with_a_backlog(100, size)

    def apply_slowly(index, body):
        a.cluster.clock.now_s += 2 * APPLY_S_MAX
        a._apply(index, body)

    a.engine._apply = apply_slowly
    a.tick()

    assert len(a.bodies()) == count

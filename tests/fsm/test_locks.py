"""Tests locks in the state machine: what a renewal and an expiry change, and what
a restore keeps.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.model.command import (
    AcquireLock,
    DeleteVariable,
    ExpireLocks,
    ReleaseLock,
    RenewLock,
    RevokeLock,
)
from nodestate.model.outcome import Accepted, Refused
from nodestate.model.variable import Lease, VariableLock
from nodestate.model.versions import LOCKS_VERSION
from tests.build import SECOND_NS, new_state
from tests.fsm.entries import register
from tests.fsm.pooling import put_variable, raise_version
from tests.fsm.saving import load, pieces_of, restoring

KEY = ("default", "leader")


def acquire(holder=b"a", path="leader", ttl_s=10, delay_s=5):
    return AcquireLock(
        at_ns=1,
        variable=put_variable(path).variable,
        lock_sha256=holder,
        ttl_ns=ttl_s * SECOND_NS,
        delay_ns=delay_s * SECOND_NS,
    )


def renew(holder=b"a"):
    return RenewLock(at_ns=1, key=KEY, lock_sha256=holder)


def release(holder=b"a"):
    return ReleaseLock(at_ns=1, key=KEY, lock_sha256=holder)


class Cluster:
    def __init__(self, index=1):
        self.state, self.index = new_state(), index

    def apply(self, command):
        self.index += 1
        return machine.apply(self.state, self.index, command)

    def takes(self, *commands):
        return all(type(self.apply(one).outcome) is Accepted for one in commands)

    def expiry(self):
        renewal = KEY, self.state.leases[KEY].renew_index
        return ExpireLocks(at_ns=1, renewals=(renewal,))

    def saved(self):
        return load(pieces_of(self.state))

    def restore(self, saved):
        """Restore with a clock that is far behind."""
        assert self.takes(*(replace(one, at_ns=1) for one in restoring(saved)))

    @property
    def lock(self):
        return self.state.variables[KEY].lock


@pytest.fixture
def cluster():
    return Cluster()


@pytest.mark.parametrize(("keeps_items", "items"), [(True, b"\xff"), (False, b"new")])
def test_a_lock_is_written_on_its_variable_and_in_its_lease(
    cluster, keeps_items, items
):
    cluster.takes(put_variable("leader"))
    first = cluster.state.variables[KEY]
    sent = replace(acquire().variable, ciphertext=b"new")

    cluster.takes(replace(acquire(), variable=sent, keeps_items=keeps_items, at_ns=7))

    lock = VariableLock(ttl_ns=10 * SECOND_NS, delay_ns=5 * SECOND_NS, index=3)
    assert cluster.state.variables[KEY] == replace(
        first, ciphertext=items, lock=lock, modify_index=3, modify_time=7
    )
    assert cluster.state.leases[KEY] == Lease(
        namespace="default", path="leader", lock=lock, id_sha256=b"a", renew_index=3
    )
    assert cluster.takes(replace(put_variable("leader"), lock_sha256=b"a"))
    assert cluster.lock == lock


@pytest.mark.parametrize(
    ("ending", "is_free"),
    [
        (release(), True),
        (ExpireLocks(at_ns=1, renewals=((("default", "none"), 2), (KEY, 2))), True),
        (RevokeLock(at_ns=1, key=KEY, lock_index=2, is_forced=True), True),
        (RevokeLock(at_ns=1, key=KEY), False),
    ],
)
def test_release_expiry_and_forced_revocation_free_a_lock_but_plain_revocation_does_not(
    cluster, ending, is_free
):
    cluster.takes(acquire())
    held, lease = cluster.state.variables[KEY], cluster.state.leases[KEY]

    assert cluster.takes(replace(ending, at_ns=9))

    assert cluster.state.variables[KEY] == replace(
        held, lock=None if is_free else held.lock, modify_index=3, modify_time=9
    )
    assert cluster.state.leases == (
        {} if is_free else {KEY: replace(lease, id_sha256=b"")}
    )


def test_only_the_lock_that_is_held_can_be_revoked(cluster):
    revoke = RevokeLock(at_ns=1, key=KEY, lock_index=1)
    assert cluster.apply(revoke).outcome == Refused(
        "conflict", "the variable is not locked"
    )

    cluster.takes(acquire())

    text = "the lock is held with the index 3, not 1"
    assert cluster.apply(revoke).outcome == Refused("conflict", text)


def test_a_lock_renewal_moves_no_index_and_emits_no_event(cluster):
    cluster.takes(register(), acquire())
    before = cluster.state.indexes.copy(), cluster.state.variables.copy()

    applied = cluster.apply(renew())

    assert applied == machine.Applied(Accepted(index=4, node_count=1), (), ())
    assert (cluster.state.indexes, cluster.state.variables) == before


def test_a_renewal_wins_over_an_expiry_that_did_not_see_it(cluster):
    cluster.takes(acquire())
    late = cluster.expiry()

    assert cluster.takes(renew(), late, renew())
    assert cluster.takes(cluster.expiry())
    assert (cluster.lock, cluster.takes(renew())) == (None, False)


def test_a_late_expiry_spares_the_next_holder(cluster):
    cluster.takes(acquire())
    late = cluster.expiry()

    assert cluster.takes(release(), acquire(b"b"), late, renew(b"b"))


@pytest.mark.parametrize("earlier", [(), (put_variable("leader"),), (acquire(b"old"),)])
def test_a_held_lock_outlasts_a_restore(cluster, earlier):
    cluster.takes(*earlier)
    saved = cluster.saved()
    cluster.takes(release(b"old"))
    cluster.takes(acquire())
    held = cluster.lock

    cluster.restore(saved)

    assert not earlier or cluster.lock == held
    assert not cluster.takes(acquire(b"b"))
    assert not cluster.takes(renew(b"old"))
    assert cluster.takes(renew(), release(), acquire(b"b"))
    assert cluster.lock.index > held.index


@pytest.mark.parametrize(
    "ending",
    [
        DeleteVariable(at_ns=1, key=KEY, lock_sha256=b"a"),
        RevokeLock(at_ns=1, key=KEY, is_forced=True),
    ],
)
def test_a_lock_can_be_ended_after_a_restore_removed_its_variable(cluster, ending):
    saved = cluster.saved()
    cluster.takes(acquire())
    cluster.restore(saved)

    assert cluster.takes(renew(), ending)
    assert (cluster.state.leases, cluster.state.variables) == ({}, {})


def test_a_restored_lock_must_expire_and_the_next_lock_gets_a_higher_index(cluster):
    longer = Cluster(index=1_000_000)
    longer.takes(acquire())

    cluster.restore(longer.saved())

    for refused in (
        acquire(b"b"),
        renew(),
        renew(b""),
        release(b""),
        put_variable("leader"),
    ):
        assert not cluster.takes(refused)
    assert cluster.takes(cluster.expiry(), acquire(b"b"))
    assert cluster.lock.index > longer.lock.index


@pytest.mark.parametrize(
    "under_way",
    [
        (),
        (replace(put_variable("leader"), lock_sha256=b"a"),),
        (acquire(b"b", path="other"),),
    ],
)
def test_replicas_agree_on_locks_after_a_restore_of_an_older_version(
    cluster, under_way
):
    """One replica starts from a snapshot that was taken before the version is raised again."""
    older = new_state(version=LOCKS_VERSION - 1)
    machine.apply(older, 2, put_variable("leader"))
    cluster.takes(acquire())

    cluster.restore(older)
    cluster.takes(*under_way)
    restarted = Cluster(cluster.index)
    restarted.state, restarted.index = cluster.saved(), cluster.index

    for one in (cluster, restarted):
        assert one.takes(raise_version(), renew())
        assert not one.takes(acquire(b"c"))
    assert pieces_of(restarted.state) == pieces_of(cluster.state)

"""Injects faults into the servers of a local cluster, from any terminal; `healing` ends them."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from signal import SIGKILL, SIGSTOP
from typing import Final

import psutil
from msgspec.structs import replace

from nodestate.clock import SystemClock
from nodestate.config.settings import SWITCHES_VARIABLE
from nodestate.local.cluster import LocalCluster, wait_until
from nodestate.local.ending import ClusterError
from nodestate.local.faults import (
    KILL,
    PAUSE,
    SKEW_CLOCK,
    SLOW_DISK,
    WIPE,
    ServerFault,
    check_size,
    duration_text,
    what_to_expect,
)
from nodestate.local.healing import wait_for_agreement
from nodestate.local.members import objection_to_wipe, until_time_follows
from nodestate.local.processes import ServerFiles, empty_data_dir

_SIGNALS: Final = {KILL: SIGKILL, PAUSE: SIGSTOP}


def inject(
    cluster: LocalCluster, wanted: ServerFault, for_s: float | None = None
) -> ServerFault:
    """Begin a fault, whose servers may be given by role, and return it with their names.

    This does not wait for the fault's end: with `for_s`, the process of `up` ends the fault.
    """
    fault = _aimed(cluster, wanted)
    if fault.kind not in _SIGNALS:
        _require_switches(cluster)
    # Ask before the fault begins, which may cost the leader its majority.
    may_be_hidden = fault.traits.hits == "links" or fault.kind == SLOW_DISK
    leader = asyncio.run(cluster.ask_leader()) if may_be_hidden else None
    with cluster.changing_faults():
        if for_s is not None:
            fault = replace(fault, ends_at_s=SystemClock().monotonic_s() + for_s)
        before = cluster.faults()
        if any(replace(one, typed=fault.typed) == fault for one in before):
            cluster.say(f"Warning: {fault.server} is already {fault.state}")
            return fault
        pid = cluster.pids().get(fault.server)
        # A fault that has stopped its server may be given again, to change when it ends.
        if pid is None and not any(map(fault.replaces, before)):
            raise ClusterError(f"{fault.server} is not running")
        _record(cluster, fault)
        if pid and fault.kind in _SIGNALS:
            _send_signal(cluster, fault, pid)
            lasting = "" if for_s is None else f", for {duration_text(for_s)}"
            cluster.say(f"{fault.kind} {fault.server}, process {pid}{lasting}")
        else:
            cluster.say(cluster.describe(fault))
        # Read them under the lock: afterwards `up` or `heal` may end this fault at any time.
        faults = cluster.faults()
    if fault.kind == SKEW_CLOCK:
        asyncio.run(until_time_follows(cluster.servers, faults))
    leader_name = leader.name if leader else ""
    if note := what_to_expect(fault, faults, cluster.names, leader_name):
        cluster.say(note)
    return fault


def _aimed(cluster: LocalCluster, wanted: ServerFault) -> ServerFault:
    """Return the fault with names in place of roles. The roles are kept for `heal leader`."""
    try:
        check_size(wanted.kind, len(cluster.servers))
    except ValueError as error:
        raise ClusterError(str(error)) from error
    server = cluster.find(wanted.server, but=wanted.other).name
    other = cluster.find(wanted.other, but=server).name if wanted.other else ""
    if server == other:
        raise ClusterError(f"{server} is at both ends: a link needs two servers")
    typed = wanted.server, wanted.other
    return replace(wanted, server=server, other=other, typed=typed)


def _require_switches(cluster: LocalCluster) -> None:
    for name, pid in cluster.pids().items():
        with suppress(psutil.NoSuchProcess):
            # A process that is just ending has no environment.
            environment = psutil.Process(pid).environ()
            if environment and SWITCHES_VARIABLE not in environment:
                raise ClusterError(f"{name} was not started by `{cluster.wording.up}`")


def _record(cluster: LocalCluster, fault: ServerFault) -> None:
    kept = [one for one in cluster.injected.read() if not fault.replaces(one)]
    try:
        cluster.injected.put([*kept, fault])
    except OSError:
        # A signal needs no record, unless `up` is to end the fault. So on a disk that is really
        # full a server can still be killed, though `heal` then needs its name.
        if fault.kind not in _SIGNALS or fault.ends_at_s is not None:
            raise


def _send_signal(cluster: LocalCluster, fault: ServerFault, pid: int) -> None:
    """Kill or pause a process, and wait until it is in the new state."""

    def has_arrived() -> bool:
        found = cluster.process_faults({fault.server: pid})[fault.server]
        return found in {fault.kind, KILL}

    with suppress(ProcessLookupError):
        os.kill(pid, _SIGNALS[fault.kind])
    wait_until(has_arrived)


def wipe(cluster: LocalCluster, server: str) -> None:
    """Restart a server with an empty data directory, and wait until it votes again.

    The server's own faults end, since a wipe is also the remedy for a server that cannot start.
    """
    fault = _aimed(cluster, ServerFault(WIPE, server))
    files = cluster.find(fault.server)
    cluster.require_keeper()
    # Hold the lock to the end. Otherwise two wipes could each find the other's server sound, and
    # no leader can be elected once a majority has lost its data.
    with cluster.changing_faults():
        _refuse_unsafe_wipe(cluster, files.name, cluster.faults())
        cluster.injected.put([fault])
        try:
            _restart_empty(cluster, files)
            wait_for_agreement(cluster, f"{files.name} is wiped, but not back")
        finally:
            cluster.injected.put([])
    cluster.say(f"wiped {files.name}: it has fetched the state, and votes again")


def _refuse_unsafe_wipe(
    cluster: LocalCluster, name: str, faults: Sequence[ServerFault]
) -> None:
    of_others = [one for one in faults if one.server != name]
    members = {} if of_others else asyncio.run(cluster.ask_members())
    if objection := objection_to_wipe(name, cluster.names, of_others, members):
        raise ClusterError(objection)


def _restart_empty(cluster: LocalCluster, files: ServerFiles) -> None:
    if pid := cluster.pids().get(files.name):
        _send_signal(cluster, ServerFault(KILL, files.name), pid)
    try:
        empty_data_dir(files)
    finally:
        cluster.start(files)

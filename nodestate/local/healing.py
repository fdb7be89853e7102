"""Ends the faults of a local cluster: at a command, or when their time is over."""

import asyncio
import os
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from signal import SIGCONT, SIGKILL

from nodestate.errors import NodestateError
from nodestate.local.cluster import SERVING_S, LocalCluster, start_request, wait_until
from nodestate.local.ending import ClusterError
from nodestate.local.fault_list import switches_of
from nodestate.local.faults import (
    FOLLOWER,
    KILL,
    LEADER,
    PAUSE,
    ServerFault,
    is_majority,
    possible_leaders,
    taken_out,
)
from nodestate.local.members import (
    CaughtUp,
    add_member,
    ask_members,
    until_agreed,
    until_time_follows,
)
from nodestate.local.probe import (
    NO_ANSWER,
    POLL_S,
    ask_server,
    open_session,
    wait_for_leader,
)
from nodestate.local.processes import ServerFiles, StartDeadline


def _end(
    cluster: LocalCluster,
    is_over: Callable[[ServerFault], bool],
    pids: Mapping[str, int],
) -> list[ServerFiles]:
    """End the faults for which `is_over` is true; call this only under the lock of the faults.

    This does not wait. It returns the servers that the process of `up` is now asked to start.
    """
    before = cluster.faults(pids)
    ended = {(one.kind, one.server) for one in before if is_over(one)}
    kept = [one for one in cluster.injected.read() if not is_over(one)]
    # End the faults first: a server that starts on a failing disk would stop again.
    cluster.injected.put(kept)
    starting = []
    for files in cluster.servers:
        name, switches = files.name, switches_of(files)
        stays_down = any(one.kind == KILL and one.server == name for one in kept)
        if (PAUSE, name) in ended:
            _send(pids.get(name), SIGCONT)
        if switches and switches.needs_restart and not stays_down:
            start_request(files).touch()
            _send(pids.get(name), SIGKILL)  # the server may still be stopping
            switches.has_failed = False
            starting.append(files)
        elif (KILL, name) in ended:
            start_request(files).touch()
            starting.append(files)
    return starting


def _send(pid: int | None, signal: int) -> None:
    if pid is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal)


def end_overdue(cluster: LocalCluster, pids: Mapping[str, int], now_s: float) -> None:
    """End the faults whose time is over. The process of `up` calls this often, so it never waits."""

    def is_overdue(fault: ServerFault) -> bool:
        return fault.ends_at_s is not None and fault.ends_at_s <= now_s

    # If a command holds the lock, or the disk is full, the next call tries again.
    with suppress(ClusterError, OSError):
        if any(map(is_overdue, cluster.injected.read())):
            with cluster.injected.locked(wait_s_max=0):
                _end(cluster, is_overdue, pids)


def resume(cluster: LocalCluster, server: str) -> None:
    """Let a paused server go on."""
    name = cluster.find_broken(server, PAUSE).name
    pid = cluster.pid_of(name)
    paused = [one for one in cluster.faults() if one.kind == PAUSE]
    if all(one.server != name for one in paused):
        _mend_nothing(cluster, server, f"{name} is not paused", paused)
        return
    with cluster.changing_faults():
        _end(
            cluster, lambda one: (one.kind, one.server) == (PAUSE, name), cluster.pids()
        )
    wait_until(lambda: cluster.process_faults({name: pid})[name] != PAUSE)
    cluster.say(f"resume {name}, process {pid}")


def _mend_nothing(
    cluster: LocalCluster, server: str, reason: str, faults: Collection[ServerFault]
) -> None:
    """Warn that the chosen server has nothing to repair, or fail if the choice may be wrong.

    It may be wrong if `server` is a role and there are `faults`: the user may have meant the server
    of one of those.
    """
    if faults and server in {LEADER, FOLLOWER}:
        raise cluster.refusal(reason)
    cluster.say(f"Warning: {reason}")


def restart(cluster: LocalCluster, server: str) -> None:
    """Start or restart a server, and wait until it answers; its other faults stay.

    This does not wait for a leader, since a server on its own may find none.
    """
    files = cluster.find_broken(server)
    cluster.require_keeper()
    with cluster.changing_faults():
        # Forget a kill and a pause, or the end of their time would end a later fault.
        kept = [
            one
            for one in cluster.injected.read()
            if one.server != files.name or one.traits.hits != "process"
        ]
        cluster.injected.put(kept)
    cluster.start(files)
    _wait_for_answer(cluster, files)
    for fault in cluster.faults():
        if fault.involves(files.name):
            cluster.say(f"Warning: {cluster.describe(fault)}")


def _wait_for_answer(cluster: LocalCluster, files: ServerFiles) -> None:
    async def is_answering() -> bool:
        async with open_session(cluster.token) as session:
            answer = await ask_server(session, files)
        return not answer.problem.startswith(NO_ANSWER)

    deadline = StartDeadline(SERVING_S, lambda: cluster.pids().values())
    while not asyncio.run(is_answering()):
        cluster.expect_running([files])
        if deadline.is_over():
            raise ClusterError(f"{files.name} {NO_ANSWER} within {SERVING_S:g} s")
        time.sleep(POLL_S)


def heal(cluster: LocalCluster, server: str = "") -> None:
    """End the faults of one server or of all, and wait until the servers without a fault serve.

    A server that was removed from the cluster is added again.
    """
    if not (cluster.pids() or cluster.keeper_pid()):
        raise ClusterError(
            f"no server is running; `{cluster.wording.up}` starts all of them"
        )
    chosen = [cluster.find_broken(server)] if server else cluster.servers
    names = [files.name for files in chosen]
    if server and _has_nothing_to_heal(cluster, names[0]):
        _mend_nothing(cluster, server, f"{names[0]} has no fault", cluster.faults())
        return
    with cluster.changing_faults():
        pids = cluster.pids()
        if not pids.keys() >= set(names):
            cluster.require_keeper()
        starting = _end(cluster, lambda one: any(map(one.involves, names)), pids)
    for files in starting:
        cluster.wait_for_start(files, pids.get(files.name))

    healed = f"healed {names[0]}" if server else "healed"
    left = [one for one in cluster.faults() if one.server not in names]
    hindering = [one for one in left if one.traits.hits != "clock"]
    sound = [
        files
        for files in cluster.servers
        if not any(one.involves(files.name) for one in hindering)
    ]
    if not possible_leaders(left, cluster.names):
        cluster.say(f"{healed}, but there is no majority yet")
        return
    # Whether servers with slow links or bad disks can elect a leader is not known, so wait for a
    # leader only if the others are a majority.
    if is_majority(sound, cluster.servers):
        try:
            asyncio.run(_until_serving(cluster, chosen, sound))
        except (TimeoutError, NodestateError) as error:
            raise ClusterError(f"not healed: {error}") from error
        asyncio.run(until_time_follows(cluster.servers, cluster.faults()))
    cluster.say(healed)


def _has_nothing_to_heal(cluster: LocalCluster, name: str) -> bool:
    if any(one.involves(name) for one in cluster.faults()):
        return False
    members = asyncio.run(cluster.ask_members())
    return not members or name in members


async def _until_serving(
    cluster: LocalCluster, chosen: Sequence[ServerFiles], sound: Sequence[ServerFiles]
) -> None:
    """Wait until the `sound` servers serve; on the way, add those of `chosen` that were removed."""
    # Leave out a paused server, which would only keep us waiting. A sound one may still be starting.
    out = taken_out(cluster.faults())
    present = [one for one in cluster.servers if one in sound or one.name not in out]
    async with open_session(cluster.token) as session:

        async def wait_for(awaited: Sequence[ServerFiles]) -> ServerFiles:
            return await wait_for_leader(
                session,
                present,
                awaited=awaited,
                within_s=SERVING_S,
                check=lambda: cluster.expect_running(sound),
                pids=lambda: cluster.pids().values(),
                advise=cluster.say,
            )

        # Ask the leader who is a member: a server learns of its removal late, or never.
        leader = await wait_for(())
        members = await ask_members(session, [leader]) or cluster.names
        removed = [files for files in chosen if files.name not in members]
        for files in removed:
            await add_member(files, leader, cluster.token)
            cluster.say(f"added {files.name} to the cluster again")
        awaited = [one for one in sound if one.name in members or one in removed]
        await wait_for(awaited)
        if removed:
            await until_agreed(session, awaited)


def wait_for_agreement(cluster: LocalCluster, failure: str) -> CaughtUp:
    """Wait until all servers vote and have caught up, or raise `ClusterError` with `failure`."""

    async def wait() -> CaughtUp:
        async with open_session() as session:
            return await until_agreed(
                session,
                cluster.servers,
                lambda: cluster.expect_running(cluster.servers),
            )

    try:
        return asyncio.run(wait())
    except TimeoutError as error:
        raise ClusterError(f"{failure}: {error}") from error

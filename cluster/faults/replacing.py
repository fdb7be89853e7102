"""Faults that destroy copies of the root keys, by replacing members or removing their keyrings.

The faults do only what the manual allows an operator to do, as fast as the manual allows. Only one
of them runs at a time.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final, Literal

from cluster.faults.catalogue import Act, fault
from cluster.faults.machine import real_stage
from cluster.history import Answer, Replacement, VariableVerb
from cluster.stage import WHOLE_S, Engine, Errand, Members

ASK_AGAIN_S: Final = 0.25


class _StuckError(Exception):
    """A membership change did not happen in time; the argument is its `Replacement` record."""


@fault(36, is_brief=True, is_lonely=True, servers_min=3)
async def replace(
    act: Act,
    *,
    how: Literal["emptied", "removed", "alone"] = "removed",
    alone_ms: int = 0,
) -> AsyncIterator[None]:
    """Replace the targets by empty servers, each as soon as the one before has its vote.

    With `how="emptied"`, a server loses its data but stays a member. With `"removed"`, it is
    removed and joins anew. With `"alone"`, the cluster first shrinks to the target. After
    `alone_ms`, each other server in turn replaces the only member, and then the cluster grows back.
    """
    stage = act.stage
    async with stage.destroying:
        try:
            if how == "alone":
                await _replace_alone(act, alone_ms / 1000)
            else:
                for name in act.targets:
                    await (_empty if how == "emptied" else _remove_and_add)(act, name)
        except _StuckError as error:
            # In the simulation other faults go on meanwhile, and may have left a server down.
            is_healthy = all(map(stage.is_running, stage.names)) and stage.is_whole()
            if stage.engine is Engine.REAL or is_healthy:
                stage.note(error.args[0])
            if stage.engine is Engine.REAL:
                await _add_missing(act)
    yield


async def _add_missing(act: Act) -> None:
    """Add the servers that a failed replacement left out, so that later checks do not fail too."""
    stage = act.stage
    await stage.allow(stage.configuration)
    members = stage.configuration()
    for name in stage.names:
        if members is not None and name not in members.votes:
            await stage.administer(name, "add", name)


async def _empty(act: Act, name: str) -> None:
    before = await _all_vote(act, name)
    with act.stage.excused(name):
        await act.stage.wipe(name)
    # Until the leader has noticed the empty disk, the configuration still says "voter".
    await _until(act, name, "got no vote", lambda now: now.at_index > before.at_index)
    await _voted(act, name)


async def _remove_and_add(act: Act, name: str) -> None:
    await _all_vote(act, name)
    await _remove(act, name)
    await _add(act, name)


async def _replace_alone(act: Act, alone_s: float) -> None:
    lone = act.target
    others = [name for name in act.stage.names if name != lone]
    await _all_vote(act, lone)
    for name in others:
        await _remove(act, name)
    await asyncio.sleep(alone_s)
    for name in others:
        await _add(act, name)
        await _remove(act, lone)
        lone = name
    for name in act.stage.names:
        if name != lone:
            await _add(act, name)


async def _remove(act: Act, name: str) -> None:
    """Remove a member, and wipe its data directory as soon as the removal is certain."""
    await _until(
        act, name, "was not removed", lambda now: name not in now.votes, "remove"
    )
    with act.stage.excused(name):
        await act.stage.wipe(name, joins=True)


async def _add(act: Act, name: str) -> None:
    await _until(act, name, "was not added", lambda now: name in now.votes, "add")
    await _voted(act, name)


async def _voted(act: Act, name: str) -> None:
    await _until(act, name, "got no vote", lambda now: now.votes.get(name, False))
    act.see("a member was replaced")
    act.stage.note(Replacement(server=name, at_ns=act.stage.now()))


async def _all_vote(act: Act, name: str) -> Members:
    stage = act.stage

    def is_whole(now: Members) -> bool:
        return all(now.votes.get(one) for one in stage.names) and stage.is_whole()

    return await _until(act, name, "found no whole cluster", is_whole)


async def _until(
    act: Act,
    name: str,
    what: str,
    is_done: Callable[[Members], bool],
    errand: Errand | None = None,
) -> Members:
    """Wait until the cluster's configuration satisfies `is_done`, and return that configuration.

    Meanwhile the operator's request `errand`, if any, is sent again and again. It goes straight to
    the leader: a request through another server could be held up, and arrive during a later step.
    Raises `_StuckError` after `WHOLE_S`.
    """
    stage, loop = act.stage, asyncio.get_running_loop()
    give_up_at_s = loop.time() + WHOLE_S

    def wanted() -> Members | None:
        now = stage.configuration()
        return now if now is not None and is_done(now) else None

    while (found := wanted()) is None:
        if loop.time() > give_up_at_s:
            raise _StuckError(_failure(act, name, what, errand))
        if errand is not None and (leader := stage.leader()) is not None:
            await stage.administer(leader, errand, name)
        await stage.wait_until(wanted, ASK_AGAIN_S)
    return found


def _failure(act: Act, name: str, what: str, errand: Errand | None) -> Replacement:
    stage, now_ns = act.stage, act.stage.now()
    failure = f"{what} within {WHOLE_S:g} s"
    if errand is not None and stage.engine is Engine.REAL:
        answers = real_stage(act).errand_answers
        answer = answers.get((errand, name), "there was no leader to ask")
        failure += f": {answer}"
    waited = (now_ns - int(WHOLE_S * 1e9), now_ns)
    return Replacement(server=name, at_ns=now_ns, failure=failure, waited=waited)


@fault(31, is_lonely=True)
async def lose_keyring(act: Act, *, is_emptied: bool = False) -> AsyncIterator[None]:
    """Remove or empty the keyring of running servers, write a variable, and kill them.

    When the fault ends, the backed-up keys are added to the keyring files, as an operator would do.
    The backups are not restored if the write was acknowledged while no disk had a key: the servers
    have then lost the variables.
    """
    stage = act.stage

    async def put(path: str) -> bool:
        answer = await stage.variables.ask(act.target, VariableVerb.PUT, path)
        return answer is Answer.DONE

    async with stage.destroying:
        if not all(map(stage.read_keyring, act.targets)):
            await put(f"{act.name}/before")
        backups = {name: stage.read_keyring(name) for name in act.targets}
        for name, backup in backups.items():
            act.see(f"{name} lost its keys", bool(backup))
            stage.put_keyring(name, b"" if is_emptied else None)
        if await put(f"{act.name}/after"):
            if not any(map(stage.read_keyring, stage.names)):
                backups.clear()
            for name in act.targets:
                with stage.excused(name):
                    stage.kill(name)
        yield
        for name, backup in backups.items():
            lines = (stage.read_keyring(name) + b"\n" + backup).split()
            stage.put_keyring(
                name, b"".join(one + b"\n" for one in dict.fromkeys(lines))
            )

"""Tests that `raw_exec` finds its own processes, and no others, even if its files are
lost or damaged.
"""

import asyncio
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from nodestate.agents.host.drivers import kept_process
from nodestate.agents.host.folders import unmount_secrets
from nodestate.agents.host.tree import remove_tree
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.hosts import WITH_A_CHILD, kill_all_in, script, take_pids
from tests.agents.runs import leave, opened, start_of
from tests.local.running import is_alive
from tests.waiting import soon

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not psutil.LINUX, reason="only Linux shows open files"),
]
RUN = f"kept/{ALLOCATION_ID}/web"


@pytest.fixture
def data(tmp_path):
    yield tmp_path / "data"
    kill_all_in(tmp_path)


async def leave_running(data, text=WITH_A_CHILD):
    """Return the start, and the processes: the supervisor, the task, and any child."""
    start = start_of(data, script(text))
    async with opened(data) as driver:
        await leave(driver.running(start))
    return start, await take_pids(Path(start.launch["directory"], "pids"))


async def until_gone(processes):
    await soon(lambda: not any(map(is_alive, processes)))


def damage(data, pattern, how):
    (path,) = data.glob(pattern) if pattern else [data]
    if how == "empty":
        path.write_bytes(b"")
    elif how == "flip":
        text = path.read_text().replace("started", "rtarted").replace("kept", "jept")
        path.write_text(text)
    elif how == "moved":
        path.rename(data.parent / "elsewhere")
    else:
        unmount_secrets(path)
        remove_tree(path)
    if make := {"file": Path.touch, "folder": Path.mkdir, "fifo": os.mkfifo}.get(how):
        make(path)


@pytest.mark.parametrize(
    ("pattern", "how"),
    [
        (pattern, how)
        for pattern, hows in {
            "kept": "file",
            "kept/*": "missing file",
            RUN: "missing file moved",
            f"{RUN}/record": "missing empty flip folder fifo",
            f"{RUN}/bell": "missing file fifo",
            f"{RUN}/orders": "missing folder fifo",
            "sessions": "file",
            "sessions/*": "empty flip folder",
        }.items()
        for how in hows.split()
    ],
)
async def test_a_task_is_taken_up_and_stopped_though_its_files_are_damaged(
    data, pattern, how
):
    start, processes = await leave_running(data)
    damage(data, pattern, how)

    async with opened(data) as driver:
        assert await driver.allocation_ids() == {ALLOCATION_ID}
        async with driver.taken_up(start) as run:
            assert all(map(is_alive, processes))
            run.ask_to_stop(signal.SIGTERM)
            assert (await run.wait()).code == -signal.SIGTERM
        assert not any(map(is_alive, processes[1:]))
        if how == "file":  # it must not stand in the way of the next run
            await leave(driver.running(start))


@pytest.mark.parametrize("is_of_0_3_0", [False, True])
async def test_the_tasks_of_a_lost_data_directory_are_stopped_by_their_signal(
    data, monkeypatch, is_of_0_3_0
):
    if is_of_0_3_0:
        monkeypatch.setattr(kept_process, "marked_environment", lambda _: None)
    text = f"trap ': >{data}/told' INT; sleep 300 & echo $PPID $$ $! >pids; wait"
    _, processes = await leave_running(data, text)
    damage(data, "", "missing")

    async with opened(data, keeps_tasks=False) as driver:
        assert await driver.allocation_ids() == {ALLOCATION_ID}
        await driver.release(ALLOCATION_ID)

    assert not any(map(is_alive, processes[1:]))
    assert (data / "told").exists()


async def test_the_later_of_two_runs_of_a_task_is_taken_up_and_the_earlier_killed(data):
    _, first = await leave_running(data)
    damage(data, RUN, "missing")
    start, second = await leave_running(data)

    async with opened(data) as driver:
        await leave(driver.taken_up(start))

    assert not any(map(is_alive, first))
    assert all(map(is_alive, second))


def wandering(data, prefix):
    """Return a script whose child leaves the data directory."""
    child = f"{prefix} /bin/sh -c 'echo $1 $$ >$0; exec sleep 300'"
    return f'own=$PWD; cd {data.parent}; {child} $own/pids "$PPID $$"; exit 1'


@pytest.mark.parametrize(
    ("prefix", "lost"),
    [("", ""), ("setsid", ""), ("env -i", ""), ("setsid", "kept sessions")],
)
async def test_nothing_is_left_of_a_task_whose_supervisor_was_killed(
    data, prefix, lost
):
    start, processes = await leave_running(data, wandering(data, prefix))
    processes[0].kill()
    await until_gone(processes[:2])
    for name in lost.split():
        damage(data, name, "missing")

    async with opened(data) as driver, driver.taken_up(start) as run:
        assert run is None
        assert not any(map(is_alive, processes))


@pytest.mark.parametrize("keeps_tasks", [False, True])
@pytest.mark.parametrize(
    ("prefix", "number"),
    [("setsid", signal.SIGKILL), ("env -i", signal.SIGKILL), ("", signal.SIGSTOP)],
)
async def test_a_kill_ends_all_processes_though_the_supervisor_is_killed_or_frozen(
    data, keeps_tasks, prefix, number
):
    start = start_of(data, script(wandering(data, prefix)))
    async with (
        opened(data, keeps_tasks=keeps_tasks) as driver,
        driver.running(start) as run,
    ):
        processes = await take_pids(Path(start.launch["directory"], "pids"))
        processes[0].send_signal(number)
        run.kill()
        assert (await run.wait()).code == -signal.SIGKILL

    assert not any(map(is_alive, processes))


async def test_an_exit_code_outlasts_any_flipped_bit_and_the_loss_of_the_fifos(data):
    start, processes = await leave_running(
        data, f"trap 'exit 1' INT; {WITH_A_CHILD} & wait"
    )
    processes[1].send_signal(signal.SIGINT)
    await until_gone(processes)
    content = (data / RUN / "record").read_bytes().rstrip(b" ")
    (data / RUN / "record").write_bytes(content.replace(b"exited 1", b"exited 0", 1))
    damage(data, f"{RUN}/bell", "missing")
    damage(data, f"{RUN}/orders", "folder")

    async with opened(data) as driver, driver.taken_up(start) as run:
        ended = await run.wait()

    assert ended.code == 1
    for bit in range(8 * len(content)):
        flipped = (int.from_bytes(content) ^ 1 << bit).to_bytes(len(content))
        assert kept_process.read_lines(flipped)["exited"] == f"1 {ended.at_ns}"


async def test_killing_a_tasks_leftovers_spares_a_shell_a_reused_pid_and_other_tasks(
    data,
):
    start, processes = await leave_running(data)
    kill_all_in(data)
    _, others = await leave_running(data.with_name("data2"))
    sibling = start_of(data, script(WITH_A_CHILD, "web2"))
    async with opened(data) as driver:
        await leave(driver.running(sibling))
    siblings = await take_pids(Path(sibling.launch["directory"], "pids"))

    with ExitStack() as stack:

        def stranger(text, *options, **how):
            words = ["setsid", *options, "sh", "-c", text]
            one = stack.enter_context(subprocess.Popen(words, **how))
            stack.callback(one.kill)
            (data / "sessions" / str(one.pid)).touch()
            return one

        own, terminal = start.launch["directory"], os.openpty()
        for end in terminal:
            stack.callback(os.close, end)
        text = f"echo $$ >{data}/pids; exec sleep 300"
        stranger(text, cwd=own, env=os.environ | {"NOMAD_ALLOC_ID": ALLOCATION_ID})
        others += await take_pids(data / "pids")
        stranger(
            text, "-c", cwd=own, stdin=terminal[1], env=start.launch["environment"]
        )
        others += await take_pids(data / "pids")
        daemon = stranger(f"sleep 300 & echo $! >{data}/pids", cwd=data.parent)
        others += await take_pids(data / "pids")
        await asyncio.to_thread(daemon.wait)
        record = data / RUN / "record"
        old, new = (f"session {one.pid}\n" for one in (processes[0], daemon))
        record.write_text(record.read_text().replace(old, new))

        async with opened(data) as driver:
            async with driver.taken_up(start) as run:
                assert run is None
            assert all(map(is_alive, siblings))
            await driver.release(ALLOCATION_ID)

        assert all(map(is_alive, others))


async def test_running_tasks_belong_to_a_moved_data_directory_not_to_its_old_path(data):
    await leave_running(data)
    shutil.move(data, moved := data.with_name("moved"))

    async with opened(data) as new, opened(moved) as old:
        assert await new.allocation_ids() == set()
        assert await old.allocation_ids() == {ALLOCATION_ID}


async def test_a_forged_secrets_dir_variable_adds_no_allocation_id(data):
    await leave_running(
        data, f"export NOMAD_SECRETS_DIR={data}/alloc/../a/secrets; {WITH_A_CHILD}"
    )

    async with opened(data) as driver:
        assert await driver.allocation_ids() == {ALLOCATION_ID}


async def test_the_same_path_in_another_mount_namespace_is_another_directory(data):
    start = start_of(data, script(""))
    text = f"mount -t tmpfs none {data} && echo mounted && read line"
    other = await asyncio.create_subprocess_shell(
        f"exec unshare -m setsid sh -c '{text}'",
        env=start.launch["environment"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        if not await other.stdout.readline():
            pytest.skip("needs the right to mount")
        async with opened(data) as driver:
            assert await driver.allocation_ids() == set()
    finally:
        await other.communicate(b"\n")


async def test_a_kill_needs_no_supervisor_and_writes_nothing_to_the_disk(
    data, monkeypatch
):
    start = start_of(data, script(WITH_A_CHILD))
    async with opened(data) as driver, driver.running(start) as run:
        parent, *tasks = await take_pids(Path(start.launch["directory"], "pids"))
        (orders,) = data.glob("kept/*/web/orders")
        os.utime(orders, (0, 0))
        monkeypatch.setattr(run, "thaw", lambda: None)
        parent.suspend()  # as deaf as one of 0.5.0 that writes to a frozen disk

        run.kill()

        await until_gone(tasks)
        parent.resume()
        assert (await run.wait()).code == -signal.SIGKILL
        if psutil.LINUX:
            assert (orders.stat().st_mtime, orders.stat().st_atime) == (0, 0)

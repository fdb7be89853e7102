"""Tests the agent's flags `-task-user`, `-allow-user` and `-task-cgroups`, with real tasks."""

import os
import pwd
from functools import partial
from pathlib import Path
from secrets import token_hex

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host.drivers import cgroups
from nodestate.agents.host.drivers.commands import run_to_end
from nodestate.agents.host.drivers.process import Processes
from nodestate.agents.host.facts import HostSpec
from nodestate.errors import ConfigError
from tests.agents import test_host
from tests.agents.assigned import assigned
from tests.agents.hosts import kill_all_in, script, take_pids
from tests.agents.runs import leave, opened, start_of
from tests.agents.test_kept_tasks import ON_CUE, host  # noqa: F401  a fixture
from tests.local.running import is_alive
from tests.waiting import soon

# ruff: noqa: F811  the fixture
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


@pytest.fixture
def flags(monkeypatch):
    return lambda **given: monkeypatch.setattr(
        test_host, "HostSpec", partial(HostSpec, **given)
    )


@pytest.mark.parametrize("user", ["", "daemon"])
async def test_a_task_owns_its_templates_and_reads_nothing_of_the_agent(
    host, flags, user
):
    flags(task_user="nobody", allowed_users=("daemon",))
    template = {"DestPath": "local/a/b", "EmbeddedTmpl": "text", "Perms": "600"}
    text = (
        "id -un; cat local/a/b ../../../node.json ../../../records/*; touch local/a/c"
    )

    async with host.running():
        host.add("batch", script(text, User=user, Templates=[template]))
        await host.becomes("complete")

    assert host.output == [user or "nobody", "text"]


async def test_a_user_that_is_not_allowed_is_refused(host, flags):
    flags(task_user="nobody")

    async with host.running():
        host.add("batch", script("", User="root"))
        await host.becomes("failed")

    assert "-allow-user" in host.stored.task_states["web"].events[-1].display_message


@pytest.mark.parametrize(
    "given", [{"task_user": "no-such"}, {"allowed_users": ("root",)}]
)
async def test_an_agent_refuses_to_start_with_an_unknown_task_user_or_with_allow_user_alone(
    host, flags, given
):
    flags(**given)

    with pytest.raises(ConfigError, match="-task-user"):
        async with host.running():
            pass


@pytest.mark.parametrize("user", ["", "daemon"])
async def test_a_task_started_before_the_task_user_flag_restarts_as_its_old_user(
    host, flags, user
):
    processes = await host.leave_running("service", script(ON_CUE, User=user))
    private = [host.path, host.path / "node.json", host.record.parent, host.record]
    (volume := host.path / "volume").mkdir()
    for path in (*private, volume):  # as an agent that was not root has left them
        os.chown(path, pwd.getpwnam("daemon").pw_uid, -1)
    flags(task_user="nobody")

    async with host.keeping():
        reported = len(host.cluster.reports)
        await soon(lambda: host.cluster.reports[reported:])
        assert all(map(is_alive, processes))
        await host.end_with(1, processes)
        _, task = await host.pids()

    assert task.username() == (user or "root")
    assert {path.owner() for path in private} == {"root"}
    assert volume.owner() == "daemon"


async def test_a_sticky_disk_goes_to_the_new_user_without_what_it_links_to(host, flags):
    flags(task_user="nobody")
    files = [host.files / "web/local/a/b", host.files / "alloc/data/c"]

    async with host.running():
        for path in files:
            path.parent.mkdir(parents=True)
            path.touch()
        (host.files / "web/local/soft").symlink_to(host.path)
        (host.files / "web/local/hard").hardlink_to(host.path / "node.json")
        host.add("batch", script(""))
        await host.becomes("complete")

    assert {path.owner() for path in files} == {"nobody"}
    assert host.path.owner() == (host.path / "node.json").owner() == "root"


@pytest.fixture
def driver(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "AGENT_OOM_SCORE", 0)

    def open_in(root, **options):
        make = partial(Processes, is_enabled=True, cgroups=cgroups.Cgroups(root))
        return opened(tmp_path, make, **options)

    yield open_in
    kill_all_in(tmp_path)


@pytest.fixture
def cgroup(tmp_path):
    mounts = (Path("/sys/fs/cgroup", name) for name in ("", "unified"))
    try:
        (mount,) = (one for one in mounts if (one / "cgroup.controllers").exists())
        (own := mount / f"test-{token_hex(4)}").mkdir()
    except OSError, ValueError:
        pytest.skip("cannot make a cgroup (v2)")
    yield own
    kill_all_in(tmp_path)
    for path, _, _ in os.walk(own, topdown=False):
        Path(path).rmdir()


async def test_a_tasks_cgroup_holds_its_commands_and_its_end_kills_every_child(
    tmp_path, driver, cgroup
):
    hidden = "(cd /; exec env -i setsid sleep 60) & echo $PPID $! >pids; wait"
    start = start_of(tmp_path, script(hidden, User="nobody"))
    async with driver(cgroup) as first:
        await leave(first.running(start))
    supervisor, child = await take_pids(Path(start.launch["directory"], "pids"))

    async with driver(cgroup) as second, second.taken_up(start) as run:
        words = ["cat", "/proc/self/cgroup"]
        async with run.executing(words, start.launch, has_tty=False) as command:
            output = await run_to_end(command, 4096)
        supervisor.kill()
        await run.wait()

    assert output.endswith(b".scope/task")
    await soon(lambda: not is_alive(child))
    assert not list(cgroup.glob("*/*.scope"))


@pytest.mark.parametrize("keeps_tasks", [False, True])
@pytest.mark.parametrize("kills", [0, 1])
async def test_cgroup_limits_are_set_and_an_oom_kill_is_reported(
    tmp_path, driver, monkeypatch, keeps_tasks, kills
):
    # Plain files stand in for the kernel's: few test machines hand out the controllers.
    monkeypatch.setattr(cgroups, "_controllers", lambda _: cgroups.CONTROLLERS)
    text = f"cd {tmp_path}/*.slice/*/task && echo oom_kill {kills} >memory.events"
    own = {"Cpu": {"CpuShares": 500}, "Memory": {"MemoryMB": 32, "MemoryMaxMB": 64}}
    assignment = assigned(AllocatedResources={"Tasks": {"web": own}})
    start = start_of(tmp_path, script(text))._replace(assignment=assignment)

    async with (
        driver(tmp_path, keeps_tasks=keeps_tasks) as one,
        one.running(start) as run,
    ):
        assert (await run.wait())[:2] == (0, bool(kills))

    assert one.fingerprint().features == {"memory_limits"}
    assert (tmp_path / run.cgroup / "memory.max").read_text() == str(64 << 20)
    assert (tmp_path / run.cgroup / "../cpu.weight").read_text() == "50"


async def test_without_cgroups_tasks_run_and_the_agent_says_so_once(tmp_path, driver):
    start = start_of(tmp_path, script("exit 3"))

    with capture_logs() as lines:
        async with driver(tmp_path) as one, one.running(start) as run:
            assert (await run.wait()).code == 3

    assert sum("no cgroups" in line["event"] for line in lines) == 1
    assert not one.fingerprint().features
    assert one.fingerprint().warning == "no memory limits"

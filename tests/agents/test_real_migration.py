"""Tests `migrate` in `ephemeral_disk` with three real servers, and a real agent at each."""

import asyncio
import json
import os
import re
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodestate.client import Client
from nodestate.client_tls import client_context
from nodestate.errors import NodestateError, ResponseError
from nodestate.model.allocation import failure_text
from nodestate.wire.nodes import DrainSpec
from tests.agents.hosts import agent, script
from tests.agents.joined import job
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.cluster.running import RunningCluster
from tests.releases import unpack_release
from tests.waiting import read_soon, soon

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        sys.platform != "linux", reason="names Linux's loopback interface"
    ),
]


@asynccontextmanager
async def site_in(path, *, is_guarded, code=None):
    """Run the servers, with ACLs and TLS if `is_guarded`; `start(n)` runs an agent at server n.

    `code` is the folder of the servers' release, if that is not this checkout.
    """
    settings, environment, tls = {}, {}, None
    if is_guarded:
        authority = make_authority()
        cert, key = write_pair(path, "server", server_pair(authority))
        settings = {"acl_enabled": True, "http_tls_cert": cert, "http_tls_key": key}
        environment["NODESTATE_CACERT"] = write_authority(path, authority)
        tls = client_context(ca_cert=environment["NODESTATE_CACERT"])
    cluster = RunningCluster(path, count=3, settings=settings)
    urls = [one.url for one in cluster.servers]
    async with AsyncExitStack() as stack:
        stack.callback(cluster.destroy)
        for process in cluster.processes.values():
            process.start(code and {"PYTHONPATH": str(code)})
        anybody = await stack.enter_async_context(Client(urls[0], tls=tls))

        async def has_leader():
            try:
                return await anybody.status.leader()
            except NodestateError:
                return False

        await soon(has_leader)
        token = (await anybody.acl.bootstrap()).secret_id if is_guarded else ""

        def start(number, code=None):
            reach = {"NODESTATE_ADDR": urls[number], "NODESTATE_TOKEN": token}
            reach |= {"PYTHONPATH": str(code)} if code else {}
            data, name = path / f"node{number}", f"-name=node{number}"
            return stack.enter_context(agent(data, name, **reach, **environment))

        yield SimpleNamespace(
            client=await stack.enter_async_context(
                Client(urls[0], tls=tls, token=token)
            ),
            strangers=[
                await stack.enter_async_context(Client(x, tls=tls)) for x in urls
            ],
            start=start,
            address=urls[0],
            path=path,
        )


def identity(site, number):
    saved = json.loads((site.path / f"node{number}/node.json").read_text())
    return saved["ID"], saved["SecretID"]


async def allocation_on(site, number, status):
    def chosen(found):
        return [
            x
            for x in found
            if (x.node_name, x.client_status) == (f"node{number}", status)
        ]

    found = await read_soon(partial(site.client.jobs.allocations, "db"), chosen)
    return chosen(found)[0]


async def run_and_drain(site, text, *, code=None):
    """Run a task on node 0, and drain that node to node 1; return the two agents.

    `code` is the folder of the release that node 0 runs.
    """
    first = site.start(0, code)
    group = {
        "EphemeralDisk": {"SizeMB": 10, "Migrate": True},
        "ReschedulePolicy": {
            "Delay": 5 * 10**9,
            "DelayFunction": "constant",
            "Unlimited": True,
        },
        "Update": {"MinHealthyTime": 1},
    }
    await site.client.jobs.register(
        job("db", script(text, KillTimeout=10**11), group=group)
    )
    await allocation_on(site, 0, "running")
    await soon(lambda: list(site.path.glob("node0/alloc/*/web/ready")))
    second = site.start(1)
    await read_soon(
        site.client.nodes.list, lambda x: [y.status for y in x] == ["ready"] * 2
    )
    await site.client.nodes.drain(
        identity(site, 0)[0], DrainSpec(deadline=3600 * 10**9)
    )
    return first, second


async def drain_back(site):
    """Open node 0 again, and drain node 1."""
    await site.client.nodes.drain(identity(site, 0)[0], None, mark_eligible=True)
    await site.client.nodes.drain(identity(site, 1)[0], DrainSpec(deadline=-1))


def migration_events(allocation):
    events = allocation.task_states["web"].events
    return [x.display_message for x in events if x.type == "Disk Migration"]


@pytest.mark.parametrize("is_guarded", [False, True])
async def test_a_drain_moves_the_last_write_and_only_the_replacements_node_may_read_it(
    tmp_path, is_guarded
):
    text = (
        f"trap 'until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo last >>local/f; exit' INT;"
        "echo start >>local/f; echo s >secrets/$NOMAD_ALLOC_ID;"
        "head -c 3000000 /dev/urandom >>../alloc/data/large; touch ready; sleep 300 & wait"
    )
    async with site_in(tmp_path, is_guarded=is_guarded) as site:
        await run_and_drain(site, text)
        new = await allocation_on(site, 1, "pending")
        site.start(2)
        await read_soon(site.client.nodes.list, lambda found: len(found) == 3)
        own_id, own_secret = identity(site, 1)
        for stranger in site.strangers:  # the leader and both followers
            ask = stranger.agents.previous_disk
            assert (await ask(own_id, own_secret, new.id, 0)).may_pass
            for node_id, secret, status in (
                (*identity(site, 2), 404),
                (own_id, identity(site, 2)[1], 403),
            ):
                with pytest.raises(ResponseError) as refusal:
                    await ask(node_id, secret, new.id, 0)
                assert refusal.value.status == status
        (tmp_path / "go").touch()
        new = await allocation_on(site, 1, "running")
        late = await site.strangers[0].agents.previous_disk(
            own_id, own_secret, new.id, 0
        )
        assert (late.page, late.fault) == ("", "the allocation waits for no disk")

        (old,) = tmp_path.glob("node0/alloc/*-*")
        here = tmp_path / "node1/alloc" / new.id
        await soon((here / "web/ready").exists)
        assert (here / "web/local/f").read_text().split() == ["start", "last", "start"]
        large = (here / "alloc/data/large").read_bytes()
        assert large[:3_000_000] == (old / "alloc/data/large").read_bytes()
        assert [one.name for one in (here / "web/secrets").iterdir()] == [new.id]
        assert migration_events(new)[1:] == ["Copied 3000011 bytes"]


@pytest.mark.release
async def test_a_copy_outlasts_a_crash_of_each_agent_and_a_forced_gc(tmp_path):
    text = "[ -e local/f ] || head -c 100000000 /dev/urandom >local/f; touch ready; exec sleep 300"
    async with site_in(tmp_path, is_guarded=False) as site:
        first, second = await run_and_drain(site, text)
        await soon(lambda: list(tmp_path.glob("node1/alloc/*.new/web/local/f")))
        first.kill()
        second.kill()
        first.wait()
        second.wait()
        await site.client.operator.collect_garbage()
        site.start(1)
        site.start(0)
        new = await allocation_on(site, 1, "running")

        old, copied = sorted(tmp_path.glob("node*/alloc/*/web/local/f"))
        assert old.read_bytes() == copied.read_bytes()
        assert migration_events(new)[-1] == "Copied 100000000 bytes"


@pytest.mark.release
@pytest.mark.parametrize("are_servers_old", [False, True])
async def test_a_disk_moves_from_and_to_an_agent_of_0_14_0(
    tmp_path, monkeypatch, are_servers_old
):
    unpack_release("0894f7b", old := tmp_path / "old")
    monkeypatch.chdir(tmp_path)  # `python -m` would find the checkout first
    text = (
        "head -c 700000 /dev/urandom >>local/f; truncate -s +3M local/f; echo end >>local/f;"
        "truncate -s +1M local/f; touch ready; exec sleep 300"
    )

    async def written_on(number):
        id_ = (await allocation_on(site, number, "running")).id
        here = tmp_path / f"node{number}/alloc" / id_
        await soon((here / "web/ready").exists)
        return (here / "web/local/f").read_bytes()

    code = old if are_servers_old else None
    async with site_in(tmp_path, is_guarded=False, code=code) as site:
        await run_and_drain(site, text, code=old)
        (first,) = (x.read_bytes() for x in tmp_path.glob("node0/alloc/*/web/local/f"))
        second = await written_on(1)
        await drain_back(site)
        third = await written_on(0)

        node = await site.client.nodes.read(identity(site, 0)[0])
        assert node.attributes["nodestate.version"] == "0.14.0"
        assert (len(second), len(third)) == (2 * len(first), 3 * len(first))
        assert second.startswith(first)
        assert third.startswith(second)


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="gives a file away")
async def test_a_disk_that_cannot_be_copied_stays_and_is_taken_over_on_its_own_node(
    tmp_path,
):
    text = (
        "echo start >>local/f; chown 71 local/f; chmod 600 local/f; ln local/f tmp/f;"
        "touch ready; exec sleep 300"
    )
    async with site_in(tmp_path, is_guarded=False) as site:
        await run_and_drain(site, text)
        failed = await allocation_on(site, 1, "failed")
        assert "'web/local/f': it has a hard link" in failure_text(failed.task_states)
        await drain_back(site)
        new = await allocation_on(site, 0, "running")

        here = tmp_path / "node0/alloc" / new.id
        await soon((here / "web/ready").exists)
        assert (here / "web/local/f").read_text().split() == ["start", "start"]
        assert migration_events(new)[-1].startswith("Took over")


async def shell(site, text):
    """Run commands as an operator would, and return their output."""
    text = f'nodestate() {{ {sys.executable} -m nodestate "$@"; }}\n{text}'
    environment = {"PATH": os.environ["PATH"], "NODESTATE_ADDR": site.address}
    process = await asyncio.create_subprocess_exec(
        "sh", "-ec", text, env=environment, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


def forgotten_disks(capfd):
    """Return the directories that node 1 has logged since the last call."""
    line = r"forgotten disk.*?(/[^\s\"]*/node1/alloc/[-\w]+)"
    return re.findall(line, capfd.readouterr().err)


def steps_of_the_guide():
    guide = Path(__file__).parents[2] / "docs/operate/backup-and-recovery.md"
    section = guide.read_text().partition("### Go on with either copy of a disk")[2]
    return section.split("```")[1].splitlines()[2:]


@pytest.mark.release
async def test_after_a_restore_the_guide_goes_on_with_either_copy_of_a_disk(
    tmp_path, capfd
):
    text = "echo $NOMAD_ALLOC_ID >>local/f; touch ready; exec sleep 300"
    group = {"EphemeralDisk": {"SizeMB": 10, "Migrate": True}}
    group |= {"Update": {"MaxParallel": 0}}
    backup = tmp_path / "backup.snap"

    async def running_on(number):
        """Return the running allocation's id, and the ids of all that have written its disk."""
        id_ = (await allocation_on(site, number, "running")).id
        here = tmp_path / f"node{number}/alloc" / id_
        await soon((here / "web/ready").exists)
        return id_, (here / "web/local/f").read_text().split()

    async def restore():
        await site.client.operator.restore_snapshot(backup, keep_work=False)

    async def move_and_restore(*, skipped_count):
        await site.client.nodes.drain(identity(site, 0)[0], DrainSpec(deadline=-1))
        taker, _ = await running_on(1)
        # The disk goes on to an allocation that `job status` cannot name.
        await site.client.jobs.register(job("db", script(f"  {text}"), group=group))
        await allocation_on(site, 1, "complete")
        _, rows = await running_on(1)
        await restore()
        await allocation_on(site, 0, "failed")
        status = await shell(site, "nodestate job status db")
        assert f"allocation {taker[:8]} on node node1" in status
        names = {
            "OLD": re.search(r"(/\S+) is out of date", status)[1],
            "NEW": (await soon(lambda: forgotten_disks(capfd)))[-1],
            "JOB": "db",
            "ssh NODE": "",
        }
        steps = "\n".join(steps_of_the_guide()[skipped_count:])
        await shell(site, re.sub("|".join(names), lambda x: names[x[0]], steps))
        return rows

    async with site_in(tmp_path, is_guarded=False) as site:
        site.start(0)
        await site.client.jobs.register(job("db", script(text), group=group))
        first, _ = await running_on(0)
        site.start(1)
        await read_soon(
            site.client.nodes.list, lambda x: [y.status for y in x] == ["ready"] * 2
        )
        with backup.open("wb") as file:
            await site.client.operator.save_snapshot(file.write)

        await move_and_restore(skipped_count=2)
        second, rows = await running_on(0)
        assert rows == [first, second]

        newer_rows = await move_and_restore(skipped_count=0)
        third, rows = await running_on(0)
        assert (len(newer_rows), rows) == (4, [*newer_rows, third])

        # The disk comes back through two allocations that node 0 never hears of.
        await site.client.nodes.drain(identity(site, 0)[0], DrainSpec(deadline=-1))
        fourth, _ = await running_on(1)
        await site.client.jobs.register(job("db", script(f" {text}"), group=group))
        await allocation_on(site, 1, "complete")
        await running_on(1)
        await drain_back(site)
        last, newest_rows = await running_on(0)
        assert fourth in newest_rows
        await restore()
        await read_soon(
            partial(site.client.jobs.allocations, "db"),
            lambda x: any(y.client_status == "running" and y.id != first for y in x),
        )
        id_, rows = await running_on(0)
        assert (newest_rows[-1], rows) == (last, [*newest_rows, id_])

"""Tests that no read's index goes back, and that every change of an answer ends a blocking query.

Clients repeat all reads that can block, while commands of every kind are applied. They call the
handlers as the server does, but without a socket. So a query that still waits once everything has
run was not woken.
"""

import asyncio
import re
from hashlib import sha256
from random import Random
from types import SimpleNamespace

import pytest
from multidict import CIMultiDict

from nodestate.fsm.snapshot import encode_pieces
from nodestate.jobspec.submission import read_submission
from nodestate.model.acl import MANAGEMENT, RoleLink
from nodestate.model.command import (
    AddRestorePiece,
    AdvanceDeployments,
    BeginRestore,
    DeleteNodePools,
    FailDeployment,
    FinishRestore,
    PauseDeployment,
    PromoteDeployment,
    RevertJob,
    ScaleJob,
    SetAllocationHealth,
    SetJobStability,
    UpdateSetting,
    UpsertNodePools,
)
from nodestate.model.job import JobKey
from nodestate.model.node import NodePool, NodeStatus
from nodestate.model.settings import SchedulerSettings
from nodestate.server.api.call import HttpCall
from tests.build import id_of
from tests.fakes import settle
from tests.fsm import acls, entries, work
from tests.fsm.entries import N1, N2, START_NS
from tests.server.api.leading import service
from tests.server.api.working import schedule

MANAGER, READER = acls.secret_of(1), acls.secret_of(2)
JOBS = JobKey(("default", "web")), JobKey(("team", "web"))
RULES = (
    'namespace "default" { policy = "read" } node { policy = "read" }',
    'namespace "*" { policy = "read" } node { policy = "read" } node_pool "*" { policy = "read" }',
    'namespace "team" { policy = "read" } node { policy = "read" }',
    'node { policy = "read" }',
    'namespace "default" { capabilities = ["list-jobs"] }',
)
ALLOCATIONS = tuple(f"{number:08x}-a110-4000-8000-000000000000" for number in range(4))
PATHS = (
    "/v1/nodes",
    "/v1/nodes?prefix=0000",
    "/v1/jobs",
    "/v1/jobs?prefix=w",
    "/v1/jobs?namespace=*&meta=true",
    "/v1/allocations",
    "/v1/allocations?namespace=*",
    "/v1/allocations?prefix=00",
    "/v1/evaluations",
    "/v1/evaluations?namespace=*",
    "/v1/evaluations?status=complete",
    "/v1/namespaces",
    "/v1/namespace/team",
    "/v1/node/pools",
    "/v1/node/pool/gpu",
    "/v1/node/pool/default/nodes",
    "/v1/node/pool/default/jobs",
    "/v1/acl/policies",
    "/v1/acl/policy/reader",
    "/v1/acl/policy/other",
    "/v1/acl/roles",
    f"/v1/acl/role/{acls.R1}",
    "/v1/acl/role/name/role-11",
    "/v1/acl/tokens",
    f"/v1/acl/token/{acls.A2}",
    "/v1/deployments",
    *(
        f"/v1/node/{id_of(key)}{part}"
        for key in (N1,)
        for part in ("", "/allocations", "/drain")
    ),
    *(
        f"/v1/job/{id_}{part}?namespace={namespace}"
        for namespace, id_ in JOBS
        for part in (
            "",
            "/summary",
            "/versions",
            "/allocations",
            "/evaluations",
            "/deployments",
        )
    ),
    *(f"/v1/allocation/{id_}" for id_ in ALLOCATIONS),
)


STEPS = 250
ASKING = 12
"""How many clients ask, or look whether they were answered, after each command."""


class Client:
    """Reads one path again and again, each time with the index of its last answer."""

    def __init__(self, api, path, secret):
        self.api = api
        self.path = path
        self.secret = secret
        self.index = 0
        self.answer = (0, b"")
        self.waiting = None
        self.connection = api.server()
        self.connection.transport = SimpleNamespace(get_extra_info=lambda _: None)

    async def read(self, index=0):
        """Return status, index and body; an error has no index."""
        joint = "&" if "?" in self.path else "?"
        path = f"{self.path}{joint}index={index}" if index else self.path
        request = SimpleNamespace(
            method="GET",
            raw_path=path,
            path=path,
            body_exists=False,
            rel_url=SimpleNamespace(raw_path=path.partition("?")[0]),
            headers=CIMultiDict({"X-Nomad-Token": self.secret}),
            transport=self.connection.transport,
            protocol=self.connection,
        )
        middleware = self.api.server.request_handler.__self__
        target = middleware._resolve(request)
        route = target.place.resource.by_method["GET"]
        call = HttpCall(
            middleware._backend,
            request,
            target.place.id_text,
            target.query_text,
            self.api.clock.monotonic_s(),
        )
        reply = await middleware._answer(call, route)
        assert reply.status not in {400, 500}, (path, bytes(reply.body.plain))
        told = re.search(rb"X-Nomad-Index: (\d+)", reply.headers)
        return reply.status, int(told[1]) if told else 0, bytes(reply.body.plain)

    def ask(self):
        """Begin to wait for what is newer than the last answer."""
        if self.waiting is None:
            self.waiting = asyncio.create_task(self.read(self.index))

    async def look(self):
        """Take an answer that has come; where none has, none may be due."""
        waiting = self.waiting
        if waiting is None:
            return
        if not waiting.done():
            status, index, body = await self.read()
            if (status, body) == self.answer:
                assert index >= self.index or not index, (
                    f"the index of {self.path} went back"
                )
                return
            # What is shown of a drain may take a moment.
            await self.api.clock.step(1.1)
            assert waiting.done(), f"{self.path} waits, though its answer is new"
        self.waiting = None
        status, index, body = waiting.result()
        self.answer = status, body
        if index:
            assert index >= self.index, f"the index of {self.path} went back"
            self.index = index


class World(work.Working):
    """Applies commands of all kinds to the state of an API, chosen by chance."""

    def __init__(self, api, random):
        super().__init__(state=api.replica.state())
        self.api = api
        self.random = random
        self.saved = []

    def apply(self, command):
        """Apply through the API's replica, which wakes who waits."""
        self.index = self.api.replica.applied_index() + 1
        if "seed" in command.__struct_fields__:
            seed = self.index.to_bytes(16, "big")
            command = work.replace(command, seed=seed)
        return SimpleNamespace(outcome=self.api.replica.apply(command))

    def step(self):
        """Apply one command, or those of a restore."""
        about = self.random.choices(
            (self.about_nodes, self.about_work, self.about_rights, self.restore),
            weights=(6, 20, 2, 1),
        )[0]
        if about == self.restore:
            self.restore()
            return
        try:
            command = self.random.choice([*about()])()
        except ValueError, KeyError, IndexError:
            return  # there is nothing that it could be about
        self.apply(command)

    def about_nodes(self):
        key = self.random.choice((N1, N2))
        word = self.random.choice((NodeStatus.READY, NodeStatus.DOWN))
        eligible = self.random.choice(("eligible", "ineligible"))
        for _ in range(9):
            yield lambda: entries.register(
                entries.registration(key, node_resources=work.ROOM)
            )
        yield lambda: entries.status(word, key)
        yield lambda: entries.emit("x", node_key=key)
        yield lambda: entries.drain(node_key=key)
        yield lambda: entries.stop_drain(node_key=key, mark_eligible=True)
        yield lambda: entries.eligibility(eligible, key)
        yield lambda: entries.evaluate(key)
        yield lambda: entries.purge(key)
        pool = NodePool(name="gpu", description=str(self.index))
        yield lambda: UpsertNodePools(at_ns=START_NS, pools=(pool,))
        yield lambda: DeleteNodePools(at_ns=START_NS, names=("gpu",))
        yield lambda: UpdateSetting(at_ns=START_NS, setting=SchedulerSettings())

    def about_work(self):
        state, random = self.state, self.random
        of, key = random.choice(JOBS), random.choice((N1, N2))
        sent = work.job(of[1], namespace=of[0], priority=random.randrange(1, 9))
        # An id is never used again in another namespace: ids are chosen by chance.
        ids = ALLOCATIONS[JOBS.index(of) :: len(JOBS)]
        free = [id_ for id_ in ids if id_ not in state.allocations]
        for _ in range(3):
            yield lambda: work.register_job(sent)
            yield lambda: self.plan(work.placement(random.choice(free), key), of=of)
            yield lambda: self.ending(of=of)
        yield lambda: work.stop_job(of, is_purge=random.random() < 0.5)
        yield lambda: work.evaluate_job(of)
        yield lambda: work.collect(
            *state.allocations, evaluations=tuple(state.evaluations)
        )
        for known in state.allocations.values():
            stop = work.stop(known.id, known.node_key)
            yield lambda stop=stop, of=known.job_key: self.plan(stop, of=of)
            yield lambda id_=known.id: work.mark(id_)
            told = work.reported(known.id, random.choice(("running", "complete")))
            yield lambda told=told, key=known.node_key: work.report(told, node_key=key)

    def about_rights(self):
        rules = self.random.choice(RULES)
        name = self.random.choice(("reader", "other"))
        for _ in range(3):
            yield lambda: acls.put_policies(**{name: rules})
            yield lambda: acls.put_tokens(acls.new_token(2))
        yield lambda: acls.delete_policies("other")
        yield lambda: acls.put_roles(acls.role(11, name))
        yield lambda: acls.put_roles(acls.role(11, name), is_new=False)
        yield lambda: acls.delete_roles(acls.R1)
        yield lambda: acls.change_token(2, policies=("reader", "other"))
        link = RoleLink(id=acls.R1)
        yield lambda: acls.change_token(2, policies=("reader",), roles=(link,))
        yield lambda: acls.delete_tokens(acls.A2)

    def restore(self):
        """Bring an earlier state back; mostly, remember one."""
        if not self.saved or self.random.random() < 0.3:
            self.saved = [
                one for one in encode_pieces(self.state.shallow_copy()) if one
            ]
            return
        whole = b"".join(self.saved)
        begin = BeginRestore(
            at_ns=START_NS,
            restore_id="r",
            byte_count=len(whole),
            sha256=sha256(whole).digest(),
        )
        self.accept(begin)
        for number, piece in enumerate(self.saved):
            self.accept(
                AddRestorePiece(
                    at_ns=START_NS, restore_id="r", number=number, piece=piece
                )
            )
        self.accept(FinishRestore(at_ns=START_NS, restore_id="r"))


async def begin(make_api, kind, seed):
    limits = {"watchers_max": 1000, "watchers_per_client_max": 1000}
    api = await make_api(acl_enabled=True, **limits)
    world = kind(api, Random(seed))
    world.accept(acls.put_policies(reader=RULES[0]))
    manager = acls.new_token(1, type=MANAGEMENT, policies=None)
    world.accept(acls.put_tokens(manager, acls.new_token(2)))
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.sweep
async def test_no_reads_index_goes_back_and_every_changed_answer_wakes_its_blocking_query(
    make_api, seed
):
    world = await begin(make_api, World, seed)
    api, random = world.api, world.random
    clients = [Client(api, path, who) for path in PATHS for who in (MANAGER, READER)]

    for step in range(STEPS):
        world.step()
        if step % 50 == 20 and world.state.evaluations:
            path = f"/v1/evaluation/{random.choice([*world.state.evaluations])}"
            for part in ("", "/allocations"):
                clients += [Client(api, path + part, who) for who in (MANAGER, READER)]
        asking = random.sample(clients, ASKING)
        for client in asking:
            client.ask()
        await settle()
        for client in asking:
            await client.look()

    for client in clients:
        if client.waiting is not None:
            client.waiting.cancel()


class DeployingWorld(World):
    """The same with the real scheduler, and jobs that are deployed and scaled."""

    def about_nodes(self):
        attributes = {"driver.raw_exec": "1"}
        node = entries.registration(N1, node_resources=work.ROOM, attributes=attributes)
        for _ in range(6):
            yield lambda: entries.register(node)
        yield lambda: entries.status(NodeStatus.DOWN, N1)
        yield lambda: entries.purge(N1)

    def about_work(self):
        choice, now = self.random.choice, {"at_ns": START_NS, "seed": b""}
        key, number, flag = choice(JOBS), choice((0, 1, 2)), choice((True, False))
        sent = service(
            choice("12"),
            2,
            choice((None, {"Min": 0, "Max": 3 + number})),
            Canary=number,
            AutoRevert=flag,
        )
        job, _, _ = read_submission(sent, namespace=key[0], region="global")
        for _ in range(2):
            yield lambda: work.register_job(job)
        yield lambda: work.stop_job(key, is_purge=flag)
        yield lambda: ScaleJob(key=key, group="grp", count=number or None, **now)
        yield lambda: RevertJob(key=key, version=number, **now)
        yield lambda: SetJobStability(
            key=key, version=number, is_stable=flag, at_ns=START_NS
        )
        yield lambda: work.replace(
            work.collect(*self.state.allocations),
            deployment_ids=tuple(self.state.deployments),
        )
        latest = self.state.latest_deployment(key)
        if latest is None:
            return
        ids = tuple(one.id for one in self.state.allocations_in(latest))
        yield lambda: PauseDeployment(id=latest.id, is_paused=flag, **now)
        yield lambda: PromoteDeployment(id=latest.id, is_all=True, **now)
        yield lambda: FailDeployment(id=latest.id, **now)
        yield lambda: AdvanceDeployments(ids=(latest.id,), **now)
        yield lambda: SetAllocationHealth(id=latest.id, healthy_ids=ids, **now)
        for status in ("running", "running", "complete"):
            yield lambda status=status: work.report(work.reported(choice(ids), status))

    def paths(self):
        """Yield the reads of deployments and scaling, and of each such record there is."""
        for kind in ("deployments", "scaling/policies"):
            yield from (f"/v1/{kind}", f"/v1/{kind}?namespace=*")
        for namespace, id_ in JOBS:
            for part in ("versions", "deployments", "deployment", "scale"):
                yield f"/v1/job/{id_}/{part}?namespace={namespace}"
        for id_ in self.state.deployments:
            for part in ("", "allocations/", "progress/"):
                yield f"/v1/deployment/{part}{id_}"
        yield from (f"/v1/scaling/policy/{id_}" for id_ in self.state.scaling_policies)
        yield from (f"/v1/allocation/{id_}" for id_ in self.state.allocation_ids[:1])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.sweep
async def test_deployment_and_scaling_indexes_never_go_back_and_changes_end_waits(
    make_api, seed
):
    world = await begin(make_api, DeployingWorld, seed)
    clients = {}
    asking = []

    for _ in range(STEPS):
        if world.random.random() < 0.3:
            schedule(world.api)
        else:
            world.step()
        await settle()
        # Those of the step before: they wait by now, also for what has gone since.
        for client in asking:
            await client.look()
        wanted = [(path, who) for path in world.paths() for who in (MANAGER, READER)]
        for key in set(wanted) - clients.keys():
            clients[key] = Client(world.api, *key)
        asking = [clients[key] for key in world.random.sample(wanted, ASKING)]
        for client in asking:
            client.ask()
        await settle()

    assert any(b"PlacedAllocs" in one.answer[1] for one in clients.values())
    for client in clients.values():
        if client.waiting is not None:
            client.waiting.cancel()

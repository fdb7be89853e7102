"""A blocking read of services or variables is woken by its own changes, and by no others."""

import asyncio
from collections import namedtuple
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from nodestate.errors import RpcError
from nodestate.fsm.state import VARIABLES, State
from nodestate.model.acl import secret_digest
from nodestate.model.node_id import node_key
from nodestate.model.settings import VERSION
from nodestate.server.calls import changes
from nodestate.server.calls.services import Choice
from nodestate.watches.watch import Waiter
from tests.build import new_state
from tests.fsm.work import instance, update_services
from tests.server.api.guarding import KINDS, guard
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import still_waits
from tests.server.rpc.test_task_tokens import grant, token_of

MANAGER = KINDS["management"]
OWN = "nomad/jobs/web"
ALL_VARIABLES = """
namespace "default" {
  variables {
    path "*" { capabilities = ["read", "list"] }
  }
}
"""

Read = namedtuple("Read", "method fields path query")


def service(name, **more):
    spelled = {"PerPage": "per_page", "NextToken": "next_token"}
    query = {spelled.get(k, k.lower()): v for k, v in more.items()}
    fields = {"ServiceName": name, **more}
    return Read("ServiceRegistration.GetService", fields, f"service/{name}", query)


def variable(path):
    return Read("Variables.Read", {"Path": path}, f"var/{path}", {})


def variables(prefix, namespace="default"):
    fields = {"Prefix": prefix, "Namespace": namespace}
    query = {"prefix": prefix, "namespace": namespace}
    return Read("Variables.List", fields, "vars", query)


def names(namespace="default"):
    query = {"namespace": namespace}
    return Read("ServiceRegistration.List", {"Namespace": namespace}, "services", query)


class World:
    """A task that reads, and the writes around it; `woken` counts wake-ups in the server."""

    def __init__(self, guarded, agent, token, protocol):
        self.guarded, self.api, self.agent = guarded, guarded.api, agent
        self.token, self.protocol = token, protocol
        self.allocation_id = guarded.allocation_of("web")
        self.woken = 0

    def instance(self, name, number, **fields):
        id_ = f"{name}{number}"
        return instance(self.allocation_id, id_, service_name=name, **fields)

    def ranked(self, name, key="k"):
        """Return instances of a service, in the order in which the key chooses them."""
        made = [self.instance(name, number) for number in range(5)]
        return sorted(made, key=Choice(1, key).rank)

    async def register(self, *instances, removed=()):
        node_id, secret = self.guarded.busy_node()
        proof = {"node_key": node_key(node_id), "secret": secret_digest(secret)}
        command = update_services(*instances, removed=removed, **proof)
        assert self.guarded.apply(command).index

    async def write(self, path, method="PUT"):
        body = {"Items": {"a": "b"}} if method == "PUT" else None
        answer = await self.guarded.ask(method, f"/v1/var/{path}", MANAGER, body)
        assert answer.status in {200, 204}, answer.text

    async def restore(self, content):
        restored = await restore(self.api, content, X_Nomad_Token=MANAGER)
        assert restored.status == 200, restored.text

    def shift_indexes(self, offset):
        """Show agents higher indexes than the log's, as after a takeover."""
        state = self.api.replica.state()
        version = replace(state.settings[VERSION], agent_index_offset=offset)
        state.put(State.settings, version)

    async def ask(self, read, index=0):
        """Return the index and the content of an answer."""
        if self.protocol == "rpc":
            reply = await self.agent.call(
                read.method, AuthToken=self.token, MinQueryIndex=index, **read.fields
            )
            return reply.pop("Index"), reply
        query = urlencode(read.query | {"index": index})
        answer = await self.guarded.get(f"/v1/{read.path}?{query}", self.token)
        if answer.status == 403:
            raise RpcError(answer.text)
        assert answer.status in {200, 404}, answer.text
        return answer.index, answer.body

    async def waiting(self, read, index):
        """Return a blocking read that waits; fail if it is answered."""
        asking = asyncio.create_task(self.ask(read, index))
        waiting_count = self.api.services.waiting_count
        await self.api.until(
            lambda: asking.done() or self.api.services.waiting_count > waiting_count
        )
        assert not asking.done(), asking.result()
        self.woken = 0
        return asking

    async def check(self, read, other, own):
        """Make changes that are nothing to a read, and one that alters its answer."""
        index, before = await self.ask(read)
        await other(0)
        asking = await self.waiting(read, index)
        await other(1)
        await still_waits(self.api)
        # A choice and a list of variables share their keys with changes that do not count.
        if "Choose" not in read.fields and read.method != "Variables.List":
            assert self.woken == 0
        self.woken = 0
        await own()
        assert self.woken
        answer = await asking
        assert answer == await self.ask(read)
        assert answer[1] != before
        # So does a client that was between two queries meanwhile.
        await other(2)
        assert (await self.ask(read, index))[1] == answer[1]


@pytest.fixture
def make_world(serve, monkeypatch):
    async def make(protocol, *, acl_enabled):
        served = await serve(acl_enabled=acl_enabled)
        guarded = await guard(served.api)
        agent = await served.connect(*guarded.busy_node())
        token = await token_of(agent, guarded.allocation_of("web"))
        world, wake = World(guarded, agent, token, protocol), Waiter.wake

        def count(waiter):
            world.woken += 1
            wake(waiter)

        monkeypatch.setattr(Waiter, "wake", count)
        await world.write("first")
        await world.register(world.instance("first", 0))
        await world.ask(service("first"), 1)  # from now on the server remembers changes
        return world

    return make


@pytest.fixture(params=["rpc", "http", "rpc with acls", "http with acls"])
async def world(make_world, request):
    protocol, *acls = request.param.split()
    return await make_world(protocol, acl_enabled=bool(acls))


@pytest.fixture(params=["rpc", "http"])
async def with_acls(make_world, request):
    return await make_world(request.param, acl_enabled=True)


@pytest.mark.sweep
async def test_a_service_query_wakes_only_for_its_own_instances(world):
    def other(number):
        return world.register(world.instance("db", number))

    one, moved = world.instance("web", 0), world.instance("web", 0, port=81)
    for own in (
        lambda: world.register(one),
        lambda: world.register(moved),
        lambda: world.register(removed=[one]),
    ):
        await world.check(service("web"), other, own)
        await world.register(removed=[world.instance("db", n) for n in range(3)])


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["job/web", "allocation/{}"])
async def test_a_query_for_a_jobs_or_allocations_services_wakes_only_for_those(
    make_world, owner
):
    world = await make_world("http", acl_enabled=True)
    world.token, state = MANAGER, world.api.replica.state()
    other = state.allocations[world.guarded.allocation_of("team-web")]
    secret = state.node_secrets[other.node_key]

    async def elsewhere(number):
        one = instance(other.id, f"db{number}")
        world.guarded.apply(
            update_services(one, node_key=other.node_key, secret=secret)
        )

    read = Read("", {}, f"{owner.format(world.allocation_id)}/services", {})
    await world.check(read, elsewhere, lambda: world.register(world.instance("web", 0)))


@pytest.mark.sweep
async def test_a_choose_query_wakes_only_if_its_selection_changes(world):
    best, second, third, *worse = world.ranked("web")
    read = service("web", Choose="2|k")

    async def other(_):
        await world.register(*worse)
        await world.register(removed=worse)

    async def elsewhere(number):
        await world.register(world.instance("db", number))

    await world.register(second)
    await world.check(read, elsewhere, lambda: world.register(third))
    await world.check(read, other, lambda: world.register(best))
    await world.check(read, other, lambda: world.register(removed=[second]))


@pytest.mark.sweep
@pytest.mark.parametrize("part", [{"Filter": "Port == 81"}, {"PerPage": 1}])
async def test_a_choose_query_over_a_subset_of_instances_misses_no_change(
    with_acls, part
):
    world, choice = with_acls, Choice(1, "k")
    others = [world.instance("web", number) for number in range(1, 30)]
    first = world.instance("web", 0, port=81)
    assert min(map(choice.rank, others)) < choice.rank(first)
    await world.register(*others)

    await world.check(
        service("web", Choose="1|k", **part),
        lambda number: world.register(world.instance("db", number)),
        lambda: world.register(first),
    )


async def test_a_choose_query_wakes_only_for_a_new_selection_after_a_takeover_too(
    make_world,
):
    world = await make_world("rpc", acl_enabled=False)
    world.shift_indexes(10**15)
    best, second, *worse = world.ranked("web")
    await world.register(second)

    await world.check(
        service("web", Choose="1|k"),
        lambda number: world.register(worse[number]),
        lambda: world.register(best),
    )


@pytest.mark.slow
async def test_a_choose_query_on_the_last_page_misses_no_change(with_acls):
    world, choice = with_acls, Choice(1, "k")
    others = [world.instance("web", number) for number in range(30)]
    last = world.instance("web", 99)
    assert min(map(choice.rank, others)) < choice.rank(last)
    await world.register(*others)

    await world.check(
        service("web", Choose="1|k", NextToken=f"default.{last.id}"),
        lambda number: world.register(world.instance("db", number)),
        lambda: world.register(last),
    )


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("protocol", "offset"), [("http", 0), ("rpc", 0), ("rpc", 10**15)]
)
async def test_a_server_that_is_behind_the_client_misses_no_change(
    make_world, protocol, offset
):
    world = await make_world(protocol, acl_enabled=True)
    world.shift_indexes(offset)
    best, second, third, *_ = world.ranked("web")
    await world.register(best, second, third)
    read = service("web", Choose="1|k")
    # Another server has shown `second`, after the next entry.
    asking = await world.waiting(read, world.api.replica.applied_index() + 1 + offset)

    await world.register(removed=[best])
    await world.register(removed=[second])

    assert world.woken
    assert await asking == await world.ask(read)


@pytest.mark.slow
@pytest.mark.parametrize("namespace", ["default", "*"])
async def test_a_templates_list_of_services_wakes_for_names_and_tags(
    make_world, namespace
):
    world = await make_world("rpc", acl_enabled=namespace == "*")
    web, tagged = world.instance("web", 0), world.instance("web", 0, tags=("new",))

    async def other(_):
        await world.register(world.instance("first", 1))
        await world.register(world.instance("first", 1, port=81))
        await world.register(removed=[world.instance("first", 1)])

    await world.check(names(namespace), other, lambda: world.register(web))
    await world.check(names(namespace), other, lambda: world.register(removed=[web]))
    await world.register(web, world.instance("web", 1))
    await world.check(names(namespace), other, lambda: world.register(tagged))


@pytest.mark.sweep
@pytest.mark.parametrize("namespace", ["default", "*"])
async def test_a_service_list_that_is_not_a_templates_wakes_for_each_new_instance(
    with_acls, namespace
):
    """A proxy may wait on the list alone, and then read each service again."""
    world, read = with_acls, names(namespace)
    if world.protocol == "rpc":
        world.token = MANAGER
    index, _ = await world.ask(read)
    asking = await world.waiting(read, index)

    await world.register(world.instance("first", 1))

    assert world.woken == 1
    assert (await asking)[0] == (await world.ask(read, index))[0] > index


@pytest.mark.slow
async def test_a_variable_wakes_for_its_lock_and_not_for_a_renewal(with_acls):
    world, lock = with_acls, {"TTL": "1h"}

    async def send(operation):
        path = f"/v1/var/{OWN}?lock-{operation}"
        answer = await world.guarded.ask("PUT", path, MANAGER, {"Lock": lock})
        assert answer.status == 200, answer.text
        if operation == "acquire":
            lock["ID"] = answer.json["Lock"]["ID"]

    for read in variable(OWN), variables(OWN):
        await world.check(read, lambda _: world.write("first"), lambda: send("acquire"))
        asking = await world.waiting(read, (await world.ask(read))[0])
        await send("renew")
        assert world.woken == 0
        await send("release")
        assert world.woken == 1
        assert await asking == await world.ask(read)
        del lock["ID"]


@pytest.mark.sweep
async def test_a_variable_query_wakes_only_for_its_own_creation_update_or_deletion(
    world,
):
    def other(number):
        return world.write(f"{OWN}/{number}")

    for method in "PUT", "PUT", "DELETE":
        await world.check(
            variable(OWN), other, lambda method=method: world.write(OWN, method)
        )


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("namespace", ["default", "*"])
async def test_a_list_of_variables_wakes_for_its_prefix(world, namespace):
    async def other(_):
        await world.write("nomad/jobs")
        if namespace != "*":
            await world.write(f"{OWN}?namespace=team")

    for method in "PUT", "PUT", "DELETE":
        await world.check(
            variables(OWN, namespace),
            other,
            lambda method=method: world.write(OWN, method),
        )


@pytest.mark.slow
async def test_a_list_of_variables_does_not_wake_for_hidden_ones(with_acls):
    await with_acls.check(
        variables(""),
        lambda _: with_acls.write("hidden"),
        lambda: with_acls.write(OWN),
    )


@pytest.mark.slow
async def test_a_variable_list_wakes_for_a_path_that_its_task_may_now_read(with_acls):
    world, state = with_acls, with_acls.api.replica.state()
    web = state.jobs["default", "web"]
    path = f"{OWN}/{web.task_groups[0].name}"
    older = replace(web, id=path.removeprefix("nomad/jobs/"), create_index=1)
    state.put(State.jobs, older)
    await world.write(path)
    index, before = await world.ask(variables(""))
    asking = await world.waiting(variables(""), index)

    state.remove(State.jobs, older.key)
    await world.write(path)

    assert world.woken == 1
    assert (await asking)[1] != before


@pytest.mark.slow
async def test_a_rekeyed_variable_does_not_end_a_blocking_list_query(with_acls):
    world, state = with_acls, with_acls.api.replica.state()
    await world.write(OWN)
    index, _ = await world.ask(variables(""))

    state.indexes[VARIABLES] = index + 1
    state.put(State.variables, replace(state.variables["default", OWN], key_id="new"))

    (await world.waiting(variables(""), index)).cancel()


@pytest.mark.sweep
@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_new_policy_wakes_a_blocking_list_of_variables(with_acls, is_restored):
    world = with_acls
    if is_restored:  # then the indexes of agents have an offset
        await world.restore(snapshot_of(world.api.replica.state()))
    await world.ask(variables(""), 1)

    await world.check(
        variables(""),
        lambda _: world.write("nomad/jobs/web?namespace=team"),
        lambda: grant(world.guarded, ALL_VARIABLES, JobID="web"),
    )


@pytest.mark.slow
async def test_a_tasks_blocking_choose_query_fails_when_its_allocation_ends(with_acls):
    world, read = with_acls, service("none", Choose="1|k")
    asking = await world.waiting(read, (await world.ask(read))[0])

    report = {"ID": world.allocation_id, "ClientStatus": "running"}
    await world.agent.call("Node.UpdateAlloc", Alloc=[report])
    await still_waits(world.api)

    report["ClientStatus"] = "complete"
    await world.agent.call("Node.UpdateAlloc", Alloc=[report])

    with pytest.raises(RpcError):
        await asking


READS = [service("web"), service("web", Choose="1|k"), names()]
READS += [variable(OWN), variables(OWN)]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("how", ["restore", "install"])
async def test_blocking_queries_wake_for_a_replaced_state_and_for_later_changes(
    with_acls, how
):
    world, replica = with_acls, with_acls.api.replica
    web = world.instance("web", 0)

    async def register():
        await world.register(web)
        await world.write(OWN)

    async def remove():
        await world.register(removed=[web])
        await world.write(OWN, "DELETE")

    async def check(change):
        before = [await world.ask(read) for read in READS]
        indexes = [index for index, _ in before]
        asking = [await world.waiting(*one) for one in zip(READS, indexes, strict=True)]
        await change()
        for read, old, new in zip(READS, before, asking, strict=True):
            assert old[1] != (await new)[1] == (await world.ask(read, old[0]))[1]

    async def install():
        """Put another state in place, with changes of which no observer has heard."""
        old, new = replica.state(), new_state()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(old, "on_change", [])
            patch.setattr(replica.watch, "wake", lambda _: None)
            await remove()
        vars(new).update(vars(old), services=old.services.copy(), on_change=[])
        replica.install(new)

    saved = snapshot_of(replica.state())
    await register()
    await check(install if how == "install" else lambda: world.restore(saved))
    await check(register)


@pytest.mark.slow
async def test_a_change_dropped_from_the_change_buffer_is_not_missed(
    with_acls, monkeypatch
):
    monkeypatch.setattr(changes, "CHANGES_MAX", 4)
    world = with_acls
    await world.write(OWN)
    before = [await world.ask(read) for read in READS]

    await world.register(world.instance("web", 0))
    await world.write(OWN, "DELETE")
    for number in range(1, 4):
        await world.register(world.instance("first", number))
        await world.write("first")

    for read, (index, content) in zip(READS, before, strict=True):
        assert (await world.ask(read, index))[1] != content


async def test_a_query_with_index_1_returns_once_any_variable_was_written(served):
    api = served.api
    waiting = asyncio.create_task(api.get("/v1/var/a?index=1"))
    await api.until_waiting()
    await api.put("/v1/var/a", {"Items": {"a": "b"}})
    await waiting

    assert (await api.get("/v1/var/missing?index=1")).status == 404

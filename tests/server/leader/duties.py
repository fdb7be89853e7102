"""Stories that each give one service of the leader work for three jobs or nodes."""

from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.model import command as commands
from nodestate.model.batch import Periodic
from nodestate.model.job import Constraint, JobKey, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.node_id import key_of_id
from nodestate.model.outcome import ReadTroubles
from tests.fakes import settle
from tests.planning.clusters import roomy
from tests.planning.rolling import service
from tests.planning.works import SECOND_NS, group, job
from tests.server.leader.worlds import Clients, ask, heartbeat_of

NAMES = ("a", "bad", "c")
QUICK = ServerConfig(
    failover_heartbeat_ttl_s=86_400,
    heartbeat_ttl_s_min=1,
    heartbeat_grace_s=1,
    gc_interval_s=5,
    gc_jobs_after_s=1,
    gc_nodes_after_s=1,
)


def key_of(number):
    return key_of_id(roomy(number).id)


def beat_of(number):
    return replace(heartbeat_of(number), key=key_of(number))


class Site(Clients):
    """Three jobs or three nodes; in the tests of defects, the second is the bad one."""

    def named(self, name):
        return self.state.jobs.get(JobKey(("default", name)))

    def each(self, wanted):
        for name in NAMES:
            self.register(replace(wanted, id=name))
        return self

    def said(self):
        """Return the descriptions of all jobs and nodes that have one."""
        records = {
            key[1]: one for key, one in self.state.jobs.items()
        } | self.state.nodes
        return {
            name: one.status_description
            for name, one in records.items()
            if one.status_description
        }

    def of(self, name):
        return self.state.allocations_of(JobKey(("default", name)))

    async def troubles(self):
        return (await ask(self.services, ReadTroubles())).services

    async def change_leader(self):
        self.world.leadership.lose()
        await settle()
        self.world.leadership.gain()
        await settle()


def timed(spec="* * * * * * *", **fields):
    periodic = Periodic(specs=(spec,), **fields)
    return job(group(count=0), kind=JobType.BATCH, periodic=periodic)


# Each story gives a service work for three records, and returns which of them are done.


async def launches(site):
    site.each(timed("*/5 * * * * * *"))
    parents = set()

    def done():
        parents.update(one.parent_id for one in site.state.jobs.values())
        return [name in parents for name in NAMES]

    return done


async def placements(site):
    site.each(job(group(count=1)))
    return lambda: [bool(site.of(name)) for name in NAMES]


async def empty_drains(site):
    site.drain(1).drain(2).drain(3)
    return lambda: [not one.is_draining for one in site.state.nodes.values()]


async def migrations(site, deadline_s=3600):
    for number, name in enumerate(NAMES, 1):
        homes = Constraint(
            l_target="${node.unique.name}", operand="regexp", r_target=f"[{number}4]"
        )
        site.register(replace(job(group(count=1, constraints=(homes,))), id=name))
    await site.step(1)
    await site.obey().step(1)
    first = [site.of(name)[0].id for name in NAMES]
    site.add(roomy(4))
    for number in 1, 2, 3:
        site.drain(number, deadline_s)
    return lambda: [site.state.allocations[id_].is_migrating for id_ in first]


async def deadlines(site):
    site.each(service(count=1, progress_deadline=2 * SECOND_NS))
    latest = site.state.latest_deployment
    return lambda: [latest(site.named(name).key).status == "failed" for name in NAMES]


async def holds(site):
    for number in 1, 2, 3:
        until_ns = site.now_ns + SECOND_NS
        site.do(commands.SetHold, key=key_of(number), owner="x", until_ns=until_ns)
    return lambda: [not one.holds for one in site.state.nodes.values()]


async def life_times(site):
    reports = (commands.ConditionReport("disk", healthy=False, ttl=SECOND_NS),)
    for number in 1, 2, 3:
        key = key_of(number)
        site.apply(commands.SetConditions(at_ns=site.now_ns, key=key, reports=reports))
    return lambda: [not one.is_unhealthy for one in site.state.nodes.values()]


async def dead_jobs(site):
    site.each(job(group(count=0), kind=JobType.BATCH))
    return lambda: [site.named(name) is None for name in NAMES]


async def dead_nodes(site):
    for number in 1, 2, 3:
        site.set_status(number, NodeStatus.DOWN)
    return lambda: [key_of(number) not in site.state.nodes for number in (1, 2, 3)]


async def silences(site):
    for number in 1, 2, 3:
        await ask(site.services, beat_of(number))
    return lambda: [
        (one := site.state.node(key_of(number))) is None or one.is_silent
        for number in (1, 2, 3)
    ]

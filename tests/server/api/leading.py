"""The HTTP API with the leader's real services behind it, on a clock that tests move."""

import asyncio
import contextlib

from nodestate.config.settings import ServerConfig
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.leader.guard import SERVICE_FAILED
from nodestate.server.leader.services import LeaderServices
from tests.build import group_body, job_body
from tests.fakes import lone_watched_time, settle
from tests.server.api.conftest import NODE_PATH, SECRET, logger_into, running_api
from tests.server.api.working import add_node

ROUND_S = 2.0
"""The time that passes in one round: enough for the leader to act on an agent's report."""
ROUNDS_MAX = 50
BROKEN = "broken"
"""The release of a service that fails as soon as it starts."""


@contextlib.asynccontextmanager
async def leading_api(**settings):
    """Serve with scheduler, drainer and deployment watcher; no node misses a heartbeat."""
    settings = {"heartbeat_grace_s": 3600, **settings}
    async with running_api(**settings) as api:
        services = LeaderServices(
            config=ServerConfig(**settings),
            proposer=api.proposer,
            view=api.replica,
            leadership=api.leadership,
            watch=api.replica.watch,
            clock=api.clock,
            ids=api.ids,
            metrics=api.metrics,
            logger=logger_into(api.logs),
            keyring=api.services.keyring,
            watched_time=lone_watched_time(api.clock, api.replica),
            known_version=lambda: LATEST_VERSION,
        )
        api.leader_calls.answer_with(services.answer)
        running = asyncio.create_task(services.run())
        await settle()
        try:
            yield api
        finally:
            running.cancel()
            await asyncio.wait([running])
        assert not [line for line in api.logs if line["event"] == SERVICE_FAILED]


def service(release="1", count=3, scaling=None, **update):
    """Return the job `web` with an update block; a new `release` makes an update replace tasks."""
    group = group_body(Count=count, Update={"MaxParallel": 1, **update})
    group["Tasks"][0]["Env"] = {"RELEASE": release}
    if scaling is not None:
        group["Scaling"] = scaling
    return job_body(TaskGroups=[group])


class Site:
    """A leader and one node, whose agent reports when the test says so."""

    def __init__(self, api):
        self.api = api
        self.url = f"http://127.0.0.1:{api.port}"

    async def begin(self, job):
        """Register a job and have it scheduled once; return its deployment's id."""
        answer = await self.api.put("/v1/jobs", {"Job": job})
        assert answer.status == 200, answer.text
        await self.api.clock.step(ROUND_S)
        return str((await self.deployment())["ID"])

    async def deploy(self, job):
        """Register a job, let its deployment go as far as it can by itself, and return its id."""
        id_ = await self.begin(job)
        await self.come_to_rest()
        return id_

    async def deployment(self):
        return (await self.api.get("/v1/job/web/deployment")).json

    async def come_to_rest(self):
        for _ in range(ROUNDS_MAX):
            before = self.api.replica.applied_index()
            await self.round()
            if self.api.replica.applied_index() == before:
                return
        raise AssertionError("the leader never stops writing")

    async def round(self):
        """Send the agent's report of the allocations that changed, and let the leader act on it."""
        allocations = self.api.replica.state().allocations.values()
        if news := [*filter(None, map(self._news_of, allocations))]:
            await self.report(*news)
        await self.api.clock.step(ROUND_S)

    async def report(self, *allocations):
        body = {"SecretID": SECRET, "Alloc": allocations}
        answer = await self.api.put(f"{NODE_PATH}/allocations", body)
        assert answer.status == 200, answer.text

    async def serving(self, user):
        """Await `user` and return its result; play a round whenever a blocking query waits."""
        task = asyncio.ensure_future(user)
        for _ in range(ROUNDS_MAX):
            await self.api.until(
                lambda: task.done() or self.api.gauge("nodestate_api_waiters") > 0
            )
            if task.done():
                return task.result()
            await self.round()
        task.cancel()
        raise AssertionError("the program waits for ever")

    def _news_of(self, allocation):
        if allocation.is_client_terminal:
            return None
        if allocation.is_server_terminal:
            return {"ID": allocation.id, "ClientStatus": "complete"}
        status = allocation.deployment_status
        if status is not None and status.healthy is not None:
            return None
        job = self.api.replica.state().job_of(allocation)
        is_healthy = job.task_groups[0].tasks[0].env != {"RELEASE": BROKEN}
        return {
            "ID": allocation.id,
            "ClientStatus": "running" if is_healthy else "failed",
            "DeploymentStatus": {"Healthy": is_healthy},
        }


@contextlib.asynccontextmanager
async def running_site():
    async with leading_api() as api:
        await add_node(api)
        yield Site(api)

"""Tests templates that read the node's catalog with Consul's functions, in virtual time."""

import zlib

import pytest

from nodestate.agents.host.names.catalog import SAVED_NAME
from nodestate.errors import ResponseError
from nodestate.wire.services import FoundInstance, FoundName, NamesFound, ServiceStub
from tests.agents.cluster import unreachable
from tests.agents.test_templates import Host, Server, block, run, starts_with, tells
from tests.agents.virtual import task, virtual

STATUSES = block('WORD={{ range service "db|any" }}{{ .Status }},{{ end }}')


class Registry(Server):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.offered = {}

    def offer(self, name, *healths):
        """Give `NAMESPACE.SERVICE` an instance of each health, tagged with the namespace."""
        namespace, service = name.split(".")
        tags = (namespace,)
        found = [
            FoundInstance(namespace=namespace, tags=tags, health=x) for x in healths
        ]
        stubs = self.offered.get(f"{namespace}.", FoundName()).services
        stubs += (ServiceStub(service_name=service, tags=tags),)
        self.offered[name] = FoundName(instances=tuple(found))
        self.offered[f"{namespace}."] = FoundName(services=stubs)
        self.put()

    async def look_up_services(self, node_id, secret_id, names, wait_s):
        if set(names.values()) == {self.index} and not self.read_error:
            await self.changed.wait()
        if self.read_error:
            raise self.read_error
        found = {name: self.offered.get(name, FoundName()) for name in names}
        return NamesFound(index=self.index, names=found)


def started(node, path):
    host = Host(path)
    host.node = node
    host.client = node.client = Registry(node.cluster)
    host.client.offer("default.db", "passing")
    host.restart()
    return host


@virtual
async def test_the_service_function_follows_health_with_consuls_status_names(
    node, tmp_path
):
    host = started(node, tmp_path)
    host.client.offer("default.db", "", "warning", "pending", "stopping")
    run(host, STATUSES)
    await starts_with(host, "passing,warning,critical,")

    host.client.offer("default.db", "passing", "warning", "disconnected")
    await starts_with(host, "passing,warning,critical,")
    host.client.offer("default.db")
    await starts_with(host, "passing,warning,critical,", "")


@pytest.mark.parametrize(
    ("named", "more"), [((), ""), (("default",), "mail[default]1")]
)
@virtual
async def test_the_jobs_namespace_comes_before_those_that_the_operator_names(
    node, tmp_path, named, more
):
    host = started(node, tmp_path)
    node.agent.catalog.named_namespaces = named
    for name in "default.mail", "other.mail", "other.secret":
        host.client.offer(name, "passing")
    host.client.offer("team.db", "critical")
    text = "WORD={{ range services }}{{ .Name }}{{ .Tags }}{{ len (service .Name) }}{{ end }}"
    node.add("service", task(Templates=[block(text)]), fields={"Namespace": "team"})

    await starts_with(host, f"db[team]0{more}")


@virtual
async def test_the_service_function_waits_for_a_server_and_says_why(node, tmp_path):
    host = started(node, tmp_path)
    host.client.read_error = ResponseError(403, "no agent")
    run(host, STATUSES)
    assert "no agent" in await tells(host, "Cannot read health.service(db)")
    await starts_with(host)

    host.client.read_error = None
    await starts_with(host, "passing,")


@virtual
async def test_a_saved_catalog_answer_restarts_no_task(node, tmp_path):
    host = started(node, tmp_path)
    run(host, STATUSES)
    await starts_with(host, "passing,")
    store = node.machine.for_agent(keeps_tasks=True).store
    await store.replace(SAVED_NAME, zlib.compress(b'{"default.db": {}}'))

    host.client.read_error = unreachable()
    host.restart()
    await starts_with(host, "passing,")
    host.client.read_error = None
    host.client.offer("default.db", "warning")
    await starts_with(host, "passing,", "warning,")

"""Tests how templates treat service instances on a node that no server hears, in virtual time."""

import asyncio

import msgspec
import pytest

from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.client.messages import Reply
from nodestate.wire.nodes import TaskTokens
from nodestate.wire.services import NamesFound
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.cluster import FakeClient
from tests.agents.virtual import task, virtual
from tests.waiting import soon

HEALTHS = {
    "heard": {"Health": "passing"},
    "failing": {"Health": "critical"},
    "suspected": {"Health": "unreachable", "Unheard": "suspected"},
    "doubted": {"Health": "unreachable", "Unheard": "doubted"},
}
PORTS = "{{ range %s }}{{ .Port }}{{ end }}"
CONSULS = PORTS % 'service "db"'
NOMADS = PORTS % 'nomadService "db"'
PRIMARIES = [PORTS % f'{one} "primary.db"' for one in ("service", "nomadService")]
both_functions = pytest.mark.parametrize("text", [CONSULS, NOMADS])


class Registry(FakeClient):
    """Offers the service `db`. Ports count from 1, and the first instance is the primary."""

    def __init__(self, node, path, *states):
        super().__init__(node.cluster)
        self.node = node
        self.path = path
        self.offer(*states)
        node.client = self
        self.restart_agent()

    def restart_agent(self):
        self.node.start(folders=LocalFolders(self.path))

    def offer(self, *states):
        self.instances = [
            {
                "ID": str(port),
                "Port": port,
                "Datacenter": f"dc{port}",
                "Tags": ["primary"] if port == 1 else [],
                "CheckStatus": "passing",
                **HEALTHS[state],
            }
            for port, state in enumerate(states, start=1)
            if state != "gone"
        ]
        self.cluster.change()

    async def task_tokens(self, node_id, secret_id, allocation_id):
        return TaskTokens(tokens={"web": "task2.web"})

    async def _wait(self, index, wait_s):
        self._ask()
        if index:
            await self.cluster.wait_past(index, wait_s)
        self._ask()

    async def look_up_services(self, node_id, secret_id, names, wait_s):
        await self._wait(min(names.values()), wait_s)
        answer = {"Instances": self.instances, "Services": [{"ServiceName": "db"}]}
        found = dict.fromkeys(names, answer)
        return msgspec.convert(
            {"Index": self.cluster.index, "Names": found}, NamesFound
        )

    async def read_as_task(self, token, path, parameters, query):
        await self._wait(query.index, query.wait_s)
        listed = [
            one
            for one in self.instances
            if one["Health"] == "passing"
            or ("Unheard" in one and parameters.get("unheard") == "true")
        ]
        headers = {"X-Nomad-Index": str(self.cluster.index)}
        return Reply(200, headers, msgspec.json.encode(listed))

    async def run(self, *blocks, kind="service"):
        self.node.add(kind, task(Templates=list(blocks)))
        await soon(lambda: self.node.machine.runs)

    async def starts(self):
        """Let changes take effect, and return the variable `WORD` at each start of the task."""
        await asyncio.sleep(3)
        return [one.launch["environment"].get("WORD") for one in self.node.machine.runs]

    async def holds(self, text):
        file = self.path / ALLOCATION_ID / "web/local/file"
        async with asyncio.timeout(3):
            await soon(lambda: file.read_text() == text)


def restarting(text):
    fields = {"DestPath": "local/env", "Envvars": True, "Splay": 0}
    return {"EmbeddedTmpl": f"WORD={text}", **fields}


def quiet(text, **fields):
    plain = {"DestPath": "local/file", "ChangeMode": "noop", "Splay": 0}
    return {"EmbeddedTmpl": text, **plain, **fields}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "word"),
    [
        (CONSULS, "12"),
        (NOMADS, "12"),
        (PORTS % 'nomadService 1 "key" "db"', "1"),
        ('{{ range service "db|any" }}{{ .Status }}{{ end }}', "passingpassing"),
        (PORTS % 'service "db" "critical"', ""),
    ],
)
@virtual
async def test_a_suspected_instance_restarts_no_task_whose_template_reads_the_service(
    node, tmp_path, text, word
):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(text), kind="batch")

    for state in "suspected", "heard":
        registry.offer(state, "heard")
        assert await registry.starts() == [word]


@pytest.mark.sweep
@both_functions
@pytest.mark.parametrize("end", ["gone", "doubted"])
@virtual
async def test_a_task_with_a_template_restarts_once_an_instances_node_is_down_or_disconnected(
    node, tmp_path, text, end
):
    registry = Registry(node, tmp_path, "suspected", "heard")
    await registry.run(restarting(text))

    registry.offer(end, "heard")

    await soon(lambda: len(node.machine.runs) > 1)
    assert await registry.starts() == ["12", "2"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "fields", "before", "after"),
    [
        (CONSULS, {}, "12", "2"),
        (NOMADS, {"ChangeMode": "signal", "ChangeSignal": "SIGCONT"}, "12", "2"),
        (PORTS % 'nomadService 1 "key" "db"', {}, "1", "2"),
    ],
)
@virtual
async def test_a_template_that_does_not_restart_drops_a_suspected_instance_at_once(
    node, tmp_path, text, fields, before, after
):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(text), quiet(text, **fields))

    registry.offer("suspected", "heard")

    await registry.holds(after)
    assert await registry.starts() == [before]


@pytest.mark.slow
@both_functions
@virtual
async def test_a_suspected_instance_is_rendered_for_a_new_task_and_after_an_agent_restart(
    node, tmp_path, text
):
    registry = Registry(node, tmp_path, "suspected", "heard")
    await registry.run(restarting(text), quiet(text))

    registry.restart_agent()
    await asyncio.sleep(5)
    registry.offer("heard", "heard")

    await registry.holds("12")
    assert await registry.starts() == ["12"]


@pytest.mark.sweep
@pytest.mark.parametrize("text", [*PRIMARIES, PORTS % 'service "db@dc1"'])
@pytest.mark.parametrize("state", ["suspected", "doubted"])
@virtual
async def test_a_template_keeps_a_suspected_instance_if_no_other_instance_matches(
    node, tmp_path, text, state
):
    registry = Registry(node, tmp_path, state, "heard")

    await registry.run(restarting(text), quiet(text))

    await registry.holds("1")
    assert await registry.starts() == ["1"]


@virtual
async def test_templates_show_the_last_known_status_of_instances_on_nodes_in_doubt(
    node, tmp_path
):
    registry = Registry(node, tmp_path, "doubted", "doubted")

    await registry.run(quiet('{{ range service "db|any" }}{{ .Status }} {{ end }}'))

    await registry.holds("passing passing ")


@virtual
async def test_a_new_agent_takes_up_a_template_that_lists_the_names_of_services(
    node, tmp_path
):
    registry = Registry(node, tmp_path, "heard")
    await registry.run(restarting("{{ range services }}{{ .Name }}{{ end }}"))

    registry.restart_agent()

    assert await registry.starts() == ["db"]
    assert "Template" not in node.events()


async def cut_off(node, seconds=60):
    await asyncio.sleep(3)
    node.cut_off()
    await asyncio.sleep(seconds)


@pytest.mark.sweep
@both_functions
@pytest.mark.parametrize("state", ["doubted", "gone", "failing"])
@virtual
async def test_after_its_nodes_outage_a_task_restarts_only_after_a_grace_period(
    node, tmp_path, text, state
):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(text))
    await cut_off(node)

    registry.offer(state, "heard")
    node.reconnect()
    await asyncio.sleep(FOLLOW_S - 5)
    assert await registry.starts() == ["12"]

    await asyncio.sleep(15)
    await soon(lambda: len(node.machine.runs) > 1)
    assert await registry.starts() == ["12", "2"]


@pytest.mark.slow
@pytest.mark.sweep
@both_functions
@pytest.mark.parametrize(
    ("state", "is_agent_new"), [("gone", False), ("gone", True), ("doubted", False)]
)
@virtual
async def test_instances_that_return_one_by_one_after_an_outage_restart_no_task(
    node, tmp_path, text, state, is_agent_new
):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(text), quiet(text))
    await cut_off(node)

    registry.offer(state, state)
    node.reconnect()
    if is_agent_new:
        registry.restart_agent()
    await asyncio.sleep(15)
    await registry.holds("" if state == "gone" else "12")
    registry.offer("heard", state)
    await registry.holds("1")
    await asyncio.sleep(5)
    registry.offer("heard", "heard")
    await asyncio.sleep(FOLLOW_S)

    assert await registry.starts() == ["12"]


@pytest.mark.slow
@both_functions
@virtual
async def test_an_instance_that_moved_during_an_outage_restarts_the_task_at_once(
    node, tmp_path, text
):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(text))
    await cut_off(node)

    registry.offer("gone", "heard", "heard")
    node.reconnect()
    await asyncio.sleep(FOLLOW_S - 10)

    assert len(node.machine.runs) == 2
    assert await registry.starts() == ["12", "23"]


@virtual
async def test_an_outage_shorter_than_the_ttl_delays_no_restart(node, tmp_path):
    registry = Registry(node, tmp_path, "heard", "heard")
    await registry.run(restarting(NOMADS))
    await cut_off(node, 0.5)
    node.reconnect()

    registry.offer("gone", "heard")
    await asyncio.sleep(FOLLOW_S - 15)

    assert await registry.starts() == ["12", "2"]


@virtual
async def test_a_change_signal_does_not_wait_for_instances_lost_in_an_outage(
    node, tmp_path
):
    registry = Registry(node, tmp_path, "heard", "heard")
    signalling = quiet(NOMADS, ChangeMode="signal", ChangeSignal="SIGCONT")
    await registry.run(restarting(NOMADS), signalling)
    await cut_off(node)

    registry.offer("gone", "heard")
    node.reconnect()
    await asyncio.sleep(FOLLOW_S - 10)

    assert await registry.starts() == ["12"]
    assert "Signaling" in node.events()

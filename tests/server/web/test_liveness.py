"""Tests what the web page says of unreachable nodes, and of the work on them that is waited for."""

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from nodestate.testing import running_cluster
from tests.server.web.driving import assert_accessible, condition, details, job, main
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

SETTINGS = {"heartbeat_ttl_s_min": 0.5, "heartbeat_grace_s": 5.0}


def join_with_work(client, count):
    """Register nodes of nodestate's agent that run a job, and send no heartbeat."""
    nodes = make_fleet(range(count))
    for node in nodes:
        node["Attributes"]["nomad.version"] = "1.6.3+nodestate"
        node["Attributes"].pop("nodestate.version", None)
    client.agents.register_batch(nodes)
    client.jobs.register(job() | {"Type": "system"})
    for number in range(count):
        (placed,) = until(lambda: client.nodes.allocations(node_id(number)))  # noqa: B023  called at once
        running = {"ID": placed.id, "ClientStatus": "running"}
        client.agents.report(node_id(number), secret_id(number), [running])


def test_the_page_shows_a_node_becoming_unreachable_doubted_and_given_up(page):
    with running_cluster(1, settings=SETTINGS) as server:
        page.goto(f"{server.url}/ui/clients/{node_id(0)}")
        join_with_work(server.client, 2)

        expect(condition(page)).to_contain_text("Avoided. No server hears its agent")
        expect(main(page)).to_contain_text("unhealthy: unreachable")

        expect(details(page)).to_contain_text("its work is waited for until")
        expect(details(page)).to_contain_text(f"nodestate node give-up {node_id(0)}")
        expect(page.locator(".card").first).to_contain_text("waited for until")
        assert_accessible(page)
        page.reload()
        expect(page.locator(".card").first).to_contain_text("waited for until")

        server.client.nodes.give_up([node_id(0)])

        expect(details(page)).not_to_contain_text("nodestate node give-up")
        for told in (
            "Became unreachable",
            "no server hears",
            "Fell silent",
            "most nodes fell silent together",
            "No longer awaited",
        ):
            expect(details(page)).to_contain_text(told)
        page.goto("about:blank")

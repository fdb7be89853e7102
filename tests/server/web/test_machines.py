"""Tests how the web page shows nodes' resource use, holds, rolls, servers and its
feed of changes.
"""

import re
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from itertools import product

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from nodestate import __version__
from nodestate.jobspec.agent_support import is_simulated, runs_real_tasks
from nodestate.model.node import ADOPTED
from tests import build
from tests.server.rpc.scripted import scripted_agent
from tests.server.web.driving import (
    EMPTY_PAGE,
    MARKUP,
    PHONE,
    assert_shown_well,
    click,
    condition,
    details,
    enter,
    job,
    lines,
    main,
    now_ms,
    rows,
    visit,
)
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("browser")]

GIB = 1 << 30
OWN_AGENT = {"nodestate.version": "0.9.1", "nomad.version": "1.6.3+nodestate"}
NOMAD = {"nomad.version": "1.6.3", "nomad.revision": "abc"}
NOTE_PAINTED_TEXTS = """() => {
  const pen = CanvasRenderingContext2D.prototype;
  const { fillText } = pen;
  pen.fillText = function (text, ...place) {
    this.canvas.paintedTexts ??= [];
    this.canvas.paintedTexts.push(text);
    fillText.call(this, text, ...place);
  };
}"""


def card(page, name):
    return page.locator(".card").filter(has_text=name)


def on_a_dark_phone(page):
    page.set_viewport_size(PHONE)
    page.emulate_media(color_scheme="dark")


def test_resource_usage_is_shown_beside_reservations_while_the_agent_is_connected(
    server, rpc_address, own_page
):
    page = own_page
    run, stack = server.client.run, AsyncExitStack()
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job(cpu=2000, EphemeralDisk={"SizeMB": 3072}))
    agent = run(
        stack.enter_async_context(scripted_agent(rpc_address, node_id(0), secret_id(0)))
    )
    try:
        run(agent.call("Node.UpdateStatus", Status="ready"))
        agent.replies["ClientStats.Stats"] = {
            "HostStats": {
                "CPU": [{"TotalPercent": 50.0}, {"TotalPercent": 20.0}],
                "Memory": {"Used": 3 * GIB, "Total": 8 * GIB},
                "AllocDirStats": {"Size": 99 * GIB, "Used": 19 * GIB, "Available": GIB},
            }
        }
        page.clock.install()
        page.goto(f"{server.url}/ui/clients/{node_id(0)}")

        told = ["0.7 of 2 cores2 of", "3 of 8 GiB0.3 of", "19 of 20 GiB3 of"]
        expect(details(page).get_by_role("row")).to_contain_text(told)
        expect(card(page, "worker").get_by_role("row")).to_contain_text(told)
        expect(details(page).locator(".resources .is-down")).to_have_text(
            ["19 of 20 GiB"]
        )
        # The event of an allocation has its disk in another place than the list.
        server.client.jobs.register(job("db", EphemeralDisk={"SizeMB": 2048}))
        expect(details(page)).to_contain_text("19 of 20 GiB5 of")
        assert_shown_well(page, "In use")
    finally:
        run(stack.aclose())

    page.clock.fast_forward(5000)
    expect(details(page)).to_contain_text("agent is not connected")
    expect(details(page)).not_to_contain_text("of 2 cores")

    # Nobody asks for a node that is down, or out of sight.
    server.client.agents.heartbeat(node_id(0), secret_id(0), "down")
    expect(details(page)).to_contain_text("Down since")
    watched = "async (id) => (await import('/ui/assets/live/usage.js')).usageOf(id)"
    until(lambda: page.evaluate(watched, node_id(0)) == {})


def test_the_page_shows_each_nodes_agent_and_times_out_on_a_hanging_agent(
    server, own_page
):
    page = own_page
    own = server.add_node(Name="a-own", HTTPAddr="[::1]:0", Attributes=OWN_AGENT)
    server.add_node(Name="b-nomad", Attributes=NOMAD)
    page.route(f"**/stats?*{own.id}", lambda _: None)
    page.clock.install()
    with page.expect_request(f"**/stats?*{own.id}"):
        page.goto(f"{server.url}/ui/clients/{own.id}")
    page.clock.fast_forward(10_000)

    expect(details(page)).to_contain_text("The node's agent does not answer")
    expect(details(page)).to_contain_text("Agentnodestate 0.9.1Address::1Drivers")
    expect(card(page, "b-nomad")).to_contain_text("Nomad 1.6.3")
    page.unroute_all(behavior="ignoreErrors")
    page.clock.fast_forward(10_000)  # past a second request that hangs
    server.run_agents()
    expect(card(page, "simulated")).to_contain_text(re.compile(r"0 of \d+ cores"))
    adopted = NOMAD | {"unique.nodestate.adopted": "1"}
    server.add_node(Name="c-rehearsed", Attributes=adopted)
    click(page, "button", "list")
    agents = ["nodestate 0.9.1", "Nomad 1.6.3", "simulated", "simulated"]
    expect(rows(page)).to_contain_text(agents)

    # An event has an agent's address in another field than the list.
    expect(rows(page).first).to_contain_text("ready::1")
    server.client.nodes.set_eligibility(own.id, "ineligible")
    expect(rows(page).first).to_contain_text("ineligible::1")


def test_the_holds_view_lists_all_holds_and_the_progress_of_rolls(server, page):
    def roll(number, step, reached_count, **more):
        meta = {"step": step, "choice": "c", "host": MARKUP, "total": "7", **more}
        meta["reached_count"] = str(reached_count)
        nodes.hold(node_id(number), "roll-1", reason="new kernel", meta=meta)

    nodes = server.client.nodes
    server.client.agents.register_batch(make_fleet(range(9)))
    page.goto(f"{server.url}/ui/clients?as=holds")
    expect(main(page)).to_contain_text("No node is held.")
    roll(1, "return", 2)
    roll(4, "drain", 5)
    roll(3, "command", 4)
    nodes.set_eligibility(node_id(8), "ineligible")
    nodes.hold(node_id(8), "oncall", reason=MARKUP, meta={"step": "drain"})
    nodes.hold(node_id(1), "disks", until=datetime.now(UTC) + timedelta(hours=1))

    summary = page.get_by_role("region", name="Holds")
    expect(summary).to_contain_text("new kernel2 of 7 rolledworker-00001")
    expect(summary).to_contain_text("2 nodes are heldby disks and oncall")
    told = [
        r"1.*disks.*\d$",
        "1.*back",
        "3.*command",
        "4.*drained",
        "8.*ineligible",
        "oncall<",
    ]
    expect(rows(page)).to_have_text([*map(re.compile, told)])
    assert_shown_well(page, f"last run on {MARKUP}")

    # A filter hides holds, and leaves the roll's count as it is.
    visit(page, "/ui/clients?as=holds&q=00004")
    nodes.release_hold(node_id(1), "roll-1")
    expect(page.get_by_role("region", name="roll-1")).to_contain_text("3 of 7 rolled")
    expect(rows(page)).to_have_count(1)
    click(page, "button", "“00004”")
    on_a_dark_phone(page)
    assert_shown_well(page, f"oncall{MARKUP}")
    click(page, "link", "worker-00004")
    expect(details(page)).to_contain_text("being drained, since")

    visit(page, "/ui/clients")
    expect(summary).to_contain_text("new kernel3 of 7")
    expect(page.get_by_text("A roll has stopped")).to_have_count(0)
    roll(4, "drain", 5, stopped="True")
    expect(summary).to_contain_text(re.compile("kernel: stopped3.*net: stopped at"))
    expect(page.get_by_text("A roll has stopped: new kernel")).to_be_visible()


def test_each_server_has_its_address_release_and_certificates(server, page):
    page.goto(f"{server.url}/ui/servers")
    address = server.url.removeprefix("http://")
    (peer,) = server.client.status.peers()
    expect(rows(page)).to_have_text([f"server1{address}{peer}{__version__}none set"])

    later = (datetime.now(UTC) + timedelta(days=400)).isoformat()
    ends = {"http": later, "peer": "2020-03-04T12:00:00Z", "rpc": later}
    servers = [
        {"Name": MARKUP, "HTTPAddress": "s.example:4646", "Certificates": ends},
        {"Name": "silent", "Release": "unknown", "Certificates": None},
    ]
    servers.append({"Name": "soon", "Certificates": {"http": later}})
    warning = {
        "Check": "certificate-expiry",
        "Severity": "warning",
        "Server": "soon",
        "Title": "Soon",
    }
    diagnosis = {"Leader": "server1", "Findings": [warning], "Servers": servers}
    page.route(
        "**/v1/status/doctor*",
        lambda route: route.fulfill(json=diagnosis),
    )
    told = r"peer: expired on \d Mar 2020http, rpc: until .*, 400 days left"
    expect(rows(page)).to_contain_text([re.compile(told), "silentunknownunknown"])
    red = [re.compile("^peer: "), re.compile("^http: ")]
    expect(rows(page).locator(".is-down")).to_have_text(red)
    on_a_dark_phone(page)
    assert_shown_well(page)


def test_the_feed_hides_routine_changes_and_shows_a_failure_uncut(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(
        job("shop", ReschedulePolicy={"Attempts": 0, "Unlimited": False})
    )
    (allocation,) = until(lambda: server.client.nodes.allocations(node_id(0)))
    cause = f"{MARKUP} {'is not there, ' * 12}at all"
    events = [
        {"Type": "Received", "DisplayMessage": "Task received by client"},
        {"Type": "Driver Failure", "DisplayMessage": cause},
        {
            "Type": "Not Restarting",
            "DisplayMessage": "Unrecoverable",
            "FailsTask": True,
        },
    ]
    state = {"State": "dead", "Failed": True, "Events": events}
    report = {
        "ID": allocation.id,
        "ClientStatus": "failed",
        "TaskStates": {"app": state},
    }
    server.client.agents.report(node_id(0), secret_id(0), [report])
    page.goto(server.url)

    feed = page.locator(".news")
    expect(feed.filter(has_text="shop registered")).to_have_count(1)
    why = feed.filter(has_text="shop.main[0]").locator("p")
    expect(why).to_have_text([f'task "app": {cause}'])
    expect(feed.filter(has_text="shop began to deploy")).to_have_count(0)
    assert why.evaluate("(box) => box.scrollWidth <= box.clientWidth")

    click(page, "link", "History")
    expect(lines(page).filter(has_text="shop.main[0] placed")).to_have_count(1)
    expect(
        lines(page).filter(has_text="net joined").locator(".who").first
    ).to_have_text("agent")
    chips = page.get_by_role("group", name="Who").get_by_role("button")
    expect(chips).to_have_text(["by anonymous", "by servers"])
    chips.first.click()
    expect(lines(page).filter(has_text="shop")).to_contain_text(
        ["anonymousshop registered"]
    )
    expect(lines(page).filter(has_text="placed")).to_have_count(0)


def test_only_ordinary_server_and_agent_changes_without_a_reason_count_as_routine(
    server, page
):
    changes = [
        {"who": "servers", "verb": "launched"},
        {"who": "agent", "verb": "started"},
        {"who": "anonymous", "verb": "launched"},
        {"who": "servers", "verb": "told to stop", "reason": "fan"},
        {"who": "agent", "verb": "restarted"},
        {"who": "servers", "verb": "updated to version 3"},
    ]
    page.goto(server.url + EMPTY_PAGE)

    judge = "async (all) => all.map((await import('/ui/assets/live/sentences.js')).isRoutine)"

    assert page.evaluate(judge, changes) == [True, True, False, False, False, False]


def test_the_feed_names_the_changed_fields_of_a_node(server, page):
    def entry(*fields, operation="node.register", kind="node"):
        named = [
            dict(zip(("Name", "Before", "After"), one, strict=True)) for one in fields
        ]
        change = {"Kind": kind, "ID": "n", "Action": "updated", "Fields": named}
        common = {"Actor": "anonymous", "Operation": operation, "Counts": {kind: 1}}
        return common | {"Changes": [change]}

    entries = [
        entry(("Meta.rack", "r1", "r2"), ("Meta.old", "x", None)),
        entry(
            ("Attributes.unique.storage.bytesfree", "1", "2"),
            ("NodeResources.Networks", None, [{}]),
            ("NodeClass", "", "x" * 61),
            ("CgroupParent", "a", "b"),
        ),
        entry(
            ("Drivers.docker.Healthy", True, False),
            ("Drivers.docker.HealthDescription", "Healthy", "no daemon"),
        ),
        entry(("Events", None, "Disk is slow")),
        entry(),
        entry(("ClientStatus", "lost", "unknown"), kind="allocation"),
    ]
    page.goto(server.url + EMPTY_PAGE)

    told = page.evaluate(
        """async (entries) => {
          const { changesOf } = await import("/ui/assets/live/sentences.js");
          return entries.flatMap(changesOf).map((one) => [one.verb, one.why, one.isMinor]);
        }""",
        entries,
    )

    names = "Attributes.unique.storage.bytesfree; NodeResources.Networks; NodeClass"
    assert told == [
        ["changed metadata", "Meta.rack: r1 → r2; Meta.old: x → none", False],
        ["changed attributes, resources, class, details", f"{names}; 1 more", False],
        ["reported driver docker unhealthy", "no daemon", False],
        ["reported an event", "Disk is slow", False],
        ["registered again", "", True],
        ["taken back", "", False],
    ]


def test_the_page_and_the_servers_agree_on_which_agent_runs_a_node(server, page):
    page.goto(server.url + EMPTY_PAGE)
    ours = {"nomad.version": "1.6.3+nodestate", "nodestate.version": "1"}
    marks = [{}, {"nomad.advertise.address": "a"}, {ADOPTED: "1"}]
    for agent, mark in product([{}, NOMAD, ours], marks):
        said = page.evaluate(
            'async (raw) => (await import("/ui/assets/live/fleet.js")).agentOf(raw)',
            {"Attributes": agent | mark},
        )
        record = build.node(attributes=agent | mark)
        assert (said == "simulated") == is_simulated(record)
        assert (said in {"Nomad 1.6.3", "nodestate 1"}) == runs_real_tasks(record)


def test_external_nodes_are_grouped_by_any_meta_key_and_show_no_capacity(server, page):
    odd_key = f"a,b {MARKUP}"
    meta = {odd_key: "odd", "__proto__": MARKUP}
    db1 = {"Name": "db1", "Address": "192.0.2.7", "TTL": "5m", "Meta": meta}
    server.client.nodes.register_external_batch([db1, {"Name": "db2"}])
    asked_of_agents = []
    page.route(
        "**/v1/client/**", lambda route: asked_of_agents.append(route.request.url)
    )
    page.goto(server.url)
    groups = page.locator(".group-head a")

    for key, name in meta.items():
        page.get_by_label("Group by metadata").select_option(label=key)
        expect(groups).to_have_text(sorted([name, f"no {key}"]))
    server.set_meta("db2", {"__proto__": "tagged"})
    expect(groups).to_have_text([MARKUP, "tagged"])

    groups.first.click()
    click(page, "link", "db1")
    for text in "192.0.2.7", "5 min", odd_key:
        expect(details(page)).to_contain_text(text)
    expect(main(page)).not_to_contain_text("Reserved")
    assert_shown_well(page)
    click(page, "button", "list")
    expect(rows(page)).to_have_count(1)
    expect(main(page)).not_to_contain_text("Reserved")
    assert asked_of_agents == []


@pytest.mark.release
def test_external_nodes_are_searchable_labelled_on_the_map_and_shown_in_the_feed(
    server, page
):
    nodes = server.client.nodes
    machines = [
        {
            "Name": f"db{number}",
            "Address": f"192.0.2.{44 - number}",
            "Datacenter": f"fra{number % 3}",
            "Meta": {"serial": f"SN-{number:04}", "owner": MARKUP, "backup": "db40"},
        }
        for number in range(44)
    ]
    nodes.register_external_batch(machines[:40])
    nodes.register_external_batch([one | {"TTL": "1h"} for one in machines])
    nodes.register_external({"Name": "db9", "Meta": {"rack": "r1"}})
    nodes.heartbeat_external(down=["db12", "db3"])
    page.goto(f"{server.url}/ui/clients?as=list")

    # Four of the second batch's 44 nodes are new.
    expect(main(page)).to_contain_text("39 more changed TTL")
    expect(main(page)).not_to_contain_text("not shown")
    expect(page.locator(".news").filter(has_text="db9 changed")).to_contain_text("none")
    expect(main(page)).to_contain_text("2 nodes are downdb3, db12all in datacenter")

    search = page.get_by_role("combobox", name="Find a node")
    results = page.get_by_role("listbox").get_by_role("option")
    search.fill("n-0017")
    expect(results).to_have_text(["db17serial: SN-0017"])
    search.fill("192.0.2.1")
    expect(results.nth(1)).to_have_text("db43192.0.2.1")
    search.fill("db40")
    expect(results.first).to_have_text("db40fra1")
    search.fill("<img")
    expect(results.last).to_contain_text(f"owner: {MARKUP}")
    search.fill("ada")
    expect(rows(page)).to_have_count(0)
    server.set_meta("db5", {"owner": "Ada"})
    expect(results).to_have_text(["db5owner: Ada"])
    expect(rows(page)).to_have_count(1)
    search.blur()

    page.get_by_label("Group by metadata").select_option("owner")
    cells = rows(page).first.get_by_role("cell")
    expect(cells).to_contain_text(["db0", "192.0.2.44", MARKUP])
    on_a_dark_phone(page)
    expect(page.get_by_text("192.0.2.39 · Ada")).to_be_visible()
    assert_shown_well(page)

    page.evaluate(NOTE_PAINTED_TEXTS)
    visit(page, "/ui/clients")
    names = {one["Name"] for one in machines}
    canvas = page.get_by_role("application")
    until(lambda: names <= set(canvas.evaluate("(one) => one.paintedTexts ?? []")))

    click(page, "link", "History")
    erasure = lines(page).filter(has_text="db9 changed")
    expect(erasure.locator(".who")).to_have_text("anonymous")


def test_a_down_node_in_maintenance_is_distinguished_from_a_failed_node(server, page):
    nodes = server.client.nodes
    nodes.register_external_batch([{"Name": name} for name in "abcdez"])
    for name in "abcde":
        nodes.set_eligibility(name, "ineligible", reason="new disks")
    nodes.heartbeat_external(down=list("abcdez"))
    during = now_ms()
    first, last = rows(page).first, rows(page).last

    page.goto(f"{server.url}/ui/clients?as=list&state=down")
    expect(page.get_by_label("Overview")).to_contain_text("z, a, b, c, d and 1 more")
    expect(first.locator(".state")).to_have_text(["down", "ineligible"])
    expect(last.locator(".state")).to_have_text(["down"])
    page.get_by_label("Select all 6").check()
    expect(page.get_by_role("button", name="Open 5")).to_be_visible()
    click(page, "button", "Clear")

    first.get_by_role("link").click()
    expect(condition(page)).to_contain_text("until somebody opens it: new disks")
    click(page, "button", "Open…")
    enter(page, "done")
    expect(first.locator(".state")).to_have_text(["down"])
    expect(condition(page)).not_to_contain_text("Closed")
    expect(details(page).get_by_role("button", name="Open…")).to_have_count(0)

    visit(page, f"/ui/clients?as=list&at={during}")
    expect(first.locator(".state")).to_have_text(["down", "ineligible"])
    expect(last.locator(".state")).to_have_text(["down"])
    visit(page, f"/ui/clients?as=list&at={now_ms()}")
    expect(first.locator(".state")).to_have_text(["down"])


def test_a_node_is_found_by_its_id_in_any_letter_case(server, page):
    node_id = "A7476465-4D6E-40DE-8C7A-00000000BEEF"
    server.add_node(Name="capitals", ID=node_id, External=True)
    server.add_node(Name="other", External=True)

    page.goto(f"{server.url}/ui/clients?as=list&q={node_id[:10]}")
    expect(rows(page)).to_have_count(1)
    expect(rows(page)).to_contain_text("capitals")

    page.goto(f"{server.url}/ui/clients/{node_id.lower()}")
    expect(page.get_by_role("heading", name="capitals")).to_be_visible()

"""Tests the guide "Break a local cluster" on a real `nodestate up`, with the web
page open beside it.
"""

import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from tests.cli.conftest import run_command
from tests.local.running import running_up
from tests.manual.test_documentation import commands_of
from tests.server.web.driving import assert_accessible, click, headline, main
from tests.waiting import until

PAGE = "docs/start/break-a-cluster.md"
ELECTION = r"server\d leads, after \d+\.\d s without a leader"
CUT_OFF = "cut off from the other servers"
NAMES = ("server1", "server2", "server3")
RECORD_SCREENS = """window.screens = new Set();
new MutationObserver(() => {
  const parts = document.querySelectorAll(".stage:has(.lane) :is(header > *, .lane .dim)");
  if (parts.length) screens.add([...parts].map((one) => one.textContent).join("|"));
}).observe(document, { subtree: true, childList: true, characterData: true });"""

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def up(browser, tmp_path_factory):
    program, command, *flags = commands_of(PAGE)[0][0].split()
    assert (program, command) == ("nodestate", "up")
    with running_up(tmp_path_factory.mktemp("up"), *flags) as running:
        yield running


@pytest.fixture
def page(own_page):
    """A page whose Servers view must not contradict itself, even for a moment."""
    own_page.add_init_script(RECORD_SCREENS)
    yield own_page
    screens = own_page.evaluate("[...screens]")
    assert screens
    for screen in screens:
        heading, summary, _, *notes = screen.split("|")
        rows = dict(zip(NAMES, notes, strict=True))
        leaders = [name for name in NAMES if rows[name].startswith("leads")]
        assert re.findall(r"(server\d) leads", summary) == leaders, screen
        assert re.findall(r"(server\d) leads", heading) in ([], leaders), screen
        assert leaders or "does not answer" not in notes, screen
        for name, fault in re.findall(
            r"(server\d) is (cut off from the other servers|paused)", heading
        ):
            assert rows[name] == fault, screen


def run(up, line):
    first, second, _ = up.addresses.split(",")
    words = shlex.split(line.replace("http://127.0.0.1:5646", second), comments=True)
    environment = {"NODESTATE_ADDR": first}
    with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
        ran = thread.submit(run_command, words[1:], environment=environment).result()
    assert ran.code == ("# exits with 1" in line), (line, ran)
    return ran.out + ran.err


def column(table, key, value):
    rows = [line.split() for line in table.splitlines()[1:4]]
    return {row[key]: row[value] for row in rows}


def assert_only_fault(page, name, fault):
    """Wait until heading, rows and advice tell this fault, and the others work."""
    expect(headline(page)).to_have_text(f"{name} is {fault}")
    told = [fault if one == name else re.compile("leads|follows") for one in NAMES]
    expect(page.locator(".lane .dim")).to_have_text(["entries a second", *told])
    expect(main(page)).to_contain_text("nodestate local heal -address=http://")
    expect(main(page)).not_to_contain_text(re.compile("systemctl|remove-peer"))


def assert_no_fault(page):
    expect(main(page)).to_contain_text("would survive the loss of 1 server")
    expect(page.locator(".lane .is-down")).to_have_count(0)
    expect(main(page)).not_to_contain_text(re.compile("local heal|saves backups"))


def test_the_guide_shows_a_partition_a_refused_write_and_the_healing(up, page):
    first = up.addresses.split(",")[0]
    commands = [command for command, _ in commands_of(PAGE)]
    _, partition, status, refused, accepted, stale, heal, read, *_ = commands
    silence, revive = commands[-2:]

    assert run(up, f"{read} -verbose").count(" 198.18.0.") == 3
    run(up, partition)
    assert f"server1 is {CUT_OFF}\n" in run(up, status)
    until(lambda: re.search("server1: .*no leader", run(up, status)))
    until(lambda: f"server1 is {CUT_OFF}\n" in up.output())
    assert "No cluster leader" in run(up, refused)
    run(up, accepted)
    assert "ineligible" not in run(up, stale)

    # The page would leave server1 within seconds, too soon for a test on a busy machine.
    page.route(re.compile(f"^(?!{first}/)"), lambda route: route.abort())
    page.goto(first)
    expect(headline(page)).to_have_text("Last known: all 3 nodes are ready")
    expect(page.get_by_text("may be old: server1 has no leader")).to_be_visible()
    expect(main(page)).not_to_contain_text(re.compile("does not answer|cannot reach"))
    click(page, "link", "Servers")
    expect(headline(page)).to_have_text(f"server1 is {CUT_OFF}, so it has no leader")
    expect(page.locator(".lane .dim")).to_contain_text([CUT_OFF, "unknown", "unknown"])
    expect(page.locator(".chart:has(.silent)")).to_have_count(1)
    assert_accessible(page)

    page.unroute_all(behavior="ignoreErrors")
    assert_only_fault(page, "server1", CUT_OFF)
    members = page.request.get(f"{first}/v1/metrics/servers").json()
    assert [one.get("Fault") for one in members] == [CUT_OFF, None, None]
    click(page, "link", "Fleet")
    expect(headline(page)).to_have_text("2 of 3 nodes are ready, 1 ineligible")

    run(up, heal)
    assert column(run(up, read), 3, 6) == {
        "simulated-00000": "eligible",
        "simulated-00001": "ineligible",
        "simulated-00002": "eligible",
    }
    until(lambda: "server1 serves again\n" in up.output())

    for command, expected, shown in (
        (silence, "down", "1 of 3 nodes is down"),
        (revive, "ready", "2 of 3 nodes are ready, 1 ineligible"),
    ):
        assert run(up, command) in up.output()
        assert "already" in run(up, command)
        consistent = f"{read} -filter 'Status == {expected}'"
        until(lambda asked=consistent: "simulated-00002" in run(up, asked))
        expect(headline(page)).to_have_text(shown)
    click(page, "link", "Servers")
    assert_no_fault(page)


def test_local_resume_leader_resumes_the_paused_former_leader_after_an_election(
    up, page
):
    page.goto(f"{up.addresses.split(',')[0]}/ui/servers")
    assert_no_fault(page)
    before = len(up.output())
    name = run(up, "nodestate local pause leader").split()[1].rstrip(",")
    until(lambda: f"{name} is paused\n" in up.output()[before:])
    until(lambda: re.search(ELECTION, up.output()[before:]))
    status = run(up, "nodestate local status # exits with 1")
    assert column(status, 0, 1)[name] == "paused"
    assert_only_fault(page, name, "paused")

    assert run(up, "nodestate local resume leader").startswith(f"resume {name},")

    until(lambda: f"{name} serves again\n" in up.output()[before:])
    assert_no_fault(page)


def test_the_page_shows_each_link_with_its_direction_and_time_and_a_slow_server_leads(
    up, page
):
    def links():
        rows = page.get_by_role("table", name="Links").get_by_role("row")
        texts = [row.locator("th, td").all_text_contents() for row in rows.all()]
        return [[re.sub(r"\d+m\w* left", "T left", x) for x in row] for row in texts]

    page.goto(f"{up.addresses.split(',')[0]}/ui/servers")
    assert_no_fault(page)
    assert links() == []
    run(up, "nodestate operator raft transfer-leadership -peer-id server1")

    run(up, "nodestate local partition server2 server3 -one-way -for 50m")
    run(up, "nodestate local slow-link server1 server2 -by 20ms")
    run(up, "nodestate local slow-disk server1 -by 30ms -for 50m")

    lane = page.locator(".lane", has_text="server1")
    expect(lane).to_contain_text(
        re.compile(r"leads.*on a slow disk \(30ms\), \w+ left")
    )
    assert links() == [
        ["Link", "to server1", "to server2", "to server3"],
        ["from server1", "", "20ms slower", "no fault"],
        ["from server2", "no fault", "", "cut, T left"],
        ["from server3", "no fault", "no fault", ""],
    ]
    assert_accessible(page)
    run(up, "nodestate local heal")
    assert_no_fault(page)
    assert links() == []

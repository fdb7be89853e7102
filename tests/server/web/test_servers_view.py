"""Tests that the Servers view says of each server what the server says of itself.

The tests with made-up answers stand in for the storm in ordinary CI.
"""

import re
import subprocess

import pytest
from playwright.sync_api import expect

from tests.local.running import DONE_S, NODESTATE, running_up
from tests.server.web.driving import PHONE, assert_accessible, headline
from tests.waiting import until

NAMES = ("server1", "server2", "server3")
SEED = 1


def notes(page):
    return page.locator(".lane .dim")


def recent_faults(page):
    return page.get_by_role("table", name="Recent faults").locator("tbody tr")


def pretend_three(page, *roles):
    """Answer as the first of three servers; return its status, which a test may change."""
    status = {"Name": NAMES[0], "Role": roles[0], "Faults": [], "RecentFaults": []}
    servers = [{"Name": x, "Role": y} for x, y in zip(NAMES, roles, strict=True)]
    members = [{"Name": name, "Voter": True, "Metrics": None} for name in NAMES]
    diagnosis = {"Leader": NAMES[0], "Findings": [], "Servers": servers}
    page.route("**/v1/status/server", lambda route: route.fulfill(json=status))
    page.route("**/v1/metrics/servers*", lambda route: route.fulfill(json=members))
    page.route("**/v1/status/doctor*", lambda route: route.fulfill(json=diagnosis))
    return status


def test_a_server_that_answers_but_has_no_leader_does_not_follow(server, page):
    pretend_three(page, "leader", "follower", "no leader")

    page.goto(f"{server.url}/ui/servers")

    expect(headline(page)).to_have_text("server3 has no leader")
    expect(notes(page)).to_contain_text(["leads", "follows", "has no leader"])


def test_a_server_keeps_its_role_while_a_cut_link_hides_it(server, page):
    link = {"Sender": "server1", "Receiver": "server3", "Cut": True}
    cut = {"Server": "server1", "State": "unable to send to server3", "Links": [link]}
    pretend_three(page, "leader", "follower", "no leader")["Faults"] = [cut]
    page.goto(f"{server.url}/ui/servers")
    expect(notes(page).last).to_have_text("has no leader")

    # A proxy now asks a server that does not hear server3. The other role shows that it was asked.
    pretend_three(page, "leader", "no leader", "")["Faults"] = [cut]

    expect(notes(page).nth(-2)).to_have_text("has no leader")
    assert notes(page).last.text_content() == "has no leader"


def test_the_notice_does_not_name_a_server_that_has_a_leader(server, page):
    diagnosis = {"Server": "server1", "Leader": "server1", "Findings": []}
    pretend_three(page, "leader", "follower", "no leader")
    page.route("**/v1/status/doctor*", lambda route: route.fulfill(json=diagnosis))
    page.route("**/v1/status/leader*", lambda route: route.fulfill(body='""'))

    page.goto(f"{server.url}/ui/servers")

    expect(notes(page)).to_contain_text(["leads"])
    expect(page.get_by_role("alert")).to_contain_text("a server has no leader")


def test_a_pause_is_named_while_the_diagnosis_waits_and_stays_listed(server, page):
    status = pretend_three(page, "leader", "follower", "follower")
    page.goto(f"{server.url}/ui/servers")
    expect(headline(page)).to_have_text("server1 leads, and the others keep up")
    paused = {"Server": "server3", "State": "paused"}
    recent = paused | {"Began": "2030-01-01T12:00:01Z", "Ended": None}

    page.route("**/v1/status/doctor*", lambda _: None)  # not answered
    status["Faults"] = [paused | {"TakesOut": True, "TimeLeft": "3s", "Links": []}]
    status["RecentFaults"] = [recent]

    expect(headline(page)).to_have_text("server3 is paused, 3s left")
    expect(notes(page).last).to_have_text("paused, 3s left")
    expect(recent_faults(page)).to_have_text([re.compile(r"paused.*:01not yet")])

    status["Faults"], recent["Ended"] = [], "2030-01-01T12:00:04Z"

    expect(recent_faults(page)).to_have_text([re.compile(r"paused.*:01.*:04")])
    expect(headline(page)).not_to_contain_text("paused")
    page.set_viewport_size(PHONE)
    began = recent_faults(page).locator("td").nth(2)
    expect(began).to_have_css("white-space", "nowrap", timeout=1000)
    assert_accessible(page)

    pretend_three(page, "leader", "follower", "follower")

    expect(headline(page)).to_have_text("server1 leads, and the others keep up")


@pytest.fixture(scope="module")
def up(browser, tmp_path_factory):
    with running_up(tmp_path_factory.mktemp("up")) as running:
        yield running


def local(up, *words):
    command = [*NODESTATE, "local", *words, f"-address={up.addresses}"]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=DONE_S, check=False
    )


def assert_agreement(up, page):
    """Wait until each lane has its server's role or its fault, and no more faults than there are."""

    def agrees():
        status = local(up, "status").stdout
        lanes = page.locator(".lane:has(strong) > :first-child").all()[1:]
        for row, lane in zip(status.splitlines()[1:4], lanes, strict=True):
            name, role, *_ = re.split(r" {2,}", row)
            faults = re.findall(rf"(?m)^{name} is (.*)$", status)
            _, note, *hindrances = lane.locator("p").all_text_contents()
            # A fault that takes its server out stands in the place of the role.
            shown = [note, *hindrances] if note in faults else hindrances
            if shown != faults or not (note in faults or role in note):
                return False
        return True

    until(agrees)


@pytest.mark.release
def test_the_page_and_local_status_agree_on_each_fault_of_a_storm(up, own_page):
    page = own_page
    page.goto(f"{up.addresses.split(',')[0]}/ui/servers")
    expect(headline(page)).to_contain_text("the others keep up")

    storm = local(up, "storm", f"-seed={SEED}", "-for=35s")

    assert storm.returncode == 0, storm
    blows = re.findall(
        r"(?m)^nodestate local (.*) -for \w+ .*# \S+ (server\d) is (.*)$", storm.stdout
    )
    assert "paused" in [state for *_, state in blows], storm.stdout
    listed = [re.compile(f"^{name}{re.escape(state)}\\d") for _, name, state in blows]
    expect(recent_faults(page)).to_contain_text(listed[::-1])

    # A fault of seconds may end between two looks. So each is played again, until both agree.
    for words in [
        *dict.fromkeys(words for words, *_ in blows),
        "partition leader follower -one-way",
    ]:
        assert local(up, *words.split()).returncode == 0
        assert_agreement(up, page)
        assert local(up, "heal").returncode == 0
        expect(headline(page)).to_contain_text("the others keep up")
        assert_agreement(up, page)

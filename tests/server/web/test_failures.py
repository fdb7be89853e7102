"""Tests how the web page explains broken work: failing events, stderr, checks and outcomes."""

import re
from contextlib import AsyncExitStack

import pytest
from msgspec import json
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from nodestate.agents import tasks
from nodestate.model.allocation import TIMED_OUT, TaskEvent, TaskState, failure_text
from nodestate.model.encoding import encode_json
from nodestate.wire.nodes import DrainSpec
from tests.build import instance_body
from tests.server.rpc.scripted import scripted_agent
from tests.server.web.driving import (
    EMPTY_PAGE,
    MARKUP,
    PHONE,
    assert_shown_well,
    click,
    details,
    headline,
    job,
    main,
    now_ms,
    rows,
    visit,
)
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

AT_NS = 1_700_000_000 * 10**9
NEW = tasks.received(AT_NS)
UP = tasks.started(NEW, AT_NS)
EXITED = tasks.terminated(UP, AT_NS, 3)
WAITING = tasks.restarting(EXITED, AT_NS, 10**9)
GIVEN_UP = tasks.given_up(EXITED, AT_NS, 2)
NO_RETRY = {"ReschedulePolicy": {"Delay": 3600 * 10**9}}
EXIT_3 = 'Task "app": exited with code 3'


def restarted_for(reason):
    killed = tasks.terminated(tasks.restart_signaled(UP, AT_NS, reason), AT_NS, 130)
    return tasks.restarting(killed, AT_NS, 0)


def as_json(states):
    return json.decode(encode_json(states))


def failure_on(page, states):
    return page.evaluate(
        'async (raw) => (await import("/ui/assets/live/failures.js")).failureOf(raw)',
        {"TaskStates": as_json(states)},
    )


def test_the_page_and_the_commands_pick_the_same_failing_event(server, page):
    page.goto(server.url + EMPTY_PAGE)
    no_file = tasks.download_failed(NEW, AT_NS, "404")
    oom = tasks.terminated(UP, AT_NS, 137, 9, is_oom_killed=True)
    sibling = TaskEvent(type="Sibling Task Failed", fails_task=True)
    for states, text in [
        ({"a": NEW}, ""),
        ({"a": tasks.started(WAITING, AT_NS)}, ""),
        ({"a": restarted_for("User requested")}, ""),
        ({"a": WAITING}, "exited with code 3"),
        ({"a": GIVEN_UP}, "exited with code 3"),
        ({"a": tasks.given_up(oom, AT_NS, 0)}, "code 137 (signal 9, OOM Killed)"),
        ({"a": tasks.not_started(NEW, AT_NS, "no such file")}, "no such file"),
        ({"a": tasks.given_up(no_file, AT_NS, 0)}, "404"),
        ({"a": restarted_for("healthcheck: check a")}, "healthcheck: check a"),
        ({"a": tasks.sibling_failed(UP, AT_NS, "b"), "b": GIVEN_UP}, "code 3"),
        ({"a": TaskState(failed=True, events=(sibling,)), "b": GIVEN_UP}, "code 3"),
    ]:
        found = failure_on(page, states)
        said = f'task "{found["task"]}": {found["text"]}' if found else ""
        assert said == failure_text(states)
        assert said.endswith(text)
        assert bool(said) == bool(text)


@pytest.fixture
def agent(server, rpc_address):
    run, stack = server.client.run, AsyncExitStack()
    server.client.agents.register_batch(make_fleet([0]))
    connecting = scripted_agent(rpc_address, node_id(0), secret_id(0))
    agent = run(stack.enter_async_context(connecting))
    run(agent.call("Node.UpdateStatus", Status="ready"))
    yield agent
    run(stack.aclose())


def placed(server, count):
    def listed():
        found = server.client.nodes.allocations(node_id(0))
        return len(found) == count and sorted(found, key=lambda one: one.name)

    return until(listed)


def report(server, allocations, status, state, **more):
    states = as_json({"app": state})
    reports = [
        {"ID": one.id, "ClientStatus": status, "TaskStates": states, **more}
        for one in allocations
    ]
    server.client.agents.report(node_id(0), secret_id(0), reports)


def why(page):
    return page.get_by_role("region", name="Why it fails")


def writes_to_stderr(agent, text):
    agent.streams["FileSystem.Logs"] = [{"Payload": text.encode()}, None]


def test_the_job_list_and_job_view_show_a_failures_cause_until_it_is_over(
    server, agent, page
):
    server.client.jobs.register(job(count=3, **NO_RETRY))
    *restarting, other = placed(server, 3)
    report(server, restarting, "pending", WAITING)
    long_line = "no database at " + "x" * 400 + MARKUP
    written = "".join(f"line {n}\r\n" for n in range(11)) + "\x1b[31mline 11\r"
    writes_to_stderr(agent, f"{written}{long_line}\n")
    page.set_viewport_size(PHONE)

    page.goto(f"{server.url}/ui/jobs")
    expect(headline(page)).to_have_text("web has failing allocations")
    row = page.locator(".rows > a")
    expect(row).to_contain_text(EXIT_3)
    expect(row.locator("samp")).to_have_text(f"line 10 line 11 {long_line}")
    assert_shown_well(page)

    row.click()
    expect(why(page)).to_contain_text("2 allocations fail")
    expect(why(page)).to_contain_text("1 more like it")
    expect(why(page).locator("samp")).to_have_text(
        re.compile(r"^line 3\s.*xx", re.DOTALL)
    )
    expect(rows(page).filter(has_text=f"restarting{EXIT_3}")).to_have_count(2)
    assert {(one["LogType"], one["Origin"]) for _, one in agent.asked} == {
        ("stderr", "end")
    }

    report(server, [other], "failed", tasks.not_started(NEW, AT_NS, long_line))
    report(server, restarting, "running", tasks.started(WAITING, AT_NS + 1))
    expect(why(page)).to_contain_text(f'1 allocation failsTask "app": {long_line}')
    expect(why(page).locator("samp")).to_have_count(0)
    page.emulate_media(color_scheme="dark")
    assert_shown_well(page)

    server.client.jobs.evaluate("web", force_reschedule=True)
    expect(why(page)).to_have_count(0)
    expect(rows(page).last).to_contain_text(long_line)

    visit(page, f"/ui/allocations/{other.id[:7]}?type=stderr")
    expect(why(page)).to_contain_text(long_line)
    assert page.url.endswith(f"/{other.id}?type=stderr")


@pytest.mark.parametrize("mend", ["revert", "rename"])
def test_a_failed_canary_is_forgotten_when_the_job_no_longer_wants_it(
    server, page, mend
):
    client, update = server.client, {"Canary": 1, "MinHealthyTime": 1}
    client.agents.register_batch(make_fleet([0]))
    client.jobs.register(job(count=2, Update=update, **NO_RETRY))
    good = placed(server, 2)
    report(server, good, "running", UP, DeploymentStatus={"Healthy": True})
    until(lambda: client.jobs.read("web").stable)
    client.jobs.register(job(count=2, command="bad", Update=update, **NO_RETRY))
    canaries = [one for one in placed(server, 3) if one.version == 1]
    report(server, canaries, "failed", GIVEN_UP)
    client.jobs.register(job("other", **NO_RETRY))
    others = [one for one in placed(server, 4) if one.job_id == "other"]
    report(server, others, "failed", GIVEN_UP)
    page.goto(f"{server.url}/ui/jobs")
    expect(headline(page)).to_contain_text("have failing allocations")

    if mend == "revert":
        client.jobs.revert("web", 0)
    else:
        client.jobs.register(job(count=2, Name="renamed"))

    expect(headline(page)).to_have_text("other has failing allocations")
    expect(page.locator(".rows > a").last).to_contain_text("of 2 run")
    page.reload()
    expect(headline(page)).to_have_text("other has failing allocations")
    visit(page, "/ui/")
    concerns = page.get_by_label("Overview").get_by_role("link")
    expect(concerns.filter(has_text="1 failed")).to_have_text([re.compile("other")])


def test_every_failure_counts_on_a_server_that_cannot_tell_which_matter(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job(**NO_RETRY))
    report(server, placed(server, 1), "failed", GIVEN_UP)
    page.route("**/v1/jobs/failures?*", lambda route: route.fulfill(status=404))

    page.goto(f"{server.url}/ui/jobs/web")

    expect(why(page)).to_contain_text("1 allocation fails")


def test_failure_details_are_fetched_only_for_jobs_in_the_viewport(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    for number in range(40):
        server.client.jobs.register(job(f"job{number}", cpu=1, **NO_RETRY))
    allocations = placed(server, 40)
    report(server, allocations, "failed", GIVEN_UP)
    of_job = {one.job_id: one for one in allocations}
    middle, last = of_job["job19"], of_job["job39"]
    asked = []

    def note(route):
        asked.append(route.request.url)
        route.continue_()

    page.route(re.compile(r"prefix=|/fs/logs/"), note)
    page.goto(f"{server.url}/ui/jobs")
    shown = page.locator(".rows > a")
    expect(shown.nth(3)).to_contain_text(EXIT_3)
    expect(shown.first).to_contain_text("0 of 1 run")
    expect(shown.locator(".bar i")).to_have_count(0)

    shown.last.scroll_into_view_if_needed()
    expect(shown.last).to_contain_text(EXIT_3)
    assert not [url for url in asked if middle.id in url]  # reads are made in turn
    shown.last.click()
    expect(why(page)).to_contain_text("The node's agent is not connected")
    server.client.jobs.stop(last.job_id)
    expect(why(page)).to_have_count(0)


def test_a_lost_or_stopped_allocation_is_not_shown_as_failed(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job(count=3, **NO_RETRY))
    stopped, restarting, _ = placed(server, 3)
    report(server, [stopped, restarting], "pending", WAITING)
    page.goto(f"{server.url}/ui/jobs/web")
    expect(why(page)).to_contain_text("2 allocations fail")

    server.client.allocations.stop(stopped.id)
    expect(rows(page).filter(has_text="stopping")).not_to_contain_text(EXIT_3)
    placed(server, 4)
    server.client.agents.heartbeat(node_id(0), secret_id(0), "down")

    chips = page.get_by_role("group", name="Filters").get_by_role("button")
    expect(chips).to_have_text([re.compile(r"^4\s*lost$")])
    expect(main(page)).not_to_contain_text(EXIT_3)


def test_a_periodic_job_shows_each_childs_outcome_and_its_next_launch(
    server, agent, page
):
    periodic = {"Type": "batch", "Periodic": {"Specs": ["0 0 1 7 * 2099"]}}
    once = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
    server.client.jobs.register(job("clock", **once) | periodic)
    server.client.jobs.force_launch("clock")
    (first,) = placed(server, 1)
    report(server, [first], "failed", GIVEN_UP)
    writes_to_stderr(agent, "y" * 1024)  # as much as a row asks for

    page.goto(f"{server.url}/ui/jobs")
    expect(main(page)).to_contain_text(re.compile(f"{EXIT_3}…y+Next launch in .* days"))
    writes_to_stderr(agent, "")
    page.locator(".rows > a").click()
    expect(why(page)).to_contain_text(f"The latest child fails{EXIT_3}")
    expect(why(page)).to_contain_text("Nothing on stderr")

    second_s = (
        int(first.job_id.rpartition("-")[2]) + 1
    )  # a child is named by its second
    until(lambda: now_ms() >= second_s * 1000)
    server.client.jobs.force_launch("clock")
    second = [one for one in placed(server, 2) if one.id != first.id]
    report(server, second, "complete", tasks.terminated(UP, AT_NS, 0))
    expect(rows(page)).to_contain_text(["complete", f"failed{EXIT_3}"])
    expect(why(page)).to_have_count(0)


def test_work_that_has_timed_out_is_not_shown_as_complete(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job("late") | {"Type": "batch"})
    killed = tasks.killed(tasks.timed_out(UP, AT_NS), AT_NS)
    report(server, placed(server, 1), "complete", killed, ClientDescription=TIMED_OUT)

    page.goto(f"{server.url}/ui/jobs")
    expect(main(page)).to_contain_text("1 failed")
    page.locator(".rows > a").click()
    expect(why(page)).to_contain_text("It ran over its max_run_duration.")
    expect(rows(page)).to_contain_text(["timed out"])
    expect(main(page)).not_to_contain_text("complete")


def test_work_that_a_drain_has_cut_short_is_shown_as_failed(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    once = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
    server.client.jobs.register(job("cut", **once) | {"Type": "batch"})
    report(server, placed(server, 1), "running", UP)
    server.client.nodes.drain(node_id(0), DrainSpec(deadline=-1))
    until(lambda: placed(server, 1)[0].desired_status == "stop")
    report(server, placed(server, 1), "complete", tasks.killed(UP, AT_NS))

    page.goto(f"{server.url}/ui/jobs")
    expect(main(page)).to_contain_text("1 failed")
    page.locator(".rows > a").click()
    expect(why(page)).to_contain_text("It was stopped before its work was done.")


def test_checks_tell_which_instances_of_a_service_are_healthy(server, agent, page):
    check = {"Name": "alive", "Type": "tcp", "Interval": 10**9, "Timeout": 10**9}
    service = {"Name": "shop", "Provider": "nomad", "PortLabel": "p", "Checks": [check]}
    networks = [{"DynamicPorts": [{"Label": "p"}]}]
    server.client.jobs.register(job(count=21, Services=[service], Networks=networks))
    allocations = placed(server, 21)
    report(server, allocations, "running", UP)
    instances = [
        instance_body(one.id, name) for one in allocations for name in ("shop", "plain")
    ]
    instances.append(instance_body(allocations[0].id, "slow"))
    sent = {"SecretID": secret_id(0), "Services": instances}
    assert page.request.put(f"{server.url}/v1/node/{node_id(0)}/services", data=sent).ok

    def answer(status):
        result = {"Check": "alive", "Service": "shop", "Status": status}
        told = result | {"StatusCode": 503, "Output": MARKUP + "\nmore" * 500}
        others = [{"Service": "slow", "Status": one} for one in ("success", "pending")]
        results = dict(zip("123", [told, *others], strict=True))
        agent.replies["Allocations.Checks"] = {"Results": results}

    answer("success")
    page.goto(f"{server.url}/ui/services")
    expect(rows(page)).to_contain_text(
        ["21 instances: 1 not asked, 20 with", "21 instances: 20 healthy, 1 not asked"]
    )
    expect(rows(page).last).to_contain_text("1 instance: 1 pending")

    answer("failure")
    page.set_viewport_size(PHONE)
    click(page, "link", "shop")
    expect(main(page)).to_contain_text("20 failing, 1 not asked")
    assert_shown_well(page, f"failingalive: HTTP 503: {MARKUP}")
    expect(rows(page).filter(has_text="alive").first).to_contain_text("…")

    visit(page, "/ui/jobs/web")
    checks = page.get_by_role("region", name="Checks")
    expect(checks).to_contain_text("alive of shop fails in web.main[0] and 19 more")
    assert_shown_well(page, "Those of 1 more allocation")
    assert checks.bounding_box()["height"] < PHONE["height"]
    event = tasks.unhealthy(UP, AT_NS, (1, 2), ["alive"])
    (last,) = (one for one in allocations if one.name.endswith("[20]"))
    report(server, [last], "running", event, DeploymentStatus={"Healthy": False})
    expect(why(page)).to_contain_text("checks not passing: alive")
    with page.expect_request(f"**/{last.id}/checks?*"):  # the unhealthy come first
        visit(page, "/ui/services/shop")
    page.go_back()
    why(page).get_by_role("link", name=last.name).click()
    expect(details(page)).to_contain_text(f"alive of shop failsHTTP 503: {MARKUP}")


def test_an_allocation_shows_its_current_health_and_leaving_during_a_drain(
    server, agent, page
):
    server.client.jobs.register(job())
    allocations = placed(server, 1)
    late = tasks.unhealthy(UP, AT_NS, (1, 2), ["alive"])
    page.goto(f"{server.url}/ui/jobs/web")
    status = page.get_by_role("table", name="Allocations").locator(".status")

    for first, checks, word in (
        (True, "failing", "unhealthy"),
        (False, "recovering", "recovering"),
        (False, "passing", "healthy"),
    ):
        for told in ({"Healthy": first}, {"Healthy": first, "Checks": checks}):
            report(server, allocations, "running", late, DeploymentStatus=told)
        expect(status).to_have_text(f"running, {word}")
        expect(why(page)).to_be_hidden()

    server.client.nodes.drain(node_id(0), DrainSpec(start_first=True))
    expect(status).to_have_text("running, healthy, leaving")


def test_an_allocation_that_waits_for_a_restart_is_not_called_healthy(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job())
    (allocation,) = placed(server, 1)
    well = {"DeploymentStatus": {"Healthy": True}}
    report(server, [allocation], "running", UP, **well)
    page.goto(f"{server.url}/ui/allocations/{allocation.id}")
    expect(main(page)).to_contain_text("Running, healthy")

    killed = tasks.restarting(tasks.terminated(UP, AT_NS, 137, 9), AT_NS, 10**9)
    report(server, [allocation], "pending", killed, **well)

    expect(main(page).get_by_text("Restarting", exact=True).first).to_be_visible()
    expect(main(page)).not_to_contain_text("Restarting, healthy")


def test_reported_health_shows_in_jobs_services_and_history(server, agent, page):
    server.client.jobs.register(job("api", count=0))
    server.client.jobs.register(job(count=3))
    allocations = placed(server, 3)
    report(server, allocations, "running", UP)
    urls = []
    page.on("request", lambda request: urls.append(request.url))

    def register(*statuses):
        pairs = zip(allocations, statuses, strict=True)
        sent = [instance_body(one.id, "shop", CheckStatus=word) for one, word in pairs]
        server.client.agents.update_services(node_id(0), secret_id(0), sent)

    register("passing", "passing", "pending")
    page.goto(f"{server.url}/ui/services")
    expect(rows(page)).to_contain_text(["3 instances: 2 healthy, 1 pending"])
    visit(page, "/ui/jobs")
    register("passing", "critical", "pending")
    first = page.locator(".rows.jobs > a").first
    expect(first).to_contain_text("1 failing instance of shop")
    care = page.get_by_role("complementary", name="Overview")
    expect(care).to_contain_text("web: 1 failing instance of shop")
    first.click()
    expect(headline(page)).to_have_text("web")
    click(page, "link", "1 failing instance of shop")
    expect(main(page)).to_contain_text("1 healthy, 1 failing, 1 pending")
    visit(page, "/ui/history?kind=service")
    expect(main(page)).to_contain_text("shop became unhealthy")
    visit(page, "/ui/services/shop")
    register("passing", "passing", "passing")
    expect(main(page)).to_contain_text("3 healthy")

    assert all("healthy=false" in one for one in urls if "/v1/service/" in one)

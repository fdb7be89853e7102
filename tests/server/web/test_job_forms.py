"""Tests that the forms of jobs do what they say, and change nothing else."""

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from nodestate.wire.work import SubmissionSent
from tests.server.web.driving import (
    assert_accessible,
    click,
    client_tokens,
    headline,
    job,
    main,
    sign_in,
)
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

AGREE = "I agree to what it says now"


def form(page):
    return main(page).locator(".actions form")


def submit(page, name):
    click(page, "button", name)
    expect(form(page)).to_have_count(0)


def command_and_count(client):
    (group,) = client.jobs.read("web").task_groups
    return group.tasks[0].config["command"], group.count


def run_a_canary(client, count=2, **update):
    """Leave version 0 stable and running; return the id of version 1's deployment."""
    update |= {"Canary": 1, "MinHealthyTime": 1}
    client.jobs.register(job(count=2, Update=update))
    until(lambda: client.jobs.read("web").stable)
    client.jobs.register(job(count=count, command="bad", Update=update))
    until(lambda: client.jobs.deployment("web").job_version == 1)
    return client.jobs.deployment("web").id


def run_and_fail_a_canary(client):
    client.deployments.fail(run_a_canary(client))


def assert_blocked(page, obstacle):
    expect(form(page)).to_contain_text(obstacle)
    expect(form(page).locator("button.main")).to_be_disabled()


def test_start_after_a_failed_deployment_preselects_the_stable_version(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    run_and_fail_a_canary(client)
    client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Start…")
    expect(form(page)).to_contain_text("The deployment of version 1 has failed.")
    expect(form(page)).to_contain_text("Start 2 allocations")
    assert_accessible(page)
    submit(page, "Start web")

    assert command_and_count(client) == ("serve", 2)
    assert not client.jobs.read("web").stop


def test_scale_keeps_the_stable_version_and_revert_keeps_the_count(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    run_and_fail_a_canary(client)
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Scale…")
    page.get_by_label("Count").fill("3")
    click(page, "button", "1, unstable")
    expect(form(page).locator("dd")).to_contain_text("canary")
    click(page, "button", "Cancel")
    click(page, "button", "Scale…")
    page.get_by_label("Count").fill("3")
    expect(form(page).locator("ins")).to_have_text(["3", "serve"])
    submit(page, "Scale main from 2 to 3")
    assert command_and_count(client) == ("serve", 3)

    until(lambda: client.jobs.read("web").stable)
    click(page, "link", "Versions")
    page.get_by_role("region", name="Version 1").get_by_text("Revert…").click()
    expect(page.get_by_role("checkbox", name="Keep main at 3")).to_be_checked()
    expect(form(page).locator("ins")).to_have_text(["bad"])
    client.jobs.scale("web", "main", 4)
    expect(page.get_by_role("checkbox", name="Keep main at 4")).to_be_checked()
    expect(page.get_by_role("button", name="Revert to version 1")).to_be_disabled()
    until(lambda: client.jobs.read("web").stable)
    click(page, "button", "Cancel")
    page.get_by_role("region", name="Version 1").get_by_text("Revert…").click()
    page.get_by_label("Roll out the unstable version").check()
    submit(page, "Revert to version 1")
    assert command_and_count(client) == ("bad", 4)


@pytest.mark.parametrize("has_failed_before", [False, True])
def test_start_preselects_the_stable_version_if_a_stop_has_cancelled_the_deployment(
    server, page, has_failed_before
):
    client = server.client
    server.run_agents(1, speed=100)
    deployment_id = run_a_canary(client)
    if has_failed_before:
        client.deployments.fail(deployment_id)
        client.jobs.stop("web")
        # No node has that much CPU, so this start cannot become stable.
        client.jobs.register(job(count=2, cpu=10**6, Update={"Canary": 1}))
        until(lambda: client.jobs.deployment("web").job_version == 3)
    client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Start…")
    expect(form(page)).to_contain_text(
        "The change after version 0 never became stable. No canary guards this start"
    )
    submit(page, "Start web")

    assert command_and_count(client) == ("serve", 2)


def test_start_offers_the_count_of_the_stable_version(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    client.deployments.fail(run_a_canary(client, count=5))
    client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Start…")
    expect(form(page)).to_contain_text("Start 5 allocations")
    page.get_by_role("checkbox", name="Keep main at 5; version 0 has 2").uncheck()
    expect(form(page)).to_contain_text("Start 2 allocations")
    submit(page, "Start web")

    assert command_and_count(client) == ("serve", 2)


def test_a_plan_whose_numbers_alone_change_needs_no_new_consent(server, own_page):
    """Otherwise a rollout that is under way could not be reverted."""
    client, page = server.client, own_page
    server.run_agents(1, speed=100)
    run_and_fail_a_canary(client)
    updates = {"DestructiveUpdate": 1}

    def plan(route):
        answer = route.fetch().json()
        answer["Annotations"]["DesiredTGUpdates"]["main"] = updates
        route.fulfill(json=answer | {"Rollout": None})

    page.route("**/plan?*", plan)
    page.clock.install()
    page.goto(f"{server.url}/ui/jobs/web/versions")
    click(page, "button", "Revert…")
    expect(form(page).locator("dd")).to_contain_text("1")

    updates["DestructiveUpdate"] = 2
    page.clock.fast_forward(5000)
    expect(form(page).locator("dd")).to_contain_text("2")
    expect(page.get_by_label(AGREE)).to_have_count(0)

    updates["Stop"] = 1
    page.clock.fast_forward(5000)
    expect(page.get_by_label(AGREE)).to_be_visible()


@pytest.mark.parametrize("action", ["Promote…", "Pause…", "Fail…"])
def test_the_form_of_a_deployment_that_ends_is_blocked(server, page, action):
    server.run_agents(1, speed=100)
    id_ = run_a_canary(server.client)
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", action)

    server.client.deployments.fail(id_)

    assert_blocked(page, "The deployment has ended meanwhile.")


def test_fail_names_the_version_that_the_job_goes_back_to(server, page):
    server.run_agents(1, speed=100)
    run_a_canary(server.client, AutoRevert=True)
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Fail…")
    expect(form(page)).to_contain_text("back to version 0, which is stable: 2 of main")
    submit(page, "Fail version 1")

    assert command_and_count(server.client) == ("serve", 2)


def test_replace_names_the_failed_version_that_takes_the_place(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    client.jobs.register(job(count=2, Update={"MinHealthyTime": 1}))
    until(lambda: client.jobs.read("web").stable)
    slow = {"HealthCheck": "manual"}
    client.jobs.register(job(count=2, command="bad", Update=slow))

    def wanted():
        allocations = client.jobs.allocations("web")
        return {one.id: one for one in allocations if one.desired_status == "run"}

    def versions():
        return sorted(one.job_version for one in wanted().values())

    until(lambda: versions() == [0, 1])
    client.deployments.fail(client.jobs.deployment("web").id)
    (old,) = (one for one in wanted().values() if one.job_version == 0)
    page.goto(f"{server.url}/ui/allocations/{old.id}")

    click(page, "button", "Stop and replace…")
    expect(form(page)).to_contain_text("runs version 1, whose deployment has failed")
    submit(page, f"Stop {old.name}")

    until(lambda: versions() == [1, 1])


def test_dispatch_follows_a_job_that_changes_and_stops(server, page):
    client = server.client
    parent = job() | {"Type": "batch"}
    client.jobs.register(parent | {"ParameterizedJob": {"MetaRequired": ["day"]}})
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Dispatch…")
    form(page).get_by_label("day").fill("Monday")
    form(page).locator("textarea").fill("a payload")

    client.jobs.register(parent | {"ParameterizedJob": {"Payload": "forbidden"}})
    page.get_by_label(AGREE).check()
    submit(page, "Dispatch web")

    click(page, "button", "Dispatch…")
    client.jobs.stop("web")
    assert_blocked(page, "web was stopped meanwhile.")


def test_scale_says_that_a_count_is_a_whole_number(server, page):
    server.client.jobs.register(job())
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Scale…")

    page.get_by_label("Count").fill("1.5")

    expect(form(page)).to_contain_text("A count is a whole number")


def test_a_token_that_may_only_scale_does_so_without_a_plan(page):
    rules = (
        'namespace "default" { capabilities = ["list-jobs", "read-job", "scale-job"] }'
    )
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        root = cluster.client.acl.bootstrap().secret_id
        with SyncClient(cluster.url, token=root) as client:
            client.jobs.register(job())
            page.goto(f"{cluster.url}/ui/jobs/web")
            sign_in(page, client_tokens(client, sam=rules)["sam"].secret_id)

            click(page, "button", "Scale…")
            page.get_by_label("Count").fill("2")
            expect(form(page)).to_contain_text("Your token may not ask for a plan")
            submit(page, "Scale main from 1 to 2")

            assert command_and_count(client) == ("serve", 2)

            client.jobs.set_stable("web", 1, stable=True)
            client.jobs.register(job(count=2, command="bad"))
            until(
                lambda: (one := client.jobs.deployment("web")) and one.job_version == 2
            )
            client.deployments.fail(client.jobs.deployment("web").id)
            click(page, "button", "Scale…")
            expect(form(page)).to_contain_text("may not go back to version 1")
            expect(form(page).locator("input:invalid")).to_have_count(1)


def test_stop_says_that_work_on_a_disconnected_node_may_run_on(server, page):
    server.run_agents(1, speed=100)
    server.client.jobs.register(job(MaxClientDisconnect=3600 * 10**9))
    page.goto(f"{server.url}/ui/jobs/web")
    expect(main(page)).to_contain_text("1 allocation runs")
    click(page, "button", "Stop…")

    with server.silence('Status == "ready"'):
        expect(form(page)).to_contain_text("1 allocation may run on")
        expect(main(page)).to_contain_text("1 unknown")
        page.get_by_label(AGREE).check()
        submit(page, "Stop web")

        expect(main(page)).to_contain_text("Stopped.")
        expect(main(page)).to_contain_text("1 allocation may run on")


def test_a_finished_child_is_offered_only_to_be_purged(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    client.jobs.register(job() | {"Type": "batch", "ParameterizedJob": {}})
    child = client.jobs.dispatch("web").dispatched_job_id

    page.goto(f"{server.url}/ui/jobs/{child}")

    expect(main(page)).to_contain_text("1 complete")
    expect(main(page).locator(".actions").get_by_role("button")).to_have_text(
        ["Purge…"]
    )
    click(page, "button", "Purge…")
    submit(page, f"Purge {child}")
    until(lambda: [one.id for one in client.jobs.list()] == ["web"])


def test_the_editor_keeps_line_ends_and_refuses_a_misspelt_variable(server, page):
    text = (
        'variable "command" { default = "serve" }\r\njob "web" {\r\ngroup "main" {\n'
        'task "app" {\r\ndriver = "exec"\r\nconfig { command = var.command }\r\n}\r\n}\r\n}\r\n'
    )
    client = server.client
    sent = SubmissionSent(source=text, format="hcl2", variables="# one\r\n# two\r\n")
    client.jobs.register(client.jobs.parse(text), submission=sent)
    page.goto(f"{server.url}/ui/jobs/run?edit=web")
    variables = page.get_by_role("textbox", name="Variables")

    variables.fill('# one\n# two\ncomand = "new"')
    click(page, "button", "Plan")
    expect(main(page)).to_contain_text('Did you mean "command"')
    variables.fill('# one\n# two\ncommand = "new"')
    page.get_by_role("textbox", name="Job file").press("Control+Home")
    page.keyboard.insert_text(" ")
    click(page, "button", "Plan")
    page.get_by_role("button", name="Run", exact=True).click()

    expect(headline(page)).to_have_text("web")
    kept = client.jobs.submission("web", 1)
    assert kept.source == f" {text}"
    assert kept.variables == '# one\r\n# two\r\ncommand = "new"'


@pytest.mark.parametrize("first", ['command = "first"', '{"command": "first"}'])
def test_edit_opens_json_if_the_stored_variables_cannot_be_read(server, page, first):
    """Nomad joins several variable files into one text, which may set a name twice."""
    text = (
        'variable "command" {}\njob "web" {\ngroup "main" {\ntask "app" {\n'
        'driver = "exec"\nconfig { command = var.command }\n}\n}\n}\n'
    )
    client = server.client
    joined = f'{first}\n\ncommand = "second"\n'
    sent = SubmissionSent(source=text, format="hcl2", variables=joined)
    parsed = client.jobs.parse(text.replace("{}", '{ default = "second" }'))
    client.jobs.register(parsed, submission=sent)
    page.goto(f"{server.url}/ui/jobs/run?edit=web")
    expect(headline(page)).to_have_text("Edit web")

    click(page, "button", "Plan")

    expect(main(page)).to_contain_text("web would stay as it is")
    expect(main(page)).to_contain_text("variables cannot be read")
    click(page, "button", "Start over")
    expect(page.get_by_role("textbox", name="Variables")).to_have_value(joined)
    expect(main(page)).not_to_contain_text("variables cannot be read")


def test_revert_names_a_count_that_the_earlier_version_does_not_allow(server, page):
    client = server.client
    client.jobs.register(job(count=2, Scaling={"Min": 1, "Max": 3}))
    client.jobs.register(job(count=6))
    page.goto(f"{server.url}/ui/jobs/web/versions")

    click(page, "button", "Revert…")
    expect(form(page)).to_contain_text("main goes from 6 to 2: version 0 allows 1 to 3")
    submit(page, "Revert to version 0")

    assert command_and_count(client) == ("serve", 2)


def test_scale_warns_of_a_deployment_that_is_under_way(server, page):
    server.run_agents(1, speed=100)
    id_ = run_a_canary(server.client)
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Scale…")
    expect(form(page)).to_contain_text(
        "cannot be scaled until its deployment has ended"
    )

    server.client.deployments.fail(id_)
    expect(form(page)).not_to_contain_text("cannot be scaled")


def test_fail_asks_again_if_the_stable_version_has_lost_its_mark(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    run_a_canary(client, AutoRevert=True)
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Fail…")
    expect(form(page)).to_contain_text("back to version 0")

    client.jobs.set_stable("web", 0, stable=False)
    click(page, "button", "Fail version 1")

    expect(form(page)).to_contain_text("The job keeps this version")
    assert client.jobs.deployment("web").status == "running"
    page.get_by_label(AGREE).check()
    submit(page, "Fail version 1")
    assert command_and_count(client) == ("bad", 2)


def running_ids(client, version):
    return [
        one.id
        for one in client.jobs.allocations("web")
        if (one.job_version, one.desired_status) == (version, "run")
        and one.client_status == "running"
    ]


def test_promote_follows_a_pause_and_another_promotion(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    id_ = run_a_canary(client)
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Promote…")

    client.deployments.pause(id_)
    expect(form(page)).to_contain_text("Old allocations make way for the canaries now.")

    client.deployments.promote(id_)
    assert_blocked(page, "The canaries were promoted meanwhile.")
    until(lambda: len(running_ids(client, 0)) == 1)


def test_replace_says_that_a_paused_deployment_places_no_canary(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    id_ = run_a_canary(client)
    (canary,) = until(lambda: running_ids(client, 1))
    page.goto(f"{server.url}/ui/allocations/{canary}")
    click(page, "button", "Stop and replace…")

    client.deployments.pause(id_)

    expect(form(page)).to_contain_text("only when its deployment is resumed")
    page.get_by_label(AGREE).check()
    submit(page, "Stop web.main")
    expect(page.locator(".toast")).to_contain_text("is stopping.")
    assert running_ids(client, 1) == []


def test_replace_says_that_a_closed_node_gets_no_new_system_allocation(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    client.jobs.register(job() | {"Type": "system"})
    (allocation,) = until(lambda: running_ids(client, 0))
    page.goto(f"{server.url}/ui/allocations/{allocation}")
    click(page, "button", "Stop and replace…")
    expect(form(page)).to_contain_text("placed on the same node")

    (node,) = client.nodes.list()
    client.nodes.set_eligibility(node.id, "ineligible")

    expect(form(page)).to_contain_text("only when its node is opened")
    expect(page.get_by_label(AGREE)).to_be_visible()


def test_launch_follows_a_job_that_changes_and_loses_its_schedule(server, page):
    client = server.client

    def register(command, *, enabled=True):
        periodic = {"Specs": ["0 0 1 7 * 2099"], "Enabled": enabled}
        parent = job(command=command) | {"Type": "batch", "Periodic": periodic}
        client.jobs.register(parent)

    register("serve")
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Launch now…")

    register("new")
    expect(form(page)).to_contain_text("A child of version 1")
    page.get_by_label(AGREE).check()
    submit(page, "Launch web")
    (child,) = (one for one in client.jobs.list() if one.parent_id)
    (group,) = client.jobs.read(child.id).task_groups
    assert group.tasks[0].config["command"] == "new"

    click(page, "button", "Launch now…")
    register("new", enabled=False)
    assert_blocked(page, "web has no enabled schedule")


def test_dispatch_sends_no_file_that_the_form_no_longer_shows(server, page):
    client = server.client

    def register(rule):
        parameters = {"ParameterizedJob": {"Payload": rule}}
        client.jobs.register(job() | {"Type": "batch"} | parameters)

    register("optional")
    page.goto(f"{server.url}/ui/jobs/web")
    click(page, "button", "Dispatch…")
    chosen = {"name": "a.txt", "mimeType": "text/plain", "buffer": b"old"}
    page.get_by_label("Or a file").set_input_files(chosen)

    register("forbidden")
    expect(page.get_by_label("Or a file")).to_have_count(0)
    register("optional")
    expect(page.get_by_label("Or a file")).to_have_value("")
    page.get_by_label(AGREE).check()
    submit(page, "Dispatch web")

    (child,) = (one for one in client.jobs.list() if one.parent_id)
    assert not client.jobs.read(child.id).payload

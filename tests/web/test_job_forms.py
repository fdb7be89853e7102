"""Tests that the forms of jobs do what they say, and change nothing else."""

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.model.outcome import NOT_YET
from nodestate.testing import running_cluster
from nodestate.wire.work import SubmissionSent
from tests.waiting import until
from tests.web.driving import (
    assert_accessible,
    click,
    client_tokens,
    headline,
    job,
    main,
    sign_in,
)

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


def run_a_canary(client, **update):
    """Leave version 0 stable and running; return the id of version 1's deployment."""
    update |= {"Canary": 1, "MinHealthyTime": 1}
    client.jobs.register(job(count=2, Update=update))
    until(lambda: client.jobs.read("web").stable)
    client.jobs.register(job(count=2, command="bad", Update=update))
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
    click(page, "button", "1, with the failed change")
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
    submit(page, "Revert to version 1")
    assert command_and_count(client) == ("bad", 4)


def test_start_preselects_the_stable_version_after_the_deployments_are_collected(
    server, page
):
    server.run_agents(1, speed=100)
    run_and_fail_a_canary(server.client)
    server.client.jobs.stop("web")
    page.route("**/v1/deployments?*", lambda route: route.fulfill(json=[]))
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Start…")
    expect(form(page)).to_contain_text(
        "The change after version 0 never became stable."
    )
    submit(page, "Start web")

    assert command_and_count(server.client) == ("serve", 2)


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


def test_scale_names_another_way_while_the_servers_cannot_revert_with_counts(
    server, page
):
    server.run_agents(1, speed=100)
    run_and_fail_a_canary(server.client)
    page.route("**/revert?*", lambda route: route.fulfill(status=409, body=NOT_YET))
    page.goto(f"{server.url}/ui/jobs/web")

    click(page, "button", "Scale…")
    page.get_by_label("Count").fill("3")
    click(page, "button", "Scale main from 2 to 3")

    expect(form(page)).to_contain_text("Under Versions, edit version 0")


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


def test_a_finished_child_is_not_offered_to_be_scaled(server, page):
    client = server.client
    server.run_agents(1, speed=100)
    client.jobs.register(job() | {"Type": "batch", "ParameterizedJob": {}})
    child = client.jobs.dispatch("web").dispatched_job_id

    page.goto(f"{server.url}/ui/jobs/{child}")

    expect(main(page)).to_contain_text("1 complete")
    expect(page.get_by_role("button", name="Stop…")).to_be_visible()
    expect(page.get_by_role("button", name="Scale…")).to_have_count(0)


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

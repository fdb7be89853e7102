"""Tests each form that starts a failed version, and each view that shows its failure.

In ordinary runs, `tests/model/test_stability.py`, `tests/model/test_failures.py` and
`tests/cli/test_failed_versions.py` test the same judgements without a browser.
"""

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from tests.server.web.driving import click, job, main, visit
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

ROLL_OUT = "Roll out the unstable version"
MANUAL = {"MaxParallel": 1, "HealthCheck": "manual"}
FILE = """job "web" {
  update { canary = 1 }
  task "app" {
    driver = "exec"
    config { command = "COMMAND" }
  }
}"""


def run_and_fail(client, sent, version):
    client.jobs.register(sent)
    until(lambda: (one := client.jobs.deployment("web")) and one.job_version == version)
    client.deployments.fail(client.jobs.deployment("web").id)


def fail_a_system_job(server):
    """Version 0 works without an update block; version 1 gets one, and fails."""
    server.run_agents(1, speed=100)
    server.client.jobs.register(job() | {"Type": "system"})
    until(lambda: server.client.jobs.allocations("web"))
    bad = job(command="bad", Update=MANUAL) | {"Type": "system"}
    run_and_fail(server.client, bad, 1)


def open_start(page):
    click(page, "button", "Start…")
    return "Start web"


def open_scale(page):
    click(page, "button", "Scale…")
    page.get_by_label("Count").fill("2")
    return "Scale main from 0 to 2"


def open_revert(page):
    click(page, "link", "Versions")
    page.get_by_role("region", name="Version 0").get_by_text("Revert…").click()
    return "Revert to version 0"


def open_plan(page):
    click(page, "button", "Edit")
    click(page, "button", "Plan")
    return "Run"


@pytest.mark.parametrize("open_form", [open_start, open_scale, open_revert, open_plan])
def test_no_form_starts_a_failed_first_version_without_a_tick(server, page, open_form):
    client = server.client
    run_and_fail(client, job(command="bad"), 0)
    if open_form is open_scale:
        client.jobs.scale("web", "main", 0)
    else:
        client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    submit = page.get_by_role("button", name=open_form(page), exact=True)

    form = main(page).locator("form").filter(has=submit)
    expect(form).to_contain_text("The deployment of version 0 has failed.")
    expect(form.locator("input:invalid")).to_have_count(1)
    page.get_by_label(ROLL_OUT).check()
    submit.click()
    until(lambda: client.jobs.read("web").version == 2)


def test_the_plan_of_a_stopped_jobs_file_warns_until_the_file_is_mended(server, page):
    client = server.client
    client.jobs.register(job())
    client.jobs.set_stable("web", 0, stable=True)
    page.goto(f"{server.url}/ui/jobs/run")
    page.get_by_label("Job file", exact=True).fill(FILE.replace("COMMAND", "bad"))
    click(page, "button", "Plan")
    page.get_by_label("Replace the existing web").check()
    page.get_by_role("button", name="Run", exact=True).click()
    until(lambda: (one := client.jobs.deployment("web")) and one.job_version == 1)
    client.deployments.fail(client.jobs.deployment("web").id)
    client.jobs.stop("web")
    expect(page.get_by_role("button", name="Start…")).to_be_visible()

    open_plan(page)
    expect(main(page)).to_contain_text("The deployment of version 1 has failed.")
    expect(main(page)).to_contain_text("No canary guards this start")

    page.get_by_label("Job file", exact=True).fill(FILE.replace("COMMAND", "mended"))
    click(page, "button", "Plan")
    expect(page.get_by_label("What would change")).to_contain_text("mended")
    expect(page.get_by_label(ROLL_OUT)).to_have_count(0)


def test_start_goes_back_to_a_system_jobs_version_without_an_update_block(server, page):
    fail_a_system_job(server)
    server.client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    submit = open_start(page)
    expect(main(page)).to_contain_text("The deployment of version 1 has failed.")
    expect(page.get_by_role("button", name="0, earlier")).to_be_visible()
    click(page, "button", submit)

    until(lambda: not server.client.jobs.read("web").stop)
    (group,) = server.client.jobs.read("web").task_groups
    assert group.tasks[0].config["command"] == "serve"


def test_no_view_shows_a_failed_deployment_after_a_rollback(server, page):
    fail_a_system_job(server)
    # This job stays failed: once the page shows that, it has read which failures matter.
    server.client.jobs.register(job("other", Update=MANUAL))
    other = until(lambda: server.client.jobs.deployment("other"))
    server.client.deployments.fail(other.id)
    page.goto(f"{server.url}/ui/jobs/web")
    expect(main(page)).to_contain_text("Deployment of version 1")
    visit(page, "/ui/jobs")
    views = [page.get_by_label("Overview").locator(".item"), page.locator(".rows > a")]

    def assert_failed(*names):
        for view in views:
            expect(view.filter(has_text="deployment failed")).to_have_count(len(names))
            expect(view.filter(has_text="deployment failed")).to_contain_text([*names])

    assert_failed("other", "web")
    server.client.jobs.revert("web", 0)

    assert_failed("other")
    page.reload()
    assert_failed("other")
    visit(page, "/ui/jobs/web")
    expect(main(page)).to_contain_text("1 allocation runs")
    expect(main(page)).not_to_contain_text("Deployment of version 1")
    allocations = server.client.jobs.allocations("web")
    (running,) = (one for one in allocations if one.desired_status == "run")
    visit(page, f"/ui/allocations/{running.id}")
    click(page, "button", "Stop and replace…")
    expect(main(page)).to_contain_text("a new one is placed on the same node.")
    expect(main(page)).not_to_contain_text("has failed")


@pytest.mark.parametrize(
    ("status", "note"), [("failed", "deployment failed"), ("running", "canaries wait")]
)
def test_a_canary_is_not_counted_as_an_instance(server, page, status, note):
    client, update = server.client, {"Canary": 1, "MinHealthyTime": 1}

    def report(version, count, status):
        def placed():
            found = client.jobs.allocations("web")
            ids = [one.id for one in found if one.job_version == version]
            return len(ids) == count and ids

        health = {"Healthy": status == "running"}
        reports = [
            {"ID": id_, "ClientStatus": status, "DeploymentStatus": health}
            for id_ in until(placed)
        ]
        client.agents.report(node_id(0), secret_id(0), reports)

    client.agents.register_batch(make_fleet([0]))
    client.jobs.register(job(count=3, Update=update))
    report(0, 3, "running")
    until(lambda: client.jobs.read("web").stable)
    no_retry = {"Attempts": 0, "Unlimited": False}
    client.jobs.register(
        job(count=3, command="new", Update=update, ReschedulePolicy=no_retry)
    )
    report(1, 1, status)
    if status == "failed":
        client.deployments.fail(client.jobs.deployment("web").id)

    page.goto(f"{server.url}/ui/jobs")

    row = page.locator(".rows > a")
    expect(row).to_contain_text(note)
    expect(row).to_contain_text("3 of 3 run")

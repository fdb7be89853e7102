"""Tests running, editing, starting and purging a job on the web page."""

import json
import re

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from nodestate.wire.work import SubmissionSent
from tests.server.web.driving import (
    MARKUP,
    PHONE,
    assert_shown_well,
    click,
    client_tokens,
    headline,
    job,
    main,
    sign_in,
    visit,
)

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

SHOP = """variable "command" {}
job "shop" {
  group "main" {
    count = 1
    task "app" {
      driver = "exec"
      config { command = var.command }
    }
  }
}
"""
ASKS_BEFORE_LEAVING = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"
OPEN_AS_AN_EVENT_COMES = """async () => {
  const { redraw } = await import("/ui/assets/live/redraw.js");
  (await import("/ui/assets/route.js")).go("/ui/jobs/run?edit=shop");
  redraw();
}"""


def field(page, name="Job file"):
    return page.get_by_role("textbox", name=name, exact=True)


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def plan_of(page):
    return page.get_by_role("complementary", name="What would change")


def plan(page, expected):
    button(page, "Plan").click()
    expect(main(page)).to_contain_text(expected)


def run(page, name):
    button(page, "Run").click()
    expect(headline(page)).to_have_text(name)


def register_shop(client):
    """As `job run -var command=serve` does."""
    sent = SubmissionSent(
        source=SHOP, format="hcl2", variable_flags={"command": "serve"}
    )
    parsed = client.jobs.parse(SHOP, variables='command = "serve"')
    client.jobs.register(parsed, submission=sent)


def command_and_count(client, name="shop"):
    (group,) = client.jobs.read(name).task_groups
    return group.tasks[0].config["command"], group.count


def test_the_editor_points_at_errors_and_then_plans_and_runs_the_fixed_job(
    server, page
):
    page.goto(f"{server.url}/ui/jobs")
    click(page, "link", "Run a job")
    field(page).fill(SHOP.replace("count", "cuont"))
    field(page, "Variables").fill("\ncommand = ")
    plan(page, "Line 2: ")
    expect(field(page, "Variables")).to_be_focused()
    field(page, "Variables").fill(f"command = {json.dumps(MARKUP)}")
    plan(page, re.compile('Line 4: Unsupported argument.*Did you mean "count"'))
    expect(field(page)).to_be_focused()
    assert field(page).evaluate("(one) => one.selectionStart") == SHOP.index(
        "    count"
    )

    field(page).fill(SHOP.replace("count = 1", "count = -1"))
    plan(page, "count can't be negative")
    update = 'update {\nmin_healthy_time = "30ms"\nmax_parallel = 3\n}'
    text = SHOP.replace("count = 1", f"count = 2\n{update}")
    field(page).fill(text)
    plan(page, "2 allocations would have no place")
    expect(plan_of(page).locator("dd")).to_have_text(re.compile("^Start 2 allocations"))
    expect(plan_of(page).locator(".warning").first).to_contain_text("parallel")
    page.get_by_text("All its fields").click()
    while (more := plan_of(page).locator(".more")).count():
        more.click()
    expect(page.locator("p:has-text('MinHealthyTime') + code")).to_contain_text(
        ["30ms"]
    )
    expect(page.locator("p:has-text('KillTimeout') + code")).to_have_text("5s")
    assert_shown_well(page)
    page.set_viewport_size(PHONE)
    page.emulate_media(color_scheme="dark")
    assert_shown_well(page)

    field(page).fill(f"{text}# later\n")
    expect(plan_of(page)).to_contain_text("Plan again")
    expect(button(page, "Run")).to_have_count(0)
    page.route("**/plan?*", lambda route: route.abort(), times=1)  # as in a failover
    plan(page, "shop would be created")
    run(page, "shop")
    assert command_and_count(server.client) == (MARKUP, 2)
    kept = server.client.jobs.submission("shop", 0)
    assert (kept.source, kept.format) == (f"{text}# later\n", "hcl2")
    assert kept.variables == f"command = {json.dumps(MARKUP)}"
    visit(page, "/ui/jobs/run")
    expect(field(page)).to_have_value("")


def test_a_colleagues_change_is_never_overwritten_unseen(server, page):
    client = server.client
    register_shop(client)
    page.goto(f"{server.url}/ui/jobs/shop")
    button(page, "Edit").click()
    field(page, "-var command").fill("mine")

    client.jobs.register(job("shop", command="before the plan"))
    plan(page, "shop was changed after you opened it")
    button(page, "Run").click()
    consent = page.get_by_role("checkbox", name="Overwrite version 1")
    expect(consent).to_be_focused()  # the form asks for it
    consent.check()
    client.jobs.register(job("shop", command="after the plan"))
    button(page, "Run").click()
    expect(plan_of(page)).to_contain_text("nothing was done. Plan again")
    assert command_and_count(client) == ("after the plan", 1)

    click(page, "link", "Show its versions")
    expect(main(page)).to_contain_text("Version 2")
    button(page, "Edit").click()
    button(page, "Start over").click()
    expect(field(page)).to_have_value(re.compile('"command": "after the plan"'))
    button(page, "Bring back what I wrote").click()
    plan(page, "shop was changed after you opened it")
    page.get_by_role("checkbox", name="Overwrite version 2").check()
    run(page, "shop")
    assert command_and_count(client) == ("mine", 1)
    assert client.jobs.submission("shop", 3).variable_flags == {"command": "mine"}


def test_the_editor_notices_concurrent_job_changes_and_keeps_text_typed_meanwhile(
    server, page
):
    def scale_first(route):
        client.jobs.scale("shop", "main", 4)
        route.continue_()

    def type_first(route):
        field(page).fill("typed on")
        route.continue_()

    client = server.client
    client.jobs.register(job("shop", command="old"))
    page.goto(f"{server.url}/ui/jobs/run?edit=shop")
    expect(field(page)).to_have_value(re.compile('"ID": "shop"'))
    register_shop(client)
    visit(page, "/ui/jobs")
    page.evaluate(OPEN_AS_AN_EVENT_COMES)
    expect(field(page)).to_have_value(SHOP)

    page.route("**/plan?*", scale_first, times=1)
    plan(page, "shop was changed during the plan")
    client.jobs.stop("shop", purge=True)
    plan(page, "shop was purged after you opened it")
    page.get_by_role("checkbox", name="Create shop again").check()
    page.route("**/v1/jobs?namespace=default", type_first, times=1)
    button(page, "Run").click()
    expect(page.get_by_text("shop is submitted.")).to_be_visible()
    expect(field(page)).to_have_value("typed on")


def test_a_new_job_named_run_replaces_an_existing_job_only_after_confirmation(
    server, page
):
    client = server.client
    client.namespaces.put("team")
    page.goto(f"{server.url}/ui/jobs/run")
    button(page, "batch").click()
    expect(field(page)).to_have_value(re.compile('^job "report"'))
    page.get_by_label("Namespace, unless").select_option("team")
    plan(page, "In the namespace team.")
    page.get_by_label("Namespace, unless").select_option("default")
    expect(plan_of(page)).to_contain_text("Plan again")
    field(page).fill('{\n"ID": "run",\n"Type": batch,\n"Name": "run"\n}')
    plan(page, "Line 3: Invalid JSON")

    sent = job("run")
    sent["TaskGroups"][0]["Tasks"][0]["Config"]["large"] = 2**62 + 1
    content = json.dumps({"Job": sent}).encode()
    page.locator("input[type=file]").set_input_files(
        {"name": "run.json", "mimeType": "text/plain", "buffer": content}
    )
    expect(field(page)).to_have_value(content.decode())
    plan(page, "run would be created")
    client.jobs.register(job("run", command="theirs"))
    button(page, "Run").click()
    expect(plan_of(page)).to_contain_text("nothing was done")

    click(page, "link", "Show the job named run")
    expect(headline(page)).to_have_text("run")
    page.go_back()
    plan(page, "A job named run exists already")
    page.get_by_role("checkbox", name="Replace the existing run").check()
    run(page, "run")
    (group,) = client.jobs.read("run").task_groups
    assert group.tasks[0].config == {"command": "serve", "large": 2**62 + 1}
    visit(page, "/ui/jobs/run?namespace=default")
    expect(button(page, "Edit")).to_be_visible()


def test_a_scaled_count_survives_editing_stopping_and_starting_the_job(server, page):
    client = server.client
    register_shop(client)
    client.jobs.scale("shop", "main", 3)
    page.goto(f"{server.url}/ui/jobs/shop/definition")
    expect(main(page)).to_contain_text("main is scaled to 3; the file says 1.")

    button(page, "Edit").click()
    field(page, "-var command").fill("new")
    plan(page, "Keep main at 3")
    expect(page.locator("del, ins")).to_have_text(["serve", "new"])
    run(page, "shop")
    assert command_and_count(client) == ("new", 3)

    client.jobs.stop("shop")
    button(page, "Start…").click()
    button(page, "Start shop").click()
    expect(button(page, "Stop…")).to_be_visible()
    assert command_and_count(client) == ("new", 3)
    assert client.jobs.submission("shop", 4).source == SHOP
    changed = page.request.get(f"{server.url}/v1/job/shop/versions?diffs=true").json()
    assert [one["Name"] for one in changed["Diffs"][0]["Fields"]] == ["Stop"]
    assert {one["Type"] for one in changed["Diffs"][0]["TaskGroups"] or ()} <= {"None"}

    click(page, "link", "Versions")
    first = page.get_by_role("region", name="Version 0")
    first.get_by_role("button", name="Edit from here").click()
    expect(field(page, "-var command")).to_have_value("serve")
    plan(page, "Keep main at 3")
    page.get_by_role("checkbox", name="Keep main").click()
    expect(page.locator("del, ins")).to_have_text(["3", "1", "new", "serve"])
    field(page).fill(SHOP.replace("count = 1", "count = 5"))
    plan(page, "the file says 5")
    run(page, "shop")
    assert command_and_count(client) == ("serve", 5)


def test_a_plan_shows_only_what_the_user_has_changed(server, page):
    def template(name, text):
        return f'template {{\ndestination = "{name}"\ndata = <<END\n{text}END\n}}\n'

    long = "".join(f"line {number}\n" for number in range(30))
    blocks = template("a", long) + template("b", "one\n")
    blocks += 'vault { policies = ["p"] }\n'
    text = SHOP.replace("var.command }\n", f'"serve" }}\n{blocks}')
    text = text.replace('variable "command" {}', "")
    client = server.client
    sent = SubmissionSent(source=text, format="hcl2")
    client.jobs.register(client.jobs.parse(text), submission=sent)
    page.goto(f"{server.url}/ui/jobs/run?edit=shop")
    plan(page, "shop would stay as it is")

    edited = text.replace("line 3\n", "three\n").replace("line 20\n", "")
    field(page).fill(edited.replace("one", "two"))
    plan(page, "shop would change")
    expect(page.locator(".diff > p")).to_have_text(
        [f"main › app › Template {name} › EmbeddedTmpl" for name in "ab"]  # noqa: RUF001  # as shown
    )
    expect(page.locator("del")).to_have_text(["line 3", "line 20", "one"])
    expect(page.locator("ins")).to_have_text(["three", "two"])
    expect(page.locator(".diff i")).to_contain_text(["1 unchanged", "12 ", "7 "])

    button(page, "Start from JSON").click()
    expect(field(page)).to_have_value(re.compile('"ID": "shop"'))
    plan(page, "shop would stay as it is")


def test_start_and_purge_are_refused_if_the_job_changed_since_it_was_shown(
    server, page
):
    client = server.client
    client.jobs.register(job())
    client.jobs.stop("web")
    page.goto(f"{server.url}/ui/jobs/web")

    button(page, "Start…").click()
    expect(main(page)).to_contain_text("1 allocation would have no place")
    client.jobs.register(job(count=2))
    expect(main(page)).to_contain_text("web was started meanwhile")
    expect(button(page, "Start web")).to_be_disabled()
    button(page, "Cancel").click()
    expect(button(page, "Purge…")).to_be_hidden()
    expect(button(page, "Stop…")).to_be_visible()
    client.jobs.stop("web")

    button(page, "Purge…").click()
    client.jobs.register(job())
    expect(main(page)).to_contain_text("web was started meanwhile")
    expect(button(page, "Purge web")).to_be_disabled()
    client.jobs.stop("web")
    page.get_by_label("I agree to what it says now").check()
    button(page, "Purge web").click()
    expect(headline(page)).to_have_text("No job has been registered")


def test_scaling_is_refused_if_the_count_shown_is_from_an_old_replica(server, page):
    client = server.client
    client.jobs.register(job())
    old = client.jobs.read.answer("web").body
    client.jobs.scale("web", "main", 4)
    page.route(
        re.compile(r"/v1/job/web\?.*stale"), lambda route: route.fulfill(body=old)
    )
    page.goto(f"{server.url}/ui/jobs/web")

    button(page, "Scale…").click()
    page.get_by_role("spinbutton").fill("2")
    button(page, "Scale main from 1 to 2").click()

    expect(main(page)).to_contain_text("The job has changed meanwhile")
    assert client.jobs.read("web").task_groups[0].count == 4


def test_editing_a_job_needs_write_access_to_its_namespace(page):
    rules = (
        'namespace "default" { policy = "read" }\nnamespace "team" { policy = "write" }'
    )
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        root = cluster.client.acl.bootstrap().secret_id
        with SyncClient(cluster.url, token=root, namespace="team") as client:
            client.namespaces.put("team")
            register_shop(client)
            with SyncClient(cluster.url, token=root) as other:
                other.jobs.register(job("shop") | {"Stop": True})
            secret = client_tokens(client, tess=rules)["tess"].secret_id

            page.goto(f"{cluster.url}/ui/jobs/shop@default")
            sign_in(page, secret)
            expect(main(page)).to_contain_text("Submitted")  # the record is read
            expect(main(page)).to_contain_text("Your token may not change this job")
            visit(page, "/ui/jobs/run?edit=shop@default")
            expect(headline(page)).to_have_text(
                "Your token may not run jobs in default"
            )

            visit(page, "/ui/jobs/shop@team")
            button(page, "Edit").click()
            field(page, "-var command").fill("new")
            plan(page, "In the namespace team.")
            run(page, "shop")
            assert command_and_count(client) == ("new", 1)

            button(page, "Edit").click()
            button(page, "Start from JSON").click()
            expect(field(page)).to_have_value(re.compile('"command": "new"'))
            plan(page, "shop would stay as it is")
            field(page).fill("a secret")
            assert page.evaluate(ASKS_BEFORE_LEAVING)
            page.get_by_role("link", name="tess", exact=True).click()
            button(page, "Sign out").click()
            assert not page.evaluate(ASKS_BEFORE_LEAVING)

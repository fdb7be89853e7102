"""Tests everyday work with jobs on the web page, from a pasted file to a shell,
with our real agent.
"""

import re
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.agents.hosts import agent, kill_all_in, script
from tests.local.running import running_up
from tests.server.web.conftest import DESKTOP
from tests.server.web.driving import (
    MARKUP,
    PHONE,
    assert_accessible,
    assert_shown_well,
    click,
    client_tokens,
    enter,
    headline,
    main,
    sign_in,
    visit,
)
from tests.waiting import until

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback"),
]

PATIENT = {"heartbeat_grace_s": 600.0}
READS_ALL = """
namespace "default" {
  policy       = "read"
  capabilities = ["read-logs"]
  variables {
    path "*" { capabilities = ["list", "read"] }
  }
}
node { policy = "read" }
agent { policy = "read" }
operator { policy = "read" }
"""
CHANGING = re.compile(
    r"^\s*(Run|Edit|Plan|Start|Stop|Purge|Scale|Revert|Dispatch|Launch|Force|Promote|Fail|Pause"
    r"|Shell|Restart|Signal|Replace|Close|Open|Drain|Hold|Release|New|Create|Delete)\b"
)
JOB_FILE = """variable "start" { default = "false" }

job "NAME" {
  group "main" {
    network {
      port "http" {}
    }
    service {
      name     = "NAME"
      provider = "nomad"
      port     = "http"
      check {
        name     = "answers"
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "20s"
      }
    }
    update { min_healthy_time = "1s" }
    restart {
      attempts = 0
      mode     = "fail"
    }
    reschedule { delay = "1h" }

    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["local/start"]
      }
      template {
        destination = "local/start"
        data        = <<END
cat >&2 <<'SAID'
no database: MARKUP
SAID
${var.start} || exit 3
exec PYTHON -m http.server --bind $NOMAD_IP_http $NOMAD_PORT_http
END
      }
      resources {
        cpu    = 20
        memory = 32
      }
    }
  }
}
""".replace("PYTHON", sys.executable).replace("MARKUP", MARKUP)


@pytest.fixture(scope="module")
def site(browser, tmp_path_factory):
    settings = {"acl_enabled": True, **PATIENT}
    with running_cluster(settings=settings) as cluster:
        root = cluster.client.acl.bootstrap().secret_id
        data = tmp_path_factory.mktemp("n")
        with (
            SyncClient(cluster.url, token=root) as client,
            agent(data, NODESTATE_ADDR=cluster.url, NODESTATE_TOKEN=root),
        ):
            until(lambda: any(one.status == "ready" for one in client.nodes.list()))
            yield SimpleNamespace(url=cluster.url, root=root, client=client)


def press(page, name):
    page.get_by_role("button", name=name, exact=True).first.click()


@pytest.mark.parametrize(
    ("name", "size", "scheme"), [("desk", DESKTOP, "light"), ("phone", PHONE, "dark")]
)
def test_a_pasted_job_fails_is_fixed_in_the_editor_and_opens_a_shell(
    site, page, name, size, scheme
):
    page.set_viewport_size(size)
    page.emulate_media(color_scheme=scheme)
    page.goto(f"{site.url}/ui/jobs")
    sign_in(page, site.root)
    click(page, "link", "Run a job")
    page.get_by_role("textbox", name="Job file").fill(JOB_FILE.replace("NAME", name))
    press(page, "Plan")
    assert_shown_well(page, f"{name} would be created")
    press(page, "Run")

    expect(headline(page)).to_have_text(name)
    expect(main(page)).to_contain_text("exited with code 3")
    assert_shown_well(page, f"no database: {MARKUP}")
    click(page, "link", "Jobs")
    assert_shown_well(page, f"no database: {MARKUP}")
    page.go_back()

    press(page, "Edit")
    page.get_by_role("textbox", name="Variables").fill('start = "true"')
    press(page, "Plan")
    expect(page.locator("ins", has_text="true || exit 3")).to_be_visible()
    assert_shown_well(page)
    press(page, "Run")

    expect(main(page)).to_contain_text("successful, of version 1")
    expect(main(page)).not_to_contain_text("no database")
    assert_accessible(page)
    press(page, "Shell")
    screen = page.get_by_role("group", name="Terminal")
    expect(screen.get_by_role("textbox")).to_be_focused()
    enter(page, "echo in-$NOMAD_JOB_NAME")
    expect(screen).to_contain_text(f"in-{name}")
    assert_accessible(page)
    press(page, "Hang up")


def test_a_system_job_on_two_agents_is_well_once_it_leaves_out_the_failing_node(
    page, tmp_path_factory
):
    folders = {name: tmp_path_factory.mktemp(name) for name in ("good", "bad")}
    task = script('[ "$ON" = good ] && exec sleep 300; exit 3')
    task |= {"Env": {"ON": "${node.unique.name}"}, "Resources": {"CPU": 20}}
    group = {"Name": "main", "Tasks": [task]}
    group |= {"RestartPolicy": {"Attempts": 0, "Mode": "fail"}}
    job = {"ID": "logs", "Type": "system", "TaskGroups": [group]}
    with ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(settings=PATIENT))
        client = cluster.client
        for name, folder in folders.items():
            stack.callback(kill_all_in, folder)
            stack.enter_context(
                agent(folder, "-name", name, NODESTATE_ADDR=cluster.url)
            )
        until(lambda: [one.status for one in client.nodes.list()] == ["ready"] * 2)
        client.jobs.register(job)

        page.goto(f"{cluster.url}/ui/jobs")
        row = page.locator(".rows > a")
        expect(row).to_contain_text("exited with code 3")
        expect(row).to_contain_text("1 of 2 run")

        only_good = {
            "LTarget": "${node.unique.name}",
            "Operand": "=",
            "RTarget": "good",
        }
        client.jobs.register(job | {"Constraints": [only_good]})
        expect(row).to_contain_text("1 of 1 run")
        expect(headline(page)).to_have_text("All work of 1 job has a place")

        row.click()
        press(page, "Stop…")
        press(page, "Stop logs")
        expect(main(page)).to_contain_text("Stopped. Nothing of it runs.")
        press(page, "Start…")
        press(page, "Start logs")
        expect(main(page)).to_contain_text("1 allocation runs.")


def test_a_token_that_only_reads_is_offered_no_change(site, page):
    client = site.client
    text = JOB_FILE.replace("NAME", "seen")
    for start in ("true ", "true"):  # two versions
        client.jobs.register(client.jobs.parse(text, variables=f'start = "{start}"'))
    batch = client.jobs.parse(text) | {"Type": "batch"}
    batch["TaskGroups"][0] |= {"Update": None, "ReschedulePolicy": None}
    client.jobs.register(batch | {"ID": "timed", "Periodic": {"Spec": "0 0 1 1 *"}})
    client.jobs.register(batch | {"ID": "asked", "ParameterizedJob": {}})
    client.jobs.register(batch | {"ID": "ended", "Stop": True})
    client.variables.put("seen", {"a": "b"})
    (node,) = client.nodes.list()
    running = until(
        lambda: [
            one.id
            for one in client.jobs.allocations("seen")
            if (one.job_version, one.client_status) == (1, "running")
        ]
    )
    views = {
        "jobs": "timed",
        "jobs/seen": "of version 1",
        "jobs/seen/versions": "Version 0",
        "jobs/timed": "0 0 1 1 *",
        # The buttons come with the job's record, as "Submitted" does.
        "jobs/asked": re.compile("parameterized.*Submitted"),
        "jobs/ended": re.compile("Stopped.*Submitted"),
        f"allocations/{running[0]}": "Running",
        f"clients/{node.id}": node.name,
        "variables/var/seen@default": "seen",
    }

    def offers(secret):
        page.goto(f"{site.url}/ui/jobs")
        sign_in(page, secret)
        for address, shown in views.items():
            visit(page, f"/ui/{address}")
            expect(main(page)).to_contain_text(shown)
            controls = main(page).locator("button, a.button")
            yield controls.filter(has_text=CHANGING)
        page.evaluate("sessionStorage.clear(), localStorage.clear()")

    for controls in offers(site.root):
        expect(controls.first).to_be_visible()
    for controls in offers(client_tokens(client, reader=READS_ALL)["reader"].secret_id):
        expect(controls).to_have_count(0)


def test_every_demo_view_has_content_and_an_example_jobs_plan_names_the_demo_pool(
    page, tmp_path
):
    with running_up(tmp_path, "-servers=1", "-demo") as up:
        page.goto(f"{up.addresses}/ui/jobs")
        expect(main(page)).to_contain_text("cannot reach smtp.example")
        for address, shown in {
            "jobs/report": "periodic-",
            "jobs/thumbnails": "dispatch-",
            "jobs/proxy/definition": 'job "proxy"',
            "services": "proxy",
            "variables": "nomad",
            "clients?as=holds": "reallocated sectors",
            "servers": "server1",
            # Without the search, later changes push this one off the first page.
            "history?q=nvme1": "reallocated sectors",
        }.items():
            visit(page, f"/ui/{address}")
            expect(main(page)).to_contain_text(shown)

        visit(page, "/ui/jobs/run")
        press(page, "short")
        expect(page.get_by_role("textbox", name="Job file")).not_to_be_empty()
        press(page, "Plan")
        expect(main(page)).to_contain_text('node_pool "demo" has')

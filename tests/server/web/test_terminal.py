"""Tests shells and logs on the web page, with a real browser, a server with ACLs,
and our real agent.
"""

import json
import re
import sys
from base64 import b64encode
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.agents.hosts import agent, script
from tests.server.web.driving import (
    MARKUP,
    PHONE,
    assert_accessible,
    assert_shown_well,
    click,
    client_tokens,
    enter,
    job,
    main,
    rows,
    sign_in,
    visit,
)
from tests.waiting import until

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback"),
]

# The first line is far from the end of the log. What is written to `say` goes to stderr.
WRITER = """echo "first of $NOMAD_ALLOC_INDEX"; seq 20000
echo "last of $NOMAD_ALLOC_INDEX"; echo "oops $NOMAD_ALLOC_INDEX" >&2
mkfifo say; exec cat <>say >&2"""
SMALL = {"CPU": 20, "MemoryMB": 32}
ACTION = {"Name": "greet", "Command": "sh", "Args": ["-c", "echo $((6 * 7)); exit 3"]}
TASK = script(WRITER, "app", Resources=SMALL, Actions=[ACTION])
GROUP = {"Name": "main", "Count": 2, "Tasks": [TASK]}
UI = {
    "Description": f"The shop's front.\n{MARKUP}",
    "Links": [
        {"Label": "Runbook", "URL": "https://wiki.example/web"},
        {"Label": "Script", "URL": "javascript:void(0)"},
    ],
}
# A title, the clipboard, a link, and a colour that only an inline style can show.
ESCAPES = (
    r"\033]0;taken\007\033]52;c;dGFrZW4=\007"
    r"\033]8;;http://localhost/\007\033[38;2;250;200;100mli%s\033[0m\033]8;;\007\n"
)


def may(*capabilities):
    listed = json.dumps(["list-jobs", "read-job", *capabilities])
    return f'namespace "default" {{ capabilities = {listed} }}'


@pytest.fixture(scope="module")
def site(browser, tmp_path_factory):
    audit = tmp_path_factory.mktemp("audit") / "log"
    settings = {
        "acl_enabled": True,
        "heartbeat_grace_s": 600.0,
        "audit_file": str(audit),
    }
    with running_cluster(settings=settings) as cluster:
        root, data = (
            cluster.client.acl.bootstrap().secret_id,
            tmp_path_factory.mktemp("n"),
        )
        with (
            SyncClient(cluster.url, token=root) as client,
            agent(data, NODESTATE_ADDR=cluster.url, NODESTATE_TOKEN=root),
        ):
            client.jobs.register({"ID": "web", "TaskGroups": [GROUP], "UI": UI})
            tokens = client_tokens(
                client,
                reader=may("read-logs", "alloc-exec"),
                runner=may("alloc-exec", "alloc-node-exec"),
            )
            until(lambda: len(list(data.glob("alloc/*/app/say"))) == 2)
            listed = partial(client.jobs.allocations, "web")
            until(lambda: all(one.client_status == "running" for one in listed()))
            placed = sorted(listed(), key=lambda one: one.name)
            until(lambda: client.tasks.stats(placed[0].id))  # the agent is connected
            yield SimpleNamespace(
                url=cluster.url,
                client=client,
                data=data,
                audit=audit,
                accessor=tokens["runner"].accessor_id,
                ids=[one.id for one in placed],
                **{name: token.secret_id for name, token in tokens.items()},
            )


def screen(page):
    return page.get_by_role("group", name="Terminal")


def test_a_shell_is_opened_from_the_job_resized_and_ended(site, own_page):
    page, addresses = own_page, []
    page.on("request", lambda request: addresses.append(request.url))
    page.on("websocket", lambda socket: addresses.append(socket.url))
    page.goto(f"{site.url}/ui/jobs/web")
    sign_in(page, site.runner)
    expect(page.get_by_role("button", name="Shell")).to_have_count(2)
    assert not any("xterm" in one for one in addresses)
    page.get_by_role("button", name="Shell").last.click()

    expect(screen(page).get_by_role("textbox")).to_be_focused()
    enter(page, "echo é$NOMAD_ALLOC_INDEX $(stty size)")
    expect(screen(page)).to_contain_text(re.compile(r"é1 \d\d 1\d\d"))
    enter(page, "echo $TERM; echo do''ne")
    expect(screen(page)).to_contain_text("done")
    shown = screen(page).inner_text()
    assert (shown.count("$TERM"), shown.count("xterm-256color")) == (1, 1)
    enter(page, f"printf '{ESCAPES}' nk")
    link = screen(page).get_by_text("link", exact=True)
    expect(link).to_have_css("color", "rgb(250, 200, 100)")
    expect(link).to_have_css("text-decoration-line", "none")
    assert page.title() == "Allocation · nodestate"
    assert_accessible(page)

    page.set_viewport_size(PHONE)
    page.emulate_media(color_scheme="dark")
    enter(page, "until stty size | grep ' [34].$'; do sleep .1; done; echo nar''row")
    expect(screen(page)).to_contain_text("narrow")
    assert_accessible(page)
    page.keyboard.press("Escape")  # is the command's, and no step back
    page.keyboard.press("Shift+Tab")
    expect(page.get_by_role("button", name="Hang up")).to_be_focused()
    page.keyboard.press("Enter")

    for command, said in (
        ("""sh -c 'exit "7"'""", "ended with exit code 7"),
        ("true", "ended with exit code 0"),
        ("no-such-program", "Failed: .*no-such-program"),
    ):
        page.get_by_role("textbox", name="Command").fill(command)
        click(page, "button", "Start")
        expect(main(page)).to_contain_text(re.compile(said))
    assert not any(site.runner in one for one in addresses)
    until(
        lambda: re.search(f"{site.accessor}.*allocation_exec", site.audit.read_text())
    )


def test_a_job_shows_its_description_and_links_and_runs_an_action(site, own_page):
    page = own_page
    page.goto(f"{site.url}/ui/jobs/web")
    sign_in(page, site.runner)
    expect(main(page)).to_contain_text(MARKUP)
    expect(page.locator(".about a")).to_have_attribute("href", UI["Links"][0]["URL"])
    expect(page.get_by_role("table", name="Actions")).to_contain_text('sh -c "echo')
    assert_accessible(page)

    click(page, "button", "Run…")
    expect(page.get_by_role("heading", level=1)).to_contain_text("web.main[")
    expect(main(page)).to_contain_text("No command runs")
    click(page, "button", "Start")

    expect(screen(page)).to_contain_text("42")
    expect(main(page)).to_contain_text("ended with exit code 3")
    page.reload()  # an address alone starts nothing
    expect(main(page)).to_contain_text("No command runs")


def test_an_action_that_changes_while_it_is_shown_runs_only_after_a_new_consent(
    site, own_page
):
    def register(word):
        action = {"Name": "say", "Command": "echo", "Args": [word]}
        task = script("exec sleep 300", Resources=SMALL, Actions=[action])
        group = {"Name": "main", "Tasks": [task]}
        site.client.jobs.register({"ID": "changing", "TaskGroups": [group]})

    page = own_page
    register("before")
    page.goto(f"{site.url}/ui/jobs/changing")
    sign_in(page, site.runner)
    click(page, "button", "Run…")
    command = page.get_by_role("textbox", name="Command")
    expect(command).to_have_value("echo before")

    register("after")  # updates the allocation in place

    expect(command).to_have_value("echo after")
    click(page, "button", "Start")
    expect(main(page)).to_contain_text("No command runs")
    click(page, "checkbox", "Run the changed command")
    click(page, "button", "Start")
    expect(screen(page)).to_contain_text("after")
    assert_accessible(page)


def test_a_shell_url_runs_nothing_by_itself_and_a_lost_socket_is_an_unknown_outcome(
    site, own_page
):
    page, sockets = own_page, []
    page.route_web_socket("**/exec?*", lambda socket: sockets.append(socket))  # noqa: PLW0108  Playwright sets attributes on it
    page.goto(f"{site.url}/ui/allocations/{site.ids[0]}/shell")
    sign_in(page, site.runner)
    expect(screen(page).get_by_role("textbox")).to_be_attached()
    click(page, "button", "Start")
    until(lambda: page.title() and sockets)

    # Of more than a terminal can draw, the end is shown.
    flood = b"early" + b"\0" * 300_000 + b"late"
    sockets[0].send(json.dumps({"stdout": {"data": b64encode(flood).decode()}}))
    sockets[0].close()

    expect(main(page)).to_contain_text("Whether the command still runs is unknown")
    expect(screen(page)).to_contain_text(re.compile(r"Some is left out.\]\s*late"))


def test_a_shell_is_offered_only_to_a_token_that_may_have_it(site, page):
    page.goto(f"{site.url}/ui/jobs/web")
    sign_in(page, site.reader)
    for address, shown in (
        ("/ui/jobs/web", "web.main[1]"),
        (f"/ui/allocations/{site.ids[0]}", "last of 0"),
        (f"/ui/allocations/{site.ids[0]}/shell", "may not run commands"),
    ):
        visit(page, address)
        expect(main(page)).to_contain_text(shown)
        expect(page.get_by_role("button", name="Shell")).to_have_count(0)
        expect(page.get_by_role("button", name="Run", exact=True)).to_have_count(0)


def output(page):
    return page.get_by_role("log").locator("samp > span")


def downloaded(page):
    with page.expect_download() as waiting:
        click(page, "button", "Download")
    return waiting.value.suggested_filename, waiting.value.path().read_text()


def written_by(index):
    return "\n".join(
        [f"first of {index}", *map(str, range(1, 20001)), f"last of {index}\n"]
    )


def test_a_jobs_logs_are_followed_searched_and_downloaded(site, page):
    def say(index, data):
        (site.data / "alloc" / site.ids[index] / "app/say").write_bytes(data)

    labels = [f"main[{index}] {id_[:8]}" for index, id_ in enumerate(site.ids)]
    page.goto(f"{site.url}/ui/jobs/web/logs?type=stderr")
    sign_in(page, site.reader)
    expect(output(page)).to_have_count(2)

    # A line stays whole, though another log writes between its pieces.
    say(0, "\x1b[31mİ caf".encode() + b"\xc3")
    expect(output(page).last).to_have_text(f"{labels[0]}İ caf")
    say(1, f"{MARKUP}\n".encode())
    assert_shown_well(page)
    say(0, b"\xa9\n")
    expect(output(page).nth(2)).to_have_text(f"{labels[0]}İ café")
    find = page.get_by_role("searchbox", name="Find in the log")
    find.fill("CAFÉ")
    expect(output(page)).to_have_text([f"{labels[0]}İ café"])
    expect(output(page).locator("mark")).to_have_text("café")
    page.set_viewport_size(PHONE)
    page.emulate_media(color_scheme="dark")
    assert_accessible(page)

    say(1, b"no end")
    find.fill("no end")
    expect(output(page)).to_have_text([f"{labels[1]}no end"])
    find.press("Enter")
    expect(main(page)).to_contain_text("1 line found")

    find.fill("first of")
    click(page, "button", "stdout")
    click(page, "button", "Search further back")
    expect(output(page)).to_have_text([f"{labels[n]}first of {n}" for n in (0, 1)])
    expect(main(page)).to_contain_text("2 lines found in 212.7 KiB of 2 logs.")
    name, text = downloaded(page)
    assert name == "web.app.stdout.log"
    _, *logs = re.split(r"\n?==> web\.main.* <==\n", text)
    assert logs == [written_by(0), written_by(1)]


def test_an_allocations_log_is_cut_to_its_bounds_and_says_so(site, page):
    page.goto(f"{site.url}/ui/allocations/{site.ids[1]}")
    sign_in(page, site.reader)
    expect(output(page).last).to_have_text("last of 1")
    expect(output(page).last).to_be_in_viewport()
    expect(output(page)).to_have_count(2000)
    assert downloaded(page) == (f"web-{site.ids[1][:8]}.app.stdout.log", written_by(1))

    page.get_by_role("searchbox", name="Find in the log").fill("1")
    page.keyboard.press("Enter")
    count = sum("1" in line for line in written_by(1).splitlines())
    expect(main(page)).to_contain_text(
        f"{count:,} lines found in 106.4 KiB. The last 1,000"
    )
    expect(output(page)).to_have_count(1000)

    page.route("**/fs/logs/*offset=67108864", lambda route: route.fulfill(status=404))
    click(page, "button", "Download")
    expect(main(page)).to_contain_text("Nothing was downloaded.Not read, of main[1]")


def test_job_logs_follow_fifty_allocations_at_a_time_but_search_all(server, page):
    server.run_agents(1, speed=100)
    group = {"Name": "main", "Count": 52, "EphemeralDisk": {"SizeMB": 110}}
    task = job()["TaskGroups"][0]["Tasks"][0] | {"Resources": SMALL}
    server.client.jobs.register(
        {"ID": "web", "TaskGroups": [group | {"Tasks": [task]}]}
    )
    until(lambda: len(server.client.jobs.allocations("web")) == 52)
    page.goto(f"{server.url}/ui/jobs/web")
    expect(rows(page).first).to_contain_text("running")
    # A simulated node has no shell, and the table no column for it.
    expect(page.get_by_role("columnheader").last).to_have_text("ID")
    visit(page, "/ui/jobs/web/logs")
    expect(output(page)).to_have_count(50)

    page.get_by_role("combobox", name="Followed").select_option("50")
    expect(output(page)).to_have_text([re.compile(r"main\[5[01]\].*simulated")] * 2)

    # One log is longer than its share of a search, one ends within a line, one fails.
    share = (64 << 20) // 52
    long = b"x" * (share - 10) + b" simulated" + b"\nsimulated, but too late\n"
    page.route("**/fs/logs/*", lambda route: route.fulfill(body=long), times=1)
    page.route("**/fs/logs/*", lambda route: route.fulfill(body="simulated"), times=1)
    page.route(
        "**/fs/logs/*", lambda route: route.fulfill(status=404, body="gone"), times=1
    )
    page.get_by_role("searchbox", name="Find in the log").fill("simulated")
    page.keyboard.press("Enter")
    expect(main(page)).to_contain_text(
        "51 lines found in 1.2 MiB of 52 logs. Of 1 log, only"
    )
    expect(main(page)).to_contain_text(re.compile(r"Not read, of main\[0\] \w+: gone"))

    # A log whose tail begins within a line, and one that fails.
    def answer(route):
        one, other = re.findall("[-0-9a-f]{36}", route.request.url)
        tail = b64encode(b"x" * 25_000 + b"\nwhole\n").decode()
        records = [{"AllocID": one, "Data": tail}, {"AllocID": other, "Error": "away"}]
        route.fulfill(body="".join(f"{json.dumps(record)}\n" for record in records))

    page.route("**/merged-logs/*", answer)
    visit(page, "/ui/jobs/web/logs?from=50&type=stderr")
    expect(output(page)).to_have_text([re.compile(r"main\[50\].*whole")])
    expect(main(page)).to_contain_text(re.compile(r"Not read, of main\[51\] \w+: away"))
    page.unroute("**/merged-logs/*")
    expect(output(page)).to_have_count(2)

    frames = msgspec.json.encode({"Data": b"elected\n"}) + b"\n{}\n"
    page.route("**/agent/monitor*", lambda route: route.fulfill(body=frames), times=1)
    visit(page, "/ui/servers")
    expect(output(page).first).to_have_text("elected")

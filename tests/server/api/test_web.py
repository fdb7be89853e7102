"""Tests how the web page is served, and from which origins it may fail over to another server."""

import gzip
import json
import re
from graphlib import TopologicalSorter
from posixpath import dirname, join, normpath

import pytest

from nodestate.interfaces import ServerAddress
from nodestate.jobspec.drivers import TRAITS
from nodestate.server.api.web import DIRECTORY, EXAMPLES
from tests.server.api.conftest import NODE_PATH

OTHER = "http://127.0.0.1:5646"
BELOW_UI = {"Origin": "http://localhost", "Referer": "http://localhost/ui/jobs"}
FROM_PAGE = {"X-Nodestate-Page": "1"}
FIRST_VIEW_BYTES_MAX = 150_000
LOADED_AT_ONCE = re.compile(r'(?:from ?|import ?|src=|href=)"(\S+\.(?:js|css|svg))"')
IMPORTED = re.compile(r'(?:from ?|import ?\(?)"(\S+\.js)"')


def imports_of_modules():
    """Return what each module of the page imports, at once or later."""
    return {
        path: [
            (path.parent / name).resolve()
            for name in IMPORTED.findall(path.read_text("utf-8"))
        ]
        for path in DIRECTORY.resolve().rglob("*.js")
    }


def add_server(api, http="127.0.0.1:5646"):
    api.leadership.addresses = (
        *api.leadership.addresses,
        ServerAddress("server2", "127.0.0.1:5647", http),
    )


async def close_node(api, headers):
    await api.register()
    body = {"Eligibility": "ineligible"}
    return await api.ask("PUT", f"{NODE_PATH}/eligibility", body, headers)


@pytest.mark.parametrize("path", ["/", "/ui"])
async def test_the_redirect_to_the_ui_keeps_the_query(api, path):
    answer = await api.get(f"{path}?q=a%20b")

    assert (answer.status, answer.headers["location"]) == (307, "/ui/?q=a%20b")


@pytest.mark.parametrize("path", ["/ui/", "/ui/jobs/a.js@default", "/ui/clients/f747"])
async def test_every_view_is_served_without_a_token(make_api, path):
    api = await make_api(acl_enabled=True)

    answer = await api.get(path)

    assert answer.status == 200
    assert answer.headers["content-type"] == "text/html; charset=utf-8"
    policy = answer.headers["content-security-policy"]
    assert "default-src 'none'; script-src 'self';" in policy
    assert "unsafe" not in policy


@pytest.mark.parametrize("name", ["none.js", "../api/web.py", "vendor/README.md", ""])
async def test_only_the_pages_own_files_are_served(api, name):
    assert (await api.get(f"/ui/assets/{name}")).status == 404


async def test_the_editors_examples_are_those_of_job_init(api):
    editor = (DIRECTORY / "views/editor.js").read_text("utf-8")
    offered = json.loads(re.search(r"EXAMPLES = (.*);", editor)[1])
    written = {path.name: path.read_text("utf-8") for path in EXAMPLES.glob("*.hcl")}

    names = [f"{name}.nomad.hcl" for name in offered]
    served = {one: (await api.get(f"/ui/assets/examples/{one}")).text for one in names}

    assert served == written


def test_the_page_knows_the_same_isolating_drivers_as_the_servers():
    button = (DIRECTORY / "views/shell-button.js").read_text("utf-8")
    listed = json.loads(re.search(r"ISOLATING_DRIVERS = (.*);", button)[1])

    assert set(listed) == {name for name, one in TRAITS.items() if one.isolates}


def test_the_page_knows_the_flag_of_each_driver():
    flags = ", ".join(
        f'{name}: "{one.flag}"' for name, one in TRAITS.items() if one.flag
    )

    assert f"DRIVER_FLAGS = {{ {flags} }}" in (DIRECTORY / "live/fleet.js").read_text()


async def test_a_put_to_the_ui_is_405(api):
    assert (await api.put("/ui/")).status == 405


@pytest.mark.slow
async def test_every_module_that_is_imported_is_served(api):
    for path in set().union(*imports_of_modules().values()):
        answer = await api.get(f"/ui/assets/{path.relative_to(DIRECTORY.resolve())}")
        assert answer.headers["content-type"].startswith("text/javascript"), path


def test_no_modules_import_each_other_in_a_circle():
    TopologicalSorter(imports_of_modules()).prepare()  # raises `CycleError`


@pytest.mark.slow
async def test_the_first_view_loads_under_150_kb_compressed(api):
    sent, waiting = {}, ["/ui/"]
    while waiting:
        path = waiting.pop()
        if path in sent:
            continue
        answer = await api.get(path, {"Accept-Encoding": "gzip, deflate"})
        assert answer.status == 200, path
        head = "".join(f"{name}: {value}\r\n" for name, value in answer.headers.items())
        sent[path] = len(f"HTTP/1.1 200 OK\r\n{head}\r\n") + len(answer.body)
        named = LOADED_AT_ONCE.findall(gzip.decompress(answer.body).decode())
        waiting += [normpath(join(dirname(path), name)) for name in named]

    assert {"/ui/assets/style.css", "/ui/assets/map/paint.js"} <= sent.keys()
    assert "/ui/assets/views/job.js" not in sent
    assert sum(sent.values()) < FIRST_VIEW_BYTES_MAX


@pytest.mark.parametrize(
    ("http", "origin"),
    [
        ("127.0.0.1:5646", OTHER),
        ("Two.example:80", "http://two.example"),
        ("0.0.0.0:5646", ""),
        ("[::1]:5646", ""),
        ('"><b>; script-src *:1', ""),
    ],
)
async def test_the_page_is_told_of_the_other_servers(api, http, origin):
    add_server(api, http)

    answer = await api.get("/ui/")

    assert f'name="other-servers" content="{origin}"' in answer.text
    allowed = origin and f"{origin} {origin.replace('http', 'ws')}"
    assert f"connect-src 'self' {allowed};" in answer.headers["content-security-policy"]


@pytest.mark.parametrize("origin", [OTHER, "http://localhost:5646", "http://a.example"])
async def test_the_ui_of_another_server_or_an_allowed_origin_may_write(
    make_api, origin
):
    api = await make_api(http_origins_allowed=("http://a.example",))
    add_server(api)

    preflight = await api.ask("OPTIONS", NODE_PATH, headers={"Origin": origin})
    written = await close_node(api, {"Origin": origin, **FROM_PAGE})

    for answer in (preflight, written):
        assert answer.status == 200
        assert answer.headers["access-control-allow-origin"] == origin


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": OTHER},
        {"Origin": "http://127.0.0.1:9999", **FROM_PAGE},
        {**BELOW_UI, "Accept": "text/html,application/xhtml+xml,*/*;q=0.8"},
        {**BELOW_UI, "Sec-Fetch-Mode": "navigate"},
        {"Origin": "http://localhost", "Content-Type": "text/ping"},  # has no Referer
        {**BELOW_UI, "Origin": "http://evil.example"},
        {**BELOW_UI, "Origin": "null"},
        {"Referer": BELOW_UI["Referer"], "Sec-Fetch-Site": "cross-site"},
    ],
)
async def test_a_browsers_write_needs_a_known_origin_and_the_uis_header(api, headers):
    add_server(api)

    written = await close_node(api, headers)
    read = await api.get(NODE_PATH, headers)

    assert written.status == 403
    assert read.json["SchedulingEligibility"] == "eligible"
    assert "access-control-allow-origin" not in read.headers


async def test_the_page_of_another_server_learns_the_age_of_the_state(api):
    add_server(api)

    answer = await api.get("/v1/status/leader?stale", {"Origin": OTHER, **FROM_PAGE})

    assert answer.headers["x-nomad-lastcontact"] == "0"
    assert "X-Nomad-LastContact" in answer.headers["access-control-expose-headers"]


@pytest.mark.parametrize(("age_s", "told_ms"), [(3.9, "0"), (7.0, "3000")])
async def test_the_page_is_not_told_of_the_age_that_rare_heartbeats_explain(
    make_api, age_s, told_ms
):
    api = await make_api(
        raft_heartbeat_s=2.0, election_timeout_s_min=6.0, election_timeout_s_max=12.0
    )
    api.leadership.last_contact_s = age_s

    answer = await api.get("/v1/status/leader?stale", FROM_PAGE)

    assert answer.headers["x-nomad-lastcontact"] == told_ms


async def test_nomads_ui_behind_the_same_proxy_may_write(api):
    headers = {**BELOW_UI, "Accept": "*/*", "Content-Type": "text/plain;charset=UTF-8"}
    body = {"Text": "web", "Context": "all"}

    searched = await api.ask("POST", "/v1/search/fuzzy", body, headers)
    written = await close_node(api, {**headers, "Sec-Fetch-Mode": "cors"})

    assert (searched.status, written.status) == (200, 200)

"""Tests the address of the web page that the command `ui` prints or opens."""

import webbrowser

import pytest

from nodestate.cli.terminal import Console
from nodestate.client import Client
from tests.server.api.conftest import NODE_ID, running_api
from tests.server.api.guarding import NEW_NODE, NODE_WRITER, READER, guard


@pytest.fixture
async def guarded():
    async with running_api(acl_enabled=True) as api:
        yield await guard(api)


@pytest.fixture
def address(guarded):
    return f"http://127.0.0.1:{guarded.api.port}"


@pytest.fixture
def ui(run, address):
    return lambda line: run(f"ui -address={address} -token={READER} {line}")


async def test_ui_with_an_id_prints_the_url_of_that_job_node_or_allocation(
    guarded, address, ui
):
    await guarded.run_job("web-2")
    allocation = guarded.allocation_of("web")

    for line, path in {
        "web": "jobs/web@default",
        "-namespace=team team": "jobs/team-web@team",
        "-namespace=* team": "jobs/team-web@team",
        NODE_ID: f"clients/{NODE_ID}",
        allocation[:-1]: f"allocations/{allocation}",
    }.items():
        assert (await ui(line)).out == f"URL for web UI: {address}/ui/{path}\n"


async def register(guarded, node_id, name):
    body = {"Node": {"ID": node_id, "Name": name, "External": True}}
    writer = guarded.may(nodes=NODE_WRITER)
    assert (await guarded.put("/v1/nodes", writer, body)).status == 200


@pytest.mark.parametrize("name", ["büro", NODE_ID[:4]])
async def test_ui_finds_a_node_by_its_name(guarded, address, ui, name):
    await register(guarded, NEW_NODE, name)

    ran = await ui(name)

    assert ran.out == f"URL for web UI: {address}/ui/clients/{NEW_NODE}\n"


async def test_ui_prefers_a_job_to_a_node_of_the_same_name(guarded, ui):
    await register(guarded, NEW_NODE, "web")

    assert (await ui("web")).out.endswith("/ui/jobs/web@default\n")


async def test_ui_lists_the_nodes_that_share_a_name(guarded, ui):
    name = (await guarded.get(f"/v1/node/{NODE_ID}", READER)).json["Name"]
    await register(guarded, NEW_NODE, name)

    ran = await ui(name)

    assert (ran.code, NEW_NODE in ran.err, NODE_ID in ran.err) == (1, True, True)
    assert ran.hint == "give one of these ids"


async def test_a_wrong_identifier_makes_no_one_time_token(guarded, ui):
    await guarded.run_job("web-2")

    for line, text in {"we": "jobs: web-2", "zz": "No job", "a b": "at most"}.items():
        ran = await ui(f"-authenticate {line}")
        assert (ran.code, ran.out, text in ran.err) == (1, "", True)
    assert not guarded.api.replica.state().one_time_tokens


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flag", "has_browser"), [("", True), ("", False), ("-show-url", True)]
)
async def test_the_one_time_token_is_printed_only_if_no_browser_was_opened(
    address, ui, monkeypatch, flag, has_browser
):
    opened = []
    monkeypatch.setattr(Console, "is_live", True)
    monkeypatch.setattr(webbrowser, "open", lambda to: opened.append(to) or has_browser)

    ran = await ui(f"-authenticate {flag}")

    assert bool(opened) == (not flag)
    assert ("ott=" in ran.out) == (bool(flag) or not has_browser)
    page, _, secret = (opened or ran.out.split())[-1].partition("?ott=")
    assert page == f"{address}/ui/"
    async with Client(address) as client:
        assert (await client.acl.exchange_one_time_token(secret)).secret_id == READER


async def test_ui_authenticate_without_acls_prints_the_plain_url(run):
    async with running_api() as api:
        address = f"http://127.0.0.1:{api.port}"
        ran = await run(f"ui -authenticate -address={address}")

    assert (ran.code, ran.out) == (0, f"URL for web UI: {address}/ui/\n")

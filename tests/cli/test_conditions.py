"""Tests `node condition`, and how `node status` and `node history` show conditions."""

import json

import pytest

from nodestate.model.command import ExpireConditions
from tests.cli.conftest import cells
from tests.cli.test_holds import api, run  # noqa: F401  fixtures
from tests.cli.test_joining import typed
from tests.server.api.conftest import NODE_ID, SECRET, UNKNOWN_ID, running_api
from tests.server.api.guarding import KEY, guard

# ruff: noqa: F811  the tests' arguments are those fixtures

SINCE = "2023-11-14T22:13:20Z"


async def test_node_status_shows_conditions_only_for_nodes_that_have_any(run):
    await run("node condition set -healthy web1 disk")
    assert "Unhealthy" not in (await run("node status")).out

    ran = await run("node condition set -unhealthy -ttl 5m web1 fan -m", "fan 2")

    assert ran.out == f'Condition fan of node "{NODE_ID}" is unhealthy\n'
    shown = cells((await run("node status web1")).out)
    assert f"fan|unhealthy|{SINCE}|5m0s|ann|fan 2" in shown
    assert any(row.startswith(f"disk|healthy|{SINCE}|<none>|") for row in shown)
    assert f"{SINCE}|Condition|Condition fan is unhealthy: fan 2" in shown
    listed = cells((await run("node status")).out)
    assert [row.rpartition("|")[2] for row in listed] == ["Unhealthy", "<none>", "fan"]
    assert "Conditions" not in (await run("node status web2")).out


@pytest.mark.slow
async def test_condition_list_filters_by_node_health_name_and_expression(api, run):
    await run("node condition set -healthy web1 disk")
    await run("node condition set -healthy -ttl 1s web1 fan")
    await run("node condition set -unhealthy -source df web2 disk")
    api.replica.apply(ExpireConditions(at_ns=2 * api.clock.now_ns(), keys=(KEY,)))

    async def listed(line, *words):
        rows = cells((await run(f"node condition list {line}", *words)).out)[1:]
        return [" ".join(row.split("|")[1:4]) for row in rows]

    all_ = ["web1 disk healthy", "web1 fan unknown", "web2 disk unhealthy"]
    assert await listed("") == all_
    assert await listed("web1") == all_[:2]
    assert await listed("-unhealthy") == all_[1:]
    assert await listed("-name disk") == all_[::2]
    assert await listed("-filter", 'Conditions.disk.Source == "df"') == all_[2:]
    assert (await run("node condition list -name gpu")).out == "No conditions found\n"
    (stub,) = json.loads((await run("node condition list -json -name fan")).out)
    assert stub["ID"] == NODE_ID
    assert "fan (unknown)" in (await run("node status")).out


async def test_node_history_shows_a_condition_being_set_changed_and_cleared(run):
    await run("node condition set -unhealthy -ttl 1m -m full web1 disk")
    await run("node condition set -healthy -ttl 1m -m full web1 disk")
    assert (await run("node condition clear -m mended web1 disk")).code == 0

    lines = (await run("node history web1")).out.splitlines()

    assert lines[0].endswith('"mended"')
    past = await run("node condition list web1 -at-index", lines[2].split()[1][1:])
    assert "|disk|healthy|" in cells(past.out)[1]
    assert [line.partition(")  ")[2] for line in lines[1:6:2]] == [
        "Conditions.disk removed",
        "Conditions.disk.Status: unhealthy -> healthy",
        "Conditions.disk = {Status: unhealthy, Message: full, Source: ann, TTL: 1m0s}",
    ]


async def test_a_nodes_own_secret_may_set_and_clear_its_conditions():
    async with running_api(acl_enabled=True) as api:
        await guard(api)
        own = {"NODESTATE_ADDR": f"127.0.0.1:{api.port}", "NODESTATE_TOKEN": SECRET}

        for words, is_unhealthy in ("set -unhealthy", True), ("clear", False):
            ran = await typed(f"node condition {words} {NODE_ID} fan", **own)

            assert (ran.code, ran.err) == (0, "")
            assert api.replica.state().nodes[KEY].is_unhealthy is is_unhealthy


async def test_clearing_a_missing_condition_fails_only_if_the_node_has_another(run):
    assert (await run("node condition clear web1 fan")).code == 0

    await run("node condition set -unhealthy web1 fan")
    assert "it has fan" in (await run("node condition clear web1 fna")).err


async def test_condition_set_finds_a_node_whose_name_looks_like_an_id(api, run):
    await api.register(Name=UNKNOWN_ID)

    assert NODE_ID in (await run(f"node condition set -healthy {UNKNOWN_ID} fan")).out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("set web1 disk", "Either -healthy or -unhealthy"),
        ("set -healthy -unhealthy web1 disk", "Either -healthy or -unhealthy"),
        ("set -healthy web1", "two arguments"),
        ("set -healthy -ttl soon web1 disk", "-ttl"),
        ("set -healthy -ttl 1ms web1 disk", "TTL_NS_MIN"),
        ("set -healthy web1 a/b", "invalid condition"),
        ("set -healthy web9 disk", "web9"),
        ("list web1 web2", "one or no arguments"),
    ],
)
async def test_an_invalid_condition_command_says_why_and_writes_nothing(
    api, run, line, told
):
    index = api.replica.applied_index()

    ran = await run(f"node condition {line}")

    assert ran.code != 0
    assert told in ran.err
    assert api.replica.applied_index() == index

"""Tests the flag `-start-first` in each command, also against servers that do not know it."""

import json

import pytest

from nodestate.cli.node.drains import progress
from nodestate.model.start_first import META_KEY
from nodestate.wire.nodes import DrainShown, GroupShown, MissingShown
from tests.build import NODE_ID as API_NODE_ID, job_body
from tests.cli.test_node_rules import HCL, run as run_at
from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node
from tests.scripted_work import drain_view
from tests.server.api.conftest import running_api

DRAIN = "node drain -enable -detach -yes -start-first"
HOLD = "node hold add -owner me -drain -start-first"


@pytest.mark.parametrize("lines", [[DRAIN], [HOLD, "node hold add -owner me -for 1h"]])
async def test_node_status_shows_that_a_drain_starts_replacements_first(lines):
    async with running_api() as api:
        await api.register()
        for line in *lines, "node status":
            ran = await run_at(api, f"{line} {API_NODE_ID}")

    assert "; starting replacements first" in ran.out


@pytest.mark.sweep
@pytest.mark.parametrize(
    "command", ["node drain -enable -detach -yes", "node hold add -owner me -drain"]
)
@pytest.mark.parametrize(
    ("flags", "is_kept"), [("-deadline 2h", True), ("-start-first=false", False)]
)
async def test_an_updated_drain_keeps_start_first_unless_it_is_turned_off(
    command, flags, is_kept
):
    async with running_api() as api:
        await api.register()
        await run_at(api, f"{command} -start-first {API_NODE_ID}")

        changed = await run_at(api, f"{command} {flags} {API_NODE_ID}")

        assert ("StartFirst" in (await api.read())["DrainStrategy"]) is is_kept
    assert ("StartFirst stays on" in changed.err) is is_kept


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "is_kept"),
    [("-deadline 2h", True), ("-start-first=false", False), ("-force", False)],
)
async def test_the_plan_of_a_drain_update_shows_whether_start_first_stays_on(
    flags, is_kept
):
    async with running_api() as api:
        await api.register()
        await run_at(api, f"{DRAIN} {API_NODE_ID}")

        planned = await run_at(api, f"node drain -plan {flags} {API_NODE_ID}")

    assert ("replacements start first" in planned.out) is is_kept


def test_the_replacement_of_an_unreadable_job_is_identified_by_its_node():
    copy = MissingShown(lacks="start", node_id=NODE_ID, node_name="web2")
    view = DrainShown(groups=(GroupShown(moving=("",), outgoing=(copy,)),))

    (text,) = progress(view).values()

    assert text == "1 kept running; the copy on web2 has not started"


async def test_a_node_rule_file_can_set_start_first(tmp_path):
    path = tmp_path / "disk.hcl"
    text = HCL.replace("ignore_system_jobs = false", "start_first = true")
    path.write_text(text.replace('dispatch { job_id = "mend" }', ""))
    async with running_api() as api:
        await run_at(api, f"node rule apply {path}")

        assert "replacements first" in (await run_at(api, "node rule status disk")).out


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (f"{DRAIN} -force n", "cannot be used with -start-first"),
        ("node drain -disable -start-first n", "can't be combined"),
        ("node hold add -owner me -start-first n", "needs -drain"),
    ],
)
async def test_start_first_is_refused_with_force_disable_or_a_hold_without_drain(
    run, line, text
):
    ran = await run(line)

    assert (ran.code, text in ran.err) == (1, True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line",
    [DRAIN, HOLD, "node drain -plan -start-first", "node roll -yes -start-first"],
)
@pytest.mark.parametrize("answer", [Answer(drain_view()), Answer("", status=405)])
async def test_start_first_sends_no_write_to_servers_that_lack_it(
    scripted, run, line, answer
):
    scripted.add_nodes(node(), node(ID=OTHER_ID))
    for id_ in NODE_ID, OTHER_ID:
        scripted.on(f"/v1/node/{id_}/drain", answer)

    program = ["--", "true", "{id}"] if "roll" in line else []
    ran = await run(line, NODE_ID, OTHER_ID, *program)

    assert (ran.code, "cannot start replacements first" in ran.err) == (1, True)
    assert {one.method for one in scripted.asked} == {"GET"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("answer", "is_refused"),
    [
        (Answer({"stats": {"raft": {}}}), True),
        (Answer({"stats": {"raft": {"state_version": "12"}}}), False),
        (Answer("Permission denied", status=403), False),
    ],
)
async def test_job_run_sends_no_job_to_servers_that_ignore_start_first(
    scripted, run, tmp_path, answer, is_refused
):
    path = tmp_path / "web.json"
    path.write_text(json.dumps({"Job": job_body("web", Meta={META_KEY: "true"})}))
    scripted.on("/v1/jobs", Answer({"EvalID": "e"}))
    scripted.on("/v1/agent/self", answer)

    ran = await run("job run -detach", str(path))

    assert ("cannot start replacements first" in ran.err) == is_refused
    assert (ran.code, len(scripted.queries("/v1/jobs"))) == (
        (1, 0) if is_refused else (0, 1)
    )

"""Tests that a user's names, filters and files keep their meaning, and cannot
control the terminal.
"""

import io
import json
import shlex

import pytest

from nodestate.cli.terminal import Console
from tests.scripted_server import NODE_ID, Answer, node

NAMED_ID = "00000000-0000-4000-8000-000000000001"


async def test_a_node_name_is_not_taken_for_another_nodes_id_prefix(scripted, run):
    named = node(ID=NAMED_ID, Name="f71")
    scripted.on("/v1/nodes", Answer([node(), named]))
    for one in (node(), named):
        scripted.on(f"/v1/node/{one['ID']}", Answer(one))
        scripted.on(f"/v1/node/{one['ID']}/purge", Answer({"Index": 50}))

    ran = await run("node", "purge", "-yes", "f71")

    assert NODE_ID.startswith("f7")
    assert ran.out == f'Node "{NAMED_ID}" purged\n'


def test_headings_and_prompts_send_no_terminal_escapes():
    out = io.StringIO()
    console = Console(out, out, io.TextIOWrapper(io.BytesIO(b"n\n")))

    console.heading('Task "a\x1b[2J"')
    console.ask('Stop job "a\x1b[2J"?')

    assert out.getvalue().count(r"a\u001b[2J") == 2


@pytest.mark.parametrize(
    ("words", "path"), [("node status", "/v1/nodes"), ("eval list", "/v1/evaluations")]
)
async def test_the_command_for_the_next_page_keeps_a_filter_with_a_quote(
    scripted, run, words, path
):
    wanted = 'ID != "it\'s"'
    scripted.on(path, Answer([], headers={"X-Nomad-NextToken": "ab"}))

    ran = await run(*words.split(), "-per-page", "1", "-filter", wanted)

    assert wanted in shlex.split(ran.out.splitlines()[-1])


@pytest.mark.parametrize("wrapper", ["Job", "job"])
async def test_a_job_goes_to_its_own_namespace_whatever_the_case_of_keys(
    scripted, run, wrapper
):
    scripted.on("/v1/jobs", Answer({}))
    text = json.dumps({wrapper: {"id": "web", "namespace": "test"}})

    await run("job", "run", "-", typed=text, environment={"NOMAD_NAMESPACE": "prod"})

    assert scripted.queries("/v1/jobs") == [{"namespace": "test"}]


async def test_a_pool_file_may_have_keys_in_any_case_and_empty_unknown_ones(
    scripted, run
):
    scripted.on("/v1/node/pool/gpu", Answer({}))
    text = json.dumps({"Name": "gpu", "meta": {"Env": "prod"}, "Owner": None})

    ran = await run("node", "pool", "apply", "-", typed=text)

    assert scripted.bodies("/v1/node/pool/gpu")[0]["Meta"] == {"Env": "prod"}
    assert ran.err == ""


async def test_a_pool_file_may_have_the_identity_ttl_that_nomad_prints(scripted, run):
    scripted.on("/v1/node/pool/gpu", Answer({}))
    text = json.dumps({"Name": "gpu", "NodeIdentityTTL": "24h0m0s"})

    ran = await run("node", "pool", "apply", "-", typed=text)

    assert (ran.code, scripted.bodies("/v1/node/pool/gpu")[0]["Name"]) == (0, "gpu")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"Name": "gpu", "Owner": "ML"}', '"Owner" is unknown'),
        ('{"Name": "gpu", "name": "cpu"}', "in two spellings"),
        ('{"Name": "gpu", "Name": "cpu"}', "given twice"),
        ('node_pool "gpu" {\ndescription = "a"\ndescription = "b"\n}', "given twice"),
    ],
)
async def test_a_pool_file_that_would_lose_a_value_is_refused(
    scripted, run, text, said
):
    ran = await run("node", "pool", "apply", "-", typed=text)

    assert (ran.code, said in ran.err, scripted.asked) == (1, True, [])


@pytest.mark.parametrize("flag", ["-name=a\n", "-region=eu\n", "-log-level=info\n"])
async def test_a_setting_with_a_trailing_newline_is_refused(run, flag):
    ran = await run("agent", "-check", flag)

    assert ran.code == 1
    assert "must be" in ran.err

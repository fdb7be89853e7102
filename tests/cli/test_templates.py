"""Tests the flag `-t`, which formats a command's output with a Go template.

`tests/server/rpc/test_real_formats.py` compares each field with Nomad's command line.
"""

import json
import subprocess
import sys

import pytest

from nodestate.languages.templating import TemplateError
from nodestate.languages.templating.answers import parse_for_answers, render_answer
from tests.cli.conftest import run_at
from tests.scripted_server import Answer
from tests.server.api.conftest import NODE_ID
from tests.server.api.leading import running_site, service

SENT = {
    "ID": "a",
    "ModifyTime": 1_700_000_000_000_000_000,
    "StartedAt": "2023-11-14T22:13:20.5Z",
    "FinishedAt": None,
    "KillTimeout": 5_400_000_000_000,
    "AllocationTime": 12_500,
    "Meta": None,
    "Env": {"StartedAt": "2023-11-14T22:13:20Z", "config": "c"},
    "Config": {"size": 2_000_000},
    "DrainStrategy": None,
    "Spreads": None,
    "Stop": False,
    "member": {"Name": "s1"},
}


def rendered(template, sent=SENT):
    return render_answer(parse_for_answers(template), json.dumps(sent).encode())


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{.ModifyTime}} {{.Config.size}}", "1700000000000000000 2e+06"),
        ("{{.StartedAt}}", "2023-11-14 22:13:20.5 +0000 UTC"),
        (
            "{{.FinishedAt}} {{.FinishedAt.IsZero}}",
            "0001-01-01 00:00:00 +0000 UTC true",
        ),
        ("{{.KillTimeout}} {{.AllocationTime}}", "1h30m0s 12.5\xb5s"),
        ('{{printf "%d" .AllocationTime}} {{gt .KillTimeout 1}}', "12500 true"),
        ("{{.Meta}} {{.Spreads}} {{.DrainStrategy}} {{.Holds}}", "map[] [] <nil> []"),
        ("{{.Attributes}} {{.NodeResources}}", "map[] <nil>"),
        ("{{eq .DrainStrategy nil}} {{sprig_toJson .DrainStrategy}}", "true null"),
        ('{{.Meta.x}}|{{index .Meta "x"}}|{{eq .Meta.x "y"}}', "<no value>||false"),
        ("{{.Env}}", "map[StartedAt:2023-11-14T22:13:20Z config:c]"),
        ("{{.Member.Name}}{{if .Stop}} stopped{{end}}", "s1"),
    ],
)
def test_values_have_the_types_of_nomads_go_package(template, text):
    assert rendered(template) == text


@pytest.mark.parametrize("template", ["{{.Id}}", "{{.DrainStrategy.Deadline}}"])
def test_a_field_that_is_not_there_is_an_error(template):
    with pytest.raises(TemplateError, match="has no field"):
        rendered(template)


def test_an_output_template_fails_beyond_its_step_limit(monkeypatch):
    monkeypatch.setattr("nodestate.languages.templating.answers.STEPS_MAX", 100)

    with pytest.raises(TemplateError, match="over 100 steps"):
        rendered("{{range .}}{{.ID}}{{end}}", [SENT] * 50)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["{{.ID"], "Error formatting the data: line 1: "),
        (['{{env "HOME"}}'], "there is no function env"),
        (['{{sprig_env "HOME"}}'], "there is no function sprig_env"),
        (['{{if false}}{{nomadVar "a"}}{{end}}'], "there is no function nomadVar"),
        (["{{.ID}}", "-json"], "Both json and template formatting are not allowed"),
    ],
)
async def test_a_bad_template_is_refused_before_any_request(scripted, run, words, said):
    ran = await run("acl token create -t", *words)

    assert (ran.code, ran.out, said in ran.err, scripted.asked) == (1, "", True, [])


async def test_a_bad_template_field_in_acl_bootstrap_still_prints_the_token(
    scripted, run
):
    scripted.on("/v1/acl/bootstrap", Answer({"AccessorID": "a", "SecretID": "s3cret"}))

    good = await run("acl bootstrap -t {{.SecretID}}")
    bad = await run("acl bootstrap -t {{.Secret}}")

    assert (good.code, good.out) == (0, "s3cret\n")
    assert (bad.code, json.loads(bad.out)["SecretID"]) == (1, "s3cret")
    assert "after the write" in bad.err
    assert "s3cret" not in bad.err


@pytest.mark.slow
async def test_commands_render_what_nomads_commands_render():
    async with running_site() as site:
        await site.deploy(service())
        await site.deploy(service("2"))
        for line, template, text in (
            ("node status", "{{range .}}{{.ID}}\t{{end}}", f"{NODE_ID}\t"),
            ("job inspect", "{{range .}}{{.ID}}{{end}}", "web"),
            ("job inspect web", "{{.Status}}\n", "running\n"),
            ("job history -version 0 web", "{{.Version}}", "0"),
            ("job deployments web", "{{range .}}{{.JobVersion}}{{end}}", "10"),
            ("service list", "{{len .}}", "0"),
            ("namespace inspect default", "{{.Name}}", "default"),
        ):
            ran = await run_at(site.url, line, "-t", template)
            assert (ran.code, ran.out) == (0, f"{text}\n"), (line, ran)
        watching = await run_at(site.url, "node status -watch -t x")
        assert (watching.code, watching.out) == (1, "")


@pytest.mark.slow
def test_templates_are_loaded_only_when_one_is_given():
    program = (
        "import sys; from nodestate.cli.main import main; main(['node', 'status', '-h']); "
        "sys.exit('nodestate.languages.templating' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)

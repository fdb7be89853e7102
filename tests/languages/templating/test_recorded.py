"""Tests that each template in `cases.txt` renders as it did on the agent of Nomad 1.6.3."""

import json

import pytest

from nodestate.languages.templating import (
    FUNCTIONS,
    Service,
    ServiceName,
    TemplateError,
    Variable,
    VariableMetadata,
    parse,
    render,
)
from tests.languages.templating.cases import ENVIRONMENT, RECORDED, read_cases

CASES = read_cases()
RECORDING = json.loads(RECORDED.read_text())
ANSWERS, RESULTS = RECORDING["answers"], RECORDING["results"]
PASSES_MAX = 4


def metadata_of(found):
    names = "Namespace Path CreateIndex ModifyIndex CreateTime ModifyTime"
    return VariableMetadata(*(found[name] for name in names.split()))


def service_of(found):
    names = "ID ServiceName Address Port NodeID Datacenter Tags JobID AllocID"
    return Service(*(found[name] or () for name in names.split()))


def answer(dependency):
    name, namespace = dependency.name, dependency.namespace or "default"
    match dependency.kind:
        case "variable":
            found = ANSWERS.get(f"var/{name}?namespace={namespace}")
            return found and Variable(metadata_of(found), found["Items"])
        case "variables":
            return [
                metadata_of(one)
                for one in ANSWERS["vars?namespace=*"]
                if namespace in {"*", one["Namespace"]} and one["Path"].startswith(name)
            ]
        case "service":
            query = dependency.choose and f"?choose={dependency.choose}"
            return [
                service_of(one) for one in ANSWERS.get(f"service/{name}{query}", ())
            ]
    found = ANSWERS["services"][0]["Services"]
    return [ServiceName(one["ServiceName"], tuple(one["Tags"] or ())) for one in found]


def result_of(case):
    stage, known = "parse", {}
    try:
        template = parse(case.text, left=case.left, right=case.right)
        # For Go, an unknown function is a mistake of syntax.
        stage = "execute" if template.functions <= FUNCTIONS else "parse"
        for _ in range(PASSES_MAX):
            rendering = render(
                template,
                environment=ENVIRONMENT,
                known=known,
                is_missing_key_an_error=case.is_strict,
            )
            if not rendering.missing:
                return rendering.text
            known |= {one: answer(one) for one in rendering.missing}
    except TemplateError as error:
        return {"stage": stage, "line": error.line}
    return rendering.missing


@pytest.mark.parametrize("case", CASES, ids=range(len(CASES)))
def test_each_template_case_gives_nomads_recorded_result(case):
    assert result_of(case) == RESULTS[case.line], case.line


def test_the_recording_has_exactly_the_listed_cases():
    assert list(RESULTS) == [case.line for case in CASES]


def test_every_function_was_recorded_with_a_result():
    called = {
        name
        for case in CASES
        if isinstance(RESULTS[case.line], str)
        for name in parse(case.text, left=case.left, right=case.right).functions
    }

    assert called == FUNCTIONS - {"service", "services"}  # the recorder has no Consul

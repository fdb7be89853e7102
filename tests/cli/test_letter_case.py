"""An id is found in any letter case, whichever case it was registered in."""

from functools import partial

import pytest

from tests.build import external_body, job_body
from tests.cli.conftest import run_at

pytestmark = pytest.mark.slow

NODE_ID = "a7476465-4d6e-40de-8c7a-00000000beef"
CASES = [(str.upper, str.upper), (str.upper, str.lower), (str.lower, str.upper)]


@pytest.fixture
def run(api):
    return partial(run_at, f"127.0.0.1:{api.port}")


@pytest.mark.parametrize(("stored", "typed"), CASES)
async def test_a_node_is_found_by_its_id_in_any_letter_case(api, run, stored, typed):
    await api.put("/v1/nodes", {"Node": external_body("db1", ID=stored(NODE_ID))})
    whole, start = typed(NODE_ID), typed(NODE_ID[:10])

    for line in ("node status", "status", "ui -show-url", "node condition list"):
        for text in (whole, start):
            ran = await run(line, text)
            assert (ran.code, ran.err) == (0, ""), line
    assert stored(NODE_ID) in (await run("__complete node status", start[:8])).out
    # A whole id needs no confirmation.
    assert (await run("node eligibility -disable", whole)).code == 0
    (node,) = api.replica.state().nodes.values()
    assert node.scheduling_eligibility == "ineligible"


async def test_evaluation_ids_ignore_letter_case_but_job_ids_do_not(api, run):
    await api.put("/v1/jobs", {"Job": job_body("web")})
    (eval_id,) = api.replica.state().evaluations

    for line in ("eval status", "status"):
        assert (await run(line, eval_id.upper())).code == 0, line
    assert (await run("status WEB")).code == 1


async def test_an_exact_name_wins_over_an_id_prefix_in_another_letter_case(api, run):
    await api.put("/v1/jobs", {"Job": job_body("A747-job")})
    await api.put("/v1/nodes", {"Node": external_body("db1", ID=NODE_ID)})
    eval_id = next(iter(api.replica.state().evaluations))
    name = eval_id[:18].upper()
    await api.put("/v1/nodes", {"Node": external_body(name)})

    assert (await run("status A747")).out == (await run("job status A747-job")).out
    assert name != eval_id[:18]
    assert name in (await run("status", name)).out

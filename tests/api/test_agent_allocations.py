"""What agents report of their allocations: the rules of who may say what."""

import pytest

from nodestate.calls import agents as agent_calls
from nodestate.fsm.state import ALLOCATIONS
from nodestate.model.allocation import TASK_EVENTS_MAX
from tests.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.api.working import add_node, evaluations, run_job
from tests.build import group_body

PATH = f"{NODE_PATH}/allocations"


@pytest.fixture
async def working(api):
    """A node that runs two allocations of `web`, as far as the servers know."""
    await run_job(api, TaskGroups=[group_body(Count=2)])
    return api


def placed(api):
    return sorted(api.replica.state().allocations)


def said(id_, status="running", **fields):
    return {"ID": id_, "ClientStatus": status, **fields}


async def send(api, *allocations, **fields):
    body = {"SecretID": SECRET, "Alloc": list(allocations), **fields}
    return await api.put(PATH, body)


async def reported(api, *allocations):
    answer = await send(api, *allocations)
    assert answer.status == 200, answer.text
    return answer


async def shown(api, id_):
    return (await api.get(f"/v1/allocation/{id_}")).json


@pytest.mark.row("AL1")
async def test_what_an_agent_says_is_written_and_moves_one_index(working):
    id_, other = placed(working)
    before = await shown(working, id_)
    state = {"State": "running", "StartedAt": "2026-01-02T03:04:05Z", "Restarts": 2}

    answer = await reported(
        working,
        said(id_, ClientDescription="Tasks are running", TaskStates={"app": state}),
    )

    after = await shown(working, id_)
    assert answer.json == {"Index": answer.index}
    assert answer.index == after["ModifyIndex"] > before["ModifyIndex"]
    assert after["AllocModifyIndex"] == before["AllocModifyIndex"]
    assert after["ClientStatus"] == "running"
    assert after["ClientDescription"] == "Tasks are running"
    assert after["TaskStates"]["app"]["Restarts"] == 2
    assert after["TaskStates"]["app"]["StartedAt"] == "2026-01-02T03:04:05Z"
    assert (await shown(working, other))["ClientStatus"] == "pending"


@pytest.mark.row("AL2")
async def test_what_else_an_agent_says_is_passed_over(working):
    id_, _ = placed(working)
    before = await shown(working, id_)

    await reported(
        working,
        said(
            id_,
            NodeID=OTHER_ID,
            DesiredStatus="stop",
            Job={"ID": "other"},
            ModifyTime=1,
            CreateIndex=99,
        ),
    )

    after = await shown(working, id_)
    changed = {key for key in after if after[key] != before[key]}
    assert changed == {"ClientStatus", "ModifyIndex"} | (changed & {"ModifyTime"})


async def test_many_are_reported_in_one_entry(working):
    before = working.replica.applied_index()

    answer = await reported(working, *(said(id_) for id_ in placed(working)))

    assert working.replica.applied_index() == before + 1 == answer.index
    assert {(await shown(working, id_))["ModifyIndex"] for id_ in placed(working)} == {
        answer.index
    }


@pytest.mark.row("AL3")
async def test_two_that_failed_have_their_job_looked_at_once(working):
    answer = await reported(working, *(said(id_, "failed") for id_ in placed(working)))

    made = evaluations(working)[-1]
    assert len(evaluations(working)) == 2
    assert (made.triggered_by, made.create_index) == ("alloc-failure", answer.index)


@pytest.mark.row("AL9")
@pytest.mark.row("AL10")
@pytest.mark.row("AL11")
async def test_health_is_kept_with_the_index_at_which_it_changed(working):
    id_, _ = placed(working)
    healthy = {"Healthy": True, "Timestamp": "2026-01-02T03:04:05Z", "ModifyIndex": 77}

    first = await reported(working, said(id_, DeploymentStatus=healthy))
    again = await reported(
        working, said(id_, ClientDescription="on", DeploymentStatus=healthy)
    )
    silent = await reported(working, said(id_, ClientDescription="still on"))

    after = await shown(working, id_)
    assert first.index < again.index < silent.index == after["ModifyIndex"]
    assert after["DeploymentStatus"] == {
        "Healthy": True,
        "Timestamp": "2026-01-02T03:04:05Z",
        "Canary": False,
        "ModifyIndex": first.index,
    }


async def test_what_is_no_news_has_no_index_and_wakes_nobody(working):
    id_, _ = placed(working)
    await reported(working, said(id_))
    index = working.replica.state().table_index(ALLOCATIONS)

    answer = await reported(working, said(id_))

    assert answer.json == {"Index": 0}
    assert working.replica.state().table_index(ALLOCATIONS) == index


@pytest.mark.row("AL12")
async def test_one_that_is_unknown_is_passed_over(working):
    id_, _ = placed(working)

    answer = await send(working, said(UNKNOWN_ID), said(id_.upper()))

    assert answer.status == 200
    assert (await shown(working, id_))["ClientStatus"] == "running"


async def test_one_of_another_node_is_passed_over(working):
    await add_node(working, OTHER_ID)
    id_, _ = placed(working)
    body = {"SecretID": SECRET, "Alloc": [said(id_)]}

    answer = await working.put(f"/v1/node/{OTHER_ID}/allocations", body)

    assert answer.json == {"Index": 0}
    assert (await shown(working, id_))["ClientStatus"] == "pending"


async def test_of_a_long_history_the_newest_lines_are_kept_and_logged(working):
    id_, _ = placed(working)
    events = [{"Type": "Started", "Time": number} for number in range(50)]

    await reported(
        working, said(id_, TaskStates={"app": {"State": "running", "Events": events}})
    )

    kept = (await shown(working, id_))["TaskStates"]["app"]["Events"]
    assert [one["Time"] for one in kept] == list(range(50 - TASK_EVENTS_MAX, 50))
    command = working.proposer.commands[-1]
    assert len(command.reports[0].allocations[0].task_states["app"].events) == 10


# Refused


@pytest.mark.row("AL6")
@pytest.mark.parametrize("body", [{}, {"Alloc": []}, {"Alloc": None}])
async def test_a_report_is_about_something(working, body):
    answer = await working.put(PATH, {"SecretID": SECRET, **body})

    assert (answer.status, answer.text) == (400, "must update at least one allocation")


@pytest.mark.row("AL7")
async def test_evaluations_are_not_an_agents_to_make(working):
    answer = await send(working, said(placed(working)[0]), Evals=[{"ID": "x"}])

    assert (answer.status, answer.text) == (400, "evals field must not be set")


@pytest.mark.parametrize(
    ("allocation", "text"),
    [
        ({"ClientStatus": "running"}, "missing allocation ID"),
        (None, "missing allocation ID"),
        ({"ID": "x", "ClientStatus": "lost"}, 'invalid client status "lost" of alloc'),
        (
            {"ID": "x"},
            'invalid client status "" of allocation "x": expected one of pend',
        ),
        ({"ID": 1}, "Alloc[1].ID: found a"),
        (
            {"ID": "x", "TaskStates": {"t": {"Events": [{"Time": "x"}]}}},
            "Alloc[1].TaskStates.t.Events[0].Time: found a text",
        ),
    ],
)
async def test_a_malformed_one_is_refused_and_with_it_the_report(
    working, allocation, text
):
    id_, _ = placed(working)

    answer = await send(working, said(id_), allocation)

    assert answer.status == 400
    assert text in answer.text
    assert (await shown(working, id_))["ClientStatus"] == "pending"


@pytest.mark.parametrize(
    ("node_id", "secret", "status", "text"),
    [
        (NODE_ID, "", 400, "missing node secret ID for client status update"),
        (NODE_ID, "secret", 400, "SecretID must be a UUID"),
        (NODE_ID, UNKNOWN_ID, 403, "node secret ID does not match"),
        (UNKNOWN_ID, SECRET, 404, "node not found"),
        ("f747", SECRET, 400, "node lookup failed: index error: UUID must be 36 char"),
    ],
)
async def test_only_the_node_itself_may_report(working, node_id, secret, status, text):
    id_, _ = placed(working)

    answer = await working.put(
        f"/v1/node/{node_id}/allocations", {"SecretID": secret, "Alloc": [said(id_)]}
    )

    assert (answer.status, answer.text[: len(text)]) == (status, text)
    assert answer.outcome == "none"
    assert SECRET not in answer.text
    assert (await shown(working, id_))["ClientStatus"] == "pending"


async def test_the_secret_may_be_the_token(working):
    id_, _ = placed(working)

    answer = await working.ask(
        "POST", PATH, {"Alloc": [said(id_)]}, {"X-Nomad-Token": SECRET}
    )

    assert answer.status == 200
    assert SECRET.encode() not in repr(working.proposer.commands).encode()


@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ("ALLOCATIONS_PER_REPORT_MAX", "the number of Alloc is over its limit of 1"),
        ("TASKS_PER_ALLOCATION_MAX", "the number of TaskStates is over its limit of 1"),
    ],
)
async def test_a_report_has_limits(working, monkeypatch, limit, text):
    monkeypatch.setattr(agent_calls, limit, 1)
    states = {"a": {"State": "running"}, "b": {"State": "running"}}
    first, second = placed(working)

    sent = [said(first, TaskStates=states)]
    if limit == "ALLOCATIONS_PER_REPORT_MAX":
        sent = [said(first), said(second)]
    answer = await send(working, *sent)

    assert (answer.status, answer.text[: len(text)]) == (413, text)


def in_event(**fields):
    return {"TaskStates": {"web": {"Events": [fields]}}}


@pytest.mark.parametrize(
    ("make", "where", "limit"),
    [
        (lambda text: {"ClientDescription": text}, "ClientDescription", 16_384),
        (lambda text: {"TaskStates": {text: {}}}, "TaskStates", 16_384),
        (
            lambda text: in_event(DisplayMessage=text),
            "TaskStates.web.Events[0].DisplayMessage",
            16_384,
        ),
        (
            lambda text: in_event(
                Details=dict.fromkeys(map(str, range(len(text))), "")
            ),
            "TaskStates.web.Events[0].Details",
            1000,
        ),
    ],
    ids=["description", "task", "message", "entries"],
)
async def test_what_is_said_of_an_allocation_has_a_size(working, make, where, limit):
    id_ = placed(working)[0]

    within = await send(working, said(id_, **make("a" * limit)))
    beyond = await send(working, said(id_, **make("a" * (limit + 1))))

    assert (within.status, beyond.status) == (200, 400)
    assert f"request body at Alloc[0].{where}: found {limit + 1} " in beyond.text


async def test_an_allocation_has_a_size_as_a_whole(working):
    states = {f"t{number}": {"Events": [{}] * 10} for number in range(200)}

    answer = await send(working, said(placed(working)[0], TaskStates=states))

    assert answer.status == 400
    assert "request body at Alloc[0]: found " in answer.text


async def test_a_body_over_the_limit_of_one_node_is_refused(make_api):
    api = await make_api(body_bytes_max=2000)
    await add_node(api)

    answer = await send(api, said(UNKNOWN_ID, ClientDescription="x" * 3000))

    assert answer.status == 413

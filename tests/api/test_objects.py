"""Nobody reads a null where Nomad sends an object: `nomad node status ID` crashes on one.

The recorded answers of Nomad 1.6.3 are the judge: in all of them these are objects.
"""

import pytest

from tests.api.conftest import NODE_ID, OTHER_ID
from tests.api.everything import ROUTE, Asked, ask_everything
from tests.api.working import run_job
from tests.build import group_body

JOB = (
    "Update",
    "TaskGroups[].EphemeralDisk",
    "TaskGroups[].RestartPolicy",
    "TaskGroups[].Tasks[].LogConfig",
    "TaskGroups[].Tasks[].Resources",
)
ROOM = ("Cpu", "Disk", "Memory")
ALLOCATED = (
    "AllocatedResources",
    "AllocatedResources.Shared",
    "AllocatedResources.Tasks.*.Cpu",
    "AllocatedResources.Tasks.*.Memory",
)
ALLOCATION = (
    *("Job", "Metrics", "Resources", "SharedResources", *ALLOCATED),
    *(f"Job.{path}" for path in JOB),
)
NODE_ROOM = (
    *("NodeResources", *(f"NodeResources.{what}" for what in ROOM)),
    *("ReservedResources", *(f"ReservedResources.{what}" for what in ROOM)),
    "ReservedResources.Networks",
)
OBJECTS = {
    "acl.policy_read": ("RulesJSON",),
    "allocation.read": ALLOCATION,
    "allocations.list": ("[].DesiredTransition",),
    "evaluation.allocations": ("[].DesiredTransition",),
    "job.allocations": ("[].DesiredTransition",),
    "job.plan": ("Annotations",),
    "job.read": JOB,
    "job.summary": ("Children", "Summary"),
    "job.versions": tuple(f"Versions[].{path}" for path in JOB),
    "jobs.list": ("[].JobSummary", "[].JobSummary.Summary"),
    "node.allocations": tuple(f"[].{path}" for path in ALLOCATION),
    "node.read": ("Reserved", "Resources", *NODE_ROOM),
    "node_pool.jobs": ("[].JobSummary",),
}
"""Where the answers of each route have an object, whatever else they have."""
WITH_RESOURCES = {
    "allocations.list": tuple(f"[].{path}" for path in ALLOCATED),
    "nodes.list": tuple(f"[].{path}" for path in NODE_ROOM),
}
"""Where they have one more with `resources=true`."""


def found_at(value, path):
    """Yield what stands at a path: `[]` is each of a list, `*` each of a map."""
    step, _, rest = path.replace("[]", ".[]").lstrip(".").partition(".")
    if not step:
        yield value
    elif value is None:
        return  # which is told of by itself
    else:
        match step:
            case "[]":
                inner = value
            case "*":
                inner = value.values()
            case _:
                inner = [value.get(step)]
        for one in inner:
            yield from found_at(one, rest)


def nulls(answer, paths):
    """Return the paths at which something else than an object stands."""
    return {
        path
        for path in paths
        if any(not isinstance(one, dict) for one in found_at(answer, path))
    }


async def test_no_record_has_a_null_where_nomad_sends_an_object(make_api):
    found = {
        (told.asked.name, path)
        async for told in ask_everything(make_api)
        if told.method == "GET" and told.asked.id != "self"
        if told.asked.name in OBJECTS
        for path in nulls(told.answer.json, OBJECTS[told.asked.name])
    }

    assert found == set()


@pytest.mark.parametrize("type_", ["service", "batch", "system"])
async def test_the_barest_records_have_none_either(api, type_):
    await run_job(api, Type=type_, TaskGroups=[group_body()])
    await api.register(OTHER_ID)
    (allocation,) = api.replica.state().allocations
    of_node = [Asked("node.read", OTHER_ID), Asked("node.read", NODE_ID)]
    of_job = [Asked(f"job.{part}", "web") for part in ("read", "versions", "summary")]
    of_work = [Asked("node.allocations", NODE_ID), Asked("allocation.read", allocation)]

    for one in (*of_node, *of_job, *of_work, Asked("jobs.list")):
        answer = await api.get(one.path({}))
        assert nulls(answer.json, OBJECTS[one.name]) == set(), one
    for name, paths in WITH_RESOURCES.items():
        answer = await api.get(f"{ROUTE[name].path}?resources=true")
        assert nulls(answer.json, paths) == set(), name

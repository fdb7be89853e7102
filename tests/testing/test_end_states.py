"""Tests which differences count when `nodestate test` compares the states that two runs left."""

import pytest

from nodestate.testing.end_states import Expectation, StateReader, differences

ID, OTHER_ID = (f"{n * 8}-0000-4000-8000-{n * 12}" for n in "12")


def job(id_, parent="", **fields):
    return {
        "ID": id_, "Namespace": "default", "ParentID": parent, "Type": "service",
        "Stop": False, "Meta": None, "Payload": None, **fields,
    }  # fmt: skip


def node(name="a", **fields):
    return {"Name": name, "Drain": False, **fields}


def allocation(status="running", **fields):
    plain = {"Namespace": "default", "JobID": "web", "JobType": "service"}
    return plain | {"ClientStatus": status, "DesiredStatus": "run", **fields}


def reader(lists):
    def read(path, _):
        kind, _, name = path.partition("/")
        if kind in ("job", "var"):
            (found,) = (
                x for x in lists[f"{kind}s"] if name in (x.get("ID"), x.get("Path"))
            )
            return found, 1
        return ({"SchedulerConfig": {}} if kind == "operator" else lists.get(path)), 1

    return StateReader(read, has_acls=True)


def look(**lists):
    return reader(lists).look()


def state(**lists):
    return look(**lists)[0]


def told(found, first, *clean):
    expected = Expectation(first)
    for one in clean:
        expected.learn(one)
    return [one.text for one in expected.compared(found)]


def test_ids_indexes_and_times_are_not_compared():
    def run(id_, number, time):
        drain = {"StartedAt": time, "Meta": {id_: f"by {id_}"}}
        web = job("web", Version=number, SubmitTime=number, JobModifyIndex=number)
        return state(
            nodes=[node(ID=id_, LastDrain=drain, CreateIndex=number)],
            jobs=[web, job(f"web/dispatch-{number}", "web")],
            allocations=[allocation(NodeID=id_)],
        )

    first = run(ID, 1, "2026-01-01T00:00:00Z")

    assert differences(run(OTHER_ID, 2, "2027-01-01T00:00:00.5+01:00"), first) == []


def group(**fields):
    return {"jobs": [job("web", TaskGroups=[{"Name": "g", **fields}])]}


def task(**fields):
    return group(Tasks=[{"Name": "t", **fields}])


def children(*payloads, **fields):
    listed = enumerate(payloads)
    return {"jobs": [job(f"b/{n}", "b", Payload=x, **fields) for n, x in listed]}


def variable(word):
    return {"vars": [{"Path": "a", "Namespace": "team", "Items": {"word": word}}]}


@pytest.mark.parametrize(
    ("found", "first", "text"),
    [
        (group(Count=4), group(Count=3), "job web has TaskGroups[g].Count 4 in place of 3"),
        (group(Meta={"Index": "1"}), group(), 'job web has TaskGroups[g].Meta.Index "1" in place of unset'),
        (group(), group() | {"allocations": [allocation()]}, "job web has running allocations 0 in place of 1"),
        (task(Env={"KEY": "hunter2"}), task(), "job web has another TaskGroups[g].Tasks[t].Env.KEY"),
        (task(Config={"auth": [{"password": "hunter2"}]}), task(), "job web has another TaskGroups[g].Tasks[t].Config.auth[0].password"),
        (task(Templates=[{"EmbeddedTmpl": "hunter2"}]), task(), "job web has another TaskGroups[g].Tasks[t].Templates[0].EmbeddedTmpl"),
        (children("hunter2"), children("x"), "child of b has another Payload"),
        ({}, group(), "job web is missing"),
        ({"acl/tokens": [{"Name": "ci"}]}, {}, "ACL token ci exists"),
        ({"nodes": [node(), node()]}, {"nodes": [node()]}, "node a (2) exists"),
        (variable("hunter2"), variable("x"), "variable a in team has another Items.word"),
        ({}, {"jobs": [job("b/1", "b")]}, "0 children of b in place of 1"),
    ],
)  # fmt: skip
def test_a_difference_between_end_states_is_reported_once(found, first, text):
    assert told(state(**found), state(**first)) == [text]


def test_the_order_of_dispatches_does_not_count():
    assert told(state(**children("x", "y")), state(**children("y", "x"))) == []


def test_a_difference_at_the_end_of_a_child_jobs_long_meta_is_reported():
    found, first = (state(**children(None, Meta={"a": "x" * 80, "b": n})) for n in "12")

    (text,) = told(found, first)

    assert text.endswith('has Meta.b "1" in place of "2"')


def test_only_a_jobs_latest_deployment_is_compared():
    def run(*statuses):
        listed = [allocation(Status=x, CreateIndex=-n) for n, x in enumerate(statuses)]
        return state(jobs=[job("web")], deployments=listed)

    assert told(run("successful", "cancelled"), run("successful")) == []
    assert told(run("failed", "successful"), run("successful")) == [
        'job web has deployment "failed" in place of "successful"'
    ]


def test_records_with_random_names_are_compared_by_count():
    def run(*names):
        return state(jobs=[job(one) for one in names])

    clean = run("web", "try-1"), run("web", "try-2")

    assert told(run("web", "try-3"), *clean) == []
    assert told(run("web", "try-3", "try-4"), *clean) == ["3 jobs in place of 2"]
    assert told(run("try-3", "try-4"), *clean) == ["job web is missing"]


def test_a_field_that_varies_between_clean_runs_hides_no_other_difference():
    def run(stamp, priority):
        return state(jobs=[job("web", Meta={"at": stamp}, Priority=priority)])

    found = told(run("3", 60), run("1", 50), run("2", 50))

    assert found == ["job web has Priority 60 in place of 50"]


@pytest.mark.parametrize(
    ("lists", "is_busy"),
    [
        ({"allocations": [allocation(), allocation("failed")], "nodes": [node()]}, False),
        ({"evaluations": [{"WaitUntil": "2026-01-01T00:00:00Z"}]}, False),
        ({"evaluations": [{"WaitUntil": None}]}, True),
        ({"allocations": [allocation("pending")]}, True),
        ({"allocations": [allocation(DesiredStatus="stop")]}, True),
        ({"allocations": [allocation(JobType="sysbatch")]}, True),
        ({"nodes": [node(Drain=True)]}, True),
        ({"deployments": [allocation(Status="running")]}, True),
    ],
)  # fmt: skip
def test_unfinished_evaluations_allocations_drains_and_deployments_count_as_busy(
    lists, is_busy
):
    assert look(**lists)[1] is is_busy


def test_the_end_state_is_read_only_after_a_pending_allocation_has_started(monkeypatch):
    lists = group() | {"allocations": [allocation("pending")]}
    monkeypatch.setattr("nodestate.testing.end_states.QUIET_S", 0)
    monkeypatch.setattr(
        "time.sleep", lambda _: lists.update(allocations=[allocation()])
    )

    assert reader(lists).at_rest()["job", "web"]["running allocations"] == 1

"""Tests `node drain`: its flags, its monitor and `-plan`."""

import pytest

from nodestate.cli.node.drains import DEADLINE_NS_DEFAULT, reason
from nodestate.cli.node.previews import NO_PREVIEW
from nodestate.planning.drain_progress import Waits
from nodestate.wire.nodes import GroupShown
from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node
from tests.scripted_work import drain_view, group_drain

DRAIN = f"/v1/node/{NODE_ID}/drain"
NODE = f"/v1/node/{NODE_ID}"
EXACT_Y = "For confirmation, an exact 'y' is required.\n"


@pytest.fixture
def served(scripted):
    scripted.add_nodes(node())
    scripted.on(DRAIN, Answer({"Index": 50, "NodeModifyIndex": 50, "EvalIDs": None}))
    return scripted


@pytest.mark.parametrize(
    ("words", "spec"),
    [
        ([], {"Deadline": 3_600_000_000_000, "IgnoreSystemJobs": False}),
        (["-deadline", "30m"], {"Deadline": 1_800 * 10**9, "IgnoreSystemJobs": False}),
        (["-force"], {"Deadline": -1_000_000_000, "IgnoreSystemJobs": False}),
        (["-no-deadline"], {"Deadline": 0, "IgnoreSystemJobs": False}),
        (
            ["--ignore-system=true", "--deadline=1s"],
            {"Deadline": 10**9, "IgnoreSystemJobs": True},
        ),
    ],
)
async def test_drain_flags_become_the_drain_spec(served, run, words, spec):
    ran = await run("node drain -enable -detach", *words, NODE_ID)

    assert ran.out == f'Node "{NODE_ID}" drain strategy set\n'
    assert (ran.code, ran.err) == (0, "")
    assert served.bodies(DRAIN) == [
        {"DrainSpec": spec, "MarkEligible": True, "Meta": {}}
    ]


@pytest.mark.parametrize(("words", "mark"), [([], True), (["-keep-ineligible"], False)])
async def test_a_drain_is_stopped(served, run, words, mark):
    ran = await run("node drain -disable", *words, NODE_ID)

    assert ran.out == f'Node "{NODE_ID}" drain strategy unset\n'
    assert served.bodies(DRAIN) == [
        {"DrainSpec": None, "MarkEligible": mark, "Meta": {}}
    ]


async def test_the_message_and_meta_flags_are_sent_as_drain_meta(served, run):
    words = ["-m", "new disks", "-meta", "ticket=7", "-meta=who"]
    await run("node drain -enable -detach", *words, NODE_ID)

    assert served.bodies(DRAIN)[0]["Meta"] == {
        "message": "new disks",
        "ticket": "7",
        "who": "",
    }


async def test_cancelling_a_drain_keeps_its_original_message(served, run):
    last = {"Status": "draining", "Meta": {"message": "new disks"}}
    served.on(NODE, Answer(node(LastDrain=last)))

    await run("node drain -disable -m", "never mind", NODE_ID)

    assert served.bodies(DRAIN)[0]["Meta"] == {
        "message": "new disks",
        "cancel_message": "never mind",
    }


async def test_drain_with_json_prints_the_servers_response(served, run):
    ran = await run("node drain -enable -json", NODE_ID)

    assert '\n    "NodeModifyIndex": 50,\n' in ran.out
    assert len(served.asked) == 4  # list, node, preview, drain


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("typed", "code", "text", "writes"),
    [
        ("y\n", 0, f'Node "{NODE_ID}" drain strategy set\n', 1),
        ("n\n", 1, "Canceling drain toggle\n", 0),
        ("No\n", 1, "Canceling drain toggle\n", 0),
        ("\n", 1, "Canceling drain toggle\n", 0),
        ("", 1, "\n", 0),
        ("yes\n", 1, EXACT_Y, 0),
        ("Yes\n", 1, EXACT_Y, 0),
        ("Y\n", 1, f"No confirmation detected. {EXACT_Y}", 0),
        ("what\n", 1, f"No confirmation detected. {EXACT_Y}", 0),
    ],
)
async def test_draining_by_prefix_asks_for_confirmation(
    served, run, typed, code, text, writes
):
    ran = await run("node drain -enable -detach f7476465", typed=typed)

    assert ran.out == (
        f'Are you sure you want to enable drain mode for node "{NODE_ID}" (web1)? [y/N] {text}'
    )
    assert (ran.code, len(served.bodies(DRAIN))) == (code, writes)


async def test_the_yes_flag_skips_the_confirmation(served, run):
    ran = await run("node drain -disable -yes f7476465")

    assert ran.out == f'Node "{NODE_ID}" drain strategy unset\n'


async def test_an_ambiguous_prefix_lists_the_matching_nodes_with_full_ids(served, run):
    served.add_nodes(node(), node(ID=OTHER_ID, CreateIndex=8))

    ran = await run("node drain -enable f7")

    assert ran.code == 1
    assert ran.err.startswith("Prefix matched multiple nodes\n\nID       ")
    assert NODE_ID in ran.err
    assert OTHER_ID in ran.err


# The monitor of a drain: what is said, and when it lets go.

ALLOCATIONS = f"/v1/node/{NODE_ID}/allocations"
AT = "2023-11-14T22:13:20Z"
STRATEGY = {
    "Deadline": DEADLINE_NS_DEFAULT,
    "IgnoreSystemJobs": False,
    "ForceDeadline": "2023-11-14T23:13:20.5Z",
    "StartedAt": "2023-11-14T22:13:20.5Z",
}
DRAINING = node(Drain=True, DrainStrategy=STRATEGY)


def allocation(**fields):
    return {
        "ID": "a1",
        "Job": {"Type": "service", "Version": 0},
        "DesiredStatus": "run",
        "ClientStatus": "running",
        "DesiredTransition": {"Migrate": None},
        **fields,
    }


async def test_a_drain_is_watched_to_its_end(served, run):
    served.on(
        NODE,
        Answer(node()),
        Answer(DRAINING, index=50),
        Answer({**DRAINING, "Status": "down"}, index=55),
        Answer(
            node(DrainStrategy={**STRATEGY, "ForceDeadline": "2023-11-15T00:00:00Z"}),
            index=56,
        ),
        Answer(node(), index=60),
    )

    ran = await run("node drain -enable", NODE_ID)

    assert ran.code == 0
    lines = ran.out.splitlines()
    assert lines[:2] == [
        f"{AT}: Ctrl-C to stop monitoring: will not cancel the node drain",
        f'{AT}: Node "{NODE_ID}" drain strategy set',
    ]
    assert sorted(lines[2:]) == [
        f'{AT}: All allocations on node "{NODE_ID}" have stopped',
        f"{AT}: Drain complete for node {NODE_ID}",
        f'{AT}: Node "{NODE_ID}" drain updated: '
        "drain with deadline at 2023-11-15 00:00:00 +0000 UTC",
    ]
    assert ran.err == f'{AT}: Node "{NODE_ID}" down\n'
    assert served.queries(NODE)[1:] == [
        {"index": index, "wait": "25000ms", "consistent": "true"}
        for index in ("50", "50", "55", "56")
    ]


async def test_the_drain_monitor_prints_each_step_of_an_allocations_migration(
    served, run
):
    migrating = {"DesiredTransition": {"Migrate": True}}
    served.on(
        ALLOCATIONS,
        Answer([allocation(), allocation(ID="b2", ClientStatus="pending")], index=3),
        Answer([allocation(**migrating)], index=4),
        Answer([allocation(**migrating, DesiredStatus="stop")], index=5),
        Answer(
            [allocation(**migrating, DesiredStatus="stop", ClientStatus="complete")],
            index=6,
        ),
    )

    ran = await run("node drain -enable", NODE_ID)

    assert [line.removeprefix(f"{AT}: ") for line in ran.out.splitlines()[3:]] == [
        'Alloc "a1" marked for migration',
        'Alloc "a1" draining',
        'Alloc "a1" status running -> complete',
        f'All allocations on node "{NODE_ID}" have stopped',
    ]
    assert served.queries(ALLOCATIONS) == [
        {"consistent": "true"},
        {"index": "3", "wait": "25000ms", "consistent": "true"},
        {"index": "4", "wait": "25000ms", "consistent": "true"},
        {"index": "5", "wait": "25000ms", "consistent": "true"},
    ]


@pytest.mark.parametrize(
    ("words", "asked"), [(["-ignore-system"], 1), ([], 2)], ids=["ignored", "awaited"]
)
async def test_system_allocations_are_awaited_unless_ignored(served, run, words, asked):
    served.on(
        ALLOCATIONS,
        Answer([allocation(Job={"Type": "system", "Version": 0})]),
        Answer([]),
    )

    assert (await run("node drain -enable", *words, NODE_ID)).code == 0
    assert len(served.queries(ALLOCATIONS)) == asked


async def test_an_error_ends_the_monitor(served, run):
    served.on(NODE, Answer(node()), Answer("node not found", 404))

    ran = await run("node drain -enable", NODE_ID)

    assert ran.code == 1
    assert ran.err == (
        f"{AT}: Error monitoring node: Unexpected response code: 404 (node not found)\n"
    )


async def test_drain_monitor_sends_only_reads(served, run):
    served.on(NODE, Answer(DRAINING, index=50), Answer(node(), index=51))

    ran = await run("node drain -monitor", NODE_ID)

    lines = ran.out.splitlines()
    assert lines[0] == (
        f'{AT}: Monitoring node "{NODE_ID}": Ctrl-C to detach monitoring'
    )
    assert f"{AT}: Drain complete for node {NODE_ID}" in lines
    assert {each.method for each in served.asked} == {"GET"}
    assert served.queries(NODE)[1] == {
        "index": "50",
        "wait": "25000ms",
        "consistent": "true",
    }


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["-enable", "-monitor"])
@pytest.mark.parametrize(("status", "code"), [("canceled", 1), ("complete", 0)])
async def test_only_a_cancelled_drain_fails_the_monitor(served, run, how, status, code):
    ended = node(LastDrain={"Status": status})
    served.on(NODE, Answer(DRAINING, index=50), Answer(ended, index=51))

    ran = await run("node drain", how, NODE_ID)

    assert ran.code == code
    assert ran.err == code * f'{AT}: The drain of node "{NODE_ID}" was cancelled\n'
    assert ("Drain complete" in ran.out) is not bool(code)


@pytest.mark.parametrize(
    ("last", "eligibility", "code"),
    [
        (None, "ineligible", 1),
        ({"Status": "canceled"}, "ineligible", 1),
        ({"Status": "complete"}, "eligible", 1),
        ({"Status": "complete"}, "ineligible", 0),
    ],
)
async def test_drain_monitor_without_a_drain_succeeds_only_on_a_drained_node(
    served, run, last, eligibility, code
):
    served.on(NODE, Answer(node(LastDrain=last, SchedulingEligibility=eligibility)))

    ran = await run("node drain -monitor", NODE_ID)

    assert (ran.code, "No drain strategy set" in ran.err) == (code, bool(code))


@pytest.mark.parametrize(
    ("job_type", "desired", "code", "reads"),
    [("service", "run", 1, 1), ("system", "run", 0, 2), ("system", "stop", 0, 3)],
)
async def test_drain_monitor_after_a_complete_drain_looks_at_the_work_that_is_left(
    served, run, job_type, desired, code, reads
):
    drained = node(LastDrain={"Status": "complete"}, SchedulingEligibility="ineligible")
    left = allocation(DesiredStatus=desired, Job={"Type": job_type, "Version": 0})
    served.on(NODE, Answer(drained))
    served.on(f"{NODE}/allocations", Answer([left]), Answer([left]), Answer([]))

    ran = await run("node drain -monitor", NODE_ID)

    assert (ran.code, len(served.queries(f"{NODE}/allocations"))) == (code, reads)


@pytest.mark.parametrize(("ignores_system", "reads"), [(True, 1), (False, 2)])
async def test_drain_monitor_awaits_system_jobs_only_if_the_drain_stops_them(
    served, run, ignores_system, reads
):
    draining = node(DrainStrategy={"IgnoreSystemJobs": ignores_system})
    drained = node(LastDrain={"Status": "complete"}, SchedulingEligibility="ineligible")
    left = allocation(DesiredStatus="run", Job={"Type": "system", "Version": 0})
    served.on(NODE, Answer(draining), Answer(drained, index=43))
    served.on(f"{NODE}/allocations", Answer([left]), Answer([], index=43))

    ran = await run("node drain -monitor", NODE_ID)

    assert (ran.code, len(served.queries(f"{NODE}/allocations"))) == (0, reads)


async def test_drain_monitor_does_not_believe_a_replica_that_lacks_the_drain(
    served, run
):
    served.on(
        NODE, Answer(node()), Answer(DRAINING, index=50), Answer(node(), index=60)
    )

    ran = await run("node drain -monitor", NODE_ID)

    assert (ran.code, ran.err, "Drain complete" in ran.out) == (0, "", True)
    assert {one.get("consistent") for one in served.queries(NODE)[1:]} == {"true"}


async def test_the_drain_monitor_prints_each_change_of_a_groups_wait_reason(
    served, run
):
    system = group_drain(JobID="logs", TaskGroup="log", JobType="system")
    last = {**system, "Waiting": ["a4"], "WaitsFor": "last"}
    first = group_drain(Moving=["a1"], Waiting=["a2", "a3"])
    second = group_drain(Moving=["a2"], Waiting=["a3"], WaitsFor="health")
    served.on(
        DRAIN,
        Answer({"Index": 50, "NodeModifyIndex": 50}),
        Answer(drain_view(first, last), index=50),
        Answer(drain_view(second, last), index=53),
        Answer(drain_view(group_drain(Next=["a3"], Waiting=["a9"]), last), index=54),
        Answer(drain_view({**system, "Moving": ["a4"]}), index=55),
        Answer(drain_view({**system, "Moving": ["a4"]}, Draining=False), index=56),
    )

    ran = await run("node drain -enable", NODE_ID)

    lines = [line.removeprefix(f"{AT}: ") for line in ran.out.splitlines()]
    assert [line for line in lines if line.startswith("In ")] == [
        'In job "web", group "cache": 2 wait for the others: at most 2 move at once '
        "(migrate.max_parallel)",
        'In job "logs", group "log": 1 waits for all other jobs: system jobs are '
        "stopped last",
        'In job "web", group "cache": 1 waits for the health of replacements: 3 of 4 '
        "have been judged",
        'In job "logs", group "log": 1 still moving',
    ]
    assert served.queries(DRAIN)[1:] == [
        {"index": index, "wait": "25000ms", "consistent": "true"}
        for index in ("49", "50", "53", "54", "55")
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "left", "has_stopped"),
    [
        ([], [], True),
        ([], [{"Waiting": [""]}], False),
        (["-ignore-system"], [{"Waiting": [""], "JobType": "system"}], True),
    ],
    ids=["done", "cancelled", "system"],
)
async def test_work_that_the_token_may_not_read_is_awaited_too(
    served, run, words, left, has_stopped
):
    hidden = group_drain(Namespace="", JobID="", TaskGroup="")
    served.on(
        DRAIN,
        Answer({"Index": 50}),
        Answer(drain_view(hidden | {"Moving": [""]}), index=50),
        Answer(drain_view(hidden | {"Moving": [""]}, Draining=False), index=51),
        Answer(drain_view(*(hidden | one for one in left), Draining=False), index=52),
    )

    ran = await run("node drain -enable", *words, NODE_ID)

    assert "In a job that this token may not read: 1 still moving" in ran.out
    assert ran.out.endswith("have stopped\n") == ("stopped" in ran.out) == has_stopped
    assert len(served.queries(DRAIN)) == 4


async def test_the_monitor_stops_polling_drain_progress_after_a_405(served, run):
    served.on(DRAIN, Answer({"Index": 50}), Answer("Invalid method", 405))

    assert (await run("node drain -enable", NODE_ID)).code == 0
    assert len(served.queries(DRAIN)) == 2


# `node drain -plan`: what is asked, and how the answer is shown.


@pytest.fixture
def planned(scripted):
    service = group_drain(Next=["a1"], Waiting=["a2", "a3"])
    batch = group_drain(
        Namespace="batch",
        JobID="etl",
        JobType="batch",
        Waiting=["a4"],
        WaitsFor="finish",
    )
    system = group_drain(
        JobID="logs", JobType="system", Waiting=["a5"], WaitsFor="last"
    )
    scripted.add_nodes(node())
    scripted.on(DRAIN, Answer(drain_view(service, batch, system, Draining=False)))
    return scripted


async def test_drain_plan_with_exit_code_fails_if_capacity_is_unknown(planned, run):
    assert (await run("node drain -plan -exit-code", NODE_ID)).code == 1


async def test_drain_plan_shows_each_groups_moves_and_writes_nothing(planned, run):
    ran = await run("node drain -plan", NODE_ID)

    assert (ran.code, ran.err) == (0, f"Warning: {NO_PREVIEW}\n")
    assert ran.out.splitlines() == [
        f'Drain of node "{NODE_ID}": deadline after 1h0m0s, at 2023-11-14T23:13:20Z',
        "",
        "Job ID     Task Group  Type     Moving  Moves Now  Waits  Waits For",
        "web        cache       service  0       1          2      "
        "the others: at most 2 move at once (migrate.max_parallel)",
        "etl@batch  cache       batch    0       0          1      "
        "the work's own end: batch jobs are let finish",
        "logs       cache       system   0       0          1      "
        "all other jobs: system jobs are stopped last",
        "",
        "4 allocations have to be gone before the drain is over.",
    ]
    assert {each.method for each in planned.asked} == {"GET"}


@pytest.mark.parametrize(
    ("words", "query", "text"),
    [
        (
            ["-enable"],
            {"deadline": "3600000000000ns", "ignore_system_jobs": "false"},
            "deadline after 1h0m0s, at 2023-11-14T23:13:20Z",
        ),
        (
            ["-no-deadline", "-ignore-system"],
            {"deadline": "0ns", "ignore_system_jobs": "true"},
            "no deadline; system jobs are left alone",
        ),
        (
            ["-force"],
            {
                "deadline": "-1000000000ns",
                "ignore_system_jobs": "false",
                "start_first": "false",
            },
            "everything is stopped at once",
        ),
    ],
)
async def test_drain_plan_previews_the_deadline_and_options_of_its_flags(
    planned, run, words, query, text
):
    ran = await run("node drain -plan", *words, NODE_ID)

    assert ran.out.startswith(f'Drain of node "{NODE_ID}": {text}\n')
    assert planned.queries(DRAIN) == [query | {"room": "true"}]


async def test_drain_plan_by_prefix_asks_for_no_confirmation(planned, run):
    ran = await run("node drain -plan f7476465")

    assert (ran.code, "Are you sure" in ran.out) == (0, False)


async def test_drain_plan_says_that_an_empty_node_would_drain_at_once(planned, run):
    planned.on(DRAIN, Answer(drain_view(Groups=None)))
    planned.on(f"/v1/node/{NODE_ID}", Answer(node(DrainStrategy={"Deadline": 1})))

    ran = await run("node drain -plan", NODE_ID)

    assert ran.out.splitlines()[1:] == [
        "The node drains already; this would take its place.",
        "Nothing on the node holds the drain up: it would be over at once.",
    ]


async def test_drain_plan_with_json_prints_the_servers_response(planned, run):
    ran = await run("node drain -plan -json", NODE_ID)

    assert ran.out.startswith("{\n    ")
    assert '"MaxParallel": 2' in ran.out


@pytest.mark.parametrize(("count", "verb"), [(1, "moves"), (2, "move"), (0, "move")])
def test_the_max_parallel_reason_uses_singular_or_plural_correctly(count, verb):
    group = GroupShown(waits_for="max_parallel", max_parallel=count)

    assert f"at most {count} {verb} at once" in reason(group)


@pytest.mark.parametrize("waits", [each for each in Waits if each])
def test_every_wait_reason_of_a_drain_has_a_description(waits):
    words = reason(GroupShown(waits_for=waits))

    assert " " in words

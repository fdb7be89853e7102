"""Tests `job restart`: in place against scripted agents, and by replacement
against a real leader.
"""

import asyncio
import re

import pytest

from nodestate.cli.terminal import Console
from nodestate.model.allocation import TIMED_OUT
from nodestate.model.text import format_rfc3339
from tests.cli.conftest import StoppedClock, run_command
from tests.cli.pipes import Grep
from tests.fsm.acls import uuid
from tests.scripted_server import Answer
from tests.scripted_work import allocation, job, job_stub
from tests.server.api.leading import running_site, service

SECOND = 10**9
NODE_NS = 1_000_000_000 * SECOND + SECOND // 2
"""The nodes' clock when the command begins: years behind the command's, and between seconds."""
UPDATE = {"MinHealthyTime": 3 * SECOND, "HealthyDeadline": 30 * SECOND}
CONTACT = {"Index": 1, "KnownLeader": True, "LastContact": 0}
CHECKED = [{"Name": "web", "Provider": "nomad", "Checks": [{"Type": "tcp"}]}]
NO_PATH = Answer("No path to node", 404)
"""What servers say until an agent whose server has died is connected to another."""


def task(state="running", started_s=-100, **fields):
    started = format_rfc3339(NODE_NS + round(started_s * SECOND))
    return {"State": state, "StartedAt": started, **fields}


def check(status, at_s, **fields):
    at = (NODE_NS + round(at_s * SECOND)) // SECOND
    return {
        "Check": "alive",
        "Status": status,
        "Timestamp": at,
        "Output": "no",
        **fields,
    }


def recovers(since_s, at_s):
    """Nothing is reported for a second; the task runs after two, and passes after five."""
    if since_s < 1:
        return {}
    if since_s < 2:
        return {"tasks": {"app": task("pending")}, "ClientStatus": "pending"}
    fresh = {"check": check("success", at_s + since_s)} if since_s >= 5 else {}
    return {"tasks": {"app": task(started_s=at_s + 2)}, **fresh}


def hangs(since_s, at_s):
    fresh = {"check": check("failure", at_s + since_s)} if since_s >= 9 else {}
    return {**recovers(min(since_s, 4), at_s), **fresh}


def crashes(since_s, at_s):
    if since_s < 3:
        return recovers(since_s, at_s)
    events = [{"Type": "Terminated", "ExitCode": 7}]
    dead = task("dead", at_s + 2, Failed=True, Events=events)
    return {"tasks": {"app": dead}, "ClientStatus": "failed"}


class Agents(StoppedClock):
    """The command's clock; whenever the command sleeps, the script's answers move on.

    A fate says what differs in an allocation, some seconds after its restart.
    """

    def __init__(self, scripted, run):
        self.scripted, self._run = scripted, run
        self.now_s, self.count = 0.0, 3
        self.group = {"Name": "cache", "Update": UPDATE, "Services": CHECKED}
        self.group["Tasks"] = [{"Name": "app"}]
        self.job, self.job_answer, self.deployment = {}, None, None
        self.fates, self.untouched = {}, lambda _number: {}
        self.restarted_s, self.older = {}, []

    async def restart(self, flags="", **options):
        self._answer()
        ran = await self._run(f"job restart {flags} web", clock=self, **options)
        self._answer()
        return ran

    def monotonic_s(self):
        return self.now_s

    async def sleep(self, seconds):
        assert self.now_s < 1000, "the command waits for ever"
        self._answer()
        self.now_s += seconds
        self._answer()

    def bodies(self, number):
        return self.scripted.bodies(f"/v1/client/allocation/{uuid(number)}/restart")

    def _answer(self):
        on, listed = self.scripted.on, []
        for number in range(self.count):
            id_, changed = uuid(number), self.untouched(number)
            if self.bodies(number):
                at_s = self.restarted_s.setdefault(number, self.now_s)
                changed = self.fates.get(number, recovers)(self.now_s - at_s, at_s)
            shown = {
                "ID": id_,
                "Name": f"web.cache[{number}]",
                "ClientStatus": "running",
            }
            shown["TaskStates"] = changed.pop("tasks", {"app": task()})
            result = changed.pop("check", check("success", -1))
            is_answer = isinstance(result, Answer)
            agent = f"/v1/client/allocation/{id_}"
            on(f"{agent}/checks", result if is_answer else Answer({"c": result}))
            on(f"{agent}/restart", changed.pop("answer", Answer()))
            listed.append(allocation(**shown | changed))
            on(f"/v1/allocation/{id_}", Answer(listed[-1]))
        described = job(Version=3, TaskGroups=[self.group], **self.job)
        on("/v1/jobs", Answer([job_stub()]))
        on("/v1/job/web", self.job_answer or Answer(described))
        versions = [described, *self.older]
        on("/v1/job/web/versions", Answer({"Versions": versions, **CONTACT}))
        failed = sum(one["ClientStatus"] == "failed" for one in listed)
        summary = {"JobID": "web", "Summary": {"cache": {"Failed": failed}}}
        on("/v1/job/web/summary", Answer(summary))
        on("/v1/job/web/deployment", Answer(self.deployment))
        on("/v1/job/web/allocations", Answer(listed[::-1]))


@pytest.fixture
def agents(scripted, run):
    return Agents(scripted, run)


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(Console, "is_interactive", True)


async def test_each_restart_batch_waits_for_a_fresh_check_and_min_healthy_time(agents):
    ran = await agents.restart()

    assert agents.restarted_s == {0: 0, 1: 8, 2: 16}
    assert (ran.code, ran.err, agents.now_s) == (0, "", 24)
    assert ran.out.endswith("successfully: 3 of 3 allocations restarted and healthy\n")
    assert re.findall('"00000000" (.*)', ran.out) == [
        "(web.cache[0]) restarts app",
        'waits for task "app" to start again',
        'waits for check "alive" to run',
        "waits for 3s without a fault",
        "is healthy",
    ]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "times"),
    [
        ("-batch-size 2", [0, 0, 8]),
        ("-batch-size 34%", [0, 0, 8]),
        ("-batch-size 1%", [0, 8, 16]),
        ("-batch-size 9", [0, 0, 0]),
        ("-batch-wait 1m", [0, 68, 136]),
        ("-batch-wait ask -yes", [0, 8, 16]),
    ],
)
async def test_restarts_follow_batch_size_and_batch_wait(agents, flags, times):
    ran = await agents.restart(flags)

    assert (ran.code, [*agents.restarted_s.values()]) == (0, times)
    assert agents.now_s == times[-1] + 8


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "-yes", "-on-error ask", "-on-error fail"])
async def test_a_check_that_fails_after_the_restart_stops_job_restart(agents, flags):
    agents.fates[1] = hangs

    ran = await agents.restart(flags, typed="y\n")

    assert (ran.code, [*agents.restarted_s], agents.now_s) == (1, [0, 1], 38)
    assert "success" not in ran.out
    assert ran.err.splitlines() == [
        'Allocation "00000001" is not healthy after 30s: it waits for check "alive" to pass: "no"',
        "Job restart failed: 1 of 3 allocations restarted and healthy, 1 not healthy, 1 left alone",
    ]  # fmt: skip


@pytest.mark.slow
async def test_a_sleep_of_the_machine_does_not_run_out_the_healthy_deadline(agents):
    agents.group["Update"] = UPDATE | {"HealthyDeadline": 60 * SECOND}
    agents.monotonic_s = lambda: agents.now_s + (8 * 3600 if agents.now_s > 2 else 0)

    assert (await agents.restart()).code == 0


@pytest.mark.slow
async def test_a_check_result_from_the_second_of_the_task_start_does_not_count(agents):
    def fate(since_s, at_s):
        return {**recovers(since_s, at_s), "check": check("success", at_s + 1.9)}

    agents.fates[0] = fate

    assert 'waits for check "alive" to run' in (await agents.restart()).err


@pytest.mark.slow
async def test_a_failed_allocation_ends_the_restart_at_once_with_its_cause(agents):
    agents.fates[2] = crashes

    ran = await agents.restart()

    assert (ran.code, agents.now_s) == (1, 19)
    assert re.match('Allocation "00000002" is failed: .*exited with code 7', ran.err)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["check", "crash", "silence", "no path"])
async def test_a_failed_check_crash_or_silent_agent_resets_min_healthy_time(
    agents, fault
):
    def fate(since_s, at_s):
        now = recovers(since_s, at_s)
        if fault == "crash" and since_s >= 7.5:
            now["tasks"] = {"app": task(started_s=at_s + 7.1)}
        elif since_s == 7:
            now["check"] = {
                "check": check("failure", at_s + 7),
                "silence": Answer("gone", 503),
                "no path": NO_PATH,
            }.get(fault, now["check"])
        return now

    agents.fates[0] = fate

    assert ((await agents.restart()).code, agents.restarted_s[1]) == (0, 10.5)


@pytest.mark.slow
async def test_an_allocation_that_turns_unhealthy_while_its_batch_waits_fails_the_restart(
    agents,
):
    agents.fates[0] = lambda since_s, at_s: (hangs if since_s > 10 else recovers)(
        since_s, at_s
    )
    agents.fates[1] = lambda since_s, at_s: recovers(since_s - 10, at_s + 10)

    ran = await agents.restart("-batch-size 2")

    assert (ran.code, [*agents.restarted_s]) == (1, [0, 1])
    assert ran.err.startswith('Allocation "00000000" is not healthy')


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("after_s", "count"), [(10, 2), (20, 3)])
async def test_an_allocation_that_fails_after_its_batch_ends_the_restart(
    agents, after_s, count
):
    agents.fates[0] = lambda since_s, at_s: (
        crashes if since_s > after_s else recovers
    )(since_s, at_s)

    ran = await agents.restart()

    assert (ran.code, len(agents.restarted_s)) == (1, count)
    assert f"{count - 1} of 3 allocations" in ran.err


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sidecar", "status", "awaited"),
    [
        (task(started_s=50), "running", 'check "alive" to run'),
        (task("dead", 1), "running", 'task "proxy" to run'),
        (task(started_s=1), "unknown", "its node"),
    ],
)
async def test_a_restart_also_waits_for_sidecars_and_a_connected_node(
    agents, sidecar, status, awaited
):
    agents.count = 1
    lifecycle = {"Hook": "poststart", "Sidecar": True}
    agents.group["Tasks"].append({"Name": "proxy", "Lifecycle": lifecycle})
    agents.fates[0] = lambda since_s, _: {
        "tasks": {"app": task(started_s=1), "proxy": sidecar},
        "check": check("success", since_s),
        "ClientStatus": status,
    }

    assert f"after 30s: it waits for {awaited}" in (await agents.restart()).err


@pytest.mark.slow
async def test_an_allocation_of_a_version_without_the_task_is_passed_over(agents):
    group = {**agents.group, "Tasks": [{"Name": "earlier"}]}
    agents.older = [job(Version=2, TaskGroups=[group])]
    agents.untouched = lambda number: {"JobVersion": 2} if number == 1 else {}

    ran = await agents.restart("-task app")

    assert (ran.code, [*agents.restarted_s]) == (0, [0, 2])


@pytest.mark.sweep
@pytest.mark.parametrize("case", ["readiness", "task_states", "none", "consul"])
async def test_a_restart_waits_only_for_checks_that_count_towards_health(agents, case):
    result = check("failure", 0, Mode="readiness" if case == "readiness" else "")
    result = Answer({}) if case == "consul" else result
    agents.count, agents.fates[0] = 1, lambda *at: {**recovers(*at), "check": result}
    agents.group |= {
        "readiness": {},
        "task_states": {"Update": {**UPDATE, "HealthCheck": "task_states"}},
        "none": {"Services": None},
        "consul": {"Services": [{**CHECKED[0], "Provider": "consul"}]},
    }[case]

    ran = await agents.restart()

    assert (ran.code, agents.now_s, "Consul" in ran.err) == (0, 5, case == "consul")


@pytest.mark.slow
async def test_a_consul_check_that_the_agent_runs_is_waited_for(agents):
    agents.fates[0] = lambda *at: {**recovers(*at), "check": check("failure", 0)}
    agents.group |= {"Services": [{**CHECKED[0], "Provider": "consul"}]}

    assert "waits for check" in (await agents.restart()).err


@pytest.mark.slow
async def test_an_agent_without_results_is_not_taken_for_healthy(agents):
    agents.fates[0] = lambda *at: {**recovers(*at), "check": Answer({})}

    assert "waits for its checks to begin" in (await agents.restart()).err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "body", "code"),
    [
        ("", ["", False], 0),
        ("-task app", ["app", False], 0),
        ("-all-tasks", ["", True], 1),  # the prestart task has not run again
    ],
)
async def test_only_the_tasks_that_were_restarted_must_start_again(
    agents, flags, body, code
):
    agents.group["Tasks"] += [
        {"Name": hook, "Lifecycle": {"Hook": hook}} for hook in ("prestart", "poststop")
    ]
    others = {"prestart": task("dead"), "poststop": {"State": "pending"}}

    def fate(*at):
        now = recovers(*at)
        return {**now, "tasks": {"app": task(), **others, **now.get("tasks", {})}}

    agents.count, agents.fates[0] = 1, fate
    agents.untouched = lambda _: fate(0, 0)

    ran = await agents.restart(flags)

    assert (ran.code, [[*one.values()] for one in agents.bodies(0)]) == (code, [body])


@pytest.mark.parametrize(("kind", "code"), [("batch", 0), ("service", 1)])
async def test_completing_after_a_restart_is_a_success_only_for_a_batch_job(
    agents, kind, code
):
    ended = {"ClientStatus": "complete", "tasks": {"app": task("dead", 1)}}
    agents.count, agents.job["Type"] = 1, kind
    agents.fates[0] = lambda *_: dict(ended)

    assert (await agents.restart()).code == code


async def test_batch_work_that_times_out_after_its_restart_is_no_success(agents):
    ended = {"ClientStatus": "complete", "ClientDescription": TIMED_OUT}
    agents.count, agents.job["Type"] = 1, "batch"
    agents.fates[0] = lambda *_: ended | {"tasks": {"app": task("dead", 1)}}

    ran = await agents.restart()

    assert (ran.code, TIMED_OUT in ran.err) == (1, True)


@pytest.mark.slow
async def test_an_allocation_that_is_already_down_stops_the_restart_before_any_other(
    agents,
):
    down = {"ClientStatus": "pending", "tasks": {"app": task("pending")}}
    agents.untouched = lambda number: dict(down) if number == 2 else {}

    ran = await agents.restart()

    assert (ran.code, agents.restarted_s) == (1, {})


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("change", "code", "said"),
    [
        ({"DesiredStatus": "stop"}, 0, "healthy, 1 ended before their turn"),
        ({"ClientStatus": "lost"}, 1, '"00000001" is lost'),
        ({"answer": Answer("Permission denied", 403)}, 1, "healthy, 1 refused, 1 left alone"),
        (
            {"answer": Answer("timed out", 504, headers={"X-Nodestate-Outcome": "unknown"})},
            3,
            "may have been restarted",
        ),
    ],
)  # fmt: skip
async def test_a_stopped_allocation_is_skipped_and_a_lost_or_refused_one_fails_the_restart(
    agents, change, code, said
):
    agents.untouched = lambda number: (
        dict(change) if number == 1 and agents.now_s else {}
    )

    ran = await agents.restart()

    assert (ran.code, said in ran.out + ran.err) == (code, True), ran
    assert (2 in agents.restarted_s) == (code == 0)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("outage_s", "code"), [(20, 0), (40, 1)])
async def test_a_restart_outlasts_an_election_but_not_for_ever(agents, outage_s, code):
    def leaderless(_number):
        is_away = 8 <= agents.now_s < 8 + outage_s
        agents.job_answer = Answer("No cluster leader", 503) if is_away else None
        return {}

    agents.untouched = leaderless

    ran = await agents.restart()

    assert (ran.code, "2 left alone" in ran.err) == (code, bool(code))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("answer", "code", "count"),
    [
        (NO_PATH, 0, 2),
        (Answer("No cluster leader", 503), 0, 2),
        (Answer("too many requests", 429), 0, 2),
        (Answer("the driver has failed", 500), 1, 1),
        (Answer("", 503, headers={"X-Nodestate-Outcome": "unknown"}), 3, 1),
    ],
)
async def test_a_restart_is_sent_again_only_if_it_reached_no_agent(
    agents, answer, code, count
):
    agents.count = 1
    agents.untouched = lambda _: {"answer": answer}

    ran = await agents.restart()

    assert (ran.code, len(agents.bodies(0))) == (code, count)


async def test_a_stop_with_an_unknown_outcome_is_not_sent_again(agents, scripted):
    path = f"/v1/allocation/{uuid(0)}/stop"
    scripted.on(path, Answer("", 504, headers={"X-Nodestate-Outcome": "unknown"}))

    ran = await agents.restart("-reschedule")

    assert (ran.code, len(scripted.bodies(path))) == (3, 1)


@pytest.mark.slow
async def test_health_is_never_judged_by_a_server_that_lags(agents, scripted):
    await agents.restart()

    queries = scripted.queries(f"/v1/allocation/{uuid(0)}")
    assert {one.get("consistent") for one in queries} == {"true"}


@pytest.mark.slow
async def test_each_named_task_is_restarted(agents):
    agents.group["Tasks"].append({"Name": "proxy"})

    await agents.restart("-task app -task proxy")

    assert [one["TaskName"] for one in agents.bodies(0)] == ["app", "proxy"]


@pytest.mark.slow
async def test_a_pending_batch_task_is_awaited_and_not_counted_as_finished(agents):
    agents.count, agents.job["Type"] = 1, "batch"
    agents.fates[0] = lambda *_: {"tasks": {"app": task("pending", 1)}}

    assert 'waits for task "app" to run' in (await agents.restart()).err


async def test_reschedule_is_refused_for_a_sysbatch_job(agents):
    agents.job["Type"] = "sysbatch"

    ran = await agents.restart("-reschedule")

    assert (ran.code, "sysbatch" in ran.err) == (1, True)
    assert {one.method for one in agents.scripted.asked} == {"GET"}


@pytest.mark.slow
@pytest.mark.parametrize("said", ["Deployment", "The job was stopped"])
async def test_no_batch_begins_once_a_colleague_changes_the_job(agents, said):
    def fate(*at):
        if said == "Deployment":
            agents.deployment = {"ID": uuid(9), "Status": "running"}
        else:
            agents.job["Stop"] = True
        return recovers(*at)

    agents.fates[0] = fate

    ran = await agents.restart()

    assert (ran.code, [*agents.restarted_s]) == (1, [0])
    assert re.fullmatch(f"{said}.*: 1 of 3 .*, 2 left alone\n", ran.err)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("flags", "typed", "count"),
    [("", "y\n", 3), ("", "\n", 1), ("-yes", "y\n", 1), ("-on-error fail", "y\n", 1)],
)
async def test_continuing_after_a_failure_needs_a_typed_yes_and_still_exits_with_1(
    agents, flags, typed, count
):
    agents.fates[0] = crashes

    ran = await agents.restart(flags, typed=typed)

    assert (ran.code, len(agents.restarted_s)) == (1, count)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("typed", "times"),
    [("\ny\n", [0, 8, 16]), ("y\nn\n", [0, 8]), ("2s\n", [0, 10, 20]), ("", [0])],
)
async def test_the_user_can_be_asked_between_batches(agents, typed, times):
    ran = await agents.restart("-batch-wait ask", typed=typed)

    assert [*agents.restarted_s.values()] == times
    ending = (0, True) if len(times) == 3 else (1, False)
    assert (ran.code, "successfully" in ran.out) == ending


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("-batch-size 0", "Invalid -batch-size"),
        ("-batch-size 1%%", "Invalid -batch-size"),
        ("-batch-wait 5", "Invalid -batch-wait"),
        ("-batch-wait -1s", "Invalid -batch-wait"),
        ("-batch-wait ask", "needs a terminal"),
        ("-task app -all-tasks", "-all-tasks option cannot"),
        ("-task app -reschedule", "-reschedule option cannot"),
        ("-group cache -group cash", 'No group "cash" to restart: choose from cache'),
        ("-task ap", 'No task "ap" to restart: choose from app'),
    ],
)
async def test_invalid_flags_restart_no_allocation(agents, flags, said):
    ran = await agents.restart(flags)

    assert (ran.code, said in ran.err, agents.restarted_s) == (1, True, {})


# -reschedule


class Rounds(StoppedClock):
    """The command's clock: while the command sleeps, the site plays a round."""

    def __init__(self, site):
        self.site, self.loop, self.now_s = site, asyncio.get_running_loop(), 0.0

    def monotonic_s(self):
        return self.now_s

    async def sleep(self, _seconds):
        self.now_s += 10
        playing = asyncio.run_coroutine_threadsafe(self.site.round(), self.loop)
        await asyncio.wrap_future(playing)


async def replace_all(site, flags=""):
    """Return the run, and the groups of the allocations that it has left alone."""
    before = [*site.api.replica.state().allocations]
    ran = await asyncio.to_thread(
        run_command,
        f"job restart -reschedule {flags} web".split(),
        environment={"NODESTATE_ADDR": site.url},
        clock=Rounds(site),
    )
    after = site.api.replica.state().allocations
    return ran, [after[id_].task_group for id_ in before if not after[id_].is_terminal]


@pytest.fixture
async def site():
    async with running_site() as running:
        news_of = running._news_of

        def with_tasks(one):
            news = news_of(one)
            is_up = news and news["ClientStatus"] == "running"
            return {**news, "TaskStates": {"app": task()}} if is_up else news

        running._news_of = with_tasks
        yield running


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "system", "batch"])
async def test_reschedule_replaces_the_allocations_of_the_named_group(site, kind):
    (group,) = service(count=1 if kind == "system" else 2)["TaskGroups"]
    if kind != "service":
        del group["Update"]
    described = {
        "ID": "web",
        "Type": kind,
        "TaskGroups": [group, group | {"Name": "b"}],
    }
    await site.api.put("/v1/jobs", {"Job": described})
    await site.round()
    await site.come_to_rest()

    ran, left = await replace_all(site, "-group grp")

    assert (ran.code, left) == (0, ["b"] * group["Count"]), ran
    assert ran.out.count("is replaced by") == group["Count"]


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["", "-no-shutdown-delay"])
async def test_reschedule_can_skip_the_shutdown_delay(site, flag):
    await site.deploy(service(count=1))
    (id_,) = site.api.replica.state().allocations

    await replace_all(site, flag)

    stopped = site.api.replica.state().allocations[id_]
    assert bool(stopped.desired_transition.no_shutdown_delay) == bool(flag)


async def test_reschedule_warns_once_of_a_version_that_has_failed(site):
    await site.deploy(service())
    await site.api.put(f"/v1/deployment/fail/{await site.begin(service('2'))}", {})
    await site.come_to_rest()

    ran, _ = await replace_all(site)

    assert ran.err.count("The deployment of version 1 has failed.") == 1


async def test_reschedule_does_not_warn_of_a_version_that_was_deployed(site):
    await site.deploy(service())

    ran, _ = await replace_all(site)

    assert (ran.code, ran.err) == (0, "")


async def test_reschedule_stops_at_a_replacement_without_room(site):
    await site.deploy(service(HealthyDeadline=20 * SECOND))
    (node,) = site.api.replica.state().nodes.values()
    await site.api.put(f"/v1/node/{node.id}/eligibility", {"Eligibility": "ineligible"})

    ran, left = await replace_all(site)

    assert (ran.code, len(left)) == (1, 2)
    assert "waits for room for a replacement (No nodes were eligible" in ran.err


async def test_a_stopped_job_is_not_said_to_be_restarted(site):
    await site.deploy(service())
    await site.api.ask("DELETE", "/v1/job/web")
    await site.round()

    ran, _ = await replace_all(site)

    assert (ran.code, ran.err) == (1, "No allocations to restart\n")
    assert "job start 'web'" in ran.hint


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("copy_id", "restarted"), [(uuid(1), {1, 2}), ("", {0, 1, 2})])
async def test_an_allocation_with_a_start_first_replacement_is_not_restarted(
    agents, copy_id, restarted
):
    outgoing = {"DesiredTransition": {"StartFirst": True}, "NextAllocation": copy_id}
    agents.untouched = lambda number: {} if number else dict(outgoing)

    assert (await agents.restart()).code == 0
    assert agents.restarted_s.keys() == restarted


@pytest.mark.slow
@pytest.mark.parametrize("pause", ["0s", "1h"])
async def test_a_closed_pipe_finishes_the_current_batch_and_starts_no_more(
    agents, pause
):
    flags = f"-batch-size 2 -batch-wait {pause}"

    ran = await agents.restart(flags, out=Grep(1, "restarts"))

    assert (ran.code, [*agents.restarted_s], agents.now_s) == (1, [0, 1], 8)
    assert "The output was closed: 2 of 3 allocations restarted" in ran.err
    assert ran.hint.endswith("'nodestate alloc restart' for each of 00000002")


async def test_a_pipe_that_closes_before_the_first_restart_changes_nothing(agents):
    with pytest.raises(BrokenPipeError):
        await agents.restart("-batch-size 3", out=Grep(1))

    assert not any(map(agents.bodies, range(3)))

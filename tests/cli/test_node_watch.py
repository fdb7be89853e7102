"""Tests `node watch`. `test_probe.py` tests it under faults, together with `node probe`."""

import asyncio
import json
import random
import re
import time
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nodestate.cli.inventory import alerts
from nodestate.cli.inventory.circumstances import Circumstances, circumstances_of
from nodestate.cli.inventory.notices import Notice, changes_between
from nodestate.cli.session import CommandError
from nodestate.cli.terminal import point_in_time
from nodestate.client import Query
from nodestate.errors import ResponseError
from nodestate.model.command import DeleteTokens
from nodestate.model.node import Hold, LastDrain, Node, NodeEvent
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.testing import simulated_cluster
from nodestate.wire.nodes import DrainSpec
from tests.build import external_body
from tests.cli.conftest import run_command
from tests.cli.lasting import RESTFUL, lasting, session_of, start, stop, timeless
from tests.server.api.aclworld import bootstrapped
from tests.server.api.conftest import running_api
from tests.waiting import soon

DOWN = "is down since T (reported down)"
OPEN = "SchedulingEligibility==eligible"


@pytest.fixture
def program(monkeypatch):
    """Stand in for the user's command: it takes `seconds`, and exits with `codes` in turn.

    After those, it fails for an input that it `refuses`. `taken` has the lines that it took.
    """
    known = SimpleNamespace(inputs=[], taken=[], codes=[], seconds=0, is_running=False)
    known.refuses = lambda _: False

    class Process:
        async def communicate(self, content):
            lines = content.decode().splitlines()
            known.inputs.append(timeless(line[21:] for line in lines))
            await asyncio.sleep(known.seconds)
            self.returncode = (
                known.codes.pop(0) if known.codes else known.refuses(content)
            )
            if not self.returncode:
                known.taken += lines

    @asynccontextmanager
    async def running(*_, **__):
        assert not known.is_running
        known.is_running = True
        try:
            yield Process()
        finally:
            known.is_running = False

    monkeypatch.setattr(alerts, "running", running)
    return known


def test_node_watch_prints_a_line_for_each_relevant_change_of_a_matching_node():
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        nodes = cluster.client.nodes
        cluster.add_node(External=True, Name="a", Status="down")
        cluster.add_node(External=True, Name="b")
        cluster.add_node(External=True, Name="other", Status="down", NodeClass="lab")
        with lasting(cluster, "node watch -filter", 'NodeClass != "lab"') as (out, err):
            for change in (
                lambda: None,
                lambda: cluster.add_node(Name="c"),
                lambda: nodes.hold("b", "ada", reason="new\n~! disks"),
                lambda: nodes.heartbeat_external(ready=["other"], down=["b"]),
                lambda: cluster.add_node(External=True, Name="a", NodeClass="lab"),
                lambda: nodes.purge("c"),
            ):
                change()
                time.sleep(0.5)

    assert err.take() == []
    assert timeless(out.take()) == [
        f'"a" {DOWN}',
        '"c" has joined and is ready',
        '"b" is ineligible; held by ada (new ~! disks)',
        f'"b" is down; held by ada (new ~! disks); it {DOWN}',
        '"c" was purged',
    ]


def test_the_start_and_end_of_a_drain_are_reported_as_changes():
    draining = Node(drain=True, scheduling_eligibility="ineligible")

    assert changes_between(Node(), draining) == ["ineligible", "draining"]
    assert changes_between(draining, Node()) == ["eligible", "drain ended"]


@pytest.mark.slow
def test_alerts_are_batched_and_merged_until_the_alert_command_succeeds(program):
    program.codes = [1]
    program.seconds = 2
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        report = cluster.client.nodes.heartbeat_external
        for name in "ab":
            cluster.add_node(External=True, Name=name)
        with lasting(cluster, "node watch -filter Status==down -- true") as (out, err):
            for name in "ab":
                time.sleep(1)
                report(down=[name])
            time.sleep(5)
            assert program.is_running
            report(ready=["a"])
            time.sleep(25)

    assert program.inputs == [
        [f'"a" {DOWN}', f'"b" {DOWN}'],
        ['"a" is ready; before that, since T: down; it is ready after D'],
        [f'"b" {DOWN}'],
    ]
    assert program.taken[0].endswith(
        f"{out.getvalue()[:20]}: down; it is ready after 6s"
    )
    assert err.take() == ["Warning: the command exited with 1, and will be tried again"]


@pytest.mark.slow
def test_a_full_disk_under_the_output_holds_up_no_alert(program):
    program.codes = [1]
    with (
        simulated_cluster(1, settings=RESTFUL) as cluster,
        lasting(cluster, "node watch -- true") as (out, err),
    ):
        time.sleep(1)
        out.is_full = err.is_full = True
        cluster.add_node(External=True, Name="a")
        time.sleep(20)

    assert program.inputs == [['"a" has joined and is ready']] * 2


@pytest.mark.slow
@pytest.mark.parametrize("gather_s", [0.01, 600])
async def test_a_revoked_token_sends_one_alert_and_none_after_a_restart(
    program, monkeypatch, gather_s
):
    monkeypatch.setattr(alerts, "GATHER_S", gather_s)
    program.seconds = 600
    async with running_api(acl_enabled=True) as api:
        world = await bootstrapped(api)
        await world.put("/v1/nodes", {"Node": external_body("a", Status="down")})
        await world.policy("watch", 'node { policy = "read" }')
        token = await world.token("watch")
        words = (
            f"127.0.0.1:{api.port}",
            f"node watch -token {token['SecretID']} -- true",
        )
        task, out, _ = start(*words)
        await soon(lambda: program.inputs if gather_s < 1 else out.getvalue())
        program.seconds, program.inputs = 0, []

        api.replica.apply(DeleteTokens(at_ns=1, accessor_ids=(token["AccessorID"],)))
        await api.clock.step(2)
        for ending in (task, start(*words)[0]):
            with pytest.raises(CommandError, match="403"):
                await ending

    (first,), (waiting,) = program.inputs
    assert out.take()[-1] == first
    assert (first[:19], waiting) == ("The watch has ended", f'"a" {DOWN}')


@pytest.mark.slow
def test_a_minute_without_a_server_sends_one_alert_even_at_startup(program):
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        cluster.kill_leader()
        with lasting(cluster, "node watch -- true") as (out, err):
            time.sleep(70)
            cluster.start()
            time.sleep(10)
            *warnings, over = err.take()
            assert {one[:22] for one in warnings} == {"Warning: cannot follow"}
            assert all(" (at 20" in one for one in warnings)
            assert over == "The watch follows the nodes again"
            with cluster.pause():
                time.sleep(55)
                assert len(program.inputs) == 2
                time.sleep(30)

            assert program.inputs == [[line] for line in out.take()[:3]]
    assert [line[:11] for (line,) in program.inputs] == [
        "No server h",
        "The servers",
        "No server h",
    ]


@pytest.mark.slow
async def test_a_hanging_alert_command_is_killed_and_rerun_with_the_same_input(
    api, tmp_path, monkeypatch
):
    monkeypatch.setattr(alerts, "GATHER_S", 0.01)
    monkeypatch.chdir(tmp_path)
    await api.register(Name="$(touch x)\n{}", Status="down")
    script = 'mkdir tried 2>/dev/null && exec sleep 600; cat >new; echo "$0 $#" >>new; mv new got'
    line = "node watch -json -command-timeout 1s -- sh -c"

    task, out, err = start(f"127.0.0.1:{api.port}", line, script, "{}")
    await soon((tmp_path / "got").exists)
    await stop(task)

    assert (tmp_path / "got").read_text() == f"{out.getvalue()}{{}} 0\n"
    told = json.loads(out.getvalue())
    assert (told["Name"], told["Changes"]) == ("$(touch x)\n{}", ["down"])
    assert "took longer than 1s" in err.getvalue()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("-- /no/mail", "is not found"),
        ("-filter Nmae==a", "Nmae"),
        ("-filter rack=r2", 'Meta.rack == "r2"'),
        ("mail", "behind --"),
    ],
)
def test_an_invalid_filter_or_alert_command_is_refused_at_startup(words, why):
    ran = run_command(["node", "watch", *words.split()])

    assert (ran.code, why in ran.err + ran.hint) == (1, True)


def test_flags_of_the_alert_command_get_a_hint_to_use_a_double_dash():
    assert "behind --" in run_command(["node", "watch", "mail", "-s", "x"]).err


@pytest.fixture
def cluster():
    with simulated_cluster(1, settings=RESTFUL) as running:
        yield running


def told(out):
    time.sleep(0.1)
    return timeless(out.take())


@pytest.mark.slow
def test_a_node_entering_the_filter_is_reported_only_if_its_status_is_new(cluster):
    nodes = cluster.client.nodes
    cluster.add_node(External=True, Name="a")
    with lasting(cluster, "node watch -filter", f"{OPEN} and NodeClass!=lab") as (
        out,
        _,
    ):
        assert told(out) == []
        nodes.set_eligibility("a", "ineligible", reason="disks")
        assert told(out) == ['"a" is ineligible; closed (disks)']
        nodes.heartbeat_external(down=["a"])
        assert told(out) == []
        nodes.set_eligibility("a", "eligible")
        assert told(out) == [f'"a" is eligible and {DOWN}']

        for status, lines in (
            ("down", [f'"a" {DOWN}']),
            ("ready", ['"a" is ready after D']),
            ("ready", []),
        ):
            cluster.add_node(External=True, Name="a", NodeClass="lab")
            assert told(out) == []
            nodes.heartbeat_external(**{status: ["a"]})
            assert told(out) == []
            cluster.add_node(External=True, Name="a")
            assert told(out) == lines


@pytest.mark.slow
def test_only_a_running_watch_keeps_details_that_node_events_have_dropped(
    cluster,
):
    nodes = cluster.client.nodes
    cluster.add_node(External=True, Name="a")
    nodes.set_eligibility("a", "ineligible", reason="shut\ndown")
    nodes.heartbeat_external(down=["a"])
    since = point_in_time(time.time_ns())
    with lasting(cluster, "node watch") as (out, _):
        for _ in range(6):
            nodes.hold("a", "ada")
            nodes.release_hold("a", "ada")
            time.sleep(0.5)
        with lasting(cluster, "node watch") as (late, _):
            assert told(late) == ['"a" is down; closed']
            nodes.purge("a")
            assert told(late) == ['"a" was purged; it was down; closed']

    assert out.take()[-1] == (
        f'"a" was purged; it was down since {since} (reported down); closed (shut down)'
    )


@pytest.mark.slow
def test_a_ttl_expiry_is_named_as_the_cause_and_a_recovery_never_says_down(cluster):
    nodes = cluster.client.nodes
    cluster.add_node(External=True, Name="a", TTL="10s")
    nodes.drain("a", DrainSpec(), meta={"message": "shut down"})
    with (
        lasting(cluster, "node watch") as (out, _),
        lasting(cluster, "node watch -json") as (objects, _),
    ):
        time.sleep(15)
        nodes.heartbeat_external(ready=["a"])
        assert told(out)[-2:] == [
            '"a" is down since T (not heard of within its TTL); closed (shut down)',
            '"a" is ready after D',
        ]

    (outage,) = nodes.outages().outages
    *_, fell, rose = map(json.loads, objects.getvalue().splitlines())
    assert (fell["Cause"], fell["Reason"]) == ("ttl", "shut down")
    assert fell["Since"] == point_in_time(outage.from_.ns)
    assert rose["AfterSeconds"] == round(outage.duration / NANOSECONDS)
    assert "down" not in str(rose).lower()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("is_opened", "message", "closed"),
    [
        (False, "", "closed (new disks)"),
        (False, "new kernel", "closed (new kernel)"),
        (True, "", "closed"),
    ],
)
def test_a_drain_without_a_message_keeps_the_nodes_ineligibility_reason(
    cluster, is_opened, message, closed
):
    nodes = cluster.client.nodes
    cluster.add_node(External=True, Name="a")
    with lasting(cluster, "node watch") as (out, _):
        assert told(out) == []
        nodes.set_eligibility("a", "ineligible", reason="new disks")
        if is_opened:
            nodes.set_eligibility("a", "eligible")
        nodes.drain("a", DrainSpec(), reason=message)
        time.sleep(2)
        nodes.heartbeat_external(down=["a"])

        assert told(out)[-1] == f'"a" {DOWN}; {closed}'


def agent_node(status, events):
    """Return a node with `events`, which are messages by their times in seconds."""
    return Node(
        id="1",
        name="a",
        status=status,
        events=tuple(
            NodeEvent(
                message=f"Node {text}", timestamp=Timestamp(int(at_s * NANOSECONDS))
            )
            for at_s, text in events.items()
        ),
    )


MISSED = {10: "heartbeat missed"}
BACK = MISSED | {310: "re-registered"}
LAPSED = " since 1970-01-01T00:{}Z (not heard of within its TTL)"


@pytest.mark.parametrize(
    ("status", "events", "details"),
    [
        ("disconnected", MISSED, LAPSED.format("00:10")),
        ("down", BACK | {600: "heartbeat missed"}, LAPSED.format("10:00")),
        ("initializing", BACK, " after 5m"),
        ("ready", MISSED | {90_011: "reregistered by heartbeat"}, " after 1d1h1s"),
        ("ready", MISSED | {10.4: "re-registered"}, " after 0s"),
        pytest.param("down", BACK, "", id="its agent has reported it down"),
        pytest.param("down", {1: "registered"}, "", id="the same, the first time"),
        pytest.param("ready", BACK | {400: "re-registered"}, "", id="back from that"),
        pytest.param("down", {99: "drain complete"}, "", id="events were missed"),
        pytest.param("ready", {99: "re-registered"}, "", id="back after missed events"),
        pytest.param("ready", MISSED | {5: "re-registered"}, "", id="clocks differ"),
    ],
)
def test_an_alert_has_only_the_times_that_node_events_confirm(status, events, details):
    old, new = agent_node("down", MISSED), agent_node(status, events)

    known = circumstances_of(new, old, circumstances_of(old))

    notice = Notice.of(new, [status], "T").explained(known, was_silent=True)
    assert notice.line(is_json=False) == f'T "a" is {status}{details}'


def test_an_older_drains_message_is_not_given_as_the_reason_for_ineligibility():
    messages = (
        "drain strategy set",
        "marked as ineligible for scheduling",
        "reported down",
    )
    node = replace(
        agent_node("down", dict(enumerate(messages))),
        scheduling_eligibility="ineligible",
        last_drain=LastDrain(meta={"message": "last year"}),
    )

    assert circumstances_of(node).reason == ""


def test_a_drain_does_not_inherit_the_reason_of_an_earlier_ineligibility():
    messages = ("registered", "marked as eligible for scheduling", "drain strategy set")
    node = replace(
        agent_node("ready", dict(enumerate(messages))),
        scheduling_eligibility="ineligible",
        last_drain=LastDrain(),
    )
    old = replace(node, events=node.events[:1])

    assert circumstances_of(node, old, Circumstances(reason="disks")).reason == ""


def notice_of(name, status="down", **fields):
    fields = {"time": "2030-01-01T00:00:00Z", "changes": (status,)} | fields
    return Notice(id=name[:36], name=name, status=status, **fields)


def test_merged_alerts_keep_the_earlier_outage_duration_unless_the_node_went_down_again():
    back = notice_of("a", "ready", after_seconds=5)
    later = (
        notice_of("a", "ready", changes=("eligible",)),
        notice_of("a"),
        notice_of("a", "ready", after_seconds=0),
    )

    assert [one.after(back).after_seconds for one in later] == [5, None, 0]


def test_an_alert_that_is_merged_twice_keeps_the_earliest_time():
    first, second, third = (notice_of("a", time=one) for one in "123")

    assert third.after(second.after(first)).earlier_time == "1"


RACK = [f"m{number:03}" for number in range(200)]


def names_in(lines):
    return [line.split('"')[1] for line in lines]


@pytest.fixture
def sending(program):
    """Return a function that runs a story with an `Alerts`, in virtual time without servers."""

    def run(story, flags=""):
        async def main():
            queue = alerts.Alerts(session_of("", f"node watch {flags} -- true"))
            task = asyncio.create_task(queue.keep_sending())
            await story(queue)
            await stop(task)

        with simulated_cluster(1, settings=RESTFUL) as cluster:
            cluster.kill_leader()
            cluster.client.run(main())

    return run


@pytest.mark.slow
def test_refused_alert_batches_shrink_and_return_to_full_size_on_an_empty_queue(
    program, sending
):
    async def story(queue):
        program.refuses = lambda content: len(content) > 1500
        for name in reversed(RACK):
            queue.add(notice_of(name))
        await asyncio.sleep(6)
        queue.add(notice_of("z"))
        await asyncio.sleep(100)
        assert names_in(program.taken)[0] == "z"
        assert sorted(names_in(program.taken)) == [*RACK, "z"]
        assert [*map(len, program.inputs)] == [200, 1, 100, 50, 41, 41, 41, 41, 36]

        program.refuses = lambda _: False
        for name in reversed(RACK):
            queue.add(notice_of(name))
        await asyncio.sleep(6)
        assert names_in(program.inputs[-1]) == RACK

    sending(story)


@pytest.mark.slow
def test_an_alert_that_is_always_refused_blocks_no_later_alert(program, sending):
    async def story(queue):
        program.refuses = lambda content: b"odd" in content
        for name in ("odd", "b", "c"):
            queue.add(notice_of(name))
            await asyncio.sleep(70)

    sending(story)

    assert names_in(program.taken) == ["b", "c"]


@pytest.mark.slow
@pytest.mark.parametrize("odd_names", [["a-odd"], ["a-odd", "m001-odd", "z-odd"]])
def test_alerts_batched_with_a_refused_alert_are_eventually_delivered(
    program, sending, odd_names
):
    async def story(queue):
        program.refuses = lambda content: b"odd" in content
        for name in (*odd_names, *RACK[:4]):
            queue.add(notice_of(name))
        await asyncio.sleep(590)

    sending(story)

    assert sorted(names_in(program.taken)) == RACK[:4]


@pytest.mark.slow
@pytest.mark.parametrize(("failure_count", "run_count"), [(4, 1), (7, 2), (8, 1)])
def test_a_recovered_alert_command_gets_the_backlog_in_batches(
    program, sending, failure_count, run_count
):
    async def story(queue):
        program.codes = [1] * failure_count
        for name in RACK[:9]:
            queue.add(notice_of(name))
        await asyncio.sleep(400)

    sending(story)

    assert sorted(names_in(program.taken)) == RACK[:9]
    assert len(program.inputs) == failure_count + run_count


def test_a_flapping_node_does_not_delay_the_retry_of_a_failed_alert(program, sending):
    async def story(queue):
        program.codes = [1]
        queue.add(notice_of("a"))
        for _ in range(13):
            queue.add(notice_of("b"))
            await asyncio.sleep(2)

    sending(story)

    assert names_in(program.taken) == ["b", "a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "-json"])
def test_a_line_that_is_too_long_alone_is_shortened(program, sending, flags):
    text = "\U000e0001" * 70
    holds = (Hold(owner="o" * 64, reason=text, meta={"k": text}),) * 5

    async def story(queue):
        program.refuses = lambda content: len(content) > 1500
        queue.add(notice_of("n" * 36 + text, reason=text, address=text, holds=holds))
        await asyncio.sleep(300)

    sending(story, flags)

    (line,) = program.taken
    assert json.loads(line)["Status"] == "down" if flags else '..." is down' in line


def test_a_full_alert_queue_still_updates_nodes_that_are_already_queued(
    program, sending, monkeypatch
):
    monkeypatch.setattr(alerts, "WAITING_NODES_MAX", 2)

    async def story(queue):
        program.codes = [1]
        queue.add(notice_of("a"))
        await asyncio.sleep(6)
        for notice in (notice_of("b"), notice_of("c"), notice_of("b", "ready")):
            queue.add(notice)
        await asyncio.sleep(30)

    sending(story)

    assert [line[21:32] for line in program.taken] == ['"b" is read', '"a" is down']


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("bytes_max", "seconds", "run_count", "line_count"),
    [(2000, 0, 7, 201), (0, 0, 5, 0), (2000, 0.4, 4, 51)],
)
def test_an_ending_watch_flushes_alerts_for_a_limited_time(
    program, sending, bytes_max, seconds, run_count, line_count
):
    async def story(queue):
        program.refuses = lambda content: len(content) > bytes_max
        program.seconds = seconds
        for name in RACK:
            queue.add(notice_of(name))
        await queue.end_with(notice_of("z"))

    sending(story, "-command-timeout 1s")

    assert names_in(program.inputs[0]) == ["z"]
    assert (len(program.inputs), len(program.taken)) == (run_count, line_count)


def live_through_mishaps(cluster, draw):
    nodes = cluster.client.nodes
    for _ in range(50):
        name = draw.choice("abcde")
        reason = draw.choice(["", "new\ndisks", "x" * 500])
        until = Timestamp(time.time_ns() + draw.randint(1, 20) * NANOSECONDS)
        fields = {
            "NodeClass": draw.choice(["lab", "web"]),
            "TTL": draw.choice(["10s", "1h"]),
        }
        steps = [
            partial(cluster.add_node, External=True, Name=name, **fields),
            partial(nodes.heartbeat_external, down=[name]),
            partial(nodes.heartbeat_external, ready=[name]),
            partial(nodes.set_eligibility, name, "ineligible", reason=reason),
            partial(nodes.set_eligibility, name, "eligible"),
            partial(nodes.hold, name, "ada", reason=reason, until=until),
        ]
        try:
            draw.choice(steps)()
        except ResponseError as error:
            if "is held by" not in str(error):
                raise
        time.sleep(draw.choice([0, 0.1, 1, 4]))
    # Whatever was drawn, one machine does not return from maintenance.
    cluster.add_node(External=True, Name="f")
    nodes.hold("f", "ada", until=Timestamp(time.time_ns() + 5 * NANOSECONDS))
    time.sleep(1)
    nodes.heartbeat_external(down=["f"])


def times_down_in_the_past(nodes, node, since_ns, until_ns):
    """Return a node's time down: in all, in maintenance, and after a lapsed TTL."""
    records = [nodes.read(node.id)]
    while records[0].modify_index > node.create_index:
        earlier = Query(at_index=records[0].modify_index - 1)
        records.insert(0, nodes.read(node.id, earlier))
    times = [*(one.events[-1].timestamp.ns for one in records), until_ns]
    totals, kinds = Counter(), set()
    for record, (start_ns, end_ns) in zip(records, pairwise(times), strict=True):
        if not record.is_silent:
            kinds = set()
        elif not kinds:
            kinds = {"down", "closed", record.events[-1].message}
        if record.scheduling_eligibility == "eligible":
            kinds.discard("closed")
        for kind in kinds:
            totals[kind] += max(min(end_ns, until_ns) - max(start_ns, since_ns), 0)
    return totals["down"], totals["closed"], totals["Node heartbeat missed"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_alerts_and_the_outage_summary_match_the_nodes_after_random_faults(
    cluster, program, seed
):
    draw = random.Random(seed)
    nodes = cluster.client.nodes
    wanted = (OPEN, "NodeClass!=lab", "Status==down", "External==true")[seed % 4]
    program.codes = [draw.randrange(2) for _ in range(5)]
    program.refuses = lambda content: len(content) > 1500
    program.seconds = draw.choice([0, 3])
    for name in "abcde":
        cluster.add_node(
            External=True, Name=name, Status=draw.choice(["ready", "down"])
        )

    since_ns = time.time_ns() + draw.randrange(10 * NANOSECONDS)
    until_ns = since_ns + draw.randint(10, 90) * NANOSECONDS

    with lasting(cluster, f"node watch -filter {wanted} -- true"):
        live_through_mishaps(cluster, draw)
        run_count = -1
        while run_count < len(program.inputs):
            run_count = len(program.inputs)
            time.sleep(alerts.RETRY_S_MAX + program.seconds)

    last_lines = dict(zip(names_in(program.taken), program.taken, strict=True))
    starts = {
        (one.name, point_in_time(one.from_.ns)) for one in nodes.outages().outages
    }
    window = {"since": Timestamp(since_ns), "until": Timestamp(until_ns)}
    rows = {
        one.name: one for one in nodes.outage_summary(filter=wanted, **window).nodes
    }
    matching = nodes.list(filter=wanted)
    assert rows.keys() == {one.name for one in matching} >= {"f"}
    for node in matching:
        row = rows[node.name]
        past = times_down_in_the_past(nodes, node, since_ns, until_ns)
        assert (row.down, row.down_in_maintenance, row.down_by_ttl) == past
        assert row.status == node.status
        if node.name != "f":
            assert row.known == until_ns - since_ns
            assert (
                row.up_percent == 100_000 * (row.known - row.down) // row.known / 1000
            )
        line = last_lines.get(node.name, "")
        assert ("is down" in line) == (node.status == "down"), line
        if node.status == "down":
            assert (node.name, re.search(r"down since (\S+)", line)[1]) in starts

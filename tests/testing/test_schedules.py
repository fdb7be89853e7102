"""Tests that schedules of faults are drawn, shrunk, printed and replayed."""

import inspect
import time
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
import pytest_timeout

from nodestate.client import ONCE, Query, Retries, SyncClient
from nodestate.errors import NodestateError, ResponseError
from nodestate.local.faults import KINDS
from nodestate.testing import At, given_faults, schedules
from nodestate.testing.simulated.cluster import SimulatedProcess

if TYPE_CHECKING:
    from pathlib import Path

    from nodestate.testing.cluster import Cluster


@pytest.mark.slow
def test_a_failure_is_shrunk_and_the_printed_test_fails_too(capsys):
    @given_faults("slow", "answer_with", virtual_time=True, servers=1, faults_max=2)
    def lists(cluster, faults):
        with (
            faults,
            SyncClient(
                cluster.urls, retries=Retries(rounds=99, deadline_s=500)
            ) as tool,
        ):
            tool.nodes.list()

    with pytest.raises(ResponseError) as raised:
        lists()

    [line] = raised.value.__notes__[0].splitlines()[2:]
    assert line.startswith("   1 GET /v1/nodes to 127.0.0.1:")
    assert line.endswith(': 500  <- At(1, "answer_with", status=500)')
    names = {"SyncClient": SyncClient, "Retries": Retries}
    exec(capsys.readouterr().out, names)
    with pytest.raises(ResponseError, match="500"):
        names["lists_replayed"]()


@pytest.mark.slow
def test_given_faults_runs_the_requested_number_of_schedules_each_on_an_empty_cluster():
    played = []

    @given_faults(virtual_time=True, servers=1, schedules=6)
    def sound(cluster, faults):
        played.append(faults.steps)
        assert cluster.client.nodes.list() == []
        node = cluster.add_node()
        with faults, suppress(NodestateError):
            SyncClient(cluster.urls).nodes.evaluate(node.id)

    sound()

    assert len(played) == len(set(played)) == 1 + 6
    assert played[:2] == [(), (At(1, "lose_answers"),)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kill", "pause", "isolate", "partition"])
def test_a_scheduled_server_fault_begins_at_its_request_and_ends_after_its_duration(
    kind,
):
    @given_faults(replay=[At(2, kind, server="server1", seconds=11)], virtual_time=True)
    def reads(cluster, faults):
        with faults, SyncClient(cluster.url, retries=ONCE) as tool:
            tool.nodes.list()
            over_at_s = time.monotonic() + 15
            with pytest.raises(NodestateError):
                tool.nodes.list(Query(consistent=True))
            time.sleep(over_at_s - time.monotonic())
            assert tool.nodes.list(Query(consistent=True)) == []

    reads()


@given_faults(replay=[At(1, "lose_requests")], virtual_time=True, servers=1)
def test_given_faults_passes_other_fixtures_on_to_the_test(tmp_path, cluster, faults):
    with faults:
        SyncClient(cluster.url).nodes.list()

    assert tmp_path.is_dir()
    assert faults.requests == ["GET /v1/nodes"] * 2


def asks_once(cluster, faults):
    with faults:
        SyncClient(cluster.url).nodes.list()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("test", "replay", "text"),
    [
        (lambda cluster, faults: None, None, "nothing was tested"),
        (lambda cluster, faults: 1 / 0, None, "fails without any fault"),
        (lambda cluster: None, None, "cluster and faults"),
        (asks_once, [At(2, "kill")], "no fault began"),
        (asks_once, [At(1, "kill", server="boss")], "no server 'boss'"),
    ],
)
def test_given_faults_fails_a_test_that_is_broken_or_meets_no_fault(test, replay, text):
    with pytest.raises(Exception, match=text):
        given_faults(virtual_time=True, servers=1, replay=replay)(test)()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["Timeout >%ss", "Timeout (>%ss) from pytest-timeout."], ids=["2.3", "2.4"]
)
def test_a_pytest_timeout_ends_the_search_whatever_its_wording(
    request, monkeypatch, words
):
    monkeypatch.setattr(pytest_timeout, "PYTEST_FAILURE_MESSAGE", words, raising=False)
    settings = SimpleNamespace(timeout=1, disable_debugger_detection=True)
    runs = []

    @given_faults("kill", virtual_time=True, servers=1)
    def times_out(cluster, faults):
        runs.append(faults)
        if len(runs) == 3:
            pytest_timeout.timeout_sigalrm(request.node, settings)
        with suppress(NodestateError):
            asks_once(cluster, faults)

    with pytest.raises(pytest.fail.Exception, match="Timeout") as caught:
        times_out()
    assert len(runs) == 3
    assert not hasattr(caught.value, "__notes__"), "no schedule is blamed"


def test_given_faults_refuses_bad_arguments():
    with pytest.raises(ValueError, match="no fault 'crash'"):
        given_faults("crash")
    with pytest.raises(ValueError, match="kill takes server, seconds, not times"):
        At(1, "kill", times=2)
    with pytest.raises(TypeError, match="parentheses"):
        given_faults(asks_once)
    with pytest.raises(ValueError, match="wipe takes server, not seconds"):
        At(1, "wipe", seconds=2)
    with pytest.raises(ValueError, match="a delay of 0 seconds"):
        At(1, "slow_link", delay_s=0)
    with pytest.raises(ValueError, match="servers=2"):
        given_faults("kill", "wipe", servers=2)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_the_leader_is_found_though_a_server_comes_back_during_the_election(seed):
    steps = [At(1, "kill", seconds=0.01), At(1, "isolate")]

    given_faults(replay=steps, virtual_time=True, seed=seed)(asks_once)()


def drawn(monkeypatch, *kinds, **options):
    """Return the schedules that `given_faults` draws for a tool with three requests."""
    played = []

    def play(test, empty, steps):
        played.extend(steps)
        schedule = SimpleNamespace(requests=["GET /"] * 3, steps=steps)
        return SimpleNamespace(schedule=schedule, error=None)

    monkeypatch.setattr(schedules, "_play", play)
    given_faults(*kinds, virtual_time=True, **options)(asks_once)()
    return played


def test_the_default_kinds_and_their_fields_stay_so_that_a_seed_draws_the_same(
    monkeypatch,
):
    search = Mock(return_value=None)
    monkeypatch.setattr(schedules, "_search", search)

    drawn(monkeypatch)

    _, kinds, choices, *_ = search.call_args.args
    assert " ".join(kinds) == (
        "lose_answers lose_requests answer_with slow isolate pause kill"
    )
    assert list(choices.items()) == [
        ("request", range(1, 6)),
        ("times", (1, 2, 3, 30)),
        ("status", (503, 500, 502, 504, 429)),
        ("applied", (False, True)),
        ("server", ("leader", "server1", "server2", "server3")),
        ("seconds", (1.0, 5.0, 30.0)),
        ("skew_s", (3600.0, -3600.0)),
    ]


@pytest.mark.slow
def test_a_drawn_link_has_two_different_servers_or_goes_to_all(monkeypatch):
    steps = drawn(monkeypatch, "partition", "slow_link", schedules=40)

    pairs = {(one.server, one.other) for one in steps if one.other}
    assert len(pairs) > 2
    assert [pair for pair in pairs if pair[0] in {"leader", pair[1]}] == []
    assert {one.one_way for one in steps} == {False, True}
    assert len({one.delay_s for one in steps}) == 3


@pytest.mark.slow
def test_drawn_faults_that_a_majority_would_hide_name_no_server(monkeypatch):
    steps = drawn(monkeypatch, "slow_disk", "skew_clock", schedules=8)

    assert {(x.kind, x.server) for x in steps} == {
        ("slow_disk", ""),
        ("skew_clock", ""),
    }


def test_a_step_shows_its_server_unless_that_is_the_default_of_its_kind():
    assert repr(At(1, "kill", server="leader")) == 'At(1, "kill")'
    assert repr(At(1, "slow_disk")) == 'At(1, "slow_disk")'
    named = At(1, "slow_disk", server="leader")
    assert repr(named) == 'At(1, "slow_disk", server="leader")'


@pytest.mark.slow
@pytest.mark.parametrize(("server", "is_met"), [("", True), ("leader", False)])
def test_a_step_without_a_server_hits_a_majority(server, is_met):
    steps = [
        At(1, "slow_disk", server=server, delay_s=0.5, seconds=60),
        At(1, "skew_clock", server=server, seconds=60),
    ]

    @given_faults(replay=steps, virtual_time=True)
    def writes(cluster, faults):
        with faults, SyncClient(cluster.urls) as tool:
            tool.nodes.list()
            began_s = time.monotonic()
            node = tool.nodes.read(tool.nodes.register_external({"Name": "a"}).id)
            assert (time.monotonic() - began_s >= 0.5) == is_met
            assert (node.events[0].timestamp.ns / 1e9 - time.time() > 3000) == is_met
        assert cluster.servers.faults == []

    writes()


def test_a_step_gives_its_fault_only_the_amount_that_its_kind_reads():
    assert At(1, "kill").server_fault().by_s == 0
    assert At(1, "skew_clock").server_fault().by_s == 3600
    link = At(
        1, "slow_link", other="follower", delay_s=timedelta(seconds=2)
    ).server_fault()
    assert (link.server, link.other, link.by_s) == ("leader", "follower", 2)


def keeps_acknowledged_writes(cluster, faults):
    acknowledged = set()
    with faults, SyncClient(cluster.urls) as tool:
        for name in "abcd":
            with suppress(NodestateError):
                tool.nodes.register_external({"Name": name})
                acknowledged.add(name)
            time.sleep(0.5)
    for url in cluster.urls:
        with SyncClient(url) as reader:
            assert acknowledged <= {one.name for one in reader.nodes.list()}


@pytest.mark.slow
def test_no_drawn_fault_of_servers_loses_an_acknowledged_write():
    given_faults(*KINDS, virtual_time=True, schedules=12)(keeps_acknowledged_writes)()


@pytest.mark.slow
@pytest.mark.parametrize("during", ["wipe", "kill"])
def test_a_scheduled_wipe_is_left_out_during_another_fault_of_a_server(
    during, monkeypatch
):
    wiped = []
    wipe = SimulatedProcess.wipe
    monkeypatch.setattr(
        SimulatedProcess, "wipe", lambda one: (wiped.append(one.files.name), wipe(one))
    )
    steps = [At(2, during, server="server1"), At(2, "wipe", server="server2")]

    given_faults(replay=steps, virtual_time=True)(keeps_acknowledged_writes)()

    assert wiped == (["server1"] if during == "wipe" else [])


def test_the_annotations_of_a_test_are_not_evaluated():
    @given_faults()
    def test(cluster: Cluster, faults, tmp_path: Path) -> None:
        pass

    assert [*inspect.signature(test).parameters] == ["tmp_path"]

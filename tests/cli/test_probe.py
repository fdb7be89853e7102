"""Tests `node probe`. Real connections go only to this test's own ports on loopback."""

import asyncio
import errno
import itertools
import os
import socket
import sys
import time
from collections import Counter
from contextlib import closing

import pytest

from nodestate.cli.hints import advice
from nodestate.cli.inventory import dialing, host_names, probing
from nodestate.clock import SystemClock
from nodestate.errors import ResponseError
from nodestate.local.processes import take_free_ports
from nodestate.testing import simulated_cluster
from tests.cli.conftest import run_command
from tests.cli.lasting import RESTFUL, lasting, timeless

REFUSED = errno.ECONNREFUSED
FELL = '"a" at 127.0.0.1 is down: port 22: connection refused'
ROSE = '"a" at 127.0.0.1 is ready: port 22 accepts'


@pytest.fixture
def dialer():
    with closing(dialing.Dialer()) as opened:
        yield opened


@pytest.fixture
def errors(monkeypatch):
    """Stand in for the network: the error by port or by address, or a list of errors in turn."""
    known = {}

    async def connect_error(ip, port):
        error = known.get(ip, known.get(port, 0))
        if error == errno.ETIMEDOUT:
            await asyncio.sleep(dialing.CONNECT_S_MAX)
        return error.pop(0) if isinstance(error, list) else error

    monkeypatch.setattr(dialing, "connect_error", connect_error)
    monkeypatch.setattr(dialing, "ping_error", lambda ip: connect_error(ip, "ping"))
    monkeypatch.setattr(dialing, "NEIGHBOUR_STATISTICS", ())
    monkeypatch.setattr(dialing, "has_route", lambda _: known.get("route", False))
    for module in (dialing, probing):
        monkeypatch.setattr(module, "reason_against_pings", lambda: "")
    return known


async def test_a_machine_is_up_if_one_of_its_ports_accepts(dialer):
    (closed,) = take_free_ports(1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]

        assert (await dialer.probe("127.0.0.1", [closed, port]))[:2] == (
            "ready",
            f"port {port} accepts",
        )
    assert (await dialer.probe("127.0.0.1", [closed]))[:2] == (
        "down",
        f"port {closed}: connection refused",
    )


async def test_an_expired_connect_timeout_is_reported_only_if_the_target_did_not_accept(
    monkeypatch,
):
    monkeypatch.setattr(dialing, "CONNECT_S_MAX", -1)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        assert await dialing.connect_error(*listener.getsockname()) == 0
        # The listener's queue is full now, so Linux drops further connections.
        if sys.platform == "linux":
            assert (
                await dialing.connect_error(*listener.getsockname()) == errno.ETIMEDOUT
            )


@pytest.mark.parametrize(
    ("first", "second", "status"),
    [
        (errno.EHOSTUNREACH, REFUSED, "down"),
        (errno.EMFILE, 0, "ready"),
        (errno.ECONNRESET, REFUSED, "ready"),
        (errno.EMFILE, REFUSED, None),
        (REFUSED, errno.ENETUNREACH, None),
        (errno.ENOBUFS, REFUSED, None),
    ],
)
async def test_errors_local_to_the_prober_do_not_mark_a_machine_down(
    dialer, errors, first, second, status
):
    errors.update({1: first, 2: second})

    assert (await dialer.probe("127.0.0.1", [1, 2])).status == status


@pytest.mark.parametrize(
    ("found", "status"),
    [
        (socket.EAI_AGAIN, None),
        (socket.EAI_NONAME, "down"),
        (["127.0.0.1", "127.0.0.2"], "ready"),
        (["::1", "127.0.0.1"], "down"),
        (["::1"], None),
        (["::2", "::3", "fe80::1", "127.0.0.1"], "down"),
        (["::2"], None),
        (["127.0.0.3", "127.0.0.1"], None),
    ],
)
async def test_a_host_names_status_comes_from_the_addresses_that_can_be_probed(
    dialer, errors, monkeypatch, found, status
):
    def look_up(*_, **__):
        if isinstance(found, int):
            raise socket.gaierror(found, "no")
        return [(0, 0, 0, "", (ip, 0)) for ip in found]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(host_names, "is_confirmed_missing", lambda _: True)
    errors.update({"::2": errno.EACCES, "::3": errno.EPERM, "fe80::1": errno.EINVAL})
    errors["127.0.0.3"] = errno.EACCES
    errors.update({"::1": errno.ENETUNREACH, "127.0.0.1": REFUSED})

    assert (await dialer.probe("a.test", [22])).status == status


async def test_einval_from_a_probe_is_explained_with_its_usual_causes(dialer, errors):
    errors[22] = errno.EINVAL

    assert "blackhole route" in (await dialer.probe("127.0.0.1", [22])).cause


async def test_a_forbidden_ping_leaves_an_ipv6_only_hosts_status_undecided(
    dialer, errors
):
    errors.update({"ping": errno.EPERM, 22: REFUSED})

    assert (await dialer.probe("::1", ["ping", 22])).status is None


@pytest.mark.parametrize("port", [22, "ping"])
@pytest.mark.parametrize(
    ("error", "growth", "status"),
    [(errno.ETIMEDOUT, 1, None), (errno.ETIMEDOUT, 0, "down"), (REFUSED, 1, "down")],
)
async def test_a_timeout_marks_no_machine_down_while_the_neighbour_table_overflows(
    dialer, monkeypatch, tmp_path, port, error, growth, status
):
    path = tmp_path / "arp_cache"
    counts = itertools.count(10, growth)

    async def fail(*_):
        path.write_text(f"entries table_fulls\n400 0\n400 {next(counts):08x}\n")
        return error

    monkeypatch.setattr(dialing, "NEIGHBOUR_STATISTICS", (tmp_path / "none", path))
    monkeypatch.setattr(dialing, "connect_error", fail)
    monkeypatch.setattr(dialing, "ping_error", fail)

    await dialer.probe("127.0.0.1", [port])
    assert (await dialer.probe_again("127.0.0.1", [port])).status == status


async def test_network_unreachable_from_a_router_counts_as_a_timeout(
    dialer, errors, monkeypatch
):
    monkeypatch.setattr(dialing, "RESEND_S", 0)
    monkeypatch.setattr(dialing, "CONNECT_S_MAX", 0)
    errors.update({"route": True, 22: errno.ENETUNREACH})

    assert (await dialer.probe("127.0.0.1", [22])).is_silent


@pytest.fixture(autouse=True)
def _few_workers(monkeypatch):
    monkeypatch.setattr(dialing, "SOCKETS_MAX", 8)


def add(cluster, name, port="", **fields):
    fields = {"Address": "127.0.0.1", "Meta": {"probe_port": port}, **fields}
    return cluster.add_node(External=True, Name=name, **fields)


def down(cluster):
    return sorted(
        one.name for one in cluster.client.nodes.list(filter="Status == down")
    )


@pytest.mark.slow
def test_a_single_probe_pass_writes_and_prints_only_status_changes(errors):
    errors.update({22: REFUSED, 23: errno.EMFILE})
    with simulated_cluster(1) as cluster:

        def probe(*words):
            words = ["node", "probe", "-port=22", f"-address={cluster.url}", *words]
            return run_command(words, clock=SystemClock())

        for name, port in {
            "a": "",
            "b": "22, 80",
            "c": "None",
            "d": "23",
            "e": "ssh",
        }.items():
            add(cluster, name, port)
        add(cluster, "no address", Address="")
        cluster.add_node(HTTPAddr="127.0.0.1:1")

        planned = probe("-plan")
        assert (planned.out[21:], down(cluster)) == (
            FELL.replace(" is ", " would be ") + "\n",
            [],
        )
        assert planned.err.endswith("1 of 4 machines down\n")
        ran = probe()
        index = cluster.client.history.list().entries[0].index
        again = probe("-filter=Name != d and Name != e")

        assert (ran.code, ran.out[21:], down(cluster)) == (1, f"{FELL}\n", ["a"])
        assert (
            '"d": not probed, so nothing is reported: too many open files (EMFILE)'
            in ran.err
        )
        assert (
            '"e": not probed, so nothing is reported: Meta.probe_port must be'
            in ran.err
        )
        assert (again.code, again.out, again.err) == (0, "", "")
        assert cluster.client.history.list().entries[0].index == index


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ("-port=22", "Error probing"),
        ("-plan", "-port is"),
        ("-port=0", "-port is"),
        ("-port=22,65536", "-port is"),
        ("-ping -port=ssh", "-port is"),
        ("-port=22 -failures=2", "needs -every"),
        ("-port=22 -every=1s -failures=0", "from 1 to"),
        ("-port=22 -every=1s -failures=10001", "from 1 to"),
    ],
)
def test_a_pass_without_a_server_or_with_a_wrong_flag_exits_with_1(flags, why):
    ran = run_command(["node", "probe", *flags.split()])

    assert (ran.code, why in ran.err) == (1, True)


@pytest.mark.slow
def test_a_local_probe_error_is_warned_of_once_and_lets_the_ttl_expire(errors):
    errors.update({23: errno.ENETUNREACH, 24: errno.ETIMEDOUT})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a", TTL="3s")
        add(cluster, "silent", "24")
        with lasting(cluster, "node probe -port 22 -every 1s") as (out, err):
            time.sleep(1)
            add(cluster, "unreached", "23", TTL="3s")
            add(cluster, "hasty", TTL="1.9s")
            time.sleep(6)

        assert down(cluster) == ["silent", "unreached"]
    timed_out = os.strerror(errno.ETIMEDOUT).lower()
    assert out.take() == [f'"silent" at 127.0.0.1 is down: port 24: {timed_out}']
    hasty, unreached = sorted(err.take())
    assert ('"hasty": the TTL is shorter' in hasty, "ENETUNREACH" in unreached) == (
        True,
        True,
    )


def test_a_machine_is_marked_down_only_if_the_retry_fails_too(errors):
    errors.update({1: [REFUSED, 0], 2: [REFUSED, errno.ENOBUFS], 3: [REFUSED] * 2})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        for port in "123":
            add(cluster, port, port)
        with lasting(cluster, "node probe -port 22 -every 30s"):
            time.sleep(3)

        assert down(cluster) == ["3"]


def test_pending_retries_do_not_delay_the_first_probe_of_other_nodes(errors):
    errors[22] = [REFUSED] * 24
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        for number in range(12):
            add(cluster, f"n{number}")
        with lasting(cluster, "node probe -port 22 -every 30s"):
            time.sleep(0.9)

            assert len(errors[22]) == 12


def test_a_second_try_takes_10_ms_for_each_port_or_ping(errors, monkeypatch):
    times_s = []

    async def ping_error(_):
        times_s.append(asyncio.get_running_loop().time())
        return errno.EHOSTUNREACH

    monkeypatch.setattr(dialing, "ping_error", ping_error)
    errors.update({22: REFUSED, 80: REFUSED})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        for name in "abc":
            add(cluster, name)
        with lasting(cluster, "node probe -ping -port 22,80 -every 30s"):
            time.sleep(2)

    assert times_s[5] - times_s[3] == pytest.approx(0.06, abs=0.005)


@pytest.mark.parametrize("has_route", [True, False])
def test_network_unreachable_marks_a_machine_down_only_if_the_prober_has_a_route(
    errors, has_route
):
    lost = errno.ENETUNREACH
    errors.update({"route": has_route, "ping": lost, 22: lost, 23: [lost] * 3 + [0]})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        for port in ("22", "23", "ping"):
            add(cluster, port, port)
        with lasting(cluster, "node probe -port 22 -every 30s") as (_, err):
            time.sleep(4.9)
            assert down(cluster) == []
            time.sleep(1)

        assert down(cluster) == (["22", "ping"] if has_route else [])
    assert bool(err.take()) != has_route


def test_a_probe_result_for_a_nodes_former_address_is_dropped(errors):
    errors["127.0.0.1"] = errno.ETIMEDOUT
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        with lasting(cluster, "node probe -port 22 -every 30s") as (out, _):
            time.sleep(1)
            add(cluster, "a", Address="127.0.0.2")
            time.sleep(6)

        assert (out.take(), down(cluster)) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("cut_s", [7, 20])
@pytest.mark.parametrize("error", [errno.ETIMEDOUT, errno.ENETUNREACH])
def test_a_prober_that_was_cut_off_reports_only_machines_that_are_still_down(
    errors, error, cut_s
):
    errors["route"] = True
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "dead", "80")
        with lasting(cluster, "node probe -port 22 -every 40s") as (_, err):
            time.sleep(39.5)
            with cluster.cut():
                errors.update({22: error, 80: error})
                time.sleep(cut_s)
                del errors[22]
            time.sleep(15)

        assert [one.name for one in cluster.client.nodes.outages().outages] == ["dead"]
    assert "may be cut off" in err.getvalue()
    assert err.take().count("The servers answer again") == 1


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("before_s", [5.5, 3, 3.5, 4, 4.5, 5, 6, 6.5, 7])
def test_a_network_that_returns_during_a_probe_makes_no_outage(errors, before_s):
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        with lasting(cluster, "node probe -port 22 -every 10s") as (out, _):
            time.sleep(10 - before_s)
            with cluster.cut():
                errors[22] = errno.ETIMEDOUT
                time.sleep(before_s + 3.1)
                errors.clear()
            time.sleep(6)

        assert (out.take(), down(cluster)) == ([], [])


def test_a_repeating_prober_probes_only_nodes_that_match_its_filter(errors):
    errors[22] = REFUSED
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "b")
        with lasting(cluster, "node probe -port 22 -every 2s", "-filter=Name == a"):
            time.sleep(4)

        assert down(cluster) == ["a"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "ping_error", "fallen"),
    [
        ("-ping", 0, ""),
        ("-ping", errno.EHOSTUNREACH, "abc"),
        ("-ping -port 80", errno.EHOSTUNREACH, "bc"),
        ("-ping", errno.ENOBUFS, ""),
        ("-port 22", 0, "ab"),
    ],
)
def test_a_machine_is_up_if_its_ping_or_a_port_answers(
    errors, flags, ping_error, fallen
):
    errors.update({22: REFUSED, "ping": ping_error})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        for name, port in zip(
            "abcde", ["", "22", " Ping", "80;ping", "none"], strict=True
        ):
            add(cluster, name, port)
        with lasting(cluster, f"node probe {flags} -every 9s") as (_, err):
            time.sleep(2)

        assert down(cluster) == [*fallen]
    assert bool(err.take()) == (ping_error == errno.ENOBUFS)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("passes", "statuses"),
    [("--+-?--+--m", "rrrrrrdrrrd"), ("----+---", "rrddrrrd"), ("???--", "rrrrr")],
)
def test_a_machine_is_down_after_three_failures_in_a_row(errors, passes, statuses):
    """A pass succeeds (+), fails (-), is in trouble (?), or fails at a new address (m)."""
    seen = ""
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        with lasting(cluster, "node probe -port 22 -every 2s -failures 3"):
            time.sleep(1.5)
            for one in passes:
                errors[22] = {"+": 0, "?": errno.EMFILE}.get(one, REFUSED)
                if one == "m":
                    add(cluster, "a", Address="127.0.0.2")
                time.sleep(2)
                seen += "d" if down(cluster) else "r"

    assert seen == statuses


def test_a_tolerated_failure_sends_no_heartbeat_and_too_short_a_ttl_is_warned_of(
    errors,
):
    errors[22] = REFUSED
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "dead", Status="down")
        add(cluster, "short", "80", TTL="7.9s")
        add(cluster, "enough", "80", TTL="8s")
        with lasting(cluster, "node probe -port 22 -every 2s -failures 3") as (
            out,
            err,
        ):
            time.sleep(4)

        assert (out.take(), down(cluster)) == ([], ["dead"])
    (warning,) = err.take()
    assert warning.startswith('Warning: "short": the TTL is shorter than 4 passes')


@pytest.mark.parametrize("flag", ["-ping", "-port=ping", "-port=22"])
def test_forbidden_pings_are_an_error_only_if_a_flag_asks_for_pings(monkeypatch, flag):
    monkeypatch.setattr(probing, "reason_against_pings", lambda: "forbidden")

    assert ("forbidden" in run_command(["node", "probe", flag]).err) == ("ping" in flag)


def test_a_node_that_is_purged_during_its_probe_gets_no_line(errors):
    errors[22] = errno.ETIMEDOUT
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        with lasting(cluster, "node probe -port 22 -every 3s") as (out, err):
            time.sleep(1)
            cluster.client.nodes.purge(cluster.client.nodes.list()[0].id)
            time.sleep(6)

    assert (out.take(), err.take()) == ([], [])


def test_skipping_a_node_for_a_pass_resets_its_failure_count_and_warning(errors):
    errors[22] = REFUSED
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "b", "ssh")
        with lasting(cluster, "node probe -port 22 -every 2s -failures 2") as (
            out,
            err,
        ):
            time.sleep(1.5)
            for port_of_a, port_of_b in (("none", "none"), ("", "ssh")):
                add(cluster, "a", port_of_a)
                add(cluster, "b", port_of_b)
                time.sleep(2)

    assert (out.take(), err.getvalue().count('"b": not probed')) == ([], 2)


@pytest.mark.slow
@pytest.mark.usefixtures("errors")
def test_the_prober_warns_once_when_reports_fail_and_once_when_they_recover():
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        with lasting(cluster, "node probe -port 22 -every 1s") as (_, err):
            for _ in range(2):
                with FAULTS["lost answers"](cluster):
                    time.sleep(4)
                time.sleep(3)

                warning, end = err.take()
                assert warning.startswith("Warning: cannot report")
                assert end == "The servers answer again"


def test_a_single_pass_also_sends_a_result_that_arrives_during_a_report(
    errors, monkeypatch
):
    errors[22] = REFUSED
    send = probing._Prober._send

    async def send_slowly(prober, findings):
        await asyncio.sleep(2)
        await send(prober, findings)

    monkeypatch.setattr(probing._Prober, "_send", send_slowly)
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "b", "80")
        run_command(
            ["node", "probe", "-port=22", f"-address={cluster.url}"],
            clock=SystemClock(),
        )

        assert down(cluster) == ["a"]


def test_a_403_for_node_probe_hints_at_node_write():
    hint = advice(ResponseError(403, "Permission denied"), "node probe")

    assert hint.startswith("this takes node:write")


@pytest.mark.slow
def test_a_full_disk_under_its_output_does_not_end_a_prober(errors):
    errors.update({22: REFUSED, 23: errno.EMFILE})
    with simulated_cluster(1, settings=RESTFUL) as cluster:
        with lasting(cluster, "node probe -port 22 -every 1s") as (out, err):
            time.sleep(1)
            out.is_full = err.is_full = True
            for name, port in {"a": "", "b": "23", "c": ""}.items():
                add(cluster, name, port)
                time.sleep(3)

        assert down(cluster) == ["a", "c"]


FAULTS = {
    "lost answers": lambda cluster: cluster.lose_answers(path="/v1/nodes/heartbeat"),
    "frozen server": lambda cluster: cluster.pause("server1"),
    "frozen leader": lambda cluster: cluster.pause("leader"),
    "killed leader": lambda cluster: cluster.kill("leader"),
    "isolated server": lambda cluster: cluster.isolate("server1"),
    "no server": lambda cluster: cluster.cut(),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_probe_and_watch_print_each_change_once_despite_a_cluster_fault(errors, fault):
    with simulated_cluster(settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "b", "80", TTL="40s")
        with (
            lasting(cluster, "node probe -port 22 -every 2s") as (probed, _),
            lasting(cluster, "node watch") as (watched, _),
        ):
            time.sleep(3)
            with FAULTS[fault](cluster):
                time.sleep(2)  # a report of `ready` is under way
                errors[22] = REFUSED
                time.sleep(20)
                assert len(watched.getvalue().splitlines()) == (fault != "no server")
            time.sleep(10)
            errors.clear()
            time.sleep(10)

        assert probed.take() == [FELL, ROSE]
        assert timeless(watched.take()) == [
            '"a" is down since T (reported down)',
            '"a" is ready after D',
        ]
        assert [one.name for one in cluster.client.nodes.outages().outages] == ["a"]


@pytest.mark.slow
def test_probe_and_watch_follow_a_restore(errors):
    with simulated_cluster(settings=RESTFUL) as cluster:
        add(cluster, "a")
        add(cluster, "b", "80")
        cluster.checkpoint()
        add(cluster, "c", "80")
        errors[22] = REFUSED
        with (
            lasting(cluster, "node probe -port 22 -every 10s") as (probed, _),
            lasting(cluster, "node watch") as (watched, _),
        ):
            time.sleep(3)
            cluster.rewind()
            time.sleep(15)

        assert (probed.take(), down(cluster)) == ([FELL, FELL], ["a"])
        assert Counter(timeless(watched.take())) == {
            '"a" is down since T (reported down)': 2,
            '"a" is ready': 1,
            '"c" was purged': 1,
        }

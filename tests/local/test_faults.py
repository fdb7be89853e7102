"""Tests what follows from a list of faults: switches, who can lead, and what the user is told."""

import errno
import math

import pytest

from nodestate.local.faults import (
    CUT,
    KINDS,
    Positions,
    ServerFault,
    check_size,
    duration_text,
    keeping_up_with,
    positions_of,
    possible_leaders,
    what_to_expect,
)
from nodestate.wire.doctor import FaultShown, LinkShown

ABC = "abc"
NONE = Positions()


def one_way(server, other=""):
    return ServerFault("partition", server, other, is_one_way=True)


def slow_disk(server):
    return ServerFault("slow_disk", server, by_s=1)


def slow_link(server, other=""):
    return ServerFault("slow_link", server, other, by_s=1)


def skew(server, by_s=60):
    return ServerFault("skew_clock", server, by_s=by_s)


def sending(**delays_s):
    return Positions(link_delays_s=delays_s)


@pytest.mark.parametrize(
    ("faults", "positions"),
    [
        ([ServerFault("kill", "a"), ServerFault("pause", "b")], [NONE] * 3),
        ([ServerFault("isolate", "a")], [Positions(is_isolated=True), NONE, NONE]),
        ([ServerFault("partition", "a")], [sending(b=CUT, c=CUT), sending(a=CUT), sending(a=CUT)]),
        ([ServerFault("partition", "a", "c")], [sending(c=CUT), NONE, sending(a=CUT)]),
        ([one_way("a")], [sending(b=CUT, c=CUT), NONE, NONE]),
        ([one_way("b", "a"), slow_link("b")], [NONE, sending(a=CUT, c=1), NONE]),
        ([slow_link("a"), slow_link("a", "b")], [sending(b=2, c=1), NONE, NONE]),
        ([slow_disk("a"), skew("a"), skew("a", -90)], [Positions(sync_delay_s=1, skew_s=-30), NONE, NONE]),
        (
            [ServerFault("fill_disk", "a"), slow_disk("a"), ServerFault("fail_disk", "b")],
            [Positions(disk_errno=errno.ENOSPC, sync_delay_s=1), Positions(disk_errno=errno.EIO), NONE],
        ),
    ],
)  # fmt: skip
def test_each_servers_switches_follow_from_the_faults(faults, positions):
    assert [positions_of(name, faults, ABC) for name in ABC] == positions


@pytest.mark.parametrize(
    ("faults", "leaders", "keeping_up"),
    [
        ([], "abc", "abc"),
        ([ServerFault("kill", "a")], "bc", ""),
        ([ServerFault("wipe", "b"), ServerFault("pause", "c")], "", "a"),
        ([one_way("b")], "ac", "ac"),
        ([ServerFault("partition", "a", "b")], "abc", "ac"),
        ([one_way("a", "b"), one_way("c", "a")], "bc", "a"),
        ([ServerFault("partition", "a", "b"), ServerFault("isolate", "c")], "", "a"),
        ([slow_link("b", "a")], "abc", "ac"),
        ([slow_link("a")], "abc", "a"),
        ([slow_disk("a"), slow_disk("b")], "abc", "ac"),
        ([skew("a"), ServerFault("fill_disk", "b")], "abc", "abc"),
    ],
)
def test_only_faults_that_cut_keep_a_server_from_leading(faults, leaders, keeping_up):
    assert "".join(possible_leaders(faults, ABC)) == leaders
    assert "".join(keeping_up_with("a", faults, ABC)) == keeping_up


def test_half_of_the_servers_is_no_majority():
    assert possible_leaders([ServerFault("kill", "a")], "ab") == []


@pytest.mark.parametrize(
    ("faults", "names", "told"),
    [
        ([slow_disk("a")], ABC, "only for 2 of 3 disks. To delay writes, slow down 1 more."),
        ([slow_disk("a")], "abcde", "only for 3 of 5 disks. To delay writes, slow down 2 more."),
        ([skew("b"), slow_disk("a")], ABC, "slow down 1 more."),
        ([slow_disk("b"), slow_disk("a")], ABC, ""),
        ([ServerFault("kill", "b"), slow_disk("a")], ABC, ""),
        ([slow_disk("a")], "a", ""),
        ([one_way("a", "b"), slow_disk("c")], ABC, ""),
        ([slow_link("b"), slow_disk("a")], ABC, ""),
        ([slow_disk("c"), slow_link("b")], ABC, ""),
        ([skew("a")], "abcde", "what 3 of 5 clocks say. To move the time, skew 2 more the same way."),
        ([skew("b", -0.5), skew("a", 0.5)], ABC, "skew 1 more the same way."),
        ([skew("b", -0.5), skew("a", -0.5)], ABC, ""),
        ([slow_link("a")], ABC, ""),
        ([slow_link("b")], ABC, "except from the clients of b."),
        ([one_way("a", "c")], ABC, "except from the clients of c."),
        ([slow_link("b"), slow_link("c")], ABC, ""),
        ([slow_link("b", "c")], ABC, "neither server leads."),
        ([ServerFault("partition", "a")], ABC, ""),
        ([ServerFault("isolate", "b")], ABC, ""),
        ([ServerFault("fail_disk", "b")], ABC, "Its history and snapshots are not hit."),
    ],
)  # fmt: skip
def test_the_user_is_told_if_a_majority_hides_the_last_fault(faults, names, told):
    text = what_to_expect(faults[-1], faults, names, leader="a")

    assert text.endswith(told)
    assert bool(text) == bool(told)


def test_without_a_leader_nothing_is_said_to_be_hidden():
    fault = slow_link("b", "c")

    assert what_to_expect(fault, [fault], ABC, leader="") == ""


@pytest.mark.parametrize(
    ("later", "earlier", "replaces"),
    [
        (slow_link("a", "b"), ServerFault("slow_link", "a", "b", 5), True),
        (slow_link("a", "b"), slow_link("b", "a"), False),
        (slow_link("a", "b"), slow_link("a"), False),
        (slow_link("a", "b"), one_way("a", "b"), False),
        (one_way("a", "b"), ServerFault("partition", "a", "b"), True),
        (one_way("a", "b"), one_way("b", "a"), False),
        (ServerFault("partition", "a", "b"), ServerFault("partition", "b", "a"), True),
        (ServerFault("partition", "a", "b"), ServerFault("partition", "a", "c"), False),
    ],
)
def test_a_fault_replaces_one_of_its_kind_on_the_same_servers(later, earlier, replaces):
    assert later.replaces(earlier) == replaces


def test_a_fault_is_shown_with_its_links_and_its_time_rounded_up():
    cut = ServerFault("partition", "a", "b", is_one_way=True, ends_at_s=100.2)

    assert cut.shown(ABC, now_s=10) == FaultShown(
        kind="partition",
        server="a",
        state="unable to send to b",
        time_left="1m31s",
        links=(LinkShown(sender="a", receiver="b", cut=True),),
    )
    assert cut.shown(ABC, now_s=200).title == "a is unable to send to b, 0s left"
    slow = slow_link("a").shown("ab", now_s=0)
    assert slow.title == "a is slow to send to the other servers (1s)"
    assert slow.links == (LinkShown(sender="a", receiver="b", delay="1s"),)
    assert one_way("a").shown(ABC, now_s=0).takes_out


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (-0.2, "-200ms"), (10, "10s"), (600, "10m"), (-3600, "-1h"), (5400, "1h30m"), (3610, "1h0m10s")],
)  # fmt: skip
def test_a_duration_is_written_as_it_is_typed(seconds, text):
    assert duration_text(seconds) == text


@pytest.mark.parametrize(
    ("kind", "allowed", "refused"),
    [
        ("slow_disk", (0.001, 600), (0, -1, 601, math.nan)),
        ("skew_clock", (0, -315_360_000), (-315_360_001, math.inf, math.nan)),
    ],
)
def test_a_delay_or_skew_out_of_range_is_refused(kind, allowed, refused):
    for by_s in allowed:
        ServerFault(kind, "a", by_s=by_s)
    for by_s in refused:
        with pytest.raises(ValueError, match="seconds"):
            ServerFault(kind, "a", by_s=by_s)


def test_one_way_must_be_a_boolean():
    with pytest.raises(TypeError, match="one_way='no'"):
        ServerFault("partition", "a", is_one_way="no")


@pytest.mark.parametrize(
    ("count", "refused"),
    [(1, {"isolate", "partition", "slow_link", "wipe"}), (2, {"wipe"}), (3, set())],
)
def test_small_clusters_cannot_have_every_fault(count, refused):
    for kind in KINDS.keys() - refused:
        check_size(kind, count)
    for kind in refused:
        with pytest.raises(
            ValueError, match="two other" if kind == "wipe" else "peers"
        ):
            check_size(kind, count)

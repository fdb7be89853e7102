"""Tests that an agent is made to repeat itself if one of its service reports may have come late."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import SERVICES
from nodestate.model.versions import LATE_DECISIONS_VERSION, LATEST_VERSION
from tests.build import group, id_of, job
from tests.fsm.entries import N1, N2, emit
from tests.fsm.saving import restoring
from tests.fsm.work import (
    WorkLog,
    collect,
    instance,
    placement,
    register_job,
    report,
    reported,
    update_services,
)

FIRST, SECOND, ELSEWHERE = id_of(101), id_of(102), id_of(103)
PASSING = instance(FIRST, check_status="passing")
CRITICAL = instance(FIRST, check_status="critical")
OTHER = instance(FIRST, "admin")


def serving(version=LATEST_VERSION):
    offering = job("web", group(services=[{"Name": "http", "Provider": "nomad"}]))
    log = WorkLog(register_job(offering), version=version)
    log.place(placement(FIRST, N1), placement(SECOND, N1), placement(ELSEWHERE, N2))
    log.accept(arrived(log, update_services(PASSING)))
    return log


def arrived(log, command, server_id="a"):
    """Return the report as a server proposes it that has applied the whole log."""
    return replace(command, seen_index=log.index, server_id=server_id)


def asked_to_repeat(log):
    """Return the allocations that the last entry makes their agents fetch again."""
    stored = log.state.allocations.values()
    return [one.id for one in stored if one.alloc_modify_index == log.index]


def replacing(*instances):
    return replace(update_services(*instances), replaced_ids=(FIRST,))


def test_a_call_that_was_awaited_after_the_last_report_is_not_refused():
    log = serving()

    log.accept(replace(update_services(OTHER), awaited_index=log.index))

    assert len(log.state.services) == 2


def test_state_12_applies_an_overtaken_call_and_asks_only_our_agent_to_repeat():
    log = serving(LATE_DECISIONS_VERSION)

    log.accept(replace(update_services(OTHER), awaited_index=1))
    assert (len(log.state.services), asked_to_repeat(log)) == (2, [])

    log.accept(arrived(log, update_services(removed=[OTHER]), "b"))
    assert asked_to_repeat(log) == [FIRST]


OVERTAKEN = {
    "newer changes nothing": (update_services(CRITICAL), update_services(PASSING)),
    "newer changes": (update_services(PASSING), update_services(CRITICAL)),
    "newer removes": (update_services(CRITICAL), update_services(removed=[PASSING])),
    "late removes": (update_services(removed=[PASSING]), update_services(PASSING)),
    "newer removes unknown": (update_services(OTHER), update_services(removed=[OTHER])),
    "late replaces": (replacing(PASSING), update_services(OTHER)),
    "newer replaces": (update_services(OTHER), replacing()),
}


@pytest.mark.parametrize("is_busy", [False, True], ids=["quiet", "busy"])
@pytest.mark.parametrize(("late", "newer"), OVERTAKEN.values(), ids=OVERTAKEN)
def test_an_overtaken_service_report_asks_the_agent_to_report_again(
    late, newer, is_busy
):
    log = serving()
    late = arrived(log, late)
    log.accept(arrived(log, newer))
    assert not asked_to_repeat(log)
    if is_busy:
        log.accept(emit("noise"))

    log.accept(late)

    assert asked_to_repeat(log) == [FIRST]


def test_an_empty_report_that_changes_nothing_still_overtakes_an_older_report():
    log = serving()
    log.accept(replacing())
    late = arrived(log, update_services(OTHER))
    log.accept(arrived(log, replacing()))

    log.accept(late)

    assert asked_to_repeat(log) == [FIRST]


def test_a_report_through_a_lagging_server_is_applied_and_requested_again_once():
    log = serving()
    lagging = replace(
        update_services(CRITICAL), seen_index=log.index - 1, server_id="a"
    )

    log.accept(lagging)
    assert log.state.services[CRITICAL.id].health == "critical"
    assert asked_to_repeat(log) == [FIRST]

    assert log.accept(lagging).index == 0
    assert not asked_to_repeat(log)


def test_only_an_allocation_whose_instances_change_must_be_reported_again():
    log = serving()
    second = instance(SECOND)
    late = arrived(log, update_services(CRITICAL, second))
    log.accept(arrived(log, update_services(PASSING, second)))

    log.accept(late)

    assert asked_to_repeat(log) == [FIRST]


def test_writes_of_the_node_and_reports_on_other_allocations_overtake_nothing():
    log = serving()
    slow = arrived(log, update_services(CRITICAL))
    log.accept(emit("noise"))
    log.accept(arrived(log, update_services(instance(SECOND))))

    log.accept(slow)

    assert not asked_to_repeat(log)


def test_a_report_that_changes_nothing_wakes_nobody():
    log = serving()
    index = log.state.table_index(SERVICES)

    applied = log.apply(arrived(log, update_services(PASSING)))

    assert (applied.outcome.index, applied.events, applied.keys) == (0, (), ())
    assert log.state.table_index(SERVICES) == index


@pytest.mark.parametrize(("late", "newer"), OVERTAKEN.values(), ids=OVERTAKEN)
def test_a_report_that_was_delayed_on_its_way_to_another_server_is_repeated(
    late, newer
):
    log = serving()
    log.accept(arrived(log, newer, "b"))

    log.accept(arrived(log, late, "a"))

    assert asked_to_repeat(log) == [FIRST]


def test_an_agent_that_moved_to_another_server_is_asked_to_report_again_once():
    log = serving()

    log.accept(arrived(log, update_services(CRITICAL), "b"))
    assert asked_to_repeat(log) == [FIRST]

    log.accept(arrived(log, update_services(PASSING), "b"))
    assert not asked_to_repeat(log)


def test_a_report_without_an_index_is_never_late():
    log = serving()

    log.accept(update_services(CRITICAL))

    assert not asked_to_repeat(log)


def test_older_servers_note_no_reports():
    assert not serving(LATE_DECISIONS_VERSION - 1).state.service_reports


def test_reports_are_noted_only_for_live_allocations_of_the_reporting_node():
    log = serving()
    log.accept(report(reported(SECOND, "complete")))

    ids = (SECOND, ELSEWHERE, id_of(104))
    log.accept(arrived(log, replace(update_services(), replaced_ids=ids)))

    assert list(log.state.service_reports) == [FIRST]


def test_gc_removes_the_service_report_record_with_its_allocation():
    log = serving()
    log.accept(report(reported(FIRST, "complete")))

    log.accept(collect(FIRST))

    assert not log.state.service_reports


def test_no_report_counts_as_late_after_a_restore_from_a_longer_log():
    source = serving()
    source.index += 5000
    source.accept(arrived(source, update_services(PASSING)))
    log = WorkLog(*restoring(source.state))

    log.accept(arrived(log, update_services(CRITICAL)))

    assert not asked_to_repeat(log)

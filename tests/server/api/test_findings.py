"""Tests the boundary cases of `doctor`'s rules. `tests/cli/test_doctor.py` causes each finding."""

import pytest

from nodestate.local.faults import ServerFault
from nodestate.model.text import Timestamp
from nodestate.raft.members import VOTERS_MAX
from nodestate.server.api.endpoints.doctor.findings import Facts, ServerFacts, diagnose
from nodestate.server.calls.checkups import Checkup

SILENT = {"answers": False}
OUT = {"is_out": True}
NO_SPARE = "If one more server fails, nothing can be changed"
EMPTIED = {"has_other_directory": True, "replication_log_entries": 1}
SAVING = {"backup_interval_seconds": 60, "backup_files": 1}


def diagnosis(*changes, count=3, is_local=False, has_leader=True, faults=()):
    """Judge a sound cluster whose first servers differ, in fields or gauges, by `changes`."""
    servers = []
    for number, change in enumerate([*changes, *[{}] * (count - len(changes))]):
        fields = {"is_voter": True, "answers": True, "checkup": Checkup(), **change}
        names = fields.keys() - set(ServerFacts.__struct_fields__)
        gauges = {f"nodestate_{name}": fields.pop(name) for name in names}
        servers.append(ServerFacts(name=f"s{number}", gauges=gauges, **fields))
    facts = Facts(
        now_s=0.0,
        asked=servers[-1].name,
        leader=servers[-1].name if has_leader else "",
        servers=tuple(servers),
        is_formed=True,
        is_member=True,
        trailing_entries_max=250,
        silence_s_max=5.0,
        is_paused=False,
        has_acls=True,
        awaits_bootstrap=False,
        may_anybody_write=False,
        has_variables=True,
        uses_open_key=False,
        is_permitted=True,
        is_local=is_local,
        faults=tuple(one.shown([x.name for x in servers], 0) for one in faults),
    )
    return diagnose(facts)


@pytest.mark.parametrize(
    ("changes", "check", "severities"),
    [
        ([{"silence_s": 6.0}], "server-behind", ["warning"]),
        ([{"keyring_missing_keys": 1}], "root-keys", ["warning"]),
        ([{"history_disk_short": 1, "checkup": None}], "disk", ["warning"]),
        ([{"answers": False}], "backups-off", []),
        (
            [{"is_too_old": True}],
            "server-away",
            [],
        ),  # upgraded, and not yet dialled again
        (
            [SAVING, {**SAVING, "checkup": Checkup(seals_keys=True)}],
            "backups-unsealed",
            [],
        ),
        ([{**SAVING, "backup_age_seconds": 120}], "backup-old", []),
        ([{**SAVING, "backup_age_seconds": 121}], "backup-old", ["warning"]),
    ],
)
def test_each_finding_has_its_severity_from_its_threshold(changes, check, severities):
    findings = diagnosis(*changes).findings

    assert [one.severity for one in findings if one.check == check] == severities


def test_the_summary_has_the_newest_backup_of_all_servers():
    saving = ({**SAVING, "backup_age_seconds": age_s} for age_s in (50, 7))

    assert diagnosis(*saving).summary.endswith("The newest backup is 7s old.")


def test_a_diagnosis_tells_a_server_without_certificates_from_one_that_does_not_answer():
    ends = {"api_certificate_expires_at_seconds": 2e9, "is_leader": 1}
    plain = {"rpc_certificate_expires_at_seconds": 0}

    servers = diagnosis(ends, plain, {"answers": False}).servers

    http = {"http": Timestamp(2 * 10**18)}
    assert [one.certificates for one in servers] == [http, {}, None]


def test_a_learner_is_no_finding_when_the_voters_are_at_their_maximum():
    findings = diagnosis({"is_voter": False}, count=VOTERS_MAX + 1).findings

    assert [one.check for one in findings] == ["backups-off"]


def test_a_leader_that_reaches_no_peer_is_reported_as_cut_off():
    found = diagnosis(SILENT, SILENT)

    assert found.leader == ""
    assert found.summary.endswith("may have a leader.")
    assert [one.title for one in found.findings] == [
        "s2 reaches no majority, so it has no leader",
        "s2 cannot reach s0",
        "s2 cannot reach s1",
    ]


@pytest.mark.parametrize(
    ("changes", "faults", "titles"),
    [
        ([], [], []),
        ([SILENT], [], ["s0 does not answer", NO_SPARE]),
        (
            [OUT],
            [ServerFault("pause", "s0"), ServerFault("isolate", "s0", ends_at_s=7.5)],
            ["s0 is paused and isolated, 8s left", NO_SPARE],
        ),
        (
            [SILENT, SILENT, OUT],
            [ServerFault("isolate", "s2")],
            ["s2 is isolated, so it has no leader", "s2 is isolated"],
        ),
        (
            [SILENT | OUT, SILENT | OUT],
            [ServerFault("kill", "s0"), ServerFault("pause", "s1"), ServerFault("fail_disk", "s1")],
            ["s2 has no leader: s0 is down, s1 is paused", "s1 is on a failing disk", "s0 is down", "s1 is paused"],
        ),
        (
            [SILENT, SILENT],
            [ServerFault("partition", "s2", "s0")],
            ["s2 has no leader: s2 is cut off from s0", "s2 is cut off from s0", "s2 cannot reach s0", "s2 cannot reach s1"],
        ),
        (
            [{}, {}, {"replication_clock_offset_seconds": 60}],
            [ServerFault("skew_clock", "s2", by_s=60)],
            ["s2 is on a wrong clock (1m)", "The clock of s2 is 1m0s ahead"],
        ),
    ],
)  # fmt: skip
def test_a_local_clusters_findings_are_only_faults_with_a_heal_command(
    changes, faults, titles
):
    findings = diagnosis(*changes, is_local=True, faults=faults).findings

    assert [one.title for one in findings] == titles
    assert all(one.command.startswith("nodestate local heal ") for one in findings)


def test_a_leader_with_a_slow_disk_still_leads_but_no_spare_is_promised():
    found = diagnosis(is_local=True, faults=[ServerFault("slow_disk", "s2", by_s=1)])

    assert found.summary == "s2 leads, despite 1 injected fault."
    assert [one.fault for one in found.servers] == ["", "", "on a slow disk (1s)"]
    assert [one.kind for one in found.faults] == ["slow_disk"]
    assert [(one.check, one.severity, one.server) for one in found.findings] == [
        ("fault", "warning", "s2")
    ]


@pytest.mark.parametrize("lost_count", [1, 3])
def test_the_summary_counts_servers_that_would_fail_at_a_restart(lost_count):
    lost = [{"replication_journal_lost": 1}] * lost_count

    assert diagnosis(*lost).summary == (
        f"s2 leads. {lost_count} of 3 servers would fail at a restart."
    )


@pytest.mark.parametrize(
    ("changes", "ending"),
    [
        ([EMPTIED, EMPTIED, {}], "s0 and s1 is gone, and s2 has the last copy"),
        (
            [*[EMPTIED] * 3, SILENT, {"replication_commit_index": 9}],
            "s4 may have the newest copy",
        ),
        (
            [*[EMPTIED] * 3, {}, {"replication_commit_index": 9}],
            "s4 has the newest copy",
        ),
        ([EMPTIED, SILENT, {}], "so it has no leader; the data of s0 is gone"),
        ([{}, SILENT, EMPTIED], "s2 has an empty data directory, and no leader"),
        ([EMPTIED, {}, {}], "a majority answers"),
        # A new cluster, and disks that were replaced while the asked server was away.
        ([{"replication_log_entries": 1}] * 3, "a majority answers"),
        ([EMPTIED, EMPTIED | {"replication_log_entries": 9}, {}], "a majority answers"),
        (
            [EMPTIED, EMPTIED | {"replication_commit_index": 9}, {}],
            "a majority answers",
        ),
    ],
)
def test_without_a_leader_the_first_finding_accounts_for_voters_with_emptied_disks(
    changes, ending
):
    found = diagnosis(*changes, count=len(changes), has_leader=False)

    assert found.findings[0].title.endswith(ending)


def test_advice_for_a_lost_journal_of_unknown_cause_starts_with_permissions():
    found = diagnosis({"replication_journal_lost": 1, "checkup": None})

    assert "Permission denied" in found.findings[0].advice.split(".")[0]

"""Tests what an import says it would lose, and which allocations it says are at risk."""

import pytest

from nodestate.config.settings import ServerConfig
from nodestate.jobspec.keys import WARNINGS_MAX
from nodestate.takeover.reading import read_snapshot
from nodestate.takeover.report import FINDINGS_MAX, NAMES_MAX, Findings, with_settings
from tests.takeover.snapshots import (
    ALLOCATION,
    BUSY,
    JOB,
    NODE,
    POLICY,
    SCHEDULER,
    SNAPSHOT,
    VARIABLE,
    VERSION,
    found,
    recorded,
)


def at_risk(report):
    return [(one.name, one.why) for one in report.risks]


def test_importing_a_plain_nomad_cluster_reports_no_loss():
    report = recorded().report

    assert report.is_safe
    assert "a later Nomad" not in found(report.notes)
    assert (report.counts["allocations"], report.counts["variables"]) == (11, 1)


def test_unsupported_record_types_and_fields_are_listed_as_losses():
    report = recorded(BUSY).report

    volumes, lost = "field Job.TaskGroups.Volumes", found(report.losses)
    assert len(lost.pop("ACL binding rules")) == len(lost.pop("CSI plugins")) == 1
    assert lost == {
        "ACL auth methods": ("sso",),
        "jobs": ("default/volumes",),
        f"{volumes}.AccessMode": ("default/volumes",),
        f"{volumes}.AttachmentMode": ("default/volumes",),
        f"{volumes}.MountOptions": ("default/volumes",),
    }
    assert not report.risks


@pytest.mark.slow
def test_the_report_notes_running_drains_deployments_and_disconnect_timers(edited):
    edited.first(SCHEDULER)["PauseEvalBroker"] = True
    for job in edited.copies_of("web"):
        job["TaskGroups"][0]["StopAfterClientDisconnect"] = 90 * 10**9

    notes = found(edited.imported().report.notes)
    busy = found(recorded(BUSY).report.notes)

    assert notes["groups"] == ("default/web.g",)
    assert "scheduler" in notes
    assert busy["drains"] == ("client4",)
    assert "default/canary" in busy["running deployments"]


def test_unknown_types_of_record_are_counted(edited):
    edited.records += [(77, {"A": 1}), (77, [2]), (200, "x")]

    losses = edited.imported().report.losses

    assert [(one.what, one.count) for one in losses] == [
        ("records of type 77", 2),
        ("records of type 200", 1),
    ]


def test_unknown_fields_are_named_where_they_are_set(edited):
    edited.first(NODE)["NodeResources"] |= {"Qubits": 5, "Unset": 0}
    for task in edited.tasks_of("sys"):
        task["Rituals"] = [{"Name": "flush"}]
    edited.first(VERSION, ID="web", Version=1)["Forgotten"] = "by now"

    report = edited.imported().report

    assert found(report.losses) == {
        "field NodeResources.Qubits": (),
        "field Job.TaskGroups.Tasks.Rituals": ("default/sys",),
    }
    assert not report.risks


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("field", "value", "why"),
    [
        ("Vault", {"Policies": ["p"]}, "Vault not enabled"),
        ("Services", [{"Name": "s", "Connect": {"Native": True}}], "Connect"),
        ("CSIPluginConfig", {"ID": "p"}, "csi_plugin"),
        ("Identities", [{"Name": "aws"}], "Identities"),
        ("Services", [{"Name": "s", "Identity": {"Name": "consul"}}], "Identity"),
        ("Consul", {"Namespace": "shop"}, "Consul"),
    ],
)
def test_live_allocations_of_an_unsupported_group_are_at_risk(
    edited, field, value, why
):
    for task in (*edited.tasks_of("web"), *edited.tasks_of("once")):
        task[field] = value

    report = edited.imported().report

    assert [one.name for one in report.risks] == ["web.g[0]", "web.g[1]", "web.g[2]"]
    assert why in report.risks[0].why
    assert not report.is_safe


def test_allocation_with_a_csi_volume_is_at_risk(edited):
    for job in edited.copies_of("sys"):
        job["TaskGroups"][0]["Volumes"] = {"data": {"Type": "csi", "Source": "data"}}

    (risk,) = edited.imported().report.risks

    assert "it has a CSI volume" in risk.why


def test_ended_allocation_without_its_job_is_not_at_risk(edited):
    edited.first(ALLOCATION, JobID="once")["Job"] = None

    report = edited.imported().report

    assert (list(found(report.losses)), report.risks) == (["allocations"], ())


def test_disabled_rpc_is_no_loss_if_all_nodes_are_down(edited):
    edited.first(NODE)["Status"] = "down"
    imported, config = edited.imported(), ServerConfig(acl_enabled=True, rpc="")

    assert not with_settings(imported.report, imported.state, config).losses


def test_every_dropped_field_is_a_loss_and_relevant_ones_put_allocations_at_risk(
    edited,
):
    unknown = {f"New{number}": 1 for number in range(WARNINGS_MAX)}
    volume = {"Type": "host", "Source": "data", "PerAlloc": True}
    for job in edited.copies_of("sys"):
        job["TaskGroups"][0]["Tasks"][0] |= unknown | {"Consul": {"Namespace": "a"}}
        job["TaskGroups"][0]["Volumes"] = {"data": volume}

    report = edited.imported().report

    assert len(report.losses) == len(unknown) + 1
    why = "this version still runs with a volume with per_alloc, which no agent honours"
    why += "; its field Tasks.Consul is dropped"
    assert at_risk(report) == [("sys.g[0]", why)]


def test_allocation_without_resources_is_at_risk(edited):
    allocation = edited.first(ALLOCATION, JobID="sys")
    del allocation["AllocatedResources"], allocation["TaskResources"]

    ((name, why),) = at_risk(edited.imported().report)

    assert name == "sys.g[0]"
    assert "no resources" in why


def test_job_that_would_be_invalid_here_is_named(edited):
    edited.first(JOB, ID="sys")["Priority"] = 150

    (loss,) = edited.imported().report.losses

    assert loss.names == ("default/sys",)
    assert "priority must be between" in loss.why


def test_an_invalid_cron_spec_is_disabled_in_every_job_version(edited):
    for job in edited.copies_of("cron"):
        job["Periodic"]["Specs"] = ["0 3"]

    imported = edited.imported()

    (loss,) = imported.report.losses
    assert loss.why == 'disabled: Invalid cron spec "0 3": missing field(s)'
    assert not imported.state.launch_cursors
    assert not any(one.launches for one in imported.state.job_versions.values())


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("periodic", "note"),
    [
        (
            {"Specs": ["0 9 * * SAT-SUN"]},
            "SAT-SUN names SAT, SUN here, and SAT in Nomad",
        ),
        ({"Specs": ["0 9 * * 1,5-7"]}, "1,5-7 names MON, FRI, SAT, SUN here, and MON"),
        ({"Specs": ["0 9 * * 7/3"]}, "7/3 names SUN here, and WED, SAT, SUN in Nomad"),
        ({"TimeZone": "Local"}, "zone of the server that leads"),
        ({"Specs": ["0,30, 9 15 * *,6-7", "0 9 * * 0-7", "0 9 * * 1-5,7,5L"]}, None),
    ],
)
def test_a_cron_spec_that_may_launch_at_other_times_than_in_nomad_is_noted(
    edited, periodic, note
):
    for job in edited.copies_of("cron"):
        job["Periodic"].update(periodic)

    imported = edited.imported()

    notes = [one.why for one in imported.report.notes if one.what == "periodic jobs"]
    assert [note in one for one in notes] == ([True] if note else [])
    assert imported.state.launch_cursors
    assert not imported.report.losses


def test_the_cron_spec_of_a_stopped_job_is_not_noted(edited):
    for job in edited.copies_of("cron"):
        job["Periodic"]["TimeZone"], job["Stop"] = "Local", True

    assert "periodic jobs" not in [one.what for one in edited.imported().report.notes]


def test_allocation_without_its_job_is_left_out_and_at_risk(edited):
    edited.first(ALLOCATION, JobID="sys")["Job"] = None

    report = edited.imported().report

    assert at_risk(report) == [("sys.g[0]", "it is left out, so its agent kills it")]
    assert report.counts["allocations"] == 10


@pytest.mark.parametrize(
    ("keystore", "why"), [(None, "-keystore"), (BUSY, "another cluster's")]
)
def test_variables_without_their_key_endanger_the_templates(keystore, why):
    imported = read_snapshot(SNAPSHOT, keystore)

    (loss,) = imported.report.losses
    assert loss.names == ("default/nomad/jobs/usesvar",)
    assert why in loss.why
    assert [one.name for one in imported.report.risks] == ["usesvar.g[0]"]
    assert (imported.state.variables, imported.root_keys) == ({}, ())


def test_damaged_variable_is_a_loss(edited):
    edited.first(VARIABLE)["Data"] += "x"

    (loss,) = edited.imported().report.losses

    assert "does not open them" in loss.why


def test_policy_that_does_not_parse_here_is_a_loss(edited):
    edited.first(POLICY)["Rules"] = 'nmaespace "shop" { policy = "deny" }'

    assert found(edited.imported().report.losses) == {"ACL policies": ("readers",)}


@pytest.mark.slow
@pytest.mark.parametrize("job_id", ["", "*"])
def test_policy_for_all_tasks_of_a_namespace_is_named(edited, job_id):
    edited.first(POLICY)["JobACL"] = {"Namespace": "default", "JobID": job_id}

    assert found(edited.imported().report.notes)["ACL policies"] == ("readers",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job_id", "names"), [("usesvar", ["usesvar.g[0]"]), ("web", [])]
)
def test_policy_of_a_job_that_does_not_parse_endangers_its_templates(
    edited, job_id, names
):
    edited.first(POLICY).update(
        Rules="sentinel {}", JobACL={"Namespace": "default", "JobID": job_id}
    )

    assert [one.name for one in edited.imported().report.risks] == names


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "lost"),
    [
        ({}, []),
        ({"acl_enabled": False}, ["access control"]),
        ({"rpc": ""}, ["nodes"]),
        ({"region": "eu"}, ["region"]),
    ],
)
def test_settings_that_do_not_fit_the_cluster_are_losses(settings, lost):
    imported = recorded()
    config = ServerConfig(**{"acl_enabled": True, "rpc": "127.0.0.1:0"} | settings)

    report = with_settings(imported.report, imported.state, config)

    assert list(found(report.losses)) == lost


def test_a_finding_counts_all_records_but_lists_a_limited_number_of_names():
    findings = Findings()
    for name in ("0", *map(str, range(NAMES_MAX + 5))):
        findings.add("jobs", "why", name)

    (finding,) = findings.all()

    assert (finding.count, len(finding.names)) == (NAMES_MAX + 5, NAMES_MAX)


def test_findings_beyond_the_limit_are_counted_as_one():
    findings = Findings()
    for number in (*range(FINDINGS_MAX + 2), 0):
        findings.add(str(number), "why")

    first, *_, last = listed = findings.all()

    assert len(listed) == FINDINGS_MAX + 1
    assert (first.count, last.what, last.count) == (2, "more", 2)

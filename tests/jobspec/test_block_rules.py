"""Tests that a block which Nomad refuses is refused in Nomad's words, unless it does no harm."""

import json
from pathlib import Path

import pytest

from nodestate.jobspec.block_rules import ESCAPES, MIXED_PROVIDERS
from nodestate.jobspec.submission import CPU_AND_CORES, read_submission
from tests.build import node

SENT = json.loads((Path(__file__).parent / "released_jobs.json").read_text())["sent"]
AGENT = node(attributes={"nomad.revision": "ca1fb85", "consul.version": "1.16.0"})
SERVICE = {"Name": "web", "PortLabel": "http"}
CHECK = {"Type": "tcp", "Interval": 10**9, "Timeout": 10**9}
TEMPLATE = {"EmbeddedTmpl": "x", "DestPath": "local/x"}


def job(task=(), **group):
    tasks = [{"Name": "t", "Driver": "exec", "Config": {"command": "x"}, **dict(task)}]
    group = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}], **group}
    return {"ID": "web", "TaskGroups": [{"Name": "g", "Tasks": tasks, **group}]}


def service(**fields):
    return job(Services=[SERVICE | fields])


def check(provider="consul", **fields):
    return service(Provider=provider, Checks=[CHECK | fields])


def template(**fields):
    return job({"Templates": [TEMPLATE | fields]})


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (service(Provider="Nomad"), 'or "nomad"; not "Nomad"'),
        (job() | {"Update": [{"Canary": 1}]}, "Job.Update must be an object"),
        (job() | {"Reschedule": "never"}, "Job.Reschedule must be an object"),
        (service(AddressMode="far"), 'or "driver"; not "far"'),
        (service(AddressMode="host", Address="a"), "if address is set"),
        (service(AddressMode="driver"), 'cannot use address_mode="driver"'),
        (service(OnUpdate="never"), "Service on_update must be"),
        (service(PortLabel="", Checks=[CHECK]), "check requires a port"),
        (job(Services=[SERVICE, SERVICE]), "not unique: [group->web:http]"),
        (job({"Services": [{"TaskName": "u"}]}), "may only specify task the service"),
        (check(Type="http"), "must have http path"),
        (check(Type="http", Path="http://a/"), "must have relative http path"),
        (check(Type="script", TaskName="t"), "must have a valid script path"),
        (check(Type="script", Command="c"), "must specify task parameter"),
        (check(TaskName="u"), "refers to non-existent task u"),
        (check(InitialStatus="up"), "invalid initial check state (up)"),
        (check(AddressMode="auto"), 'invalid address_mode "auto"'),
        (check(OnUpdate="never"), "on_update must be"),
        (check(OnUpdate="ignore", CheckRestart={"Limit": 1}), "not compatible"),
        (template(DestPath="../../x"), ESCAPES),
        (template(ChangeMode="signal", Envvars=True), "cannot use signals"),
        (template(Splay=-1), "positive splay"),
        (template(Perms="rw"), '"rw" as octal'),
        (template(Wait={"Min": 2, "Max": 1}), "min is greater than max"),
        (job({"Templates": [TEMPLATE] * 2}), "Template 2 has same destination as 1"),
        (job({"Artifacts": [{"GetterSource": "s", "GetterMode": "zip"}]}), 'mode "zip"'),
        (job({"Artifacts": [{"GetterSource": "s", "RelativeDest": "../.."}]}), ESCAPES),
        (job(Networks=[{"DynamicPorts": [{"To": -2}]}]), "negative value -2"),
        (job(Networks=[{"DynamicPorts": [{"To": 70_000}]}]), "a port (70000)"),
        (job({"KillTimeout": -1}), "KillTimeout must be"),
        (job({"ShutdownDelay": -1}), "ShutdownDelay must be"),
        (job({"Resources": {"CPU": 100, "Cores": 1}}), CPU_AND_CORES),
        (template(ChangeMode="restat"), "Invalid change mode"),
        (template(ChangeMode="script"), "must specify change script"),
    ],
)  # fmt: skip
def test_an_invalid_block_is_refused(sent, text):
    assert text in read_submission(sent).faults().text


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (service(Name="a_b"), "must be valid per RFC 1123"),
        (service(Weights={"Passing": 2}), "Weights has no effect"),
        (job({"Services": [{"Provider": "nomad"}]}, Services=[{}]), MIXED_PROVIDERS),
        (check("nomad", TLSSkipVerify=True), "tls_skip_verify may only be set"),
        (check("nomad", AddressMode="driver"), "driver may only be set"),
        (check("nomad", OnUpdate="ignore_warnings"), "ignore_warnings may only"),
        (template(VaultGrace=1), "VaultGrace has been deprecated"),
        (template(vaultgrace=1), "VaultGrace has been deprecated"),
        (job({"LogConfig": {"MaxFiles": 0}}), "minimum number of files"),
        (job({"Resources": {"IOPS": 1}}), "IOPS has been deprecated"),
        (job({"Kind": "connect-proxy:web"}), "Consul Connect"),
        (job({"DispatchPayload": {"File": "f"}}), "without ParameterizedJob"),
    ],
)  # fmt: skip
def test_a_harmless_mistake_gets_a_warning_and_no_error(sent, text):
    submission = read_submission(sent)

    assert text in submission.warnings
    assert not submission.faults().reasons


@pytest.mark.parametrize(
    "sent",
    [
        SENT["every block"],
        service(Name="${NOMAD_JOB_NAME}-web", Checks=[CHECK]),
        template(DestPath="${NOMAD_ALLOC_DIR}/x", Perms="755"),
        template(DestPath="../alloc/x"),
    ],
)
def test_docker_bridges_volumes_templates_and_consul_get_no_warning(sent):
    submission = read_submission(sent, nodes=[AGENT])

    assert (submission.warnings, submission.faults([AGENT]).text) == ("", "")


def test_memory_max_is_warned_of_only_without_oversubscription():
    sent = job({"Resources": {"MemoryMaxMB": 900}})

    assert "memory_max value will be ignored" in read_submission(sent).warnings
    assert read_submission(sent, oversubscribes=True).warnings == ""

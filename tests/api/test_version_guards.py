"""Tests requests that depend on a state version, each just before that version and at it."""

from functools import partial

import pytest

from nodestate.acl.namespace_ages import ages_for
from nodestate.acl.permissions import NOTHING
from nodestate.calls.caller import VERSION_S_MAX
from nodestate.model import versions
from nodestate.model.outcome import NOT_YET
from tests.api.conftest import NODE_ID, SECRET
from tests.api.test_ignored import warnings_of
from tests.api.test_service_health import offer
from tests.api.working import run_job, submit
from tests.build import job_body, new_state, set_version
from tests.fsm.pooling import raise_version
from tests.fsm.versions import around

NODE_PATH = f"/v1/node/{NODE_ID}"
LOCAL = {"Type": "batch", "Periodic": {"Spec": "@daily", "TimeZone": "Local"}}
PREVIEW = {"NodeIDs": [NODE_ID], "DrainSpec": {"StartFirst": True}}
REFUSED_BEFORE = [
    (versions.VARIABLES_VERSION, "PUT", "/v1/var/a", {"Items": {"a": "b"}}),
    (versions.ROTATIONS_VERSION, "PUT", "/v1/operator/keyring/rotate", None),
    (versions.TIMETABLES_VERSION, "PUT", "/v1/jobs", {"Job": job_body(**LOCAL)}),
    (versions.CONDITIONS_VERSION, "POST", "/v1/nodes/alertmanager", {"version": "4"}),
    (versions.SHUTDOWNS_VERSION, "PUT", f"{NODE_PATH}/shutdown", {"SecretID": SECRET, "Deadline": 1}),
    (versions.START_FIRST_VERSION, "GET", f"{NODE_PATH}/drain?start_first", None),
    (versions.START_FIRST_VERSION, "PUT", "/v1/nodes/preview", PREVIEW),
]  # fmt: skip
WARNED_BEFORE = [
    ("/v1/namespace", {"Name": "a", "Capabilities": {"DisabledNetworkModes": ["host"]}}),
    ("/v1/jobs", {"Job": job_body(), "PreserveResources": True}),
    ("/v1/job/print/dispatch", {"Priority": 80}),
]  # fmt: skip


@pytest.fixture
def impatient(monkeypatch):
    """No request waits for the version to be raised."""
    monkeypatch.setattr("nodestate.calls.caller.VERSION_S_MAX", 0)


@pytest.mark.sweep
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize(("first", "method", "path", "body"), REFUSED_BEFORE)
async def test_a_new_kind_of_request_is_refused_before_its_state_version(
    api, impatient, first, method, path, body, is_new
):
    await api.register()
    set_version(api.replica.state(), first if is_new else first - 1)
    index = api.replica.applied_index()

    answer = await api.ask(method, path, body)

    if is_new:
        assert answer.status == 200, answer.text
    else:
        assert (answer.text, api.replica.applied_index()) == (NOT_YET, index)
        assert api.services.keyring.ciphers() == []


@pytest.mark.sweep
@around(versions.REQUEST_OPTIONS_VERSION)
@pytest.mark.parametrize(("path", "body"), WARNED_BEFORE)
async def test_a_new_option_gets_a_warning_before_its_state_version(
    api, impatient, path, body, version, is_new
):
    await submit(api, "print", Type="batch", ParameterizedJob={})
    set_version(api.replica.state(), version)

    status, warnings = await warnings_of(api, "PUT", path, body)

    assert (status, len(warnings)) == (200, 0 if is_new else 1)


@pytest.mark.parametrize(
    "body",
    [
        {"Job": job_body(), "PreserveResources": True},
        {"Job": job_body(UI={"Description": "a"})},
    ],
)
async def test_a_new_cluster_waits_for_its_version_before_it_drops_a_field(api, body):
    set_version(api.replica.state(), 6)
    api.clock.call_later(VERSION_S_MAX / 2, partial(api.replica.apply, raise_version()))

    answer = await api.within(VERSION_S_MAX, api.put("/v1/jobs", body))

    assert (answer.status, answer.json["Warnings"]) == (200, "")
    assert "x-nodestate-warning" not in answer.headers


@around(versions.NAMESPACES_VERSION)
async def test_a_namespace_has_the_job_tables_index_until_the_upgrade(
    api, version, is_new
):
    set_version(api.replica.state(), version)
    job_index = (await submit(api)).index

    for path in "/v1/namespaces", "/v1/namespace/default":
        assert (await api.get(path)).index == (1 if is_new else job_index)


async def test_the_index_of_a_namespace_stays_when_another_is_written(api):
    await api.put("/v1/namespace", {"Name": "other"})

    assert (await api.get("/v1/namespace/default")).index == 1


@around(versions.NAMESPACES_VERSION)
def test_namespace_ages_apply_only_from_their_state_version_on(version, is_new):
    assert (ages_for(new_state(version=version), NOTHING) is not None) is is_new


@around(versions.HISTORY_VERSION)
async def test_the_reason_for_a_leadership_transfer_is_logged_from_its_state_version_on(
    api, three, version, is_new
):
    set_version(api.replica.state(), version)
    path = "/v1/operator/raft/transfer-leadership"

    answer = await api.ask("PUT", path, headers={"X-Nodestate-Reason": "a reboot"})

    assert answer.status == 200
    assert [one.note for one in api.proposer.commands] == ["a reboot"] * is_new


def catch_up_to(api, monkeypatch, version):
    """Let the server find this version once it has caught up with the leader."""

    async def catch_up(*, deadline_s):
        set_version(api.replica.state(), version)
        return api.replica.applied_index()

    monkeypatch.setattr(api.replica, "wait_until_linearizable", catch_up)


@pytest.mark.parametrize("is_behind", [False, True])
@pytest.mark.parametrize(
    ("version", "provider"),
    [(versions.SERVICES_VERSION, "nomad"), (versions.SERVICE_HEALTH_VERSION, "consul")],
)
async def test_only_a_server_that_is_behind_catches_up_to_register_a_service(
    api, impatient, monkeypatch, version, provider, is_behind
):
    await run_job(api)
    set_version(api.replica.state(), version - is_behind)
    catch_up_to(api, monkeypatch, version if is_behind else 0)

    answer = await offer(api, 1, Provider=provider)

    assert "x-nodestate-warning" not in answer.headers
    assert len(api.replica.state().services) == 1


@around(versions.ADMISSIONS_VERSION)
async def test_a_task_gets_no_token_if_an_older_snapshot_is_restored_meanwhile(
    api, impatient, monkeypatch, version, is_new
):
    await run_job(api)
    (id_,) = api.replica.state().allocations
    catch_up_to(api, monkeypatch, version)

    body = {"SecretID": SECRET, "AllocID": id_}
    answer = await api.put(f"{NODE_PATH}/task-tokens", body)

    assert answer.status == (200 if is_new else 403)

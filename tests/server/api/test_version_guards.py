"""Tests the reads that can meet an old state, each just before a state version and at it."""

import pytest

from nodestate.acl.namespace_ages import ages_for
from nodestate.acl.permissions import NOTHING
from nodestate.model import versions
from tests.build import new_state, set_version
from tests.fakes import as_old_release
from tests.fsm.versions import around
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.working import run_job, submit

NODE_PATH = f"/v1/node/{NODE_ID}"


@around(versions.NAMESPACES_VERSION)
async def test_a_namespace_has_the_job_tables_index_until_the_upgrade(
    api, version, is_new
):
    set_version(api.replica.state(), version)
    with as_old_release():
        job_index = (await submit(api)).index

    for path in "/v1/namespaces", "/v1/namespace/default":
        assert (await api.get(path)).index == (1 if is_new else job_index)


async def test_the_index_of_a_namespace_stays_when_another_is_written(api):
    await api.put("/v1/namespace", {"Name": "other"})

    assert (await api.get("/v1/namespace/default")).index == 1


@around(versions.NAMESPACES_VERSION)
def test_namespace_ages_apply_only_from_their_state_version_on(version, is_new):
    assert (ages_for(new_state(version=version), NOTHING) is not None) is is_new


def catch_up_to(api, monkeypatch, version):
    """Let the server find this version once it has caught up with the leader."""

    async def catch_up(*, deadline_s):
        set_version(api.replica.state(), version)
        return api.replica.applied_index()

    monkeypatch.setattr(api.replica, "wait_until_linearizable", catch_up)


@pytest.mark.parametrize(
    ("version", "is_new"),
    [(versions.ADMISSIONS_VERSION - 1, False), (versions.LATEST_VERSION, True)],
)
async def test_a_task_gets_no_token_if_an_older_snapshot_is_restored_meanwhile(
    api, monkeypatch, version, is_new
):
    await run_job(api)
    (id_,) = api.replica.state().allocations

    body = {"SecretID": SECRET, "AllocID": id_}
    await api.put(f"{NODE_PATH}/task-tokens", body)  # admits the node
    catch_up_to(api, monkeypatch, version)
    answer = await api.put(f"{NODE_PATH}/task-tokens", body)

    assert answer.status == (200 if is_new else 403)

"""Tests writes at a server whose state is older than `OLDEST_LIVE_VERSION`."""

import asyncio

import pytest

from nodestate.fsm import settings
from nodestate.model import versions
from nodestate.model.command import DeleteTokens, UpsertNamespace
from nodestate.model.versions import LATEST_VERSION, NOT_LIVE, OLDEST_LIVE_VERSION
from nodestate.server.calls.caller import VERSION_S_MAX
from tests.build import job_body, node_body, set_version
from tests.server.api.conftest import NODE_PATH, SECRET
from tests.server.api.working import run_job

LIMITED = {"Node": node_body(NodeMaxAllocs=7)}
# Each request, by a text that its command has only if nothing was dropped.
WRITES = {
    "node_max_allocs=7": ("PUT", "/v1/nodes", LIMITED),
    "note='why'": ("PUT", f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"}, {"X-Nodestate-Reason": "why"}),
    "source=JobSource": ("PUT", "/v1/jobs", {"Job": job_body(), "Submission": {"Source": "a"}}),
    "no_shutdown_delay=True": ("DELETE", "/v1/job/web?no_shutdown_delay=true"),
    "removed_ids=('a',)": ("PUT", f"{NODE_PATH}/services", {"SecretID": SECRET, "Deregister": ["a"]}),
    "PutVariable": ("PUT", "/v1/var/a", {"Items": {"a": "b"}}),
}  # fmt: skip


async def held(api, *request):
    """Send a request, and return its task a second before its deadline."""
    asking = asyncio.create_task(api.ask(*request))
    await api.until(lambda: asking.done() or api.services.polling_count)
    await api.clock.step(api.services.config.propose_timeout_s - 1)
    return asking


@pytest.mark.sweep
@pytest.mark.parametrize("kept", WRITES)
async def test_a_write_waits_for_the_raise_and_keeps_all_its_fields(api, kept):
    await run_job(api)
    set_version(api.replica.state(), 4)
    index = api.replica.applied_index()

    asking = await held(api, *WRITES[kept])
    assert api.replica.applied_index() == index
    set_version(api.replica.state(), LATEST_VERSION)
    await api.pass_time(asking, 0.1)

    answer = await asking
    assert answer.status == 200, answer.text
    assert kept in repr(api.proposer.commands[-1])


@pytest.mark.sweep
@pytest.mark.parametrize("kept", WRITES)
async def test_a_write_gets_503_with_the_cause_if_the_state_stays_old(api, kept):
    await run_job(api)
    set_version(api.replica.state(), OLDEST_LIVE_VERSION - 1)
    index = api.replica.applied_index()

    asking = await held(api, *WRITES[kept])
    await api.clock.step(1)

    answer = await asking
    assert (answer.status, answer.text, answer.outcome) == (503, NOT_LIVE, "none")
    assert api.replica.applied_index() == index
    assert api.services.keyring.ciphers() == []


@pytest.mark.parametrize(("is_caught_up", "status"), [(True, 200), (False, 503)])
async def test_a_replica_below_the_latest_version_takes_writes_once_it_has_caught_up(
    api, monkeypatch, is_caught_up, status
):
    """While it replays, the cluster may be at the next version already."""
    monkeypatch.setattr(versions, "LATEST_VERSION", LATEST_VERSION + 1)
    api.replica.caught_up = is_caught_up

    asking = await held(api, "PUT", "/v1/nodes", LIMITED)
    await api.clock.step(1)

    assert (await asking).status == status


async def test_a_stopping_server_ends_the_wait_for_the_raise_with_503(api):
    set_version(api.replica.state(), 0)
    asking = await held(api, "PUT", "/v1/nodes", LIMITED)

    api.services.is_stopping = True
    await api.clock.step(0.1)

    assert (await asking).status == 503


async def test_a_token_that_is_deleted_during_the_wait_is_refused(acl_api):
    api = acl_api
    token = {"X-Nomad-Token": (await api.put("/v1/acl/bootstrap")).json["SecretID"]}
    state = api.replica.state()
    set_version(state, 5)
    asking = await held(api, "PUT", "/v1/var/a", {"Items": {"a": "b"}}, token)

    api.replica.apply(DeleteTokens(at_ns=1, accessor_ids=tuple(state.acl_tokens)))
    set_version(state, LATEST_VERSION)
    await api.clock.step(0.1)

    assert (await asking).status == 403
    assert api.services.keyring.ciphers() == []


@pytest.mark.parametrize(
    ("is_raised", "waited_s"), [(True, 0.5), (False, VERSION_S_MAX)]
)
async def test_a_command_of_the_next_version_waits_briefly_for_the_raise(
    api, monkeypatch, is_raised, waited_s
):
    """A new cluster passes through the oldest live version until all its servers have connected."""
    monkeypatch.setattr(settings, "LATEST_VERSION", LATEST_VERSION + 1)
    monkeypatch.setattr(UpsertNamespace, "since", LATEST_VERSION + 1)
    if is_raised:
        state = api.replica.state()
        api.clock.call_later(waited_s, lambda: set_version(state, LATEST_VERSION + 1))
    began_s = api.clock.monotonic_s()

    await api.within(2 * VERSION_S_MAX, api.put("/v1/namespace", {"Name": "a"}))

    assert api.clock.monotonic_s() - began_s == pytest.approx(waited_s, abs=0.2)

"""Tests `job erase` against the real API, with fakes behind the handlers."""

import pytest

from nodestate.cli.job import erasures
from nodestate.interfaces import ServerAddress
from tests.cli.test_history import typed  # noqa: F401  a fixture
from tests.server.api.test_erasures import purge_all, writing_behind
from tests.server.api.working import submit

# ruff: noqa: F811  fixtures


@pytest.fixture(autouse=True)
async def purged(api, monkeypatch):
    monkeypatch.setattr(erasures, "LOOKS_APART_S", 0.001)
    await submit(api)
    await purge_all(api, "web")


async def test_job_erase_reports_success_and_warns_that_the_journal_remains(api, typed):
    async with writing_behind(api):
        ran = await typed("job erase -yes -m leaked web")

    assert (ran.code, ran.out.startswith('Erased the past of job "web"')) == (0, True)
    assert "journal" in ran.err
    assert "leaked" in (await typed("history job web")).out
    assert (await typed("job erase -status")).code == 0


async def test_job_erase_names_an_unreachable_server_and_claims_no_success(api, typed):
    servers = [*api.leadership.servers(), ServerAddress("server2", "", "")]
    api.leadership.servers = lambda: servers
    for line in ("job erase -yes -timeout 0 web", "job erase -status"):
        ran = await typed(line)

        assert ran.code == 2
        assert "server2: it does not answer" in ran.out
        assert "Erased" not in ran.out


@pytest.mark.sweep
@pytest.mark.parametrize("line", ["-yes wob", "-yes -namespace other web", "web"])
async def test_an_unknown_job_or_a_missing_confirmation_erases_nothing(
    api, typed, line
):
    ran = await typed(f"job erase {line}")

    assert (ran.code, api.replica.state().erasures) == (1, {})


async def test_job_erase_warns_that_a_registered_jobs_current_version_stays(api, typed):
    await submit(api)

    assert "version is not erased" in (await typed("job erase -yes -timeout 0 web")).err

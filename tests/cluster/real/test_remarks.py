"""Tests how the lab judges real servers that log a loss, or are slow."""

import subprocess
import sys

import pytest

from cluster.history import LAB_WORKS, History, read_history
from cluster.real import stage as real_stage
from cluster.real.run import recording, stage_for, wait_for_cluster
from cluster.real.stage import NO_EXCEPTION, NO_LOGGED_LOSS
from cluster.scenario import Scenario
from nodestate.raft.core import ENTRIES_LOST
from nodestate.server.leader.guard import SERVICE_FAILED
from nodestate.server.leader.rekeying import NOT_REKEYED
from nodestate.wire.doctor import JOURNAL_LOST

ALONE = Scenario(name="alone", servers=1)


@pytest.mark.parametrize("loss", [ENTRIES_LOST, JOURNAL_LOST])
def test_a_logged_loss_is_recorded_as_a_violation_only_once(loss, tmp_path):
    stage = stage_for(ALONE, tmp_path)
    log = stage.members["server1"].files.log_path
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text(f'{{"event": "started"}}\n{{"event": "{loss}"}}\n')

    for promises in ([NO_LOGGED_LOSS], []):
        with recording(stage) as path:
            pass
        assert [one.promise for one in read_history(path).remarks] == promises


def test_the_labs_patterns_match_the_leaders_log_messages():
    assert real_stage.RAISED.search(SERVICE_FAILED)
    assert real_stage.CAUSED_BY_FAULT.search(NOT_REKEYED)


SETS_A_JOB_ASIDE = """
import sys, structlog
from nodestate.errors import JournalError
from nodestate.system.logs import LogFeed, configure_logging
configure_logging("info", "json", sys.stdout, LogFeed())
structlog.get_logger().exception("evaluation failed", exc_info={}("x"), set_aside=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "promises"), [("KeyError", [NO_EXCEPTION]), ("JournalError", [])]
)
def test_a_job_set_aside_is_a_violation_unless_a_fault_caused_it(
    error, promises, tmp_path
):
    stage = stage_for(ALONE, tmp_path)
    log = stage.members["server1"].files.log_path
    log.parent.mkdir(parents=True, exist_ok=True)
    program = SETS_A_JOB_ASIDE.format(error)

    with recording(stage) as path:
        log.write_bytes(subprocess.check_output([sys.executable, "-c", program]))

    assert [one.promise for one in read_history(path).remarks] == promises


@pytest.mark.release
async def test_a_damaged_server_that_does_not_serve_in_time_is_a_lab_failure(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(real_stage, "START_S_MAX", 0)
    stage, history = stage_for(ALONE, tmp_path), History()
    stage.record = history.add

    async with stage.running():
        await wait_for_cluster(stage)
        effect = await stage.damage("server1", lambda files: (min(files), b"damaged"))
        await wait_for_cluster(stage)

    assert not effect
    assert [one.promise for one in history.remarks] == [LAB_WORKS]


@pytest.mark.release
async def test_the_answer_to_a_failed_admin_request_is_kept(tmp_path):
    stage = stage_for(ALONE, tmp_path)

    async with stage.running():
        await wait_for_cluster(stage)
        assert not await stage.administer("server1", "remove", "server1")

    assert stage.errand_answers["remove", "server1"].startswith("server1 answered 4")

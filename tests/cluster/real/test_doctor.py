"""Tests how the lab finds out which faults a machine allows, and skips the others."""

import sys

from cluster.__main__ import main
from cluster.faults.catalogue import CATALOGUE
from cluster.real.doctor import Finding, Health, examine, to_text
from cluster.stage import Engine


def test_a_machine_that_forbids_a_private_network_skips_faults_that_need_one():
    health = Health((Finding(0, "Python", ""), Finding(2, "a network", "forbidden")))

    skipped = health.skipped()

    assert skipped["lose"] == "a network: forbidden"
    assert "kill" not in skipped
    assert "forbidden" in to_text(health)


def test_faults_that_the_real_engine_lacks_are_always_skipped():
    absent = {
        name for name, fault in CATALOGUE.items() if Engine.REAL not in fault.engines()
    }

    assert Health(()).skipped().keys() == absent


def test_faults_are_listed_with_meanings_and_arguments():
    text = " ".join(to_text(Health(())).split())

    assert all(one.meaning in text for one in CATALOGUE.values() if one.engines())
    assert 'action="sync" (write | sync | create | remove)' in text


def test_operations_are_listed_with_their_keys(capsys):
    assert main(["doctor", "--operations"]) == 0

    assert "at_ms, op, server, job, is_purge=false" in capsys.readouterr().out


def test_the_doctor_has_findings_for_each_level_of_the_lab_on_this_machine():
    findings = examine().findings

    assert {one.rung for one in findings} == {0, 1, 2}
    assert (findings[0].problem == "") is (sys.platform == "linux")

"""Tests what is kept and what is masked when answers are normalized so that two runs
can be compared.
"""

import pytest

from tests.compat.normal import differences, normal

ID = "f7476465-4d6e-c0de-26d0-e383c49be941"
OTHER = "f7470000-1111-2222-3333-444444444444"


def allocation(**fields):
    return {
        "ID": ID,
        "Name": "web.grp[1]",
        "NodeName": "alpha",
        "ModifyIndex": 12,
        "CreateTime": 5,
        "ClientStatus": "running",
        "NextAllocation": "",
        **fields,
    }


def found(wanted, other):
    return [*differences(normal(wanted), normal(other))]


@pytest.mark.parametrize(
    "fields",
    [
        {"ID": OTHER},
        {"Name": "web.grp[0]", "NodeName": "beta"},
        {"ModifyIndex": 99, "CreateTime": 77},
    ],
)
def test_fields_that_differ_from_run_to_run_are_not_compared(fields):
    assert found(allocation(), allocation(**fields)) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"ClientStatus": "complete"},
        {"NextAllocation": OTHER},
        {"Name": "web.other[1]"},
        {"ModifyIndex": 0},
        {"NodeName": ""},
        {"Extra": None},
        {"CreateTime": "5"},
    ],
)
def test_a_difference_in_any_other_field_is_found(fields):
    assert found(allocation(), allocation(**fields)) != []
    assert found([allocation()], [allocation(**fields)]) != []


def test_lists_are_compared_by_kinds_of_record_and_not_by_count_or_order():
    one, other = allocation(), allocation(ClientStatus="lost")

    assert found([one, other], [other, allocation(ID=OTHER), one]) == []
    assert found([one, other], [one]) != []
    assert found([one], [one, other]) != []


def test_metrics_are_compared_by_their_keys_and_not_their_numbers():
    metric = {"NodesEvaluated": 3, "Scores": None}

    assert (
        found({"Metrics": metric}, {"Metrics": {**metric, "NodesEvaluated": 5}}) == []
    )
    assert found({"Metrics": metric}, {"Metrics": {**metric, "Scores": {}}}) != []
    assert found({"Metrics": metric}, {"Metrics": {"NodesEvaluated": 3}}) != []

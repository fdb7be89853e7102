"""The ledger hides no kind of fault that was not tried."""

from cluster.faults.catalogue import CATALOGUE
from cluster.ledger import LedgerLine, describe, describe_line, ledger
from cluster.stage import Engine


def test_every_kind_has_its_line_with_counts_or_a_reason():
    lines = {line.fault: line for line in ledger(Engine.SIM, {"kill": 3}, {"kill": 2})}

    assert set(lines) == {name for name, fault in CATALOGUE.items() if fault.number}
    assert describe_line(lines["kill"]).split() == [
        "1",
        "kill",
        "3",
        "done",
        "2",
        "noticed",
    ]
    assert "0 done" in describe_line(lines["pause"])
    assert "none: a server never forks" in describe_line(lines["orphan"])


def test_kinds_that_were_not_done_are_named_together():
    lines = [
        LedgerLine(1, "kill", 3, 2),
        *(LedgerLine(n, f"k{n}", 0, 0) for n in (2, 3)),
    ]

    first, second = describe(lines).splitlines()

    assert first == describe_line(lines[0])
    assert second == "  not done this time: k2, k3"

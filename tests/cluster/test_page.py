"""Tests the HTML report of a lab run: how it words the result, and the data for its timeline."""

import json
import re
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.checkers.verdicts import Wrong, held, inconclusive, violated
from cluster.commands import report
from cluster.commands.report import to_page
from cluster.faults.catalogue import CATALOGUE
from cluster.history import ABSENT, NEVER, Answer, Fault, History, Run, Verb
from cluster.imagined import Drawn, draw_history
from cluster.stage import Engine
from tests.cluster.told import told


def data_of(text: str) -> Any:
    (content,) = re.findall(r'id="data">(.*?)</script>', text, re.DOTALL)
    return json.loads(content)


def test_the_page_has_no_placeholder_left_and_no_external_resource():
    text = to_page(draw_history(1, Drawn(50)), [held("a", 1)])

    assert "{{" not in text
    assert not re.search(r"https?://|<link|src=", text)


@pytest.mark.parametrize(
    ("verdicts", "headline"),
    [
        ([held("a", 1), held("b", 1)], "✓ Every judged promise held"),
        ([held("a", 1), inconclusive("b", "why")], "? Inconclusive: b"),
        ([inconclusive("b", ""), violated("c", [Wrong(what="w")], 1)], "✗ Violated: c"),
        ([], "? Inconclusive: nothing was checked"),
    ],
)
def test_the_headline_is_the_worst_verdict(verdicts, headline):
    assert f"<h1>{headline}</h1>" in to_page(History(), verdicts)


def test_a_violation_says_what_it_contradicts_and_how_to_see_it_again():
    read = told(Verb.READ, 5, 6, seen=ABSENT, server="server1")
    history = History(
        operations=[read], run=Run(engine="real", replay="again --seed 1")
    )
    wrong = Wrong(what="op9: it is wrong", op="op9", contradicts=("op5",))

    text = to_page(history, [violated("a", [wrong], 1)])

    assert "op9: it is wrong" in text
    assert "op5: read n on server1, done, saw absent" in text
    assert "<code>again --seed 1</code>" in text


def test_text_from_the_history_is_html_escaped():
    evil = "</script><b>&"
    history = History(
        operations=[told(Verb.READ, 1, 2, node=evil)],
        faults=[Fault(kind=evil, targets=(evil,), began_ns=1, observed=evil)],
        run=Run(engine=evil, replay=evil, versions={evil: evil}),
    )

    text = to_page(history, [violated(evil, [Wrong(what=evil)], 1)])

    assert evil not in text
    assert data_of(text)["operations"]["nodes"] == [evil]


def test_an_unfinished_operation_is_drawn_until_its_clients_next_one():
    lost = told(Verb.EVENT, 0, NEVER, client="c", answer=Answer.UNKNOWN)
    following = told(Verb.EVENT, 5_000_000, 9_000_000, client="c")

    columns = data_of(to_page(History(operations=[lost, following]), []))["operations"]

    assert columns["took"] == [5.0, 4.0]


def test_a_long_runs_sampled_operations_include_those_named_in_violations(monkeypatch):
    monkeypatch.setattr(report, "OPERATIONS_SHOWN_MAX", 100)
    history = draw_history(1, Drawn(1000))
    named = history.operations[501].op
    history.operations[501] = replace(history.operations[501], seen="x")

    data = data_of(to_page(history, [violated("a", [Wrong(what="", op=named)], 1)]))

    assert named in data["operations"]["op"]
    assert len(data["operations"]["op"]) <= 101


def test_a_page_placeholder_in_a_scenarios_name_is_not_substituted():
    history = History(run=Run(engine="real", scenario="{{data}}"))

    assert "{{data}}" in to_page(history, [])


def test_the_table_of_faults_hides_no_kind():
    text = report.fault_table(Engine.SIM, {"kill": 3}, {"kill": 2}, {"cut": "no knife"})
    played, rest = " ".join(text.split()).split(" not played this time:")
    untried, impossible = rest.split("cannot be played here:")

    assert all(kind.name in text for kind in CATALOGUE.values() if kind.number)
    assert played == "kill 3 injected 2 observed"
    assert "orphan a server never forks" in impossible
    assert "cut no knife" in impossible
    assert "pause" in untried


def test_the_page_begins_with_the_earliest_violation():
    early = [Wrong(what="later", at_ns=9 * 10**9), Wrong(what="cause", at_ns=10**9)]
    verdicts = [
        violated("a", [Wrong(what="of no time")], 1),
        violated("b", [Wrong(what="effect", at_ns=5 * 10**9)], 1),
        violated("c", early, 2),
    ]

    text = to_page(History(), verdicts)

    assert "Violated: c, and 2 more" in text
    assert "What was wrong first</h2><p>cause</p>" in text
    assert data_of(text)["focus"] == 1000
    assert "at 0.000 s" not in to_page(History(), verdicts[:1])


def test_an_ended_server_is_shown_with_its_reason():
    verdict = violated("a", [Wrong(what="s3 ended with 1:\nstarting\nno disk\n")], 1)

    assert "s3 ended with 1: no disk" in str(verdict)
    assert "s3 ended with 1: no disk" in to_page(History(), [verdict])

"""The report of a run: verdicts and faults as text, and one self-contained HTML page.

The page's text and tables are written here, so that the page can be read without JavaScript. The
script in `report.html` draws the timeline from embedded data; for a long run, that data has only a
sample of the operations.
"""

import argparse
import html
import itertools
import math
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.verdicts import Result, Verdict, Wrong, overall, to_text
from cluster.commands.arguments import caller_path
from cluster.faults.catalogue import CATALOGUE
from cluster.history import (
    NEVER,
    Answer,
    Fault,
    History,
    HistoryError,
    Operation,
    Verb,
    read_history,
)
from cluster.stage import Engine
from nodestate.local.ending import EXIT_FAILED, EXIT_OK, ClusterError

TEMPLATE: Final = Path(__file__).with_name("report.html")
OPERATIONS_SHOWN_MAX: Final = 100_000
TEXT_WIDTH: Final = 90
HEADLINES: Final = {
    Result.HELD: "Every judged promise held",
    Result.VIOLATED: "Violated",
    Result.INCONCLUSIVE: "Inconclusive",
}
MARKS: Final = {
    Result.HELD: "✓",
    Result.VIOLATED: "✗",
    Result.INCONCLUSIVE: "?",
    Result.NOT_JUDGED: "-",
}
EXIT_INCONCLUSIVE: Final = 2
EXIT_CODES: Final = {
    Result.HELD: EXIT_OK,
    Result.INCONCLUSIVE: EXIT_INCONCLUSIVE,
    Result.VIOLATED: EXIT_FAILED,
}
_WORST_FIRST: Final = tuple(reversed(Result))


def add_report_arguments(command: argparse.ArgumentParser) -> None:
    meaning = "where a run left its history (*.jsonl)"
    command.add_argument("directory", type=caller_path, metavar="DIR", help=meaning)


def run_report(options: argparse.Namespace) -> int:
    """Judge a run again, and return the exit code."""
    path: Path = options.directory
    found = list(path.glob("*.jsonl")) if path.is_dir() else [path]
    if len(found) != 1:
        raise ClusterError(f"{path} has {len(found)} histories (*.jsonl), expected one")
    try:
        history = read_history(found[0])
    except (OSError, HistoryError) as error:
        raise ClusterError(f"cannot read the history: {error}") from error
    return exit_code(report(history, found[0].parent))


def exit_code(verdicts: Sequence[Verdict]) -> int:
    return EXIT_CODES[overall(verdicts)]


def report(history: History, directory: Path) -> list[Verdict]:
    """Judge a history, print the verdicts, and write the page into a directory."""
    verdicts = _in_order(check_history(history))
    page = directory / TEMPLATE.name
    page.write_text(to_page(history, verdicts), "utf-8")
    print(f"{to_text(verdicts)}\nreport: {page}")
    return verdicts


def _in_order(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """Put the earliest violation first: later ones are often only its effects."""

    def with_earliest_first(verdict: Verdict) -> Verdict:
        if verdict.first is None:
            return verdict
        first, *others = sorted([verdict.first, *verdict.others], key=_seen_ns)
        return replace(verdict, first=first, others=tuple(others))

    return sorted(
        map(with_earliest_first, verdicts),
        key=lambda one: (_WORST_FIRST.index(one.result), _seen_ns(one.first)),
    )


def _seen_ns(wrong: Wrong | None) -> int:
    """Return when a violation was seen, or `NEVER` if it was found in the log afterwards."""
    return wrong.at_ns if wrong and wrong.at_ns else NEVER


def fault_table(
    engine: Engine,
    done: Mapping[str, int],
    noticed: Mapping[str, int],
    skipped: Mapping[str, str] | None = None,
) -> str:
    """Return how often each kind of fault was injected and observed, or why not."""
    lines, untried, impossible = [], [], []
    kinds = [kind for kind in CATALOGUE.values() if kind.number]
    for kind in sorted(kinds, key=lambda one: one.number):
        name = kind.name
        reason = (skipped or {}).get(name) if engine in kind.engines() else kind.absent
        if reason:
            impossible.append(f"    {name:17} {reason}")
        elif count := done.get(name):
            observed = noticed.get(name, 0)
            lines.append(f"  {name:17} {count:8,} injected {observed:8,} observed")
        else:
            untried.append(name)
    if untried:
        text = f"  not played this time: {', '.join(untried)}"
        lines += textwrap.wrap(text, TEXT_WIDTH, subsequent_indent="    ")
    if impossible:
        lines += ["  cannot be played here:", *impossible]
    return "\n".join(lines)


# The page


def to_page(history: History, verdicts: Sequence[Verdict]) -> str:
    result = overall(verdicts)
    ordered = _in_order(verdicts)
    first = next((one for one in ordered if one.first is not None), None)
    parts = {
        "title": html.escape(f"{HEADLINES[result]}: {_name_of(history)}"),
        "result": result.value,
        "headline": f"{MARKS[result]} {html.escape(_headline(result, ordered))}",
        "facts": html.escape(_facts(history)),
        "done": _what_was_done(history.faults),
        "culprit": "" if first is None else _culprit(first, history),
        "replay": _replay(history),
        "verdicts": "".join(map(_verdict_row, ordered)),
        "faults": _fault_rows(history.faults),
        "versions": _versions(history),
        "data": _embedded(_timeline(history, ordered)),
    }
    # Fill in all placeholders in one pass: a server's log may itself contain something like
    # `{{data}}`.
    return re.sub(
        r"{{(\w+)}}", lambda name: parts[name[1]], TEMPLATE.read_text("utf-8")
    )


def _name_of(history: History) -> str:
    return history.run.scenario or f"{history.run.engine} run"


def _headline(result: Result, verdicts: Sequence[Verdict]) -> str:
    promises = [one.promise for one in verdicts if one.result is result]
    if result is Result.HELD:
        return HEADLINES[result]
    more = f", and {len(promises) - 1} more" if len(promises) > 1 else ""
    name = promises[0] if promises else "nothing was checked"
    return f"{HEADLINES[result]}: {name}{more}"


def _facts(history: History) -> str:
    run, operations = history.run, history.operations
    clients = len({one.client for one in operations})
    name = _name_of(history)
    is_named = run.seed is None or str(run.seed) in name.split()
    seed = "" if is_named else f", seed {run.seed}"
    return (
        f"{name}{seed}: {len(run.servers)} servers ({run.engine}),"
        f" {_end_ns(history) / 1e9:,.1f} s, {len(operations):,} operations by"
        f" {clients} clients"
    )


def _what_was_done(faults: Iterable[Fault]) -> str:
    """Return an HTML list item for each kind of fault with its count, the most frequent first."""
    counts = Counter(one.kind for one in faults if not one.skipped)
    if not counts:
        return "<li>nothing</li>"
    return "".join(
        f"<li>{html.escape(kind.replace('_', ' '))}"
        f"{f' <b>&times;{count}</b>' if count > 1 else ''}</li>"
        for kind, count in counts.most_common()
    )


def _culprit(verdict: Verdict, history: History) -> str:
    """Return the HTML for the first violation, and what it contradicts."""
    assert verdict.first is not None
    first = verdict.first
    against = "".join(
        f"<li>{html.escape(_explain(one, history))}</li>" for one in first.contradicts
    )
    beside = f"<p>It contradicts</p><ul>{against}</ul>" if against else ""
    when = f" at {first.at_ns / 1e9:,.3f} s" if _seen_ns(first) < NEVER else ""
    return (
        '<section class="culprit"><h2>What was wrong first</h2>'
        f"{_words(first)}{beside}"
        f'<p><button type="button" id="show">Show it in the timeline</button>'
        f"{when}</p></section>"
    )


def _words(wrong: Wrong) -> str:
    """Return a violation as HTML: its summary, with the rest folded away."""
    first = html.escape(wrong.summary)
    others = html.escape(wrong.what.partition("\n")[2])
    if not others:
        return f"<p>{first}</p>"
    return (
        f"<p>{first}</p><details><summary>more</summary><pre>{others}</pre></details>"
    )


def _explain(name: str, history: History) -> str:
    """Describe the operation or entry that a verdict names."""
    for one in history.operations:
        if one.op == name:
            when = f"{one.called_ns / 1e9:.4f} s"
            saw = f", saw {one.seen}" if one.seen else ""
            at = f" at {one.index}" if one.index else ""
            what = f"{one.verb} {one.node or 'the list'} on {one.server}"
            return f"{name}: {what}, {one.answer}{saw}{at}, called at {when}"
    for entry in history.entries:
        if name == f"entry {entry.index}":
            changes = ", ".join(f"{one.verb} {one.node}" for one in entry.changes)
            return f"{name} of the log: {changes or 'nothing about nodes'}"
    return name


def _replay(history: History) -> str:
    if not history.run.replay:
        return ""
    command = html.escape(history.run.replay)
    return f"<p>To see it again:</p><pre><code>{command}</code></pre>"


def _verdict_row(verdict: Verdict) -> str:
    details = html.escape(verdict.reason)
    if verdict.first is not None:
        wrong = [verdict.first, *verdict.others]
        items = "".join(f"<li>{_words(one)}</li>" for one in wrong)
        details = f"{verdict.wrong_count:,} times<ol>{items}</ol>"
    return (
        f'<tr class="{verdict.result.name.lower()}"><th scope="row">{html.escape(verdict.promise)}'
        f"</th><td><span>{MARKS[verdict.result]} {verdict.result}</span></td>"
        f"<td>{verdict.checked_count:,} {html.escape(verdict.unit)}</td>"
        f"<td>{details}</td></tr>"
    )


def _fault_rows(faults: Sequence[Fault]) -> str:
    """Return a row for each kind of fault: how often it was done, seen, or skipped."""
    rows = []
    by_kind = sorted(faults, key=lambda one: one.kind)
    for kind, group in itertools.groupby(by_kind, key=lambda one: one.kind):
        all_of_kind = list(group)
        done = [one for one in all_of_kind if not one.skipped]
        seen = [one.observed for one in done if one.observed]
        skipped = next((one.skipped for one in all_of_kind if one.skipped), "")
        evidence = f"skipped: {skipped}" if not done else (seen or ["nothing"])[0]
        state = "" if len(seen) == len(done) > 0 else ' class="inconclusive"'
        rows.append(
            f'<tr{state}><th scope="row">{html.escape(kind.replace("_", " "))}</th>'
            f"<td>{len(done)}</td><td>{len(seen)}</td>"
            f"<td>{html.escape(evidence)}</td></tr>"
        )
    return "".join(rows) or '<tr><td colspan="4">none</td></tr>'


def _versions(history: History) -> str:
    run = history.run
    facts = {**run.versions, "engine": run.engine, "began": run.began_at}
    facts["seed"] = "" if run.seed is None else str(run.seed)
    return "".join(
        f"<dt>{html.escape(name)}</dt><dd>{html.escape(value)}</dd>"
        for name, value in facts.items()
        if value
    )


def _embedded(data: object) -> str:
    """Return JSON for a script element; `<` is escaped so that no text can close it."""
    return msgspec.json.encode(data).decode().replace("<", "\\u003c")


# The timeline


def _end_ns(history: History) -> int:
    """Return the time of the run's last event, where the timeline ends."""
    moments = [history.run.duration_ns, history.run.healed_ns]
    moments += [max(op.called_ns, _closed(op.returned_ns)) for op in history.operations]
    moments += [one.at_ns for one in history.servers[-1:]]
    moments += [max(one.began_ns, _closed(one.ended_ns)) for one in history.faults]
    return max(moments)


def _closed(moment_ns: int) -> int:
    return 0 if moment_ns >= NEVER else moment_ns


def _timeline(history: History, verdicts: Sequence[Verdict]) -> dict[str, Any]:
    """Return the data from which the page draws its timeline; times are in milliseconds."""
    end_ns = _end_ns(history)
    firsts = [one.first for one in verdicts if one.first is not None]
    wrong = {one.op for one in firsts}
    against = {op for one in firsts for op in one.contradicts}
    shown = _choose(history.operations, wrong | against)
    return {
        "end": end_ns / 1e6,
        "healed": history.run.healed_ns / 1e6,
        "operations": _columns(shown, end_ns),
        "share": len(shown) / max(1, len(history.operations)),
        "wrong": sorted(wrong),
        "against": sorted(against),
        "focus": _closed(min(map(_seen_ns, firsts), default=0)) / 1e6,
        "faults": [
            [
                one.began_ns / 1e6,
                min(one.ended_ns, end_ns) / 1e6,
                one.kind.replace("_", " "),
                ", ".join(one.targets),
                one.observed,
            ]
            for one in history.faults
            if not one.skipped
        ],
        "servers": _roles(history, end_ns),
    }


def _choose(operations: Sequence[Operation], named: set[str]) -> list[Operation]:
    """Return an even sample in call order, plus the operations in `named`."""
    step = math.ceil(len(operations) / OPERATIONS_SHOWN_MAX)
    ordered = sorted(operations, key=lambda one: one.called_ns)
    return [one for at, one in enumerate(ordered) if at % step == 0 or one.op in named]


def _columns(operations: Sequence[Operation], end_ns: int) -> dict[str, Any]:
    """Return operations as columns; strings become indexes into a table."""
    columns: dict[str, Any] = {
        "op": [one.op for one in operations],
        "called": [round(one.called_ns / 1e6, 3) for one in operations],
        "took": _durations_ms(operations, end_ns),
        "index": [one.index for one in operations],
    }
    for name in ("client", "verb", "node", "server", "answer", "seen"):
        values = [getattr(one, name) for one in operations]
        ordered = sorted(set(values), key=lambda text: (len(text), text))  # c2, c10
        texts = {text: number for number, text in enumerate(ordered)}
        columns[name] = [texts[value] for value in values]
        columns[f"{name}s"] = list(texts)
    columns["kind"] = [_kind_of(one) for one in operations]
    return columns


def _durations_ms(operations: Sequence[Operation], end_ns: int) -> list[float]:
    """Return durations; an unanswered operation lasts until its client's next call."""
    next_call_ns: dict[str, int] = {}
    durations = []
    for one in reversed(operations):
        gone_on_ns = next_call_ns.get(one.client, end_ns)
        next_call_ns[one.client] = one.called_ns
        until_ns = gone_on_ns if one.returned_ns >= NEVER else one.returned_ns
        durations.append(round((until_ns - one.called_ns) / 1e6, 3))
    return durations[::-1]


def _kind_of(operation: Operation) -> int:
    """Return an operation's class: 0 read, 1 write, 2 refused, 3 failed, 4 unknown."""
    if operation.answer is Answer.DONE:
        return 0 if operation.verb is Verb.READ else 1
    return {Answer.FAILED: 3, Answer.UNKNOWN: 4}.get(operation.answer, 2)


def _roles(history: History, end_ns: int) -> Mapping[str, list[list[Any]]]:
    """Return each server's changes of role and term, with their times."""
    roles: dict[str, list[list[Any]]] = {name: [] for name in history.run.servers}
    for state in history.servers:
        spans = roles.setdefault(state.server, [])
        if not spans or spans[-1][1:] != [state.role, state.term]:
            spans.append([min(state.at_ns, end_ns) / 1e6, state.role, state.term])
    return roles

"""Writes the report of `nodestate test`, as text, as JSON or as JUnit XML.

Each format includes the command lines that replay the reported runs.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

from nodestate.cli.named_files import is_stream
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    as_json,
)
from nodestate.cli.terminal import counted
from nodestate.errors import system_reason
from nodestate.formats.texts import is_pipe
from nodestate.model.encoding import encode_json
lazy from nodestate.testing.fault_table import FAULTS
lazy from nodestate.testing.search import Result, Search

OUTPUT_LINES_MAX: Final = 5
NO_WRITE: Final = (
    "Warning: the command sent no write to NOMAD_ADDR or NODESTATE_ADDR. If it is meant to "
    "write, it may be talking to another cluster than the test's: look for an address in its "
    "code or configuration. To judge a daemon that only reads, give -check."
)
_HEADINGS: Final = {
    "warning": "Warning, which -strict counts: ",
    "unrepeated": "Once in two tries, so no finding: ",
}
_REPLAYED_FLAGS: Final = (
    "setup", "check", "nodes", "snapshot", "policy", "timeout", "meanwhile", "port",
)  # fmt: skip
_NOT_IN_XML: Final = re.compile("[^\t\n -\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def stub_names(session: Session) -> list[str]:
    names = [x.strip() for one in session.args.stub or () for x in one.split(",")]
    for name in names:
        if not re.fullmatch(r"\w[\w.+-]{0,99}", name):
            raise session.refuse(
                f'-stub takes the names of programs on the PATH, without a folder, not "{name}"'
            )
    return names


def expects_write(session: Session) -> bool:
    """Say whether a command without a write is suspect. A projection has none, but a `-check`."""
    return not (session.args.daemon and session.args.check)


def write_report(
    session: Session, search: Search, results: Sequence[Result], untried: int
) -> int:
    verdicts = Counter(one.verdict for one in results)
    # With -shutdown, a command that sends no write gets a finding, which shows its output.
    is_explained = search.needs_own_node or session.args.shutdown
    lacks_write = expects_write(session) and not search.write_count
    notes = [NO_WRITE] if lacks_write and not is_explained else []
    notes += [f"Warning: {one}" for one in search.doubts()]
    _write_junit(session, results, notes)
    console = session.console
    say = console.error if _is_junit_output(session) else console.output
    if session.args.json:
        report = {
            "Findings": verdicts["finding"],
            "Warnings": verdicts["warning"],
            "Writes": search.write_count,
            "Untried": untried,
            "Ignored": search.expected.ignored,
            "NotCompared": [*search.gaps()],
            "Runs": [_as_json(session, one) for one in results],
        }
        if notes:
            report["Notes"] = notes
        say(as_json(encode_json(report)))
    else:
        warnings = verdicts["warning"] + len(notes)
        summary = (
            f"\n{counted(verdicts['finding'], 'finding')} in {counted(len(results), 'run')} of "
            f"{counted(search.write_count, 'write')}; the command exited with an error in "
            f"{counted(verdicts['failed'], 'run')}; {counted(warnings, 'warning')}"
            f"{f'; -runs left {untried} untried' if untried else ''}"
        )
        lines = [*_lines(session, search, results), *(f"\n{one}" for one in notes)]
        say("\n".join([*lines, summary]))
    if verdicts["unreached"] == len(results):
        raise CommandError("No fault hit a write, so nothing was tested")
    return EXIT_FAILED if verdicts["finding"] else EXIT_OK


def _blocks(session: Session, results: Sequence[Result]) -> Iterator[str]:
    """Yield the text of each reported run.

    Of several runs that did the same harm, only the first is described; the others are just named.
    """
    alike: dict[object, list[Result]] = {}
    for one in results:
        if one.verdict in ("finding", "warning", "unrepeated") or session.args.replay:
            alike.setdefault((one.verdict, one.harms or one.trial), []).append(one)
    for first, *others in alike.values():
        heading = _HEADINGS.get(first.verdict, "")
        yield f"\n{heading}{first.text}\n{_details(session, first)}"
        if others:
            yield f"  also with: {', '.join(one.trial.name for one in others)}"


def _lines(
    session: Session, search: Search, results: Sequence[Result]
) -> Iterator[str]:
    yield from _blocks(session, results)
    left: dict[str, list[str]] = {}
    for one in results:
        for text in one.left_behind:
            left.setdefault(text, []).append(one.trial.name)
    if left:
        yield "\nLeft behind by runs in which the command exited with an error:"
        yield from (f"  {text} ({', '.join(names)})" for text, names in left.items())
    # These faults stop the command themselves.
    restarted = [
        one.trial.name
        for one in results
        if one.is_restarted
        and one.verdict == "passed"
        and one.trial.fault not in ("crash", "down", "new_cluster")
    ]
    if restarted:
        yield f"\nPassed only at a second start: {', '.join(restarted)}"
    if search.expected.ignored:
        yield "\nIgnored, since runs without faults differ in it:"
        yield from (f"  {text}" for text in search.expected.ignored)
    if gaps := [*search.gaps()]:
        yield "\nNot compared:"
        yield from (f"  {text}" for text in gaps)


def _details(session: Session, result: Result) -> str:
    output = result.ran.output.splitlines()
    lines = [f"request {n}: {one}" for n, one in enumerate(result.requests, 1)]
    if not session.args.replay:
        lines, output = [], output[-OUTPUT_LINES_MAX:]
    lines += [f"output: {one}" for one in output]
    if mend := _mend(result):
        lines.append(f"usual mend: {mend}")
    lines.append(f"replay: {_replay_line(session, result)}")
    # A replay command may span several lines. Only its first line may be indented.
    return "\n".join(f"  {one}" for one in lines)


def _mend(result: Result) -> str:
    is_wrong = result.verdict in ("finding", "warning", "unrepeated")
    return FAULTS[result.trial.fault].mend if is_wrong else ""


def _replay_line(session: Session, result: Result) -> str:
    words = ["nodestate", "test", "-replay", result.trial.name]
    for flag in _REPLAYED_FLAGS:
        if (value := getattr(session.args, flag)) is not None:
            words += f"-{flag}", str(value)
    switches = "acl", "again", "daemon", "shutdown" if session.args.shutdown else "self"
    words += [f"-{one}" for one in switches if getattr(session.args, one)]
    if stubs := stub_names(session):
        words += "-stub", ",".join(stubs)
    if result.verdict == "warning" or session.args.strict:
        words.append("-strict")
    return shlex.join([*words, "--", *session.args.program])


def _as_json(session: Session, result: Result) -> dict[str, object]:
    return {
        "Fault": result.trial.fault,
        "Write": result.trial.write,
        "Verdict": result.verdict,
        "Text": result.text,
        "ExitCode": result.ran.exit_code,
        "Output": result.ran.output,
        "LeftBehind": result.left_behind,
        "Mend": _mend(result),
        "Replay": _replay_line(session, result),
    }


def begin_junit(session: Session) -> None:
    """Report an error in the file of `-junit`, which remains if the search ends without a verdict.

    A bad path thus fails before the search. A stream cannot take back what it was sent, so
    `ending_junit_stream` reports that error there.
    """
    if not _is_junit_stream(session):
        _write_junit(session, [])


@contextmanager
def ending_junit_stream(session: Session) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if _is_junit_stream(session):
            _write_junit(session, [])
        raise


def _is_junit_output(session: Session) -> bool:
    name = session.args.junit
    return name is not None and session.console.is_output(name)


def _is_junit_stream(session: Session) -> bool:
    name = session.args.junit
    if name is None:
        return False
    return is_stream(session.console, name) or is_pipe(Path(name))


def _write_junit(
    session: Session, results: Sequence[Result], notes: Sequence[str] = ()
) -> None:
    """Write the results to the file of `-junit`, if that flag is given.

    Without results, the file reports an error.
    """
    if session.args.junit is None:
        return
    name = shlex.join(session.args.program)
    suite = Element("testsuite", name=name, tests=str(len(results) or 1))
    for one in results:
        case = SubElement(suite, "testcase", classname=name, name=one.trial.name)
        case.set("time", f"{one.ran.seconds:.3f}")
        if one.verdict == "finding":
            SubElement(case, "failure", message=one.text).text = _details(session, one)
        elif one.verdict in ("unreached", "unrepeated", "warning"):
            SubElement(case, "skipped", message=f"{one.verdict}: {one.text}")
    if not results:
        case = SubElement(suite, "testcase", classname=name, name="search")
        SubElement(case, "error", message="the search did not come to its end")
    if notes:
        SubElement(suite, "system-err").text = "\n".join(notes)
    for count in "failures", "errors", "skipped":
        cases = suite.findall(f"testcase/{count.removesuffix('s')}")
        suite.set(count, str(len(cases)))
    text = _NOT_IN_XML.sub("?", tostring(suite, encoding="unicode"))
    try:
        if _is_junit_output(session):
            with session.console.copying() as write:
                write(f"{text}\n".encode())
        else:
            mode = "a" if _is_junit_stream(session) else "w"
            with Path(session.args.junit).open(mode, encoding="utf-8") as file:
                file.write(f"{text}\n")
    except OSError as error:
        reason = system_reason(error)
        raise CommandError(f"-junit {session.args.junit}: {reason}") from None

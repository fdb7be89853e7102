"""`test`: searches a program for bugs that only faults show, or serves a cluster for tests."""

import asyncio
import logging
import os
import re
import shlex
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final
from xml.etree.ElementTree import Element, SubElement, tostring

from nodestate.cli.flags import Flag, duration, repeated, switch
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_USAGE,
    CommandError,
    Session,
    as_json,
    command,
    duration_flag,
)
from nodestate.cli.terminal import bar, counted
from nodestate.clock import SystemClock
from nodestate.errors import system_reason
from nodestate.model.encoding import encode_json

if TYPE_CHECKING:
    from nodestate.testing.search import Result, Search
    from nodestate.testing.trials import Trial

NODES_DEFAULT: Final = 3
RUNS_DEFAULT: Final = 200
OUTPUT_LINES_MAX: Final = 5
_OF_TOOL: Final = ("stub", "again", "meanwhile", "daemon")
_OF_SEARCH: Final = ("check", "faults", "runs", "replay", "json", "junit", *_OF_TOOL)
_TRIAL: Final = re.compile(r"(\w+)@(0|[1-9][0-9]{0,8})(?:\.([12]):(/\S*))?")
_NO_END: Final = (
    "The first run has not ended yet; {}. The command may be slow, or hang there. "
    "Only if it is not meant to end, add -daemon"
)
_NO_WRITE: Final = (
    "Warning: the command sent no write to NOMAD_ADDR or NODESTATE_ADDR. If it is meant to "
    "write, it may be talking to another cluster than the test's: look for an address in its "
    "code or configuration."
)
_DEFAULT_ADDRESSES: Final = "127.0.0.1:4646,localhost:4646"
_OF_SHELLS: Final = re.compile(r"[|&;<>]+|.*\$\{?(NOMAD|NODESTATE)_ADDR\b.*")
_NOT_IN_XML: Final = re.compile("[^\t\n -\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


@command(
    "test",
    "-setup 'nodestate job run backup.hcl' -- ./backup.sh",
    does="write",
    asks="nobody",
    program="behind --",
    error_code=EXIT_USAGE,
    flags=[
        Flag("setup", "<command>", "run once, to make the state that each run begins with"),
        Flag("check", "<command>", "run after each run; its failure is a finding"),
        Flag("nodes", "<n>", f"simulated nodes (default {NODES_DEFAULT}, or 0 with -snapshot)", kind=int),
        Flag("snapshot", "<file>", "begin with this state, of Nomad or nodestate"),
        repeated("stub", "stand in for these programs, such as ssh,aws, and judge their calls"),
        switch("again", "the command may be run again: do so after a crash or an error"),
        Flag("meanwhile", "<command>", "somebody else, who writes while the command works"),
        switch("daemon", "the command never ends, and should follow what -meanwhile does"),
        Flag("faults", "<names>", "only these, such as 503,fail_read; with all,purge,closed,late, warnings are findings"),
        Flag("runs", "<n>", f"try at most so many faults (default {RUNS_DEFAULT})", kind=int),
        duration("timeout", "a longer run hangs, or a daemon is late (default 5 times a clean run, at least 30s)"),
        Flag("replay", "<fault>@<write>", "try only this, and show the requests"),
        switch("json", "write the results as JSON"),
        Flag("junit", "<file>", "also write the results there, as JUnit XML"),
        switch("serve", "only keep the cluster up, with a control port, until the parent ends"),
    ],
)  # fmt: skip
def _test(session: Session) -> int:
    """Find the bugs of a command: run it on a test cluster with faults."""
    parent_pid = os.getppid()
    from nodestate.testing import control, runs, search, testbed, trials  # noqa: PLC0415  keeps help quick

    args, console = session.args, session.console
    _check_flags(session, control.NODES_MAX)
    setup, stubs = _words(session, "setup"), _stubs(session)
    tool = runs.Tool(
        command=args.program,
        check=_words(session, "check"),
        timeout_s=duration_flag(session, "timeout") / 1e9 or None,
        meanwhile=_words(session, "meanwhile"),
        again=args.again,
        daemon=args.daemon,
    )
    only = _replayed(session)
    named = args.faults.split(",") if args.faults else []
    faults = _faults(session, [only.fault] if only else named)
    # A command line of an earlier release keeps its exit code.
    asked = [*named, only.fault] if only else named
    has_new_fault = any(name not in trials.BASIC_FAULTS for name in asked)
    is_strict = has_new_fault or any(getattr(args, one) for one in _OF_TOOL)
    _write_junit(session, [])  # a bad path should not show only after the search
    nodes_default = 0 if args.snapshot else NODES_DEFAULT
    node_count = nodes_default if args.nodes is None else args.nodes
    # The servers' warnings to the testbed, such as of its checkpoint, are not for the user.
    logging.getLogger("nodestate.client").addHandler(logging.NullHandler())
    console.progress("Starting three servers")
    with (
        _orderly_end(),
        testbed.running_testbed(node_count, args.snapshot, session.environment) as bed,
        bed.stubbing(stubs),
    ):
        bed.set_up(setup)
        if args.serve:
            console.progress("")
            asyncio.run(control.serve(bed, parent_pid, console.output))
            return EXIT_OK
        searching = search.Search(bed, tool, is_strict=is_strict, named=asked)
        console.progress("Running the command twice without faults")
        searching.learn(
            on_long_run=lambda activity: console.error(_NO_END.format(activity)),
            on_no_write=lambda: console.error(
                f"{_NO_WRITE} It is now run again; Ctrl-C stops that."
            ),
        )
        planned = [only] if only else searching.trials(faults)
        chosen = planned[: args.runs or RUNS_DEFAULT]
        results = list(_play(session, searching, chosen))
    return _report(session, searching, results, len(planned) - len(chosen))


def _check_flags(session: Session, nodes_max: int) -> None:
    args = session.args
    if args.serve and (args.program or any(getattr(args, x) for x in _OF_SEARCH)):
        raise session.refuse(f"-serve takes no command, nor -{', -'.join(_OF_SEARCH)}")
    if not (args.serve or args.program):
        raise session.refuse("This command takes a command behind --, or -serve")
    if not 0 <= (args.nodes or 0) <= nodes_max:
        raise session.refuse(f"-nodes must be 0 to {nodes_max}")
    if args.runs is not None and args.runs < 1:
        raise session.refuse("-runs must be at least 1")
    named = (session.environment.get(x, "") for x in ("NODESTATE_ADDR", "NOMAD_ADDR"))
    addresses = ",".join((*named, _DEFAULT_ADDRESSES)).split(",")
    commands = [*args.program, args.setup, args.check, args.meanwhile]
    typed = " ".join(filter(None, commands))
    if any(_is_named(address, typed) for address in addresses):
        raise CommandError(
            "The command has the address of your own cluster in it, and was not run",
            hint="let the command read the variable: sh -c 'curl \"$NOMAD_ADDR/…\"'",
        )


def _is_named(address: str, text: str) -> bool:
    # A host without a port counts only with its scheme: a job may have the same name.
    address = address.strip(" /")
    host = address.rpartition("://")[2]
    return ":" in address and (host if ":" in host else address) in text


def _words(session: Session, flag: str) -> list[str]:
    """Split a command as a shell would, which then does nothing else."""
    try:
        words = shlex.split(getattr(session.args, flag) or "")
    except ValueError as error:
        raise session.refuse(f"-{flag}: {error}") from None
    if "-c" not in words and any(map(_OF_SHELLS.fullmatch, words)):
        raise session.refuse(f"-{flag} runs without a shell: write sh -c '…' for one")
    return words


def _stubs(session: Session) -> list[str]:
    names = [x.strip() for one in session.args.stub or () for x in one.split(",")]
    for name in names:
        if not re.fullmatch(r"\w[\w.+-]{0,99}", name):
            raise session.refuse(f'-stub takes names that the PATH finds, not "{name}"')
    return names


def _faults(session: Session, named: Sequence[str]) -> list[str]:
    """Return the faults that are named, or all that the flags allow."""
    from nodestate.testing.trials import FAULTS  # noqa: PLC0415  keeps help quick

    given = {flag for flag, value in vars(session.args).items() if value}
    allowed = [
        name
        for name, fault in FAULTS.items()
        if given.issuperset(fault.needs.flags) and given.isdisjoint(fault.needs.without)
    ]
    for name in named:
        if name == "all":
            continue
        if name not in FAULTS:
            raise session.refuse(f'No fault "{name}": there are {", ".join(FAULTS)}')
        if name not in allowed:
            raise session.refuse(f'The fault "{name}" needs {FAULTS[name].needs.text}')
    if not named or "all" in named:
        return allowed
    return [*dict.fromkeys(named)]


def _replayed(session: Session) -> "Trial | None":
    """Return the trial that `-replay` names, if any; its fault may still be unknown."""
    from nodestate.testing.trials import FAULTS, Trial  # noqa: PLC0415  keeps help quick

    if session.args.replay is None:
        return None
    if found := _TRIAL.fullmatch(session.args.replay):
        fault, write, read, path = found.groups("")
        trial = Trial(fault, int(write), int(read or 0), path)
        known = FAULTS.get(fault)
        if trial.read:
            is_whole = known is not None and known.hits_reads
        else:
            is_whole = trial.write > 0 and (known is None or known.hits_writes)
        if is_whole and fault != "all":
            return trial
    raise session.refuse(
        "-replay is a fault and a write, such as lose_answers@2 or fail_read@0.1:/v1/nodes"
    )


@contextmanager
def _orderly_end() -> Iterator[None]:
    """Stop the command and the servers on a signal too, and never crash with exit code 1."""
    ending = (signal.SIGTERM, signal.SIGHUP)
    before = [signal.signal(one, signal.default_int_handler) for one in ending]
    try:
        yield
    except (RuntimeError, OSError) as error:
        raise CommandError(f"Error of the test's cluster: {error}") from error
    finally:
        for number, handler in zip(ending, before, strict=True):
            signal.signal(number, handler)


def _play(
    session: Session, search: "Search", trials: Sequence["Trial"]
) -> Iterator["Result"]:
    console, clock = session.console, SystemClock()
    began_s, count = clock.monotonic_s(), len(trials)
    whole_s, done_s = sum(map(search.estimate_s, trials)), 0.0
    estimate = f"{counted(count, 'run')} with faults, in about {whole_s:.0f} s"
    if session.args.daemon:
        estimate += "; a finding adds twice the time limit"
    console.error(estimate)
    for number, trial in enumerate(trials):
        if trial.fault in search.ended_faults:
            whole_s -= search.estimate_s(trial)
            continue
        pace = (clock.monotonic_s() - began_s) / done_s if done_s else 1
        left = f"about {pace * (whole_s - done_s):.0f} s left"
        console.progress(f"{bar(number, count)} {left}: {trial.name}")
        done_s += search.estimate_s(trial)
        result = search.play(trial)
        console.error(f"{number + 1}/{count} {result.verdict}: {result.text}")
        yield result


def _report(
    session: Session, search: "Search", results: Sequence["Result"], untried: int
) -> int:
    verdicts = Counter(one.verdict for one in results)
    notes = [] if search.write_count else [_NO_WRITE]
    notes += [f"Warning: {one}" for one in search.doubts()]
    _write_junit(session, results, notes)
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
        session.console.output(as_json(encode_json(report)))
    else:
        warnings = verdicts["warning"]
        summary = (
            f"\n{counted(verdicts['finding'], 'finding')} in {counted(len(results), 'run')} of "
            f"{counted(search.write_count, 'write')}; the command exited with an error in "
            f"{counted(verdicts['failed'], 'run')}"
            f"{'; ' + counted(warnings, 'warning') if warnings else ''}"
            f"{f'; -runs left {untried} untried' if untried else ''}"
        )
        lines = [*_lines(session, search, results), *(f"\n{one}" for one in notes)]
        session.console.output("\n".join([*lines, summary]))
    if verdicts["unreached"] == len(results):
        raise CommandError("No fault hit a write, so nothing was tested")
    return EXIT_FAILED if verdicts["finding"] else EXIT_OK


def _lines(
    session: Session, search: "Search", results: Sequence["Result"]
) -> Iterator[str]:
    from nodestate.testing.trials import FAULTS  # noqa: PLC0415  keeps help quick

    for one in results:
        if one.verdict == "warning":
            name = one.trial.fault if FAULTS[one.trial.fault].must_be_named else "all"
            yield f"\nWarning, which -faults {name} counts: {one.text}\n{_details(session, one)}"
        elif one.verdict == "finding" or session.args.replay:
            yield f"\n{one.text}\n{_details(session, one)}"
        elif one.verdict == "unrepeated":
            yield f"\nOnce in two tries, so no finding: {one.text}\n{_details(session, one)}"
    left: dict[str, list[str]] = {}
    for one in results:
        for text in one.left_behind:
            left.setdefault(text, []).append(one.trial.name)
    if left:
        yield "\nLeft behind by runs in which the command exited with an error:"
        yield from (f"  {text} ({', '.join(names)})" for text, names in left.items())
    # The faults that need `-again` kill the command themselves.
    restarted = [
        one.trial.name
        for one in results
        if one.is_restarted
        and one.verdict == "passed"
        and one.trial.fault not in ("crash", "down")
    ]
    if restarted:
        yield f"\nPassed only at a second start: {', '.join(restarted)}"
    if search.expected.ignored:
        yield "\nIgnored, since runs without faults differ in it:"
        yield from (f"  {text}" for text in search.expected.ignored)
    if gaps := [*search.gaps()]:
        yield "\nNot compared:"
        yield from (f"  {text}" for text in gaps)


def _details(session: Session, result: "Result") -> str:
    output = result.ran.output.splitlines()
    lines = [f"request {n}: {one}" for n, one in enumerate(result.requests, 1)]
    if not session.args.replay:
        lines, output = [], output[-OUTPUT_LINES_MAX:]
    lines += [f"output: {one}" for one in output]
    lines.append(f"replay: {_replay_line(session, result)}")
    # Only the first line of a command of several lines may be indented.
    return "\n".join(f"  {one}" for one in lines)


def _replay_line(session: Session, result: "Result") -> str:
    words = ["nodestate", "test", "-replay", result.trial.name]
    for flag in ("setup", "check", "nodes", "snapshot", "timeout", "meanwhile"):
        if (value := getattr(session.args, flag)) is not None:
            words += f"-{flag}", str(value)
    words += [f"-{one}" for one in ("again", "daemon") if getattr(session.args, one)]
    if stubs := _stubs(session):
        words += "-stub", ",".join(stubs)
    if result.needs_opt_in:
        words += "-faults", "all"
    return shlex.join([*words, "--", *session.args.program])


def _as_json(session: Session, result: "Result") -> dict[str, object]:
    return {
        "Fault": result.trial.fault,
        "Write": result.trial.write,
        "Verdict": result.verdict,
        "Text": result.text,
        "ExitCode": result.ran.exit_code,
        "Output": result.ran.output,
        "LeftBehind": result.left_behind,
        "Replay": _replay_line(session, result),
    }


def _write_junit(
    session: Session, results: Sequence["Result"], notes: Sequence[str] = ()
) -> None:
    """Without results, write an error: the file stays so if the search cannot judge."""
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
        Path(session.args.junit).write_text(f"{text}\n", encoding="utf-8")
    except OSError as error:
        reason = system_reason(error)
        raise CommandError(f"-junit {session.args.junit}: {reason}") from None

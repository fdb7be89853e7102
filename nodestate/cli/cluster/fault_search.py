"""`test`: searches a program for bugs that only faults show, or serves a cluster for tests."""

import asyncio
import logging
import os
import re
import shlex
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Final

from nodestate.cli.cluster.fault_report import (
    NO_WRITE,
    begin_junit,
    ending_junit_stream,
    expects_write,
    stub_names,
    write_report,
)
from nodestate.cli.flags import Flag, duration, repeated, switch
from nodestate.cli.session import (
    EXIT_OK,
    EXIT_USAGE,
    CommandError,
    Session,
    command,
    duration_flag,
    error_prefix,
)
from nodestate.cli.terminal import bar, counted
from nodestate.clock import SystemClock
lazy from nodestate.acl.policies import parse_policy
lazy from nodestate.testing import control, fixed_port, runs, search, testbed
lazy from nodestate.testing.fault_table import FAULTS
lazy from nodestate.testing.search import Result, Search
lazy from nodestate.testing.stubs import ON_NODE_STUBS
lazy from nodestate.testing.trials import Trial

NODES_DEFAULT: Final = 3
RUNS_DEFAULT: Final = 200
PORT_MAX: Final = 65_535
_OF_SEARCH: Final = (
    "check",
    "faults",
    "runs",
    "replay",
    "json",
    "junit",
    "strict",
    "self",
    "shutdown",
    "stub",
    "again",
    "meanwhile",
    "daemon",
)
_TRIAL: Final = re.compile(r"(\w+)@(0|[1-9][0-9]{0,8})(?:\.([1-9][0-9]{0,8}):(/\S*))?")
_NO_END: Final = (
    "The first run has not ended yet; {}. The command may be slow, or hang there. "
    "Only if it is not meant to end, add -daemon"
)
_RUNS_FOR_REAL: Final = (
    "Any other program runs for real, and so does one with a full path, or on a PATH that the "
    "command sets"
)
_AS_ROOT: Final = (
    "Warning: you are root, so a call of /sbin/reboot would reboot this machine. Ctrl-C stops "
    "the search."
)
_DEFAULT_ADDRESSES: Final = "127.0.0.1:4646,localhost:4646"
_OF_SHELLS: Final = re.compile(r"[|&;<>]+|.*\$\{?(NOMAD|NODESTATE)_ADDR\b.*")


@command(
    "test",
    "-setup 'nodestate job run backup.hcl' -- ./backup.sh",
    does="write",
    asks="nobody",
    program="behind --",
    takes="no arguments; a command to run goes behind --",
    error_code=EXIT_USAGE,
    flags=[
        Flag("setup", "<command>", "run once, to make the state that each run begins with", may_be_empty=True),
        Flag("check", "<command>", "run after each run; its failure is a finding"),
        Flag("nodes", "<n>", f"simulated nodes (default {NODES_DEFAULT}, or 0 with -snapshot)", kind=int),
        Flag("snapshot", "<file>", "begin with this state, of Nomad or nodestate"),
        switch("acl", "the servers have ACLs, and NOMAD_TOKEN has a management token"),
        Flag("policy", "<file>", "the command's token has only this ACL policy; implies -acl"),
        repeated("stub", "stand in for these programs, such as ssh,aws, and judge their calls; sleep is shortened"),
        switch("self", "the command runs on the first node; stubs reboot, shutdown, poweroff, halt, systemctl, service and sudo, but any other program, and a full path, runs for real"),
        switch("shutdown", "the command's exit takes its node down, so no work may run there by then; implies -self"),
        Flag("port", "<port>", "also serve at this port of loopback, such as 4646, if it is free", kind=int),
        switch("again", "the command may be run again: do so after a crash or an error"),
        Flag("meanwhile", "<command>", "somebody else, who writes while the command works", may_be_empty=True),
        switch("daemon", "the command never ends, and should follow what -meanwhile does"),
        Flag("faults", "<names>", "only these, such as 503,fail_read"),
        switch("strict", "every warning of a run with a fault is a finding"),
        Flag("runs", "<n>", f"make at most so many runs, spread over the faults (default {RUNS_DEFAULT})", kind=int),
        duration("timeout", "a longer run hangs, or a daemon is late (default 5 times a clean run, at least 30s)"),
        Flag("replay", "<fault>@<write>", "try only this, and show the requests"),
        switch("json", "write the results as JSON"),
        Flag("junit", "<file>|-", "also write the results there, as JUnit XML"),
        switch("serve", "only keep the cluster up, with a control port, until the parent ends"),
    ],
)  # fmt: skip
def _test(session: Session) -> int:
    """Find the bugs of a command: run it on a test cluster with faults."""
    parent_pid = os.getppid()
    args, console = session.args, session.console
    _check_flags(session, control.NODES_MAX)
    args.self = args.self or args.shutdown
    policy = _policy(session)
    args.acl = args.acl or bool(policy)
    setup, stubs = _words(session, "setup"), stub_names(session)
    tool = runs.Tool(
        command=args.program,
        check=_words(session, "check"),
        timeout_s=duration_flag(session, "timeout") / 1e9 or None,
        meanwhile=_words(session, "meanwhile"),
        again=args.again,
        daemon=args.daemon,
        shutdown=args.shutdown,
        acl=args.acl,
    )
    only = _replayed(session)
    named = args.faults.split(",") if args.faults else []
    faults = _faults(session, [only.fault] if only else named)
    asked = [*named, only.fault] if only else named
    begin_junit(session)
    port = None if args.port is None else fixed_port.FixedPort(args.port)
    if args.self:
        _tell_of_stubs(session)
    nodes_default = 0 if args.snapshot else NODES_DEFAULT
    node_count = nodes_default if args.nodes is None else args.nodes
    # Hide the warnings that servers send to the testbed's own client, such as about its checkpoint.
    # They are not meant for the user.
    logging.getLogger("nodestate.client").addHandler(logging.NullHandler())
    console.progress("Starting three servers")
    with (
        ending_junit_stream(session),
        _orderly_end(),
        testbed.running_testbed(
            node_count, args.snapshot, session.environment, args.acl
        ) as bed,
        bed.stubbing(stubs, is_on_node=args.self),
        nullcontext() if port is None else bed.listening_at(port),
    ):
        bed.set_up(setup, policy)
        if args.serve:
            console.progress("")
            asyncio.run(control.serve(bed, parent_pid, console.output))
            return EXIT_OK
        # The search may add a task to a node. The commands of -check and -meanwhile may not expect
        # that task, but -shutdown tests nothing without it.
        bears_task = tool.shutdown or not (tool.check or tool.meanwhile)
        searching = search.Search(
            bed,
            tool,
            counts_inferred=args.strict or args.self,
            named=faults if args.strict else asked,
            may_add_work=bears_task and not (setup or args.snapshot),
        )
        console.progress("Running the command twice without faults")
        searching.learn(
            on_long_run=lambda activity: console.error(_NO_END.format(activity)),
            on_no_write=lambda: _warn_of_no_write(session),
        )
        if searching.has_added_work:
            which = "command's own" if tool.shutdown else "first drained"
            console.error(
                f'The {which} node gets one task, of the job "{testbed.ADDED_JOB_ID}"'
            )
        planned = [only] if only else searching.trials(faults)
        chosen = searching.limited(planned, args.runs or RUNS_DEFAULT)
        results = list(_play(session, searching, chosen))
    return write_report(session, searching, results, len(planned) - len(chosen))


def _tell_of_stubs(session: Session) -> None:
    session.console.error(f"-self stubs {', '.join(ON_NODE_STUBS)}. {_RUNS_FOR_REAL}")
    if os.geteuid() == 0:
        session.console.error(_AS_ROOT)


def _warn_of_no_write(session: Session) -> None:
    if expects_write(session):
        session.console.error(
            f"{NO_WRITE} The command is now run again; Ctrl-C stops that."
        )


def _check_flags(session: Session, nodes_max: int) -> None:
    args = session.args
    if args.serve and (args.program or any(getattr(args, x) for x in _OF_SEARCH)):
        raise session.refuse(f"-serve takes no command, nor -{', -'.join(_OF_SEARCH)}")
    if not (args.serve or args.program):
        raise session.refuse("This command takes a command after --, or -serve")
    if args.shutdown and args.daemon:
        raise session.refuse(
            "-shutdown cannot be used with -daemon: it judges the command's exit, and a daemon does not exit"
        )
    if not 0 <= (args.nodes or 0) <= nodes_max:
        raise session.refuse(f"-nodes must be 0 to {nodes_max}")
    if args.runs is not None and args.runs < 1:
        raise session.refuse("-runs must be at least 1")
    if args.port is not None and not 1 <= args.port <= PORT_MAX:
        raise session.refuse(f"-port must be 1 to {PORT_MAX}")
    named = (session.environment.get(x, "") for x in ("NODESTATE_ADDR", "NOMAD_ADDR"))
    addresses = ",".join((*named, _DEFAULT_ADDRESSES)).split(",")
    commands = [*args.program, args.setup, args.check, args.meanwhile]
    typed = " ".join(filter(None, commands))
    if args.port:  # nothing is run if the user's own cluster has that port
        typed = re.sub(rf"(127\.0\.0\.1|localhost|\[::1\]):{args.port}\b", "", typed)
    if any(_is_named(address, typed) for address in addresses):
        raise CommandError(
            "The command has the address of your own cluster in it, and was not run",
            hint="let the command read the variable: sh -c 'curl \"$NOMAD_ADDR/…\"'; or, for an address on loopback, give -port",
        )


def _policy(session: Session) -> str:
    """Return the rules in the file of `-policy`, or "" without that flag."""
    path = session.args.policy
    if path is None:
        return ""
    with error_prefix("-policy"):
        rules = session.read_text(path)
    with error_prefix(f"-policy: {path}"):
        parse_policy(rules, is_new=True)
    return rules


def _is_named(address: str, text: str) -> bool:
    # A host without a port counts only with its scheme: a job may have the same name.
    address = address.strip(" /")
    host = address.rpartition("://")[2]
    return ":" in address and (host if ":" in host else address) in text


def _words(session: Session, flag: str) -> list[str]:
    """Split a flag's command into words as a shell would; no shell runs the command.

    Pipes, redirections and the address variables are therefore refused, unless the words include
    `-c`, as in `sh -c`.
    """
    try:
        words = shlex.split(getattr(session.args, flag) or "")
    except ValueError as error:
        raise session.refuse(f"-{flag}: {error}") from None
    if "-c" not in words and any(map(_OF_SHELLS.fullmatch, words)):
        raise session.refuse(f"-{flag} runs without a shell: write sh -c '…' for one")
    return words


def _faults(session: Session, named: Sequence[str]) -> list[str]:
    """Return the faults in `named`; if it is empty or has "all", every fault the flags allow."""
    given = {flag for flag, value in vars(session.args).items() if value}
    allowed = [name for name, fault in FAULTS.items() if fault.needs.are_met(given)]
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


def _replayed(session: Session) -> Trial | None:
    """Return the trial that `-replay` names, if any.

    The name of its fault may be invalid: `_faults` checks that afterwards.
    """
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
        "-replay takes a fault and the request that it hits, such as lose_answers@2 or fail_read@0.1:/v1/nodes"
    )


@contextmanager
def _orderly_end() -> Iterator[None]:
    """Make SIGTERM and SIGHUP act as Ctrl-C, so that the command and the servers are stopped.

    A `RuntimeError` or `OSError` becomes a `CommandError`. Uncaught, such an error would exit with
    code 1, and that code means that the search has found a bug.
    """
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
    session: Session, search: Search, trials: Sequence[Trial]
) -> Iterator[Result]:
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

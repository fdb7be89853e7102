"""Plant small bugs in the product, one at a time, and show those that no test catches.

mutmut makes the mutants, of the kinds in `mutant_operators.py`. Its runner is not used: it skips
decorated functions, and for each mutant starts pytest again with all tests that call the function,
which here are often thousands. Instead the tests are collected once, and run once to see which
statements each test reaches. Then each mutant gets a forked process, which swaps the function's
code and runs only the tests that reach the statement. No file is changed, so a server that a test
starts in another process runs without the mutant.
"""

import argparse
import ast
import builtins
import difflib
import gc
import itertools
import json
import multiprocessing.connection
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from inspect import CO_NEWLOCALS
from pathlib import Path
from random import Random  # noqa: TID251  seeded
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

import libcst
import pytest
from hypothesis import Phase, settings

from scripts.mutant_operators import mutations_in

SURVIVORS: Final = Path(".data/mutants.json")
HANG_S: Final = 10
"""A test counts as hung, and so as having caught the mutant, after this many seconds plus ten times
its usual duration."""
NEAR_SHARE: Final = 10
"""A test file that is named after the mutated module gets this many times another file's share of
the time for a mutant."""
CATCHERS_MAX: Final = 10
USUAL_S: Final = 10
"""The duration that is assumed for a test that has not run yet."""


class Mutant(NamedTuple):
    """The source of a file with one planted bug, in the statement that begins at `line`."""

    path: str
    line: int
    source: str

    def diff(self) -> list[str]:
        before = Path(self.path).read_text().splitlines()
        lines = difflib.unified_diff(before, self.source.splitlines(), n=0, lineterm="")
        return [one for one in list(lines)[2:] if not one.startswith("@@")]


class Passed(NamedTuple):
    """A test that passed without a mutant: its times, and which mutated statements it reaches."""

    number: int
    cost_s: float
    wall_s: float
    places: set[tuple[str, int]]
    ways: dict[str, int]
    """For each file, a hash of the statements that the test runs there: its way through the
    file."""


# Making mutants


def git(*arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(2)
    return done.stdout.decode().splitlines()


def chosen_lines(base: str | None, paths: list[str]) -> dict[str, set[int] | None]:
    """Return the lines to mutate in each Python file: those that differ from the commit `base`.

    `None` stands for all lines of a file, which is the case for untracked files and without `base`.
    """
    whole = ["--others"] if base else ["--others", "--cached"]
    chosen: dict[str, Any] = dict.fromkeys(
        git("ls-files", "--exclude-standard", *whole, "--", *paths)
    )
    path = ""
    for line in git("diff", "-U0", "--no-prefix", base, "--", *paths) if base else ():
        if line.startswith("+++ "):
            path = line.removeprefix("+++ ")
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", line):
            first, count = int(hunk[1]), int(hunk[2] or 1)
            chosen.setdefault(path, set()).update(range(first, first + count))
    return {
        path: lines
        for path, lines in sorted(chosen.items())
        if path.endswith(".py") and Path(path).exists()
    }


def mutants_of(path: str, lines: set[int] | None) -> Iterator[Callable[[], Mutant]]:
    """Yield, for each mutant of these lines, a function that builds it.

    Building is put off because most mutants are never drawn.
    """
    source = Path(path).read_text()
    rows = source.splitlines(keepends=True)
    statements = [
        one for one in ast.walk(ast.parse(source, path)) if isinstance(one, ast.stmt)
    ]
    bare = rows.copy()
    for statement in statements:
        if decorators := getattr(statement, "decorator_list", None):
            for number in range(decorators[0].lineno, statement.lineno):
                bare[number - 1] = "\n"
    module, mutations = mutations_in(path, "".join(bare), lines)

    def build(mutation: Any, function: ast.stmt, line: int) -> Mutant:
        changed = mutation.contained_by_top_level_function.deep_replace(
            mutation.original_node, mutation.mutated_node
        ).with_changes(leading_lines=[])
        node = libcst.IndentedBlock([changed]) if function.col_offset else changed
        text = module.code_for_node(node).lstrip("\n")
        parts = [*rows[: function.lineno - 1], text, *rows[function.end_lineno :]]
        return Mutant(path, line, "".join(parts))

    for mutation in mutations:
        line = mutation.source_span.start_line
        around = [one for one in statements if one.lineno <= line <= one.end_lineno]
        functions = [one for one in around if "FunctionDef" in type(one).__name__]
        # Skip a mutation in a parameter's default, which is not part of the function's code.
        if (
            isinstance(mutation.contained_by_top_level_function, libcst.FunctionDef)
            and around[-1] is not functions[0]
        ):
            yield partial(build, mutation, functions[0], around[-1].lineno)


def draw(options: argparse.Namespace) -> list[Mutant]:
    if options.again:
        return recalled()
    chosen = chosen_lines(options.base, options.paths)
    builders = [
        one for path, lines in chosen.items() for one in mutants_of(path, lines)
    ]
    count = min(options.count, len(builders))
    print(f"{count} of {len(builders)} mutants, by seed {options.seed}", flush=True)
    drawn = Random(options.seed).sample(builders, count)  # noqa: S311  no secret
    return sorted(build() for build in drawn)


def recalled() -> list[Mutant]:
    """Return the last run's survivors, except those of files that have changed since."""
    if not SURVIVORS.exists():
        sys.exit("mutants: no earlier run has left survivors")
    saved = json.loads(SURVIVORS.read_text())
    changed = {
        path
        for path, source in saved["sources"].items()
        if not Path(path).exists() or Path(path).read_text() != source
    }
    for path in sorted(changed):
        print(f"{path} has changed: draw its mutants anew")
    return [Mutant(*one) for one in saved["mutants"] if one[0] not in changed]


# Swapping code


class Probing(ast.NodeTransformer):
    """Inserts a probe before each indented statement, to record in `__reached__` that it runs."""

    def __init__(self, path: str) -> None:
        self.path = path

    def generic_visit(self, node: ast.AST) -> Any:
        super().generic_visit(node)
        if not isinstance(node, ast.stmt) or node.col_offset == 0:
            return node
        probe = ast.parse(f"__reached__[{self.path!r}, {node.lineno}] = None").body[0]
        return [ast.increment_lineno(probe, node.lineno - 1), node]


def codes_in(source: str | ast.Module, path: str) -> list[CodeType]:
    """Return the code of a file's functions and methods, in the order of the file."""

    def inside(code: CodeType) -> Iterator[CodeType]:
        for one in code.co_consts:
            if not isinstance(one, CodeType):
                continue
            # The code of `def f[T]` or `class C[T]` is inside a scope for its type parameters.
            is_generic = one.co_name.startswith("<generic parameters of ")
            is_class = not one.co_flags & CO_NEWLOCALS
            if is_generic or is_class:
                yield from inside(one)
            elif not one.co_name.startswith("<"):
                yield one

    return list(inside(compile(source, Path(path).absolute(), "exec")))


class Functions:
    """Finds the loaded functions of some files, so that their code can be swapped.

    It searches all live objects, and so finds a function wherever a decorator has put it.
    """

    def __init__(self, paths: Iterable[str]) -> None:
        self.codes = {path: codes_in(Path(path).read_text(), path) for path in paths}
        for path in self.codes:
            import_module(
                path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            )
        self.by_place: dict[tuple[str, int, str], FunctionType] = {}
        gc.unfreeze()
        for one in gc.get_objects():
            if type(one) is FunctionType:
                self.by_place[self._place(one.__code__)] = one
        gc.freeze()

    @staticmethod
    def _place(code: CodeType) -> tuple[str, int, str]:
        return code.co_filename, code.co_firstlineno, code.co_name

    def swap(self, path: str, codes: list[CodeType]) -> None:
        for old, new in zip(self.codes[path], codes, strict=True):
            if function := self.by_place.get(self._place(old)):
                function.__code__ = new


# Running tests


def forked(
    jobs: Iterable[Any], work: Callable[[Any], Any]
) -> Iterator[tuple[Any, Any]]:
    """Run `work` on each job in a forked process, and yield each job with its result.

    The result is `None` if the process died.
    """
    forks, running, jobs = multiprocessing.get_context("fork"), {}, iter(jobs)

    def run(job: Any, connection: Any) -> None:
        os.setsid()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for descriptor in (0, 1, 2):
            os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
        connection.send(work(job))

    def end(process: Any) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.join()

    try:
        while True:
            for job in itertools.islice(jobs, (os.cpu_count() or 1) - len(running)):
                ours, theirs = forks.Pipe()
                process = forks.Process(target=run, args=(job, theirs))
                process.start()
                theirs.close()
                running[ours] = job, process
            if not running:
                return
            for connection in multiprocessing.connection.wait(running):
                result = None
                with connection, suppress(EOFError):
                    result = connection.recv()
                job, process = running.pop(connection)
                end(process)
                yield job, result
    finally:
        for _, process in running.values():
            end(process)


class Trial:
    """A plugin of pytest that runs the collected tests against each mutant."""

    def __init__(self, mutants: list[Mutant], seconds: float) -> None:
        self.mutants, self.seconds = mutants, seconds
        self.survivors: list[Mutant] = []
        self.reaching: dict[tuple[str, int], list[int]] = defaultdict(list)
        self.cost_s: dict[int, float] = {}
        self.wall_s: dict[int, float] = {}
        self.ways: dict[int, dict[str, int]] = {}
        self.catchers: dict[str, list[int]] = defaultdict(list)
        self.has_failed = False
        self.hung_count = 0

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self) -> None:
        """Turn off Hypothesis's shrinking of failing examples, to save time."""
        settings.register_profile(
            "mutants", settings(), phases=[Phase.explicit, Phase.generate]
        )
        settings.load_profile("mutants")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.has_failed |= report.failed

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or not session.items:
            return None
        self.session, self.items = session, session.items
        # The first call empties pytest's temporary folder, so make that call before forking.
        session.config._tmp_path_factory.getbasetemp()  # noqa: SLF001  no public way
        self.functions = Functions({one.path for one in self.mutants})
        # Compile the probed code once, or each test file's process would compile it again.
        self.probed = {
            path: codes_in(Probing(path).visit(ast.parse(Path(path).read_text())), path)
            for path in self.functions.codes
        }
        by_file = itertools.groupby(
            range(len(self.items)), lambda n: self.items[n].path
        )
        files = [list(numbers) for _, numbers in by_file]
        print(f"looking for what each of {len(self.items)} tests reaches", flush=True)
        for numbers, passed in forked(files, self._reach):
            if left_out := len(numbers) - len(passed or ()):
                name = self.items[numbers[0]].location[0]
                print(f"{name}: {left_out} fail without a mutant, and are left out")
            for number, cost_s, wall_s, places, ways in passed or ():
                self.ways[number] = ways
                self.cost_s[number], self.wall_s[number] = cost_s, wall_s
                for place in places:
                    self.reaching[place].append(number)
        for mutant, result in forked(self.mutants, self._try):
            self._judge(mutant, result)
        return True

    def _run(self, numbers: list[int]) -> Iterator[tuple[int, bool]]:
        """Run these tests, and yield each test's number and whether it passed.

        A test that hangs ends the process, by SIGALRM.
        """
        config, items = self.session.config, [self.items[one] for one in numbers]
        factory = config._tmp_path_factory  # noqa: SLF001  pytest has no public way to give a fork its own folder
        with tempfile.TemporaryDirectory(
            dir=factory.getbasetemp(), ignore_cleanup_errors=True
        ) as folder:
            factory._basetemp = Path(folder)  # noqa: SLF001  a folder per process
            try:
                for number, (item, following) in zip(
                    numbers, itertools.pairwise([*items, None]), strict=True
                ):
                    self.has_failed = False
                    signal.alarm(HANG_S + int(10 * self.wall_s.get(number, USUAL_S)))
                    config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                    yield number, not self.has_failed
            finally:
                self.session._setupstate.teardown_exact(None)  # noqa: SLF001  after an early stop

    def _reach(self, numbers: list[int]) -> list[Passed]:
        """Run tests without a mutant, but with probes in all statements."""
        places = {(one.path, one.line) for one in self.mutants}
        reached = builtins.__reached__ = {}
        for path, probed in self.probed.items():
            self.functions.swap(path, probed)
        passed, began_s, began_at_s = [], time.process_time(), time.perf_counter()
        for number, has_passed in self._run(numbers):
            if has_passed:
                cost_s = time.process_time() - began_s
                wall_s = time.perf_counter() - began_at_s
                ways: dict[str, int] = defaultdict(int)
                for place in reached:
                    ways[place[0]] ^= hash(place)
                passed.append(
                    Passed(number, cost_s, wall_s, reached.keys() & places, ways)
                )
            reached.clear()
            began_s, began_at_s = time.process_time(), time.perf_counter()
        return passed

    def _order(self, mutant: Mutant) -> list[int]:
        """Return the tests that fit into the time for a mutant, the likeliest to catch it first.

        First come the tests that caught the latest mutants of the same file. Next come the tests in
        files named after the module, and one test for each way through the file (each distinct set
        of statements run), before a second test for any way. The test files take turns.
        """
        stem = Path(mutant.path).stem.removesuffix("s")
        spent_s: dict[Path, float] = defaultdict(float)
        turns = {}
        for number in self.reaching[mutant.path, mutant.line]:
            path = self.items[number].path
            spent_s[path] += self.cost_s[number]
            turns[number] = spent_s[path] / (NEAR_SHARE if stem in path.stem else 1)
        ways: dict[int, Iterator[int]] = defaultdict(itertools.count)
        ranks = {
            number: next(ways[self.ways[number][mutant.path]])
            for number in sorted(turns, key=turns.__getitem__)
        }
        # In the module's own test files, keep all tests early: a test that compares a whole record
        # runs the same statements as a weaker test.
        ranks |= {n: 0 for n in ranks if stem in self.items[n].path.stem}
        for age, number in enumerate(self.catchers[mutant.path][-CATCHERS_MAX:], 1):
            if number in ranks:
                ranks[number] = -age
        # One long test must not take the time of a hundred short ones.
        long_s = self.seconds / 10
        ordered = sorted(ranks, key=lambda n: (self.cost_s[n] > long_s, ranks[n]))
        before_s = itertools.accumulate(map(self.cost_s.get, ordered), initial=0)
        return [n for n, s in zip(ordered, before_s, strict=False) if s < self.seconds]

    def _try(self, mutant: Mutant) -> tuple[int, int | None]:
        """Test a mutant; return how many tests were chosen, and the first that failed, if any."""
        numbers = self._order(mutant)
        self.functions.swap(mutant.path, codes_in(mutant.source, mutant.path))
        failed = (number for number, has_passed in self._run(numbers) if not has_passed)
        catcher = next(failed, None)
        return len(numbers), catcher

    def _judge(self, mutant: Mutant, result: tuple[int, int | None] | None) -> None:
        if result is None:
            self.hung_count += 1
            return
        tried, catcher = result
        if catcher is not None:
            others = [one for one in self.catchers[mutant.path] if one != catcher]
            self.catchers[mutant.path] = [*others, catcher]
            return
        self.survivors.append(mutant)
        count = len(self.reaching[mutant.path, mutant.line])
        verdict = (
            f"survived {tried} of {count} tests" if count else "no test reaches it"
        )
        print(f"\n{mutant.path}:{mutant.line}: {verdict}")
        print(*mutant.diff(), sep="\n", flush=True)


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/mutants", description=__doc__.splitlines()[0]
    )
    add = parser.add_argument
    add("base", nargs="?", help="mutate the lines that differ from this commit")
    add(
        "--in",
        dest="paths",
        nargs="+",
        metavar="PATH",
        help="only here; without base, all lines",
    )
    add("--again", action="store_true", help="try the last run's survivors")
    add("--count", type=int, default=300, help="draw at most this many (300)")
    add("--seed", type=int, default=0, help="of the draw (0)")
    add(
        "--seconds", type=float, default=5, help="of processor time for each mutant (5)"
    )
    add(
        "--tests",
        nargs="+",
        default=[],
        metavar="PATH",
        help="only these tests, with the slow ones and whole sweeps",
    )
    options = parser.parse_args()
    if not (options.base or options.paths or options.again):
        parser.error("name a commit, paths after --in, or --again")
    if options.count < 1 or options.seconds <= 0:
        parser.error("--count and --seconds must be above 0")
    options.paths = options.paths or ["nodestate"]
    for path in (*options.paths, *options.tests):
        if not Path(path.partition("::")[0]).exists():
            parser.error(f"{path} is not in the checkout")
    return options


def main() -> int:
    options = parsed()
    try:
        mutants = draw(options)
    except SyntaxError as error:
        sys.exit(f"mutants: {error.filename}:{error.lineno}: {error.msg}")
    if not mutants:
        print("there is nothing to mutate")
        return 0
    trial = Trial(mutants, options.seconds)
    # Treat these signals like Ctrl-C, so that the forked processes are ended too. A terminal's
    # signals do not reach them.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        quiet = [
            "-qq",
            "--capture=no",
            "--tb=line",
            "--assert=plain",
            "--timeout=0",  # its alarm would replace that of `Trial._run`
            f"--basetemp={folder}",
        ]
        quiet += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]
        tests = ["tests"]
        if options.tests:
            tests = ["--all", "-m", "not release", *options.tests]
        if pytest.main([*quiet, *tests], plugins=[trial]):
            return 2
    sources = {one.path: Path(one.path).read_text() for one in trial.survivors}
    SURVIVORS.parent.mkdir(exist_ok=True)
    SURVIVORS.write_text(json.dumps({"sources": sources, "mutants": trial.survivors}))
    caught = len(mutants) - len(trial.survivors)
    print(
        f"\n{caught} caught ({trial.hung_count} by a hang or a crash), {len(trial.survivors)} survived"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())

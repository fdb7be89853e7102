"""Tests the manual by running every command on every page, in the order in which a
reader meets them.

A page is one session of bash, in a folder and beside a server of its own, and fails with each
command that fails. Three kinds of comments steer that:

- `<!-- runs with: three servers, a node, ACLs -->`, or some of these, anywhere on the page. The
  node is `local`, with our agent and `raw_exec`, as `nodestate up -node` has it; it cannot
  join with ACLs. With `a management token` after `ACLs`, the shell has that token already.
  `services_healthy_only` turns that setting on.
- `<!-- not run: the reason -->` on the line before a block. `NOT_RUN` does it for all pages.
- `# exits with 1` at the end of a command. Where test_pasting.py allows no such comment, write
  `<!-- exits with 1: how the command begins -->` on the line before the block.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

import pytest

from cluster import __main__ as lab
from nodestate.cli.catalog import find
from nodestate.local.node import loopback_interface
from nodestate.local.processes import tied_group
from nodestate.testing import running_cluster
from tests.cluster.running import STEADY
from tests.local.running import DONE_S
from tests.runner.warm_command_line import prepared
from tests.waiting import until

ROOT = Path(__file__).parents[2]
PAGES = (
    "README.md",
    *sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("docs/**/*.md")),
)
PAGE_S_MAX = "180"
AGENT = "-m nodestate node agent -name local -raw-exec"

NOT_RUN = {
    "nodestate up": "stays in the foreground: tests/cli/test_up.py",
    "nodestate local": "needs `nodestate up`: tests/cli/test_up.py",
    "scripts/lab": "minutes, or fixed ports: tests/cluster",
    "nodestate agent": "this test's servers stand for it: tests/cli/test_agent.py",
    "nodestate operator import": "needs a snapshot: tests/server/rpc/test_real_takeover.py",
    "nodestate operator hand-back": "the same",
    "curl -N": "a stream has no end: tests/server/api/test_events.py",
    "nomad ": "needs Nomad: tests/cluster/test_nomad.py",
    "systemctl ": "needs systemd, and root",
    "/opt/": "needs root, and a package index",
}
"""What a command begins with that is not run here, and why, or what runs it."""

LEFT_RUNNING = {
    "nodestate simulate-agents": " -speed 20 -every 100ms",
    "nodestate node agent": "",
}
"""What a reader has in another terminal, with what is added so that it is quick."""

PLAYED_ELSEWHERE = (
    "README.md",
    "docs/start/quick-start.md",
    "docs/start/follow-a-write.md",
    "docs/operate/production.md",
    "docs/jobs/docker.md",
    "docs/jobs/services.md",
    "docs/integrate/containers.md",
    "docs/start/break-a-cluster.md",
    "docs/integrate/nodes-api.md",
    "docs/integrate/inventory.md",
)
"""tests/manual/test_readme.py plays the first three, tests/machines/test_production.py the fourth.

tests/server/rpc/test_guides.py plays those of `jobs/`, tests/server/rpc/test_containers.py the next, and
tests/server/web/test_broken_cluster.py the one after that, but for its storm (test_readme.py).
tests/manual/test_docs_for_nodes.py and tests/manual/test_docs_for_inventory.py the last two.
"""

NOTHING_TO_RUN = (
    "docs/CONTRIBUTING.md",
    "docs/internals/lab.md",
    "docs/operate/small-clusters.md",
)
"""The pages on which every command is marked `not run`, or is in `NOT_RUN`."""

_BLOCK = re.compile(
    r"^(?:(<!-- not run: .+? -->\n)|<!-- (exits with \d+): (.+?) -->\n)?"
    r"```(sh|console)\n((?s:.*?))^```",
    re.MULTILINE,
)


@cache
def text_of(page):
    return (ROOT / page).read_text(encoding="utf-8")


@cache
def commands_of(page):
    """Return the commands of a page, each with whether it is run."""
    commands = []
    for excuse, exits, failing, kind, block in _BLOCK.findall(text_of(page)):
        lines = block.splitlines()
        if kind == "console":
            lines = [line[2:] for line in lines if line.startswith(("$ ", "> "))]
        for command in _whole(lines):
            is_run = not excuse and not command.startswith(tuple(NOT_RUN))
            note = f"  # {exits}" if exits and command.startswith(failing) else ""
            commands.append((command + note, is_run))
    return commands


def _whole(lines):
    """Put lines together until bash takes them for whole commands."""
    begun = []
    for line in lines:
        begun.append(line)
        text = "\n".join(begun)
        if not text.strip() or text.endswith("\\"):
            continue
        checked = subprocess.run(
            ["bash", "-n"], check=False, input=text, capture_output=True, text=True
        )
        if checked.returncode == 0 and "here-document" not in checked.stderr:
            yield text
            begun = []
    assert not "".join(begun).strip(), f"no whole command: {begun}"


def script_of(page, replacements):
    """Return the page as one script, which stops at the first command that fails."""
    lines = ["set -o pipefail", "trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT"]
    if "ACLs, a management token -->" in text_of(page):
        secret = "$(nodestate acl bootstrap -t '{{.SecretID}}')"
        lines.append(f"export NODESTATE_TOKEN={secret}")
    for command, is_run in commands_of(page):
        if not is_run:
            continue
        text = command
        for named, real in replacements.items():
            text = text.replace(named, real)
        options = next(
            (o for w, o in LEFT_RUNNING.items() if command.startswith(w)), None
        )
        if options is not None:
            # A process of its own, to end with the page; what follows needs it at work.
            lines.append("rm -f first-line")
            text = text.partition(" #")[0]
            lines.append(f"{sys.executable} -m {text}{options} >first-line 2>&1 &")
            lines.append("until [[ -s first-line ]]; do sleep 0.02; done")
            lines.append('left_running+=("$!")')
            continue
        said = re.search(r"# exits with (\d+)", command)
        expected = said[1] if said else 0
        complaint = shlex.quote(f"\nnot {expected} but an error: {command}")
        lines += [
            text,
            f"[[ $? == {expected} ]] || {{ echo {complaint} >&2; exit 1; }}",
        ]
    # A first line may be that of an error.
    lines.append('for pid in "${left_running[@]}"; do kill -0 $pid || exit 1; done')
    return "\n".join(lines)


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Have a directory with `python`, and a `nodestate` that starts at once."""
    directory = tmp_path_factory.mktemp("bin")
    # A link would lead to a Python that does not know this environment.
    python = directory / "python"
    python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    with prepared(directory / "nodestate"):
        yield directory


@contextmanager
def surroundings_of(page, directory):
    """Start what a page runs with; yield what stands for the page's addresses and folders."""
    said = re.search(r"<!-- runs with: (.+) -->", text_of(page))
    wanted = set(said[1].split(", ")) if said else set()
    switches = dict.fromkeys(wanted & {"services_healthy_only"}, True)
    assert wanted <= {
        "three servers",
        "a node",
        "ACLs",
        "a management token",
        *switches,
    }
    with ExitStack() as stack:
        cluster = stack.enter_context(
            running_cluster(
                3 if "three servers" in wanted else 1,
                settings={**STEADY, **switches, "acl_enabled": "ACLs" in wanted},
            )
        )
        servers = [process.files for process in cluster.processes]
        if "a node" in wanted:
            flags = (
                f"-address={servers[0].url}",
                f"-data-dir={directory / 'local'}",
                f"-network-interface={loopback_interface()}",
            )
            agent = subprocess.Popen(
                [sys.executable, *AGENT.split(), *flags], process_group=tied_group()
            )
            stack.callback(agent.wait, DONE_S)
            stack.callback(agent.terminate)
            nodes = cluster.client.nodes
            until(lambda: [one.status for one in nodes.list()] == ["ready"])
        yield {
            **{
                f"127.0.0.1:{4 + number}646": servers[number % len(servers)].http
                for number in range(3)
            },
            "/etc/nodestate": str(directory),
            "/var/lib/nodestate/data": str(servers[0].data_dir),
            "/var/lib/nodestate": str(servers[0].data_dir),
            "echo 52": "(nodestate acl bootstrap 2>&1 || true) | sed 's/.*index: //; s/).*//; q'",
        }


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "page",
    [
        page
        for page in PAGES
        if page not in PLAYED_ELSEWHERE + NOTHING_TO_RUN
        and _BLOCK.search(text_of(page))
    ],
)
def test_every_command_of_a_page_works(programs, tmp_path, page):
    assert any(is_run for _, is_run in commands_of(page)), "add it to NOTHING_TO_RUN"
    if "\njq " in text_of(page) and not shutil.which("jq"):
        pytest.skip("needs jq: .ci/programs installs it")
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("NODESTATE_", "NOMAD_"))
    }
    environment["PATH"] = f"{programs}:{environment['PATH']}"
    # curl exits with 0 at any status, unless it is told otherwise.
    environment["CURL_HOME"] = str(tmp_path)
    (tmp_path / ".curlrc").write_text("fail\n")
    if " -stub " in text_of(page):
        environment["TMPDIR"] = str(tmp_path)  # the stubs outlive the search
    written = tmp_path / "written"

    # A file: whoever is left running would keep a pipe open.
    with surroundings_of(page, tmp_path) as replacements, written.open("wb") as file:
        environment["NOMAD_ADDR"] = f"http://{replacements['127.0.0.1:4646']}"
        ran = subprocess.run(
            ["timeout", PAGE_S_MAX, "bash", "-c", script_of(page, replacements)],
            check=False,
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
        )

    assert ran.returncode == 0, written.read_text(errors="replace")[-4000:]


@pytest.mark.slow
def test_pages_listed_as_having_nothing_to_run_have_no_runnable_command():
    for page in NOTHING_TO_RUN:
        assert {is_run for _, is_run in commands_of(page)} == {False}, page


@pytest.mark.slow
def test_every_entry_in_the_lists_of_skipped_commands_is_on_some_page():
    commands = [command for page in PAGES for command, _ in commands_of(page)]

    for words in (*NOT_RUN, *LEFT_RUNNING):
        assert any(command.startswith(words) for command in commands), words


@pytest.mark.slow
def test_documented_commands_that_are_not_run_still_parse():
    """A command of ours that is not run parses at least: its words, flags and values."""
    for page in PAGES:
        for command, is_run in commands_of(page):
            is_awaited = is_run and not command.startswith(tuple(LEFT_RUNNING))
            bare = command.rpartition("/opt/nodestate/bin/")[2]
            if not is_awaited and bare.startswith(("nodestate ", "scripts/lab ")):
                line = re.split(r"\s\d?[>|]", bare.replace("\\\n", " "))[0]
                parse(shlex.split(line, comments=True))


@pytest.mark.slow
def test_commands_quoted_in_prose_exist_and_use_only_real_flags():
    for page in (*PAGES, "CHANGELOG.md"):
        prose = re.sub(r"(?s)```.*?```|<!-- Written by scripts/.*", "", text_of(page))
        for code in re.findall(r"`([^`]+)`", prose):
            command, rest = find(code.removeprefix("nodestate ").split())
            assert command or not code.startswith("nodestate "), (page, code)
            if command:
                flags = {*re.findall(r" --?(\w[\w-]*)", " ".join(["", *rest]))}
                assert flags <= command.parser().declared.keys(), (page, code)


def test_no_url_has_the_port_of_peers_or_of_rpc():
    """Tests put their own servers in place of many of these addresses."""
    for page in PAGES:
        assert re.findall(r"https?://[^\s/,]+:\d64[78]\b", text_of(page)) == [], page


def parse(words):
    if words[0] == "nodestate":
        command, rest = find(words[1:])
        command.parser().parse(rest)
    else:
        lab._parser().parse_args(words[1:])

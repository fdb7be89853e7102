"""Tests the README, the first guides and a real drain, with a wheel installed in an
empty environment.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from nodestate.client import SyncClient
from nodestate.local.node import loopback_interface
from nodestate.local.processes import tied_group
from tests.local.running import DONE_S, is_alive, running_up
from tests.manual.test_docs_for_nodes import assert_shows
from tests.manual.test_documentation import ROOT, commands_of, text_of
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.unforked,
    pytest.mark.skipif(not shutil.which("curl"), reason="needs curl on PATH"),
]


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Install a new wheel, and return the directory of the environment's programs.

    The dependencies are borrowed. Python reads no `.pth` file in a borrowed directory, so
    the checkout cannot be imported.
    """
    directory = tmp_path_factory.mktemp("installed")
    (wheel,) = WheelBuilder(str(ROOT)).build(
        directory=str(directory), versions=["standard"]
    )
    home = directory / "environment"
    venv.create(home, symlinks=True)
    pip = [sys.executable, "-m", "pip", "--python", home / "bin" / "python", "install"]
    subprocess.run([*pip, "--quiet", "--no-index", "--no-deps", wheel], check=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(home)}))
    # Not `site.getsitepackages()`: this environment may borrow its dependencies as well.
    borrowed = [path for path in sys.path if path.endswith("-packages")]
    (packages / "borrowed.pth").write_text("\n".join(borrowed))
    return home / "bin"


class Reader:
    """Types a page's commands, in its order, in a folder outside the checkout."""

    def __init__(self, page, programs, directory):
        self.folder, self.temporary = directory / "elsewhere", directory / "tmp"
        self.folder.mkdir()
        self.temporary.mkdir()
        self.environment = {
            "PATH": f"{programs}:{os.defpath}",
            "TMPDIR": str(self.temporary),
        }
        self.left = [command for command, _ in commands_of(page)]

    def take(self, beginning):
        command = self.left.pop(0)
        assert command.startswith(beginning)
        return command

    def up(self):
        flags = self.take("nodestate up").partition("#")[0].split()[2:]
        return running_up(
            self.folder, *flags, program=["nodestate"], environment=self.environment
        )

    def play(self, beginning, *, code=0):
        ran = self.run(self.take(beginning))
        assert ran.returncode == code, ran.stdout
        return ran.stdout

    def run(self, command, wait_s_max=DONE_S):
        return subprocess.run(
            ["bash", "-c", command],
            check=False,
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=wait_s_max,
        )


def has_rows(printed, shown, server1="server1"):
    """Say whether `local log` has printed the shown rows, in their order.

    `server1` is the server that had the part of the page's server1. Numbers are not compared,
    nor who has won an election. Other rows may stand between: a busy machine has more elections.
    """

    def rows_of(table, first):
        table = re.sub(r"noop server\d", "noop WINNER", table)
        headings, *rows = map(str.split, re.sub(r"\b\d+\b", "N", table).splitlines())
        assert headings == shown.split()[:7], table
        column = headings.index(first)
        return [(row.pop(column), row) for row in rows]

    remaining = iter(rows_of(printed, server1))
    return all(row in remaining for row in rows_of(shown, "server1"))


def test_the_commands_of_the_readme_work(programs, tmp_path):
    """`nodestate up` stands for `scripts/run`, whose ports are fixed."""
    reader = Reader("README.md", programs, tmp_path)
    found = reader.run("python -c 'import nodestate; print(nodestate.__file__)'")
    assert found.stdout.startswith(str(programs.parent))

    def play(beginning, before=()):
        script = "\n".join([*before, reader.take(beginning)])
        for number, address in enumerate(up.addresses.split(","), 4):
            script = script.replace(f"127.0.0.1:{number}646", address)
        return reader.run(script).stdout

    with (
        running_up(
            reader.folder, program=["nodestate"], environment=reader.environment
        ) as up,
        SyncClient(up.addresses) as client,
    ):
        page = re.search(r"the page: (\S+)", up.output())[1]
        assert "<title>" in reader.run(f"curl --compressed {page}").stdout

        before = [reader.take("id="), "exec 2>/dev/null"]
        answers = [json.loads(play("curl", before=before)) for _ in range(3)]
        shown = re.findall(r"(?m)^\$ curl .*\n(.*)", text_of("README.md"))
        assert_shows(list(map(json.loads, shown)), answers)

        reader.take("export PATH=")
        reader.take("export NODESTATE_ADDR=")
        reader.environment["NODESTATE_ADDR"] = up.addresses
        cut_off = reader.play("nodestate local partition").partition(",")[0]
        reader.play("nodestate node eligibility")
        assert f"\n{cut_off}" in reader.play("nodestate local status", code=1)
        reader.play("nodestate local heal")

        storm = reader.play("nodestate local storm")
        *told, finding = re.findall(r"(?m)^… (.*)", text_of("README.md"))
        for line in told:
            assert re.search(re.sub(r"[\d.]+", r"[\\d.]+", line), storm), storm
        assert len(client.nodes.list()) == 6

        reader.take("cd ")
        reader.play("cat > patch.sh")
        report = reader.play("nodestate test", code=1)
        assert finding in report
        assert "of 2 writes; the command exited with an error in 1 run; " in report

    assert reader.left == []


@pytest.mark.release
def test_a_real_web_server_answers_throughout_the_drain_in_the_guide(
    programs, tmp_path
):
    page = "docs/operate/maintenance.md"
    reader = Reader(page, programs, tmp_path)
    *commands, ending = [command for command, is_run in commands_of(page) if not is_run]
    lines = [
        "set -e",
        f"trap '{ending}; wait' EXIT",
        *commands,
        "wait $!",
        # The job's own comment promises that the page follows a variable.
        "nodestate var put nomad/jobs/web greeting=Welcome",
        "until curl -s $(web 2) | grep Welcome; do sleep 0.1; done",
    ]
    on_loopback = f"-raw-exec -network-interface={loopback_interface()}"

    with (
        running_up(
            reader.folder, program=["nodestate"], environment=reader.environment
        ) as up,
        SyncClient(up.addresses) as client,
    ):
        reader.environment["NODESTATE_ADDR"] = up.addresses
        script = "\n".join(lines).replace("-raw-exec", on_loopback)
        drained = reader.run(script, 2 * DONE_S).stdout  # a dozen commands

        assert "Hello" in drained
        assert "Welcome" in drained
        assert not re.search("Warning|curl:", drained), drained
        moved = [one for one in client.jobs.allocations("web") if one.next_allocation]
        assert len(moved) == 1


WITH_A_FIXTURE = """
from nodestate.client import SyncClient


def test_it_goes_on_without_the_leader(nodestate_cluster):
    node = nodestate_cluster.add_node()

    with nodestate_cluster.kill("leader") as killed:
        with SyncClient(nodestate_cluster.urls) as tool:
            tool.nodes.set_eligibility(node.id, "ineligible")

        assert nodestate_cluster.leader() != killed
"""


def test_pytest_finds_the_fixtures_of_an_installed_wheel(programs, tmp_path):
    reader = Reader("docs/reference/fixtures.md", programs, tmp_path)
    (reader.folder / "test_example.py").write_text(WITH_A_FIXTURE)

    ran = reader.run("python -m pytest -p no:schemathesis -p no:asyncio")

    assert ran.returncode == 0, ran.stdout


def test_the_commands_of_the_quick_start_work(programs, tmp_path):
    reader = Reader("docs/start/quick-start.md", programs, tmp_path)

    with ExitStack() as stack:
        up = stack.enter_context(reader.up())
        reader.environment["NODESTATE_ADDR"] = up.addresses
        client = stack.enter_context(SyncClient(up.addresses))

        first = up.addresses.split(",")[0]
        for expected in ('"ID"', '"db1"'):
            curl = reader.take("curl").replace("127.0.0.1:4646", first)
            assert expected in reader.run(curl).stdout
        reader.take("export NODESTATE_ADDR=")
        reader.play("nodestate node meta apply")
        reader.play("nodestate node eligibility")
        assert "ineligible" in reader.play("nodestate node status")
        assert '"noisy fan"' in reader.play("nodestate node history")
        reader.play("nodestate node purge")

        reader.play("cat > hello.nomad.hcl")
        assert "successful" in reader.play("nodestate job run hello")
        assert reader.play("nodestate service info").count("127.0.0.1:") == 2
        broken = reader.play("nodestate job run -var", code=1)
        assert "exited with code 1" in broken
        assert "No module named 'htpp'" in broken
        assert "successful" in reader.play("nodestate job revert")

        second = reader.take("nodestate node agent").split()
        agent = subprocess.Popen(
            [*second, f"-network-interface={loopback_interface()}"],
            cwd=reader.folder,
            env=reader.environment,
            process_group=tied_group(),
        )
        stack.callback(stack.enter_context(agent).terminate)
        until(lambda: [one.status for one in client.nodes.list()] == ["ready"] * 2)
        reader.play("nodestate node drain")
        assert '"new disks"' in reader.play("nodestate node history")
        until(lambda: _running_on(client, "hello") == ["two", "two"])

        killed = reader.play("nodestate local kill leader").split()[1].rstrip(",")
        curl = reader.take("curl")
        until(lambda: "Directory listing" in reader.run(curl).stdout)
        assert f"started {killed}" in reader.play("nodestate local heal")
        status = reader.take("nodestate local status")
        until(lambda: reader.run(status).returncode == 0)
        # tests/server/rpc/test_guides.py plays the rest, with Docker.
        assert reader.left[0] == "nodestate up -node -docker"

        # What `up` itself suggests first.
        for command in re.findall(r"^  (nodestate job .*)", up.output(), re.MULTILINE):
            ran = reader.run(command)
            assert ran.returncode == 0, ran.stdout

        agent.terminate()
        agent.wait(DONE_S)
        processes = up.descendants()
        up.process.send_signal(signal.SIGINT)
        assert up.process.wait(DONE_S) == 0
        until(lambda: not any(map(is_alive, processes)))
    assert list(reader.temporary.glob("nodestate-up-*")) == []


def _running_on(client, job):
    allocations = client.jobs.allocations(job)
    return [one.node_name for one in allocations if one.client_status == "running"]


@pytest.mark.release
def test_the_tool_of_the_guide_to_faults_loses_no_write_in_a_storm(programs, tmp_path):
    """tests/server/web/test_broken_cluster.py plays the rest of the page."""
    reader = Reader("docs/start/break-a-cluster.md", programs, tmp_path)
    first = reader.left.index('cd "$(mktemp -d)"')
    *commands, counting = reader.left[first:-2]
    script = "\n".join([*commands, "wc -l <acknowledged", counting])

    with reader.up() as up:
        reader.environment["NODESTATE_ADDR"] = up.addresses
        ran = reader.run(script, 4 * DONE_S)

    *_, acknowledged, lost = ran.stdout.splitlines()
    assert re.search(r"(?s)met \d+ fault.*all servers agree", ran.stdout), ran.stdout
    assert (int(acknowledged) > 0, lost, ran.returncode) == (True, "0", 1), ran.stdout


LOG_GUIDE = "docs/start/follow-a-write.md"
LOG_GUIDE_WORDS_MAX = 900
# On a busy machine too, the cut-off leader must still lead when the request arrives.
SLOW_ELECTIONS = {
    "NODESTATE_RAFT_HEARTBEAT_S": "0.1",
    "NODESTATE_ELECTION_TIMEOUT_S_MIN": "4",
    "NODESTATE_ELECTION_TIMEOUT_S_MAX": "5",
    "NODESTATE_PROPOSE_TIMEOUT_S": "6",
}


def blocks_of(language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", text_of(LOG_GUIDE))


@contextmanager
def running_projection(reader):
    """Yield a function that returns the lines that the guide's projection has printed."""
    (source,) = blocks_of("python")
    (reader.folder / "projection.py").write_text(source)
    path = reader.folder / "projected"
    with (
        path.open("wb") as output,
        subprocess.Popen(
            ["python", "projection.py"],
            cwd=reader.folder,
            env=reader.environment,
            stdout=output,
            process_group=tied_group(),
        ) as process,
    ):

        def lines():
            assert process.poll() is None
            return path.read_text().splitlines()

        try:
            until(lines)
            yield lines
        finally:
            process.terminate()


FIGURES_WORDS_MAX = 2500


def test_the_page_of_figures_is_short():
    assert len(text_of("docs/internals/performance.md").split()) <= FIGURES_WORDS_MAX


def test_the_guide_to_the_log_is_short():
    assert len(text_of(LOG_GUIDE).split()) <= LOG_GUIDE_WORDS_MAX


def search_for_the_node(reader):
    search = reader.take("nodestate local log")
    if shutil.which("jq"):
        rows = [json.loads(line) for line in reader.run(search).stdout.splitlines()]
        assert [row["Subjects"] for row in rows] == [["web1"]] * 5


@pytest.mark.release
def test_the_commands_of_the_log_guide_print_what_it_shows(programs, tmp_path):
    reader = Reader(LOG_GUIDE, programs, tmp_path)
    reader.environment |= SLOW_ELECTIONS
    *tables, projected = blocks_of("text")

    def await_table(server1="server1"):
        """A reader is slower than an election, and than a follower that applies an entry."""
        command, shown = reader.take("nodestate local log"), tables.pop(0)
        until(lambda: has_rows(reader.run(command).stdout, shown, server1))

    with reader.up() as up:
        reader.environment["NODESTATE_ADDR"] = up.addresses
        reader.environment["id"] = reader.take("id=").removeprefix("id=")
        reader.play("nodestate node register")
        curl = reader.take("curl").replace("127.0.0.1:4646", up.addresses.split(",")[0])
        index = json.loads(reader.run(f"{curl} -s").stdout)["Index"]
        await_table()
        rows = map(json.loads, reader.play("nodestate local log").splitlines())
        (event,) = next(row["Events"] for row in rows if row["Index"] == index)
        assert event["node"]["ModifyIndex"] == index
        assert int(reader.play("nodestate node status")) == index

        found = reader.run(reader.take("leader=") + "; echo $leader")
        reader.environment["leader"] = found.stdout.strip()
        function = "exec 2>/dev/null\n" + reader.take("enable_web1()")
        said = reader.run(
            f"{function}\n{reader.take('nodestate local isolate')}"
        ).stdout
        assert "outcome unknown" in said
        assert said.endswith(" 504\n")
        isolated = said.split()[0]
        await_table(isolated)
        reader.play("nodestate local heal")
        await_table(isolated)
        twice = [function, reader.take("enable_web1"), reader.take("enable_web1")]
        first, repeat = reader.run("\n".join(twice)).stdout.splitlines()
        assert first == repeat
        await_table()
        search_for_the_node(reader)

        with running_projection(reader) as lines:
            reader.play("nodestate local kill")
            reader.play("nodestate node eligibility")
            reader.play("nodestate node purge")
            until(lambda: lines() == projected.splitlines())
    assert reader.left == tables == []

"""`nodestate test` finds no bug in our own commands, and finds that of Nomad's `node drain`.

A search mostly waits, so all those of the chosen tests run side by side.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from cluster.bench.nomad import BOX, NOMAD, ROOT, missing_for_box
from nodestate.local.processes import tied_group
from tests.manual.test_docs_for_python import examples
from tests.runner.fork_server import is_forking
from tests.testing.fake_testbed import WRITE_FAULTS
from tests.waiting import DEADLINE_S

SEARCH_S_MAX = 1200
pytestmark = [pytest.mark.release, pytest.mark.timeout(SEARCH_S_MAX + DEADLINE_S)]

PYTHON = shlex.quote(sys.executable)
NODESTATE = f"{PYTHON} -m nodestate"
WEB = """
variable "version" { default = "1" }
job "web" {
  group "g" {
    count = 2
    spread { attribute = "${node.unique.name}" }
    task "t" {
      driver = "exec"
      env { VERSION = var.version }
    }
  }
}
"""
RUN_WEB = f"{NODESTATE} job run -wait ../web.hcl"
UPDATE_WEB = f"{NODESTATE} job run -wait -var version=2 ../web.hcl"
OF_DRAINS = {*WRITE_FAULTS, "slow_drain", "fail_read", "crash", "meanwhile", "late"}
OF_DRAINS |= {"new_cluster", "no_leader", "half_answer", "pause"}
ALL_FAULTS = "all,purge,closed,late,pause"
"""The last four only warn unless they are named."""


def shell(*commands):
    return shlex.join(["sh", "-c", " && ".join(commands)])


def flags(command, *, faults=ALL_FAULTS, **more):
    named = [f"-{name}={value}" for name, value in more.items()]
    return ["-json", "-again", f"-faults={faults}", *named, "--", *shlex.split(command)]


def drain(program, **more):
    script = shell(
        "read node <node",
        f"{program} node drain -enable -yes $node",
        "ssh $node reboot",
    )
    setup = shell(RUN_WEB, f"{NODESTATE} node status -quiet >node")
    return flags(script, nodes=2, setup=setup, stub="ssh", **more)


def roll(nodes, **more):
    command = f"{NODESTATE} node roll -yes {nodes} -- ssh {{address}} reboot"
    return flags(command, nodes=2, setup=RUN_WEB, stub="ssh", meanwhile=command, **more)


def register(number, firmware):
    """A simulated node cannot change its metadata, so these nodes have no agent."""
    id_ = f"0000000{number}-0000-4000-8000-000000000000"
    node = {"ID": id_, "SecretID": id_, "Name": f"node{number}", "Status": "ready"}
    node |= {"Datacenter": "dc1", "Attributes": {"kernel.name": "linux"}}
    body = json.dumps({"Node": node | {"Meta": {"firmware": firmware}}})
    return f"curl -fsS $NOMAD_ADDR/v1/nodes -d '{body}'"


SEARCHES = {
    "drain": drain(NODESTATE, meanwhile=f"{NODESTATE} job scale -detach web 4"),
    "roll": roll("simulated-00000"),
    # A whole search of two nodes has over 100 runs. A crash shows what the first passes on.
    "longer roll": roll("simulated-00000 simulated-00001", faults="crash"),
    "job": flags(UPDATE_WEB, nodes=1, setup=RUN_WEB, meanwhile=UPDATE_WEB),
    "controller": [
        "-daemon",
        *flags(
            f"{PYTHON} ../controller.py",
            nodes=0,
            setup=shell(
                register(1, "1.0"), f"{NODESTATE} node hold add -owner firmware node1"
            ),
            meanwhile=shell(register(2, "1.0"), register(1, "2.0")),
        ),
    ],
    "nomad": drain(shlex.quote(str(NOMAD)), faults="fail_read"),
}


@pytest.fixture(scope="module")
def searches(request, tmp_path_factory):
    """Start the searches; yield each one's process and folder by its name."""
    parent = tmp_path_factory.mktemp("searches")
    (parent / "web.hcl").write_text(WEB)
    (parent / "controller.py").write_text(*examples("integrate/controller.md"))
    program = (
        "import os, runpy, sys; from tests.runner.fork_server import forking\n"
        "os.chdir(sys.argv.pop(1))\n"
        + "with forking(): " * is_forking()
        + "runpy.run_module('nodestate', run_name='__main__')"
    )
    chosen = [one for one in request.session.items if one.path == request.path]
    started = {}
    with ExitStack() as stack:
        for name in (one.callspec.params["report"] for one in chosen):
            if name == "nomad" and missing_for_box():
                continue
            (folder := parent / name).mkdir()
            words = [sys.executable, "-c", program, folder, "test", *SEARCHES[name]]
            process = subprocess.Popen(
                [*BOX, *words] if name == "nomad" else words,
                cwd=ROOT,
                stdout=stack.enter_context(folder.with_suffix(".json").open("w")),
                stderr=stack.enter_context(folder.with_suffix(".log").open("w")),
                process_group=tied_group(),
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            started[name] = process, folder
        yield started


@pytest.fixture
def report(request, searches):
    if request.param not in searches:
        pytest.skip(missing_for_box())
    process, folder = searches[request.param]
    try:
        process.wait(SEARCH_S_MAX)
    finally:
        sys.stdout.write(folder.with_suffix(".log").read_text())
    assert process.returncode in (0, 1)
    return json.loads(folder.with_suffix(".json").read_text())


def runs(report, verdict):
    return [one for one in report["Runs"] if one["Verdict"] == verdict]


@pytest.mark.parametrize(
    ("report", "faults"),
    [
        pytest.param(name, faults, id=name)
        for name, faults in {
            "drain": OF_DRAINS,
            "roll": {*OF_DRAINS, "purge", "closed"},
            "longer roll": {"crash"},
            "job": OF_DRAINS - {"slow_drain"},
        }.items()
    ],
    indirect=["report"],
)
def test_nodestates_drain_roll_and_job_commands_pass_each_fault_without_giving_up(
    report, faults
):
    assert runs(report, "finding") == []
    # The drain of a node that is gone has to fail, or the script would reboot its machine.
    may_fail = {"purge"} - faults
    assert {one["Fault"] for one in runs(report, "failed")} <= may_fail
    assert {one["Fault"] for one in runs(report, "passed")} == faults
    assert (report["Untried"], report["Ignored"]) == (0, [])
    # A job has no drain, and the second copy of a roll refuses to work.
    # Any command may take longer than a slow drain.
    known = re.compile("nothing to hit|-meanwhile exited with an error|a sleep hides")
    assert [one for one in report["NotCompared"] if not known.search(one)] == []
    repeated = {one["Fault"] for one in report["Runs"] if "run again" in one["Text"]}
    # A real server holds a request through a short election, so a command does not outwait 503s.
    assert repeated - may_fail - {"no_leader"} == {"crash"}


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
@pytest.mark.parametrize("report", ["controller"], indirect=True)
def test_the_controller_of_the_manual_passes_each_fault(report):
    faults = {*WRITE_FAULTS, "fail_read", "crash", "cut", "stall", "new_index", "down"}
    faults |= {"purge", "late", "new_cluster", "no_leader", "half_answer", "pause"}

    assert runs(report, "finding") == []
    assert {one["Fault"] for one in runs(report, "passed")} == faults
    # The lock, a hold and a release.
    assert (report["Writes"], report["Untried"], report["Ignored"]) == (3, 0, [])


@pytest.mark.parametrize("report", ["nomad"], indirect=True)
def test_nomads_drain_exits_with_0_after_a_failed_read_while_work_runs(report):
    findings = runs(report, "finding")

    assert findings
    for one in findings:
        assert (one["ExitCode"], "Error monitoring" in one["Output"]) == (0, True)
        assert "reboot` is called while work runs on simulated-" in one["Text"]

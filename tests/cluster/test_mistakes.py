"""Tests that the lab names a mistake in a scenario, or its own limit, and reports neither
pass nor violation.
"""

import pytest

from cluster.checkers.played import check_played
from cluster.checkers.verdicts import to_text
from cluster.history import History
from cluster.scenario import decode_scenario
from cluster.simulation import storm

pytestmark = pytest.mark.slow

ASK = 'server = "leader", at_ms'
MACHINE = 'at_ms = 0, do = "add_machine", node = "m1"'
ENLIST = 'at_ms = 0, do = "enlist", node = "e", cpu = 900'
TASKS = f'{ASK} = 3000, op = 1, do = "run_tasks", job = "j", tasks = [{{ name = "a" }}]'
JOB = (
    f'{ASK} = 3000, op = 1, do = "run_job", job = "j", kind = "service", count = 1,'
    " max_parallel = 1, cpu = 100"
)
AIM = 'at_ms = 0, op = 2, do = "aim", entry = "plan", change = '
WRITE = f'{ASK} = 2500, op = 3, do = "write", node = "n0", verb = '
FOLLOW = f'{ASK} = 2500, op = 4, do = "follow", node = "", wait_ms = 500'
RULE = f'{ASK} = 3000, op = 5, do = "put_rule", rule = "r", condition = "c", nodes = 1'
ILL = (
    f'{ASK} = 3000, op = 6, do = "report_condition", node = "m1", condition = "c",'
    ' status = "unhealthy"'
)
SAVE = f'{ASK} = 2400, op = 7, do = "save_state"'
RESTORE = f'{ASK} = 3000, op = 8, do = "restore_state"'
READ = f'{ASK} = 3500, op = 9, do = "read", node = "n0"'
SHUTDOWN = 'at_ms = 5000, do = "end_agent", node = "m1", how = "shutdown"'


@pytest.mark.parametrize(
    ("operations", "named"),
    [
        ([MACHINE, MACHINE], "was added before"),
        ([WRITE + '"register"', WRITE + '"close"'], "op = 3"),
        ([WRITE + '"zap"'], "no verb 'zap'"),
        ([TASKS + ', kind = "svc"'], "no kind 'svc'"),
        ([TASKS.replace('{ name = "a" }', "")], "needs a task"),
        ([MACHINE, TASKS.replace('"a"', '"a", command = "task run_s=x"')], "numbers"),
        ([f'{ASK} = 3000, op = 1, do = "stop_job", job = "j"'], "no such job"),
        (
            [ENLIST, JOB, AIM + '"close"'],
            "use add_machine",
        ),
        ([MACHINE, JOB, AIM + '"scale_up"'], "only jobs of run_tasks"),
        ([MACHINE, TASKS, AIM + '"fail_task"'], "aim at 0 ms: no task runs"),
        ([MACHINE, ENLIST, JOB], "use add_machine"),
        ([MACHINE, ENLIST, TASKS], "in all: held"),
        ([MACHINE, FOLLOW], "in all: held"),
        ([MACHINE, FOLLOW, RULE, ILL], "node_rule.step"),
        ([SAVE, WRITE + '"register"', RESTORE, READ], "restore.finish"),
    ],
)
def test_the_verdict_names_what_could_not_be_played_or_judged(operations, named):
    tables = ", ".join(f"{{ {one} }}" for one in operations)
    text = f'name = "a"\nservers = 1\nhas_jobs = true\noperations = [{tables}]'
    histories: list[History] = []

    played = storm.play(decode_scenario(text), keep=histories.append)

    assert not played.violations
    assert named in to_text(check_played(histories[0]))


@pytest.mark.release
@pytest.mark.parametrize(
    "operations",
    [
        [MACHINE, WRITE + '"register"'],
        [ENLIST, JOB, WRITE + '"register"'],
        [MACHINE, FOLLOW, TASKS, SHUTDOWN],
    ],
)
def test_a_scenario_that_mixes_clients_and_agents_has_no_violation(operations):
    tables = ", ".join(f"{{ {one} }}" for one in operations)
    text = (
        'name = "a"\nservers = 1\nseed = 2\nduration_ms = 12000\nhas_jobs = true\n'
        "settings = { heartbeat_ttl_s_min = 2.0, heartbeat_grace_s = 2.0,"
        " history_enabled = true }\n"
        f"operations = [{tables}]"
    )

    assert not storm.play(decode_scenario(text)).violations

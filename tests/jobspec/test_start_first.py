"""Tests how a job file asks for drains that start the replacement first, and the
warnings about that.
"""

import pytest
from msgspec import UNSET

from nodestate.errors import NodestateError
from nodestate.jobspec.canonical import canonicalize
from nodestate.jobspec.submission import read_submission
from tests.jobspec.reading import read

YES = "migrate { start_first = true }\n"
NO = "migrate { start_first = false }\n"
META = 'meta { nodestate_start_first = "true" }\n'
STICKY = "ephemeral_disk { sticky = true }\n"


def sent(job="", group="", task=""):
    task += '\ndriver = "raw_exec"\nconfig { command = "x" }'
    return read(
        f'job "j" {{\n{job}\ngroup "g" {{\n{group}\ntask "t" {{\n{task}\n}}\n}}\n}}'
    )


@pytest.mark.parametrize("is_canonical", [False, True])
@pytest.mark.parametrize(
    ("job", "group", "wish"),
    [
        ("", "migrate {}", UNSET),
        ("", YES, True),
        (YES, "migrate {}", True),
        (YES, NO, False),
    ],
)
def test_a_group_inherits_start_first_from_its_job(job, group, wish, is_canonical):
    body = sent(job, group)
    if is_canonical:
        canonicalize(body)
    submission = read_submission(body)

    assert submission.job.task_groups[0].migrate.start_first is wish
    assert ("StartFirst" in str(body)) is (wish is not UNSET)
    assert submission.warnings == ""


def test_start_first_is_refused_in_an_update_block():
    with pytest.raises(NodestateError, match="start_first"):
        sent("update { start_first = true }")


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        ({"job": META.replace("true", "yes")}, "counts as false"),
        ({"group": META.replace("true", "")}, "counts as false"),
        ({"task": META}, "no effect on a task"),
        ({"job": f'type = "batch"\n{META}'}, "only a service"),
        ({"group": META + "migrate { max_parallel = 0 }"}, "max_parallel = 0"),
        ({"group": YES + STICKY}, "has a sticky disk"),
        ({"job": META.replace("true", "false"), "group": YES}, "disagree"),
        ({"group": NO + STICKY}, ""),
        ({"job": META, "group": NO}, ""),
        ({"group": META}, ""),
    ],
)
def test_an_ineffective_or_conflicting_start_first_gets_a_warning(parts, text):
    warnings = read_submission(sent(**parts)).warnings

    assert text in warnings
    assert bool(warnings) is bool(text)

"""Tests the lines in which a drain's preview says which jobs would have a gap in service."""

from nodestate.cli.node.previews import gaps
from nodestate.wire.nodes import PreviewShown, VerdictShown


def test_the_drain_preview_has_a_line_for_each_kind_of_service_gap():
    web = {"job_id": "web", "task_group": "g", "before": 3, "least": 2}
    groups = (
        VerdictShown(gap="outage", namespace="team", advice="Do this.", **web),
        *(
            VerdictShown(gap=one, **web)
            for one in ("unknown", "fewer", "interrupted", "none")
        ),
        VerdictShown(gap="none", advice="Do that.", **web),
    )

    assert list(gaps(PreviewShown(groups=groups))) == [
        'Outage: job "web@team", group "g". Do this.',
        'Gap not known: job "web", group "g".',
        'Fewer instances for a while (2 of 3): job "web", group "g".',
        'Interrupted unless it has finished: job "web", group "g".',
        'No gap: job "web", group "g".',
        'Gap possible: job "web", group "g". Do that.',
    ]

from pathlib import Path

from nodestate.takeover.reading import INDEX_MARGIN, read_snapshot

RECORDED = Path(__file__).parent / "recorded"


def test_log_begins_far_above_nomads():
    imported = read_snapshot(RECORDED / "cluster.snap", RECORDED)

    assert imported.index == 382 + INDEX_MARGIN
    assert set(imported.state.indexes.values()) == {imported.index}
    assert imported.report.is_safe

"""Tests which lines of a server's log `up` prints."""

from contextlib import closing

from nodestate.local.alarms import LogAlarms
from nodestate.local.processes import lay_out

LINE = b'{"event":"journal is not in its place","error":"gone","advice":"Act."}\n'
TOLD = "Error: server1: journal is not in its place: gone. Act."


def test_each_log_alarm_is_printed_once_even_if_the_log_is_deleted_or_truncated(
    tmp_path,
):
    (files,) = lay_out(tmp_path, count=1)
    files.log_path.parent.mkdir()
    files.log_path.write_bytes(LINE)
    with files.log_path.open("ab", 0) as log, closing(LogAlarms(files)) as alarms:
        files.log_path.unlink()
        log.write(b'{"event":"other"}\n' + LINE[:50])
        assert list(alarms.take()) == []

        log.write(LINE[50:])
        assert list(alarms.take()) == [TOLD]
        assert list(alarms.take()) == []

        log.truncate(0)
        log.write(LINE)
        assert list(alarms.take()) == [TOLD]

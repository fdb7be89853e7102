"""Tests how log lines are formatted, how secrets are hidden in them, and what listeners receive."""

import errno
import io
import logging
import re

import msgspec
import pytest
import structlog

from nodestate.system.logs import (
    WAITING_BYTES_MAX,
    Listener,
    LogFeed,
    configure_logging,
)
from tests.fakes import Terminal


class Disk(io.StringIO):
    is_full = False

    def write(self, text):
        if self.is_full:
            raise OSError(errno.ENOSPC, "no space left")
        return super().write(text)

    def flush(self):
        self.write("")


@pytest.fixture(autouse=True)
def _as_it_was():
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)


def lines(stream):
    return [msgspec.json.decode(line) for line in stream.getvalue().splitlines()]


def test_a_json_line_has_time_level_and_event_first():
    stream = io.StringIO()
    configure_logging("info", "auto", stream)

    log = structlog.get_logger().bind(server_id="s1")
    log.info("leadership gained", term=7, index=4120)

    (line,) = lines(stream)
    assert list(line) == ["time", "level", "event", "server_id", "term", "index"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", str(line["time"]))
    assert (line["level"], line["event"], line["term"]) == (
        "info",
        "leadership gained",
        7,
    )


def test_a_log_line_that_cannot_be_written_is_dropped_without_an_error(capsys):
    stream = Disk()
    configure_logging("info", "json", stream)

    stream.is_full = True
    structlog.get_logger().info("leadership gained")
    logging.getLogger("aiohttp").error("lost")
    stream.is_full = False
    structlog.get_logger().info("leadership lost")

    assert [line["event"] for line in lines(stream)] == ["leadership lost"]
    assert capsys.readouterr().err == ""


def test_a_terminal_gets_human_readable_log_lines():
    stream = Terminal()
    configure_logging("info", "auto", stream)

    structlog.get_logger().info("leadership gained", term=7)

    assert "leadership gained" in stream.getvalue()
    assert not stream.getvalue().startswith("{")


def test_an_explicit_log_format_overrides_terminal_detection():
    terminal, pipe = Terminal(), io.StringIO()

    configure_logging("info", "json", terminal)
    structlog.get_logger().info("one")
    configure_logging("info", "human", pipe)
    structlog.get_logger().info("two")

    assert lines(terminal)[0]["event"] == "one"
    assert pipe.getvalue().rstrip().endswith("two")


@pytest.mark.parametrize(
    ("level", "shown"),
    [
        ("debug", ["debug", "info", "warning", "error"]),
        ("info", ["info", "warning", "error"]),
        ("warning", ["warning", "error"]),
        ("error", ["error"]),
    ],
)
def test_lines_below_the_log_level_are_dropped(level, shown):
    stream = io.StringIO()
    configure_logging(level, "json", stream)

    log = structlog.get_logger()
    for name in ("debug", "info", "warning", "error"):
        getattr(log, name)("event")

    assert [line["level"] for line in lines(stream)] == shown


@pytest.mark.parametrize("form", ["json", "human"])
def test_secrets_are_hidden_wherever_they_are(form):
    stream = io.StringIO()
    configure_logging("info", form, stream)

    structlog.get_logger().info(
        "request",
        SecretID="hush",
        x_nomad_token="hush",
        headers={"Authorization": "hush", "deep": {"Cookie": "hush", "host": "seen"}},
    )

    assert "hush" not in stream.getvalue()
    assert "seen" in stream.getvalue()


@pytest.mark.parametrize("form", ["json", "human"])
def test_a_logged_traceback_shows_no_local_variables(form):
    stream = io.StringIO()
    configure_logging("info", form, stream)
    own_secret = "hush" * 2

    try:
        int("broken")
    except ValueError as error:
        structlog.get_logger().error("failed", exc_info=error)

    assert "ValueError: invalid literal" in stream.getvalue()
    assert "test_logs.py" in stream.getvalue()
    assert own_secret not in stream.getvalue()


def test_a_value_that_json_cannot_encode_is_logged_as_text():
    stream = io.StringIO()
    configure_logging("info", "json", stream)

    structlog.get_logger().info("odd", thing=object(), data=b"\xff")

    assert "object" in str(lines(stream)[0]["thing"])


def test_library_log_records_get_the_same_format():
    stream = io.StringIO()
    configure_logging("info", "json", stream)

    logging.getLogger("asyncio").warning("slow %s", "callback")
    logging.getLogger("asyncio").info("chatter")

    (line,) = lines(stream)
    assert (line["event"], line["level"], line["logger"]) == (
        "slow callback",
        "warning",
        "asyncio",
    )


# Listening


def listening(level, *, is_json=True):
    """Return a listener to a server that writes down little."""
    feed, listener = LogFeed(), Listener(level, is_json=is_json)
    configure_logging("warning", "json", io.StringIO(), feed)
    feed.add(listener)
    return feed, listener


def heard(listener):
    taken = listener.take().splitlines()
    return [msgspec.json.decode(line)["event"] for line in taken]


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        ("debug", ["a", "b", "c", "d"]),
        ("info", ["b", "c", "d"]),
        ("warning", ["c", "d"]),
        ("error", ["d"]),
    ],
)
def test_a_listener_gets_lines_at_its_own_level_regardless_of_the_log_level(
    level, expected
):
    _, listener = listening(level)

    log = structlog.get_logger()
    log.debug("a")
    log.info("b")
    log.warning("c")
    log.error("d")

    assert heard(listener) == expected
    assert heard(listener) == []


def test_a_debug_listener_adds_no_lines_to_the_log_output():
    stream, feed = io.StringIO(), LogFeed()
    configure_logging("info", "json", stream, feed)
    feed.add(Listener("debug", is_json=False))

    structlog.get_logger().debug("chatter")
    structlog.get_logger().info("told", n=1)

    (line,) = lines(stream)
    assert (line["event"], line["n"]) == ("told", 1)


def test_a_removed_listener_gets_no_more_lines():
    feed, listener = listening("debug")
    other = Listener("error", is_json=True)
    feed.add(other)

    feed.remove(listener)
    structlog.get_logger().error("late")

    assert heard(listener) == []
    assert heard(other) == ["late"]
    assert (feed.listener_count, feed.has_debug) == (1, False)


def test_a_plain_text_listener_gets_no_secrets_and_no_colours():
    _, listener = listening("info", is_json=False)

    structlog.get_logger().info("token made", secret_id="5e", name="ops")

    text = listener.take().decode()
    assert "token made" in text
    assert "name=ops" in text
    assert "5e" not in text.replace("token made", "").split("Z", 1)[1]
    assert "\x1b" not in text


def test_listeners_get_library_log_records():
    _, listener = listening("info")

    logging.getLogger("asyncio").warning("slow %s", "callback")

    assert heard(listener) == ["slow callback"]


def test_a_slow_listener_is_cut_off_and_its_buffer_is_dropped():
    _, listener = listening("info")
    log = structlog.get_logger()
    half = "x" * (WAITING_BYTES_MAX // 2 - 200)
    log.info(half)
    assert listener.take()  # what was taken counts no more
    log.info(half)
    log.info(half)
    assert not listener.is_cut_off

    log.info(half)
    log.info("late")

    assert listener.is_cut_off
    assert listener.take() == b""


@pytest.mark.parametrize("log_format", ["auto", "human", "json"])
@pytest.mark.parametrize("is_journal", [True, False])
def test_the_journal_gets_a_priority_on_each_line(
    log_format, is_journal, tmp_path, monkeypatch
):
    path, feed, listener = tmp_path / "log", LogFeed(), Listener("info", is_json=True)
    feed.add(listener)
    with path.open("w", encoding="utf-8") as stream:
        inode = path.stat().st_ino + (not is_journal)
        monkeypatch.setenv("JOURNAL_STREAM", f"{path.stat().st_dev}:{inode}")
        configure_logging("info", log_format, stream, feed)
        structlog.get_logger().info("one")
        logging.getLogger("library").warning("two")
        structlog.get_logger().error("three", exc_info=ValueError("a\nb"))

    first, second, *rest = path.read_text("utf-8").splitlines()
    priorities = [first[:3], second[:3], *{one[:3] for one in rest}]
    assert (priorities == ["<6>", "<4>", "<3>"]) == is_journal
    assert re.search(r"\d\d:\d\d", first)
    assert ('"event":"one"' in first) == (log_format != "human")
    assert listener.take().startswith(b'{"time"')

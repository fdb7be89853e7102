"""Logging setup, and the feed behind `/v1/agent/monitor`.

A listener is one client of that endpoint, and may ask for a lower level than the server writes.
Lines arrive from any thread, and each listener's buffer is bounded.
"""

import io
import logging
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, TextIO, cast, override

import msgspec
import structlog
from structlog.typing import (
    EventDict,
    Processor,
    WrappedLogger,
)

from nodestate.system import systemd
from nodestate.system.log_buffer import LogBuffer

LISTENERS_MAX: Final = 16
WAITING_BYTES_MAX: Final = 1 << 20
"""The maximum unread bytes for one client of `/v1/agent/monitor`; beyond that, it is cut off."""

_SECRET_WORDS: Final = (
    "secret", "token", "password", "authorization", "cookie", "private_key",
)  # fmt: skip
_HIDDEN: Final = "<hidden>"
_HIDING_DEPTH: Final = 4
_LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
    "critical": logging.CRITICAL,
}

_add_time: Final = structlog.processors.TimeStamper(fmt="iso", utc=True, key="time")

Render = Callable[[EventDict], bytes]


class Listener:
    """Buffers the log lines at or above a level, for one client of `/v1/agent/monitor`."""

    def __init__(self, level: str, *, is_json: bool) -> None:
        self.level = _LEVELS[level]
        self.is_json = is_json
        self.is_cut_off = False
        self._lines: list[bytes] = []
        self._byte_count = 0
        self._lock = threading.Lock()

    def offer(self, line: bytes) -> None:
        """Buffer a line for the client, or cut the client off if its buffer is full."""
        with self._lock:
            self._byte_count += len(line)
            if self._byte_count > WAITING_BYTES_MAX:
                self.is_cut_off = True
                self._lines = []
            elif not self.is_cut_off:
                self._lines.append(line)

    def take(self) -> bytes:
        """Return and clear the buffered lines."""
        with self._lock:
            lines, self._lines = self._lines, []
            if not self.is_cut_off:
                self._byte_count = 0
        return b"".join(lines)


class LogFeed:
    """Distributes log lines to the clients of `/v1/agent/monitor`, one `Listener` for each."""

    def __init__(self) -> None:
        self._listeners: tuple[Listener, ...] = ()
        self._renders: Mapping[bool, Render] = {
            False: _renderer(_for_people(is_terminal=False)),
            True: _renderer(_as_json()),
        }
        self.has_debug = False
        """Whether any client of the feed wants debug lines, such as the line for each request."""

    @property
    def listener_count(self) -> int:
        return len(self._listeners)

    def add(self, listener: Listener) -> None:
        self._set((*self._listeners, listener))

    def remove(self, listener: Listener) -> None:
        self._set(tuple(one for one in self._listeners if one is not listener))

    def _set(self, listeners: tuple[Listener, ...]) -> None:
        # Replace the whole tuple, because another thread may be iterating over the old one.
        self._listeners = listeners
        self.has_debug = any(one.level <= logging.DEBUG for one in listeners)

    def hand_on(self, _: WrappedLogger, __: str, event: EventDict) -> EventDict:
        """Copy a log event to the clients of `/v1/agent/monitor`; this is a structlog processor."""
        level = _LEVELS.get(event["level"], logging.INFO)
        made: dict[bool, bytes] = {}
        for listener in self._listeners:
            if level < listener.level:
                continue
            if listener.is_json not in made:
                made[listener.is_json] = self._renders[listener.is_json](event)
            listener.offer(made[listener.is_json])
        return event


class _Forgiving(io.TextIOBase):
    """A stream that ignores write errors.

    A closed pipe or full disk under the log must not stop the server.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    @override
    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
        return len(text)

    @override
    def flush(self) -> None:
        with suppress(OSError, ValueError):  # our finalizer may find the stream closed
            self._stream.flush()


def _renderer(processors: list[Processor]) -> Render:
    """Return a function that renders an event without changing it."""

    def render(event: EventDict) -> bytes:
        # Keys with an underscore are internal to the standard library bridge.
        line: Any = {key: event[key] for key in event if not key.startswith("_")}
        for processor in processors:
            line = processor(None, "", line)
        return f"{line}\n".encode(errors="replace")

    return render


def configure_logging(
    level: str, log_format: str, stream: TextIO, feed: LogFeed | None = None
) -> None:
    """Set up logging to `stream`; the format `auto` is readable text on a terminal, else JSON.

    Lines that cannot be written are dropped. The clients of `/v1/agent/monitor` get the same lines
    from `feed`, and also those below `level` if they ask for them.

    Warnings and errors that libraries log through the standard `logging` module come out in the
    same format. If `stream` is backed by a `LogBuffer`, no write blocks from now on.
    """
    is_terminal = stream.isatty()
    forgiving = cast(TextIO, _Forgiving(stream))
    is_human = log_format == "human" or (log_format == "auto" and is_terminal)
    feed = feed or LogFeed()
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _add_time,
        hide_secrets,
        feed.hand_on,
    ]
    rendering = _for_people(is_terminal=is_terminal) if is_human else _as_json()
    if systemd.is_journal(stream):
        rendering = [_for_journal(_renderer(rendering))]
    structlog.configure(
        processors=[*shared, _drop_below(_LEVELS[level]), *rendering],
        wrapper_class=structlog.make_filtering_bound_logger("debug"),
        logger_factory=structlog.WriteLoggerFactory(file=forgiving),
        cache_logger_on_first_use=False,
    )
    handler = logging.StreamHandler(forgiving)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.stdlib.add_logger_name, *shared],
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                *rendering,
            ],
        )
    )
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)
    buffer = getattr(stream, "buffer", None)
    if isinstance(buffer, LogBuffer):
        buffer.start(partial(_describe_gap, _renderer(rendering)))


def _describe_gap(render: Render, line_count: int) -> bytes:
    event = {"level": "warning", "event": "log lines dropped", "count": line_count}
    return render(_add_time(None, "", event))


def _drop_below(level: int) -> Processor:
    """Return a structlog processor that drops the lines below `level`.

    Such lines are produced only for clients of `/v1/agent/monitor`.
    """

    def drop(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
        if _LEVELS[event["level"]] < level:
            raise structlog.DropEvent
        return event

    return drop


def _for_journal(render: Render) -> Processor:
    def mark(_: WrappedLogger, __: str, event: EventDict) -> str:
        return systemd.with_priority(event["level"], render(event).decode().rstrip())

    return mark


def _for_people(*, is_terminal: bool) -> list[Processor]:
    return [
        structlog.dev.ConsoleRenderer(
            colors=is_terminal,
            timestamp_key="time",
            sort_keys=False,
            # The richer formatters show local variables, which may hold secrets.
            exception_formatter=structlog.dev.plain_traceback,
        )
    ]


def _as_json() -> list[Processor]:
    return [
        structlog.processors.format_exc_info,
        _order_keys,
        structlog.processors.JSONRenderer(serializer=_to_json_text),
    ]


def hide_secrets(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
    """Hide the values of keys whose names suggest a secret; a structlog processor.

    This is only a second line of defence: code must never log a secret in the first place.
    """
    for key in event:
        if key != "event":
            event[key] = _without_secrets(key, event[key], _HIDING_DEPTH)
    return event


def _without_secrets(key: str, value: object, depth: int) -> object:
    if any(word in key.lower() for word in _SECRET_WORDS):
        return _HIDDEN
    if not isinstance(value, Mapping):
        return value
    if depth == 0:
        return _HIDDEN
    return {
        inner: _without_secrets(str(inner), value[inner], depth - 1) for inner in value
    }


def _order_keys(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
    """Order an event's keys: time, level and event come first, and a traceback last."""
    first = {key: event[key] for key in ("time", "level", "event") if key in event}
    last = {key: event[key] for key in ("exception",) if key in event}
    middle = {key: event[key] for key in event if key not in first and key not in last}
    return {**first, **middle, **last}


def _to_json_text(event: object, **_: object) -> str:
    # Values that JSON cannot hold are shown by `repr`: logging must never raise in the caller.
    return msgspec.json.encode(event, enc_hook=repr).decode(errors="replace")

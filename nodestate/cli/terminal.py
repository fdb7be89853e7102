"""Terminal output: colour, a progress line, a live screen, tables.

All output goes through `Console`, which escapes control characters and keeps the
progress line at the bottom. Files and pipes get plain lines only.
"""

import codecs
import contextlib
import io
import os
import re
import select
import shutil
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Final, TextIO
from unicodedata import combining, east_asian_width

from nodestate.model.text import NANOSECONDS, format_rfc3339

BAR_WIDTH: Final = 24
PIPED_ANSWER_S_MAX: Final = 5.0
"""Timeout of a prompt when standard input is not a terminal."""
COUNTS_APART: Final = 1000
"""The number of lines between two updates of the progress counter."""
_BOLD: Final = "\x1b[1m"
_PLAIN: Final = "\x1b[0m"
_RED: Final = "\x1b[31m"
_GREEN: Final = "\x1b[32m"
_YELLOW: Final = "\x1b[33m"
_CLEAR_LINE: Final = "\r\x1b[K"
_CLEAR_LINE_END: Final = "\x1b[K"
_CLEAR_BELOW: Final = "\x1b[J"
_TO_TOP: Final = "\x1b[H"
_OTHER_SCREEN: Final = "\x1b[?1049h\x1b[?25l"  # and hide the cursor
_OWN_SCREEN: Final = "\x1b[?25h\x1b[?1049l"

_COLOURS: Final = {
    "ready": _GREEN,
    "running": _GREEN,
    "failed": _RED,
    "lost": _RED,
    "down": _RED,
    "unhealthy": _RED,
    "blocked": _YELLOW,
    "disconnected": _YELLOW,
    "ineligible": _YELLOW,
    "initializing": _YELLOW,
    "pending": _YELLOW,
}
_STATUS: Final = re.compile(
    rf"(?:(?<=  )|(?<= = ))({'|'.join(_COLOURS)})(?=  |$)", re.MULTILINE
)
"""Matches a status only as a whole table cell, not inside prose or JSON."""
_ESCAPE: Final = re.compile(r"(\x1b\[[0-9;]*m)")
_UNUSUAL: Final = re.compile(r"[^\t\n\x20-\x7e]")
_USUAL: Final = b"\t\n" + bytes(range(0x20, 0x7F))


def open_streams() -> None:
    """Open /dev/null for each closed standard stream, and make output safe in any encoding.

    Otherwise the next file or socket would get a closed stream's descriptor. A file or a pipe
    gets UTF-8 whatever the locale, since programs read JSON and CSV as that.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # A write to a closed stdout must still fail, since that output is lost.
            access = os.O_WRONLY if name == "stderr" else os.O_RDONLY
            nothing = os.open(os.devnull, access)
            setattr(sys, name, os.fdopen(nothing, mode, encoding="utf-8"))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            encoding = stream.encoding if stream.isatty() else "utf-8"
            stream.reconfigure(encoding=encoding, errors="backslashreplace")


def _escaped(text: str) -> str:
    """Return the characters as JSON escapes."""
    units = text.encode("utf-16-be", "surrogatepass").hex()
    return re.sub("(....)", r"\\u\1", units)


def printable(text: str) -> str:
    """Escape the control characters in text from users; JSON text keeps its meaning."""
    if text.isascii() and not text.encode().translate(None, _USUAL):
        return text  # this check is much faster than the regular expression
    return _UNUSUAL.sub(
        lambda found: found[0] if found[0].isprintable() else _escaped(found[0]),
        text.replace("\r\n", "\n"),
    )


def wants_colour(environment: Mapping[str, str], arguments: Sequence[str]) -> bool:
    """Honour `NO_COLOR` (no-color.org), Nomad's variable and `-no-color`."""
    refusals = ("NO_COLOR", "NOMAD_CLI_NO_COLOR")
    is_refused = any(environment.get(name) for name in refusals)
    is_refused = is_refused or environment.get("TERM") == "dumb"
    return not is_refused and not {"-no-color", "--no-color"} & set(arguments)


class Console:
    """A command's standard streams, through which it prints lines and asks questions.

    Writing to a closed pipe, a lost terminal or a full disk raises `OSError`, which ends the
    command with code 1. From `begin_changes` to `end_changes` that error is deferred, so that no
    change is left half done. The error is never dropped: a lost line may have held a secret.
    """

    def __init__(
        self, out: TextIO, err: TextIO, source: TextIO, *, has_colour: bool = False
    ) -> None:
        self._out = out
        self._err = err
        self._source = source
        self._has_colour = has_colour
        self._progress = ""
        self._is_changing = False
        self._write_error: OSError | None = None

    @property
    def is_terminal(self) -> bool:
        """Say whether a person is likely to read the output as it comes."""
        return self._out.isatty()

    @property
    def is_live(self) -> bool:
        """Say whether the output is a terminal that can be redrawn."""
        return self._out.isatty() and os.environ.get("TERM", "") not in {"", "dumb"}

    @property
    def is_interactive(self) -> bool:
        """Say whether a person sees a question, and can answer it."""
        return self._source.isatty() and self._out.isatty()

    @property
    def is_typed_into(self) -> bool:
        """Say whether standard input is a terminal, and not a pipe or a file."""
        return self._source.isatty()

    @property
    def input_descriptor(self) -> int:
        return self._source.fileno()

    @property
    def output_descriptor(self) -> int:
        return self._out.fileno()

    def is_output(self, name: str) -> bool:
        """Say whether a file's name stands for standard output, as `-` and `/dev/stdout` do."""
        if name == "-":
            return True
        try:
            descriptor = self._out.fileno()
            # On macOS, `/dev/fd/1` has the device of `/dev`, and so differs from the open file.
            is_named = os.path.realpath(name) == f"/dev/fd/{descriptor}"
            return is_named or os.path.samestat(Path(name).stat(), os.fstat(descriptor))
        except OSError, AttributeError:  # a caller's stream may lack `fileno`
            return False

    @contextlib.contextmanager
    def sparing_output(self) -> Iterator[None]:
        """In the block, drop the lines for stderr if they would mix with stdout, as after `2>&1`."""
        errors = self._err
        with contextlib.suppress(OSError, AttributeError):  # as in `is_output`
            if os.path.sameopenfile(self._out.fileno(), errors.fileno()):
                self._err = io.StringIO()
        try:
            yield
        finally:
            self._err = errors

    def output(self, text: str) -> None:
        text = printable(text)
        if self._has_colour:
            text = _STATUS.sub(lambda one: f"{_COLOURS[one[1]]}{one[1]}{_PLAIN}", text)
        self._above(self._out, text)

    def exactly(self, text: str, end: str = "") -> None:
        """Write text unchanged, for another program to read; on a terminal, behave as `output`."""
        if self._out.isatty():
            self.output(text)
        else:
            self._print(self._out, text, end)

    @contextlib.contextmanager
    def copying(
        self, *, to_errors: bool = False, is_exact: bool = False
    ) -> Iterator[Callable[[bytes], None]]:
        """Yield a function that writes bytes, such as a task's output, to stdout or stderr.

        A file or a pipe gets the bytes unchanged. On a terminal, control characters are escaped,
        except those that set a colour. With `is_exact`, a terminal gets the bytes unchanged too, so
        that the task can control it.
        """
        stream = self._err if to_errors else self._out
        is_terminal = stream.isatty() and not is_exact
        decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        has_colours = False

        def write(content: bytes) -> None:
            nonlocal has_colours
            if is_terminal:
                parts = _ESCAPE.split(decode(content))
                parts[::2] = map(printable, parts[::2])
                has_colours |= len(parts) > 1
                stream.write("".join(parts))
            else:
                stream.buffer.write(content)
            stream.flush()

        try:
            yield write
        finally:
            if has_colours:
                print(_PLAIN, file=stream, end="", flush=True)

    def error(self, text: str) -> None:
        self._above(self._err, printable(text))

    def begin_changes(self) -> None:
        """Defer output errors until `end_changes`, so that they cannot interrupt a change.

        Call this just before the first change, if the command prints before its last change is
        done.
        """
        self._is_changing = True

    def end_changes(self) -> None:
        """Stop deferring output errors, and raise the deferred error if there is one.

        Call this before the command begins to monitor progress, and when the command ends.
        """
        self._is_changing = False
        if self._write_error is not None:
            raise self._write_error

    @property
    def write_fault(self) -> OSError | None:
        """Return the deferred output error, unless the reader has merely closed the pipe."""
        is_closed = isinstance(self._write_error, BrokenPipeError)
        return None if is_closed else self._write_error

    @property
    def loss(self) -> str:
        """Return how the output was lost, as the end of a sentence that begins "the output".

        Use this only if `has_lost_reader` is true.
        """
        return "cannot be written" if self.write_fault else "was closed"

    @property
    def has_lost_reader(self) -> bool:
        """Say whether a line could not be written, or the next one would meet a closed pipe."""
        with contextlib.suppress(io.UnsupportedOperation):
            poll = select.poll()
            poll.register(self._out.fileno(), 0)
            if any(events & select.POLLERR for _, events in poll.poll(0)):
                return True
        return self._write_error is not None

    def check_reader(self) -> None:
        """Raise `OSError` if the output can no longer be written."""
        if self.has_lost_reader:
            raise self.write_fault or BrokenPipeError

    def heading(self, text: str) -> None:
        """Write the title of a section, with an empty line above it."""
        text = printable(text)
        bold = f"{_BOLD}{text}{_PLAIN}" if self._has_colour else text
        self._above(self._out, f"\n{bold}")

    def ask(self, question: str) -> str | None:
        """Prompt for a line; `None` at end of input or on timeout."""
        print(f"{printable(question)} ", file=self._out, end="", flush=True)
        if not self._is_answered():
            return None
        line = self._source.buffer.readline()
        return line.decode("utf-8", "replace").strip() if line else None

    def _is_answered(self) -> bool:
        """Wait for input: without limit on a terminal, briefly on a pipe."""
        with contextlib.suppress(io.UnsupportedOperation):
            if not self._source.isatty():
                poll = select.poll()
                poll.register(self._source.fileno(), select.POLLIN)
                return bool(poll.poll(PIPED_ANSWER_S_MAX * 1000))
        return True

    def read_bytes(self, count_max: int) -> bytes:
        return self._source.buffer.read(count_max)

    def progress(self, text: str) -> None:
        """Set the progress line on stderr, if that is a terminal; "" clears it."""
        if self._err.isatty():
            self._draw_progress(text)

    def count(self, count: int, noun: str) -> None:
        """Show `count` on the progress line now and then, if stdout is not a terminal."""
        if count % COUNTS_APART == 0 and not self._out.isatty():
            self.progress(f"{count:,} {noun} …")

    def _draw_progress(self, text: str) -> None:
        if text == self._progress:
            return
        width = shutil.get_terminal_size().columns - 1
        self._print(self._err, f"{_CLEAR_LINE}{text[:width]}", "")
        self._progress = text

    def _above(self, file: TextIO, text: str) -> None:
        shown = self._progress
        if shown:
            self._draw_progress("")
        self._print(file, text, "\n")
        if shown:
            self._draw_progress(shown)

    def _print(self, file: TextIO, text: str, end: str) -> None:
        try:
            print(text, file=file, end=end, flush=True)
        except OSError as error:
            if not self._is_changing:
                raise
            # Some shells use sockets as pipes, so any `ConnectionError` means a closed pipe.
            is_closed = isinstance(error, ConnectionError)
            lost = BrokenPipeError() if is_closed else error
            self._write_error = self.write_fault or lost

    def recorder(self) -> Recorder:
        """Return a buffering console, with colours if they will be shown live."""
        return Recorder(has_colour=self._has_colour and self.is_live)

    @contextlib.contextmanager
    def screen(self) -> Iterator[Callable[[Sequence[str]], None]]:
        """Switch to the terminal's alternate screen; yield a function that redraws it."""
        print(_OTHER_SCREEN, file=self._out, end="", flush=True)
        try:
            yield self._draw_screen
        finally:
            print(_OWN_SCREEN, file=self._out, end="", flush=True)

    def _draw_screen(self, lines: Sequence[str]) -> None:
        """Draw the lines that fit on the screen, and say how many more there are."""
        width, height = shutil.get_terminal_size()
        shown = [cut(line, width) for line in lines]
        if len(shown) > height:
            shown[height - 1 :] = [f"… {len(shown) - height + 1} more lines"[:width]]
        text = f"{_CLEAR_LINE_END}\r\n".join(shown)
        print(f"{_TO_TOP}{text}{_CLEAR_LINE_END}{_CLEAR_BELOW}", file=self._out, end="")
        self._out.flush()


class Recorder(Console):
    """A console that buffers its output."""

    def __init__(self, *, has_colour: bool) -> None:
        self._kept = io.StringIO()
        super().__init__(self._kept, self._kept, io.StringIO(), has_colour=has_colour)

    def text(self) -> str:
        return self._kept.getvalue()


def cut(line: str, width: int) -> str:
    """Truncate a line to `width`, not counting colour codes."""
    kept = []
    for piece in _ESCAPE.split(line):
        is_escape = piece.startswith("\x1b[")
        kept.append(piece if is_escape else piece[:width])
        width -= 0 if is_escape else min(len(piece), width)
    return "".join(kept)


def bar(done: int, total: int) -> str:
    """Return `[=====     ]  50 %`."""
    part = min(done / total, 1.0) if total else 1.0
    filled = int(part * BAR_WIDTH)
    return f"[{'=' * filled}{' ' * (BAR_WIDTH - filled)}] {int(part * 100):3d} %"


# Formatting: tables, ids, sizes and times

_ZERO_TIME: Final = "0001-01-01 00:00:00 +0000 UTC"
NONE: Final = "<none>"
SHORT_ID: Final = 8
FULL_ID: Final = 36
_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_PERIODS: Final = (("y", 360 * 86_400), ("mo", 30 * 86_400), ("d", 86_400))
_CLOCK: Final = (("h", 3600), ("m", 60), ("s", 1))


def columns(
    rows: Sequence[Sequence[str]],
    *,
    glue: str = "  ",
    empty: str = NONE,
    without: Collection[str] = (),
) -> str:
    """Format rows as a table with aligned columns; the last column is not padded.

    The columns whose headings are in `without` are left out.
    """
    if without:
        kept = [n for n, heading in enumerate(rows[0]) if heading not in without]
        rows = [[row[n] for n in kept] for row in rows]
    cleaned = [[on_one_line(cell) or empty for cell in row] for row in rows]
    widths = [max(map(_width, cells)) for cells in zip_longest(*cleaned, fillvalue="")]
    return "\n".join(
        glue.join(
            [
                *map(padded, row[:-1], widths, strict=False),
                row[-1] if row else "",
            ]
        )
        for row in cleaned
    )


def padded(text: str, width: int) -> str:
    return text + " " * (width - _width(text))


def fitted(text: str, width: int) -> str:
    """Return a text that takes at most `width` columns of a terminal; "…" marks a cut."""
    if _width(text) <= width:
        return text
    text = text[: width - 1]
    while _width(text) >= width:
        text = text[:-1]
    return f"{text}…"


def _width(text: str) -> int:
    """Return how many columns of a terminal a text takes."""
    if text.isascii():
        return len(text)
    return sum(
        0 if combining(letter) else 2 if east_asian_width(letter) in "WF" else 1
        for letter in text
    )


def pairs(rows: Iterable[tuple[str, str]]) -> str:
    """Format aligned `key = value` lines."""
    return columns(list(rows), glue=" = ")


def on_one_line(name: str) -> str:
    """Replace control characters, so that a name cannot begin a line or send terminal escapes."""
    if name.isprintable():
        return name.strip()
    text = "".join(
        letter if letter.isprintable() else "\N{REPLACEMENT CHARACTER}"
        for letter in name
    )
    return text.strip()


def shell_quoted(text: str) -> str:
    """Put single quotes around a text; unlike `shlex.quote`, also around a plain word."""
    return "'" + text.replace("'", r"'\''") + "'"


def short_id(text: str, *, verbose: bool) -> str:
    return text[: FULL_ID if verbose else SHORT_ID]


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def yes_no(value: bool) -> str:
    """Write a boolean as Go does."""
    return "true" if value else "false"


def size(count: int) -> str:
    """Format bytes in binary units, with one decimal below ten."""
    if count < 10:
        return f"{count} B"
    power = min((count.bit_length() - 1) // 10, len(_UNITS) - 1)
    tenths = (count * 10 * 2 // (1 << (10 * power)) + 1) // 2
    number = f"{tenths / 10:.1f}" if tenths < 100 else f"{tenths / 10:.0f}"
    return f"{number} {_UNITS[power]}"


def point_in_time(ns: int) -> str:
    """Format as RFC 3339 in whole UTC seconds; "" for the zero time."""
    if ns < NANOSECONDS:
        return ""
    return format_rfc3339(ns - ns % NANOSECONDS) or ""


def go_time(ns: int) -> str:
    """Write a point in time as Go prints one: `2006-01-02 15:04:05.999 +0000 UTC`."""
    text = format_rfc3339(ns)
    return f"{text[:-1].replace('T', ' ')} +0000 UTC" if text else _ZERO_TIME


def age(then_ns: int, now_ns: int) -> str:
    """Format the time from `then_ns` to now in its two largest units, such as `2h5m ago`."""
    if then_ns == 0:
        return ""
    seconds = round(now_ns / NANOSECONDS) - round(then_ns / NANOSECONDS)
    suffix = "ago" if seconds >= 0 else "from now"
    seconds = abs(seconds)
    parts = []
    for unit, length in (*_PERIODS, *_CLOCK):
        count, seconds = divmod(seconds, length)
        if count:
            parts.append(f"{count}{unit}")
    return f"{''.join(parts[:2]) or '0s'} {suffix}"

"""Tests how the command line prints to a terminal: colours, tables, escaping and units."""

import io
import os

import msgspec
import pytest

from nodestate.cli import terminal, terminal as console_module
from nodestate.cli.terminal import Console, bar, cut, wants_colour
from tests.fakes import Terminal

# The console: colour, progress and a live screen for terminals, plain lines for files.


@pytest.fixture
def narrow(monkeypatch):
    monkeypatch.setattr(
        "shutil.get_terminal_size", lambda **_: os.terminal_size((20, 3))
    )


@pytest.mark.parametrize(
    ("environment", "arguments", "expected"),
    [
        ({"TERM": "xterm"}, [], True),
        ({"NO_COLOR": ""}, [], True),
        ({"NO_COLOR": "1"}, [], False),
        ({"NOMAD_CLI_NO_COLOR": "1"}, [], False),
        ({"TERM": "dumb"}, [], False),
        ({}, ["node", "status", "-no-color"], False),
        ({}, ["node", "status", "--no-color"], False),
    ],
)
def test_colour_can_be_refused(environment, arguments, expected):
    assert wants_colour(environment, arguments) is expected


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("web1  ready", "web1  \x1b[32mready\x1b[0m"),
        ("web1  down  x", "web1  \x1b[31mdown\x1b[0m  x"),
        ("Status = ineligible", "Status = \x1b[33mineligible\x1b[0m"),
        ("it is ready to go", "it is ready to go"),
        ('    "Status": "ready"', '    "Status": "ready"'),
    ],
)
def test_a_status_in_a_cell_of_its_own_is_coloured(text, shown):
    out = io.StringIO()

    Console(out, io.StringIO(), io.StringIO(), has_colour=True).output(text)
    Console(out, io.StringIO(), io.StringIO()).output(text)

    assert out.getvalue() == f"{shown}\n{text}\n"


def test_progress_stays_below_what_is_written(narrow):
    out = err = Terminal()
    console = Console(out, err, io.StringIO())

    console.progress("one of two, and far too long for this")
    console.output("line")
    console.progress("")

    below = "\r\x1b[Kone of two, and far"
    assert err.getvalue() == f"{below}\r\x1b[Kline\n{below}\r\x1b[K"


def test_progress_is_for_terminals():
    err = io.StringIO()
    console = Console(io.StringIO(), err, io.StringIO())

    console.progress("half")
    console.count(console_module.COUNTS_APART, "lines")

    assert err.getvalue() == ""


def test_lines_that_go_elsewhere_are_counted():
    err = Terminal()
    console = Console(io.StringIO(), err, io.StringIO())

    for count in range(1, 2 * console_module.COUNTS_APART):
        console.count(count, "lines")

    assert err.getvalue() == "\r\x1b[K1,000 lines …"


def test_a_screen_shows_what_fits_and_gives_the_terminal_back(narrow):
    out = Terminal()
    console = Console(out, io.StringIO(), io.StringIO())

    def draw_until_interrupted():
        with console.screen() as draw:
            draw(["a", "b" * 30, "c", "d"])
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        draw_until_interrupted()

    text = out.getvalue()
    assert f"\x1b[Ha\x1b[K\r\n{'b' * 20}\x1b[K\r\n… 2 more lines\x1b[K\x1b[J" in text
    assert text.startswith("\x1b[?1049h\x1b[?25l")
    assert text.endswith("\x1b[?25h\x1b[?1049l")


def test_colours_take_no_room():
    assert cut("\x1b[1mabc\x1b[0mdef", 4) == "\x1b[1mabc\x1b[0md"


@pytest.mark.parametrize(
    ("done", "total", "percent"), [(0, 3, 0), (1, 3, 33), (3, 3, 100), (0, 0, 100)]
)
def test_a_bar_is_as_full_as_the_work(done, total, percent):
    text = bar(done, total)

    assert text.endswith(f"{percent:3d} %")
    assert (
        text.count("=") == console_module.BAR_WIDTH * done // max(total, 1) or not total
    )


def test_a_reader_that_has_gone_is_noticed_before_there_is_more_to_write():
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as out:
        console = Console(out, io.StringIO(), io.StringIO())
        console.check_reader()
        os.close(reader)

        with pytest.raises(BrokenPipeError):
            console.check_reader()


def test_nobodys_words_control_the_terminal_and_json_stays_what_it_is():
    out, err = io.StringIO(), io.StringIO()
    words = "a\x1b[2J\x7f\x9b31m\u202eé\U000e0001"
    console = Console(out, err, io.StringIO(), has_colour=True)

    console.output(msgspec.json.encode({"Name": words}).decode())
    console.error(words)

    shown = '{"Name":"a\\u001b[2J\\u007f\\u009b31m\\u202eé\\udb40\\udc01"}\n'
    assert out.getvalue() == shown
    assert msgspec.json.decode(shown) == {"Name": words}
    assert "\x1b" not in err.getvalue()


def test_a_pipe_that_stays_silent_is_nobody_to_answer(monkeypatch):
    monkeypatch.setattr(console_module, "PIPED_ANSWER_S_MAX", 0.01)
    reader, writer = os.pipe()
    with os.fdopen(reader) as source, os.fdopen(writer, "w") as typed:
        console = Console(io.StringIO(), io.StringIO(), source)

        silent = console.ask("Sure?")
        typed.write("y\n")
        typed.flush()

        assert (silent, console.ask("Sure?")) == (None, "y")


# Text for people.


def test_columns_are_aligned_and_the_last_is_not_padded():
    text = terminal.columns([["ID", "Name", "Status"], ["f7476465", "", "up"]])

    assert text == "ID        Name    Status\nf7476465  <none>  up"


def test_letters_that_are_wide_or_have_no_width_of_their_own_are_aligned():
    rows = [["東京", "x"], ["e\N{COMBINING ACUTE ACCENT}te", "x"], ["web1", "x"]]

    assert (
        terminal.columns(rows) == "東京  x\ne\N{COMBINING ACUTE ACCENT}te   x\nweb1  x"
    )


def test_pairs_have_their_signs_below_each_other():
    assert terminal.pairs([("ID", "x"), ("Class", " ")]) == "ID    = x\nClass = <none>"


def test_nothing_makes_no_text():
    assert terminal.columns([]) == ""
    assert terminal.pairs([]) == ""


def test_a_name_cannot_write_to_the_terminal():
    text = terminal.columns([["\x1b[2Jweb\n1", "x"]])

    assert text == "\N{REPLACEMENT CHARACTER}[2Jweb\N{REPLACEMENT CHARACTER}1  x"


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (9, "9 B"),
        (10, "10 B"),
        (1023, "1023 B"),
        (1024, "1.0 KiB"),
        (1536, "1.5 KiB"),
        (10 << 10, "10 KiB"),
        (8000 << 20, "7.8 GiB"),
        (51_200 << 20, "50 GiB"),
        (1 << 62, "4.0 EiB"),
    ],
)
def test_a_size_is_in_binary_units(count, text):
    assert terminal.size(count) == text


@pytest.mark.parametrize(
    ("ns", "text"),
    [
        (0, ""),
        (999_999_999, ""),
        (1_000_000_000, "1970-01-01T00:00:01Z"),
        (1_700_000_000_999_999_999, "2023-11-14T22:13:20Z"),
    ],
)
def test_a_point_in_time_is_in_whole_seconds(ns, text):
    assert terminal.point_in_time(ns) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0s ago"),
        (59, "59s ago"),
        (61, "1m1s ago"),
        (3_661, "1h1m ago"),
        (90_000, "1d1h ago"),
        (40 * 86_400, "1mo10d ago"),
        (-5, "5s from now"),
    ],
)
def test_an_age_has_its_two_greatest_units(seconds, text):
    now_ns = 1_700_000_000 * 10**9

    assert terminal.age(now_ns - seconds * 10**9, now_ns) == text


def test_what_never_was_has_no_age():
    assert terminal.age(0, 5) == ""

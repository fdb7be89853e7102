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
def test_colour_is_turned_off_by_flag_environment_or_a_dumb_terminal(
    environment, arguments, expected
):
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


def test_the_progress_line_is_redrawn_below_new_output(narrow):
    out = err = Terminal()
    console = Console(out, err, io.StringIO())

    console.progress("one of two, and far too long for this")
    console.output("line")
    console.progress("")

    below = "\r\x1b[Kone of two, and far"
    assert err.getvalue() == f"{below}\r\x1b[Kline\n{below}\r\x1b[K"


def test_no_progress_is_printed_without_a_terminal():
    err = io.StringIO()
    console = Console(io.StringIO(), err, io.StringIO())

    console.progress("half")
    console.count(console_module.COUNTS_APART, "lines")

    assert err.getvalue() == ""


def test_redirected_output_gets_a_line_count_on_the_terminal():
    err = Terminal()
    console = Console(io.StringIO(), err, io.StringIO())

    for count in range(1, 2 * console_module.COUNTS_APART):
        console.count(count, "lines")

    assert err.getvalue() == "\r\x1b[K1,000 lines …"


def test_a_full_screen_view_truncates_to_fit_and_restores_the_terminal(narrow):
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


def test_colour_codes_do_not_count_towards_a_lines_width():
    assert cut("\x1b[1mabc\x1b[0mdef", 4) == "\x1b[1mabc\x1b[0md"


@pytest.mark.parametrize(
    ("done", "total", "percent"), [(0, 3, 0), (1, 3, 33), (3, 3, 100), (0, 0, 100)]
)
def test_a_progress_bar_is_filled_in_proportion_to_the_work_done(done, total, percent):
    text = bar(done, total)

    assert text.endswith(f"{percent:3d} %")
    assert (
        text.count("=") == console_module.BAR_WIDTH * done // max(total, 1) or not total
    )


def test_a_closed_output_pipe_is_detected_without_a_write():
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as out:
        console = Console(out, io.StringIO(), io.StringIO())
        console.check_reader()
        os.close(reader)

        with pytest.raises(BrokenPipeError):
            console.check_reader()


def test_control_characters_are_escaped_and_json_output_stays_equivalent():
    out, err = io.StringIO(), io.StringIO()
    words = "a\x1b[2J\x7f\x9b31m\u202eé\U000e0001"
    console = Console(out, err, io.StringIO(), has_colour=True)

    console.output(msgspec.json.encode({"Name": words}).decode())
    console.error(words)

    shown = '{"Name":"a\\u001b[2J\\u007f\\u009b31m\\u202eé\\udb40\\udc01"}\n'
    assert out.getvalue() == shown
    assert msgspec.json.decode(shown) == {"Name": words}
    assert "\x1b" not in err.getvalue()


def test_a_prompt_on_a_silent_pipe_times_out_without_an_answer(monkeypatch):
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


def test_columns_align_wide_and_combining_characters():
    rows = [["東京", "x"], ["e\N{COMBINING ACUTE ACCENT}te", "x"], ["web1", "x"]]

    assert (
        terminal.columns(rows) == "東京  x\ne\N{COMBINING ACUTE ACCENT}te   x\nweb1  x"
    )


def test_key_value_pairs_align_their_equals_signs():
    assert terminal.pairs([("ID", "x"), ("Class", " ")]) == "ID    = x\nClass = <none>"


def test_empty_tables_print_nothing():
    assert terminal.columns([]) == ""
    assert terminal.pairs([]) == ""


def test_control_characters_in_a_table_cell_are_replaced():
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
def test_an_age_is_shown_in_its_two_largest_units(seconds, text):
    now_ns = 1_700_000_000 * 10**9

    assert terminal.age(now_ns - seconds * 10**9, now_ns) == text


def test_a_zero_timestamp_has_no_age():
    assert terminal.age(0, 5) == ""

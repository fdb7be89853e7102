"""Tests how the flags of `node agent` are read from a TOML file."""

import json
import re
from pathlib import Path

import pytest

from nodestate.cli.flags import Flags, UsageError, one_of, repeated
from nodestate.cli.main import find
from nodestate.cli.node.flag_file import FLAG_FILE

MANUAL = Path(__file__).parents[2] / "docs/reference/agents.md"


def parser():
    command, _ = find(["node", "agent"])
    return command.parser()


@pytest.fixture
def parse(tmp_path):
    def parsed(text, *words, flags=None):
        (tmp_path / "node.toml").write_bytes(text.encode())
        return (flags or parser()).parse([*words, f"-config={tmp_path}/node.toml"])

    return parsed


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "flag", [name for name in parser().declared if name != "config"]
)
def test_each_key_of_the_config_file_parses_like_its_flag(parse, flag):
    value, text = {
        bool: ("true", "true"),
        int: ("7", "7"),
        float: ("7", "7"),
        list: ('["/a"]', "/a"),
        dict: ('{ a = "/b=c" }', "a=/b=c"),
    }.get(parser().declared[flag].kind, (json.dumps("/a b"), "/a b"))

    line = f"{flag.replace('-', '_')} = {value}"
    try:
        expected = parse("", f"-{flag}={text}")
    except UsageError as error:  # a flag that checks its own value
        expected = str(error)
        with pytest.raises(UsageError, match=re.escape(expected)):
            parse(line)
    else:
        assert parse(line) == expected != parse("")


def test_the_manuals_file_is_read_with_a_byte_order_mark_and_crlf(parse):
    text = re.search(r"```toml\n(address.*?)```", MANUAL.read_text(), re.DOTALL)[1]

    args = parse("\ufeff" + text.replace("\n", "\r\n"))

    assert (args.raw_exec, args.memory, args.meta) == (True, 4096, [("rack", "r1")])


def test_command_line_flags_override_the_config_file(parse):
    text = 'raw-exec = true\nname = "a"\nmeta = { x = "1", y = "1" }'

    args = parse(text, "-raw-exec=false", "-name", "b", "-meta", "y=2")

    assert (args.raw_exec, args.name) == (False, "b")
    assert dict(args.meta) == {"x": "1", "y": "2"}


def test_a_newly_declared_flag_works_in_the_config_file_too(parse):
    flags = Flags("try", [FLAG_FILE, repeated("tag", ""), one_of("level", ["low"], "")])

    assert parse('tag = ["a", "-b"]', flags=flags).tag == ["a", "-b"]
    with pytest.raises(UsageError, match=r"node\.toml: -level must be one of low"):
        parse('level = "high"', flags=flags)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('datadir = "hush"', "no flag is called 'datadir'; did you mean data_dir?"),
        ("token = hush", "not valid TOML: Invalid value (at line 1, column 9)"),
        ('raw_exec = "hush"', "raw_exec must be true or false"),
        ("memory = true", "memory must be an integer"),
        ('token = ["hush"]', "token must be a quoted string"),
        ('token = "hush\\u0000"', "token must be a quoted string"),
        ('meta = { a.b = "hush" }', "meta must be a table of quoted strings"),
        ('meta = { "a=b" = "hush" }', "meta must be a table of quoted strings"),
        ("[meta]\nraw_exec = true", "move it above the first [heading]"),
        ("raw_exec = true\nraw-exec = false", "is there twice"),
        ('config = "hush"', "one file cannot name another"),
    ],
)
def test_a_config_file_error_does_not_quote_the_value(parse, text, reason):
    with pytest.raises(UsageError, match=r"node\.toml: ") as raised:
        parse(text)

    assert reason in str(raised.value)
    assert "hush" not in str(raised.value)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(UsageError, match="none: cannot be read"):
        parser().parse(["-config", str(tmp_path / "none")])

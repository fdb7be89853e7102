"""Tests how text files are read, whichever editor saved them, and how mistakes in
them are located.
"""

import codecs

import pytest

from nodestate.errors import TextError
from nodestate.formats.texts import common_length, decode_json, decode_text, read_text

SAVED = "name = 'é'\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_byte_order_mark_is_no_part_of_a_text(tmp_path, encoding):
    path = tmp_path / "file"
    path.write_bytes(SAVED.encode(encoding))

    assert read_text(path) == SAVED


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        ("ab".encode("utf-16-be"), "line 1, column 1: has a zero byte"),
        ("ab".encode("utf-16-le"), "line 1, column 2: has a zero byte"),
        ("ab".encode("utf-32"), "line 1, column 1: has a zero byte"),
        (b"a\n" + "b\n".encode("utf-16-le"), "line 2, column 2: has a zero byte"),
        (SAVED.encode("utf-16")[:-1], "line 1, column 12: is not UTF-16"),
        (b"\n" + SAVED.encode("latin-1"), "line 2, column 9: is not UTF-8"),
        (codecs.BOM_UTF8 + b"a\xff", "line 1, column 2: is not UTF-8"),
        (codecs.BOM_UTF8 + b" \r\n", "is empty"),
        (b"", "is empty"),
        (b"x" * 101, "is larger than 100 bytes"),
    ],
)
def test_an_empty_oversized_or_non_utf_8_file_is_refused_with_the_reason(
    content, complaint
):
    with pytest.raises(TextError) as caught:
        decode_text(content, "web.json", bytes_max=100)

    assert str(caught.value).startswith(f"web.json: {complaint}")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('{\n  // note\n  "a": 1}', "keys must be strings near line 2, column 3"),
        ('{"a": 1,\n}', "trailing comma in object near line 2, column 1"),
        ('{"é":\n NaN}', "invalid character near line 2, column 2"),
        ('{"a": "b', "truncated"),
        (r'{"a": "\ud83d\ude', "truncated"),
        (r'{"a": "\ud83d"}', "half of a utf-16 surrogate pair"),
        pytest.param("[" * 1_000_000, "(maximum recursion|stack overflow)", id="deep"),
    ],
)
def test_bad_json_is_refused_with_its_cause(text, reason):
    with pytest.raises(TextError, match=rf"web\.json: is not valid JSON: .*{reason}"):
        decode_json(text, "web.json")


@pytest.mark.parametrize(("other", "length"), [("", 0), ("axc", 1), ("abcd", 3)])
def test_common_length_returns_the_length_of_the_shared_prefix(other, length):
    assert common_length("abc", other) == length

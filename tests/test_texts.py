"""Tests how text files are read, whichever editor saved them, and how mistakes in
them are located.
"""

import codecs

import pytest

from nodestate.errors import TextError
from nodestate.texts import common_length, decode_json, decode_text, read_text

SAVED = "name = 'é'\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_is_no_part_of_a_text(tmp_path, encoding):
    path = tmp_path / "file"
    path.write_bytes(SAVED.encode(encoding))

    assert read_text(path) == SAVED


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (SAVED.encode("utf-16"), "is in UTF-16: save it as UTF-8"),
        (SAVED.encode("utf-16-be"), "is in UTF-16: save it as UTF-8"),
        (SAVED.encode("utf-16-le"), "is in UTF-16: save it as UTF-8"),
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
    ("text", "where", "found"),
    [
        ('{\n  // note\n  "a": 1}', "line 2, column 3", "a comment"),
        ('{"a": 1 /* note */}', "line 1, column 9", "a comment"),
        ('{"a": 1,\n}', "line 2, column 1", "'}', expected a key"),
        ('{"a": 1} {}', "line 1, column 10", "'{', expected the end"),
        ('{"a": "b', "line 1, column 9", "the end"),
        ('{"a"\n', "line 2, column 1", "the end, expected a colon"),
    ],
)
def test_a_json_syntax_error_is_reported_with_line_and_column(text, where, found):
    with pytest.raises(TextError) as caught:
        decode_json(text, "web.json")

    assert str(caught.value).startswith(f"web.json: {where}: found {found}")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('{"é":\n NaN}', "line 2, column 2: JSON is malformed: invalid character"),
        pytest.param("[" * 1_000_000, "(maximum recursion|Stack overflow)", id="deep"),
    ],
)
def test_nan_and_excessive_nesting_in_json_are_refused(text, reason):
    with pytest.raises(TextError, match=rf"web\.json: {reason}"):
        decode_json(text, "web.json")


@pytest.mark.parametrize(("other", "length"), [("", 0), ("axc", 1), ("abcd", 3)])
def test_common_length_returns_the_length_of_the_shared_prefix(other, length):
    assert common_length("abc", other) == length

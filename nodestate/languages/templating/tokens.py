"""Split a template into tokens, and convert string and number literals to their values."""

import math
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from nodestate.languages.templating.limits import WORD_CHARACTERS_MAX, TemplateError
from nodestate.languages.templating.values import encoded

_SPACE: Final = " \t\r\n"
_SPACES: Final = re.compile(r"[ \t\r\n]*")
_WORD: Final = re.compile(
    r"""(?P<string>"(?:[^"\\\n]++|\\.)*+"|`[^`]*`)
    |(?P<character>'(?:[^'\\\n]++|\\.)*+')
    |(?P<number>(?:[-+0-9]|\.[0-9])(?:[eEpP][-+]|[\w.])*+)
    |(?P<field>\.\w+)
    |(?P<variable>\$\w*)
    |(?P<name>\w+)
    |(?P<sign>:=|[=|(),.])""",
    re.VERBOSE,
)
_ESCAPE: Final = re.compile(
    r"\\(?:x([0-9a-fA-F]{2})|([0-3][0-7]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|(.))"
)
_ESCAPED: Final = dict(zip("abfnrtv\\", "\a\b\f\n\r\t\v\\", strict=True))


class Token(NamedTuple):
    """One token of a template.

    `kind` is the name of a group of `_WORD`, or for punctuation the sign itself. It can also be
    "text" for literal text, "open" or "close" for an action's delimiters, or "over" for the end of
    the template.
    """

    kind: str
    text: str
    line: int
    follows_space: bool = False


def tokens(text: str, left: str, right: str) -> Iterator[Token]:
    """Yield a template's tokens; `left` and `right` are the delimiters of actions.

    A "text" token, which may be empty, comes before each action and each comment.
    """
    at, line = 0, 1
    while (start := text.find(left, at)) >= 0:
        inside = start + len(left)
        is_trimmed = text.startswith(("- ", "-\t", "-\r", "-\n"), inside)
        before = text[at:start]
        yield Token("text", before.rstrip(_SPACE) if is_trimmed else before, line)
        line += before.count("\n")
        at = inside + 2 * is_trimmed
        if text.startswith("/*", at):
            end = text.find("*/", at + 2)
            if end < 0:
                raise TemplateError(line, "the comment is not closed")
            at = _after_action(text, end + 2, right)
            if not at:
                raise TemplateError(line, "the comment ends before the delimiter")
        else:
            yield Token("open", "", line)
            counted, word_line = start, line
            while True:
                word_at = _after_space(text, at)
                word_line += text.count("\n", counted, word_at)
                counted = word_at
                end = word_at > at and _after_action(text, word_at - 1, right)
                if end := end or _after_action(text, word_at, right):
                    break
                if word_at == len(text):
                    raise TemplateError(line, "the action is not closed")
                kind, word = _word(text, word_at, word_line, right)
                yield Token(kind, word, word_line, word_at > at)
                at = word_at + len(word)
            yield Token("close", "", word_line)
            at = end
        line += text.count("\n", start, at)
    yield Token("text", text[at:], line)
    yield Token("over", "", line + text.count("\n", at))


def _after_space(text: str, at: int) -> int:
    found = _SPACES.match(text, at)
    assert found
    return found.end()


def _after_action(text: str, at: int, right: str) -> int:
    """If the action's closing delimiter is at `at`, return where the text goes on; otherwise 0."""
    if text.startswith(f"-{right}", at + 1) and text[at] in _SPACE:
        return _after_space(text, at + 2 + len(right))
    return at + len(right) if text.startswith(right, at) else 0


def _word(text: str, at: int, line: int, right: str) -> tuple[str, str]:
    found = _WORD.match(text, at)
    if not found:
        if text[at] in "\"'`":
            raise TemplateError(line, "the quotes are not closed")
        raise TemplateError(line, f"unexpected {text[at]!r} in an action")
    kind, word, end = str(found.lastgroup), found[0], found.end()
    if kind != "string" and len(word) > WORD_CHARACTERS_MAX:
        cause = (
            f"a word has over {WORD_CHARACTERS_MAX} characters (WORD_CHARACTERS_MAX)"
        )
        raise TemplateError(line, cause)
    is_ended = text[end : end + 1] in f"{_SPACE}.,|:()" or text.startswith(right, end)
    if kind in {"field", "variable", "name"} and not is_ended:
        raise TemplateError(line, f"unexpected {text[end]!r} after {word}")
    return word if kind == "sign" else kind, word


def string_of(token: Token) -> bytes:
    quote, inside = token.text[0], token.text[1:-1]
    if quote == "`":
        return encoded(inside.replace("\r", ""))

    def unescaped(found: re.Match[str]) -> str:
        if found[1] or found[2]:
            code = int(found[1], 16) if found[1] else int(found[2], 8)
            return chr(code if code < 0x80 or quote == "'" else 0xDC00 + code)
        if found[3] or found[4]:
            code = int(found[3] or found[4], 16)
            if code < 0xD800 or 0xDFFF < code <= 0x10FFFF:
                return chr(code)
        elif found[5] == quote or found[5] in _ESCAPED:
            return _ESCAPED.get(found[5], quote)
        raise TemplateError(token.line, "a backslash in quotes begins no valid escape")

    return encoded(_ESCAPE.sub(unescaped, inside))


def number_of(token: Token) -> int | float:
    if token.kind == "character":
        character = string_of(token).decode(errors="replace")
        if len(character) != 1:
            raise TemplateError(token.line, "single quotes must hold one character")
        return ord(character)
    text = token.text.lower()
    digits = text.lstrip("+-")
    number: int | float = math.inf
    try:
        if digits.startswith("0x") and "p" in digits:
            number = float.fromhex(text.replace("_", ""))
        elif digits.startswith(("0x", "0o", "0b")):
            number = int(text, 0)
        elif "." in digits or "e" in digits:
            number = float(text)
        else:
            number = int(text, 8 if digits.startswith("0") else 10)
    except ValueError, OverflowError:
        pass
    fits = -(1 << 63) <= number < 1 << 63 or isinstance(number, float)
    if not (text.isascii() and fits and math.isfinite(number)):
        raise TemplateError(token.line, f"{token.text} is no number of 64 bits")
    return number

"""Reads and writes the files of the `var` commands: a variable in JSON or HCL, or a single value.

No error quotes a value, which may be a secret.

This module has its own HCL parser. Nomad reads these files as HCL 1: with heredocs and Go's
escapes, and `${…}` as plain text. Neither parser of `nodestate.languages.hcl` reads that dialect, and their
errors quote the text.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.cli.session import STANDARD_INPUT, CommandError, Session, error_prefix
from nodestate.cli.specifications import known_keys, read_json
from nodestate.errors import RequestError, TextError
from nodestate.formats.texts import FILE_BYTES_MAX, place_of
from nodestate.model.text import nomad_name
from nodestate.wire.variables import VariableShown

FORMATS: Final = ("hcl", "json")


def read_value(session: Session, path: str, hint_if_empty: str) -> str:
    """Return the exact text of a file or standard input, with any byte order mark and line ends."""
    content = session.read_bytes(path, FILE_BYTES_MAX + 1)
    name = "standard input" if path == STANDARD_INPUT else path
    if not content:  # mostly because the command before the pipe has failed
        raise CommandError(f"{name}: is empty", hint=hint_if_empty)
    if len(content) > FILE_BYTES_MAX:
        raise CommandError(f"{name}: is larger than {FILE_BYTES_MAX} bytes")
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise CommandError(
            f"{name}: is not UTF-8 at byte {error.start}",
            hint="a value is a string; base64 makes one of any bytes",
        ) from None


def read_variable(session: Session, path: str, form: str | None) -> VariableShown:
    """Read a whole variable; without `form`, the file's name or content tells the format."""
    with error_prefix("Error reading the variable"):
        text = session.read_text(path)
    name = "standard input" if path == STANDARD_INPUT else path
    form = form or Path(path).suffix.removeprefix(".")
    try:
        if form == "json" or text.lstrip().startswith("{"):
            sent = msgspec.convert(read_json(text, name), dict[str, Any])
        else:
            sent = _from_hcl(re.sub("\r\n?", "\n", text))
        fields = known_keys(sent, VariableShown)
        return msgspec.convert(fields, VariableShown, strict=False)
    except (RequestError, TextError, msgspec.ValidationError) as error:
        raise CommandError(
            f"Failed to parse variable data: {error}",
            hint="'nodestate var get -out json' or '-out hcl' writes what is read here",
        ) from None


# HCL

_FIELDS: Final = {
    one.name: one.encode_name for one in msgspec.structs.fields(VariableShown)
}
"""The JSON key for each HCL key."""
_INTERPOLATION: Final = r"\$\{[^{}\n]*\}"
_TOKEN: Final = re.compile(
    rf"""(?:[\s,]|(?:\#|//).*|/\*(?s:.*?)\*/)*+
    (?: (?P<text>"(?:{_INTERPOLATION}|\\.|[^"\\\n])*+")
      | (?P<heredoc><<(?P<dash>-?)(?P<mark>\w+)[ \t]*\n
                    (?P<lines>(?:.*\n)*?)(?P<indent>[ \t]*)(?P=mark)[ \t]*$)
      | (?P<word>[\w.+-]+) | (?P<sign>[={{}}]) | (?P<end>\Z) | (?P<other>.) )""",
    re.VERBOSE | re.MULTILINE,
)
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
_BOOLEANS: Final = {"true": "1", "false": "0"}
"""The texts that Nomad stores for HCL's booleans."""
_ESCAPE: Final = re.compile(
    rf"""{_INTERPOLATION}
    |\\(?:x(?P<hex>[0-9a-fA-F]{{2}})|(?P<octal>[0-3][0-7]{{2}})
        |(?P<unicode>u[0-9a-fA-F]{{4}}|U[0-9a-fA-F]{{8}})|(?P<letter>.))""".encode(),
    re.VERBOSE,
)
_LETTERS: Final = dict(zip('abfnrtv\\"', '\a\b\f\n\r\t\v\\"', strict=True))
_ESCAPED: Final = {character: f"\\{letter}" for letter, character in _LETTERS.items()}


def _from_hcl(text: str) -> dict[str, Any]:
    fields = {}
    for key, value in _body(_TOKEN.finditer(text), is_inner=False).items():
        if key not in _FIELDS:
            raise TextError(f"unknown key {key!r}: the keys are {', '.join(_FIELDS)}")
        fields[_FIELDS[key]] = value
    if isinstance(lock := fields.get("Lock"), dict):
        fields["Lock"] = {nomad_name(key): value for key, value in lock.items()}
    return fields


def _body(tokens: Iterator[re.Match[str]], *, is_inner: bool) -> dict[str, Any]:
    """Read keys and values up to the end, or up to an inner body's closing brace."""
    body: dict[str, Any] = {}
    while True:
        token = next(tokens)
        if token["sign"] == "}" if is_inner else token.lastgroup == "end":
            return body
        if not (token["word"] or token["text"]):
            raise _misfit(token, "a key or '}'" if is_inner else "a key")
        key, token = token["word"] or _value(token), next(tokens)
        if token["sign"] == "=":
            token = next(tokens)
        elif token["sign"] != "{" or is_inner:
            raise _misfit(token, "'='")
        if token["sign"] == "{" and not is_inner:
            before = body[key] if isinstance(body.get(key), dict) else {}
            body[key] = before | _body(tokens, is_inner=True)
        else:
            body[key] = _value(token)


def _value(token: re.Match[str]) -> str:
    if token["text"]:
        try:
            return _ESCAPE.sub(_unescaped, token["text"][1:-1].encode()).decode()
        except KeyError, ValueError, OverflowError:
            raise _misfit(token, "a string in UTF-8, with known escapes") from None
    if token["heredoc"]:
        lines = [f"{line}\n" for line in token["lines"].split("\n")[:-1]]
        if token["dash"] and all(line.startswith(token["indent"]) for line in lines):
            lines = [line.removeprefix(token["indent"]) for line in lines]
        return "".join(lines)
    word = token["word"] or ""
    if word not in _BOOLEANS and not _NUMBER.fullmatch(word):
        raise _misfit(token, "a string between quotes, or a heredoc with its end")
    return _BOOLEANS.get(word, word)


def _unescaped(found: re.Match[bytes]) -> bytes:
    if found["hex"]:
        return bytes([int(found["hex"], 16)])
    if found["octal"]:
        return bytes([int(found["octal"], 8)])
    if found["unicode"]:
        return chr(int(found["unicode"][1:], 16)).encode()
    return _LETTERS[found["letter"].decode()].encode() if found["letter"] else found[0]


def _misfit(token: re.Match[str], expected: str) -> TextError:
    place = place_of(token.string, token.start(token.lastgroup or 0))
    return TextError(f"{place}: expected {expected}")


def as_hcl(variable: VariableShown) -> str:
    """Return a file that both `read_variable` and Nomad read back exactly."""
    items = {
        key if re.fullmatch(r"(?!true$|false$)[A-Za-z_]\w*", key, re.ASCII)
        else _quoted(key): _quoted(value)
        for key, value in sorted((variable.items or {}).items())
    }  # fmt: skip
    width = max(map(len, items), default=0)
    return "\n".join(
        [
            f"namespace    = {_quoted(variable.namespace)}",
            f"path         = {_quoted(variable.path)}",
            f"create_index = {variable.create_index}  # Set by server",
            f"modify_index = {variable.modify_index}  # Set by server; for check-and-set",
            f"create_time  = {variable.create_time}  # Set by server",
            f"modify_time  = {variable.modify_time}  # Set by server",
            "\nitems = {",
            *(f"  {key.ljust(width)} = {value}" for key, value in items.items()),
            "}",
        ]
    )


def _quoted(text: str) -> str:
    def escaped(one: str) -> str:
        if one in _ESCAPED or one.isprintable():
            return _ESCAPED.get(one, one)
        return f"\\u{ord(one):04x}" if ord(one) <= 0xFFFF else f"\\U{ord(one):08x}"

    # Escape the `$` of `${`: inside `${…}`, HCL would not decode escapes.
    return '"' + "".join(map(escaped, text)).replace("${", "\\u0024{") + '"'

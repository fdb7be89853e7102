"""The syntax tree of HCL 1, which `parser` produces.

Items keep their order and duplicates. A labelled block is a nested body: `namespace "a" { … }`
equals `namespace = { a = { … } }`, as do both JSON forms, with and without arrays around objects.
"""

import msgspec


class Body(msgspec.Struct, frozen=True):
    """The items between braces."""

    items: tuple[Item, ...]
    depth: int


class Array(msgspec.Struct, frozen=True):
    """The values between brackets."""

    values: tuple[Value, ...]
    depth: int


class Other(msgspec.Struct, frozen=True):
    """A number, boolean or null, kept as the text that was written."""

    text: str


Value = str | Other | Array | Body


class Item(msgspec.Struct, frozen=True):
    """A key and its value; `line` and `column` count from 1."""

    key: str
    value: Value
    line: int
    column: int

    @property
    def place(self) -> str:
        return place(self.line, self.column)


def place(line: int, column: int) -> str:
    return f"line {line}, column {column}"

"""Converts values to the cells of a CSV file, and back.

A value gets an apostrophe in front if a spreadsheet would run it as a formula or drop some of its
digits, or if our own import would trim it or take it for something else. The import removes an
apostrophe only in those cases, so `'s-Hertogenbosch` in somebody's sheet stays as it is.
"""

import re
import unicodedata
from typing import Final

from nodestate.inventory.machines import ADDRESS, NAME

NO_NAME: Final = re.compile(
    r"[-\u2013\u2014?]+|#?n/a|null|#[a-z/0]+[!?]", re.IGNORECASE
)
"""What people, programs and failed formulas write where there is no value."""
NO_ADDRESS: Final = re.compile(
    rf"{NO_NAME.pattern}|n\.?a\.?|nan|none|unknown|tb[acd]|dhcp|0\.0\.0\.0",
    re.IGNORECASE,
)
ERROR_VALUE: Final = re.compile(
    r"#N/A|#NAME\?|#(DIV/0|NULL|NUM|REF|VALUE|SPILL|CALC|ERROR|UNCALCULATED)!"
    r"|#(FIELD|BLOCKED|CONNECT|BUSY|UNKNOWN|BEZUG|WERT|ZAHL|VALEUR|VALOR)!"
)
"""What a spreadsheet shows for a formula that has failed."""
ADDRESS_HEADING: Final = re.compile(
    r"ip(v[46])?|(ip(v[46])?.?)?addr(ess)?", re.IGNORECASE
)
"""A heading such as `IP`. Found in place of an address, it shows that another table begins."""
TOTALS: Final = re.compile(
    r"((grand |sub-?)?total[es]?|sum|summe|gesamt|count)([: ].*)?"
    r"|\(?\d+ (row|record|item|machine|server|host|device)s?\)?",
    re.IGNORECASE,
)
NOTE: Final = re.compile(r"^[*(]|: |\s\S{1,64}\.$|[:]$|[;|\t]")
"""Matches a cell that looks like a sentence, or like a whole row with another separator."""

_INVISIBLE: Final = "\ufeff\u200b\u200e\u200f\x1a"
_FORMULA_SIGN: Final = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"
_LOSES_DIGITS: Final = re.compile(r"0\d+|\d{12,}|\d+[.,]\d*0|\d+[eE]\d+")
# A spreadsheet that splits at semicolons or tabs begins a new cell in the middle of ours, and a
# formula could start there.
_INNER_START: Final = r"(?<=[;\t\r\n])"
_BEFORE_FORMULA: Final = rf"""(?='*[ "]*{_FORMULA_SIGN})"""
_FORMULA: Final = re.compile(_BEFORE_FORMULA)
_INNER_FORMULA: Final = re.compile(_INNER_START + _BEFORE_FORMULA)
_INNER_APOSTROPHE: Final = re.compile(f"{_INNER_START}'{_BEFORE_FORMULA}")


def trimmed(cell: str) -> str:
    """Return a cell without white space or invisible characters at its ends, in Unicode's NFC.

    That removes the differences that nobody sees, such as the two encodings of `ü`.
    """
    return unicodedata.normalize("NFC", cell.strip().strip(_INVISIBLE).strip())


def to_cell(value: str | None, field: str = "") -> str:
    """Return the cell of a field's value. Only `None` gives an empty cell."""
    if value is None:
        return ""
    cell = _INNER_FORMULA.sub("'", value)
    return f"'{cell}" if _needs_apostrophe(cell, field) else cell


def from_cell(cell: str, field: str = "") -> str | None:
    """Return the value in a cell, or `None` if the cell is empty."""
    if "'" in cell:
        is_marked = cell.startswith("'") and _needs_apostrophe(cell, field)
        cell = _INNER_APOSTROPHE.sub("", cell)
        if is_marked:
            return cell[1:]
    return trimmed(cell).replace("\r\n", "\n").replace("\r", "\n") or None


def _needs_apostrophe(cell: str, field: str) -> bool:
    # Leading apostrophes are ignored, so a value that already looks escaped gets one more.
    text = cell.lstrip("'")
    if not text or text != trimmed(text) or "\r" in text:
        return True
    if (
        _FORMULA.match(text)
        or _LOSES_DIGITS.fullmatch(text)
        or ERROR_VALUE.fullmatch(text)
    ):
        return True
    if field == ADDRESS:
        return bool(NO_ADDRESS.fullmatch(text) or ADDRESS_HEADING.fullmatch(text))
    if field == NAME:
        is_other_row = text == NAME or text.startswith("#") or TOTALS.fullmatch(text)
        return bool(is_other_row or NO_NAME.fullmatch(text) or NOTE.search(text))
    return False

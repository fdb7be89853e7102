"""Markdown helpers for the generated pages of docs/reference."""

from typing import Final

NOTE: Final = "<!-- Written by scripts/reference.py: change that, or the code. -->"


def table(*titles: str) -> str:
    """Return the head of a table."""
    return f"{row(*titles)}\n{row(*('---' for _ in titles))}"


def row(*cells: str) -> str:
    """Return one line of a table."""
    escaped = [cell.replace("|", r"\|") for cell in cells]
    return f"| {' | '.join(escaped)} |"

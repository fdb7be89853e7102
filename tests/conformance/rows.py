"""Which rows of the checklists a test covers: said where the test stands.

Rows of the Nodes API: `rows` decorates a test of its own, `case` is a line of a
parametrised one; it puts the row into the test's id. Rows of scheduling:
`pytest.mark.row` decorates a test, `example_of` is a line of a parametrised one; the ids of
rows that both lists have mean different things. `test_rows.py` finds all in the source.
"""

import pytest


def rows(*ids):
    """Say which rows of the Nodes API a test covers."""
    return pytest.mark.row(*ids)


def case(row, *values):
    """Return one line of a table that covers a row."""
    # A function's own text has an address in it, and ids must be the same in each run.
    shown = getattr(values[0], "__name__", values[0])
    return pytest.param(*values, id=f"{row}:{shown}"[:60])


def example_of(row, *values):
    """Return one line of a table that shows a row of scheduling, with its id.

    What follows a colon tells the lines of one row apart.
    """
    id_, _, _ = row.partition(":")
    return pytest.param(*values, id=row, marks=pytest.mark.row(id_))

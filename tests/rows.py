"""Compare a table that is written by hand with the code that it must cover."""


def assert_rows(table, rows, source, wanted):
    """Fail unless `rows` and `wanted` have the same members, and say what to edit.

    `table` and `source` say where the two come from, as in "COMMANDS in tests/a.py".
    """
    __tracebackhide__ = True
    rows, wanted = set(rows), set(wanted)
    faults = []
    if missing := wanted - rows:
        faults.append(f"Add {_names(missing)} to {table}.")
    if extra := rows - wanted:
        faults.append(f"Add {_names(extra)} to {source}, or remove it from {table}.")
    if faults:
        raise AssertionError(" ".join(faults))


def _names(members):
    return ", ".join(sorted(getattr(one, "__name__", str(one)) for one in members))

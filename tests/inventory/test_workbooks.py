"""Lists of machines in `.xlsx` files."""

import io
from datetime import date

import pytest
from openpyxl import Workbook

from nodestate.errors import TextError
from nodestate.inventory.reading import read_machines

TABLE = [["Name", "IP"], ["a", "192.0.2.1"]]


def workbook(**sheets):
    book = Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    return book


def saved(book):
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


def test_cells_are_read_as_a_spreadsheet_shows_them():
    rows = [
        ["Our machines"],
        [],
        ["Name", "Rack", "Tag", "OS", "Cores", "Bought", "Spare"],
        ["a", "r1", 42, 22.1, 8.0, date(2024, 1, 2), True],
        [1001],
        ["c"],
    ]
    book = workbook(ours=rows)
    sheet = book["ours"]
    sheet["C4"].number_format = "00000"
    sheet["D4"].number_format = "0.00"
    sheet.merge_cells("A1:G1")
    sheet.merge_cells("B4:B5")

    machines = read_machines(saved(book), {}).machines

    assert {one.place: [*filter(None, one.fields.values())] for one in machines} == {
        "line 4": ["a", "r1", "00042", "22.10", "8", "2024-01-02", "TRUE"],
        "line 5": ["1001", "r1"],
        "line 6": ["c"],
    }


def test_the_only_visible_sheet_with_machines_is_read():
    book = workbook(notes=[["Ask Ada"]], old=[["Name"], ["b"]], ours=TABLE)
    book["old"].sheet_state = "hidden"

    listed = read_machines(saved(book), {})

    assert [one.name for one in listed.machines] == ["a"]
    assert (
        listed.remarks[0]
        == 'Warning: only the sheet "ours" is read, and not "notes", "old"'
    )


def test_of_several_sheets_with_machines_the_user_chooses():
    content = saved(workbook(fra=TABLE, ams=[["Name"], ["b"]]))

    assert [one.name for one in read_machines(content, {}, "ams").machines] == ["b"]
    with pytest.raises(TextError, match='"fra", "ams": choose one with -sheet'):
        read_machines(content, {})
    with pytest.raises(TextError, match='has no sheet "lon"'):
        read_machines(content, {}, "lon")


def test_a_formula_without_a_value_clears_no_cell():
    with pytest.raises(TextError, match="the formula in B3 has no value"):
        read_machines(saved(workbook(ours=[*TABLE, ["b", "=B2"]])), {})


def test_a_cut_workbook_is_refused():
    with pytest.raises(TextError, match="is damaged"):
        read_machines(saved(workbook(ours=TABLE))[:-100], {})


def test_a_workbook_that_unpacks_to_too_much_is_refused(monkeypatch):
    content = saved(workbook(ours=TABLE))
    monkeypatch.setattr(
        "nodestate.inventory.workbooks.UNPACKED_BYTES_MAX", len(content)
    )

    with pytest.raises(TextError, match="UNPACKED_BYTES_MAX"):
        read_machines(content, {})

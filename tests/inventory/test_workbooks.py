"""Tests how lists of machines are read from `.xlsx` files."""

import io
import zipfile
from datetime import date

import pytest
from openpyxl import Workbook
from openpyxl.xml.constants import SHARED_STRINGS, SHEET_MAIN_NS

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


def test_a_truncated_workbook_is_refused():
    with pytest.raises(TextError, match="is damaged"):
        read_machines(saved(workbook(ours=TABLE))[:-100], {})


def test_a_workbook_that_unpacks_to_too_much_is_refused(monkeypatch):
    content = saved(workbook(ours=TABLE))
    monkeypatch.setattr(
        "nodestate.inventory.workbooks.UNPACKED_BYTES_MAX", len(content)
    )

    with pytest.raises(TextError, match="UNPACKED_BYTES_MAX"):
        read_machines(content, {})


def edited(book, *changes):
    """Save a workbook with pairs of texts replaced, as other libraries would write it."""
    file = io.BytesIO()
    with (
        zipfile.ZipFile(io.BytesIO(saved(book))) as old,
        zipfile.ZipFile(file, "w") as new,
    ):
        for name in old.namelist():
            text = old.read(name).decode()
            for change in changes:
                text = text.replace(*change)
            new.writestr(name, text)
    return file.getvalue()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("value", "number_format", "text", "is_doubted"),
    [
        ("ibm_x005F_x3650_01", "General", "ibm_x3650_01", False),
        ("ibm_x3650_01", "@", "ibm_x3650_01", False),
        ("a_x005F_x0041_", "General", "a_x0041_", False),
        ("a_x000D_\nb", "General", "a\nb", False),
        ("a", '@".example"', "a", True),
        (1, '"srv"000', "srv001", False),
        ("a", '@ "old"', "a", True),
        ("a", "@-1", "a", True),
        ("a", "0;0;0;_(@_)", "a", False),
        ("a", "0.00", "a", False),
        (-5, "000", "-005", False),
        (2.5, "0", "3", False),
        (1.5, "00.0", "01.5", False),
        (0.125, "0%", "13%", False),
        (16, '0" GB"', "16", True),
    ],
)
def test_a_formatted_cell_is_read_as_displayed_or_gets_a_warning(
    value, number_format, text, is_doubted
):
    book = workbook(ours=[["Name", "Tag"], ["a", value]])
    book["ours"]["B2"].number_format = number_format

    listed = read_machines(saved(book), {})

    assert listed.machines[0].fields["Meta.tag"] == text
    assert ("the format of B2" in listed.remarks[0]) == is_doubted


@pytest.mark.parametrize(
    ("flag", "names"), [('fullCalcOnLoad="1"', ["a", ""]), ("", ["a", "0"])]
)
def test_a_formula_result_of_zero_is_used_only_if_the_workbook_was_calculated(
    flag, names
):
    book = workbook(ours=[*TABLE, [12345, "192.0.2.2"]])
    formula = "<v>12345</v>", "<f>A2</f><v>0</v>"

    listed = read_machines(edited(book, formula, ('fullCalcOnLoad="1"', flag)), {})

    assert [one.name for one in listed.machines] == names
    assert ("the formula in A3" in listed.remarks[0]) == bool(flag)


def test_the_rows_under_a_merged_name_are_one_machine():
    rows = [
        ["Name", "IP", "OS", "Rack"],
        ["a", "192.0.2.1", "x"],
        [None, None, "y", "r1"],
    ]
    book = workbook(ours=rows)
    book["ours"].merge_cells("A2:A3")

    listed = read_machines(saved(book), {})

    assert [[*one.fields.values()] for one in listed.machines] == [
        ["a", "192.0.2.1", "x", "r1"]
    ]
    assert "line 3: the name is merged" in listed.remarks[-1]


def test_formatted_empty_cells_and_rows_do_not_count(monkeypatch):
    book = workbook(ours=TABLE)
    for place in "XFD1", "C2", "A3", "A900":
        book["ours"][place].number_format = "0"
    for name, limit in {"ROWS_MAX": 2, "COLUMNS_MAX": 2, "CELLS_MAX": 4}.items():
        monkeypatch.setattr(f"nodestate.inventory.sheets.{name}", limit)

    assert [one.name for one in read_machines(saved(book), {}).machines] == ["a"]


@pytest.mark.parametrize("limit", ["ROWS_MAX", "COLUMNS_MAX", "CELLS_MAX"])
def test_a_sheet_over_a_limit_is_not_parsed(monkeypatch, limit):
    unparsable = edited(workbook(ours=TABLE), ('<row r="1"', '<<row r="1"'))
    monkeypatch.setattr(f"nodestate.inventory.sheets.{limit}", 1)

    with pytest.raises(TextError, match=limit):
        read_machines(unparsable, {})


def test_a_formula_result_of_false_is_imported_as_a_value():
    book = workbook(ours=[["Name", "Spare"], ["a", False]])

    listed = read_machines(edited(book, ('t="b">', 't="b"><f>1=2</f>')), {})

    assert listed.machines[0].fields["Meta.spare"] == "FALSE"


def test_trailing_empty_rows_without_row_numbers_do_not_count_towards_the_limit(
    monkeypatch,
):
    empty = "</sheetData>", 3 * '<row><c s="0"/></row>' + "</sheetData>"
    content = edited(workbook(ours=TABLE), empty)
    monkeypatch.setattr("nodestate.inventory.sheets.ROWS_MAX", 2)

    assert [one.name for one in read_machines(content, {}).machines] == ["a"]


def test_shared_strings_are_read_as_spreadsheets_write_them():
    part = f'<Override PartName="/xl/texts.xml" ContentType="{SHARED_STRINGS}"/>'
    book = workbook(ours=[["Name"], [1], [0]])
    changes = ('t="n"', 't="s"'), ("</Types>", f"{part}</Types>")
    file = io.BytesIO(edited(book, *changes))
    texts = "<si><t>a_x005F_x0041_</t></si><si><r><t>we</t></r><r><t>b</t></r></si>"
    with zipfile.ZipFile(file, "a") as archive:
        archive.writestr("xl/texts.xml", f'<sst xmlns="{SHEET_MAIN_NS}">{texts}</sst>')

    machines = read_machines(file.getvalue(), {}).machines

    assert [one.name for one in machines] == ["web", "a_x0041_"]


def test_merged_cells_count_once_towards_the_cell_limit(monkeypatch):
    book = workbook(ours=[["Name", "Rack"], *([name, "r1"] for name in "abcdef")])
    for merged in "B2:B3", "B4:B5", "B6:B7":
        book["ours"].merge_cells(merged)
    monkeypatch.setattr("nodestate.inventory.sheets.CELLS_MAX", 14)

    assert len(read_machines(saved(book), {}).machines) == 6


@pytest.mark.parametrize("result", ["", "<v/>"])
def test_a_text_formula_clears_its_field_only_with_an_empty_result(result):
    book = workbook(ours=[["Name", "Rack"], ["a", 12345]])
    formula = 't="n"><v>12345</v>', f't="str"><f>C1</f>{result}'

    listed = read_machines(edited(book, formula, ('fullCalcOnLoad="1"', "")), {})

    (machine,) = listed.machines
    assert machine.fields.get("Meta.rack", "stays") == (None if result else "stays")
    assert ("the formula in B2" in listed.remarks[0]) == (not result)

"""Workbooks as people make them: merged cells, formulas, codes, and tables that do not start in A1."""

import openpyxl
import pandas as pd
import pyarrow as pa
import pytest
from openpyxl.worksheet.formula import ArrayFormula

from sparkdl.data import read_path
from sparkdl.errors import DataError
from tests.unit.read.io.test_packed_files import WORKBOOKS

SHOPS = pd.DataFrame({"region": ["north", "north", "north", "south"], "shop": [1, 2, 3, 1], "x": [0.5, 1.5, 2.5, 3.5]})
SHOP_ROWS = SHOPS.to_numpy().tolist()


def read_columns(path, **arguments):
    return pa.Table.from_batches(read_path(path, **arguments)).to_pydict()


@pytest.fixture
def write(tmp_path):
    def write_sheet(rows, merged=()):
        workbook = openpyxl.Workbook()
        for row in rows:
            workbook.active.append(row)
        for cells in merged:
            workbook.active.merge_cells(cells)
        workbook.save(tmp_path / "a.xlsx")
        return tmp_path / "a.xlsx"

    return write_sheet


@pytest.mark.parametrize("corner", [{}, {"startrow": 3, "startcol": 2}], ids=str)
def test_a_merged_cell_gives_its_value_to_each_row(tmp_path, caplog, corner):
    SHOPS.set_index(["region", "shop"]).to_excel(tmp_path / "a.xlsx", **corner)
    assert read_columns(tmp_path / "a.xlsx") == SHOPS.to_dict("list")
    assert not caplog.text


def test_merges_that_only_arrange_the_page_add_no_rows_and_no_header(write, caplog):
    rows = [["Report"], ["a", "b", "c"], [], [1, 2, 3], [], [4, 5, 6]]
    merged = ["A1:C1", *(f"{column}{row}:{column}{row + 1}" for column in "ABC" for row in (2, 4, 6))]
    assert read_columns(write(rows, merged)) == {"a": [1, 4], "b": [2, 5], "c": [3, 6]}
    assert "merged" not in caplog.text


def test_a_header_of_two_rows_is_read_from_the_second(write):
    path = write([["id", "sales", None, "y"], [None, "min", "max"], [1, 2, 3, 4]], ["A1:A2", "B1:C1", "D1:D2"])
    assert read_columns(path) == {"id": [1], "min": [2], "max": [3], "y": [4]}
    assert read_columns(path, columns=["id", "y"]) == {"id": [1], "y": [4]}


def test_groups_name_the_columns_whose_own_names_repeat(write):
    path = write(
        [["id", "sales", None, "costs"], [None, "min", "max", "min", "max"], [1, 2, 3, 4, 5]], ["B1:C1", "D1:E1"]
    )
    assert list(read_columns(path)) == ["id", "sales min", "sales max", "costs min", "costs max"]


def test_a_value_across_columns_fills_those_with_a_name(write):
    rows = [["id", "a", "b", "note"], [1, 5, None, "wide"], [2, 6, 7, "text"]]
    path = write(rows, ["B2:C2", "D1:E1", "D2:E2"])
    assert read_columns(path) == {"id": [1, 2], "a": [5, 6], "b": [5, 7], "note": ["wide", "text"]}


@pytest.mark.parametrize(
    ("header", "merged"),
    [
        ([["Year", 2024], [], ["id", "sales", None, "y"], [None, "min", "max"]], ["A3:A4", "B3:C3", "D3:D4"]),
        ([["id", "sales", None, "y"], [None, "net"], [None, "min", "max"]], ["A1:A3", "B1:C1", "B2:C2", "D1:D3"]),
    ],
    ids=["below notes", "three rows"],
)
def test_a_grouped_header_is_read_from_its_last_row(write, header, merged):
    path = write([*header, [1, 2, 3, 4]], merged)
    assert read_columns(path) == {"id": [1], "min": [2], "max": [3], "y": [4]}
    assert read_columns(path, columns=["id", "y"]) == {"id": [1], "y": [4]}


def test_a_single_group_is_not_a_header_with_an_index(write):
    path = write([["id", "sales"], [None, "min", "max"], [1, 2, 3]], ["A1:A2", "B1:C1"])
    assert read_columns(path) == {"id": [1], "min": [2], "max": [3]}


def test_a_name_beside_a_row_of_units_is_not_a_value(write):
    path = write([["size", "y"], ["cm"], [1, 2]], ["B1:B2"])
    assert read_columns(path)["y"] == [None, 2]


def test_merged_cells_of_opendocument_are_filled():
    assert read_columns(WORKBOOKS / "merged.ods") == SHOPS.to_dict("list")


def test_a_used_column_of_formulas_without_results_is_refused(write):
    path = write([["n", "x"], [1, 2], [2, "=A3*2"], [3, "=A4*2"]])
    with pytest.raises(DataError, match=r"'x' has formulas.*exclude"):
        read_columns(path)
    assert read_columns(path, columns=["n"]) == {"n": [1, 2, 3]}


def test_a_single_formula_without_a_result_is_missing_or_a_total(write, caplog):
    assert read_columns(write([["n", "x"], [1, 2], [2, "=A3*2"], [3, 6]]))["x"] == [2, None, 6]
    assert "1 formula(s) that were never calculated, the first in B3" in caplog.text
    assert read_columns(write([["n", "x"], [1, 2], [2, 4], ["Total", "=SUM(B2:B3)"]])) == {"n": [1, 2], "x": [2, 4]}


def test_the_zeros_that_xlsxwriter_stores_are_not_results():
    assert read_columns(WORKBOOKS / "formula_results.xlsx")["x"] == [7, 0, 2]
    with pytest.raises(DataError, match="never calculated"):
        read_columns(WORKBOOKS / "formula_placeholders.xlsx")


def test_an_array_formula_without_results_covers_its_whole_range(tmp_path):
    workbook = openpyxl.Workbook()
    for row in (["n", "x", "y"], [1, 0, 0], [2, 0, 0], [3, 0, 0]):  # zeros, as XlsxWriter fills the range
        workbook.active.append([None] * 24 + row)
    workbook.active["Z2"] = ArrayFormula("Z2:AA3", "=Y2:Y3*{1,2}")
    workbook.save(tmp_path / "a.xlsx")
    assert read_columns(tmp_path / "a.xlsx", columns=["n"]) == {"n": [1, 2, 3]}
    with pytest.raises(DataError, match="'y' has formulas"):
        read_columns(tmp_path / "a.xlsx", columns=["y"])


def test_a_note_beside_the_table_does_not_hide_a_header_with_an_index(write):
    path = write([[None, "shop"], ["first", "north"], ["second", "south", "closed"]])
    assert read_columns(path)["shop"] == ["north", "south"]


@pytest.mark.parametrize("indent", [1, 3])
@pytest.mark.parametrize("width", [2, 3])
def test_an_indented_table_is_found_below_its_title(write, caplog, indent, width):
    rows = [[], ["Report"], [], list(SHOPS), *SHOP_ROWS, ["Total"]]
    columns = read_columns(write([[None] * indent + row[:width] for row in rows]))
    assert list(columns) == list(SHOPS)[:width]
    assert columns["shop"] == [1, 2, 3, 1]
    assert "totals row" in caplog.text


@pytest.mark.parametrize(("cells", "is_code"), [(["007", "7"], True), (["12E3", "5"], True), (["7", "0.5"], False)])
def test_text_cells_that_would_lose_their_spelling_stay_text(write, cells, is_code):
    path = write([["code", "n"], *([cell, 1] for cell in cells)])
    assert read_columns(path)["code"] == (cells if is_code else [*map(float, cells)])


@pytest.mark.parametrize("cover", [[["Sales"], ["Confidential"]], [["shops", "mean"], [40, 19.5]]], ids=str)
def test_a_short_first_sheet_does_not_hide_the_data(tmp_path, cover):
    with pd.ExcelWriter(tmp_path / "a.xlsx") as writer:
        pd.DataFrame(cover).to_excel(writer, sheet_name="cover", header=False, index=False)
        pd.DataFrame({"x": range(40), "y": 1}).to_excel(writer, sheet_name="rows", index=False)
    if len(cover[0]) == 1:
        assert read_columns(tmp_path / "a.xlsx")["x"] == [*range(40)]
    else:
        with pytest.raises(DataError, match='"sheet": "rows"'):
            read_columns(tmp_path / "a.xlsx")

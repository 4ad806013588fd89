"""Write the workbooks of this folder. Needs `pip install xlsxwriter xlwt odfpy pyxlsbwriter`."""

from datetime import datetime
from pathlib import Path

import xlsxwriter
import xlwt
from pyxlsbwriter import XlsbWriter

from tests.unit.read.io.test_packed_files import FRAME, ROWS
from tests.unit.read.io.test_workbooks import SHOPS

folder = Path(__file__).parent
cells = [list(FRAME), *(list((row | {"at": row["at"].to_pydatetime()}).values()) for row in ROWS)]

FRAME.to_excel(folder / "a.ods", index=False, engine="odf")

book = xlwt.Workbook()
sheet = book.add_sheet("sales")
time_style = xlwt.easyxf(num_format_str="yyyy-mm-dd hh:mm:ss")
for i, row in enumerate(cells):
    for j, cell in enumerate(row):
        sheet.write(i, j, cell, time_style if isinstance(cell, datetime) else xlwt.Style.default_style)
book.save(str(folder / "a.xls"))

with XlsbWriter(str(folder / "a.xlsb")) as writer:
    writer.add_sheet("sales")
    writer.write_sheet(cells)

SHOPS.set_index(["region", "shop"]).to_excel(folder / "merged.ods", engine="odf")

for name, results in {"placeholders": [(), ()], "results": [(None, 0), (None, 2)]}.items():
    with xlsxwriter.Workbook(folder / f"formula_{name}.xlsx") as book:
        book.add_worksheet("blank")
        sheet = book.add_worksheet("sales")
        sheet.write_column("A1", ["n", 5, 0, 1])
        sheet.write_column("B1", ["x", 7])
        for row, result in enumerate(results, 3):
            sheet.write_formula(f"B{row}", f"=A{row}*2", *result)

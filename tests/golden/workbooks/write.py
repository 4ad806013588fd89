"""Write the workbooks of this folder. Needs `pip install xlwt odfpy pyxlsbwriter`, which the tests do not."""

from datetime import datetime
from pathlib import Path

import xlwt
from pyxlsbwriter import XlsbWriter

from tests.unit.data.io.test_packed_files import FRAME, ROWS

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

"""One small table, saved in the ways that pandas, spreadsheets and people save it."""

from __future__ import annotations

import csv
import gzip
from datetime import date
from typing import Any

import pandas as pd

from sparkdl import DataSpec

SPEC = DataSpec(("name", "amount", "day", "paid"), "y")
NAMES = ("Café set", '15" disk, used', "two\nlines", "C:\\", "a;b")
ROWS = [
    {"name": NAMES[i % 5], "amount": None if i == 3 else 900.5 + 25 * i, "day": date(2024, 3, i + 1), "paid": i % 3 > 0}
    | {"y": ("fine", "late")[i % 2]}
    for i in range(24)
]
FRAME = pd.DataFrame(ROWS).astype({"day": "datetime64[ns]"})


def to_csv(frame: pd.DataFrame = FRAME, **options: Any) -> bytes:
    return frame.to_csv(index=False, **options).encode()


CSV = to_csv()
JSON_LINES = FRAME.astype({"day": str}).to_json(orient="records", lines=True).encode()
# File name -> content. Each must read as ROWS without any option.
VARIANTS = {
    "clean.csv": CSV,
    "CAPITALS.CSV": CSV,
    "compressed.csv.gz": gzip.compress(CSV),
    "tabs.tsv": to_csv(sep="\t"),
    "pipes.txt": to_csv(sep="|"),
    "german.csv": to_csv(sep=";", decimal=",", date_format="%d.%m.%Y"),
    "excel-unicode.csv": to_csv(sep="\t", lineterminator="\r\n").decode().encode("utf-16"),
    "big-endian.csv": f"\ufeff{CSV.decode()}".encode("utf-16-be"),
    "marked.csv": CSV.decode().encode("utf-8-sig"),
    "mac.csv": to_csv(lineterminator="\r", quoting=csv.QUOTE_ALL),
    "backslashes.csv": to_csv(doublequote=False, escapechar="\\", quoting=csv.QUOTE_ALL),
    "thousands.csv": to_csv(float_format="{:,}".format),
    "day-first.csv": to_csv(date_format="%d/%m/%Y"),
    "month-first.csv": to_csv(date_format="%m/%d/%Y"),
    "month-name.csv": to_csv(date_format="%d %b %Y"),
    "markers.csv": to_csv(na_rep="#N/A"),
    "reordered.csv": to_csv(FRAME[FRAME.columns[::-1]]),
    "header-spelling.csv": to_csv(FRAME.rename(columns=lambda name: f" {name.upper()} ")),
    "padded-labels.csv": CSV.replace(b"fine", b" fine "),
    "title.csv": b"Report 2024\n\nDetails,,,,\n" + CSV,
    "appended.csv": to_csv(FRAME[:9]) + to_csv(FRAME[9:]),
    "sep-line.csv": b"sep=;\n" + to_csv(sep=";"),
    "empty-rows.csv": CSV + b"\n  \n,,,,\n",
    "trailing-separator.csv": to_csv(FRAME.assign(**{"": None})),
    "no-final-newline.csv": CSV.rstrip(),
    "lines.jsonl": JSON_LINES,
    "markers.ndjson": JSON_LINES.replace(b"null", b'"NaN"'),
    "array.json": FRAME.astype({"day": str}).to_json(orient="records", indent=2).encode(),
}
# File name -> (content, expected error).
REJECTED = {
    "cut.csv": (b"a,b,c\n" + b"1,2,3\n" * 99 + b"4,5", r"cut\.csv, line 101: expected 3 fields .* found 2"),
    "long.csv": (b'a,b\n"x\ny",1\n2,3\n4,5,6\n', r"line 5: expected 2 fields"),
    "open.csv": (b'a,b\n1,x\n2,"y\n3,z\n', "line 3: a quoted field is never closed"),
    "stray.csv": (b'a,b\n1,"x\n2,"y"\n', "line 2: a quoted field has text after its closing quote"),
    "dates.csv": (b"a,b\n01/02/2024,1\n", r"dates\.csv: column 'a' is ambiguous: '01/02/2024'.*dateFormat"),
    "commas.csv": (b'a,b\n"1,234",1\n', "column 'a' is ambiguous: '1,234'.*option decimal"),
    "points.csv": (b"a;b\n1.234;1\n", "column 'a' is ambiguous: '1.234'.*option decimal"),
    "russian.csv": ("a,b\nМосква,1\n".encode("cp1251"), "line 2: the text is not valid UTF-8.*option encoding"),  # noqa: RUF001
    "western.csv": ("a,b\nCafé,1\n".encode("cp1252"), r'western\.csv, line 2: .* encoding = "cp1252"'),
    "unmarked.csv": ("a,b\nx,1\n".encode("utf-16-le"), r"unmarked\.csv: the text is not valid UTF-8"),
    "mixed.csv": ("a,b\né,1\n".encode() + "é,2\n".encode("cp1252"), "line 3: the text is not valid UTF-8"),
    "sheet.csv": (b"%PDF-1.7\n", "is a PDF document"),
    "empty.csv": (b"", "is empty"),
    "broken.jsonl": (b'{"a": 1}\n{"a": 2,}\n', r"broken\.jsonl, line 2: invalid JSON"),
    "columns.json": (FRAME.to_json(date_format="iso").encode(), 'one per column.*orient="records"'),
    "null.jsonl": (b'null\n{"a": 1}\n', "line 1: .*must be an object"),
    "deep.jsonl": (b'{"a":' + b"[" * 50_000 + b"]" * 50_000 + b"}\n", "line 1: .*nest"),
}

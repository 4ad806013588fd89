"""A lake of retail orders that grows daily, and a pandas reference for the SQL that derives its features."""

from __future__ import annotations

import hashlib
from datetime import date, timedelta
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

__all__ = ["Lake", "Truth", "day_of"]

LABEL_DELAY = timedelta(7)
FEATURES = ["product", "weekday", "price", "today", "last_week", "last_month", "next_week"]


def day_of(text: str) -> date:
    """Parse the date from a partition name such as `day=2011-02-01`."""
    return date.fromisoformat(text.removeprefix("day="))


class Lake:
    """A folder that receives daily partitions from the source, optionally with injected faults."""

    def __init__(self, source: Path, folder: Path) -> None:
        self.source, self.folder = source, folder
        self.days = sorted(map(day_of, (path.name for path in source.glob("day=*"))))
        folder.mkdir(parents=True)

    def put(self, day: date, share: float = 1.0, renamed: bool = False) -> None:
        """Write all or the first rows of a day's partition. Later days have a changed schema."""
        table = pq.read_table(self.source / f"day={day}" / "part-00000.parquet", partitioning=None)
        table = table.slice(0, round(share * len(table)))
        if renamed:
            quantity = table["Quantity"].cast(pa.int64())
            table = table.set_column(table.schema.get_field_index("Quantity"), "Quantity", quantity)
            table = table.rename_columns([{"CustomerID": "Customer"}.get(name, name) for name in table.column_names])
            table = table.append_column("Channel", pa.array(["web"] * len(table))).select([*table.column_names[::-1]])
        path = self.path(day)
        path.parent.mkdir(exist_ok=True)
        pq.write_table(table, path)

    def path(self, day: date) -> Path:
        """Return the path of a day's file."""
        return self.folder / f"day={day}" / "part-0.parquet"

    def spoil(self, day: date) -> None:
        """Truncate a day's file, as an interrupted write would."""
        path = self.path(day)
        path.write_bytes(path.read_bytes()[:-100])


class Truth:
    """The expected rows of `conf/retrain-retail.toml` for the current lake, computed with pandas."""

    def __init__(self, lake: Lake, as_of: date) -> None:
        lines = [
            self._lines(path)
            for path in sorted(lake.folder.glob("day=*/*.parquet"))
            if day_of(path.parent.name) <= as_of
        ]
        sold = pd.concat(lines).groupby(["day", "product"]).agg(quantity=("quantity", "sum"), price=("price", "mean"))
        wide = sold["quantity"].unstack(fill_value=0)
        calendar = pd.date_range(wide.index.min(), as_of)
        total = wide.reindex(calendar.date, fill_value=0).cumsum()
        self.rows: dict[date, pd.DataFrame] = {}
        for day, there in sold.groupby(level="day"):
            if day > as_of - LABEL_DELAY:
                continue
            until = {
                n: total.loc[day + timedelta(n)] if day + timedelta(n) in total.index else 0 for n in (-28, -7, 0, 7)
            }
            rows = there.droplevel("day").rename(columns={"quantity": "today"})
            rows["last_week"], rows["last_month"] = until[0] - until[-7], until[0] - until[-28]
            rows["next_week"] = until[7] - until[0]
            rows = np.log1p(rows.astype(float)).reset_index()
            rows["weekday"] = day.isoweekday() % 7 + 1  # Spark counts from Sunday
            self.rows[day] = rows[FEATURES]

    def digest(self, day: date) -> str:
        """Fingerprint a day's rows, to detect changes."""
        rounded = self.rows[day].astype({name: np.float32 for name in FEATURES if name not in ("product", "weekday")})
        return hashlib.sha256(pd.util.hash_pandas_object(rounded, index=False).to_numpy().tobytes()).hexdigest()

    def table(self, days: list[date]) -> pa.Table:
        """Return the expected rows for the given days."""
        return pa.Table.from_pandas(pd.concat([self.rows[day] for day in days]), preserve_index=False)

    def as_last_week(self, days: list[date]) -> float:
        """Return the mean absolute error of a baseline that repeats the previous week."""
        rows = pd.concat([self.rows[day] for day in days])
        return float((rows["last_week"] - rows["next_week"]).abs().mean())

    @staticmethod
    def _lines(path: Path) -> pd.DataFrame:
        table = pq.read_table(path, columns=["StockCode", "Quantity", "UnitPrice"], partitioning=None).to_pandas()
        table = table[table["Quantity"] > 0].set_axis(["product", "quantity", "price"], axis=1)
        return table.assign(day=day_of(path.parent.name))

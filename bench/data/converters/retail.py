"""The order lines of UCI Online Retail, and the tables that are derived from them."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
import pandas as pd

from bench.data.archives import read_members

TYPES = {"InvoiceNo": str, "StockCode": str, "Quantity": np.int32, "CustomerID": float}


def convert_days(archive: Path) -> dict[str, pd.DataFrame]:
    """Return the published columns by daily partition."""
    return {
        f"day={path.stem}": pd.read_csv(io.BytesIO(content), dtype=TYPES).astype({"InvoiceDate": "datetime64[us]"})
        for path, content in read_members(archive, "retail-data/by-day/*.csv")
    }


def convert_orders(archive: Path) -> pd.DataFrame:
    """Label each sale with its log quantity."""
    lines = _read_lines(archive).query("Quantity > 0 and UnitPrice > 0")
    return _select_features(lines).assign(y=np.log1p(lines.Quantity))


def convert_returns(archive: Path) -> pd.DataFrame:
    """Label each line of a known customer with whether it is a cancellation."""
    lines = _read_lines(archive).dropna(subset="CustomerID")
    return _select_features(lines).assign(y=lines.Quantity < 0)


def _read_lines(archive: Path) -> pd.DataFrame:
    return pd.concat(convert_days(archive).values(), ignore_index=True).sort_values("InvoiceDate", kind="stable")


def _select_features(lines: pd.DataFrame) -> pd.DataFrame:
    # The prefixes keep every library from reading identifiers as numbers.
    columns = {
        "product": "p" + lines.StockCode,
        "price": lines.UnitPrice,
        "customer": "c" + lines.CustomerID.fillna(0).astype(int).astype(str),
        "country": lines.Country,
        "date": lines.InvoiceDate,
    }
    return pd.DataFrame(columns)

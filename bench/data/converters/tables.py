"""Small tables, with their splits."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd

from bench.data.converters._draws import draw_mask, shuffle, split_quarter

TEST_SHARE = 0.2


def convert_table(file: Path) -> pd.DataFrame:
    """Mark a random fifth of a CSV file as test rows."""
    rows = pd.read_csv(file)
    return rows.assign(_test=draw_mask(len(rows), TEST_SHARE))


def convert_sms(file: Path) -> pd.DataFrame:
    """Mark a random fifth of the distinct texts as test rows, so that no message is on both sides."""
    rows = pd.read_csv(file)
    codes, texts = rows.text.factorize()
    return rows.assign(_test=draw_mask(len(texts), TEST_SHARE)[codes])


def convert_banking(file: Path) -> pd.DataFrame:
    """Return the queries and their intents."""
    return pd.read_csv(file).rename(columns={"category": "label"})


def convert_census(file: Path) -> pd.DataFrame:
    """Return the six numeric columns of Adult as a vector."""
    rows = pd.read_csv(file, header=None, skipinitialspace=True)
    vectors = list(rows.select_dtypes("number").to_numpy())
    return split_quarter(pd.DataFrame({"x": vectors, "y": rows.iloc[:, -1]}))


def convert_anomalies(file: Path) -> pd.DataFrame:
    """Mark the anomalies of an ADBench file and a random half of its normal rows as test rows."""
    with np.load(file, allow_pickle=False) as arrays:
        rows = pd.DataFrame(arrays["X"].astype(np.float32)).add_prefix("x")
        is_anomaly = arrays["y"] > 0
    return rows.assign(anomaly=is_anomaly, _test=is_anomaly | draw_mask(len(rows), 0.5))


def convert_events(file: Path) -> pd.DataFrame:
    """Turn lines of a user and their items into shuffled events, and mark each user's last as a test row."""
    rows = []
    for line in file.read_text(encoding="ascii").splitlines():
        user, *items = line.split()
        rows += [(f"u{user}", f"i{item}", time, time == len(items) - 1) for time, item in enumerate(items)]
    return shuffle(pd.DataFrame(rows, columns=["user", "item", "time", "_test"]).sort_values(["user", "time"]))

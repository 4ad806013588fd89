"""Predict from raw event histories, against LightGBM on engineered aggregates of the same events.

    python -m bench.tables.events [TASK ...]

A task has rows (`key`, `time`, features, `y`, `_test`) and events (`key`, `time`, fields). A row sees the latest 100
events of its key before its time. sparkdl gets them as one column, and LightGBM gets their usual aggregates.
"""

from __future__ import annotations

import argparse
import logging
import time
from functools import partial

import lightgbm
import numpy as np
import pandas as pd
import pyarrow as pa
from sklearn.metrics import log_loss

import sparkdl
from bench.data.folder import require_data

LENGTH = 100
WINDOWS = (1, 3, 10, 30, 100)
DAY = pd.Timedelta(days=1)
Task = tuple[pd.DataFrame, pd.DataFrame]
Arrays = dict[str, np.ndarray]


def load_orders() -> Task:
    """Does a customer order again within four weeks?"""
    lines = pd.read_parquet(require_data("retail")).dropna(subset="CustomerID")
    lines["amount"] = lines.Quantity * lines.UnitPrice
    fields = {"key": ("CustomerID", "first"), "time": ("InvoiceDate", "first"), "amount": ("amount", "sum")}
    fields |= {"lines": ("amount", "size"), "product": ("StockCode", "first"), "country": ("Country", "first")}
    events = lines.sort_values("amount", ascending=False).groupby("InvoiceNo").agg(**fields).reset_index(drop=True)
    orders, parts = events[events.amount > 0], []
    for day in pd.date_range("2011-02-01", "2011-11-08", freq="14D"):
        known = orders[orders.time < day].groupby("key").country.first().reset_index()
        buyers = orders.key[orders.time.between(day, day + 28 * DAY, inclusive="left")]
        parts.append(known.assign(time=day, y=known.key.isin(buyers)))
    rows = pd.concat(parts)
    rows = rows[~rows.time.between("2011-08-17", "2011-09-12")]  # these labels reach into the test period
    return rows.assign(_test=rows.time > "2011-09-12"), events.drop(columns="country")


def load_flights() -> Task:
    """Is a flight late, given the flights that left its airport at least three hours earlier?"""
    flights = pd.read_parquet(require_data("large/flights.parquet")).drop(columns="_test")
    flights = flights.assign(key=flights.origin, hour=flights.date.dt.hour, time=flights.date).drop(columns="date")
    events = flights[["key", "time", "destination", "distance"]].assign(late=flights.y.astype(float))
    rows = flights.sample(50_000, random_state=0)
    return rows.assign(_test=rows.time >= "2001-05-20"), events.assign(time=events.time + pd.Timedelta(hours=3))


def load_passes() -> Task:
    """Does a soccer player's action succeed, given the earlier actions in that half?"""
    actions = pd.read_parquet(require_data("large/soccer.parquet"))[:400_000]
    half = (actions.period != actions.period.shift()).cumsum()
    seconds = pd.to_timedelta(actions.second + 1e-3 * actions.groupby([half, "second"]).cumcount(), "s")
    actions = actions.assign(key=half, time=pd.Timestamp("2018-01-01") + half * DAY + seconds)
    events = actions[["key", "time", "action", "x_position", "y_position"]].assign(success=actions.y.astype(float))
    rows = actions[["key", "time", "action", "x_position", "y_position", "same_team", "y"]].sample(
        50_000, random_state=0
    )
    return rows.assign(_test=rows.key > rows.key.quantile(0.75)), events


def load_tastes(name: str) -> Task:
    """Is a user's next item among the most popular twentieth? A quarter of the users are the test rows."""
    events = pd.read_parquet(require_data(f"events/{name}.parquet"))
    events = pd.DataFrame(
        {"key": events.user, "time": pd.Timestamp(2020, 1, 1) + events.time * DAY, "item": events.item}
    )
    counts = events.item.value_counts()
    events["popular"] = events.item.isin(counts.index[: len(counts) // 20]).astype(float)
    rows = events.sample(40_000, random_state=0)
    rows = rows.assign(y=rows.popular, position=(rows.time - rows.time.min()) / DAY).drop(columns=["item", "popular"])
    return rows.assign(_test=pd.factorize(rows.key)[0] % 4 == 0), events


TASKS = {"orders": load_orders, "flights": load_flights, "passes": load_passes}
TASKS |= {name: partial(load_tastes, name) for name in ("beauty", "lastfm")}


def gather(rows: pd.DataFrame, events: pd.DataFrame) -> tuple[Arrays, Arrays, np.ndarray]:
    """Return each field (N, LENGTH) of the latest earlier events, the names of categories, and the real events."""
    events = events.sort_values(["key", "time"], kind="stable").reset_index(drop=True)
    marks = events[["key", "time"]].assign(last=events.index, first=events.index - events.groupby("key").cumcount())
    marks = marks.astype({"time": rows.time.dtype}).sort_values(["time", "last"])
    found = pd.merge_asof(rows[["key", "time"]], marks, on="time", by="key", allow_exact_matches=False)
    index = found["last"].fillna(-1).to_numpy(int)[:, None] + np.arange(1 - LENGTH, 1)
    mask = index >= found["first"].fillna(len(events)).to_numpy(int)[:, None]
    index = index.clip(0)
    fields = {"age": ((rows.time.to_numpy()[:, None] - events.time.to_numpy()[index]) / np.timedelta64(1, "D"))}
    names = {}
    for name in events.columns.drop(["key", "time"]):
        if pd.api.types.is_numeric_dtype(events[name]):
            fields[name] = events[name].to_numpy(float)[index]
        else:
            codes, names[name] = pd.factorize(events[name].fillna(""))
            fields[name] = codes[index]
    return fields, names, mask


def predict_lightgbm(
    static: pd.DataFrame, fields: Arrays, names: Arrays, mask: np.ndarray, y: np.ndarray, test: np.ndarray
) -> np.ndarray:
    """Aggregate the events, choose the number of trees on the latest rows, and refit on all training rows."""
    columns = {
        name: column if pd.api.types.is_numeric_dtype(column) else column.astype("category")
        for name, column in static.items()
    }
    columns["count"] = mask.sum(1)
    for name, values in fields.items():
        frame = pd.DataFrame(np.where(mask, values, np.nan))
        if name in names:
            columns[f"{name}_last"] = frame.iloc[:, -1].astype("category")
            columns[f"{name}_distinct"] = (np.diff(np.sort(frame, axis=1), axis=1) > 0).sum(1)
            continue
        for size in WINDOWS:
            for statistic in ("mean", "max", "min", "std", "sum") if size > 1 else ("mean",):
                columns[f"{name}_{statistic}_{size}"] = frame.iloc[:, -size:].agg(statistic, axis=1)
    x, train = pd.DataFrame(columns), np.flatnonzero(~test)
    early, late = np.split(train, [int(0.85 * len(train))])
    settings = {"learning_rate": 0.03, "colsample_bytree": 0.5, "min_child_samples": 50, "n_jobs": 1, "verbose": -1}
    model = lightgbm.LGBMClassifier(n_estimators=2000, **settings)
    stop = lightgbm.early_stopping(50, verbose=False)
    model.fit(x.iloc[early], y[early], eval_set=[(x.iloc[late], y[late])], callbacks=[stop])
    model = lightgbm.LGBMClassifier(n_estimators=model.best_iteration_, **settings).fit(x.iloc[train], y[train])
    return model.predict_proba(x[test])[:, 1]


def predict_sparkdl(
    static: pd.DataFrame, fields: Arrays, names: Arrays, mask: np.ndarray, y: np.ndarray, test: np.ndarray
) -> np.ndarray:
    """Fit with the defaults, with the events as one column."""
    items = {
        name: np.asarray(names[name])[values[mask]] if name in names else values[mask]
        for name, values in fields.items()
    }
    structs = pa.StructArray.from_arrays([pa.array(values) for values in items.values()], list(items))
    history = pa.ListArray.from_arrays(np.append(0, mask.sum(1).cumsum()).astype("int32"), structs)
    table = pa.Table.from_pandas(static.assign(y=y), preserve_index=False).append_column("history", history)
    model = sparkdl.fit(table.filter(~test), label="y", workers=1, callbacks=[sparkdl.Progress(quiet=True)])
    return model.predict(table.filter(test))[:, 1]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), metavar="TASK")
    logging.disable(logging.WARNING)
    for name in parser.parse_args().tasks:
        rows, events = TASKS[name]()
        rows = rows.sort_values("time", kind="stable").reset_index(drop=True)
        y, test = rows.y.to_numpy(bool), rows._test.to_numpy(bool)
        static = rows.drop(columns=["key", "time", "y", "_test"])
        fields, names, mask = gather(rows, events)
        results = []
        for predict, visible in ((predict_lightgbm, mask & False), (predict_lightgbm, mask), (predict_sparkdl, mask)):
            start = time.process_time()
            loss = log_loss(y[test], predict(static, fields, names, visible, y, test))
            results.append((loss, time.process_time() - start))
        (without, _), (theirs, their_s), (ours, our_s) = results
        print(
            f"{name}: log loss {ours:.4f} in {our_s:.1f} s; LightGBM {theirs:.4f} in {their_s:.1f} s, "
            f"and {without:.4f} without the events ({(~test).sum():,} training rows)",
            flush=True,
        )


if __name__ == "__main__":
    main()

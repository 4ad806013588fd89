"""The network "tabular" against boosted trees on five real tables, everything with its defaults.

python bench/tables.py [--data DIR] [--seeds 5] [--tables adult wine ...] [--sides ours xgboost histogram]

Prints one table of results in Markdown: means over the seeds, with deviations, and seconds of a core. All sides get
the same rows and one thread. Seeds choose the first weights, the order of the rows and, where the data bring no test
rows of their own, the split. Needs scikit-learn and xgboost: pip install -e .[bench].

The data are looked for in DIR, by default $SPARKDL_DATA: tabular/*.csv and retail/ (`_table_data.py` says where they
come from). A table whose files are absent is left out, and the output says so.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import json
import statistics
import time
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from _table_data import TABLES, TARGET, Split
from report import DATA

import sparkdl
from sparkdl.api.inference.scoring import Scorer

__all__ = ["main"]

SIDES = {"ours": "sparkdl", "histogram": "histogram boosting", "xgboost": "XGBoost"}
Figures = dict[str, float]
Results = dict[str, dict[str, list[Figures]]]  # by table and side, one entry a seed


def ours(split: Split, seed: int) -> np.ndarray:
    """Probabilities (N, K), or values (N,), of the test rows by our network, with nothing said but its name."""
    features = tuple(name for name in split.train if name != TARGET)
    # Rows of the same content are different rows here, as they are to the split into training and test.
    train = split.train.assign(row=np.arange(len(split.train)))
    spec: dict[str, Any] = {"key": ("row",)}
    if split.in_time:
        train["validates"] = train["row"] >= 0.85 * len(train)
        spec = {"valid_column": "validates"}
    model = sparkdl.fit(
        pa.Table.from_pandas(train, preserve_index=False),
        "tabular",
        sparkdl.DataSpec(features, TARGET, **spec),
        loss=sparkdl.nn.MSE() if split.kind == "values" else None,
        training=sparkdl.Training(seed=seed),
        workers=1,
    )
    scorer = Scorer(model.model, model.params, model.data)
    (batch,) = pa.Table.from_pandas(split.test, preserve_index=False).combine_chunks().to_batches()
    scored = scorer.score(batch)
    if split.kind == "values":
        return np.asarray(scored.field("prediction"))
    return np.asarray(scored.field("probability").flatten()).reshape(len(scored), -1)


def histogram(split: Split, seed: int) -> np.ndarray:
    """The same by scikit-learn's histogram boosting, which takes the strings as categories."""
    from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

    # It takes up to 255 categories a column; the rarest of more go without a value of their own.
    train, test = _categories(split, most=254)
    make = HistGradientBoostingRegressor if split.kind == "values" else HistGradientBoostingClassifier
    trees = make(categorical_features="from_dtype", random_state=seed).fit(train, split.train[TARGET])
    return np.asarray(trees.predict(test) if split.kind == "values" else trees.predict_proba(test))


def xgboost(split: Split, seed: int) -> np.ndarray:
    """The same by XGBoost."""
    from xgboost import XGBClassifier, XGBRegressor

    train, test = _categories(split)
    make = XGBRegressor if split.kind == "values" else XGBClassifier
    trees = make(enable_categorical=True, random_state=seed, n_jobs=1).fit(train, split.train[TARGET])
    return np.asarray(trees.predict(test) if split.kind == "values" else trees.predict_proba(test))


def _categories(split: Split, most: int | None = None) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Features whose strings are categories of the training rows, at most the `most` frequent ones."""
    train, test = split.train.drop(columns=TARGET), split.test.drop(columns=TARGET)
    for name in train.select_dtypes(exclude="number"):
        kind = pd.CategoricalDtype(train[name].value_counts().index[:most])
        train[name], test[name] = train[name].astype(kind), test[name].astype(kind)
    return train, test


def figures(split: Split, predicted: np.ndarray) -> Figures:
    """What counts for this kind of table."""
    from sklearn import metrics

    y = split.test[TARGET].to_numpy()
    if split.kind == "values":
        return {"RMSE": float(np.sqrt(np.mean((y - predicted) ** 2)))}
    accuracy = float(np.mean(predicted.argmax(axis=1) == y))
    if split.kind == "classes":
        return {"accuracy": accuracy}
    yes = predicted[:, 1]
    return {
        "AUC": metrics.roc_auc_score(y, yes),
        "average precision": metrics.average_precision_score(y, yes),
        "accuracy": accuracy,
    }


def measured(side: str, split: Split, seed: int) -> Figures:
    """The figures of one training, and its seconds of processor time, which a busy machine does not change."""
    started = time.process_time()
    predicted = {"ours": ours, "histogram": histogram, "xgboost": xgboost}[side](split, seed)
    return {**figures(split, predicted), "seconds": time.process_time() - started}


def table(results: Results) -> str:
    """Markdown: a row for each figure of each table, the best of the sides in bold."""
    sides = [side for side in SIDES if all(side in runs for runs in results.values())]
    lines = ["| | | " + " | ".join(SIDES[side] for side in sides) + " |", "|---" * (2 + len(sides)) + "|"]
    for name, runs in results.items():
        for i, figure in enumerate(runs[sides[0]][0]):
            values = {side: [run[figure] for run in runs[side]] for side in sides}
            means = {side: statistics.mean(values[side]) for side in sides}
            best = (min if figure in ("RMSE", "seconds") else max)(means.values())
            cells = (_cell(values[side], figure, means[side] == best) for side in sides)
            lines.append(f"| {'' if i else name} | {figure} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def _cell(values: list[float], figure: str, best: bool) -> str:
    mean = statistics.mean(values)
    if figure == "seconds":
        return f"{mean:.0f}" if mean >= 10 else f"{mean:.1f}"
    digits = 2 if mean >= 10 else 4
    text = f"{mean:.{digits}f} ± {statistics.pstdev(values):.{digits}f}"
    return f"**{text}**" if best else text


def main() -> None:
    """Train, test and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=DATA, help="folder with tabular/ and retail/")
    parser.add_argument("--seeds", type=int, default=5, help="trainings of each side on each table")
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=list(TABLES))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="keep each training's figures there, and go on from them"
    )
    args = parser.parse_args()
    results: Results = json.loads(args.json.read_text()) if args.json and args.json.exists() else {}
    for seed in range(args.seeds):
        for name in args.tables:
            try:
                split = TABLES[name](args.data, seed)
            except FileNotFoundError as e:
                print(f"{name} is left out: {e}", flush=True)
                continue
            for side in args.sides:
                runs = results.setdefault(name, {}).setdefault(side, [])
                if len(runs) > seed:
                    continue
                runs.append(measured(side, split, seed))
                shown = ", ".join(f"{key} {value:.4f}" for key, value in runs[-1].items())
                print(f"{name}, {SIDES[side]}, seed {seed}: {shown}", flush=True)
                if args.json is not None:
                    args.json.write_text(json.dumps(results, indent=1))
    if results:
        print("\n" + table({name: results[name] for name in args.tables if name in results}))


if __name__ == "__main__":
    main()

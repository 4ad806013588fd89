"""Latency of `predict` on one dict, against onnxruntime on the exported model and against the batch path.

python -m bench.serving.latency

The model is the default network on the bundled income table. Each call scores a different test row, on one thread.
onnxruntime's time includes converting the dict to its inputs. The target is 1 ms, or three times onnxruntime's time.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import sparkdl
from sparkdl.columns.vocabulary import FIRST, MISSING, UNSEEN

__all__ = ["main"]

INCOME = Path(__file__).resolve().parents[2] / "data/income"
Predict = Callable[[dict[str, Any]], Any]


def open_onnx(model: sparkdl.TrainedModel) -> Predict:
    """Export the model and return a function that scores one dict with onnxruntime."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    with tempfile.TemporaryDirectory() as folder:
        model.save_onnx(f"{folder}/model.onnx", input_dtype="float32")
        session = onnxruntime.InferenceSession(f"{folder}/model.onnx", options)
    indices = {
        f.column.name: {"?": MISSING} | {value: i for i, value in enumerate(f.vocabulary.values.to_pylist(), FIRST)}
        for f in model.data.preprocess.features
        if hasattr(f, "vocabulary")
    }

    def encode(name: str, value: Any) -> np.ndarray:
        return np.array([[indices[name].get(value, UNSEEN)]]) if name in indices else np.array([[value]], np.float32)

    return lambda row: session.run(None, {name: encode(name, value) for name, value in row.items()})[0]


def measure_ms(predict: Predict, rows: list[dict[str, Any]]) -> float:
    """Return the median time of one call in milliseconds."""
    times = []
    for row in rows:
        start = time.perf_counter()
        predict(row)
        times.append(1000 * (time.perf_counter() - start))
    return statistics.median(times)


def main() -> int:
    """Print the latencies, and return 1 if the target is missed."""
    argparse.ArgumentParser(description=__doc__).parse_known_args()
    train, test = (pd.read_csv(INCOME / f"{name}.csv", skipinitialspace=True) for name in ("train", "test"))
    spec = sparkdl.DataSpec(train.columns[:-1], "income")
    model = sparkdl.fit(train, "tabular", spec, training={"epochs": 1}, workers=1)
    rows = test[list(spec.features)][:100].to_dict("records")
    sides = {
        "dict": model.predict,
        "onnxruntime": open_onnx(model),
        "batch": lambda r: model.predict(pd.DataFrame([r])),
    }
    for row in rows:
        np.testing.assert_array_equal(sides["dict"](row), sides["batch"](row))
        np.testing.assert_allclose(sides["dict"](row), sides["onnxruntime"](row), atol=1e-4)
    ours, onnx, batch = np.min([[measure_ms(side, rows) for side in sides.values()] for _ in range(3)], axis=0)
    print(f"dict {ours:.3f} ms = {ours / onnx:.2f} x onnxruntime ({onnx:.3f} ms); one-row DataFrame {batch:.2f} ms")
    return int(ours > max(1.0, 3 * onnx))


if __name__ == "__main__":
    sys.exit(main())

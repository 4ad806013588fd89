"""Compare the test accuracy of fits in bfloat16 and in float32, over several seeds.

python -m bench.kernels.precision [SET ...] [--seeds 3] [--json FILE]

Reads mnist/, cifar10/, banking77/ and tables/ from SPARKDL_DATA. The first three networks are chosen so that all their
products are rounded, and the others are default models. Emulation gives the bits of the instructions, so any CPU
measures the same; SPARKDL_AMX=emulate selects those of the matrix units. The target is a difference of the means within
the range of the seeds.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import statistics
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

import sparkdl
from bench.data.folder import require_data
from bench.support.report import Row, arguments, report
from sparkdl import nn, pretrained
from sparkdl.compiled.precision import PRECISIONS, Precision

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
CONVOLUTIONS = [
    layer
    for filters in (64, 128, 256)
    for layer in (nn.Conv2D(filters, 3, 2, "same", algorithm="im2row"), nn.BatchNorm(), nn.ReLU())
]


class Problem(NamedTuple):
    """A network, the columns that it reads, and its number of epochs. A named network trains with its defaults."""

    net: nn.Layer | str | dict[str, Any]
    spec: sparkdl.DataSpec
    epochs: int
    file: str = ""


PROBLEMS = {
    "mnist": Problem(
        nn.Sequential([nn.Dense(256), nn.ReLU(), nn.Dense(256), nn.ReLU(), nn.Dense(10)]),
        sparkdl.DataSpec(["features"], "label", scale=1 / 255),
        3,
    ),
    "cifar10": Problem(
        nn.Sequential([*CONVOLUTIONS, nn.Flatten(), nn.Dense(10)]),
        sparkdl.DataSpec(["image"], "label", image="encoded", shape=(32, 32, 3), scale=1 / 255),
        2,
    ),
    "banking77": Problem(nn.Sequential([nn.Dense(512), nn.ReLU(), nn.Dense(77)]), sparkdl.DataSpec(["x"], "label"), 10),
    "letter": Problem({"name": "tabular", "bags": 1}, sparkdl.DataSpec(["*"], "letter"), 0, "tables/letter.parquet"),
    "flowers": Problem("fast_cnn", sparkdl.DataSpec(["x"], "y", shape=(32, 32, 3)), 8, "deep/flowers.parquet"),
}


def read_rows(name: str, part: str, precision: Precision) -> pa.Table:
    """Read a split. Texts are encoded by MiniLM in the given precision, once for all seeds."""
    if file := PROBLEMS[name].file:
        return pq.read_table(require_data(file), filters=[("_test", "=", part == "test")]).drop_columns("_test")
    rows = pq.read_table(require_data(f"{name}/{part}.parquet"))
    if "text" not in rows.column_names:
        return rows
    encoder = replace(pretrained.load(MINILM), precision=precision)
    return pa.table({"x": list(encoder.encode(rows["text"].to_pylist())), "label": rows["label"]})


def measure(name: str, precision: Precision, seeds: int) -> list[float]:
    """Return the test accuracy for each seed."""
    net, spec, epochs, _ = PROBLEMS[name]
    train, test = (read_rows(name, part, precision) for part in ("train", "test"))
    options: dict[str, Any] = {"workers": 1}
    budget = {"epochs": epochs} if epochs else {}
    if isinstance(net, nn.Layer):
        options |= {"optimizer": sparkdl.optim.AdamW(3e-3), "schedule": sparkdl.optim.Cosine()}
        budget["batch_size"] = 128
    if spec.features == ("*",):
        spec = replace(spec, features=[column for column in train.column_names if column != spec.label])
    accuracies = []
    for seed in range(seeds):
        training = budget | {"seed": seed, "precision": precision, "dashboard": False}
        accuracies.append(sparkdl.fit(train, net, spec, training=training, **options).evaluate(test, 1)["accuracy"])
    print(name, precision, *(f"{accuracy:.4f}" for accuracy in accuracies), flush=True)
    return accuracies


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("sets", nargs="*", metavar="SET", help=f"of {', '.join(PROBLEMS)}; all by default")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    rows = []
    for name in args.sets or PROBLEMS:
        exact, rounded = (statistics.mean(measure(name, precision, args.seeds)) for precision in PRECISIONS)
        rows.append(Row.more_is_better(f"{name}, bfloat16 against float32", rounded, exact, "accuracy"))
    report(rows, args.json)


if __name__ == "__main__":
    main()

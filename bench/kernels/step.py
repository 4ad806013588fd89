"""Compare the time of a training step of the table model with that of another sparkdl checkout.

python -m bench.kernels.step [--against DIR] [--rows 1 256] [--turns 20] [--table NAME] [--json FILE]

DIR holds the other `sparkdl` package, for example from `git worktree add DIR COMMIT`. Both sides fit the default table
model with one worker in separate processes, and take turns every few steps. A step includes reading the minibatch, the
metrics, the update and the callbacks. The script also reports whether both sides end with the same weights.
Without DIR, both sides are this checkout, and their ratio shows the noise.

The rows are those of the census sample, or the training rows of large/NAME.parquet in $SPARKDL_DATA.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import itertools
import multiprocessing
import statistics
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet

from bench.data.folder import require_data
from bench.support.report import Row, arguments, report

ROOT = Path(__file__).resolve().parents[2]
STEPS_PER_TURN = 30


def read_table(name: str | None) -> tuple[pa.Table, str]:
    """Return the training rows of a large table, or else of the census sample, and the name of the label."""
    if name is None:
        return pyarrow.csv.read_csv(ROOT / "data/income/train.csv"), "income"
    table = pyarrow.parquet.read_table(require_data(f"large/{name}.parquet"), filters=[("_test", "==", False)])
    return table.drop_columns(["_test"]), "y"


def train_in_turns(pipe: Connection, checkout: Path, rows: int, args: argparse.Namespace) -> None:
    """Fit with the package in `checkout`. Send the median step time of each turn, and finally the weights."""
    sys.path.insert(0, str(checkout))
    import sparkdl

    class TakeTurns(sparkdl.Callback):
        def __init__(self) -> None:
            self.times: list[float] = []

        def step_end(self, run: Any, logs: object) -> None:
            self.times.append(time.perf_counter())
            if run.step % STEPS_PER_TURN == 0:
                pipe.send(statistics.median(b - a for a, b in itertools.pairwise(self.times)))
                self.times.clear()
                if not pipe.recv():
                    run.stop("measured")

    assert Path(sparkdl.__file__).is_relative_to(checkout), f"{checkout} holds no sparkdl package"
    table, label = read_table(args.table)
    data = {"features": [name for name in table.column_names if name != label], "label": label}
    pipe.recv()
    model = sparkdl.fit(
        table, "tabular", data, workers=1, training={"batch_size": rows, "epochs": 100}, callbacks=[TakeTurns()]
    )
    pipe.send(model.params.tobytes())


def compare(rows: int, args: argparse.Namespace) -> Row:
    """Alternate between both checkouts, and return their median step times."""
    context = multiprocessing.get_context("spawn")
    pipes = []
    for path in (ROOT, args.against.resolve()):
        ours, theirs = context.Pipe()
        context.Process(target=train_in_turns, args=(theirs, path, rows, args), daemon=True).start()
        theirs.close()
        pipes.append(ours)

    def ask(keep_training: bool) -> list[Any]:
        return [pipe.send(keep_training) or pipe.recv() for pipe in pipes]

    seconds = [ask(True) for _ in range(args.turns)]
    weights, other_weights = ask(False)
    verdict = "are bitwise identical" if weights == other_weights else "differ"
    print(f"{rows} rows: the weights {verdict} ({len(weights):,} and {len(other_weights):,} bytes)")
    medians = (1e3 * statistics.median(side) for side in zip(*seconds, strict=True))
    return Row.less_is_better(f"step on {rows} rows", *medians, "ms")


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--against", type=Path, default=ROOT, help="folder with the other sparkdl package")
    parser.add_argument("--rows", type=int, nargs="+", default=[1, 256], help="batch sizes")
    parser.add_argument("--turns", type=int, default=20, help=f"turns of {STEPS_PER_TURN} steps per side")
    parser.add_argument("--table", choices=("flights", "soccer"), help="a large table, instead of the census sample")
    args = parser.parse_args()
    if args.table:
        require_data(f"large/{args.table}.parquet")
    report([compare(rows, args) for rows in args.rows], args.json)


if __name__ == "__main__":
    main()

"""Measure model parallelism: pipeline bubbles, tensor-parallel traffic and time, and memory.

python -m bench.strategies.model_parallel [--json FILE] [--only idle|slices|sums|memory|tables] [--units 8192]
    [--ids 20000000]

The memory benchmark uses 8 dense layers of width `units`. At 8192, weights, gradients and optimizer state need 6 GiB,
and the driver 8 GiB more. The embedding table has `ids` rows of width 16. At 20 million, it needs 3.6 GiB including
Adam's state.
"""

from __future__ import annotations

import os
import tempfile

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np
import pyarrow as pa

from bench.strategies._pipeline_probes import Observe, Pause, observed
from bench.support.report import Row, arguments, report
from bench.support.throttled_hosts import DRIVER, Enter, can_throttle, throttled_hosts
from sparkdl import DataSpec, Training, fit
from sparkdl.backends import ProcessBackend
from sparkdl.comm.compress import Int8
from sparkdl.data import Category
from sparkdl.nn import Dense, ReLU, Sequential
from sparkdl.optim import SGD, Adam, Optimizer
from sparkdl.strategies import AllReduce, ModelParallel, Strategy
from sparkdl.strategies.research.model_parallel.schedule import bubble_fraction

SPEC = DataSpec(features=("features",), label="label")
WORKERS, LAYERS, ROWS, BATCH = 4, 8, 64, 128
GIB = 1 << 30
PAUSE_S, MICROBATCHES, UPDATES = 0.1, 8, 16
DEPTH, WIDTH = 8, 1000  # for the gradient reduction benchmark


def table(width: int, rows: int = ROWS) -> pa.Table:
    """Random samples of ten classes."""
    x = np.random.default_rng(0).standard_normal((rows, width), np.float32)
    return pa.table({"features": list(x), "label": np.arange(rows) % 10})


def layers_row(units: int) -> Row:
    """Measure the memory of a worker that holds 2 of 8 dense layers."""
    net = Sequential([layer for _ in range(LAYERS) for layer in (Dense(units), ReLU())] + [Dense(10)])
    return memory_row("a model", table(units), SPEC, net, ModelParallel(WORKERS), SGD(0.01, 0.9))


def tables_row(ids: int) -> Row:
    """Measure the memory of a worker that holds a quarter of an embedding table."""
    spec = DataSpec(("id",), "label", columns={"id": Category(hash=ids, dim=16)})
    rows = pa.table({"id": np.random.default_rng(0).integers(0, ids, ROWS), "label": np.arange(ROWS) % 10})
    return memory_row("a table", rows, spec, Sequential([Dense(10)]), AllReduce(shard_tables=True), Adam())


def memory_row(
    what: str, rows: pa.Table, spec: DataSpec, net: Sequential, strategy: Strategy, optimizer: Optimizer
) -> Row:
    """Compare the peak resident memory of 4 workers with the size of the whole training state."""
    training = Training(epochs=1, batch_size=ROWS // 4, steps_per_epoch=2)
    with tempfile.TemporaryDirectory() as folder:
        model = fit(
            rows,
            net,
            spec,
            optimizer=optimizer,
            training=training,
            strategy=strategy,
            workers=WORKERS,
            backend=ProcessBackend(WORKERS, Observe(folder)),
        )
        most = max(seen.memory for seen in observed(folder))
    assert np.isfinite(model.history["loss"]).all()
    whole = 3 * model.params.nbytes  # weights, gradients and one optimizer vector, or weights and two
    return Row.less_is_better(
        f"a worker's memory, of {what} of {whole / GIB:.1f} GiB on {WORKERS}", most / GIB, whole / GIB, "GiB"
    )


def idle(stages: int, microbatches: int, updates: int, asynchronous: bool = False) -> float:
    """Measure the mean fraction of time that a pipeline stage is idle."""
    net = Sequential([*(Pause(PAUSE_S) for _ in range(stages)), Dense(10)])
    cuts = tuple(f"pause_{s}" for s in range(1, stages))
    model = fit(
        table(4),
        net,
        SPEC,
        optimizer=SGD(0.01),
        training=Training(epochs=3, batch_size=ROWS // updates),
        strategy=ModelParallel(stages, microbatches=microbatches, cuts=cuts, asynchronous=asynchronous),
        workers=stages,
        backend="processes",
    )
    return float(np.mean(model.history["idle_share"][1:]))  # the first epoch warms up


def idle_rows() -> list[Row]:
    """Compare the synchronous pipeline bubble with (S - 1) / (M + S - 1) and with an asynchronous pipeline."""
    rows = [
        Row.less_is_better(
            f"idle share of {stages} stages vs the formula",
            idle(stages, MICROBATCHES, 2),
            bubble_fraction(stages, MICROBATCHES),
            "",
        )
        for stages in (2, 4, 8)
    ]
    pair = [idle(4, 2, UPDATES, asynchronous) for asynchronous in (True, False)]
    return [*rows, Row.less_is_better("idle share of 4 stages, 2 microbatches: asynchronous vs 1F1B", *pair, "")]


def sliced(strategy: Strategy, hosts: tuple[str, ...]) -> tuple[float, float]:
    """Measure the seconds and the MB sent per worker for one update of an AlexNet-style network."""
    net = Sequential([Dense(4096), ReLU(), Dense(4096), ReLU(), Dense(1000)])
    training = Training(epochs=3, batch_size=BATCH, steps_per_epoch=2)
    with tempfile.TemporaryDirectory() as folder:
        model = fit(
            table(9216, 2 * BATCH),
            net,
            SPEC,
            classes=list(range(1000)),
            optimizer=SGD(0.01, 0.9),
            training=training,
            strategy=strategy,
            workers=WORKERS,
            backend=ProcessBackend(WORKERS, Observe(folder, Enter(hosts)), DRIVER),
        )
        sent = max(seen.sent for seen in observed(folder)) / 1e6
    return min(model.history["seconds"][1:]) / 2, sent / 6


def slices_rows() -> list[Row]:
    """Compare tensor-parallel dense layers with data parallelism, on four hosts with 1 Gbit/s links."""
    with throttled_hosts(WORKERS, "1gbit") as hosts:
        ours = sliced(ModelParallel(pipeline=1, tensor=WORKERS), tuple(hosts))
        rival = sliced(AllReduce("ring", bucket_mb=0), tuple(hosts))
    names = "an update of AlexNet's dense layers, slices vs allreduce", "... what a worker sends"
    return [Row.less_is_better(*row) for row in zip(names, ours, rival, ("s", "MB"), strict=True)]


def update_s(strategy: Strategy, hosts: tuple[str, ...]) -> float:
    """Measure the seconds per update of a network with emulated compute time and 4 MB of weights per layer."""
    layers = [layer for _ in range(DEPTH) for layer in (Dense(WIDTH), Pause(PAUSE_S / 4))]
    model = fit(
        table(WIDTH, 2 * BATCH),
        Sequential([*layers, Dense(2 * WIDTH), Dense(10)]),
        SPEC,
        optimizer=SGD(0.01),
        training=Training(epochs=5, batch_size=BATCH, steps_per_epoch=2),
        strategy=strategy,
        workers=WORKERS,
        backend=ProcessBackend(WORKERS, Enter(hosts), DRIVER),
    )
    return float(np.median(model.history["seconds"][1:])) / 2


def sums_rows() -> list[Row]:
    """Compare overlapped and compressed gradient reduction with a plain reduction after the backward pass."""
    grids = {
        "2 replicas of 2 stages": {"pipeline": 2, "microbatches": 2, "cuts": (f"dense_{DEPTH}",)},
        "4 workers with slices of the last layers": {"pipeline": 1, "tensor": 4, "split": (f"dense_{2 * DEPTH}",)},
    }
    rows = []
    with throttled_hosts(WORKERS, "250mbit") as hosts:
        for name, grid in grids.items():
            plain = update_s(ModelParallel(**grid, bucket_mb=0), tuple(hosts))
            for what, more in (("overlap", {"bucket_mb": 4}), ("int8", {"compressor": Int8()})):
                ours = update_s(ModelParallel(**grid, **more), tuple(hosts))
                rows.append(Row.less_is_better(f"an update of {name}, {what} vs neither", ours, plain, "s"))
    return rows


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--only", choices=["idle", "slices", "sums", "memory", "tables"])
    parser.add_argument("--units", type=int, default=8192)
    parser.add_argument("--ids", type=int, default=20_000_000)
    args = parser.parse_args()
    wanted, rows = [args.only] if args.only else ["idle", "slices", "sums", "memory", "tables"], list[Row]()
    if {"slices", "sums"} & set(wanted) and not can_throttle():
        parser.error("The parts slices and sums need root, `ip` and `tc`. Select another part with --only.")
    if "idle" in wanted:
        rows += idle_rows()
    if "slices" in wanted:
        rows += slices_rows()
    if "sums" in wanted:
        rows += sums_rows()
    if "memory" in wanted:
        rows.append(layers_row(args.units))
    if "tables" in wanted:
        rows.append(tables_row(args.ids))
    report(rows, args.json)


if __name__ == "__main__":
    main()

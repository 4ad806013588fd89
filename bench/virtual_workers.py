"""Measure the overhead of virtual workers, which make results independent of the worker count.

python bench/virtual_workers.py [--json FILE]
"""

from __future__ import annotations

import os
import statistics

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import pyarrow as pa
from report import Row, arguments, report

from sparkdl.api import fit
from sparkdl.data import DataSpec, synthetic
from sparkdl.nn.zoo import mlp, resnet20, vgg11
from sparkdl.train import Training

VIRTUAL, ROWS = 8, 32  # rows per virtual worker in a minibatch
RUNS = 3
NETS = {  # with the updates of an epoch
    "MLP 784-1024-1024-10": ((784,), lambda shape, classes: mlp(shape, classes, hidden=(1024, 1024)), 12),
    "VGG-11, 32 x 32": ((32, 32, 3), vgg11, 1),
    "ResNet-20, 32 x 32": ((32, 32, 3), resnet20, 1),
}


def row(name: str) -> Row:
    """Time training with and without virtual workers, alternating on one core."""
    shape, net, steps = NETS[name]
    table = pa.Table.from_batches(synthetic(steps * VIRTUAL * ROWS, shape, 10, seed=0))
    spec = DataSpec(features=("features",), label="label", shape=shape)

    def step_s(virtual: int | None) -> float:
        training = Training(epochs=3, batch_size=VIRTUAL * ROWS, virtual_workers=virtual)
        model = fit(table, net, spec, training=training, workers=1)
        return statistics.median(model.history["seconds"][1:]) / steps

    timings = sorted(((step_s(VIRTUAL), step_s(None)) for _ in range(RUNS)), key=lambda pair: pair[0] / pair[1])
    print(name, *(f"{ours / rival:.2f}" for ours, rival in timings), flush=True)
    return Row.less_is_better(f"{name}, {VIRTUAL} x {ROWS} rows", *timings[RUNS // 2], "s")


if __name__ == "__main__":
    given = arguments(__doc__.splitlines()[0]).parse_args()
    report(map(row, NETS), given.json)

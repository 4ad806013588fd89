"""ResNet-20 from scratch on the 50,000 images of CIFAR-10, with the default batch size and with four times that size.

python -m bench.deep.image_batches

Each fit takes about 50 minutes on one core. `bench.scaling.fine_tuning` simulates both fits on more cores.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import argparse
import time
from typing import Any

import pandas as pd

import sparkdl
from bench.data.folder import require_data

SPEC = sparkdl.DataSpec(["x"], "y", image="encoded", shape=(32, 32, 3), scale=1 / 255)
# The rate grows with the square root of the batch size, and the decay keeps its product with the rate and the updates.
SETTINGS: dict[str, dict[str, Any]] = {
    "resnet20": {},
    "resnet20-1024": {
        "training": {"recipe": True, "batch_size": 1024, "microbatch_size": 32, "epochs": 12},
        "optimizer": {"lr": 0.02, "weight_decay": 0.54},
    },
}


def main() -> None:
    """Print the validation and test metrics of each fit."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    rows = pd.read_parquet(require_data("deep/cifar.parquet"))
    is_test = rows.pop("_test")
    for name, settings in SETTINGS.items():
        started = time.process_time()
        model = sparkdl.fit(rows[~is_test], "resnet20", SPEC, workers=1, **settings)
        seconds = time.process_time() - started
        valid = {key: model.history[f"val_{key}"][-1] for key in ("loss", "accuracy")}
        print(f"{name}: {seconds:.0f} CPU s, validation {valid}, test {model.evaluate(rows[is_test])}", flush=True)


if __name__ == "__main__":
    main()

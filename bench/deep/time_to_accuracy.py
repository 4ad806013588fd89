"""Time to accuracy of `fast_cnn` on all of CIFAR-10.

python -m bench.deep.time_to_accuracy [spark] [short] [torch] [large] [--validate]

spark  conf/cifar10-fast.toml on two Spark workers. Its CPU time is that of the whole machine, which must be idle.
short  Half the filters, 8 epochs and less augmentation, on one core.
torch  The short run with PyTorch's layers in float32 and channels-last order, and the same Muon and augmentation.
large  The short run with a batch of 2,048, in groups of 32 rows as on 64 workers.

The runs on one core count the CPU time of their epochs, without reading the files.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import math
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from bench.data.folder import require_data
from sparkdl.api.training.from_config import fit_from_config
from sparkdl.config import load
from sparkdl.data import BatchPlan, augment
from sparkdl.data.vision.decode import decode_image
from sparkdl.train import Callback, TrainState

CONFIG = Path(__file__).resolve().parents[2] / "conf" / "cifar10-fast.toml"
SHORT = [
    "model.filters=[32, 64, 128]",
    "training.epochs=8",
    "training.batch_size=256",
    'training.augment=["flip", {name="random_crop", padding=2, mode="reflect"}]',
    "training.workers=1",
]
LARGE = [
    *SHORT,
    "training.batch_size=2048",
    "training.microbatch_size=32",
    "optimizer.lr=0.08",
    "optimizer.weight_decay=0.35",
]
VALID_ROWS = 5000


class CpuClock(Callback):
    """Measures the CPU time of the training loop."""

    def begin(self, run: TrainState) -> None:
        self.seconds = -time.process_time()

    def end(self, run: TrainState) -> None:
        self.seconds += time.process_time()


def configure(overrides: list[str]) -> Any:
    """Load the configuration with some keys replaced."""
    return load(CONFIG, ["training.dashboard=false", *overrides])


def train_locally(overrides: list[str], train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy and the CPU seconds of one worker."""
    clock = CpuClock()
    model = fit_from_config(configure(overrides), train, callbacks=[clock])
    return model.evaluate(test)["accuracy"], clock.seconds


def read_machine_time() -> float:
    """Return the CPU seconds that all processes have used in user and system mode."""
    ticks = Path("/proc/stat").read_text().split()[1:4]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def train_on_spark(train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy and the CPU seconds, with the start of Spark and the decoding of the images."""
    from pyspark.sql import SparkSession

    with tempfile.TemporaryDirectory() as folder:
        train.to_parquet(f"{folder}/train.parquet")
        started = read_machine_time()
        with SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate() as spark:
            model = fit_from_config(configure(["training.workers=2"]), spark.read.parquet(folder))
        seconds = read_machine_time() - started
    return model.evaluate(test)["accuracy"], seconds


def build_module(filters: list[int]) -> Any:
    """Build `fast_cnn` from PyTorch's layers."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    layers: list[Any] = []
    for c, f in zip([3, *filters], filters, strict=False):
        layers += [nn.Conv2d(c, f, 3, padding=1, bias=False), nn.MaxPool2d(2)]
        layers += [nn.BatchNorm2d(f, momentum=0.2), nn.GELU()]
        layers += [nn.Conv2d(f, f, 3, padding=1, bias=False), nn.BatchNorm2d(f, momentum=0.2), nn.GELU()]
    net: Any = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(filters[-1], 10))
    for p in net.parameters():
        if p.ndim > 1:
            (nn.init.kaiming_normal_ if p.ndim == 4 else nn.init.xavier_uniform_)(p)
    return net.to(memory_format=torch.channels_last)


def apply_muon(kernel: Any, momentum: Any, lr: float, muon: Any) -> None:
    """Update a kernel and its momentum in place. `torch.optim.Muon` takes only matrices, and computes in bfloat16."""
    momentum.lerp_(kernel.grad, 1 - muon.momentum)
    x = kernel.grad.lerp(momentum, muon.momentum).flatten(1)
    x = x / x.norm()
    for _ in range(muon.iterations):
        gram = x @ x.T
        x = x.addmm(gram.addmm(gram, gram, beta=-4.7750, alpha=2.0315), x, beta=3.4445)
    kernel.data.mul_(1 - lr * muon.weight_decay)
    kernel.data.sub_(x.view(kernel.shape), alpha=0.2 * lr * math.sqrt(max(x.shape)))


def train_with_torch(train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy and the CPU seconds of the short run in PyTorch."""
    import torch

    config = configure(SHORT)
    muon = config.optimizer
    training = config.training.settings
    mean, std = (np.float32(values) for values in (config.data.spec.mean, config.data.spec.std))
    x, test_x = (np.stack([decode_image(file, 3) for file in rows.x]) for rows in (train, test))
    classes, y = np.unique(train.y, return_inverse=True)
    net = build_module(config.model.args["filters"])
    momenta = {p: torch.zeros_like(p) for p in net.parameters() if p.ndim == 4}
    groups = [
        {"params": [p for p in net.parameters() if p.ndim == axes], "weight_decay": decay}
        for axes, decay in ((1, 0.0), (2, muon.weight_decay))
    ]
    adamw = torch.optim.AdamW(groups, betas=(muon.beta1, muon.beta2))
    loss = torch.nn.CrossEntropyLoss(label_smoothing=config.loss.label_smoothing)
    plan = BatchPlan(len(x), training.batch_size, training.seed)

    def forward(images: Any) -> Any:
        return net(torch.from_numpy((images - mean) / std).permute(0, 3, 1, 2))

    started = time.process_time()
    for epoch in range(training.epochs):
        for step, rows in enumerate(plan.select_batch_rows(0, len(x), epoch), epoch * plan.steps):
            lr = muon.lr * config.schedule.compute_lr_factor(step, plan.steps, plan.steps * training.epochs, {})
            net.zero_grad()
            images = augment(training.augment, x[rows], rows, training.seed, epoch)
            loss(forward(images), torch.from_numpy(y[rows])).backward()
            for kernel, momentum in momenta.items():
                apply_muon(kernel, momentum, lr, muon)
            for group in adamw.param_groups:
                group["lr"] = lr
            adamw.step()
    seconds = time.process_time() - started
    net.eval()
    with torch.no_grad():
        predicted = np.concatenate([forward(part).argmax(1) for part in np.array_split(test_x, 50)])
    return float(np.mean(classes[predicted] == test.y)), seconds


def main() -> None:
    """Measure and print."""
    runs: dict[str, Any] = {
        "spark": train_on_spark,
        "short": partial(train_locally, SHORT),
        "torch": train_with_torch,
        "large": partial(train_locally, LARGE),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("runs", nargs="*", default=list(runs))
    parser.add_argument("--validate", action="store_true", help="score held-out training rows, to choose settings")
    args = parser.parse_args()
    rows = pd.read_parquet(require_data("deep/cifar.parquet"))
    train = rows[~rows["_test"]]
    test = train.sample(VALID_ROWS, random_state=0) if args.validate else rows[rows["_test"]]
    seconds = {}
    for name in args.runs:
        accuracy, seconds[name] = runs[name](train.drop(test.index, errors="ignore"), test)
        print(f"{name}: accuracy {accuracy:.4f} in {seconds[name]:,.0f} CPU seconds", flush=True)
    for name in seconds.keys() - {"short"} if "short" in seconds else ():
        print(f"{name}: {seconds[name] / seconds['short']:.2f} times the CPU time of the short run")


if __name__ == "__main__":
    main()

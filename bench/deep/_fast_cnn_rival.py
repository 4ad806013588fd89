"""`fast_cnn` and its training in PyTorch, with DistributedDataParallel."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd

from sparkdl.columns.vision.augment import augment
from sparkdl.columns.vision.views import ImageView
from sparkdl.data.shards.batch_plan import BatchPlan
from sparkdl.train.step.allocator import retain_freed_memory

SCORED_BATCH_SIZE = 200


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


def decode_rows(rows: pd.DataFrame) -> tuple[Any, Any]:
    """Return the images (N, H, W, 3) and the class indices (N,) of rows that have every class."""
    x = np.stack([ImageView(None, 3, "none").render(file)[0] for file in rows.x])
    return x, np.unique(rows.y, return_inverse=True)[1]


def normalize(config: Any, images: Any) -> Any:
    """Convert images (N, H, W, 3) to a standardized tensor (N, 3, H, W) in channels-last order."""
    import torch

    spec = config.data.spec
    return torch.from_numpy((images - np.float32(spec.mean)) / np.float32(spec.std)).permute(0, 3, 1, 2)


def train_epochs(config: Any, x: Any, y: Any, *, workers: int, compiles: bool) -> Iterator[Any]:
    """Train on one worker's shard, and yield a copy of the state dict after each epoch.

    The workers need a process group, and shards of equal size.
    """
    import torch

    retain_freed_memory()  # as sparkdl's workers do
    muon = config.optimizer
    training = config.training.settings
    net = build_module(config.model.args["filters"])
    # Compiling the wrapper instead would leave a Sequential of built-in layers in eager mode.
    forward = torch.nn.parallel.DistributedDataParallel(torch.compile(net, dynamic=False) if compiles else net)
    momenta = {p: torch.zeros_like(p) for p in net.parameters() if p.ndim == 4}
    groups = [
        {"params": [p for p in net.parameters() if p.ndim == axes], "weight_decay": decay}
        for axes, decay in ((1, 0.0), (2, muon.weight_decay))
    ]
    adamw = torch.optim.AdamW(groups, betas=(muon.beta1, muon.beta2))
    loss = torch.nn.CrossEntropyLoss(label_smoothing=config.loss.label_smoothing)
    plan = BatchPlan(len(x), training.batch_size // workers, training.seed)
    for epoch in range(training.epochs):
        for step, rows in enumerate(plan.select_batch_rows(0, len(x), epoch), epoch * plan.steps):
            lr = muon.lr * config.schedule.compute_lr_factor(step, plan.steps, plan.steps * training.epochs, {})
            net.zero_grad()
            images = augment(training.augment, x[rows], rows, training.seed, epoch)
            # Compiling again for the smaller last batch would take longer than it saves.
            with torch.compiler.set_stance("default" if len(rows) == plan.batch_size else "force_eager"):
                logits = forward(normalize(config, images))
            loss(logits, torch.from_numpy(y[rows])).backward()
            for kernel, momentum in momenta.items():
                apply_muon(kernel, momentum, lr, muon)
            for group in adamw.param_groups:
                group["lr"] = lr
            adamw.step()
        if compiles and not torch._dynamo.utils.counters["stats"]["unique_graphs"]:
            raise RuntimeError("torch.compile must compile the network; got no graph. Run with TORCH_LOGS=dynamo.")
        yield copy.deepcopy(net.state_dict())


def score_state(config: Any, state: Any, x: Any, y: Any) -> float:
    """Return the accuracy of a state dict."""
    import torch

    net = build_module(config.model.args["filters"]).eval()
    net.load_state_dict(state)
    with torch.no_grad():
        predicted = torch.cat([net(batch).argmax(1) for batch in normalize(config, x).split(SCORED_BATCH_SIZE)])
    return float(np.mean(predicted.numpy() == y))

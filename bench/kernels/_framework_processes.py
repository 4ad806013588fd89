"""Run sparkdl and PyTorch in separate processes for `ops.py`, each with its own allocator and threads."""

from __future__ import annotations

import multiprocessing
import re
import time
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from sparkdl import nn, optim
from sparkdl.ops.norm import channel_sum
from sparkdl.optim.blocks import divide_and_compute_norm
from sparkdl.train.step import allocator as memory
from sparkdl.train.step.threads import MinibatchThreadPool
from sparkdl.train.step.vector import StepVector

__all__ = ["Side"]

LR, MOMENTUM = 1e-4, 0.9  # a higher rate memorizes the batch, and the gradients then underflow


class Side:
    """A process that runs training steps on request, for "ours", "ours+bfloat16", "imported" or a PyTorch mode."""

    def __init__(self, kind: str, net: str, threads: int) -> None:
        self.pipe, theirs = multiprocessing.get_context("spawn").Pipe()
        process = multiprocessing.get_context("spawn").Process
        self.process = process(target=_serve, args=(theirs, kind, net, threads), daemon=True)
        self.process.start()
        theirs.close()  # so that a crashed process raises EOFError here

    def wait_until_ready(self) -> None:
        """Wait until the process has built and compiled its network."""
        self._answer()

    def step(self) -> float:
        """Run one training step and return its duration in seconds."""
        self.pipe.send("step")
        return self._answer()

    def close(self) -> float:
        """Stop the process. Return its peak memory in MB, above the level before the network was built."""
        self.pipe.send("end")
        mb = self._answer()
        self.process.join()
        return mb

    def _answer(self) -> float:
        answer: float = self.pipe.recv()
        return answer


def _serve(pipe: Connection, kind: str, net: str, threads: int) -> None:
    import torch
    import torch._dynamo  # optimizers import this, which must not count as training memory

    from bench.support.paired_models import SUITE

    torch.set_num_threads(threads)
    channel_sum(np.ones((2, 2), np.float32))  # loads what compiled kernels need, as torch's are loaded

    entry, rng = SUITE[net], np.random.default_rng(1)
    x = entry.draw_inputs(rng, (entry.batch, *entry.in_shape)).astype(np.float32)
    y = rng.integers(entry.classes, size=entry.batch)
    before = _megabytes()
    step = _ours(entry, x, y, threads, kind) if kind.startswith(("ours", "imported")) else _torch(entry, x, y, kind)
    for _ in range(2):  # compiles
        step()
    pipe.send(0.0)
    while pipe.recv() == "step":
        started = time.perf_counter()
        step()
        pipe.send(time.perf_counter() - started)
    pipe.send(_megabytes() - before)


def _megabytes() -> float:
    (kib,) = re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))
    return int(kib) / 1024  # ru_maxrss would include the parent's peak


def _ours(entry: Any, x: Any, y: Any, threads: int, kind: str) -> Callable[[], object]:
    """Build a sparkdl training step that matches a worker's, on the native network or the imported PyTorch module."""

    memory.retain_freed_memory()
    shared = MinibatchThreadPool(threads)
    net, loss = entry.ours(), nn.SoftmaxCrossEntropy()
    model = nn.Model(net, nn.MemberMean(loss) if len(net.out_shape(entry.in_shape)) > 1 else loss, entry.in_shape)
    if kind == "imported":
        x = np.ascontiguousarray(x.transpose(0, 3, 1, 2)) if x.ndim == 4 else x
        imported = nn.from_torch(entry.rival(), x)
        model = nn.Model(imported, loss, imported.in_shape)
    if kind.endswith("bfloat16"):
        model = replace(model, precision="bfloat16")
    layout, rng = model.layout, np.random.default_rng(0)
    optimizer = optim.AdamW(LR) if entry.adamw else optim.SGD(LR, MOMENTUM)
    params, n = model.init(rng), layout.num_trainable
    grad = StepVector.empty(layout, np.float32).gradient_and_buffer_sums
    state = optimizer.init(params[:n])

    def step() -> None:
        sums, _ = shared.accumulate_gradients(model, params, grad, x, y, None, nn.Ctx(train=True, rng=rng), first=True)
        mean = grad[:n]
        divide_and_compute_norm(mean, sums.weight)  # workers check that the gradient is finite
        optimizer.step(params[:n], mean, state, LR, layout.trainable_segments)
        params[n:] = grad[n:] / sums.rows

    return step


def _torch(entry: Any, x: Any, y: Any, mode: str) -> Callable[[], object]:
    """Build a PyTorch training step."""
    import torch

    if "retain" in mode:
        memory.retain_freed_memory()
    torch.manual_seed(0)
    net, inputs, labels = entry.rival(), torch.tensor(x), torch.tensor(y)
    if inputs.ndim == 4:
        layout = torch.channels_last if "channels_last" in mode else torch.contiguous_format
        inputs = inputs.permute(0, 3, 1, 2).contiguous(memory_format=layout)
        net = net.to(memory_format=layout)
    if members := entry.ours().out_shape(entry.in_shape)[:-1]:
        labels = labels[:, None].repeat(1, *members)
    if entry.adamw:
        optimizer = torch.optim.AdamW(net.parameters(), LR, fused=True)
    else:
        optimizer = torch.optim.SGD(net.parameters(), LR, MOMENTUM, fused=True)
    forward = torch.compile(net) if "compile" in mode else net

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled="bfloat16" in mode):
            loss = torch.nn.functional.cross_entropy(forward(inputs), labels)
        loss.backward()
        optimizer.step()

    return step

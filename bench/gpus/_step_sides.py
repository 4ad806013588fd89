"""The cases of steps.py, and the three ways to train them."""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from torch import nn

import sparkdl
from bench.gpus._runner import build_fit_options, get_torch_device, wait_for_device
from bench.support import paired_models
from bench.support.paired_models import BINS, CATEGORIES, DIM, HIDDEN, MEMBERS, NUMBERS, SUITE, Entry

LR = 1e-4
MOMENTUM = 0.9
EPOCH_VALUES = 1 << 24
MIN_STEPS, MAX_STEPS = 32, 512  # per epoch
MIN_EPOCHS = 4
WARM_UP_STEPS = 3
STEPS_PER_WAIT = 20
TINY_BATCH = 4
VOCABULARY = 8192

_compiled_steps: dict[str, Callable[[], None]] = {}


class TextLSTM(nn.Module):
    """An embedding, an LSTM, and a classifier on the last step."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, 128)
        self.lstm = nn.LSTM(128, 256, batch_first=True)
        self.head = nn.Linear(256, 10)

    def forward(self, x: Any) -> Any:
        """Compute logits from token IDs (N, T)."""
        return self.head(self.lstm(self.embedding(x))[0][:, -1])


def build_mlp() -> Any:
    """Build three hidden layers with batch normalization and dropout."""
    blocks = [(nn.Linear(inputs, 512), nn.BatchNorm1d(512), nn.ReLU(), nn.Dropout(0.1)) for inputs in (128, 512, 512)]
    return nn.Sequential(*itertools.chain(*blocks), nn.Linear(512, 10))


def build_resnet18() -> Any:
    """Build torchvision's ResNet-18."""
    import torchvision

    return torchvision.models.resnet18(num_classes=10)


def build_vit() -> Any:
    """Build timm's ViT-tiny for 64 patches."""
    import timm

    return timm.create_model("vit_tiny_patch16_224", img_size=64, patch_size=8, num_classes=10)


def build_bert() -> Any:
    """Build a BERT of four layers, 256 wide."""
    import transformers

    sizes = {"num_hidden_layers": 4, "hidden_size": 256, "num_attention_heads": 4, "intermediate_size": 1024}
    return transformers.BertForSequenceClassification(
        transformers.BertConfig(**sizes, vocab_size=VOCABULARY, num_labels=10)
    )


def draw_tokens(rng: np.random.Generator, shape: tuple[int, ...]) -> Any:
    """Draw token IDs without padding."""
    return rng.integers(1, VOCABULARY, shape)


def pair(build: Callable[[], Any], batch: int, shape: tuple[int, ...], **options: Any) -> Entry:
    """Describe a module that both sides train."""
    return Entry(build, build, batch, shape, adamw=True, **options)


IMPORTED = {
    "torch_mlp": pair(build_mlp, 512, (128,)),
    "torch_lstm": pair(TextLSTM, 64, (64,), draw_inputs=draw_tokens),
    "torchvision_resnet18": pair(build_resnet18, 64, (64, 64, 3)),
    "timm_vit": pair(build_vit, 32, (64, 64, 3)),
    "transformers_bert": pair(build_bert, 32, (128,), draw_inputs=draw_tokens),
}
ENTRIES = SUITE | IMPORTED


def draw_epoch(args: argparse.Namespace, entry: Entry) -> tuple[Any, Any, int]:
    """Return random inputs with channels last, their labels, and the batch size."""
    batch = TINY_BATCH if args.tiny else entry.batch
    steps = 2 if args.tiny else np.clip(EPOCH_VALUES // (batch * math.prod(entry.in_shape)), MIN_STEPS, MAX_STEPS)
    rng = np.random.default_rng(0)
    x = entry.draw_inputs(rng, (steps * batch, *entry.in_shape))
    return x.astype(np.float32) if x.dtype.kind == "f" else x, rng.integers(entry.classes, size=len(x)), batch


def to_column(values: Any) -> pa.Array:
    """Convert an array to nested lists."""
    column = pa.array(values.ravel())
    for size in reversed(values.shape[1:]):
        column = pa.FixedSizeListArray.from_arrays(column, size)
    return column


def describe_fit(name: str, x: Any, y: Any) -> dict[str, Any]:
    """Return the data, the network and the spec of a case as arguments of `fit`."""
    entry = ENTRIES[name]
    spec: dict[str, Any] = {"label": "y", "valid_fraction": 0.0}
    if entry.in_shape is paired_models.CENSUS:
        columns = {f"number{i}": x[:, 2 * i] for i in range(NUMBERS)}
        categories = {f"category{i}": x[:, 2 * NUMBERS + i].astype(int) for i in range(len(CATEGORIES))}
        columns |= categories
        spec |= {"features": list(columns), "columns": dict.fromkeys(categories, "category"), "numbers": {"bins": BINS}}
        return {
            "data": pa.table(columns | {"y": y}),
            "net": lambda in_shape, outputs: sparkdl.nn.zoo.tabular(in_shape, outputs, MEMBERS, HIDDEN, DIM),
            "spec": spec,
            "loss": sparkdl.nn.MemberMean(sparkdl.nn.SoftmaxCrossEntropy()),
        }
    if name in IMPORTED and x.ndim == 4:
        x = x.transpose(0, 3, 1, 2)
    feature = "input_ids" if entry.ours is build_bert else "x"
    data = pa.table({feature: to_column(x), "y": y})
    return {"data": data, "net": entry.ours(), "spec": spec | {"features": [feature]}}


@dataclass
class StopAfter(sparkdl.Callback):
    """Ends a fit once the epochs after the first have taken `seconds`."""

    seconds: float
    epochs: int = 0

    def epoch_end(self, run: Any, logs: Mapping[str, Any]) -> None:
        self.seconds -= logs["seconds"] if self.epochs else 0
        self.epochs += 1
        if self.seconds <= 0 and self.epochs >= MIN_EPOCHS:
            run.stop("interrupted")  # which skips the verdict


def warm_up(args: argparse.Namespace) -> dict[str, float]:
    """Import the libraries of the cases and start the device, so that no case pays for either."""
    started = time.time()
    for name in IMPORTED.keys() & set(args.cases):
        IMPORTED[name].rival()
    Rival(args, "lenet5").step(torch.zeros(2, 28, 28, 1), torch.zeros(2, dtype=torch.int64))
    return {"seconds": wait_for_device() - started}


def time_sparkdl(args: argparse.Namespace, name: str) -> dict[str, float]:
    """Return the time of a steady step, the extra time of the first epoch, and the time outside the epochs."""
    entry = ENTRIES[name]
    x, y, batch = draw_epoch(args, entry)
    options = describe_fit(name, x, y) | build_fit_options(args, batch_size=batch, epochs=1000, ema_decay=0.0)
    options["callbacks"].append(StopAfter(args.seconds))
    optimizer = sparkdl.optim.AdamW(LR) if entry.adamw else sparkdl.optim.SGD(LR, MOMENTUM)
    started = time.time()
    model = sparkdl.fit(**options, optimizer=optimizer, classes=list(range(entry.classes)), on_interrupt="return")
    total_s = time.time() - started
    first_s, *later = model.history["seconds"]
    epoch_s = statistics.median(later)
    return {
        "step_ms": 1000 * epoch_s * batch / len(x),
        "first_epoch_extra_s": first_s - epoch_s,
        "outside_epochs_s": total_s - first_s - sum(later),
    }


class Rival:
    """A case's PyTorch module on the device, with its fused optimizer."""

    def __init__(self, args: argparse.Namespace, name: str, *, is_captured: bool = False) -> None:
        entry = ENTRIES[name]
        self.device = get_torch_device(args)
        self.net = entry.rival().to(self.device, memory_format=torch.channels_last).train()
        if isinstance(self.net, paired_models.TorchTabular):  # whose constants are no buffers
            self.net.offsets = self.net.offsets.to(self.device)
            self.net.bins = self.net.bins.to(self.device)
        if entry.adamw:
            self.optimizer: Any = torch.optim.AdamW(self.net.parameters(), LR, fused=True, capturable=is_captured)
        else:
            self.optimizer = torch.optim.SGD(self.net.parameters(), LR, MOMENTUM, fused=True)

    def compute_loss(self, x: Any, y: Any) -> Any:
        """Return the mean loss of a batch with channels last."""
        with torch.autocast(self.device, torch.bfloat16, cache_enabled=False):
            outputs = self.net(x.permute(0, 3, 1, 2) if x.ndim == 4 else x)
            logits = outputs if isinstance(outputs, torch.Tensor) else outputs.logits
            return nn.functional.cross_entropy(logits, y[:, None].expand(-1, MEMBERS) if logits.ndim == 3 else y)

    def update(self, loss: Any) -> None:
        """Queue the backward pass and the update."""
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()

    def step(self, x: Any, y: Any) -> None:
        """Queue an eager step on a batch of the host."""
        self.update(self.compute_loss(x.to(self.device, non_blocking=True), y.to(self.device, non_blocking=True)))


def time_steps(args: argparse.Namespace, step: Callable[[], None]) -> dict[str, float]:
    """Return the step time of the median group of steps."""
    count = 1 if args.tiny else STEPS_PER_WAIT
    for _ in range(WARM_UP_STEPS):
        step()
    marks = [wait_for_device()]
    while len(marks) < MIN_EPOCHS or marks[-1] - marks[0] < args.seconds:
        for _ in range(count):
            step()
        marks.append(wait_for_device())
    return {"step_ms": 1000 * float(np.median(np.diff(marks))) / count}


def time_eager(args: argparse.Namespace, name: str) -> dict[str, float]:
    """Time eager steps on the batches of a DataLoader, whose one epoch outlasts the measurement."""
    rival = Rival(args, name)
    x, y, batch = draw_epoch(args, ENTRIES[name])
    rows = torch.utils.data.TensorDataset(torch.from_numpy(x), torch.from_numpy(y))
    loader = torch.utils.data.DataLoader(
        rows,
        batch,
        sampler=torch.utils.data.RandomSampler(rows, num_samples=1 << 40),
        num_workers=args.loader_workers,
        pin_memory=rival.device == "cuda",
        multiprocessing_context="fork" if args.loader_workers else None,
    )
    batches = iter(loader)
    return time_steps(args, lambda: rival.step(*next(batches)))


def compile_step(args: argparse.Namespace, name: str) -> dict[str, float]:
    """Compile and capture a step that gathers its own batch, and keep it for `time_compiled`."""
    torch.backends.cudnn.benchmark = True
    rival = Rival(args, name, is_captured=args.device == "cuda")
    *arrays, batch = draw_epoch(args, ENTRIES[name])
    x, y = (torch.from_numpy(array).to(rival.device) for array in arrays)
    order = torch.randperm(len(x), device=rival.device)
    positions = torch.arange(batch, device=rival.device)

    @torch.compile(backend="aot_eager" if args.tiny else "inductor", dynamic=False)
    def compute_loss() -> Any:
        rows = order[positions % len(order)]
        return rival.compute_loss(x[rows], y[rows])

    def step() -> None:
        rival.update(compute_loss())
        positions.add_(batch)

    started = time.time()
    if rival.device == "cuda":
        _compiled_steps[name] = capture(step)
    else:
        step()
        _compiled_steps[name] = step
    seconds = wait_for_device() - started
    return {"compile_s": seconds, "graphs": torch._dynamo.utils.counters["stats"]["unique_graphs"]}


def capture(step: Callable[[], None]) -> Callable[[], None]:
    """Return a function that replays a step as one CUDA graph."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        for _ in range(WARM_UP_STEPS):
            step()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream):
        step()

    def replay(_owner: object = step) -> None:  # the graph does not keep the step's tensors alive
        graph.replay()

    return replay


def time_compiled(args: argparse.Namespace, name: str) -> dict[str, float]:
    """Time the step that `compile_step` has prepared in this process."""
    return time_steps(args, _compiled_steps[name])

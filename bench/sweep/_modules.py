"""Training and scoring of imported PyTorch modules."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import torch
import torch.nn.functional as F
from torch import nn

import sparkdl
from bench.sweep._networks import (
    DeepFM,
    FTTransformer,
    MaskedEncoder,
    Recurrent,
    TextCNN,
    UNet,
    build_generator,
    build_small_mlp,
    build_vae,
    build_volume_network,
    focal_loss,
)
from bench.sweep._timing import (
    Times,
    fit,
    measure,
    race,
    row,
    scratch,
)

rng = np.random.default_rng(0)


def floats(*shape: int) -> np.ndarray:
    return rng.standard_normal(shape, np.float32)


def labels(count: int) -> np.ndarray:
    return np.arange(count) % 2


def padded_tokens(count: int) -> np.ndarray:
    return rng.integers(1, 5000, (count, 128)) * (np.arange(128) < rng.integers(16, 129, (count, 1)))


def to_table(**arrays: np.ndarray) -> pa.Table:
    columns = {}
    for name, values in arrays.items():
        columns[name] = pa.array(values.ravel())
        for size in reversed(values.shape[1:]):
            columns[name] = pa.FixedSizeListArray.from_arrays(columns[name], size)
    return pa.table(columns)


class TakeTurns(sparkdl.Callback):
    """Times the steps of a fit. After every fourth, it times four steps of the rival, if there is one."""

    def __init__(self, rival_step: Callable[..., Any] | None = None, turns: int = 3) -> None:
        self.rival_step, self.steps = rival_step, 4 * turns
        self.ours, self.rival = [], []
        self.start = time.process_time()

    def step_end(self, run: Any, logs: Any) -> None:
        self.ours.append(time.process_time() - self.start)
        if self.rival_step and len(self.ours) % 4 == 0:
            self.rival += [measure(self.rival_step) for _ in range(4)]
        if len(self.ours) >= self.steps:
            run.stop("timed")
        self.start = time.process_time()


def race_training(
    module: nn.Module, x: np.ndarray, y: np.ndarray, loss: Any = None, sparse: bool = False, turns: int = 3
) -> Times:
    """Time a step of a default fit, with its batch `x, y`, against eager PyTorch with a fused or sparse Adam."""
    rival, inputs, targets = copy.deepcopy(module), torch.tensor(x), torch.tensor(y)
    if x.ndim == 4:
        rival, inputs = rival.to(memory_format=torch.channels_last), inputs.to(memory_format=torch.channels_last)
    tables = [layer for layer in rival.modules() if sparse and isinstance(layer, nn.Embedding)]
    for table in tables:
        table.sparse = True
    others = [p for p in rival.parameters() if all(p is not table.weight for table in tables)]
    optimizers = [torch.optim.Adam(others, fused=True), *(torch.optim.SparseAdam([t.weight]) for t in tables)]

    def rival_step() -> None:
        rival.zero_grad()
        if hasattr(rival, "training_step"):
            rival.training_step((inputs, targets), 0).backward()
        else:
            (loss or F.cross_entropy)(rival(inputs), targets).backward()
        for optimizer in optimizers:
            optimizer.step()

    rows = to_table(x=np.concatenate([x] * 4), y=np.concatenate([y] * 4))
    timer = TakeTurns(rival_step, turns)
    fit(rows, module, sparkdl.DataSpec(["x"], "y"), loss=loss, batch_size=len(x), epochs=1000, callbacks=[timer])
    return Times(min(timer.ours), min(timer.rival), timer.ours[0], f"PyTorch, a step of {len(x)} rows")


def open_onnxruntime(path: str) -> Any:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    return onnxruntime.InferenceSession(path, options)


def race_scoring(module: nn.Module, x: np.ndarray, calls: int = 1, as_array: bool = False) -> Times:
    """Time `from_pretrained(module).predict` against the faster of eager PyTorch and ONNX Runtime."""
    module.eval()
    rows, inputs, path = x if as_array else to_table(x=x), torch.tensor(x), scratch("module.onnx")
    start = time.process_time()
    model = sparkdl.from_pretrained(module, "x", example=to_table(x=np.concatenate([x[:2]] * 2)))
    importing = time.process_time() - start
    torch.onnx.export(module, (inputs,), path, input_names=["x"], dynamo=False)
    session = open_onnxruntime(path)
    eager = torch.inference_mode()(module)
    rivals = {"PyTorch": lambda: eager(inputs), "ONNX Runtime": lambda: session.run(None, {"x": x})}
    times = race(lambda: model.predict(rows), rivals, 3, calls)
    np.testing.assert_allclose(model.predict(rows).ravel(), eager(inputs).numpy().ravel(), rtol=1e-2, atol=1e-3)
    return times._replace(first=importing + times.first, note=f"{len(x)} rows: {times.note}")


@row
def train_small_mlp() -> Times:
    return race_training(build_small_mlp(), floats(32, 30), labels(32), focal_loss, turns=10)


@row
def train_deepfm() -> Times:
    ids = rng.integers(200_000, size=(512, 8))
    return race_training(DeepFM(), ids, labels(512).astype("f4"), nn.BCEWithLogitsLoss(), sparse=True)


@row
def train_deepfm_hashed() -> Times:
    ids = rng.integers(10**9, size=(512, 8))
    return race_training(DeepFM(hashes=True), ids, labels(512).astype("f4"), nn.BCEWithLogitsLoss(), sparse=True)


@row
def train_ft_transformer() -> Times:
    return race_training(FTTransformer(), floats(128, 24), labels(128))


@row
def train_masked_encoder() -> Times:
    return race_training(MaskedEncoder(), padded_tokens(32), labels(32))


@row
def train_lstm() -> Times:
    return race_training(Recurrent(nn.LSTM), floats(32, 100, 16), labels(32))


@row
def train_text_cnn() -> Times:
    return race_training(TextCNN(), padded_tokens(32), labels(32))


@row
def train_generator() -> Times:
    return race_training(build_generator(), floats(4, 3, 128, 128), floats(4, 3, 128, 128), nn.L1Loss())


@row
def train_conv3d() -> Times:
    return race_training(build_volume_network(), floats(4, 1, 32, 32, 32), labels(4))


@row
def train_lightning_vae() -> Times:
    return race_training(build_vae(), rng.random((128, 784), np.float32), labels(128))


@row
def score_small_mlp_one_row() -> Times:
    return race_scoring(build_small_mlp(), floats(1, 30), calls=20)


@row
def score_small_mlp_one_array() -> Times:
    return race_scoring(build_small_mlp(), floats(1, 30), calls=20, as_array=True)


@row
def score_small_mlp() -> Times:
    return race_scoring(build_small_mlp(), floats(100_000, 30))


@row
def score_deepfm() -> Times:
    return race_scoring(DeepFM(), rng.integers(200_000, size=(20_000, 8)))


@row
def score_ft_transformer() -> Times:
    return race_scoring(FTTransformer(), floats(512, 24))


@row
def score_lstm() -> Times:
    return race_scoring(Recurrent(nn.LSTM), floats(128, 100, 16))


@row
def score_unet() -> Times:
    return race_scoring(UNet(), floats(8, 3, 128, 128))


@row
def score_generator() -> Times:
    return race_scoring(build_generator(), floats(8, 3, 128, 128))


@row
def score_conv3d() -> Times:
    return race_scoring(build_volume_network(), floats(8, 1, 32, 32, 32))


@row
def train_gru() -> Times:
    return race_training(Recurrent(nn.GRU), floats(32, 100, 16), labels(32))


@row
def train_unet() -> Times:
    return race_training(UNet(), floats(4, 3, 96, 96), floats(4, 4, 96, 96), nn.MSELoss())


@row
def score_masked_encoder() -> Times:
    return race_scoring(MaskedEncoder(), padded_tokens(64))


@row
def score_text_cnn() -> Times:
    return race_scoring(TextCNN(), padded_tokens(256))

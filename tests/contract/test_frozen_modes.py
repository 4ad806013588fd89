"""With every strategy, frozen parameters stay bitwise unchanged while the others train."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.optim import Adam, DiLoCo
from sparkdl.strategies import (
    AllReduce,
    Gossip,
    Hogwild,
    ModelAveraging,
    ModelParallel,
    ParameterServer,
    TreeAggregate,
)
from sparkdl.train.step import threads as cores
from tests.contract.rotation import in_rotation

pytestmark = pytest.mark.long

SPEC = sparkdl.DataSpec(features=("x",), label="y")
FROZEN = ("conv2d_1", "batch_norm_2", "dense_8/b")
MODES = {
    "tree_aggregate": TreeAggregate(),
    "allreduce": AllReduce(),
    "allreduce-sharded": AllReduce(shard_optimizer=True),
    "averaging": ModelAveraging(4),
    "averaging-diloco": ModelAveraging(3, DiLoCo()),
    "averaging-driver": ModelAveraging(4, optimizer_state="average", through="driver"),
    "gossip": Gossip(),
    "gossip-asynchronous": Gossip(asynchronous=True),
    "hogwild": Hogwild(),
    "model_parallel": ModelParallel(pipeline=3),
    "model_parallel-slices": ModelParallel(1, 3),
    "servers-bsp": ParameterServer("bsp"),
    "servers-async": ParameterServer("async"),
    "servers-dedicated": ParameterServer("bsp", servers=1, dedicated=True),
}


def network(classes: int = 2) -> nn.Layer:
    block = [nn.Conv2D(4, 3), nn.BatchNorm(), nn.ReLU()]
    return nn.Sequential(
        [nn.Reshape((4, 4, 1)), *block, *block, nn.Flatten(), nn.Dense(8), nn.Tanh(), nn.Dense(classes)]
    )


def table(rows: int = 240, classes: int = 2) -> pa.Table:
    x = np.random.default_rng(1).standard_normal((rows, 16))
    return pa.table({"x": list(x), "y": np.digitize(x[:, :8].sum(1), np.linspace(-2, 2, classes + 1)[1:-1])})


def train(classes: int = 2, epochs: int = 3, **options: Any) -> sparkdl.TrainedModel:
    options = {"optimizer": Adam(lr=0.02), "workers": 3} | options
    training = sparkdl.Training(epochs=epochs, accumulate=2)
    return sparkdl.fit(table(classes=classes), network(classes), SPEC, training=training, **options)


def tensors(model: sparkdl.TrainedModel) -> dict[str, bytes]:
    return {name: a.tobytes() for name, a in model.model.layout.view_by_name(model.params).items()}


@in_rotation(mode=MODES, threads=[1, 2])
def test_frozen_parameters_do_not_change(mode: str, threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", str(threads))
    for limit, value in {"LEAST_WORK": 0, "LEAST_REUSE": 0, "LEAST_ROWS": 1}.items():
        monkeypatch.setattr(cores, limit, value)
    model = train(strategy=MODES[mode], freeze=FROZEN)
    first = model.model.init(np.random.default_rng((0, 0)))
    start = {name: a.tobytes() for name, a in model.model.layout.view_by_name(first).items()}
    same = {name for name, value in tensors(model).items() if value == start[name]}
    assert same == {n for n in start if n.startswith(("conv2d_1/", "batch_norm_2/"))} | {"dense_8/b"}
    assert model.evaluate(table())["accuracy"] > 0.7


def test_new_head_trains_on_frozen_layers(tmp_path: Path) -> None:
    """Load all pretrained weights except the head's. A resumed run starts from the same weights."""
    first = train()
    first.save(str(tmp_path / "model"))
    weights = str(tmp_path / "model/weights.safetensors")
    plan = CheckpointPlan(str(tmp_path / "checkpoints"))
    options: dict[str, Any] = {"classes": 3, "weights": weights, "freeze": ["*", "!dense_10"], "checkpoints": plan}
    whole = train(epochs=4, **options | {"checkpoints": None})
    train(epochs=2, **options)
    model = train(epochs=4, **options)
    assert tensors(model) == tensors(whole)
    assert {n for n, value in tensors(first).items() if value != tensors(model)[n]} == {"dense_10/W", "dense_10/b"}
    with pytest.raises(ConfigError, match=r"model\.freeze was .*, is absent"):
        train(epochs=5, **options | {"freeze": ()})


def test_mismatched_patterns_and_weights_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"model\.freeze: 'conv_9' matches no parameter. Layers .* conv2d_1"):
        train(freeze=["conv_9"])
    with pytest.raises(ConfigError, match="nothing is left to train"):
        train(freeze=["*"])
    train(epochs=1).save(str(tmp_path / "model"))
    other = nn.Sequential([nn.Dense(5), nn.Dense(2)])
    with pytest.raises(ModelFormatError, match=r"was written for another model\. The weights do not fit the net"):
        sparkdl.fit(table(), other, SPEC, weights=str(tmp_path / "model/weights.safetensors"))

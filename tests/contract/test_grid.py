"""Every strategy with every option: the option takes effect unless the compatibility table rejects the pair.

A run trains a fixed sample of the supported pairs; SPARKDL_GRID=all trains all of them.
"""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import CheckpointPlan, EarlyStopping, Training, nn, optim
from sparkdl.errors import ConfigError
from sparkdl.strategies import ModelAveraging, TreeAggregate
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from tests.catalogue import FREE, FULL_BATCH, RELAXED, STRATEGIES, StrategyCase
from tests.support.draws import draw_cases
from tests.support.reference import blobs, mlp

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

SAMPLED = 40
MODES = [*STRATEGIES, *RELAXED, *FREE, *FULL_BATCH]


def column(name: str, values: Any) -> Callable[[pa.Table], pa.Table]:
    """Add or replace a column."""

    def change(table: pa.Table) -> pa.Table:
        new = pa.array(values(table.num_rows))
        return (
            table.drop([name]).append_column(name, new)
            if name in table.column_names
            else table.append_column(name, new)
        )

    return change


def normalised(rows: int) -> list[float]:
    return [float(i % 3) for i in range(rows)]


def with_gaps(rows: int) -> list[list[float] | None]:
    x = np.random.default_rng(2).standard_normal((rows, 6))
    return [None if i % 10 == 3 else list(row) for i, row in enumerate(x)]


BLOCK = [nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.3), nn.Dense(3)]
# Overrides of the default fit: `data` changes the rows, `spec` the DataSpec and `training` the Training.
OPTIONS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "float64": {"training": {"dtype": "float64"}},
    "one-minibatch": {"training": {"batch_size": 1000}},
    "minibatches-of-one": {"training": {"batch_size": 1, "steps_per_epoch": 6}},
    "accumulate": {"training": {"accumulate": 3}},
    "microbatches": {"training": {"microbatch_size": 5}},
    "accumulate-beyond": {"training": {"accumulate": 50}},
    "clip-norm": {"training": {"clip": optim.Clip(norm=0.1)}},
    "clip-value": {"training": {"clip": optim.Clip(value=0.01)}},
    "mixup": {"training": {"mixup": 0.4}},
    "virtual-workers": {"training": {"virtual_workers": 5}},
    "sparse-embeddings": {"training": {"embedding_updates": "sparse"}},
    "dense-embeddings": {"training": {"embedding_updates": "dense"}},
    "averaged-weights": {"training": {"ema_decay": 0.9}},
    "profile": {"training": {"profile": True}},
    "short-epochs": {"training": {"steps_per_epoch": 2, "validate_every": 2}},
    "skip": {"training": {"on_nonfinite": "skip"}},
    "momentum": {"optimizer": optim.SGD(0.05, momentum=0.9, nesterov=True)},
    "adamw-rates": {"optimizer": optim.AdamW(0.01, rates={"dense_0/*": 0.1})},
    "adamw": {"optimizer": optim.AdamW(0.01)},
    "lars": {"optimizer": optim.LARS(0.1)},
    "lamb": {"optimizer": optim.LAMB(0.01)},
    "muon": {"optimizer": optim.Muon(0.01)},
    "adagrad": {"optimizer": optim.AdaGrad(0.05)},
    "nadam": {"optimizer": optim.Nadam(0.01)},
    "warm-up": {"schedule": optim.WarmUp(epochs=1, then=optim.Cosine())},
    "plateau": {
        "schedule": optim.OnPlateau(patience=1, min_delta=10),
        "spec": {"valid_fraction": 0.2},
        "training": {"epochs": 4},
    },
    "validation": {"spec": {"valid_fraction": 0.2}, "training": {"epochs": 4}},
    "early-stopping": {"callbacks": [EarlyStopping("loss", patience=1, min_delta=10)], "training": {"epochs": 5}},
    "weights": {"data": column("w", normalised), "spec": {"weight": "w"}},
    "mostly-weightless": {"data": column("w", lambda n: [float(i == 0) for i in range(n)]), "spec": {"weight": "w"}},
    "gaps-dropped": {"data": column("features", with_gaps), "spec": {"handle_invalid": "skip"}},
    "standardize": {"spec": {"standardize": True}},
    "text-labels": {"data": column("label", lambda n: [f"class {i % 3}" for i in range(n)])},
    "keys": {"data": column("k", lambda n: [i // 5 for i in range(n)]), "spec": {"key": ("k",)}},
    "three-rows": {"rows": 3, "classes": [0, 1, 2]},
    "one-worker": {"workers": 1},
    "five-workers": {"workers": 5},
    "batch-norm-dropout": {"net": nn.Sequential(BLOCK)},
    "frozen": {"freeze": ["dense_0"]},
    "checkpoints": {"checkpoints": {"every_steps": 3}},
}
# Options that leave this network's weights as they are, up to rounding.
NEUTRAL = {"defaults", "virtual-workers", "sparse-embeddings", "dense-embeddings", "profile", "skip", "checkpoints"}
NEUTRAL |= {"one-worker", "five-workers", "microbatches"}
# Each worker draws the random numbers and computes the batch statistics of its own rows.
PER_WORKER = {"mixup", "batch-norm-dropout"}
# With these updates, the average of the workers' models differs from one update with the average gradient.
NONLINEAR = {"clip-norm", "clip-value", "adamw", "adamw-rates", "lars", "lamb", "muon", "adagrad", "nadam"}
# One worker holds all rows with a weight.
ONE_SIDED = {"three-rows", "mostly-weightless"}
# The option to compare with, where "defaults" would differ in more than one setting.
BASELINES = {"adamw-rates": "adamw", "plateau": "validation"}
ONE_WORKER = StrategyCase("one-worker", TreeAggregate())
ROUNDING = 1e-5


def conflicts(mode, option):
    changes = OPTIONS[option]
    return list(
        find_conflicts(
            TrainingSetup(
                mode.strategy, Training(**changes.get("training", {})), changes.get("optimizer"), changes.get("net")
            )
        )
    )


UNSUPPORTED = [(mode, option) for mode in MODES for option in OPTIONS if conflicts(mode, option)]
PAIRS = [(mode, option) for mode in MODES for option in OPTIONS if not conflicts(mode, option)]


def fit(mode: StrategyCase, folder: Path, **changes: Any) -> tuple[sparkdl.TrainedModel, pa.Table]:
    table = changes.pop("data", lambda table: table)(blobs(changes.pop("rows", 97)))
    spec = {"features": ("features",), "label": "label"} | changes.pop("spec", {})
    training = Training(**{"epochs": 2, "batch_size": 24, "seed": 3} | changes.pop("training", {}))
    if "checkpoints" in changes:
        changes["checkpoints"] = CheckpointPlan(str(folder), **changes["checkpoints"])
    options: dict[str, Any] = {"optimizer": optim.SGD(0.1, momentum=0.5), "workers": 2} | changes
    options["workers"] = mode.workers(options["workers"])
    net = options.pop("net", mlp())
    return sparkdl.fit(
        table, net, sparkdl.DataSpec(**spec), training=training, strategy=mode.strategy, **options
    ), table


@functools.cache
def train_with_one_worker(mode, option):
    with tempfile.TemporaryDirectory() as folder:
        return fit(mode, Path(folder), **OPTIONS[option] | {"workers": 1})[0].params


def changes_the_weights(mode, option):
    """One worker makes asynchronous strategies repeatable, so any difference comes from the option."""
    changed, plain = (train_with_one_worker(mode, name) for name in (option, BASELINES.get(option, "defaults")))
    return changed.shape != plain.shape or not np.allclose(changed, plain, rtol=0, atol=ROUNDING)


class SynchronousOnSpreadRows(TreeAggregate):
    """Synchronous SGD on the shards of a strategy with local updates."""

    def placement(self, workers):
        return replace(super().placement(workers), spreads_copies=True)


def train_synchronously(mode, option, folder):
    """Return the weights of synchronous SGD on the minibatches of `mode`."""
    if option == "keys" and isinstance(mode.strategy, ModelAveraging):
        # Spreading the rows of a key over several workers gives them new hashes, and so other minibatches.
        return fit(StrategyCase("spread", SynchronousOnSpreadRows()), folder, **OPTIONS[option])[0].params
    return train_with_one_worker(ONE_WORKER, option)


def is_synchronous(mode, option):
    averages_models = isinstance(mode.strategy, ModelAveraging) and not mode.strategy.start_step
    return mode in STRATEGIES and option not in PER_WORKER and not (averages_models and option in NONLINEAR)


@pytest.mark.parametrize("option", OPTIONS)
def test_option_takes_effect_on_one_worker(option):
    assert changes_the_weights(ONE_WORKER, option) is (option not in NEUTRAL)


@pytest.mark.parametrize(
    ("mode", "option"), [pytest.param(m, o, id=f"{m.id}-{o}") for m, o in draw_cases(PAIRS, SAMPLED)]
)
def test_supported_pair_trains(mode: StrategyCase, option: str, tmp_path: Path) -> None:
    model, table = fit(mode, tmp_path, **OPTIONS[option])
    if mode in FREE and option in ONE_SIDED:
        # The other worker may take every minibatch of an epoch from the work queue. Such an epoch records no loss.
        losses = [record["loss"] for record in model.history.records if "loss" in record]
        assert np.isfinite([*model.params, *losses, model.evaluate(table)["loss"]]).all()
        model, table = fit(mode, tmp_path, **OPTIONS[option], workers=1)
    assert model.updates > 0
    assert 1 <= len(model.history["epoch"]) <= (4 if option in ("plateau", "validation") else 2)
    assert np.isfinite([*model.params, *model.history["loss"], model.evaluate(table)["loss"]]).all()
    if option == "checkpoints":
        assert any(path.name.startswith("step-") for path in tmp_path.iterdir())
    if is_synchronous(mode, option):
        expected = train_synchronously(mode, option, tmp_path)
        np.testing.assert_allclose(model.params, expected, rtol=0, atol=ROUNDING)
    elif option not in NEUTRAL and mode not in FULL_BATCH:  # L-BFGS uses neither minibatches nor an optimizer
        assert changes_the_weights(mode, option)


def test_averaging_spreads_the_rows_of_a_key(tmp_path):
    mode = next(mode for mode in STRATEGIES if mode.id == "model_averaging")
    test_supported_pair_trains(mode, "keys", tmp_path)


def test_averaging_keeps_the_optimizer_state_through_weightless_rounds(tmp_path):
    mode = next(mode for mode in STRATEGIES if mode.id == "model_averaging")
    test_supported_pair_trains(mode, "mostly-weightless", tmp_path)


@pytest.mark.parametrize(("mode", "option"), [pytest.param(m, o, id=f"{m.id}-{o}") for m, o in UNSUPPORTED])
def test_unsupported_pair_is_rejected_before_data_is_read(mode, option, tmp_path):
    with pytest.raises(ConfigError) as error:  # reading the absent file would raise DataError
        fit(mode, tmp_path, data=lambda _: str(tmp_path / "absent.parquet"), **OPTIONS[option])
    assert conflicts(mode, option)[0][1].label in str(error.value)

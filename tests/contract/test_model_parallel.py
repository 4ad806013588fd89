"""Model parallelism matches one worker's results, partitions the memory and fails cleanly."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from test_peer_contract import Interrupted

from sparkdl import BestModel, CheckpointPlan, DataSpec, EarlyStopping, TrainedModel, Training, fit, load, nn
from sparkdl.backends import TaskSlots
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.optim import LAMB, SGD, Adam, Clip, Cosine, OnPlateau
from sparkdl.strategies import AllReduce, ModelParallel, Strategy, TreeAggregate
from sparkdl.strategies.research.model_parallel import choice
from sparkdl.train import Metric
from sparkdl.train.metrics import Accuracy, LogLoss, TopKAccuracy
from tests.contract.rotation import in_rotation
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.reference import blobs, lasting_threads

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

SPEC = DataSpec(features=("features",), label="label", valid_fraction=0.25)
DEEP = nn.Sequential([layer for units in (9, 8, 7, 6) for layer in (nn.Dense(units), nn.Tanh())] + [nn.Dense(3)])
# Replicas, stages and tensor shards: all grids of up to four workers, and some larger ones.
GRIDS = [grid for grid in product(range(1, 5), repeat=3) if math.prod(grid) <= 4]
GRIDS += [(1, 2, 3), (2, 3, 1), (5, 1, 1), (2, 2, 2), (1, 8, 1), (1, 1, 8)]


@dataclass(frozen=True)
class Watched(ModelParallel):
    """Records the model partition that each rank holds."""

    peers: tuple[list[WorkerContext], ...] = ([],)

    def create_worker_steps(self, peer: WorkerContext) -> WorkerSteps:
        self.peers[0].append(peer)
        return super().create_worker_steps(peer)


def train(
    strategy: Strategy, workers: int, net: nn.Layer = DEEP, table: pa.Table | None = None, **settings: Any
) -> TrainedModel:
    training = {"epochs": 1, "batch_size": 32, "seed": 3, "dtype": "float64", "clip": Clip(norm=0.5)}
    training |= settings.pop("training", {})
    settings = {"optimizer": Adam(0.01), "schedule": Cosine(), "classes": (0, 1, 2)} | settings
    spec = settings.pop("spec", SPEC)
    table = blobs(90) if table is None else table
    return fit(table, net, spec, training=Training(**training), strategy=strategy, workers=workers, **settings)


def assert_equal(model: TrainedModel, other: TrainedModel) -> None:
    np.testing.assert_allclose(model.params, other.params, rtol=0, atol=1e-12)
    for name in ("loss", "accuracy", "val_loss", "val_accuracy", "lr", "step"):
        np.testing.assert_allclose(model.history[name], other.history[name], rtol=1e-11)


@pytest.fixture(autouse=True)
def _no_threads_are_left() -> Iterator[None]:
    before = lasting_threads()
    yield
    assert lasting_threads() <= before


@pytest.fixture(scope="module")
def alone() -> TrainedModel:
    return train(TreeAggregate(), 1)


@pytest.mark.long
@pytest.mark.parametrize(("replicas", "stages", "slices"), GRIDS)
def test_every_grid_equals_one_worker(replicas: int, stages: int, slices: int, alone: TrainedModel) -> None:
    """Callback logs match too, and each rank holds only its partition."""
    strategy = Watched(stages, slices, peers=([],))
    assert_equal(train(strategy, replicas * stages * slices), alone)
    held = [peer.run for peer in sorted(strategy.peers[0], key=lambda peer: peer.comm.rank)]
    parts = stages * slices
    for number in range(parts):
        assert len({run.params.tobytes() for run in held[number::parts]}) == 1  # replicas
    sizes = [run.params.size for run in held[:parts]]
    assert [run.opt_state["m"].size for run in held[:parts]] == sizes
    assert sum(sizes) == alone.params.size or slices > 1  # small layers are replicated
    assert max(sizes) < alone.params.size or parts == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("schedule", "recompute", "microbatches"),
    [("1f1b", False, 1), ("1f1b", True, 40), ("gpipe", True, 3), ("gpipe", False, 40)],
)
def test_microbatch_count_does_not_change_the_result(
    schedule: str, recompute: bool, microbatches: int, alone: TrainedModel
) -> None:
    assert_equal(train(ModelParallel(2, 1, microbatches, schedule, recompute), 4), alone)


@pytest.mark.long
@pytest.mark.parametrize(
    ("grid", "schedule", "microbatches"),
    [
        # The grid is (stages, tensor shards, workers).
        ((2, 1, 2), "1f1b", 5),
        ((2, 1, 2), "gpipe", 4),
        ((3, 1, 3), "1f1b", 12),
        ((3, 1, 3), "1f1b", 5),
        ((2, 2, 4), "1f1b", 0),
        ((2, 2, 4), "gpipe", 4),
        ((4, 1, 8), "1f1b", 0),
    ],
)
def test_interleaving_does_not_change_the_result(
    grid: tuple[int, int, int], schedule: str, microbatches: int, alone: TrainedModel
) -> None:
    """Each microbatch visits every worker several times."""
    stages, slices, workers = grid
    strategy = ModelParallel(stages, slices, microbatches, schedule, microbatches == 4, chunks=2)
    assert_equal(train(strategy, workers), alone)


@pytest.mark.parametrize("cuts", [("dense_2", "tanh_7"), ("tanh_1", "dense_8"), ("tanh_7", "dense_8")])
def test_named_cuts_define_the_stages(cuts: tuple[str, ...], alone: TrainedModel) -> None:
    """A stage may have no parameters at all."""
    assert_equal(train(ModelParallel(3, cuts=cuts), 3), alone)


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        {"training": {"accumulate": 3}},
        {"training": {"batch_size": 1, "steps_per_epoch": 5}},
        {"training": {"clip": Clip(value=0.01)}},
        {"optimizer": LAMB(0.01)},
        {"schedule": OnPlateau("val_loss", patience=1, gamma=0.5), "training": {"epochs": 4}},
        {"callbacks": [BestModel()], "optimizer": SGD(1.0), "training": {"epochs": 4}},
        {"freeze": ["dense_0", "dense_4/b"]},
        {"freeze": ["*", "!dense_8"]},
        {"spec": DataSpec(features=("features",), label="label", weight="weight", valid_fraction=0.25)},
        {"table": blobs(9)},
    ],
    ids=["accumulate", "rows-of-one", "clip", "lamb", "plateau", "best", "frozen", "head", "weights", "few-rows"],
)
def test_training_options_match_data_parallelism(settings: dict[str, Any]) -> None:
    settings = {"table": blobs(90, weights=True)} | settings
    expected = train(TreeAggregate(), 1, **settings)
    assert_equal(train(ModelParallel(2), 4, **settings), expected)
    if isinstance(settings.get("optimizer"), LAMB):
        with pytest.raises(ConfigError, match=r"tensor > 1 with a layer-wise optimizer"):
            train(ModelParallel(1, 3), 6, **settings)
    else:
        assert_equal(train(ModelParallel(1, 3), 6, **settings), expected)


FLAT = nn.Sequential((nn.Flatten(), nn.Dense(4)))
MIXED = {  # nets for samples (6,) of integers below 9, and the layers to split, if not the usual ones
    "features": ([nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dense(6), nn.LayerNorm(), nn.Dense(5)], ()),
    "sequences": ([nn.Embedding(9, 5), nn.Tanh(), nn.Dense(4), nn.GELU(), nn.GlobalAvgPool()], ()),
    "attention": ([nn.Embedding(9, 6), nn.MultiHeadAttention(3), nn.TransformerBlock(3), nn.GlobalAvgPool()], ()),
    "masked": (
        [nn.Embedding(9, 6, 0), nn.TransformerBlock(3, 5, mask_value=0.0, pre_norm=False), nn.GlobalAvgPool(0.0)],
        (),
    ),
    "convolutions": (
        [nn.Reshape((3, 2, 1)), nn.Conv2D(5, 2), nn.BatchNorm(), nn.ReLU(), nn.MaxPool2D(2, 1), nn.Conv2D(4, 1), FLAT],
        ("conv2d_1", "dense_*"),
    ),
}


@pytest.mark.long
@in_rotation(rounds=2, kind=MIXED, grid=[(1, 2), (1, 3), (2, 2)])
def test_tensor_parallel_layers_equal_unsharded_layers(kind: str, grid: tuple[int, int]) -> None:
    """Feature-sharded BatchNorm sees the whole microbatch. Unsharded layers receive gathered features."""
    layers, split = MIXED[kind]
    tokens = pa.table({"features": list(np.arange(540).reshape(90, 6) ** 2 % 9 * 1.0), "label": np.arange(90) % 3})
    settings: dict[str, Any] = {"net": nn.Sequential([*layers, nn.Dense(3)]), "table": tokens}
    settings["optimizer"] = SGD(0.1, 0.9)
    strategy = Watched(*grid, microbatches=1, split=split, peers=([],))
    one = train(TreeAggregate(), 1, **settings)
    assert_equal(train(strategy, grid[0] * grid[1], **settings), one)
    assert max(peer.run.params.size for peer in strategy.peers[0]) < one.params.size


@pytest.mark.long
@pytest.mark.parametrize(
    ("loss", "metrics"),
    [
        (nn.SoftmaxCrossEntropy(), (Accuracy(), TopKAccuracy(3))),
        (nn.SoftmaxCrossEntropy(5, [1.0, 2.0, 0.5, 3.0, 1.0, 1.0, 1.0, 4.0, 0.1], 0.1), (Accuracy(),)),
        (nn.SoftmaxCrossEntropy(), (Accuracy(), LogLoss())),  # which needs the outputs for all classes
    ],
    ids=["plain", "weighted", "joined"],
)
@pytest.mark.parametrize("grid", [(1, 4), (2, 2)])
def test_sharded_logits_equal_unsharded_logits(
    loss: nn.Loss, metrics: tuple[Metric, ...], grid: tuple[int, int]
) -> None:
    table = blobs(90, weights=True)
    table = table.set_column(table.column_names.index("label"), "label", pa.array(np.arange(90) ** 2 % 11 % 9))
    settings: dict[str, Any] = {"table": table, "loss": loss, "metrics": metrics, "classes": range(9)}
    settings |= {"net": nn.Sequential((nn.Dense(8), nn.Tanh(), nn.Dense(9))), "spec": replace(SPEC, weight="weight")}
    strategy = Watched(*grid, peers=([],))
    model, one = train(strategy, 2 * grid[0] * grid[1], **settings), train(TreeAggregate(), 1, **settings)
    assert_equal(model, one)
    for metric in metrics:
        np.testing.assert_allclose(model.history[f"val_{metric.name}"], one.history[f"val_{metric.name}"], rtol=1e-11)
    task, size = strategy.peers[0][0].task, len(strategy.peers[0])
    assert strategy._partition_model(task, size).build_stage(grid[0] - 1).sliced == (
        len(metrics) < 2 or metrics[1] != LogLoss()
    )


def test_split_patterns_select_layers() -> None:
    net, one = nn.Sequential((nn.Dense(9), nn.Dense(8), nn.Dense(3))), 6 * 9 + 9 + 9 * 8 + 8 + 8 * 3 + 3
    held = {}
    for split in ((), ("dense_0",), ("dense_1",)):
        strategy = Watched(1, 2, split=split, peers=([],))
        train(strategy, 2, net, blobs(16))
        held[split] = sum(peer.run.params.size for peer in strategy.peers[0]) - one
    # Replicated: the bias of a row-parallel layer, and unsharded layers.
    assert held == {(): 8, ("dense_0",): 8 + 8 * 3 + 3, ("dense_1",): 6 * 9 + 9 + 3}


def test_mixup_works_per_microbatch() -> None:
    """With one microbatch, the result equals a single worker's."""
    settings: dict[str, Any] = {"training": {"mixup": 0.3}}
    assert_equal(train(ModelParallel(3, microbatches=1), 3, **settings), train(TreeAggregate(), 1, **settings))


NORMALISED = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dense(7), nn.BatchNorm(), nn.Dense(3)))


def test_batch_norm_works_per_microbatch() -> None:
    """With one microbatch, the batch and running statistics equal a single worker's."""
    settings: dict[str, Any] = {"net": NORMALISED, "optimizer": SGD(0.1, 0.9)}
    one = train(TreeAggregate(), 1, **settings)
    assert_equal(train(ModelParallel(3, microbatches=1), 3, **settings), one)
    assert abs(train(ModelParallel(3, microbatches=4), 3, **settings).params - one.params).max() > 1e-6


def test_recomputation_reuses_dropout_masks() -> None:
    net = nn.Sequential((nn.Dense(16), nn.Dropout(0.5), nn.Tanh(), nn.Dropout(0.2), nn.Dense(3)))
    plain, again = (train(ModelParallel(2, recompute=recompute), 4, net) for recompute in (False, True))
    assert plain.params.tobytes() == again.params.tobytes()


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "then"),
    [
        ((ModelParallel(2), 4), (ModelParallel(3), 3)),
        ((ModelParallel(4), 4), (TreeAggregate(), 1)),
        ((AllReduce(shard_optimizer=True), 3), (ModelParallel(2), 6)),
    ],
    ids=["another grid", "one process", "from allreduce"],
)
@pytest.mark.parametrize("every_steps", [None, 2])
def test_other_strategies_resume_from_the_checkpoint(
    first: tuple[Strategy, int], then: tuple[Strategy, int], every_steps: int | None, tmp_path: Path
) -> None:
    plan, given = CheckpointPlan(str(tmp_path), every_steps=every_steps), {"training": {"epochs": 4}}
    whole = train(TreeAggregate(), 1, **given)
    stopped = train(*first, checkpoints=plan, callbacks=[Interrupted(5)], **given)
    assert len(stopped.history) < 4
    assert_equal(train(*then, checkpoints=plan, **given), whole)


def test_a_saved_model_has_all_parameters(tmp_path: Path, alone: TrainedModel) -> None:
    train(ModelParallel(4), 4).save(str(tmp_path / "model"))
    loaded = load(str(tmp_path / "model"))
    np.testing.assert_allclose(loaded.params, alone.params, rtol=0, atol=1e-12)


def test_stop_request_ends_all_stages() -> None:
    strategy = Watched(pipeline=2, peers=([],))
    callback = EarlyStopping("val_loss", patience=1, min_delta=10.0, restore_best=False)
    model = train(strategy, 4, table=blobs(24), callbacks=[callback], training={"epochs": 50})
    assert "has not improved" in str(model.stop_reason)
    assert len({(p.run.epoch, p.run.step) for p in strategy.peers[0]}) == 1


def test_history_and_profile_cover_the_stages() -> None:
    def nap(ctx: nn.Ctx) -> None:
        if ctx.train:
            time.sleep(0.01)

    net = nn.Sequential((nn.Dense(4), nn.Tanh(), Does(nap, nap), nn.Dense(3)))
    model = train(ModelParallel(2, microbatches=4, cuts=("does_2",)), 2, net, training={"profile": True})
    for record in model.history:
        first, second = record["idle_share"]
        assert 1 > first > second >= 0  # the stage that sleeps computes: the other waits for it
        assert len(record["compute_s"]) == 2
    assert model.profile is not None
    spans = model.profile.to_dict()
    assert (
        spans["workers > compute > forward/dense_0"]["calls"] == spans["workers > compute > forward/dense_3"]["calls"]
    )


@pytest.mark.long
@pytest.mark.parametrize("place", ["forward", "backward"])
@pytest.mark.parametrize("layer", [0, 1, 2, 3])
def test_an_exception_in_one_stage_ends_all(place: str, layer: int) -> None:
    counts, fell = [0], list[float]()

    def fall(ctx: nn.Ctx) -> None:
        counts[0] += 1
        if counts[0] == 5:
            fell.append(True)
            raise ValueError("the layer says no")

    layers = [nn.Dense(4), nn.Tanh(), nn.Dense(5), nn.Dense(3)]
    layers.insert(layer, Does(**{f"{place}_does": fall}))
    if place == "backward" and layer == 0:
        layers.insert(0, nn.Dense(4))  # the first layer needs no input gradient
    with pytest.raises(TrainingError, match=r"rank \d \(host .*\) failed: ValueError: the layer says no"):
        train(ModelParallel(4), 8, nn.Sequential(layers), training={"epochs": 5})
    assert len(fell) == 1


@pytest.mark.parametrize("every_steps", [None, 2])
def test_retry_after_a_transient_failure_is_bitwise_identical(
    every_steps: int | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    count = [0]

    def fall(ctx: nn.Ctx) -> None:
        if ctx.train:
            count[0] += 1
            if count[0] == 20:
                raise OSError("disk")

    net = nn.Sequential((nn.Dense(8), nn.Dropout(0.2), Does(fall), nn.BatchNorm(), nn.Dense(3)))
    strategy = ModelParallel(2, microbatches=4, cuts=("does_2",))
    given: dict[str, Any] = {"training": {"epochs": 2}}
    model = train(strategy, 2, net, checkpoints=CheckpointPlan(str(tmp_path), every_steps=every_steps), **given)
    assert "failed: OSError: disk; resuming from epoch 1, step" in caplog.text
    assert model.params.tobytes() == train(strategy, 2, net, **given).params.tobytes()


def test_nonfinite_gradients_raise_or_are_skipped() -> None:
    x = np.array(blobs(48)["features"].to_pylist())
    x[5, 0] = np.nan
    table = blobs(48).set_column(0, "features", [list(x)])
    settings: dict[str, Any] = {"table": table, "spec": replace(SPEC, handle_invalid="keep", valid_fraction=0.0)}
    with pytest.raises(TrainingError, match=r"A gradient must be finite; step \d+ \(epoch 1\)"):
        train(ModelParallel(3), 3, **settings)
    skipping: dict[str, Any] = settings | {"training": {"on_nonfinite": "skip"}}
    models = [train(strategy, 3, **skipping).params for strategy in (ModelParallel(3), TreeAggregate())]
    np.testing.assert_allclose(*models, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("make", "workers", "why"),
    [
        (
            lambda: ModelParallel(2),
            5,
            r"put each copy of the model on 2 workers, .* training\.workers = 5\. Use 4 or 6",
        ),
        (lambda: ModelParallel(4), 2, r"training\.workers = 2\. Use 4 workers"),
        (lambda: ModelParallel(10), 10, r"needs 10 layers or more, and this net has 9\. Lower it to 9 or less"),
        (lambda: ModelParallel(2, cuts=("dense_1",)), 2, r"got 'dense_1'\. Did you mean 'dense_"),
        (
            lambda: ModelParallel(3, cuts=("dense_4",)),
            3,
            r"must name 2 layers in network order to make 3 stages; got dense_4",
        ),
        (lambda: ModelParallel(3, cuts=("dense_4", "dense_2")), 3, r"in network order"),
        (lambda: ModelParallel(2, memory_gb=1e-6), 2, r"a worker would need .* GB .* allows 1e-06\. Raise strategy"),
        (lambda: ModelParallel(2, 2), 6, r"on 4 workers, which does not divide training\.workers = 6\. Use 4 or 8"),
        (
            lambda: ModelParallel(1, 2, split=("tanh_*",)),
            2,
            r"names tanh_1, a Tanh that cannot be split\. Remove it",
        ),
        (lambda: ModelParallel(1, 2, split=("lstm",)), 2, r"strategy\.split = \['lstm'\] matches none"),
        (lambda: ModelParallel(1, 10), 10, r"the network has no large one\. Raise strategy\.pipeline"),
        (
            lambda: ModelParallel("auto", memory_gb=1e-6),
            2,
            r"does not fit in 1e-06 GB per worker with any number of stages\. Give workers more",
        ),
        (lambda: ModelParallel("auto", cuts=("dense_2",)), 2, r"cannot combine cuts with pipeline=.auto"),
        (
            lambda: ModelParallel("auto", memory_gb=7e-6),
            11,
            r"for 11 workers of 7e-06 GB\. Use 4 workers, or a multiple",
        ),
        (lambda: ModelParallel("auto", chunks=5), 2, r"needs 10 layers or more, .* Lower strategy\.chunks to 4"),
        (lambda: ModelParallel("auto", asynchronous=True), 2, r"asynchronous with gradient clipping by norm"),
        (lambda: ModelParallel("auto", 2), 3, r"on 2 workers, which does not divide training\.workers = 3"),
        (lambda: ModelParallel("most"), 3, r'pipeline must be an integer .*, or "auto"'),
        (lambda: ModelParallel(schedule="2f1b"), 2, "schedule must be one of 1f1b, gpipe; got '2f1b'"),
    ],
)
def test_invalid_partitionings_are_rejected(make: Callable[[], Strategy], workers: int, why: str) -> None:
    with pytest.raises(ValueError, match=why):  # includes ConfigError
        train(make(), workers)


@pytest.mark.parametrize(("memory_gb", "stages"), [(1.3e-5, 1), (1.2e-5, 2), (7e-6, 4)])
@pytest.mark.quick_sample
def test_auto_stage_count_respects_the_memory_limit(memory_gb: float, stages: int, alone: TrainedModel) -> None:
    """Without the limit, all four ranks would be replicas. The data is resharded for fewer readers."""
    strategy = Watched("auto", memory_gb=memory_gb, peers=([],))
    assert_equal(train(strategy, 4), alone)
    sizes = sorted(peer.run.params.size for peer in strategy.peers[0])
    assert len(sizes) == 4
    assert sum(sizes) == 4 // stages * alone.params.size


def test_threads_share_the_free_memory(monkeypatch: pytest.MonkeyPatch, alone: TrainedModel) -> None:
    """A small model fits in one stage even when little memory is free."""
    monkeypatch.setattr(choice, "available_memory", lambda: 50 << 20)
    strategy = Watched("auto", peers=([],))
    assert_equal(train(strategy, 4), alone)
    assert [peer.run.params.size for peer in strategy.peers[0]] == [alone.params.size] * 4


def test_a_batch_size_beyond_the_rows_needs_no_more_memory() -> None:
    """An oversized batch must not slow down partitioning either."""
    settings: dict[str, Any] = {"training": {"batch_size": 10**8, "epochs": 2}}
    assert_equal(train(ModelParallel("auto", memory_gb=0.001), 2, **settings), train(TreeAggregate(), 1, **settings))


def test_recomputation_needs_less_memory(alone: TrainedModel) -> None:
    """Only the narrow inputs of 8 microbatches are kept, not the wide activations."""
    wide, tight = nn.Sequential([nn.Dense(500), nn.Tanh(), nn.Dense(2), nn.Dense(3)]), 1.6e-4
    strategy = ModelParallel(2, microbatches=8, memory_gb=tight, cuts=("dense_2",))
    with pytest.raises(ConfigError, match=r"Raise strategy\.pipeline from 2, set strategy\.recompute, or lower"):
        train(strategy, 2, wide)
    assert train(replace(strategy, recompute=True), 2, wide).updates > 0


def test_the_number_of_workers_follows_from_the_slots() -> None:
    """Slots are rounded down to complete replicas. Unlimited slots give one replica."""
    grid = ModelParallel(2, 2, on_insufficient_slots="run")
    assert grid.plan(0, TaskSlots(None)) == (grid, 4)
    assert grid.plan(0, TaskSlots(11)) == (grid, 8)
    assert grid.plan(12, TaskSlots(11)) == (grid, 8)
    assert ModelParallel("auto").plan(0, TaskSlots(None))[1] == 0  # the backend's default
    with pytest.raises(ConfigError, match=r"on 4 workers, but this cluster has 3 task slots"):
        grid.plan(0, TaskSlots(3))


def test_non_sequential_network_is_rejected() -> None:
    graph = nn.Graph([nn.Node("a", "input", nn.Dense(3))], "a")
    with pytest.raises(ConfigError, match=r"not a Sequential"):
        train(ModelParallel(2), 2, graph)

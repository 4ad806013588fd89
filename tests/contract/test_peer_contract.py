"""Allreduce training on threads: equivalence to one worker, agreement between ranks, stopping and failures."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import BestModel, Callback, CheckpointPlan, DataSpec, EarlyStopping, TrainedModel, Training, fit, nn
from sparkdl.backends import LaunchedRank, LaunchHandle, LocalBackend, Shards
from sparkdl.comm import TransportOptions
from sparkdl.comm.compress import DGC, Int8
from sparkdl.comm.gossip import Ring
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.errors import TrainingError
from sparkdl.optim import LAMB, SGD, Adam, Clip, Cosine, OnPlateau, Optimizer, SlowMo
from sparkdl.strategies import AllReduce, Gossip, Hogwild, ModelAveraging, PeerStrategy, Strategy, TreeAggregate
from sparkdl.train import StepResult, StopAtValue, TimeBudget, TrainState
from tests.catalogue import OPTIMIZERS, OptimizerCase
from tests.contract.rotation import in_rotation
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.ranks import group, on_ranks
from tests.support.reference import blobs, lasting_threads, mlp
from tests.support.waits import wait_until

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

SPEC = DataSpec(features=("features",), label="label")
VALID = DataSpec(features=("features",), label="label", valid_fraction=0.25)
WEIGHTED = DataSpec(features=("features",), label="label", weight="weight")
HERE = threading.local()  # .rank: that of the thread
WORKERS = [1, 2, 3, 5]


@dataclass(frozen=True)
class Watched(AllReduce):
    """An allreduce strategy that records each rank's context."""

    peers: tuple[list[WorkerContext], ...] = ([],)

    def create_worker_steps(self, peer: WorkerContext) -> WorkerSteps:
        HERE.rank = peer.comm.rank
        self.peers[0].append(peer)
        return super().create_worker_steps(peer)


def watched(**settings: Any) -> Watched:
    return Watched(**settings, peers=([],))


def assert_ranks_agree(strategy: Watched, model: TrainedModel, workers: int) -> None:
    """Assert that all ranks ran the same steps and hold exactly the model's weights."""
    runs = [peer.run for peer in sorted(strategy.peers[0], key=lambda p: p.comm.rank)]
    assert len(runs) == workers
    assert len({(run.epoch, run.step, run.step_in_epoch, run.skipped) for run in runs}) == 1
    for run in runs:
        assert run.params.tobytes() == model.params.tobytes()


def train(
    table: pa.Table,
    strategy: Strategy,
    workers: int,
    net: nn.Layer | None = None,
    spec: DataSpec = SPEC,
    **settings: Any,
) -> TrainedModel:
    training = Training(**{"epochs": 2, "batch_size": 16, "seed": 3, "dtype": "float64"} | settings.pop("training", {}))
    settings = {"optimizer": SGD(0.1, 0.9), "classes": (0, 1, 2)} | settings
    return fit(table, net or mlp(), spec, training=training, strategy=strategy, workers=workers, **settings)


@pytest.fixture(autouse=True)
def _no_threads_are_left() -> Iterator[None]:
    before = lasting_threads()
    yield
    assert lasting_threads() <= before


NORMALISED = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.Tanh(), nn.BatchNorm(affine=False), nn.Dense(3)))
# Without weights whose gradient is nothing but rounding, which rules such as AdaGrad would blow up.
PLAIN = nn.Sequential((nn.Dense(8), nn.Tanh(), nn.BatchNorm(), nn.Dense(3)))


@functools.cache
def train_normalised_alone(rows: int, accumulate: int) -> TrainedModel:
    return train(blobs(rows), TreeAggregate(), 1, NORMALISED, training={"accumulate": accumulate})


class TestSynchronisedBatchNorm:
    """Normalising over all workers' rows is what one worker does."""

    def equal(self, rows: int, workers: int, accumulate: int = 1, **settings: Any) -> None:
        strategy = watched(sync_batch_norm=True, **settings)
        model = train(blobs(rows), strategy, workers, NORMALISED, training={"accumulate": accumulate})
        alone = train_normalised_alone(rows, accumulate)
        np.testing.assert_allclose(model.params, alone.params, rtol=0, atol=1e-12)
        np.testing.assert_allclose(model.history["loss"], alone.history["loss"], rtol=1e-12)
        assert_ranks_agree(strategy, model, workers)

    @pytest.mark.parametrize(
        ("workers", "settings"),
        [
            (1, {}),
            (2, {"shard_optimizer": True}),
            (2, {"bucket_mb": 1e-4}),
            (3, {"bucket_mb": 0}),
            (3, {}),
            pytest.param(5, {"shard_optimizer": True}, marks=pytest.mark.long),
        ],
        ids=str,
    )
    def test_weights_match_a_single_worker(self, workers: int, settings: dict[str, Any]) -> None:
        self.equal(28, workers, **settings)

    @pytest.mark.parametrize("bucket_mb", [0, 1e-4])
    def test_empty_shards_match_a_single_worker(self, bucket_mb: float) -> None:
        self.equal(7, 5, bucket_mb=bucket_mb)

    @pytest.mark.parametrize("bucket_mb", [0, 1e-4])
    def test_gradient_accumulation_matches_a_single_worker(self, bucket_mb: float) -> None:
        self.equal(60, 3, accumulate=3, bucket_mb=bucket_mb)

    def test_unsynchronized_batch_norm_depends_on_the_worker_count(self) -> None:
        table = blobs(60)
        training = {"batch_size": 30, "epochs": 1}  # enough rows for each worker, or the fit would synchronize
        model, alone = (train(table, AllReduce(), workers, NORMALISED, training=training) for workers in (3, 1))
        assert abs(model.params - alone.params).max() > 1e-6


CLIPS = [Clip(value=0.02), Clip(norm=0.05), Clip(value=0.02, norm=0.05)]


@functools.cache
def train_weighted_alone(optimizer: Optimizer) -> TrainedModel:
    return train(blobs(28, weights=True), TreeAggregate(), 1, spec=WEIGHTED, optimizer=optimizer)


class TestShardedOptimizer:
    """A sharded optimizer computes the same update as an unsharded one."""

    @pytest.mark.long
    @pytest.mark.parametrize("case", [pytest.param(c, id=c.id) for c in OPTIMIZERS])
    def test_every_optimizer_matches_its_unsharded_form(self, case: OptimizerCase) -> None:
        self.equal(case.optimizer, Clip())

    @pytest.mark.long
    @in_rotation(
        clip=[pytest.param(clip, id=str(clip)) for clip in CLIPS], optimizer=[SGD(0.1, 0.9), LAMB(0.01)], rounds=2
    )
    def test_clipping_matches_the_unsharded_optimizer(self, optimizer: Optimizer, clip: Clip) -> None:
        self.equal(optimizer, clip)

    def equal(self, optimizer: Optimizer, clip: Clip) -> None:
        table, training, strategy = blobs(48), {"clip": clip}, watched(shard_optimizer=True)
        sliced = train(table, strategy, 3, PLAIN, optimizer=optimizer, training=training)
        expected = train(table, AllReduce(), 3, PLAIN, optimizer=optimizer, training=training)
        np.testing.assert_allclose(sliced.params, expected.params, rtol=1e-9, atol=1e-11)
        assert_ranks_agree(strategy, sliced, 3)

    @pytest.mark.parametrize(
        ("workers", "optimizer"),
        [(1, LAMB(0.01)), (2, Adam(0.01)), (3, LAMB(0.01)), pytest.param(5, Adam(0.01), marks=pytest.mark.long)],
        ids=["1-by tensor", "2-elementwise", "3-by tensor", "5-elementwise"],
    )
    @pytest.mark.quick_sample
    def test_sample_weights_match_a_single_worker(self, workers: int, optimizer: Any) -> None:
        strategy = watched(shard_optimizer=True)
        model = train(blobs(28, weights=True), strategy, workers, spec=WEIGHTED, optimizer=optimizer)
        alone = train_weighted_alone(optimizer)
        np.testing.assert_allclose(model.params, alone.params, rtol=0, atol=1e-10)
        assert_ranks_agree(strategy, model, workers)

    def test_more_workers_than_tensors(self) -> None:
        """Some slices are empty."""
        net, optimizer = nn.Sequential((nn.Dense(3, bias=False),)), LAMB(0.01)
        strategy = watched(shard_optimizer=True)
        model = train(blobs(28), strategy, 3, net, optimizer=optimizer)
        np.testing.assert_allclose(
            model.params, train(blobs(28), TreeAggregate(), 1, net, optimizer=optimizer).params, rtol=0, atol=1e-10
        )
        assert_ranks_agree(strategy, model, 3)

    def test_single_parameter_matches_a_single_worker(self) -> None:
        """The vector is as long as the optimizer's count of steps, which stays whole."""
        table = pa.table({"x": np.linspace(-1, 1, 20), "y": np.linspace(-2, 2, 20)})
        spec, net = DataSpec(features=("x",), label="y"), nn.Dense(1, bias=False)
        settings: dict[str, Any] = {"loss": nn.MSE(), "classes": None, "optimizer": Adam(0.1), "spec": spec}
        model = train(table, AllReduce(shard_optimizer=True), 3, net, **settings)
        np.testing.assert_allclose(
            model.params, train(table, TreeAggregate(), 1, net, **settings).params, rtol=0, atol=1e-10
        )

    def test_all_ranks_skip_nonfinite_updates(self) -> None:
        x = np.array(blobs(48)["features"].to_pylist())
        x[5, 0] = np.inf
        table = blobs(48).set_column(0, "features", [list(x)])
        spec = DataSpec(features=("features",), label="label", handle_invalid="keep")
        strategy = watched(shard_optimizer=True)
        settings: dict[str, Any] = {"spec": spec, "training": {"on_nonfinite": "skip"}, "optimizer": Adam(0.01)}
        model = train(table, strategy, 3, **settings)
        assert_ranks_agree(strategy, model, 3)
        assert strategy.peers[0][0].run.skipped == 2  # one an epoch
        np.testing.assert_allclose(
            model.params, train(table, TreeAggregate(), 1, **settings).params, rtol=0, atol=1e-10
        )


def test_skipped_local_updates_are_summed_over_the_ranks() -> None:
    class Skips(Callback):
        def epoch_end(self, run: TrainState, logs: Any) -> None:
            totals.append(run.skipped)

    totals: list[int] = []
    table = pa.table({"features": [[np.nan, float(i)] for i in range(96)], "label": [0, 1, 2] * 32})
    spec = DataSpec(features=("features",), label="label", handle_invalid="keep")
    train(table, Hogwild(), 3, spec=spec, callbacks=[Skips()], training={"on_nonfinite": "skip", "batch_size": 48})
    assert totals == [6, 12]  # two steps of three workers per epoch


class TestRankAgreement:
    @pytest.mark.long
    @in_rotation(
        rounds=2, workers=WORKERS, settings=[{}, {"bucket_mb": 1e-4}, {"algorithm": "ring"}, {"algorithm": "star"}]
    )
    def test_all_ranks_hold_identical_weights(self, workers: int, settings: dict[str, Any]) -> None:
        strategy = watched(**settings)
        net = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.Dropout(0.3), nn.ReLU(), nn.Dense(3)))
        model = train(blobs(70), strategy, workers, net, VALID, training={"dtype": "float32", "clip": Clip(norm=1.0)})
        assert_ranks_agree(strategy, model, workers)

    @pytest.mark.long
    @pytest.mark.parametrize("workers", [2, 3, 5])
    def test_weights_do_not_depend_on_the_bucket_size(self, workers: int) -> None:
        net = nn.Sequential((nn.Dense(40), nn.Tanh(), nn.Dense(30), nn.Tanh(), nn.Dense(3)))
        models = [
            train(blobs(40), AllReduce(bucket_mb=mb), workers, net, training={"dtype": "float32"})
            for mb in (0, 1e-4, 1e-3, 1e-2, None)
        ]
        assert len({model.params.tobytes() for model in models}) == 1
        assert len({tuple(model.history["loss"]) for model in models}) == 1

    def test_plateau_schedule_agrees_on_all_ranks(self) -> None:
        strategy = watched()
        schedule = OnPlateau("val_loss", patience=1, gamma=0.5)
        model = train(blobs(80), strategy, 3, None, VALID, schedule=schedule, training={"epochs": 6})
        alone = train(blobs(80), TreeAggregate(), 1, None, VALID, schedule=schedule, training={"epochs": 6})
        assert model.history["lr"] == alone.history["lr"]
        assert_ranks_agree(strategy, model, 3)

    def test_callbacks_see_every_step_once_and_in_order(self) -> None:
        class Watch(Callback):
            def __init__(self) -> None:
                self.seen: list[tuple[int, int, float]] = []
                self.epochs: list[int] = []

            def step_end(self, run: TrainState, logs: Any) -> None:
                self.seen.append((run.step, run.step_in_epoch, logs["loss"]))

            def epoch_end(self, run: TrainState, logs: Any) -> None:
                self.epochs.append(run.step)

        table, direct, tree = blobs(40), Watch(), Watch()
        train(table, AllReduce(), 3, callbacks=[direct], training={"epochs": 3})
        train(table, TreeAggregate(), 3, callbacks=[tree], training={"epochs": 3})
        assert [seen[:2] for seen in direct.seen] == [seen[:2] for seen in tree.seen]
        np.testing.assert_allclose([s[2] for s in direct.seen], [s[2] for s in tree.seen], rtol=1e-12)
        assert direct.epochs == tree.epochs == [3, 6, 9]


class TestTimings:
    def test_history_records_timings_per_rank(self) -> None:
        model = train(blobs(40), AllReduce(), 3, None, VALID)
        assert {"loss", "val_loss", "accuracy", "lr", "seconds", "samples_per_s"} <= set(model.history.names)
        for record in model.history:
            assert all(len(record[name]) == 3 for name in ("data_s", "compute_s", "waiting_s"))
            assert min(record["waiting_s"]) == 0
            assert record["communication_s"] > 0
            assert record["slowest_rank"] in (0, 1, 2)
            spent = np.add(record["data_s"], record["compute_s"]) + record["waiting_s"] + record["communication_s"]
            assert (spent > 0).all()

    @pytest.mark.parametrize("settings", [{}, {"shard_optimizer": True}, {"bucket_mb": 1e-4}])
    @pytest.mark.quick_sample
    def test_straggler_time_counts_as_compute(self, settings: dict[str, Any]) -> None:
        def nap(ctx: nn.Ctx) -> None:
            if ctx.train and HERE.rank == 2:
                time.sleep(0.02)

        net = nn.Sequential((Does(nap), *mlp().layers))
        model = train(blobs(32), watched(**settings), 3, net)
        assert all(record["compute_s"][2] > 0.04 for record in model.history)  # two steps

    def test_the_slowest_rank_is_named_and_the_others_wait_for_it(self) -> None:
        """The timings are fixed, since measured ones would depend on the machine's load."""
        spent = [{"data": 1.0, "compute": 2.0, "exposed": 5.0}, {"data": 0.5, "compute": 6.0, "exposed": 1.5}]

        with group("inproc", 2) as transports:
            contexts = [SimpleNamespace(comm=t, spent_s=seconds) for t, seconds in zip(transports, spent, strict=True)]
            for timings in on_ranks(2, lambda rank: Figures(contexts[rank]).collect_epoch_metrics()):  # type: ignore[arg-type]
                assert timings == {
                    "data_s": [1.0, 0.5],
                    "compute_s": [2.0, 6.0],
                    "waiting_s": [3.5, 0.0],
                    "communication_s": 1.5,
                    "slowest_rank": 1,
                }

    def test_a_profile_adds_up_all_ranks(self) -> None:
        model = train(blobs(40), AllReduce(), 3, training={"profile": True, "epochs": 2})
        assert model.profile is not None
        spans = model.profile.to_dict()
        assert spans["workers > compute > forward/dense_0"]["calls"] == 3 * 2 * 3
        assert all(name in model.profile.format_report() for name in ("data", "compute", "dense_0", "dense_2"))


class Figures(WorkerSteps):
    """A stub for testing the timing summary."""

    def allreduce(self, vec: nn.Array) -> None:
        raise AssertionError

    def step(self, epoch: int, index: int) -> StepResult:
        raise AssertionError


class Interrupted(Callback):
    """Ends a fit as Ctrl-C does, after some updates."""

    def __init__(self, after: int) -> None:
        self.after = after

    def step_end(self, run: TrainState, logs: Any) -> None:
        if run.step >= self.after:
            run.stop("interrupted")


class TestStopping:
    @pytest.mark.long
    @pytest.mark.parametrize(
        ("callback", "why"),
        [
            (lambda: EarlyStopping("val_loss", patience=1, min_delta=10.0, restore_best=False), "has not improved"),
            (lambda: StopAtValue("val_accuracy", 0.01), "has reached"),
            (lambda: TimeBudget(1e-9), "time budget"),
            (lambda: Interrupted(2), "interrupted"),
        ],
        ids=["early stopping", "value", "time", "interrupt"],
    )
    @pytest.mark.parametrize("settings", [{}, {"shard_optimizer": True}], ids=["plain", "sharded"])
    def test_all_ranks_stop_after_the_same_step(
        self, callback: Callable[[], Callback], why: str, settings: dict[str, Any]
    ) -> None:
        def nap(ctx: nn.Ctx) -> None:
            time.sleep(0.01)

        strategy, net = watched(**settings), nn.Sequential((Does(nap), *mlp().layers))
        model = train(blobs(80), strategy, 3, net, VALID, callbacks=[callback()], training={"epochs": 100})
        assert why in str(model.stop_reason)
        assert len(model.history) < 20
        assert_ranks_agree(strategy, model, 3)

    def test_best_model_callback_restores_the_best_weights(self) -> None:
        table = blobs(80)
        best, alone = (
            train(table, s, w, None, VALID, callbacks=[BestModel()], optimizer=SGD(2.0), training={"epochs": 6})
            for s, w in ((AllReduce(), 3), (TreeAggregate(), 1))
        )
        np.testing.assert_allclose(best.params, alone.params, rtol=0, atol=1e-9)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("after", "every_steps", "settings"),
        [(2, 2, {}), (4, None, {"shard_optimizer": True}), (6, 3, {"shard_optimizer": True}), (7, None, {})],
        ids=str,
    )
    def test_resumed_fit_gives_identical_weights(
        self, tmp_path: Path, after: int, every_steps: int | None, settings: dict[str, Any]
    ) -> None:
        """4 updates an epoch. A stop request reaches the ranks with the answer to a state that they send."""
        net = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.3), nn.Dense(3)))
        table, plan = blobs(60), CheckpointPlan(str(tmp_path), every_steps=every_steps)
        options: dict[str, Any] = {"optimizer": Adam(0.01), "schedule": Cosine(), "training": {"epochs": 5}}
        expected = train(table, AllReduce(**settings), 3, net, **options)
        stopped = train(
            table, AllReduce(**settings), 3, net, checkpoints=plan, callbacks=[Interrupted(after)], **options
        )
        assert stopped.stop_reason == "interrupted"
        assert len(stopped.history) < 5
        resumed = train(table, AllReduce(**settings), 3, net, checkpoints=plan, **options)
        assert resumed.params.tobytes() == expected.params.tobytes()
        np.testing.assert_allclose(resumed.history["loss"], expected.history["loss"], rtol=1e-13)
        assert resumed.history["step"] == expected.history["step"]

    def test_stop_request_takes_effect_within_the_epoch(self, tmp_path: Path) -> None:
        plan = CheckpointPlan(str(tmp_path), every_steps=2)
        strategy = watched()
        model = train(blobs(60), strategy, 3, checkpoints=plan, callbacks=[Interrupted(2)])
        assert strategy.peers[0][0].run.step == 3
        assert len(model.history) == 0
        assert_ranks_agree(strategy, model, 3)

    def test_checkpoint_can_be_resumed_by_another_strategy(self, tmp_path: Path) -> None:
        options: dict[str, Any] = {"optimizer": Adam(0.01), "training": {"epochs": 3}}
        table, plan = blobs(60), CheckpointPlan(str(tmp_path), every_steps=2)
        expected = train(table, TreeAggregate(), 1, **options)
        train(table, AllReduce(shard_optimizer=True), 3, checkpoints=plan, callbacks=[Interrupted(6)], **options)
        resumed = train(table, TreeAggregate(), 2, checkpoints=plan, **options)
        np.testing.assert_allclose(resumed.params, expected.params, rtol=0, atol=1e-10)
        assert len(resumed.history) == 3


class TestFailure:
    @pytest.mark.parametrize(
        ("phase", "rank"), [("first step", 0), ("later step", 2), ("backward", 0), ("validation", 2)]
    )
    @pytest.mark.quick_sample
    def test_exception_on_one_rank_is_reported_as_the_cause(self, phase: str, rank: int) -> None:
        counts, failures = [0] * 3, []

        def fail(ctx: nn.Ctx) -> None:
            if phase == "validation" and ctx.train:
                return
            counts[HERE.rank] += 1
            if HERE.rank == rank and counts[rank] == (3 if phase in ("later step", "backward") else 1):
                failures.append(rank)
                raise ValueError("the layer says no")

        layer = Does(backward_does=fail) if phase == "backward" else Does(fail)
        first, *rest = mlp().layers
        net = nn.Sequential((first, layer, *rest))  # not in front, where nobody asks for an input gradient
        with pytest.raises(TrainingError) as caught:
            train(blobs(64), watched(bucket_mb=1e-4), 3, net, VALID, training={"epochs": 5})
        assert len(failures) == 1  # no restart
        message, (note,) = str(caught.value), caught.value.__notes__
        assert message.startswith(f"rank {rank} (host ")
        assert message.endswith("failed: ValueError: the layer says no")
        assert f"On rank {rank} (host " in note
        assert "in fail" in note
        assert "ValueError: the layer says no" in note

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("error", "settings", "every_steps"),
        [
            (OSError("disk"), {}, None),
            (OSError("disk"), {}, 2),
            (OSError("disk"), {"shard_optimizer": True}, None),
            (OSError("disk"), {"shard_optimizer": True}, 2),
            (ConnectionResetError("cut"), {}, None),
            (FileNotFoundError("gone"), {}, None),
            (MemoryError("full"), {}, None),
        ],
        ids=lambda value: type(value).__name__ if isinstance(value, Exception) else str(value),
    )
    def test_restart_after_a_transient_error_gives_identical_weights(
        self,
        error: Exception,
        settings: dict[str, Any],
        every_steps: int | None,
        tmp_path: Path,
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        counts = [0] * 3

        def fail(ctx: nn.Ctx) -> None:
            if ctx.train:
                counts[HERE.rank] += 1
                if HERE.rank == 1 and counts[1] == 8:
                    # Otherwise the error may also abort the step before.
                    wait_until(lambda: all(peer.run.step == 7 for peer in strategy.peers[0]))
                    raise error

        net = nn.Sequential((Does(fail), nn.Dense(8), nn.BatchNorm(), nn.Dropout(0.2), nn.Dense(3)))
        options: dict[str, Any] = {"optimizer": Adam(0.01), "training": {"epochs": 3}}
        plan = CheckpointPlan(str(tmp_path), every_steps=every_steps)
        strategy = watched(**settings)
        model = train(blobs(80), strategy, 3, net, checkpoints=plan, **options)
        from_step = {None: 5, 2: 6}[every_steps]  # of the end of epoch 1 (5 steps), or of a checkpoint
        source = f"epoch 1, step {from_step}" if settings else "the surviving workers' state, epoch 1, step 7"
        assert f"failed: {type(error).__name__}: {error}; resuming from {source} (restart 1 of 3)" in caplog.text
        assert len(strategy.peers[0]) == 6
        counts[1] = 100
        expected = train(blobs(80), watched(**settings), 3, net, **options)
        assert model.params.tobytes() == expected.params.tobytes()
        np.testing.assert_allclose(model.history["loss"], expected.history["loss"], rtol=1e-13)

    @pytest.mark.parametrize("max_restarts", [0, 2])
    def test_max_restarts_is_respected(self, max_restarts: int) -> None:
        failures = []

        def fail(ctx: nn.Ctx) -> None:
            if HERE.rank == 1:
                failures.append(1)
                raise OSError("no space left")

        with pytest.raises(TrainingError, match=r"rank 1 \(host .*\) failed: OSError: no space left"):
            train(blobs(40), watched(max_restarts=max_restarts), 2, nn.Sequential((Does(fail), nn.Dense(3))))
        assert len(failures) == max_restarts + 1

    @pytest.mark.parametrize("settings", [{}, {"shard_optimizer": True}], ids=["plain", "sharded"])
    def test_nonfinite_gradient_error_matches_tree_aggregation(self, settings: dict[str, Any]) -> None:
        x = np.array(blobs(48)["features"].to_pylist())
        x[5, 0] = np.nan
        table = blobs(48).set_column(0, "features", [list(x)])
        spec = DataSpec(features=("features",), label="label", handle_invalid="keep")
        messages = []
        for strategy in (TreeAggregate(), AllReduce(**settings)):
            with pytest.raises(TrainingError, match=r"A gradient must be finite; step \d+ \(epoch 1\)") as caught:
                train(table, strategy, 3, spec=spec)
            messages.append(str(caught.value))
        assert messages[0] == messages[1]

    @pytest.mark.parametrize("where", ["begin", "step_end", "epoch_end", "end"])
    def test_a_callback_that_raises_ends_the_fit(self, where: str) -> None:
        class Raises(Callback):
            pass

        def fail(*_: Any) -> None:
            raise ZeroDivisionError("mine")

        callback = Raises()
        setattr(callback, where, fail)
        with pytest.raises(ZeroDivisionError, match="mine"):
            train(blobs(32), AllReduce(), 2, callbacks=[callback])

    def test_concurrent_fits_do_not_interfere(self) -> None:
        alone = train(blobs(60), AllReduce(), 2)
        models: list[TrainedModel] = []
        threads = [threading.Thread(target=lambda: models.append(train(blobs(60), AllReduce(), 2))) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert [model.params.tobytes() for model in models] == [alone.params.tobytes()] * 2


class HangingRankBackend(LocalBackend):
    """Its last rank does nothing until the launch is cancelled."""

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        still = threading.Event()

        def run(member: LaunchedRank) -> None:
            if member.rank + 1 < member.size:
                fn(member)
            else:
                still.wait(30)

        peers = super().run_peers(shards, run)
        cancel = peers.cancel
        peers.cancel = lambda: (still.set(), cancel())  # type: ignore[method-assign,assignment,func-returns-value]
        return peers


@pytest.mark.long
def test_rank_that_hangs_before_connecting_is_detected() -> None:
    strategy = AllReduce(max_restarts=0, network=TransportOptions(timeout_s=3, connect_timeout_s=3))
    with pytest.raises(TrainingError, match=r"rank 2 was lost: it has not connected within 3 s"):
        train(blobs(40), strategy, 3, backend=HangingRankBackend(3))


MEMORIES = [
    pytest.param(AllReduce(compressor=DGC(0.01)), id="dgc"),
    pytest.param(Gossip(Ring(), compressor=Int8(feedback=False)), id="compressed gossip"),
    pytest.param(ModelAveraging(2, SlowMo(), compressor=DGC(0.01)), id="averaging"),
]


@pytest.mark.parametrize("strategy", MEMORIES)
@pytest.mark.quick_sample
def test_report_size_limit_allows_for_compressor_residuals(strategy: PeerStrategy) -> None:
    """With a stateless optimizer, the residuals make up most of the reported state."""
    strategy, net = replace(strategy, max_restarts=0), nn.Sequential((nn.Dense(20_000), nn.Dense(3)))
    model = train(blobs(32), strategy, 4, net, optimizer=SGD(0.001), training={"epochs": 1, "dtype": "float32"})
    assert len(model.history) == 1

"""DistBelief and multi-site training, which are composed of parameter server cells."""

import itertools
import os
import signal

import numpy as np
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.errors import ConfigError
from sparkdl.strategies import AllReduce, DistBelief, Gossip, ModelAveraging, MultiSite, ParameterServer, TreeAggregate
from sparkdl.strategies.research.multi_site.mirror import pop_significant_updates
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.reference import blobs, mlp

ROWS = blobs(200)


def train(strategy, workers=4, net=None, epochs=3, batch_size=20, on_nonfinite="error", **options):
    training = sparkdl.Training(epochs=epochs, batch_size=batch_size, dtype="float64", on_nonfinite=on_nonfinite)
    spec = sparkdl.DataSpec(features=("features",), label="label")
    options = {"optimizer": optim.Adam(0.03), "valid": ROWS} | options
    return sparkdl.fit(ROWS, net or mlp(), spec, strategy=strategy, training=training, workers=workers, **options)


@pytest.mark.long
@pytest.mark.parametrize(("pipeline", "tensor", "workers"), [(2, 1, 4), (1, 2, 6), (2, 2, 8), (3, 1, 6)])
@pytest.mark.usefixtures("one_core")
def test_distbelief_bsp_equals_one_process(pipeline, tensor, workers):
    model = train(DistBelief(pipeline, tensor, consistency="bsp"), workers, epochs=2, batch_size=40)
    expected = train(TreeAggregate(), 1, epochs=2, batch_size=40)
    np.testing.assert_allclose(model.params, expected.params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(model.history["val_loss"], expected.history["val_loss"], rtol=0, atol=1e-12)


@pytest.mark.parametrize("consistency", ["ssp", "async"])
@pytest.mark.usefixtures("one_core", "untimed_allreduce")
def test_stale_tensor_parallel_replicas_validate_the_returned_model(consistency):
    model = train(DistBelief(1, 2, consistency=consistency), batch_size=50, optimizer=optim.Adam(0.06))
    assert model.evaluate(ROWS)["loss"] == pytest.approx(model.history["val_loss"][-1], abs=1e-12)
    assert model.history["val_accuracy"][-1] > 0.75


@pytest.mark.usefixtures("one_core", "untimed_allreduce")
def test_distbelief_rank_pushes_only_its_partition():
    net = [nn.Dense(100), nn.Dense(200), nn.Dense(3)]
    model = train(DistBelief(cuts=("dense_1",), consistency="bsp"), net=net, epochs=1, batch_size=50, valid=None)
    first_stage_mb = 4 * 700 * 8 / 1e6
    assert first_stage_mb < model.history["sent_mb"][0] < 1.1 * first_stage_mb


@pytest.mark.long
@pytest.mark.parametrize("strategy", [DistBelief(consistency="bsp"), MultiSite()], ids=["distbelief", "multi_site"])
@pytest.mark.usefixtures("one_core")
def test_restart_after_a_lost_worker_is_bitwise_identical(strategy):
    calls = itertools.count()

    def fail_once(ctx):
        if ctx.train and next(calls) == 50:
            raise OSError("lost")

    model = train(strategy, net=[Does(fail_once), *mlp().layers])
    assert next(calls) > 50
    np.testing.assert_array_equal(model.params, train(strategy, net=[Does(), *mlp().layers]).params)


def test_filter_moves_significant_updates_and_keeps_the_rest():
    pending = np.array([0.3, -0.3, 0.3, 0.0, 1e-9])
    indices, values = pop_significant_updates(pending, np.array([1.0, -2.0, 4.0, 0.0, 0.0]), 0.1)
    assert (indices.tolist(), values.tolist()) == ([0, 1, 4], [0.3, -0.3, 1e-9])
    assert pending.tolist() == [0, 0, 0.3, 0, 0]


class LinearLoss(nn.SoftmaxCrossEntropy):
    """Has a constant gradient, so a linear model's final weights do not depend on when updates arrive."""

    def __call__(self, z, y, w=None):
        return float(z.sum()), float(len(z)), np.ones_like(z)


@pytest.mark.long
@pytest.mark.usefixtures("one_core")
def test_no_update_is_lost():
    options = {"net": [nn.Dense(3)], "loss": LinearLoss(), "workers": 5}
    unfiltered = train(MultiSite(sites=3, threshold=0, staleness=0), **options)
    for threshold in (0.05, 1, 1e9):
        filtered = train(MultiSite(sites=3, threshold=threshold, staleness=3), **options)
        np.testing.assert_allclose(filtered.params, unfiltered.params, rtol=0, atol=1e-12, err_msg=str(threshold))
        assert sum(filtered.history["cross_site_mb"]) < sum(unfiltered.history["cross_site_mb"]), threshold


@pytest.mark.usefixtures("one_core", "untimed_allreduce")
def test_threshold_zero_equals_exchanging_all_weights_after_every_step(tmp_path):
    options = {"epochs": 1, "batch_size": 50, "valid": None}
    every_step = sparkdl.CheckpointPlan(str(tmp_path), every_steps=1)  # a checkpoint synchronizes densely
    unfiltered = train(MultiSite(threshold=1e9), checkpoints=every_step, **options).params
    fresh, stale = (train(MultiSite(threshold=0, staleness=steps), **options).params for steps in (0, 2))
    np.testing.assert_allclose(fresh, unfiltered, rtol=0, atol=1e-12)
    assert abs(stale - unfiltered).max() > 1e-4


@pytest.mark.usefixtures("one_core", "untimed_allreduce")
def test_full_batch_sites_equal_one_process():
    options = {"batch_size": 200, "optimizer": optim.SGD(0.1, 0.9)}
    expected = train(TreeAggregate(), 1, **options).params
    np.testing.assert_allclose(train(MultiSite(), 5, **options).params, expected, rtol=0, atol=1e-12)


@pytest.mark.usefixtures("one_core", "untimed_allreduce")
def test_workers_join_the_first_matching_site():
    model = train(MultiSite(hosts=("no-such-host-*", "127.0.0.0/8", "*")), epochs=1, batch_size=100)
    assert model.history["cross_site_mb"] == [0]
    with pytest.raises(ConfigError, match="matches none of"):
        train(MultiSite(hosts=("no-such-host-*",)))
    with pytest.raises(ConfigError, match="globs or subnets"):
        MultiSite(hosts=("zone/a",))


class InfiniteLoss(nn.SoftmaxCrossEntropy):
    def __call__(self, z, y, w=None):
        return np.inf, float(len(z)), np.ones_like(z)


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        (AllReduce(), 4),
        (ParameterServer("bsp"), 16),
        (ParameterServer("bsp", group=2, update_on="workers"), 8),
        (ParameterServer("async", servers=1, dedicated=True), 12),
        (ModelAveraging(2, start_step=1), 1 + 12),
        (ModelAveraging(2, through="driver", optimizer_state="reset"), 16),
        (Gossip(), 16),
        (MultiSite(), 16),
    ],
)
@pytest.mark.usefixtures("one_core", "untimed_allreduce")
@pytest.mark.quick_sample
def test_skipped_steps_are_counted_on_all_ranks(strategy, expected):
    class Recorder(sparkdl.Callback):
        def end(self, run):
            self.skipped = run.skipped

    recorder = Recorder()
    train(
        strategy, epochs=2, batch_size=100, on_nonfinite="skip", loss=InfiniteLoss(), callbacks=[recorder], valid=None
    )
    assert recorder.skipped == expected


@pytest.mark.long
@pytest.mark.parametrize("strategy", [DistBelief(), MultiSite()], ids=["distbelief", "multi_site"])
def test_training_survives_a_killed_replica(strategy, caplog):
    class KillLastWorker(sparkdl.Callback):
        def epoch_end(self, run, logs):
            if run.epoch == 1:
                os.kill(int(run.workers.places[-1].split()[-1]), signal.SIGKILL)

    model = train(strategy, epochs=6, backend="processes", callbacks=[KillLastWorker()])
    assert "(restart 1 of 3)" in caplog.text
    assert model.history["epoch"] == [1, 2, 3, 4, 5, 6]
    assert model.history["val_accuracy"][-1] > 0.7

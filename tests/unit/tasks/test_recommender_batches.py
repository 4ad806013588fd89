"""The recommender with large batches."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.backends.base import TaskSlots
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.nn.layers import next_item

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = sparkdl.Interactions("user", "item", time="time", width=8, window=10, negatives=16)
USERS = np.repeat(np.arange(600), 11)
EVENTS = pd.DataFrame({"user": USERS, "item": np.arange(len(USERS)) % 500, "time": np.arange(len(USERS))})
ONE_STEP = {"epochs": 1, "batch_size": 600, "steps_per_epoch": 1}


def plan(events, slots, **changes):
    """Plan a fit with the default network on 100,000 items, with 50 events in each row."""
    request = resolve_arguments(EVENTS, sparkdl.Interactions(time="time"), FitSettings("recommender"))
    with read_data(request) as dataset:
        info = dataset.shards.info
    task = info.spec.task
    state = task.state | {"events": events, "rows": events // 50, "items": 10**5} | changes
    spec = replace(info.spec, task=Recommendation(task.source, state, task.arrays))
    info = replace(info, spec=spec, train_counts=(events // 50,), valid_counts=(4000,))
    request = replace(request, settings=replace(request.settings, loss=dataset.loss))
    strategy, most = request.strategy.plan(0, TaskSlots(slots))
    return plan_for_data(request, info, describe_cluster(request, strategy, most or slots, TaskSlots(slots)), 0)


def test_a_billion_events_get_a_large_batch_and_many_workers():
    chosen = plan(10**9, 256)
    training = chosen.fit_spec.training
    assert (training.batch_size, training.microbatch_size, training.epochs) == (10_000, 30, 3)
    assert (chosen.fit_spec.optimizer.lr, chosen.fit_spec.optimizer.rates) == (0.003, {"items/E": 4})
    assert chosen.workers >= 128


def test_small_data_and_earlier_checkpoints_keep_one_group_and_one_rate():
    for task, batch_size, lr in (
        (plan(10**6, 4).fit_spec, 30, 0.003),
        (plan(10**9, 4, groups_negatives=False).fit_spec, 480, 0.012),
    ):
        assert (task.training.batch_size, task.training.microbatch_size) == (batch_size, None)
        assert (task.optimizer.lr, task.optimizer.rates) == (lr, {})


def test_the_microbatches_of_a_step_have_different_negatives(monkeypatch):
    samples = []
    original = next_item._SampledSoftmax.__init__

    def record(self, table, sample, *args):
        samples.append(tuple(sample.rows))
        original(self, table, sample, *args)

    monkeypatch.setattr(next_item._SampledSoftmax, "__init__", record)
    sparkdl.fit(EVENTS, "recommender", SPEC, training=ONE_STEP, workers=1)
    assert len({rows for rows in samples if len(rows) <= 1 + SPEC.negatives}) > 1


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.quick_sample
def test_sparse_updates_agree_with_dense_ones(workers):
    options = {"workers": workers, "optimizer": sparkdl.optim.SGD(0.1)}
    sparse, dense = (
        sparkdl.fit(EVENTS, "recommender", SPEC, training=ONE_STEP | {"embedding_updates": kind}, **options)
        for kind in ("sparse", "dense")
    )
    np.testing.assert_allclose(sparse.params, dense.params, atol=1e-6)


@pytest.mark.parametrize("window", [5001, 100_000, 10**30])
@pytest.mark.quick_sample
def test_window_beyond_the_longest_history_costs_no_more(window, tmp_path):
    spec = replace(SPEC, window=window)
    sparkdl.fit(EVENTS[:220], "recommender", spec, training={"epochs": 1}, workers=1).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.model.in_shape == (5001,)
    assert len(model.recommend(EVENTS[:220])) == 20


def test_models_and_checkpoints_with_a_larger_window_keep_it(tmp_path, monkeypatch):
    def fit(epochs, **options):
        spec = replace(SPEC, window=6000)
        return sparkdl.fit(EVENTS[:220], "recommender", spec, training={"epochs": epochs}, workers=1, **options)

    with monkeypatch.context() as patch:
        patch.setattr("sparkdl.apps.recommendation.histories.MAX_EVENTS", 6000)
        fit(1, checkpoints=str(tmp_path / "checkpoints")).save(tmp_path / "model")
    stored = sparkdl.load(tmp_path / "model")
    resumed = fit(2, checkpoints=str(tmp_path / "checkpoints"))
    tuned = fit(1, weights=tmp_path / "model")
    assert [model.model.in_shape for model in (stored, resumed, tuned)] == [(6001,)] * 3
    assert len(stored.recommend(EVENTS[:220])) == 20

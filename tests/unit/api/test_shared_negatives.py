"""Text pairs rank each query against all texts of an update, for any number of workers."""

from __future__ import annotations

import functools
import json
import shutil
import tracemalloc
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, config, nn
from sparkdl.backends.base import TaskSlots
from sparkdl.config.load import to_full_dict
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_training
from sparkdl.fitting.plan.workers import choose_workers, describe_cluster
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.strategies import AllReduce
from tests.support.pretrained import GOLDEN, WORDS

COLUMN = {"kind": "text", "encoder": str(GOLDEN / "bert"), "tune": "full"}  # it has dropout
LR = 0.01


def make_pairs(count):
    """Queries and answers repeat, and a third of the rows lack their hard negative."""
    rng = np.random.default_rng(0)
    queries, answers, wrong = ([" ".join(rng.choice(WORDS, rng.integers(1, 4))) for _ in range(count)] for _ in "qaw")
    wrong[::3] = [None] * len(wrong[::3])
    return pa.table({"query": queries, "answer": answers, "wrong": wrong, "weight": rng.integers(0, 4, count) / 2})


def train(rows=50, spec=(), training=(), **options):
    spec = {"task": "text_pairs", "columns": {"query": COLUMN}, "weight": "weight", **dict(spec)}
    training = {"epochs": 1, "batch_size": 48, "dtype": "float64", "dashboard": False, **dict(training)}
    options = {"optimizer": {"name": "sgd", "lr": LR}, "schedule": "constant", "workers": 1} | options
    spec = DataSpec(["query", "answer", "wrong"], **spec)
    data = make_pairs(rows) if isinstance(rows, int) else rows
    return sparkdl.fit(data, "tabular", spec, training=training, **options)


def assert_same_fit(model, expected):
    np.testing.assert_allclose(model.params, expected.params, atol=1e-9)
    for name in expected.history[-1].keys() & {"loss", "match_accuracy", "val_loss", "val_match_accuracy"}:
        assert model.history[name] == pytest.approx(expected.history[name]), name


@functools.cache
def train_alone():
    return train(valid=make_pairs(150))


def test_a_step_follows_the_gradient_of_the_loss_of_the_whole_minibatch(tmp_path):
    folder = shutil.copytree(GOLDEN / "bert", tmp_path / "bert")
    settings = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(settings | {"hidden_dropout_prob": 0.0}))
    spec = {"columns": {"query": COLUMN | {"encoder": str(folder)}}}
    rows = make_pairs(48)
    texts = list(zip(*(rows[name].to_pylist() for name in ("query", "answer", "wrong")), strict=True))

    def compute_loss(model):
        z = model.embed(rows).reshape(len(rows), 3, -1)
        u = z / np.maximum(np.linalg.norm(z, axis=2, keepdims=True), 1e-12)
        losses = []
        for n, (query, *_) in enumerate(texts):
            excluded = {None, query, *(row[1] for row in texts if row[0] == query)}
            negatives = [u[m, k] for m, row in enumerate(texts) for k in (1, 2) if row[k] not in excluded]
            logits = 20 * np.array([u[n, 1], *negatives]) @ u[n, 0]
            losses.append(np.logaddexp.reduce(logits) - logits[0])
        return np.average(losses, weights=rows["weight"])

    before, after = (train(48, spec, workers=3, optimizer={"name": "sgd", "lr": lr}) for lr in (1e-6, 2e-6))
    assert before.history["loss"][0] == pytest.approx(compute_loss(before), rel=1e-4)
    descent = np.sum((after.params - before.params) ** 2) / 1e-6  # the rate times the gradient's squared norm
    assert compute_loss(before) - compute_loss(after) == pytest.approx(descent, rel=1e-2)


@pytest.mark.parametrize(
    ("strategy", "workers", "training"),
    [
        ("auto", 5, {}),
        ("allreduce", 1, {"microbatch_size": 7}),
        ({"name": "allreduce", "bucket_mb": 0.001}, 3, {"microbatch_size": 7}),
        ({"name": "allreduce", "shard_optimizer": True}, 2, {}),
        ("tree_aggregate", 5, {"microbatch_size": 7}),
    ],
    ids=str,
)
def test_workers_and_microbatches_do_not_change_the_fit(strategy, workers, training):
    """The last minibatch has two rows, so most workers get none. Validation groups span the shards."""
    model = train(valid=make_pairs(150), strategy=strategy, workers=workers, training=training)
    assert len(model.data.train_counts) == workers
    assert_same_fit(model, train_alone())


def test_many_rows_are_ranked_in_chunks(monkeypatch):
    rng = np.random.default_rng(0)
    z = rng.standard_normal((1500, 2, 4))
    ids = rng.integers(1, 1000, (1500, 2))
    tracemalloc.start()
    loss, _, dz = nn.InBatchContrastive()(z, ids, None)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < len(z) ** 2 * z.itemsize
    monkeypatch.setattr("sparkdl.nn.losses.contrastive.CHUNK_QUERIES", len(z))
    expected_loss, _, expected_dz = nn.InBatchContrastive()(z, ids, None)
    assert loss == pytest.approx(expected_loss)
    np.testing.assert_allclose(dz, expected_dz, atol=1e-9)


def test_identical_texts_of_a_pair_get_different_dropout_masks():
    """Such pairs (SimCSE) learn only from that difference."""
    seen = []

    class RecordingLoss(nn.InBatchContrastive):
        def __call__(self, z, y, w):
            seen.append(z.copy())
            return super().__call__(z, y, w)

    rows = make_pairs(48)
    train(rows.set_column(1, "answer", rows["query"]), loss=RecordingLoss(group_size=None))
    assert any(len(z) == 48 and np.abs(z[:, 0] - z[:, 1]).max(axis=1).min() > 1e-3 for z in seen)


@pytest.mark.long
def test_processes_share_negatives():
    assert_same_fit(train(valid=make_pairs(150), workers=3, backend="processes"), train_alone())


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate"])
def test_the_division_by_tokens_does_not_change_an_accumulated_update(strategy):
    options = {"rows": 1000, "training": {"batch_size": 64, "accumulate": 2, "steps_per_epoch": 2}}
    assert_same_fit(train(strategy=strategy, workers=3, **options), train(**options))


def test_the_planner_gives_a_costly_encoder_all_slots():
    spec = DataSpec(["query", "answer"], task="text_pairs", columns={"query": COLUMN})
    request = resolve_arguments(make_pairs(200), spec, FitSettings("tabular"))
    with read_data(request) as dataset:
        plan = plan_training(request, dataset)
    cluster = describe_cluster(request, AllReduce(), 64, TaskSlots(64))
    assert choose_workers(cluster, plan.fit_spec, replace(plan.workload, row_s=10.0)).workers == 64


@pytest.mark.parametrize("loss", [{}, {"group_size": 32}])
def test_a_dumped_configuration_keeps_the_omission_of_the_group_size(loss):
    data = {"train": "pairs", "features": ["query", "answer"], "task": "text_pairs", "columns": {"query": COLUMN}}
    given = config.from_dict({"data": data, "loss": {"name": "in_batch_contrastive", "scale": 10, **loss}})
    restored = config.from_dict(config.to_dict(given)).loss
    assert restored == nn.InBatchContrastive(10, **loss)
    assert config.from_dict(to_full_dict(given)).loss == restored


def test_a_worker_with_local_steps_compares_all_of_its_rows(caplog):
    assert_same_fit(train(strategy="hogwild", valid=make_pairs(150)), train_alone())
    assert "compares only" not in caplog.text
    train(strategy="model_averaging", workers=4)
    assert "each of the 4 workers compares only 12 rows" in caplog.text


@pytest.mark.quick_sample
@pytest.mark.parametrize(
    "options",
    [
        {"loss": nn.InBatchContrastive(group_size=32)},
        {"training": {"virtual_workers": 2}},
        {"scale_lr": True},
    ],
    ids=str,
)
def test_some_settings_keep_fixed_groups(options):
    model = train(**options)
    assert model.model.loss.resolved_group_size == 32
    assert model.settings["training.virtual_workers"].value == 2


@pytest.mark.long
@pytest.mark.parametrize("group_size", [32, None])
def test_a_stored_model_and_a_checkpoint_keep_their_groups(group_size, tmp_path):
    options = {"loss": {"name": "in_batch_contrastive", "scale": 10}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sparkdl.fitting.arguments.request.can_share_negatives", lambda *_: group_size is None)
        first = train(checkpoints=tmp_path / "checkpoints", **options)
        whole = train(training={"epochs": 2}, **options)
    first.save(tmp_path / "model")
    resumed = train(checkpoints=tmp_path / "checkpoints", training={"epochs": 2}, workers=2, **options)
    np.testing.assert_allclose(resumed.params, whole.params, atol=1e-9)
    assert sparkdl.load(tmp_path / "model").model.loss.resolved_group_size == group_size


def test_spark_shares_negatives_through_the_driver(spark):
    rows = spark.createDataFrame(make_pairs(50)).coalesce(1)
    assert_same_fit(train(rows, strategy="tree_aggregate", workers=2), train())


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"strategy": "model_parallel"}, "ModelParallel"),
        ({"strategy": "distbelief"}, "DistBelief"),
        ({"strategy": "lbfgs"}, "LBFGS"),
        ({"loss": nn.InBatchContrastive(group_size=None), "training": {"virtual_workers": 2}}, "virtual_workers"),
    ],
)
def test_options_that_divide_a_minibatch_otherwise_are_refused(options, name):
    with pytest.raises(ConfigError, match=f"InBatchContrastive.*{name}"):
        train(**options)

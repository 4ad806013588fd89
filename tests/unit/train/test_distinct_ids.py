"""The choice of sparse updates from the distinct ids of a batch, and its use in the estimates of a fit's time."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.columns.frequencies import estimate_distinct_values, summarize_frequencies
from sparkdl.config import load
from sparkdl.data import Category, DataInfo
from sparkdl.fitting.plan.workload import measure_workload
from sparkdl.planner.conditions import build_cluster_profile_from_config
from sparkdl.planner.local_step import measure_step_time
from sparkdl.planner.scaling import simulate_worker_counts
from sparkdl.planner.task import build_benchmark_fit_spec
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

IDS = 2000
BATCH = 1024  # more than a quarter of the ids
DIM = 64
CONFIG = f"""
[data]
train = "unused.parquet"
features = ["id"]
label = "y"
min_category_count = 1
valid_fraction = 0.0
columns.id = {{kind = "category", dim = {DIM}}}
[model]
name = "tabular"
hidden = 8
bags = 1
[training]
batch_size = {BATCH}
[simulate]
compute_s = 0.01
"""


def make_rows(is_skewed):
    """Return rows in which every id occurs once, and either ten ids or all of them share the other rows."""
    ids = np.append(np.arange(IDS), np.arange(9 * IDS) % (10 if is_skewed else IDS))
    return pa.table({"id": ids, "y": np.arange(len(ids)) // 7 % 2})


@pytest.fixture(name="path", scope="module")
def _path(tmp_path_factory):
    path = tmp_path_factory.mktemp("ids") / "fit.toml"
    path.write_text(CONFIG)
    return path


@pytest.fixture(name="task", scope="module")
def _task(path):
    return build_benchmark_fit_spec(load(path), make_rows(is_skewed=True))


@pytest.mark.parametrize("exponent", [0.0, 0.7, 1.1, 2.0])
@pytest.mark.parametrize("kept", [0, 100, 5000])
def test_summary_gives_the_expected_distinct_values(exponent, kept):
    counts = np.ceil(1e5 / np.arange(1, 5001) ** exponent).astype(np.int64)
    exact = (1 - (1 - counts[:kept] / counts.sum()) ** 2000).sum()
    assert estimate_distinct_values(summarize_frequencies(counts, kept), 2000) == pytest.approx(exact, rel=0.02)


def test_only_skewed_ids_get_sparse_updates(path, task):
    assert task.sparse_embeddings is not None
    assert build_benchmark_fit_spec(load(path), make_rows(is_skewed=False)).sparse_embeddings is None


def test_earlier_defaults_keep_dense_updates(task):
    spec = task.info.spec
    info = replace(task.info, spec=spec.with_reading(spec.reading._replace(counts_distinct_ids=False)))
    assert replace(task, info=info).sparse_embeddings is None


def test_saved_data_gives_the_same_estimate(task):
    (table,) = task.sparse_embeddings.tables
    saved = DataInfo.from_json(json.loads(json.dumps(task.info.to_json())))
    assert table.estimate_used_rows(saved, BATCH) == table.estimate_used_rows(task.info, BATCH)


def test_workload_and_simulation_count_the_distinct_rows(path, task):
    rows = 2 + 10 + (IDS - 10) * (1 - (1 - 1 / (10 * IDS)) ** BATCH)
    dense_bytes = 4 * task.model.layout.size
    sparse_bytes = dense_bytes - 4 * DIM * (IDS + 2 - rows)
    assert measure_workload(task, (), 0).gradient_bytes == pytest.approx(sparse_bytes, rel=0.02)
    for option, nbytes in (({}, sparse_bytes), ({"shard_optimizer": True}, dense_bytes)):
        config = replace(load(path), strategy=sparkdl.strategies.AllReduce(algorithm="ring", **option))
        conditions = build_cluster_profile_from_config(config, task)
        (estimate,) = simulate_worker_counts(conditions, "", config, task, [2])
        assert 1e6 * estimate.sent_mb == pytest.approx(nbytes, rel=0.02)


def test_planner_times_sparse_steps(task, monkeypatch):
    updated_rows = []
    apply_step = EmbeddingWorkingSet.apply_optimizer_step

    def record(self, *args):
        updated_rows.append(len(self.rows))
        return apply_step(self, *args)

    monkeypatch.setattr(EmbeddingWorkingSet, "apply_optimizer_step", record)
    measure_step_time(task, 8)
    assert updated_rows[0] == np.ceil(task.sparse_embeddings.tables[0].estimate_used_rows(task.info, BATCH))


@pytest.mark.long
def test_resumed_fit_is_bitwise_identical(tmp_path):
    spec = sparkdl.DataSpec(["id"], "y", columns={"id": Category(dim=DIM)}, min_category_count=1, valid_fraction=0.0)
    tasks = []

    def fit(epochs, **options):
        return sparkdl.fit(
            make_rows(is_skewed=True),
            {"name": "tabular", "hidden": 8, "bags": 1},
            spec,
            schedule=sparkdl.optim.ConstantRate(),
            training={"epochs": epochs, "batch_size": BATCH, "steps_per_epoch": 3, "dashboard": False},
            workers=1,
            on_start=tasks.append,
            **options,
        )

    fit(1, checkpoints=str(tmp_path))
    np.testing.assert_array_equal(fit(2, checkpoints=str(tmp_path)).params, fit(2).params)
    assert all(task.sparse_embeddings is not None for task in tasks)

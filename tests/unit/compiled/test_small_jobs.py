"""Whole jobs that are too small to repay compiling use NumPy, in all of their threads."""

import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn, tuning
from sparkdl.__main__ import main
from sparkdl.api.inference import small_files
from sparkdl.api.inspection.attributions import Explainer
from sparkdl.compiled import dispatch, kernel_status
from sparkdl.compiled.kernels import Kernel
from sparkdl.fitting.plan import kernels
from sparkdl.nn.small_jobs import scale_limit
from sparkdl.nn.table_scoring import MIN_ROWS

X = np.random.default_rng(0).standard_normal((64, 4), np.float32)
ROWS = pa.table({"x": list(X), "y": (X[:, 0] > 0).astype(int)})


@pytest.fixture
def calls(monkeypatch):
    """The kernels that have run under the default setting."""
    if os.environ.get("SPARKDL_COMPILED") == "0":
        pytest.skip("not applicable: this run switches the kernels off")
    if not dispatch.are_kernels_enabled():
        pytest.skip("compiled kernels are off")
    monkeypatch.delenv("SPARKDL_COMPILED", raising=False)
    seen, call = [], Kernel.__call__
    monkeypatch.setattr(Kernel, "__call__", lambda kernel, *args: seen.append(kernel) or call(kernel, *args))
    return seen


def fit(**options):
    net = nn.Sequential([nn.Dense(8), nn.ReLU(), nn.Dense(2)])
    return sparkdl.fit(ROWS, net, sparkdl.DataSpec(("x",), "y"), **{"epochs": 2, "workers": 1, **options})


@pytest.fixture(scope="module")
def table_model():
    with dispatch.use_compiled_kernels(False):
        return sparkdl.fit(make_table(200), label="y", epochs=1)


def make_table(rows):
    x = np.random.default_rng(0).standard_normal((3, rows))
    return pa.table({"a": x[0], "b": x[1], "c": np.where(x[2] > 0, "up", "down"), "y": x[0] > 0})


@dataclass(frozen=True)
class Witness(nn.Layer):
    """Leaves a file that says whether a Spark task has had the kernels."""

    folder: str

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        from pyspark import TaskContext

        if TaskContext.get():
            Path(self.folder, dispatch.describe_kernel_backend().split()[0]).touch()
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate"])
def test_no_worker_of_a_small_fit_runs_a_kernel(calls, strategy):
    fit(workers=2, strategy=strategy)
    assert not calls
    assert kernel_status().path == "compiled"


def test_a_larger_fit_and_a_forced_one_use_the_kernels(calls, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(kernels, "SMALL_FIT_S", 1e-6)
        larger = fit()
    assert calls
    monkeypatch.setenv("SPARKDL_COMPILED", "1")
    np.testing.assert_array_equal(fit().params, larger.params)


def test_a_small_fit_resumes_bitwise_and_without_a_warning(calls, tmp_path, caplog):
    fit(checkpoints=tmp_path, epochs=1)
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, fit().params)
    assert "bitwise" not in caplog.text


def test_a_small_fit_that_began_with_the_kernels_resumes_with_them(calls, tmp_path):
    with dispatch.use_compiled_kernels(True):
        fit(checkpoints=tmp_path, epochs=1)
        whole = fit()
    calls.clear()
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, whole.params)
    assert calls


def test_only_a_small_file_is_scored_with_numpy(calls, tmp_path, monkeypatch):
    model = fit()
    pq.write_table(ROWS, path := tmp_path / "rows.parquet")
    small = model.predict(path)
    assert not calls
    np.testing.assert_allclose(model.predict(ROWS), small, atol=1e-6)
    assert calls
    calls.clear()
    monkeypatch.setattr(small_files, "MAX_ROWS", len(X) - 1)
    np.testing.assert_allclose(model.predict(path), small, atol=1e-6)
    assert calls


def test_a_small_job_reaches_its_tasks_but_no_other_thread(calls):
    with ThreadPoolExecutor(1) as pool, dispatch.use_numpy_if(True):
        task = pickle.loads(pickle.dumps(dispatch.inherit_kernels(dispatch.are_kernels_enabled)))
        assert not pool.submit(task).result()
        assert pool.submit(dispatch.are_kernels_enabled).result()
        assert not task()
        assert not dispatch.are_kernels_enabled()


def test_layers_that_are_slow_in_numpy_lower_the_limit():
    assert scale_limit(1.0, nn.Sequential([nn.LSTM(2)]), (3, 2)) < scale_limit(1.0, nn.Dense(2), (2,)) == 1.0


def test_the_predict_command_scores_a_small_file_with_numpy(calls, tmp_path):
    pq.write_table(ROWS, path := tmp_path / "rows.parquet")
    fit().save(tmp_path / "model")
    assert not main(["predict", str(tmp_path / "model"), str(path), str(tmp_path / "scored.parquet")])
    assert pq.read_metadata(tmp_path / "scored.parquet").num_rows == len(X)
    assert not calls


def test_numpy_ends_while_the_caller_holds_an_item(calls):
    items = dispatch.iterate_with_numpy(dispatch.are_kernels_enabled() for _ in range(2))
    assert next(items) is False
    assert dispatch.are_kernels_enabled()
    assert list(items) == [False]


def test_int8_weights_are_never_scored_with_numpy():
    model = sparkdl.fit(ROWS, nn.Sequential([nn.Dense(256), nn.Dense(256), nn.Dense(2)]), label="y", epochs=1)
    assert small_files.find_row_limit(model.scorer) > len(X)
    assert not small_files.find_row_limit(model.quantized().scorer)


@pytest.mark.parametrize("convert", [pa.Table.to_pylist, pa.Table.to_pandas, pa.table])
def test_a_few_hundred_rows_of_a_table_are_scored_with_numpy(calls, table_model, convert):
    rows = make_table(MIN_ROWS)
    small = table_model.predict(convert(rows[:-1]))
    assert not calls
    np.testing.assert_allclose(table_model.predict(convert(rows))[:-1], small, atol=1e-5)
    assert calls


def test_attributions_count_toward_the_size_of_a_job(table_model, monkeypatch):
    monkeypatch.setattr(small_files, "MAX_ROWS", np.inf)
    scorer = table_model.scorer
    outputs = replace(scorer.outputs, explainer=Explainer.create(scorer))
    assert 0 < small_files.find_row_limit(replace(scorer, outputs=outputs)) < small_files.find_row_limit(scorer)


def test_a_small_search_uses_numpy_like_a_fit_of_its_settings(calls, monkeypatch):
    def search():
        net = [nn.Dense(8), nn.ReLU(), nn.Dense(2)]
        spec = sparkdl.DataSpec(("x",), "y", valid_fraction=0.3)
        tuning.search(ROWS, net, spec, {"optimizer.lr": [0.01, 0.1]}, sampler="grid", training={"epochs": 2})

    search()
    assert not calls
    monkeypatch.setattr(kernels, "SMALL_FIT_S", 1e-6)
    search()
    assert calls


def test_spark_tasks_use_numpy_only_in_a_small_job(calls, spark, tmp_path, monkeypatch):
    monkeypatch.setitem(spark.sparkContext.environment, "SPARKDL_COMPILED", "auto")
    pq.write_table(ROWS, tmp_path / "rows.parquet")
    (seen := tmp_path / "seen").mkdir()
    df = spark.read.parquet(str(tmp_path / "rows.parquet"))
    net = [nn.Dense(2), Witness(str(seen))]
    model = sparkdl.fit(df, net, sparkdl.DataSpec(("x",), "y"), epochs=1, workers=2, strategy="tree_aggregate")
    (seen / "NumPy").unlink()
    small = model.transform(df).select("prediction").collect()
    assert [path.name for path in seen.iterdir()] == ["NumPy"]
    assert not calls
    monkeypatch.setattr(small_files, "MAX_ROWS", 1)
    assert model.transform(df).select("prediction").collect() == small
    assert (seen / "compiled").exists()


def test_a_small_file_is_evaluated_with_numpy(calls, table_model, tmp_path, monkeypatch):
    pq.write_table(make_table(600), path := tmp_path / "rows.parquet")
    small = table_model.evaluate(path)
    assert not calls
    monkeypatch.setattr(small_files, "MAX_ROWS", 600)
    assert table_model.evaluate(path)["loss"] == pytest.approx(small["loss"], rel=1e-4)
    assert calls


def test_a_few_rows_are_explained_with_numpy(calls, table_model, monkeypatch):
    small = table_model.explain(make_table(50))
    assert not calls
    monkeypatch.setattr(small_files, "MAX_ROWS", 50)
    np.testing.assert_allclose(table_model.explain(make_table(50)).values, small.values, atol=1e-5)
    assert calls

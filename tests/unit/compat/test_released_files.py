"""Files written by released commits give the same predictions today, and training resumes from them."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import numpy as np
import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl.lake.monitoring.store import MonitorStore
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.splits import Split
from sparkdl.lake.sources.expressions import hash_to_unit_interval
from tests.support import releases
from tests.support.releases import EPOCHS, GOLDEN, RELEASES, STOP_STEP, predict, read_records, train
from tests.support.spark_processes import environment

pytestmark = pytest.mark.usefixtures("one_core")

CASES = [(path.parts[-3], path.parts[-2]) for path in sorted(GOLDEN.glob("*/*/model"))]
SERVED = read_records("served.json")
SINCE_0_10 = RELEASES[RELEASES.index("8f4d6426") :]


def releases_with(name):
    return pytest.mark.parametrize("release", [path.parent.name for path in sorted(GOLDEN.glob(f"*/{name}"))])


def read_expected(release, case):
    return json.loads((GOLDEN / release / "predictions.json").read_text())[case]


@pytest.mark.parametrize(("release", "case"), CASES)
def test_saved_model_predicts_the_same_before_and_after_resaving(release, case, tmp_path):
    model = sparkdl.load(str(GOLDEN / release / case / "model"))
    np.testing.assert_allclose(predict(model), read_expected(release, case), rtol=1e-9)
    model.save(str(tmp_path / "model"))
    assert predict(sparkdl.load(str(tmp_path / "model"))) == predict(model)


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_each_saved_model_predicts_the_same_in_a_new_process(release):
    paths = [str(path.parent.relative_to(GOLDEN)) for path in sorted(GOLDEN.glob(f"{release}/**/model.json"))]
    command = [sys.executable, "-m", "tests.support.fresh_loads", *paths]
    variables = environment(SPARKDL_COMPILED="0")  # each process would load the kernels again
    results = json.loads(subprocess.check_output(command, env=variables, timeout=300))
    assert {path: result["error"] for path, result in results.items() if "error" in result} == {}
    expected = json.loads((GOLDEN / release / "predictions.json").read_text())
    expected |= {f"served/{name}": record for (each, name), record in SERVED.items() if each == release}
    for path in paths:
        if (predictions := results[path]["predictions"]) is not None:
            case = path.partition("/")[2].removesuffix("/model").removesuffix("/saved")
            tolerance = {"rtol": 1e-4, "atol": 1e-6} if "/" in case else {"rtol": 1e-9}  # float32, or float64
            np.testing.assert_allclose(predictions, expected[case], err_msg=path, **tolerance)


@pytest.mark.long
@releases_with("mlflow")
def test_mlflow_model_predicts_the_same_in_a_new_process(release):
    pytest.importorskip("mlflow")
    program = "import sys; from tests.support import releases; print(releases.score_mlflow_model(sys.argv[1]))"
    command = [sys.executable, "-c", program, str(GOLDEN / release / "mlflow")]
    predictions = json.loads(subprocess.check_output(command, env=environment(), timeout=300))
    np.testing.assert_allclose(predictions, read_records("mlflow.json")[release, "predictions"], rtol=1e-9)


@pytest.mark.long
@releases_with("module")
def test_resuming_a_pytorch_module_restores_its_frozen_weights(release, tmp_path):
    pytest.importorskip("torch")
    folder = shutil.copytree(GOLDEN / release / "module/unfinished", tmp_path / "checkpoints")
    model = releases.train_module(folder, seed=1)
    assert model.updates == 3 * EPOCHS - STOP_STEP
    np.testing.assert_allclose(predict(model), read_expected(release, "module"), rtol=1e-6)


def test_load_accepts_custom_classes_by_kind():
    path = str(GOLDEN / "fa8dc0c/custom/model")
    model = sparkdl.load(path, layers={"affine": releases.Affine}, losses={"half_square": releases.HalfSquare})
    np.testing.assert_allclose(predict(model), read_expected("fa8dc0c", "custom"), rtol=1e-9)


@pytest.mark.parametrize("checkpoint", ["unfinished", pytest.param("finished", marks=pytest.mark.long)])
@pytest.mark.parametrize(("release", "case"), CASES)
@pytest.mark.quick_sample
def test_resuming_gives_the_model_of_the_uninterrupted_release(release, case, checkpoint, tmp_path):
    folder = shutil.copytree(GOLDEN / release / case / checkpoint, tmp_path / "checkpoints")
    model = train(case, folder)
    assert model.updates == (3 * EPOCHS - STOP_STEP if checkpoint == "unfinished" else 0)
    np.testing.assert_allclose(predict(model), read_expected(release, case), rtol=1e-9)
    assert predict(train(case, folder)) == predict(model)


@releases_with("regression")
def test_fine_tuning_keeps_the_target_scale(release, tmp_path):
    model = train("regression", tmp_path, epochs=1, weights=GOLDEN / release / "regression/model")
    np.testing.assert_allclose(predict(model), read_expected(release, "regression"), rtol=0.05)


@releases_with("search")
@pytest.mark.quick_sample
def test_search_runs_only_the_remaining_trials(release, tmp_path):
    trials = []
    result = releases.search(shutil.copytree(GOLDEN / release / "search", tmp_path / "search"), trials.append)
    assert len(trials) == 2
    np.testing.assert_allclose(predict(result.model), read_expected(release, "search"), rtol=1e-9)


@releases_with("registry")
@pytest.mark.quick_sample
def test_registry_serves_and_rolls_back(release, tmp_path):
    registry = sparkdl.lake.Registry.at(str(shutil.copytree(GOLDEN / release / "registry", tmp_path / "r")), "golden")
    first, second, _ = read_expected(release, "registry")
    np.testing.assert_allclose(predict(sparkdl.load(registry.get_production_version().model_path)), second, rtol=1e-9)
    np.testing.assert_allclose(predict(sparkdl.load(registry.rollback().model_path)), first, rtol=1e-9)


@pytest.mark.long
@releases_with("registry")
def test_retraining_continues_from_the_production_version(release, tmp_path, spark, recorded_holdout):
    for name in ("lake", "registry"):
        shutil.copytree(GOLDEN / release / name, tmp_path / name)
    versions = releases.retrain(tmp_path, releases.DAYS[3], spark).versions()
    predictions = [predict(sparkdl.load(version.model_path)) for version in versions]
    np.testing.assert_allclose(predictions, read_expected(release, "registry"), rtol=1e-9)


@pytest.fixture
def recorded_holdout(release, monkeypatch):
    """Choose, order and clip the rows as the release did, so that the next version equals the recorded one."""
    monkeypatch.setattr("sparkdl.columns.kinds.numeric.NumberFeatureEncoder.extend", lambda self, stats: self)
    if release in SINCE_0_10:
        return

    def choose_splits(self, manifest):
        split = Split(self._config.data.spec.required_columns, 1.0, is_key=True)
        return dict.fromkeys(manifest.partition_values, split)

    def build_replay_filter(self, manifest):
        columns = SparkSession.active().createDataFrame([], "a double, b double, label string")
        return hash_to_unit_interval(columns, columns.columns, f"replay {manifest.until}") < self._config.window.replay

    monkeypatch.setattr(LakeTable, "_choose_splits", choose_splits)
    monkeypatch.setattr(LakeTable, "_build_replay_sample_filter", build_replay_filter)
    monkeypatch.setattr("sparkdl.lake.partitions.rows.row_hash", lambda df, rounded: F.lit(0))


@pytest.fixture
def production(release, tmp_path):
    """A copy of the release's lake, adaptive registry, request log and monitoring results."""
    return shutil.copytree(GOLDEN / release / "production", tmp_path / "production")


@releases_with("production")
def test_adaptive_retraining_continues_from_the_stored_state(release, production, spark, recorded_holdout):
    result = sparkdl.lake.retrain(releases.configure_production(production), releases.DAYS[3], spark=spark)
    assert result.record["policy"] == "adaptive"
    # The release's own next run, whose predictions are recorded, also trained from scratch.
    assert (result.record["training"].get("refit") or None) == {"8f4d6426": "the history has doubled"}.get(release)
    versions = sparkdl.lake.Registry.at(str(production / "registry"), "golden").versions()
    predictions = [predict(sparkdl.load(version.model_path)) for version in versions]
    np.testing.assert_allclose(predictions, read_expected(release, "production/registry"), atol=1e-4)


@pytest.mark.parametrize("release", ["50bbc7ed"])
def test_row_samples_of_a_manifest_tell_a_deletion_from_a_repair(release, production, spark):
    registry = sparkdl.lake.Registry.at(str(production / "registry"), "golden")
    registry.rollback()
    (entry,) = registry.read_status().quarantine
    assert entry.sketch
    path = production / f"lake/day={entry.partition}/rows.parquet"
    pq.write_table(pq.ParquetFile(path).read().slice(1), path)
    sparkdl.lake.retrain(releases.configure_production(production), releases.DAYS[3], spark=spark)
    assert [each.partition for each in registry.read_status().quarantine] == [entry.partition]


@releases_with("production")
@pytest.mark.parametrize("stored", ["measurements", "measurements_without_a_neighbor", "request_log"])
def test_monitoring_gives_the_same_results(release, production, stored, spark):
    """Stored measurements are used, unless they have ignored a neighboring day that may hold labels of requests."""
    (recorded,) = production.glob("registry/golden/monitor/*")
    if stored != "request_log":  # the folder is named after the log's path, which has changed
        registry = sparkdl.lake.Registry.at(str(production / "registry"), "golden")
        recorded.rename(MonitorStore(registry, str(production / "log")).folder)
    if stored == "measurements_without_a_neighbor":
        shutil.rmtree(production / f"lake/day={releases.DAYS[2]}")
    has_read_neighbors = stored == "measurements" and release in SINCE_0_10
    is_right = has_read_neighbors or stored == "measurements_without_a_neighbor"
    config = releases.configure_production(production)
    result = sparkdl.lake.monitor(config, releases.DAYS[3], spark=spark)
    assert list(result.read) == ([] if is_right else [releases.DAYS[3]])
    assert not sparkdl.lake.monitor(config, releases.DAYS[3], spark=spark).read
    expected = read_expected(release, "production/monitor")
    assert releases.summarize_monitoring(result) == {key: pytest.approx(row) for key, row in expected.items()}


@pytest.mark.long
@releases_with("pipeline")
def test_pipeline_model_predicts_the_same(release, spark):
    from pyspark.ml import PipelineModel

    model = PipelineModel.load(str(GOLDEN / release / "pipeline"))
    np.testing.assert_allclose(releases.score_pipeline(model, spark), read_expected(release, "pipeline"), rtol=1e-5)


@pytest.mark.parametrize("epochs", [EPOCHS, 2 * EPOCHS])
@pytest.mark.quick_sample
def test_schedule_change_is_detected_without_a_stored_run_length(epochs, tmp_path, caplog):
    train("tabular", shutil.copytree(GOLDEN / "f2e516a/tabular/unfinished", tmp_path / "checkpoints"), epochs)
    assert ("changes the learning rate schedule" in caplog.text) is (epochs > EPOCHS)

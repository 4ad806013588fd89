"""A `predict` job with an expensive model continues where it stopped, and publishes only a whole result."""

import os
import re
import shutil

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from pyspark.sql import functions as F

import sparkdl
from sparkdl.api.inference.scoring import Scorer
from sparkdl.cli.commands import predict
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, ConflictError, SparkdlError
from sparkdl.lake import Registry, ServedModel, retrain, score_partition
from sparkdl.lake.output import resuming
from tests.support.pretrained import GOLDEN
from tests.support.scoring_ledger import read_ledger, record_batches
from tests.support.task_cases import ENCODER, make_tagged_words

pytestmark = pytest.mark.long

ROWS = 1280
STOP = int(0.85 * ROWS)
FEW_ROWS = 320  # enough for a job to keep its progress, in a quarter of the tasks
REVIEWS = pd.DataFrame({"id": range(ROWS), "text": [f"my card {row} " + "fee " * (row % 7) for row in range(ROWS)]})


def fit(seed):
    rows = REVIEWS[:32].assign(y=["a", "b"] * 16)
    training = {"epochs": 1, "seed": seed}
    return sparkdl.fit(rows, ENCODER["encoder"], label="y", features=["text"], training=training, workers=1)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    path = tmp_path_factory.mktemp("saved") / "model"
    fit(0).save(path)
    return path


@pytest.fixture
def folder(saved, tmp_path):
    """A folder with a model and an input."""
    shutil.copytree(saved, tmp_path / "job" / "model")
    REVIEWS.to_parquet(tmp_path / "job" / "in.parquet")
    return tmp_path / "job"


def run(folder, out, *options):
    predict.run(predict.parse_args([str(folder / "model"), str(folder / "in.parquet"), str(folder / out), *options]))


def list_hidden(folder):
    return [name for name in os.listdir(folder) if ".scoring-" in name]


@pytest.fixture(params=["spark", "local"])
def count_rows(request, tmp_path, monkeypatch):
    """A function that runs a job, which fails after `stop` rows if given, and returns the number of scored rows."""
    if request.param == "spark":
        request.getfixturevalue("spark")
        return lambda job, stop=None: count_spark_rows(tmp_path, job, stop)
    monkeypatch.setattr(predict, "is_spark_requested", lambda _: False)
    compute = Scorer._compute_outputs

    def count(job, stop=None):
        rows = []

        def record(scorer, x, *more):
            if stop is not None and sum(rows) >= stop:
                raise SparkdlError("the job is stopped")
            rows.append(len(x))
            return compute(scorer, x, *more)

        monkeypatch.setattr(Scorer, "_compute_outputs", record)
        finish(job, stop)
        return sum(rows)

    return count


def finish(job, stop):
    if stop is None:
        job()
        return
    with pytest.raises(SparkdlError, match="the job is stopped"):
        job()


def count_spark_rows(tmp_path, job, stop=None):
    ledger = tmp_path / f"ledger-{len(os.listdir(tmp_path))}"
    with record_batches(ledger, fail_after=stop):
        finish(job, stop)
    return read_ledger(ledger).rows.sum()


@pytest.mark.versions
def test_a_network_without_a_tokenizer_continues(count_rows, tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.row_cost.EXPENSIVE_OPERATIONS", 0)
    rows = pd.DataFrame({"x": range(320), "y": ["a", "b"] * 160})
    rows.to_parquet(tmp_path / "in.parquet")
    model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec(["x"], "y"), epochs=1, workers=1)
    model.save(tmp_path / "model")
    count_rows(lambda: run(tmp_path, "out"), 200)
    assert 0 < count_rows(lambda: run(tmp_path, "out")) < 200
    written = pd.read_parquet(tmp_path / "out")
    assert written.x.tolist() == list(range(320))
    assert written.prediction_probability.to_numpy() == pytest.approx(model.predict(rows).max(axis=1), abs=1e-5)


def test_a_stopped_job_continues_and_gives_the_same_output(folder, count_rows, caplog):
    assert count_rows(lambda: run(folder, "whole.csv")) == ROWS
    first = count_rows(lambda: run(folder, "out.csv"), STOP)
    assert not (folder / "out.csv").exists()
    second = count_rows(lambda: run(folder, "out.csv"))
    assert ROWS <= first + second <= 1.1 * ROWS
    assert f"{second} " in re.search("Continuing a stopped job: .*", caplog.text)[0]
    assert (folder / "out.csv").read_bytes() == (folder / "whole.csv").read_bytes()
    assert not list_hidden(folder)
    written = pd.read_csv(folder / "out.csv")
    assert written[["id", "text"]].equals(REVIEWS)
    expected = sparkdl.load(folder / "model").predict(REVIEWS).max(axis=1)
    assert written.prediction_probability.to_numpy() == pytest.approx(expected, abs=1e-5)


def test_a_changed_image_at_the_same_path_is_scored_again(count_rows, tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.row_cost.EXPENSIVE_OPERATIONS", 0)
    rows = pd.DataFrame({"image": [str(tmp_path / f"{row}.png") for row in range(FEW_ROWS)]})
    rows.to_parquet(tmp_path / "in.parquet")

    def paint(first):
        for row, path in enumerate(rows.image):
            Image.new("L", (4, 4), first + row % 100).save(path)

    paint(0)
    spec = sparkdl.DataSpec(["image"], "y", image="encoded", shape=(4, 4, 1))
    model = sparkdl.fit(rows.assign(y=rows.index % 2 > 0), "mlp", spec, epochs=1, workers=1)
    model.save(tmp_path / "model")
    count_rows(lambda: run(tmp_path, "out"), 200)
    paint(150)
    assert count_rows(lambda: run(tmp_path, "out")) == FEW_ROWS


def test_changed_rows_are_scored_again(folder, count_rows):
    rows = REVIEWS[:FEW_ROWS]
    rows.to_parquet(folder / "in.parquet")
    count_rows(lambda: run(folder, "out"), int(0.85 * FEW_ROWS))
    changed = rows.assign(text=rows.text.where(rows.id % 4 > 0, "refund " + rows.text), id=-rows.id)
    changed.to_parquet(folder / "in.parquet")
    assert count_rows(lambda: run(folder, "out")) >= FEW_ROWS / 4
    written = pd.read_parquet(folder / "out")
    assert written[["id", "text"]].equals(changed)
    expected = sparkdl.load(folder / "model").predict(changed).max(axis=1)
    assert written.prediction_probability.to_numpy() == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    ("count_rows", "change"), [("local", "model"), ("local", "option"), ("spark", "option")], indirect=["count_rows"]
)
def test_another_model_or_option_starts_again(folder, count_rows, caplog, change):
    REVIEWS[:FEW_ROWS].to_parquet(folder / "in.parquet")
    count_rows(lambda: run(folder, "out"), FEW_ROWS // 2)
    if change == "model":
        fit(1).save(folder / "model", overwrite=True)
    assert count_rows(lambda: run(folder, "out", *["--int8"] * (change == "option"))) == FEW_ROWS
    assert "all rows are scored again" in caplog.text
    assert not list_hidden(folder)


@pytest.mark.parametrize("options", [["--partition-by", "day"], ["--output-format", "delta"]], ids=["days", "delta"])
def test_earlier_predictions_stay_until_the_job_is_complete(spark, folder, tmp_path, options):
    def read():
        if "delta" in options:
            return pq.read_table(pytest.importorskip("deltalake").DeltaTable(folder / "out").file_uris()).to_pandas()
        return pd.read_parquet(folder / "out")

    REVIEWS[:10].assign(day=0).to_parquet(folder / "in.parquet")
    run(folder, "out", *options)
    REVIEWS.assign(day=REVIEWS.id % 2).to_parquet(folder / "in.parquet")
    first = count_spark_rows(tmp_path, lambda: run(folder, "out", "--overwrite", *options), STOP)
    assert len(read()) == 10
    assert first + count_spark_rows(tmp_path, lambda: run(folder, "out", "--overwrite", *options)) <= 1.1 * ROWS
    assert sorted(read().id) == list(range(ROWS))


def test_an_unsuitable_output_is_refused_before_and_after_scoring(spark, folder, tmp_path, monkeypatch):
    score = resuming.ResumableScoring.run

    def score_and_occupy(*arguments):
        (folder / "out").mkdir()
        (folder / "out" / "notes.txt").write_text("mine")
        return score(*arguments)

    monkeypatch.setattr(resuming.ResumableScoring, "run", score_and_occupy)
    for error in (ConflictError, ConfigError):  # the second time, scoring would fail to create the folder
        with pytest.raises(error, match=r"notes\.txt"):
            run(folder, "out", "--overwrite")
    assert os.listdir(folder / "out") == ["notes.txt"]


@pytest.mark.parametrize(
    ("out", "options", "message"),
    [
        ("in.parquet/out", [], "in.parquet"),
        ("out", ["--output-format", "text"], "(?i)text"),
        ("out", ["--keep", "absent"], "absent"),
        ("out", ["--output-option", "compression=absent"], "absent"),
        ("out", ["--output-format", "delta", "--partition-by", "probability"], "cannot partition"),
    ],
    ids=["path", "types", "columns", "option", "table"],
)
def test_an_output_that_cannot_be_written_is_refused_before_scoring(spark, folder, tmp_path, out, options, message):
    with record_batches(tmp_path / "ledger"), pytest.raises(SparkdlError, match=message):
        run(folder, out, *options)
    assert read_ledger(tmp_path / "ledger").empty
    assert sorted(os.listdir(folder)) == ["in.parquet", "model"]


@pytest.mark.parametrize(
    ("count_rows", "options"),
    [("local", []), ("local", ["--int8", "--embeddings"]), ("spark", ["--int8", "--embeddings"])],
    ids=["local-plain", "local-int8-embeddings", "spark-int8-embeddings"],
    indirect=["count_rows"],
)
def test_a_model_of_transformers_continues(folder, count_rows, options):
    shutil.rmtree(folder / "model")
    shutil.copytree(GOLDEN / "bert", folder / "model")
    REVIEWS[:FEW_ROWS].to_parquet(folder / "in.parquet")
    count_rows(lambda: run(folder, "out", *options), 200)
    assert 0 < count_rows(lambda: run(folder, "out", *options)) < 200


def test_an_input_that_keeps_changing_is_read_once(spark, folder):
    model = sparkdl.load(folder / "model")
    draw = F.udf(lambda: os.urandom(8).hex()).asNondeterministic()
    rows = spark.range(300).withColumn("text", draw())
    job = resuming.ScoringJob("rows", ())
    with resuming.ResumableScoring(job, model.scorer, model.transform, str(folder / "out"), None, {}) as scoring:
        scored = scoring.run(rows, model.transform(rows))
        assert scored.toPandas().id.tolist() == list(range(300))
        spark.catalog.clearCache()  # as if its executor were lost
        with pytest.raises(Exception, match="the input has changed"):
            scored.select("*").collect()


def test_copies_of_a_prompt_get_draws_of_their_own_also_after_a_stop(folder, count_rows):
    prompts = pd.DataFrame({"prompt": ["my card", "a fee"] * 150})
    prompts.to_parquet(folder / "in.parquet")
    model = sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(max_new_tokens=6, temperature=5.0)
    expected = model.predict_labels(prompts).tolist()
    assert len(set(expected)) > 290
    model.save(folder / "model", overwrite=True)
    count_rows(lambda: run(folder, "out"), 150)
    assert count_rows(lambda: run(folder, "out")) < 250
    assert pd.read_parquet(folder / "out").to_dict("list") == prompts.to_dict("list") | {"prediction": expected}


def test_equal_rows_are_scored_once(spark, folder, tmp_path):
    pd.DataFrame({"text": ["my card", "a fee"] * 150}).to_parquet(folder / "in.parquet")
    assert count_spark_rows(tmp_path, lambda: run(folder, "out")) == 2
    assert len(pd.read_parquet(folder / "out")) == 300


def test_a_first_run_takes_few_spark_jobs_and_writes_what_a_large_job_does(spark, folder, monkeypatch):
    rows = REVIEWS[:FEW_ROWS].assign(text=REVIEWS.text.where(REVIEWS.id % 3 > 0, "a fee"))
    (folder / "in.parquet").unlink()
    pq.write_to_dataset(pa.table(rows.assign(part=rows.id // 110)), folder / "in.parquet", ["part"])
    list_jobs = spark.sparkContext.statusTracker().getJobIdsForGroup
    earlier = set(list_jobs())
    run(folder, "small")
    assert 0 < len(set(list_jobs()) - earlier) <= 13
    monkeypatch.setattr(resuming, "CROWDED_BUCKET_ROWS", 10)
    monkeypatch.setattr(resuming, "BROADCAST_BYTES", 0)
    run(folder, "large")
    small, large = (pq.read_table(folder / name) for name in ("small", "large"))
    assert small.equals(large)
    assert len(small) == FEW_ROWS
    assert not small.schema.field("probability").type.value_field.nullable
    monkeypatch.setattr(resuming, "MIN_ROWS", FEW_ROWS + 1)
    run(folder, "direct")
    direct = pq.read_table(folder / "direct")
    assert direct["id"] == small["id"]
    assert direct.schema == small.schema


def test_a_job_without_a_progress_folder_still_runs(folder, count_rows, caplog):
    REVIEWS[:FEW_ROWS].to_parquet(folder / "in.parquet")
    count_rows(lambda: run(folder, "out"), 100)
    (name,) = list_hidden(folder)
    shutil.rmtree(folder / name)
    (folder / name).write_text("not a folder")
    assert count_rows(lambda: run(folder, "out")) == FEW_ROWS
    assert "cannot continue" in caplog.text


def test_the_rows_done_are_those_of_the_finished_tasks(spark, folder, tmp_path, monkeypatch):
    counters = []
    show = resuming.show_count
    monkeypatch.setattr(resuming, "show_count", lambda counter, **more: counters.append(counter) or show(counter))
    count_spark_rows(tmp_path, lambda: run(folder, "out"), ROWS // 2)
    (counter,) = counters
    done = sum(pq.read_metadata(path).num_rows for path in folder.glob(".out.scoring-*/*/run-*/*.parquet"))
    assert 0 < done < ROWS
    assert re.fullmatch(rf"scoring {done} of 1,280 rows, 0:\d\d:\d\d left", counter.describe(10.0))


def test_a_lake_partition_continues(spark, tmp_path):
    rows = make_tagged_words(4 * ROWS, 0).to_pandas()
    texts = [f"{' '.join(words)} {row}" for row, words in enumerate(rows.words)]
    table = pa.table({"id": rows.index, "text": texts, "y": rows.y.map(min), "day": rows.day})
    is_kept = (rows.day == 1) | (rows.index < 800)
    pq.write_to_dataset(table.filter(is_kept.to_numpy()), tmp_path / "lake", partition_cols=["day"])
    sections = {
        "data": {"features": ["text"], "label": "y", "key": ["id"]},
        "model": {"name": ENCODER["encoder"]},
        "optimizer": {"lr": 0.01},
        "training": {"epochs": 4, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
    }
    assert retrain(from_dict(sections, folder=str(tmp_path)), "0", spark=spark).decision == "promoted"
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))

    def score():
        assert score_partition(served, "1", str(tmp_path / "scored"), spark=spark)[1] == ROWS

    assert count_spark_rows(tmp_path, score, STOP) + count_spark_rows(tmp_path, score) <= 1.1 * ROWS
    assert sorted(pd.read_parquet(tmp_path / "scored").id) == rows.index[rows.day == 1].tolist()
    assert not list_hidden(tmp_path)

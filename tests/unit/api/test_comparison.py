"""Comparison of models on one test set, against scikit-learn and formulas."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn import metrics

import sparkdl
from sparkdl import nn
from sparkdl.__main__ import main
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.dashboard.page import extract_embedded_report_data
from sparkdl.errors import ConfigError, DataError
from sparkdl.tasks.label_reader import LabelReader
from tests.support.browser import opened
from tests.support.pretrained import WORDS, write_classifier
from tests.support.task_cases import CASES

NAMES = np.array(["<b>low</b>", "mid", "top"])


def make_rows(count, seed):
    x, z, noise = np.random.default_rng(seed).normal(size=(3, count))
    value = x + 0.5 * z + 0.3 * noise
    return pd.DataFrame({"x": x, "z": z, "value": value, "y": NAMES[np.digitize(value, (-0.5, 0.5))]})


TRAIN = make_rows(200, 0)
TEST = make_rows(600, 1)


def fit(features, label="y", rows=TRAIN, seed=0, **options):
    net = [nn.Dense(rows.y.nunique() if label == "y" else 1)]
    options |= {"optimizer": sparkdl.optim.Adam(0.1), "loss": None if label == "y" else "mse"}
    spec = sparkdl.DataSpec(features, label)
    training = {"epochs": 8, "seed": seed}
    return sparkdl.fit(rows, net, spec, training=training, workers=1, **options)


def reverse_classes(model):
    """Return a model with the same predictions, whose classes have the opposite order."""
    params = model.params.copy()
    views = model.model.layout.view_by_name(params)
    for name in list(views)[-2:]:
        views[name][...] = views[name][..., ::-1].copy()
    network = model.model
    if isinstance(network.loss, nn.PerStep):
        network = replace(network, loss=replace(network.loss, tags=network.loss.tags[::-1]))
    data = replace(model.data, labels=LabelMap(model.classes[::-1]))
    return replace(model, model=network, params=params, data=data)


@pytest.fixture(scope="module")
def models():
    return {"weak": fit(("z",)), "strong": fit(("x", "z"))}


def assert_paired_interval(entry, per_row):
    """Compare with the normal interval of a mean. 100 buckets estimate its width to within about 7 %."""
    assert entry["difference"] == pytest.approx(per_row.mean(), rel=1e-4)
    assert entry["low"] < entry["difference"] < entry["high"]
    assert entry["high"] - entry["low"] == pytest.approx(2 * 1.96 * per_row.std() / len(per_row) ** 0.5, rel=0.2)


def test_metrics_match_scikit_learn_whatever_the_order_and_set_of_classes(models):
    every = {"narrow": fit(("x",), rows=TRAIN[TRAIN.y != "mid"]), "reversed": reverse_classes(models["strong"])}
    rows = pd.concat([TEST, TEST[:7].assign(y="other")])
    result = sparkdl.compare(every | models, rows)
    assert result.rows == len(rows)
    for name, model in (every | models).items():
        predicted = model.predict_labels(rows)
        assert result.metrics[name]["accuracy"] == pytest.approx(metrics.accuracy_score(rows.y, predicted))
        assert result.metrics[name]["f1"] == pytest.approx(metrics.f1_score(rows.y, predicted, average="macro"))
        expected = metrics.precision_recall_fscore_support(
            rows.y, predicted, labels=NAMES, average=None, zero_division=0
        )
        found = [[result.per_class[name][c][key] for c in NAMES] for key in ("precision", "recall", "f1", "support")]
        np.testing.assert_allclose(found, expected)
    log_loss = metrics.log_loss(TEST.y, models["strong"].predict(TEST))
    assert result.metrics["reversed"]["log_loss"] == pytest.approx(log_loss, rel=1e-4)
    assert re.search("7 rows count as errors.*narrow lacks the classes mid,", str(result), re.DOTALL)


def test_differences_have_paired_intervals_and_findings(models):
    result = sparkdl.compare(models | {"same": models["weak"]}, TEST)
    weak, strong = ((model.predict_labels(TEST) == TEST.y).to_numpy(float) for model in models.values())
    assert_paired_interval(result.differences["strong"]["accuracy"], strong - weak)
    assert {entry["finding"] for entry in result.differences["strong"].values()} == {"better"}
    assert result.differences["same"]["f1"] == {"difference": 0, "low": 0, "high": 0, "finding": "within the noise"}
    assert re.search(
        r"strong minus weak\n.*\nlog_loss.*\naccuracy +\+0\.\d+ +\+0\.\d+ to \+0\.\d+ +better", str(result)
    )
    assert "&lt;b&gt;low" in result._repr_html_()
    assert "<b>low" not in result._repr_html_()


def test_rows_that_look_equal_to_the_first_model_stay_independent(models):
    rows = TEST.assign(z=np.sign(TEST.z)).sort_values(["z", "y"])
    weak, strong = ((model.predict_labels(rows) == rows.y).to_numpy(float) for model in models.values())
    assert_paired_interval(sparkdl.compare(models, rows).differences["strong"]["accuracy"], strong - weak)


def test_regressors_are_compared_from_folders_and_a_file(tmp_path):
    pair = [fit(("x", "z"), "value"), fit(("x",), "value")]
    folders = [tmp_path / "both", tmp_path / "one"]
    for model, folder in zip(pair, folders, strict=True):
        model.save(folder)
    TEST.to_csv(tmp_path / "test.csv", index=False)
    result = sparkdl.compare(folders, tmp_path / "test.csv")
    both, one = ((model.predict(TEST).ravel() - TEST.value.to_numpy()) ** 2 for model in pair)
    entry = result.differences[str(folders[1])]["mse"]
    assert_paired_interval(entry, one - both)
    assert entry["finding"] == "worse"
    assert "per class" not in str(result)


def test_few_rows_give_no_finding(models):
    is_won = (models["strong"].predict_labels(TEST) == TEST.y) & (models["weak"].predict_labels(TEST) != TEST.y)
    for count, finding in ((1, "too few rows"), (9, "too few rows"), (10, "better")):
        result = sparkdl.compare(list(models.values()), TEST[is_won][:count])
        assert result.differences["model 2"]["accuracy"]["finding"] == finding


def test_models_and_rows_that_cannot_be_compared_are_refused(models):
    weak = models["weak"]
    renamed = fit(("x",), rows=TRAIN.assign(y=TRAIN.y + "2"))
    regressors = [fit(("x",), "value"), fit(("x",), "z")]
    for given, pattern in (
        ([weak], "two or more"),
        ("folder", "two or more"),
        ([weak, regressors[0]], "classification .* and regression"),
        ([weak, renamed], "'mid'.*'mid2'"),
        (regressors, r"\['value', 'z'\].*label"),
    ):
        with pytest.raises(ConfigError, match=pattern):
            sparkdl.compare(given, TEST)
    with pytest.raises(DataError, match="600 others"):
        sparkdl.compare(models, TEST.assign(y="other"))
    with pytest.raises(DataError, match="none"):
        sparkdl.compare(models, TEST[:0])


@pytest.mark.long
@pytest.mark.parametrize("task", CASES)
def test_each_task_gives_the_metrics_of_evaluate_or_is_refused(task):
    case = CASES[task]
    pair = [case.fit(case.make_rows(120, seed), training={"epochs": 2}) for seed in (0, 1)]
    rows = case.make_rows(80, 2)
    if task in ("anomaly", "autoencoder", "reconstruction", "text_pairs", "forecasting", "recommendation"):
        with pytest.raises(ConfigError, match=f"{task}.*evaluate"):
            sparkdl.compare(pair, rows)
        return
    if task == "tagging":
        pair[1] = reverse_classes(pair[1])
    for model, found in zip(pair, sparkdl.compare(pair, rows).metrics.values(), strict=True):
        expected = {metric.name: model.evaluate(rows)[metric.name] for metric in model.metrics}
        assert {name: found[name] for name in expected} == pytest.approx(expected, rel=1e-4)


@pytest.mark.long
def test_finished_model_reads_the_label_column_of_the_others(tmp_path):
    pytest.importorskip("transformers")
    write_classifier("bert", "Sequence", ["good", "bad", "fee"], tmp_path)
    words = np.random.default_rng(0).choice(WORDS, (60, 3))
    rows = pd.DataFrame({"text": list(map(" ".join, words)), "mood": np.where((words == "bad").any(1), "bad", "good")})
    pair = {"base": sparkdl.from_pretrained(tmp_path, "text")}
    pair["tuned"] = sparkdl.fit(rows, str(tmp_path), label="mood", training={"epochs": 1}, workers=1)
    result = sparkdl.compare(pair, rows)
    assert sparkdl.compare(pair, rows.rename(columns={"mood": "truth"}), label="truth") == result
    for name, model in pair.items():
        assert result.metrics[name]["accuracy"] == pytest.approx((model.predict_labels(rows) == rows.mood).mean())


def test_spark_gives_the_local_result(spark, models):
    rows = pd.concat([TEST, TEST[:4].assign(y=["new", "other"] * 2)])
    local = sparkdl.compare(models, rows)
    result = sparkdl.compare(models, spark.createDataFrame(rows.rename(columns=str.upper)).repartition(3))
    assert models["strong"].evaluate(spark.createDataFrame(rows), metrics=["f1"])["f1"] == local.metrics["strong"]["f1"]
    assert result.metrics["strong"]["f1"] == local.metrics["strong"]["f1"]
    assert result.per_class == local.per_class
    assert result.differences["strong"]["f1"] == pytest.approx(local.differences["strong"]["f1"])


def run_report(folder, models, *options):
    for name, model in models.items():
        model.save(folder / name, overwrite=True)
    page = folder / "both.html"
    assert main(["report", *(str(folder / name) for name in models), "--output", str(page), *options]) == 0
    return page.read_text()


@pytest.mark.long
def test_report_command_prints_and_shows_the_comparison(models, tmp_path, capsys):
    TEST.to_csv(tmp_path / "test.csv", index=False)
    page = run_report(tmp_path, models, "--data", str(tmp_path / "test.csv"))
    expected = sparkdl.compare(models, TEST)
    assert capsys.readouterr().out.startswith(str(expected))
    rendered = opened(page, tmp_path)
    assert f"<td>{expected.metrics['strong']['accuracy']:.4g}</td>" in rendered
    assert '<th scope="row">&lt;b&gt;low&lt;/b&gt;</th>' in rendered
    assert main(["report", str(tmp_path / "weak"), str(tmp_path / "both.html"), "--data", "test.csv"]) == 2
    assert "model folders" in capsys.readouterr().err


@pytest.mark.parametrize(("rows", "differs"), [(slice(0, 20), False), (slice(20, 40), True), (slice(0, 30), True)])
def test_report_command_notes_different_validation_rows(rows, differs, tmp_path, capsys):
    page = run_report(tmp_path, {"a": fit(("x",), valid=TEST[:20]), "b": fit(("x",), valid=TEST[rows], seed=1)})
    assert ("different validation rows" in capsys.readouterr().out) == differs
    assert ("different validation rows" in str(extract_embedded_report_data(page)["comparison"])) == differs


@pytest.mark.parametrize("features", [("x", "z"), ("z",)])
def test_no_verdict_rests_on_few_validation_rows(features, caplog):
    for count in (1, 9):
        verdict = fit(features, valid=TEST[:count]).verdict
        assert (verdict.beats_baseline, verdict.warnings) == (None, ())
        assert re.match(rf"no verdict.*\({count}\).*\nvalid loss", str(verdict))
    assert "baseline" not in "".join(record.message for record in caplog.records if record.levelname == "WARNING")
    assert fit(features, valid=TEST[:10]).verdict.beats_baseline is not None


@pytest.mark.long
def test_confusion_matrix_with_ten_long_names_fits_its_panel(tmp_path):
    names = [f"<i>balance_not_updated_after_cheque_or_cash_deposit_{i}" for i in range(10)]
    rows = make_rows(20_000, 0).assign(y=lambda rows: pd.qcut(rows.value, 10, labels=names).astype(str))
    page = fit(("x", "z"), rows=rows[:200]).report(rows).html
    # The page's policy allows only its own script, so the measurement replaces the policy.
    measure = """const box = document.querySelector(".confusion").parentElement;
        document.title = `overflow ${box.scrollWidth - box.clientWidth}, ${box.querySelectorAll("i").length} tags`;"""
    page = re.sub("<meta http-equiv.*", "", page).replace("</body>", f"<script>{measure}</script></body>")
    for width in (900, 1280):  # the panel spans the page, or half of it
        assert "<title>overflow 0, 0 tags</title>" in opened(page, tmp_path, width)


def test_spellings_of_a_class_are_matched_as_in_evaluate():
    def make_rows(*labels):
        return pa.table({"x": np.linspace(-1, 1, 60), "y": np.repeat(labels, 30)})

    models = [sparkdl.fit(make_rows(*labels), "mlp", label="y") for labels in (("No", "Yes"), ("no", "yes"))]
    rows = make_rows("NO ", "Yes")
    comparison = sparkdl.compare(models, rows)
    accuracies = [metrics["accuracy"] for metrics in comparison.metrics.values()]
    assert accuracies == pytest.approx([model.evaluate(rows)["accuracy"] for model in models])
    assert min(accuracies) > 0.8
    assert not comparison.notes
    assert LabelReader.from_training_data(models[0].bound_task, models[0].data).read(rows.select(["y"])).is_known.all()

"""Quantiles, several labels, tags, top-k and attributions in the estimators and on the command line."""

from __future__ import annotations

import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl._base.versions import create_dataframe
from sparkdl.cli.commands import predict, train
from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor
from tests.support.task_rows import FEATURES, fit_quickly, make_rows

pytestmark = pytest.mark.long

ROWS = make_rows(300)
PARAMS = {"featuresCol": FEATURES, "maxIter": 1, "numWorkers": 1, "attributionsCol": "why"}
SCORED = ROWS[:20]  # attributions run the network many times per row
SMALL = {"name": "tabular", "hidden": 8, "members": 2, "dim": 4}


def to_spark(spark, rows):
    return create_dataframe(spark, pa.Table.from_pandas(rows)).coalesce(1)


@pytest.fixture(scope="module")
def tagger():
    return fit_quickly(ROWS, "tags").with_invalid_rows_allowed()


@pytest.mark.parametrize(
    ("label", "loss", "target", "metric"),
    [("amount", "quantile", 0.5, "pinball"), (["visits", "amount"], "tweedie", "amount", "deviance")],
)
def test_regressor_predicts_and_explains_several_values(spark, tmp_path, label, loss, target, metric):
    estimator = NeuralNetworkRegressor(labelCol=label, loss=loss, attributionTarget=target, network=SMALL, **PARAMS)
    model = estimator.fit(to_spark(spark, ROWS))
    df = to_spark(spark, SCORED)
    model.save(str(tmp_path / "model"))
    scored = type(model).load(str(tmp_path / "model")).transform(df).collect()
    expected = model.trained.predict(SCORED)
    np.testing.assert_allclose([row.prediction.toArray() for row in scored], expected, rtol=1e-5)
    np.testing.assert_allclose([row.why_baseline + sum(row.why.values()) for row in scored], expected[:, 1], rtol=1e-5)
    assert model.evaluate(df)[f"{metric}/{target}"] > 0


def test_classifier_predicts_tags_and_top_k(spark):
    model = NeuralNetworkClassifier(labelCol="tags", topK=2, **PARAMS).fit(to_spark(spark, ROWS))
    scored = model.transform(to_spark(spark, SCORED)).collect()
    assert model.labels == ("a", "big", "up")
    assert [row.prediction for row in scored] == model.trained.predict_labels(SCORED).tolist()
    assert [row.topLabels for row in scored] == model.trained.predict_top_k(SCORED, 2)[0].tolist()


@pytest.mark.versions
def test_new_columns_are_null_for_skipped_rows(spark, tagger):
    rows = ROWS[:2].assign(x=[np.inf, 1.0])
    df = create_dataframe(spark, pa.Table.from_pandas(rows))
    skipped, valid = tagger.transform(df, top_k=2, attributions="why").collect()
    assert set(skipped[len(df.columns) :]) == {None}
    assert [valid.why[name] for name in FEATURES] == pytest.approx(tagger.explain(rows).values[1], abs=1e-5)
    assert valid.top_probabilities == pytest.approx(tagger.predict_top_k(rows, 2)[1][1], abs=1e-5)


@pytest.mark.usefixtures("spark")
@pytest.mark.parametrize("labels", ["--label up --label big", "--label tags"])
def test_commands_train_and_explain_multilabel_models(tmp_path, monkeypatch, capsys, labels):
    monkeypatch.chdir(tmp_path)
    ROWS.to_parquet(path := tmp_path / "rows.parquet")
    options = "--features x,size,shop --output model --set training.epochs=1 --set training.backend=threads"
    assert train.run(train.parse_args(f"--data {path} --test {path} {labels} {options}".split())) == 0
    assert ("f1_binary/big" if "tags" in labels else "accuracy/big") in capsys.readouterr().out
    SCORED.to_parquet(path := tmp_path / "new.parquet")
    options = "--top-k 1 --attributions --target up --baseline x=2"
    assert predict.run(predict.parse_args(f"model {path} {tmp_path}/out.csv {options}".split())) == 0
    first, model = pd.read_csv("out.csv").iloc[0], sparkdl.load("model")
    expected = model.explain(ROWS[:1], baseline={"x": 2}, target="up").values[0]
    assert list(json.loads(first.attributions).values()) == pytest.approx(expected, abs=1e-5)
    assert json.loads(first.top_labels) == model.predict_top_k(ROWS[:1], 1)[0][0].tolist()

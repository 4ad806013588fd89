"""Sentences, token ids and long lists as the input of a fit."""

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.columns.text.words import count_words, split_sentences
from tests.support.defaults import read_with

pytestmark = pytest.mark.usefixtures("one_core")

LSTM = {"name": "lstm_classifier", "units": 8, "layers": 1, "dim": 8}
TRANSFORMER = {"name": "transformer_classifier", "dim": 8, "heads": 1, "blocks": 1}
LISTS = [[1.0, 2.0, 3.0], [2.0], [3.0, 1.0], [1.0]] * 2


def fit(x, net, spec, epochs=1, **options):
    rows = pa.table({"x": x, "y": np.arange(len(x)) % 2})
    spec = sparkdl.DataSpec(["x"], "y", valid_fraction=0.0, **spec)
    return sparkdl.fit(rows, net, spec, training={"epochs": epochs}, workers=1, **options)


def declare(kind, **options):
    return {"columns": {"x": {"kind": kind, **options}}}


def test_sentences_split_into_words_punctuation_and_the_characters_of_unspaced_scripts():
    texts = pa.array(["Où, OK?", None, "我的卡", "ไทย ok"])
    assert split_sentences(texts).to_pylist() == [["où", ",", "ok", "?"], [], [*"我的卡"], [*"ไทย", "ok"]]
    assert count_words(texts).tolist() == [4, 0, 3, 4]


@pytest.mark.long
@pytest.mark.parametrize("net", [LSTM, TRANSFORMER, {"name": "list_gru", "units": 8}], ids=lambda net: net["name"])
def test_the_order_of_words_is_learned_and_rare_words_are_unseen(net, tmp_path, caplog):
    x = [f"{('Dog bites man', 'man bites dog')[i % 2]} null w{i}" for i in range(64)]
    fit(x, net, declare("words", length=50), epochs=100).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert {*model.data.preprocess.features[0].vocabulary.values.to_pylist()} == {"dog", "bites", "man", "null"}
    new = pa.table({"x": ["DOG bites man null today", "Man bites dog null today"]})
    assert model.predict_labels(new).tolist() == [0, 1]
    assert "vocabulary" not in caplog.text


def test_ids_that_occur_once_train_the_unseen_embedding():
    model = fit([[7, *range(100 * i + 100, 100 * i + 200)] for i in range(4)], LSTM, declare("categories", length=101))
    assert model.data.preprocess.features[0].vocabulary.values.to_pylist() == [7]


@pytest.mark.parametrize("padding", [0, -100])
def test_padded_ids_are_encoded_like_unpadded_ones(padding, caplog):
    lists = [[7, 5], [5], [], [9, 7, 5]] * 3
    padded = [[padding] * (i % 2) + ids + [padding] * (5 - i % 2 - len(ids)) for i, ids in enumerate(lists)]
    plain = fit(lists, LSTM, declare("categories", length=3))
    model = fit(padded, LSTM, declare("categories", length=3, padding=padding))
    assert model.data.preprocess.features[0].vocabulary.values.to_pylist() == [5, 7, 9]
    np.testing.assert_allclose(model.predict(pa.table({"x": padded})), plain.predict(pa.table({"x": lists})), atol=1e-6)
    assert "truncated" not in caplog.text


@pytest.mark.parametrize(
    ("net", "spec", "expected"),
    [
        ("mlp", declare("categories", length=2), "first 2 items. To read more, raise its length"),
        ("mlp", declare("sequence", length=2), "last 2 items. To read more, raise its length"),
        (LSTM, {"pad": True, "shape": (2, 1)}, "last 2 items. To read more, raise data.shape"),
    ],
)
def test_fits_and_predictions_count_the_cut_lists(net, spec, expected, caplog):
    model = fit(LISTS, net, spec)
    assert caplog.text.count(f"In 2 of 8 rows, column 'x' is truncated to its {expected}") == 1
    model.predict(pa.table({"x": LISTS[:3]}))
    assert f"In 1 of 3 rows, column 'x' is truncated to its {expected}" in caplog.text


@pytest.mark.parametrize(
    ("skips", "options", "trim"), [(True, {}, "start"), (True, {"padding": False}, "none"), (False, {}, "none")]
)
def test_new_fits_skip_the_padding_and_fine_tuning_keeps_the_network(skips, options, trim, tmp_path):
    with read_with(skips_padding=skips):
        model = fit(LISTS, LSTM | options, {})
    assert model.model.net.trim == trim
    model.save(tmp_path / "model")
    assert fit(LISTS, LSTM | options, {}, weights=tmp_path / "model").model.net == model.model.net


def test_spark_counts_the_cut_sentences_of_all_partitions(spark, caplog):
    rows = spark.createDataFrame([("a b " * (1 + i % 2), i % 2) for i in range(20)], "x string, y int").repartition(2)
    spec = sparkdl.DataSpec(["x"], "y", **declare("words", length=3))
    model = sparkdl.fit(rows, LSTM, spec, training={"epochs": 1}, workers=2)
    assert "In 10 of 20 rows, column 'x' is truncated to its first 3 items" in caplog.text
    assert model.transform(rows).where("prediction is not null").count() == 20

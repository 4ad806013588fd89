"""Training on text and image columns without Spark and without downloads."""

import functools
import shutil
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn, optim, pretrained, tuning
from sparkdl.columns.text.encoders import encoders_to_tensors, restore_encoders
from sparkdl.data import Category, DataInfo, Image, Text
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.storage.upgrade import upgrade
from sparkdl.strategies import AllReduce, ModelAveraging, ModelParallel, ParameterServer
from tests.support.pretrained import GOLDEN, make_images
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.usefixtures("one_core")

TRAIN, TEST = (pd.read_parquet(ROOT / "data" / "banking" / f"{part}.parquet") for part in ("train", "test"))
FEW = TRAIN[:32].assign(amount=np.arange(32.0), shop=list("abcd") * 8)
SMALL = Text(hash=1 << 13, dim=16)
KINDS = {"ngrams": SMALL} | {tune: Text(GOLDEN / "bert", tune) for tune in ("frozen", "lora", "full")}
MIXED = ("amount", "text", "shop")


def fit(kind, rows=FEW, net="tabular", features=("text",), epochs=1, training=(), **options):
    spec = sparkdl.DataSpec(features, "intent", columns={"text": kind} if kind else {})
    return sparkdl.fit(rows, net, spec, training={"epochs": epochs, **dict(training)}, **{"workers": 1} | options)


@functools.cache
def fit_mixed(name):
    return fit(KINDS[name], features=MIXED)


@functools.cache
def fit_frozen_in_bfloat16():
    return fit(KINDS["frozen"], training={"precision": "bfloat16"})


@pytest.mark.long
def test_free_text_is_detected_and_learned_with_default_settings():
    model = fit(None, TRAIN, epochs=2)
    assert model.data.preprocess.column_kinds == {"text": Text()}
    assert model.evaluate(TEST, 1)["accuracy"] > 0.93


@pytest.mark.parametrize("net", ["tabular", pytest.param("mlp", marks=pytest.mark.long)])
@pytest.mark.long
def test_text_and_other_columns_both_contribute(net):
    rows = TRAIN.assign(shop=np.resize(["a", "b"], len(TRAIN)))
    rows["intent"] = (rows.intent < "f").astype(str) + rows.shop
    model = fit(SMALL, rows[200:], net, ("shop", "text"), epochs=5)
    assert model.evaluate(rows[:200], 1)["accuracy"] > 0.9
    assert all(
        mean > 0.5 for _, mean, _ in model.importance(rows[:200], repeats=1, workers=1).list_feature_importances()
    )


def test_a_model_that_read_text_as_categories_keeps_doing_so(tmp_path):
    fit(Category()).save(tmp_path / "old")
    assert fit(None, weights=tmp_path / "old").data.preprocess.column_kinds == {"text": Category()}


@pytest.mark.parametrize("is_earlier", [False, True])
def test_ngrams_read_the_whole_text_unless_a_stored_model_did_not(is_earlier, tmp_path):
    model = fit(SMALL)
    if is_earlier:
        record = model.data.to_json()
        del record["reading"]["splits_by_prompt"]
        model = replace(model, data=DataInfo.from_json(upgrade("model", {"data": record, "history": []})["data"]))
    model.save(tmp_path / "model")
    first, second = sparkdl.load(tmp_path / "model").predict(["my " * 1000 + end for end in ("card", "fee")])
    assert np.array_equal(first, second) == is_earlier == (not model.data.spec.reading.splits_by_prompt)


@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_frozen_encoder_reads_the_whole_text_unless_a_stored_model_did_not(is_earlier, tmp_path):
    model = fit_mixed("frozen")
    if is_earlier:
        record = model.data.to_json()
        del record["reading"]["recognizes_copies"]
        data = DataInfo.from_json(upgrade("model", {"data": record, "history": []})["data"])
        model = replace(model, data=restore_encoders(data, encoders_to_tensors(model.data)))
    model.save(tmp_path / "model")
    rows = FEW.loc[[0, 0]].assign(text=["my " * 1000 + end * 50 for end in ("card ", "fee ")])
    first, second = sparkdl.load(tmp_path / "model").predict(rows)
    assert np.allclose(first, second, atol=1e-7) == is_earlier


def test_a_frozen_encoder_averages_the_windows_of_long_texts():
    encoder = pretrained.load(GOLDEN / "bert")
    room = encoder.in_shape[0] - 2
    windows = ["card " * room, "bad " * (room // 2)]
    rows = pd.DataFrame({"text": ["".join(windows)] * 3 + ["good"], "intent": list("abab")})
    feature = fit(KINDS["frozen"], rows).data.preprocess.features[0]
    long = np.average(encoder.encode(windows), axis=0, weights=[room + 2, room // 2 + 2])
    np.testing.assert_allclose(feature.mean, (3 * long + encoder.encode(["good"])[0]) / 4, atol=1e-5)


def test_a_pair_that_exceeds_the_limit_only_together_is_counted(caplog):
    rows = pd.DataFrame({"a": ["my card " * 2, "my card"], "b": ["bad fee", "my card card"], "y": ["p", "q"]})
    net = {"name": str(GOLDEN / "bert"), "max_length": 8}
    sparkdl.fit(rows, net, label="y", features=["a", "b"], epochs=1, workers=1)
    assert "In 1 of 2 rows, column 'a' is truncated" in caplog.text
    assert "column 'b' is truncated" not in caplog.text


@pytest.mark.parametrize("name", ["ngrams", "frozen", "full"])
@pytest.mark.quick_sample
def test_blank_text_is_missing_and_long_text_is_truncated_and_counted(name, caplog):
    texts = [None, "", " \n", "good " * 8 + "card", "good " * 10**5, "bad card"]
    kind = Text(KINDS[name].encoder, KINDS[name].tune, max_length=6, hash=64)
    rows = pd.DataFrame({"text": texts, "intent": list("aaabbc")})
    model = fit(kind, rows, valid=rows)
    assert "In 4 of 12 rows, column 'text' is truncated to fit the model's max_length of 6" in caplog.text
    p = model.predict(rows)
    assert "In 2 of 6 rows, column 'text' is truncated" in caplog.text
    np.testing.assert_allclose(p, p[[0, 0, 0, 3, 3, 5]], atol=1e-5)
    assert len(np.unique(p[[0, 3, 5]], axis=0)) == 3
    one_by_one = [model.predict({"text": [text]})[0] for text in [np.nan, *texts[1:]]]
    np.testing.assert_allclose(one_by_one, p, atol=1e-5)


@pytest.mark.parametrize("tune", ["frozen", "lora", pytest.param("full", marks=pytest.mark.long)])
@pytest.mark.quick_sample
def test_saved_model_predicts_and_trains_without_the_original_encoder(tune, tmp_path):
    source = shutil.copytree(GOLDEN / "bert", tmp_path / "bert")
    kind, revision = Text(source, tune), pretrained.load(source).revision
    model = fit(kind, features=MIXED)
    model.save(tmp_path / "model")
    shutil.rmtree(source)
    loaded = sparkdl.load(tmp_path / "model")
    assert loaded.data.encoders["text"].revision == revision
    np.testing.assert_array_equal(loaded.predict(FEW), model.predict(FEW))
    again = fit(kind, features=MIXED, weights=tmp_path / "model", optimizer=optim.SGD(1e-12))
    np.testing.assert_allclose(again.predict(FEW), model.predict(FEW), atol=1e-5)
    (tmp_path / "model" / "encoders.safetensors").write_bytes(b"partial")
    with pytest.raises(ModelFormatError, match="missing or incomplete"):
        sparkdl.load(tmp_path / "model")


def test_frozen_encoder_runs_once_per_row(monkeypatch):
    counts, embed = [], pretrained.Encoder.embed_preprocessed
    monkeypatch.setattr(
        pretrained.Encoder, "embed_preprocessed", lambda self, x: counts.append(len(x)) or embed(self, x)
    )
    rows = FEW.assign(text=["card " * 40, *FEW.text[1:].str[:25]])  # the first has two windows
    fit(KINDS["frozen"], rows, epochs=3, valid=rows[1:9])  # a random split of such rare classes would be corrected
    assert sum(counts) == len(rows) + 1 + 8


def test_a_frozen_encoder_follows_the_precision_of_the_model(tmp_path):
    model = fit_frozen_in_bfloat16()
    model.save(tmp_path / "model")
    rounded = sparkdl.load(tmp_path / "model").get_encoder().encode(["a lost card"])
    exact = model.with_precision("float32").get_encoder().encode(["a lost card"])
    assert 1e-5 < np.abs(rounded - exact).max() < 0.05
    means = [each.data.preprocess.features[0].mean for each in (model, fit(KINDS["frozen"]))]
    assert 1e-6 < np.abs(np.subtract(*means)).max() < 0.05


def test_a_frozen_encoder_reads_the_training_rows_in_the_precision_of_every_kind_of_fit(monkeypatch):
    training = {"epochs": 1, "precision": "bfloat16"}
    rounded = fit_frozen_in_bfloat16()
    seen, embed = [], pretrained.Encoder.embed_preprocessed
    monkeypatch.setattr(
        pretrained.Encoder, "embed_preprocessed", lambda self, x: seen.append(self.precision) or embed(self, x)
    )
    fit(rounded.data.spec.columns["text"])
    assert set(seen) == {"float32"}
    seen.clear()
    tuning.distill(rounded, FEW, "tabular", training={"epochs": 1}, workers=1)
    assert set(seen) == {"float32"}
    seen.clear()
    spec = sparkdl.DataSpec("text", "intent", columns={"text": KINDS["frozen"]})
    tuning.fit_ensemble(FEW, "tabular", spec, 2, training=training, slots=1)
    assert set(seen) == {"bfloat16"}


@pytest.mark.parametrize("name", ["ngrams", "frozen", "lora", pytest.param("full", marks=pytest.mark.long)])
@pytest.mark.quick_sample
def test_resumed_fit_equals_an_uninterrupted_one(name, tmp_path):
    options = {"kind": KINDS[name], "schedule": optim.ConstantRate()}
    fit(**options, checkpoints=tmp_path)
    resumed, whole = fit(**options, epochs=2, checkpoints=tmp_path), fit(**options, epochs=2)
    assert 2 * resumed.updates == whole.updates
    np.testing.assert_array_equal(resumed.predict(FEW), whole.predict(FEW))


def fit_bag_of_words(**options):
    def build(shape, classes):
        nodes = [nn.Node("bag", "text", nn.EmbeddingBag(SMALL.hash, 16))]
        return nn.Sequential([nn.Graph(nodes, ["bag", "amount"], shape.parts), nn.Dense(classes)])

    rows = TRAIN[:65].assign(amount=1)
    return fit(SMALL, rows, build, ("amount", "text"), optimizer=optim.SGD(0.5), **options)


@pytest.fixture(scope="module")
def densely_updated():
    return fit_bag_of_words(training={"embedding_updates": "dense"})


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"strategy": AllReduce()},
        {"strategy": AllReduce(shard_tables=True)},
        {"strategy": ParameterServer("bsp")},
        {"strategy": ModelAveraging(1)},
        {"strategy": ModelParallel(2)},
        {"training": {"virtual_workers": 4}},
    ],
    ids=["tree", "allreduce", "sharded", "server", "averaging", "pipeline", "virtual"],
)
@pytest.mark.quick_sample
def test_two_workers_match_dense_updates_on_one(options, densely_updated):
    np.testing.assert_allclose(fit_bag_of_words(workers=2, **options).params, densely_updated.params, atol=1e-6)


@pytest.mark.parametrize("tune", ["frozen", "full"])
@pytest.mark.quick_sample
def test_images_of_any_size_are_learned_and_corrupt_ones_reported(tune):
    rows = pd.DataFrame({"text": [*make_images(), None] * 10, "intent": list("abcd") * 10})
    model = fit(Image(GOLDEN / "resnet", tune), rows, epochs=8 if tune == "frozen" else 1)
    assert model.predict_labels(rows[:4]).tolist() == list("abcd")
    corrupt = {"text": [b"junk", rows.text[1]]}
    assert model.with_invalid_rows_allowed().predict_labels(corrupt).tolist() == [None, "b"]
    with pytest.raises(DataError, match="not an image"):
        model.predict(corrupt)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Text(GOLDEN / "resnet"), "encodes image data"),
        (Image(GOLDEN / "resnet", "lora"), "needs a transformer"),
        (Text(GOLDEN), "config.json"),
        ({"kind": "text", "tune": "full"}, "Name one in encoder"),
        ("image", "needs an encoder"),
    ],
)
def test_unusable_encoder_is_reported_before_the_data_is_opened(kind, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        fit(kind, tmp_path / "absent.parquet")


def test_unsupported_network_and_onnx_export_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match="cannot read column 'text'"):
        fit(SMALL, net="dlrm", features=MIXED)
    with pytest.raises(ValueError, match="no ONNX equivalent"):
        fit_mixed("ngrams").save_onnx(tmp_path / "model.onnx")


def test_report_shows_misclassified_texts(tmp_path):
    rows = FEW.assign(text="where is my parcel")
    fit_mixed("ngrams").report(rows).save(tmp_path / "report.html")
    assert "where is my parcel" in (tmp_path / "report.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", ["ngrams", pytest.param("lora", marks=pytest.mark.long)])
def test_ensemble_of_text_models_survives_saving(name, tmp_path):
    spec = sparkdl.DataSpec("text", "intent", columns={"text": KINDS[name]})
    model = tuning.fit_ensemble(FEW, "tabular", spec, 2, training={"epochs": 1}, slots=1)
    model.save(tmp_path / "model")
    np.testing.assert_array_equal(sparkdl.load(tmp_path / "model").predict(FEW), model.predict(FEW))


@pytest.mark.parametrize(
    ("net", "name", "key"), [("tabular", "lora", "data.columns.text"), (str(GOLDEN / "bert"), None, "model")]
)
def test_a_fit_whose_texts_are_mostly_cut_needs_max_length(net, name, key):
    rows = pd.DataFrame({"text": ["card", "fee", "my card " * 40, "my fee " * 40, "the " * 80], "intent": [*"ababa"]})
    with pytest.raises(DataError, match=f"3 of 5 texts .* set {key}.max_length = 32"):
        fit(KINDS.get(name), rows, net)
    assert fit(KINDS.get(name), rows[:4], net).predict(rows[2:]).shape == (3, 2)
    assert fit(KINDS.get(name), rows.assign(text="the " * 50), net).predict(rows).shape == (5, 2)
    given = (replace(KINDS[name], max_length=32), net) if name else (None, {"name": net, "max_length": 32})
    assert fit(given[0], rows, given[1]).predict(rows).shape == (5, 2)

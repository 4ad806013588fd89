"""A pretrained model's name or folder is a network at every entry point."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import DataSpec, pretrained
from sparkdl.__main__ import main
from sparkdl.config.choices import names_pretrained_model
from sparkdl.config.settings import RunOptions
from sparkdl.errors import ConfigError
from sparkdl.ml import NeuralNetworkClassifier
from tests.support.defaults import patch_options
from tests.support.pretrained import GOLDEN, make_images

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
RESNET = str(GOLDEN / "resnet")
QUIET = {"training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
ROWS = pd.DataFrame(
    {
        "id": [f"r{i}" for i in range(24)],
        "text": ["my card is good", "the fee is bad", "why has the card not"] * 8,
        "amount": range(24),
        "topic": ["card", "fee", "late"] * 8,
    }
)


def fit(rows=ROWS, net=BERT, **options):
    return sparkdl.fit(rows, net, **{"label": "topic", "epochs": 1, "workers": 1} | QUIET | options)


@pytest.fixture(scope="module")
def model():
    return fit()


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *[(name, True) for name in ("owner/model", "bert-base-uncased", "roberta-base", "hdfs:///models/m", BERT)],
        *[(name, False) for name in ("resnet18", "ResNet18", "resnet-18", "lstm-classifier", "tabluar", "churn")],
    ],
)
def test_zoo_names_and_their_misspellings_are_no_pretrained_models(name, expected):
    assert names_pretrained_model(name) == expected


def test_the_short_call_reads_the_text_column(model):
    assert model.data.spec.features == ("text",)
    assert model.settings["model.name"].value == BERT
    assert model.predict_labels(ROWS).tolist() == ROWS["topic"].tolist()


def test_the_encoder_of_a_classifier_comes_without_the_head_and_says_so(model, tmp_path, caplog):
    encoder = model.get_encoder()
    encoder.export(tmp_path / "encoder")
    assert "lacks the head that predicts 'topic'" in caplog.text
    np.testing.assert_allclose(pretrained.load(tmp_path / "encoder").encode(["my card"]), encoder.encode(["my card"]))


def test_an_export_returns_as_the_same_model(model, tmp_path):
    model.save_pretrained(tmp_path / "out")
    again = sparkdl.from_pretrained(tmp_path / "out", "text", label="topic")
    assert again.classes == model.classes
    assert again.evaluate(ROWS) == pytest.approx(model.evaluate(ROWS), abs=1e-5)
    with pytest.raises(ConfigError, match="overwrite"):
        model.save_pretrained(tmp_path / "out")


@pytest.mark.parametrize("classes", [(1, 2, 3), (False, True, True), ("0", "1", "2")])
def test_an_export_keeps_the_type_of_its_classes(classes, tmp_path):
    fit(ROWS.assign(topic=classes * 8)).save_pretrained(tmp_path / "out")
    assert repr(sparkdl.from_pretrained(tmp_path / "out", "text").classes) == repr(tuple(sorted(set(classes))))


def test_a_model_trains_further_without_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(BERT, "pretrained")
    fit(net="pretrained").save("model")
    shutil.rmtree("pretrained")
    assert fit(net=None, weights="model").predict_labels(ROWS).tolist() == ROWS["topic"].tolist()


@pytest.mark.parametrize("loss", [None, "binary_cross_entropy"])
def test_a_reranker_keeps_its_head_for_binary_labels(loss, tmp_path):
    rows = ROWS.assign(topic=[0, 1, 1] * 8)
    reranker = fit(rows, loss="binary_cross_entropy")
    reranker.save_pretrained(tmp_path / "out")
    model = fit(rows.assign(topic=1 - rows.topic), str(tmp_path / "out"), loss=loss, lr=1e-12)
    np.testing.assert_allclose(model.predict(rows).reshape(24, -1)[:, -1], reranker.predict(rows).ravel(), atol=1e-4)


@pytest.mark.parametrize("other", [["2024-01-05 10:00:00", "2024-02-05 10:00:00"], ["New York City", "web"]])
def test_a_time_or_a_category_does_not_become_half_of_a_pair(other, caplog):
    rows = ROWS.assign(text=[f"why has the card number {i} not come" for i in range(24)], other=other * 12)
    assert fit(rows).data.spec.features == ("text",)
    assert "To choose one text or a pair" in caplog.text


def test_a_model_with_another_head_names_what_can_be_exported(tmp_path):
    spec = DataSpec(["text"], "topic", columns={"text": {"kind": "text", "encoder": BERT, "tune": "full"}})
    with pytest.raises(ConfigError, match=r"get_encoder\(\)\.export"):
        sparkdl.fit(ROWS, "tabular", spec, epochs=1, workers=1, **QUIET).save_pretrained(tmp_path / "out")


@pytest.mark.parametrize(
    ("net", "options", "message"),
    [
        (BERT, {"features": ["text", "id", "amount"]}, "two for pairs.*amount"),
        ({"name": BERT, "size": 32}, {}, r"model\.size"),
        ({"name": BERT, "tune": "half"}, {}, "lora"),
        (BERT, {"spec": {"columns": {"text": "category"}}}, r"data\.columns"),
        (BERT, {"effort": "best"}, "default model"),
        ("resnet-18", {}, "resnet18"),
        ("resnet18", {"weights": "IMAGENET1K_V2"}, "encoder"),
        ({"name": "resnet18", "pretrained": True}, {}, "encoder"),
    ],
)
def test_unsuitable_requests_are_explained(net, options, message):
    with pytest.raises(ConfigError, match=message):
        fit(net=net, **options)


@pytest.mark.long
@pytest.mark.parametrize("features", [["text"], ["text", "id"]])
def test_freeze_true_names_a_pattern_that_trains_only_the_head(features):
    with pytest.raises(TypeError, match=r'freeze="\*encoder\*"'):
        fit(freeze=True)
    specs = []
    fit(features=features, freeze="*encoder*", on_start=specs.append)
    assert specs[0].model.layout.num_trainable == (16 + 1) * len(specs[0].info.classes)


def test_the_keyword_text_names_features():
    with pytest.raises(TypeError, match="features="):
        fit(text="text")


def test_the_export_of_a_pair_model_asks_for_token_types(tmp_path):
    fit(features=["text", "id"]).save_pretrained(tmp_path / "out")
    assert "token_type_ids" in json.loads((tmp_path / "out/tokenizer_config.json").read_text())["model_input_names"]


def test_pairs_are_read_together(tmp_path):
    words = ["card", "fee"]
    rows = pd.DataFrame([(f"my {a} is", f"the {b} has", a < b) for a in words for b in words] * 8, columns=[*"aby"])
    model = fit(rows, label="y", epochs=5)
    model.save(tmp_path / "model")
    assert sparkdl.load(tmp_path / "model").evaluate(rows)["accuracy"] == 1


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "model_averaging", "gossip"])
def test_each_job_type_fine_tunes_and_resumes(strategy, tmp_path):
    options = {"strategy": strategy, "workers": 2, "checkpoints": tmp_path, "schedule": "constant", "lr": 1e-5}
    fit(**options)
    model = fit(epochs=2, **options)
    assert model.updates == 2
    assert model.evaluate(ROWS)["accuracy"] == 1


def get_tuning(model):
    return model.data.spec.columns["text"].tune


@pytest.mark.parametrize(
    ("options", "tune"),
    [
        ({"lr": 5e-5}, "full"),
        ({"optimizer": sparkdl.optim.AdamW(2e-5), "schedule": "cosine"}, "full"),
        ({"lr": 1e-4}, "lora"),
        ({"lr": 2e-5, "net": {"name": BERT, "tune": "lora"}}, "lora"),
        ({"lr": 2e-5, "schedule": sparkdl.optim.OneCycle(max_factor=50)}, "lora"),
        ({"optimizer": sparkdl.optim.AdamW(2e-5, rates={"*/lora_?": 20})}, "lora"),
    ],
)
def test_a_rate_for_all_weights_tunes_all_weights(options, tune):
    assert get_tuning(fit(**options)) == tune


def test_further_training_keeps_the_way_of_tuning(model):
    full = fit(lr=2e-5)
    assert full.settings["model.tune"][:2] == ("full", "the learning rate")
    spec = DataSpec(["text"], "topic")
    assert get_tuning(fit(weights=full, spec=spec, label=None, lr=2e-5)) == "full"
    assert get_tuning(fit(weights=full)) == "full"
    assert get_tuning(fit(weights=model, spec=spec, label=None, lr=2e-5)) == "lora"


def test_a_checkpoint_with_adapters_at_a_low_rate_resumes(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch_options(patch, RunOptions, rate_chooses_tuning=False)
        fit(lr=2e-5, checkpoints=tmp_path)
    resumed = fit(lr=2e-5, checkpoints=tmp_path, epochs=2)
    assert (get_tuning(resumed), resumed.updates) == ("lora", 2)


@pytest.mark.long
def test_a_search_over_rates_for_all_weights_tunes_all_weights():
    spec = DataSpec(["text"], "topic")
    options = {"valid": ROWS, "sampler": "grid", "slots": 1, "training": {"epochs": 1}}
    result = sparkdl.tuning.search(ROWS, BERT, spec, {"optimizer.lr": [2e-5, 5e-5]}, **options)
    assert get_tuning(result.model) == "full"


@pytest.mark.long
def test_a_search_varies_the_options_of_the_model():
    from sparkdl.tuning import search

    spec = DataSpec(["text"], "topic", valid_fraction=0.3)
    rows = ROWS.assign(text=ROWS.text + ROWS.id)
    result = search(rows, BERT, spec, {"model.tune": ["full", "lora"]}, sampler="grid", training={"epochs": 1})
    assert sorted(record.trial.values["model.tune"] for record in result.records) == ["full", "lora"]


@pytest.mark.long
@pytest.mark.parametrize("form", ["flags", "file"])
def test_the_command_line_fine_tunes_on_a_folder_of_photos(form, tmp_path):
    for name, content in zip("abc", make_images(), strict=True):
        (tmp_path / "photos" / name).mkdir(parents=True)
        for i in range(3):
            (tmp_path / "photos" / name / f"{i}.png").write_bytes(content)
    (tmp_path / "job.toml").write_text(
        f'[data]\ntrain = "photos"\nfeatures = ["image"]\nlabel = "label"\n[model]\nname = {json.dumps(RESNET)}\n'
    )
    source = {
        "flags": ["--data", tmp_path / "photos", "--output", tmp_path / "model", f"--set=model.name={RESNET}"],
        "file": [tmp_path / "job.toml"],
    }
    settings = ["--set", f"output.model={tmp_path / 'model'}", "--set", "training.epochs=1"]
    assert main(["train", *map(str, source[form]), *settings]) == 0
    assert sparkdl.load(tmp_path / "model").predict_labels({"image": make_images()}).tolist() == [*"abc"]


@pytest.mark.long
def test_a_rate_in_a_file_keeps_the_rest_of_the_recipe(model, tmp_path, monkeypatch):
    monkeypatch.chdir(GOLDEN)  # as for a column's encoder, a relative folder starts from the working directory
    ROWS.to_parquet(tmp_path / "rows.parquet")
    (tmp_path / "job.toml").write_text(
        'model = "bert"\noptimizer.lr = 0.01\ntraining.epochs = 1\noutput.model = "model"\n'
        '[data]\ntrain = "rows.parquet"\nfeatures = ["text"]\nlabel = "topic"\n'
    )
    assert main(["train", str(tmp_path / "job.toml")]) == 0
    settings = sparkdl.load(tmp_path / "model").settings
    assert settings["optimizer.lr"].value == 0.01
    assert settings["optimizer.name"].value == model.settings["optimizer.name"].value


def test_the_estimator_takes_the_name_and_the_model_scores_in_sql(spark, tmp_path):
    df = spark.createDataFrame(ROWS)
    NeuralNetworkClassifier(network=BERT, featuresCol="text", labelCol="topic", maxIter=1).save(str(tmp_path / "stage"))
    fitted = NeuralNetworkClassifier.load(str(tmp_path / "stage")).fit(df)
    fitted.trained.save_pretrained(tmp_path / "out")
    udf = sparkdl.from_pretrained(tmp_path / "out", "text").predict_udf()
    assert df.where(udf("text") == df.topic).count() == len(ROWS)

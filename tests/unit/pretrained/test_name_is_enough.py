"""A finished model that was loaded by its name alone: its inputs, its other uses, and remedies for foreign calls."""

import io
import json

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl.__main__ import main
from sparkdl.api.inference.open_columns import bind_columns
from sparkdl.cli.commands.serve import _load_folder
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from sparkdl.tracking import MlflowRun
from tests.support.installation import link_requirements, run
from tests.support.pretrained import GOLDEN, TEXTS, make_images

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
LLAMA = str(GOLDEN / "llama")
QUIET = {"workers": 1, "epochs": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
TOPICS = ["card", "why", "fee", "why", "why"]
ROWS = pd.DataFrame({"id": list("abcde"), "review": TEXTS, "topic": TOPICS})
PAIRS = list(zip(TEXTS, TEXTS[::-1], strict=True))


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """Finished models in the format of transformers."""
    words = pd.DataFrame({"x": [["my", "card", "fee"]] * 8, "y": [["O", "B-A", "I-A"]] * 8})
    fits = {
        "classifier": (ROWS[["review", "topic"]].set_axis(["x", "y"], axis=1), BERT, {}),
        "reranker": (
            pd.DataFrame(PAIRS, columns=["a", "b"]).assign(y=[0, 1, 0, 1, 1]),
            BERT,
            {"loss": "binary_cross_entropy"},
        ),
        "tagger": (words, BERT, {"epochs": 20, "lr": 0.01}),
        "photos": (pd.DataFrame({"x": make_images() * 2, "y": ["a", "b"] * 3}), str(GOLDEN / "resnet"), {}),
    }
    root = tmp_path_factory.mktemp("finished")
    for name, (rows, net, options) in fits.items():
        sparkdl.fit(rows, net, label="y", **QUIET | options).save_pretrained(root / name)
    return {name: str(root / name) for name in fits}


@pytest.fixture(scope="module")
def classifier(folders):
    return sparkdl.from_pretrained(folders["classifier"])


@pytest.fixture(scope="module")
def named(folders):
    return sparkdl.from_pretrained(folders["classifier"], "review", label="topic")


def write_csv(folder):
    ROWS.to_csv(folder / "rows.csv", index=False)
    return str(folder / "rows.csv")


@pytest.mark.parametrize(
    "make",
    [
        lambda folder: TEXTS,
        lambda folder: ROWS,
        lambda folder: ROWS["review"],
        lambda folder: ROWS.rename(columns={"review": "Text"}).assign(title=TEXTS[::-1]),
        lambda folder: ROWS.assign(mixed=[1, "a", None, 2.0, ()]),
        lambda folder: {"sentence": TEXTS},
        lambda folder: ROWS.to_dict("records"),
        write_csv,
    ],
)
def test_the_only_suitable_column_is_the_input(classifier, named, make, tmp_path):
    np.testing.assert_array_equal(classifier.predict(make(tmp_path)), named.predict(ROWS))


def test_several_suitable_columns_are_refused(classifier):
    with pytest.raises(DataError, match=r"got review, title\. Name the input .*features="):
        classifier.predict(ROWS.assign(title=TEXTS))
    with pytest.raises(DataError, match="got short, product"):
        classifier.predict(pd.DataFrame({"short": ["bad", "not good"], "product": ["my card has the fee"] * 2}))


def test_a_named_column_is_never_replaced(folders, named):
    model = sparkdl.from_pretrained(folders["classifier"], "text")
    np.testing.assert_array_equal(model.predict({"text": TEXTS, "text_pair": TEXTS}), named.predict(ROWS))
    with pytest.raises(DataError, match="'text'"):
        model.predict(ROWS)


def test_every_use_finds_the_column(classifier, named):
    np.testing.assert_array_equal(classifier.predict(x=ROWS), named.predict(ROWS))
    metrics = sparkdl.compare([classifier, named], ROWS, label="topic").metrics
    assert metrics["model 1"] == metrics["model 2"]
    for options in ({}, {"features": "review"}):
        assert sparkdl.fit(ROWS, weights=classifier, label="topic", **options, **QUIET).data.spec.features == (
            "review",
        )


def test_a_threshold_applies_to_the_column_that_is_found(classifier):
    for label in classifier.classes:
        assert {*classifier.with_threshold(0.0, positive=label).predict_labels(ROWS)} == {label}


def test_an_export_names_the_threshold_that_it_loses(classifier, tmp_path, caplog):
    classifier.with_threshold(0.125, positive=classifier.classes[0]).save_pretrained(tmp_path / "model")
    assert "0.125" in caplog.text


def test_a_row_without_input_is_not_evaluated(named):
    rows = pd.concat([ROWS, ROWS.assign(review=None)])
    assert named.evaluate(rows) == named.evaluate(ROWS)
    assert sparkdl.compare([named, named], rows).rows == len(ROWS)


NOT_PATHS = ["win a prize at http://example.org/", "I cannot open the invoice.zip", "love/hate this new phone"]


@pytest.mark.parametrize(
    "text", ["why", "my card has not arrived", "is 1/2 of the fee wrong?", "how to read data.csv?", *NOT_PATHS]
)
def test_one_string_is_one_text(classifier, text):
    np.testing.assert_array_equal(classifier.predict(text), classifier.predict([text]))


@pytest.mark.parametrize("path", ["rows.csv", "data/rows", "my rows.parquet", "rows.ndjson", "Test Data/rows"])
def test_a_missing_path_is_no_text(classifier, path):
    with pytest.raises(DataError, match=path):
        classifier.predict(path)


@pytest.mark.parametrize("kind", ["classifier", "reranker"])
def test_pairs_are_read_in_any_form(folders, kind):
    frame = pd.DataFrame(PAIRS, columns=["text", "text_pair"])
    expected = sparkdl.from_pretrained(folders[kind], ["a", "b"]).predict(frame.set_axis(["a", "b"], axis=1))
    for pairs in (PAIRS, list(map(list, PAIRS)), frame):
        np.testing.assert_array_equal(sparkdl.from_pretrained(folders[kind]).predict(pairs), expected)


def test_named_tuples_are_matched_by_name_and_not_as_pairs(folders):
    model = sparkdl.from_pretrained(folders["reranker"], ["query", "passage"])
    rows = list(pd.DataFrame(PAIRS, columns=["query", "passage"])[["passage", "query"]].itertuples(index=False))
    np.testing.assert_array_equal(model.predict(rows), model.predict(PAIRS))
    np.testing.assert_array_equal(model.predict(rows[0]), model.predict(PAIRS[0]))


def test_a_reranker_reads_the_query_first(folders):
    model = sparkdl.from_pretrained(folders["reranker"])
    frame = pd.DataFrame(PAIRS, columns=["query", "passage"])[["passage", "query"]]
    np.testing.assert_array_equal(model.predict(frame), model.predict(PAIRS))
    short = frame.assign(query="my card", source="web")
    np.testing.assert_array_equal(model.predict(short), model.predict([("my card", text) for text in frame["passage"]]))
    with pytest.raises(DataError, match="features="):
        model.predict(short.assign(query="card"))


def test_a_language_model_takes_one_prompt_or_one_chat():
    model = sparkdl.from_pretrained(LLAMA).with_generation(max_new_tokens=3)
    expected = model.predict_labels(["why"]).tolist()
    for prompt in ("why", [{"role": "user", "content": "why"}], pd.DataFrame({"question": ["why"]})):
        assert model.predict_labels(prompt).tolist() == expected


@pytest.mark.parametrize(
    ("columns", "features"),
    [
        ({"messages": [[{"role": "user", "content": "why"}]]}, ["messages"]),
        ({"conversations": ['[{"from": "human", "value": "why"}]']}, ["conversations"]),
        ({"system": ["my card"], "input": ["the fee"], "instruction": ["why"]}, ["instruction", "input", "system"]),
        ({"question": ["the fee"], "prompt": ["why"]}, ["prompt"]),
    ],
)
def test_a_language_model_reads_the_columns_that_a_fit_would(columns, features):
    rows = pd.DataFrame({"company": ["Corner Grocery Store"], **columns})
    found, named = (sparkdl.from_pretrained(LLAMA, each).with_generation(max_new_tokens=4) for each in (None, features))
    assert bind_columns(found, rows)[0].data.spec.features == tuple(features)
    assert found.predict_labels(rows).tolist() == named.predict_labels(rows).tolist()


def test_a_photo_may_be_an_image_of_pillow(folders):
    model = sparkdl.from_pretrained(folders["photos"])
    files = make_images()
    expected = model.predict(pd.DataFrame({"photo": files, "name": list("abc")}))
    np.testing.assert_array_equal(model.predict([Image.open(io.BytesIO(file)) for file in files]), expected)
    turned = io.BytesIO()
    orientation = Image.Exif()
    orientation[0x112] = 6
    Image.open(io.BytesIO(files[0])).save(turned, "PNG", exif=orientation)
    np.testing.assert_array_equal(model.predict([Image.open(turned), None]), model.predict([turned.getvalue(), None]))


def test_a_model_without_a_head_gives_embeddings(tmp_path):
    sparkdl.from_pretrained(BERT).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    expected = sparkdl.pretrained.load(BERT).encode(TEXTS)
    np.testing.assert_allclose(model.predict(ROWS), expected, atol=1e-5)
    np.testing.assert_allclose(model.embed(TEXTS), expected, atol=1e-5)


@pytest.mark.parametrize("kind", ["classifier", "tagger"])
def test_a_row_without_input_gets_no_prediction(folders, kind):
    model = sparkdl.from_pretrained(folders[kind])
    first, middle, last = model.predict_labels([None, "my card", None])
    assert (first, last) == (None, None)
    assert middle == model.predict_labels("my card")[0]


def test_an_empty_word_is_no_entity(folders):
    version = load_version("1", sparkdl.from_pretrained(folders["tagger"]))
    rows = [{"text": ["my", "card", "", "fee"]}, {"text": ["", " "]}]
    spans = version.predict(Query(rows, {"named": True}))["spans"]
    assert all(span["text"].strip() == span["text"] != "" for span in spans[0])
    assert (len(spans[0]) > 0, len(spans[1])) == (True, 0)


def test_the_label_of_an_evaluation_may_have_any_name(classifier, named):
    assert classifier.evaluate(ROWS, label="topic") == named.evaluate(ROWS)
    assert named.evaluate(ROWS.rename(columns={"topic": "truth"}), label="truth") == named.evaluate(ROWS)


def test_predict_renames_the_entities_beside_a_column_of_spans(folders, tmp_path):
    pd.DataFrame({"text": ["my card fee"], "spans": ["theirs"]}).to_parquet(tmp_path / "in.parquet")
    assert main(["predict", folders["tagger"], str(tmp_path / "in.parquet"), str(tmp_path / "out.parquet")]) == 0
    (row,) = pd.read_parquet(tmp_path / "out.parquet").itertuples()
    assert (row.spans, [span["text"] for span in row.prediction_spans]) == ("theirs", ["card fee"])


def test_the_commands_open_a_folder_of_transformers(folders, named, tmp_path):
    data = write_csv(tmp_path)
    assert main(["predict", folders["classifier"], data, str(tmp_path / "out.csv")]) == 0
    assert pd.read_csv(tmp_path / "out.csv")["prediction"].tolist() == named.predict_labels(ROWS).tolist()
    assert main(["evaluate", folders["classifier"], data, "--label", "topic", "--json", str(tmp_path / "m.json")]) == 0
    assert json.loads((tmp_path / "m.json").read_text()) == pytest.approx(named.evaluate(ROWS))
    folder = folders["classifier"]
    assert main(["report", folder, f"{folder}/", "--data", data, "--label", "topic", "--output", f"{data}.html"]) == 0
    served = load_version(*_load_folder(folders["classifier"], False, False, ["review"]))
    assert list(served.predict(Query(ROWS.to_dict("records"), {}))) == named.predict_labels(ROWS).tolist()
    with pytest.raises(ModelFormatError, match="from_pretrained"):
        sparkdl.load(folders["classifier"])


def test_a_pipeline_takes_the_model_and_saves_its_stage(spark, classifier, named, tmp_path):
    from pyspark.ml import Pipeline, PipelineModel

    df = spark.createDataFrame([*ROWS.itertuples(index=False), ("f", None, "why")], list(ROWS)).coalesce(1)
    expected = [*named.predict_labels(ROWS), None]
    assert classifier.evaluate(df, label="topic") == pytest.approx(named.evaluate(ROWS))
    assert [row.prediction for row in Pipeline(stages=[classifier]).fit(df).transform(df).collect()] == expected
    Pipeline(stages=[classifier.to_stage(featuresCol="review")]).fit(df).save(str(tmp_path / "pipeline"))
    scored = PipelineModel.load(str(tmp_path / "pipeline")).transform(df)
    assert [row.predictedLabel for row in scored.collect()] == expected


def log_model(folders, kind, folder):
    """Log a finished model without a fit. Return the model, and the folder of the logged one."""
    model = sparkdl.from_pretrained((folders | {"embeddings": BERT, "answers": LLAMA})[kind])
    model = model.with_generation(max_new_tokens=3) if kind == "answers" else model
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        MlflowRun(f"sqlite:///{folder}/mlflow.db").log_model(model)
    (logged,) = folder.rglob("MLmodel")
    return model, logged.parent


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
@pytest.mark.parametrize("kind", ["classifier", "answers", "photos"])
def test_a_logged_model_needs_only_its_own_requirements(folders, kind, tmp_path):
    model, logged = log_model(folders, kind, tmp_path)
    rows = {model.data.spec.features[0]: make_images() if kind == "photos" else TEXTS}
    python = link_requirements(tmp_path / "env", (logged / "requirements.txt").read_text().splitlines()) / "python"
    program = (
        "import importlib.util, mlflow, pandas; assert not importlib.util.find_spec('pyspark'); "
        f"print(mlflow.pyfunc.load_model({str(logged)!r}).predict(pandas.DataFrame({rows!r})).tolist())"
    )
    assert run(python, "-c", program, cwd=tmp_path).strip() == str(model.predict_labels(rows).tolist())


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
@pytest.mark.parametrize("kind", ["classifier", "tagger", "embeddings", "answers"])
def test_spark_udf_of_mlflow_scores_a_logged_model(spark, folders, kind, tmp_path):
    import mlflow

    model, logged = log_model(folders, kind, tmp_path)
    score = mlflow.pyfunc.spark_udf(spark, str(logged), env_manager="local")
    df = spark.createDataFrame([("my card fee",), (None,)], ["review"]).coalesce(1)
    actual, missing = (row[0] for row in df.select(score("review")).collect())
    if kind == "embeddings":
        np.testing.assert_allclose(actual, model.predict("my card fee")[0], atol=1e-5)
    elif kind == "tagger":
        assert (actual.prediction, [span.text for span in actual.spans]) == (["O", "B-A", "I-A"], ["card fee"])
        assert (missing.prediction, missing.spans) == (None, [])
    else:
        assert actual == model.predict_labels("my card fee")[0]


def test_calling_a_model_names_the_method(classifier):
    with pytest.raises(TypeError, match="predict_labels"):
        classifier("why")


def test_an_encoder_takes_a_lora_rank(tmp_path):
    sparkdl.fit(ROWS, {"name": BERT, "lora_rank": 3}, label="topic", **QUIET).save(tmp_path / "model")
    shapes = sparkdl.load(tmp_path / "model").model.layout.shapes()
    assert {shape[1] for name, shape in shapes.items() if name.endswith("lora_A")} == {3}
    with pytest.raises((ConfigError, ValueError), match='lora_rank needs tune="lora"'):
        sparkdl.fit(ROWS, {"name": BERT, "lora_rank": 3, "tune": "full"}, label="topic", **QUIET)


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_a_logged_tagger_returns_the_same_type_in_a_task_as_on_the_driver(spark, folders, tmp_path):
    _, logged = log_model(folders, "tagger", tmp_path)

    def describe(frames):
        import mlflow

        for frame in frames:
            yield frame.assign(text=repr(mlflow.pyfunc.load_model(str(logged)).predict(frame)))

    df = spark.createDataFrame([("my card fee",)], ["text"]).coalesce(1)
    assert df.mapInPandas(describe, df.schema).first().text == next(describe([df.toPandas()])).text[0]

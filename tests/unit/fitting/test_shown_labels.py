"""Tags between spaces and integer tags, the printed classes, the report's inputs, and constant predictions."""

from __future__ import annotations

import base64
import io
from itertools import combinations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, Progress, nn
from sparkdl.__main__ import main
from sparkdl.dashboard.page import extract_embedded_report_data
from sparkdl.fitting.arguments.labels import resolve_multilabel_target
from sparkdl.guesses.labels import infer_task
from tests.support.browser import opened

pytestmark = pytest.mark.usefixtures("one_core")

LISTS = [list(each) for size in (1, 2, 3) for each in combinations((0, 7, 16, 125), size)]
SPACED = [" ".join(map(str, each)) for each in LISTS]
COMPASS = ["north", "south", "east", "west", "north east", "north west", "south east", "south west"]


def make_table(labels):
    return pd.DataFrame({"x": np.arange(len(labels), dtype=float), "y": labels})


def fit(rows, net="mlp", spec=None, **options):
    return sparkdl.fit(rows, net, spec, **{"label": "y", "epochs": 1, "workers": 1} | options)


@pytest.mark.parametrize(
    ("labels", "options", "tags"),
    [
        (["clear road", "clear", "road", "farm clear"], {}, ("clear", "farm", "road")),
        (["16 0", "25"], {}, ("0", "16", "25")),
        (["[16  0]", "[25]"], {}, ("0", "16", "25")),
        (["science fiction, drama", "drama"], {}, ("drama", "science fiction")),
        (["romantic comedy", "comedy", "film noir"], {}, ("comedy", "film noir", "romantic comedy")),
        (["a b", "a", "b"], {"spaced_tags": False}, ("a", "a b", "b")),
        (["a b", "c"], {"spaced_tags": True}, ("a", "b", "c")),
        ([[16, 0], [], None, [7]], {}, (0, 7, 16)),
        ([[0, 1], [1]], {}, (0, 1)),
        ([[0, 1], [1, 0]], {}, ()),
        ([[0, 1, 1], [1, 0, 0], [0, 0]], {}, ()),
    ],
)
def test_tags_are_collected(labels, options, tags):
    spec = DataSpec(["x"], "y", task="multilabel", **options)
    assert resolve_multilabel_target(make_table(labels), spec, None)[0].tags == tags


@pytest.mark.parametrize(
    ("labels", "task"),
    [
        (SPACED, "multilabel"),
        (LISTS, "multilabel"),
        ([[0, 1], [1, 0]], "regression"),
        (COMPASS, "classification"),
        (["golden retriever", "labrador retriever", "card not working", "card"], "classification"),
        ([f"{a}{b} {c}" for a in ("", "dark ") for b in "rgb" for c in "stuvw"], "classification"),
    ],
)
def test_only_clear_tags_choose_the_task(labels, task):
    assert infer_task(DataSpec(["x"], "y"), pa.array(labels).type, [labels], None).name == task


@pytest.mark.long
def test_spaced_tags_are_stored_evaluated_and_fine_tuned(tmp_path):
    path = tmp_path / "a.csv"
    make_table(SPACED).to_csv(path, index=False)
    fit(path).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.evaluate(path) == model.evaluate(make_table([list(map(str, each)) for each in LISTS]))
    assert fit(path, spec={"tags": [7, 16]}).data._label_summary.tag_rows == (7, 7)
    assert fit(make_table(["7 16"] * 2), weights=model).data._label_summary.tag_rows == (0, 0, 2, 2)
    unsplit = fit(path, spec={"spaced_tags": False}, task="multilabel")
    assert sparkdl.fit(path, "mlp", DataSpec(["x"], "y", task="multilabel"), weights=unsplit).targets == unsplit.targets
    assert len(fit(make_table(COMPASS * 2)).classes) == 8


@pytest.mark.parametrize("labels", [SPACED, LISTS], ids=["spaced", "lists"])
def test_tags_are_collected_on_spark(spark, labels):
    df = spark.createDataFrame(list(enumerate(labels)), ["x", "y"])
    assert fit(df, task="multilabel").data._label_summary.tag_rows == (7, 7, 7, 7)


@pytest.mark.long
def test_a_pytorch_loss_takes_integer_tags():
    layers = pytest.importorskip("torch.nn")
    assert fit(make_table(LISTS), layers.Linear(1, 4), loss=layers.BCEWithLogitsLoss()).targets == (0, 7, 16, 125)


def test_classes_are_printed_as_one_bounded_line_of_text():
    stream = io.StringIO()
    fit(make_table(["\x1b[2J\n!", *(f"k{k:02}" * 50 for k in range(50))] * 2), callbacks=Progress(stream))
    (line,) = [line for line in stream.getvalue().splitlines() if line.startswith("classes")]
    assert line.startswith(r"classes (training rows): '\x1b[2J\n!' (2), 'k00")
    assert line.endswith("more")
    assert len(line) < 400


@pytest.mark.long
@pytest.mark.parametrize(("slope", "beats"), [(0.3, False), (1.0, True)])
def test_a_constant_classifier_is_named_and_praised_only_if_it_ranks_well(slope, beats):
    rng = np.random.default_rng(0)
    x = rng.uniform(-1.5, 1.5, 20_000)
    rows = pd.DataFrame({"x": x, "y": rng.random(len(x)) < 1 / (1 + np.exp(2.5 - slope * x))})
    verdict = fit(rows, nn.Dense(2), lr=0.02, epochs=5, batch_size=256).verdict
    assert (verdict.is_constant, verdict.beats_baseline) == (True, beats)
    assert "beats" not in str(verdict)
    assert "class_weights" in verdict.warnings[0]
    tags = rows.assign(y=[["a", "b"] if y else [] for y in rows.y])
    assert fit(tags, nn.Dense(2), lr=0.02, epochs=5, batch_size=256).verdict.beats_baseline is False


@pytest.mark.long
def test_the_report_shows_recordings_and_texts(tmp_path):
    x = np.arange(8 * 5 * 2.0).reshape(8, 5, 2)
    rows = make_table(["a"] * 7 + ["<b>"]).assign(x=x.tolist())
    report = fit(rows, [nn.Flatten(), nn.Dense(2)]).report(rows)
    assert report.fits[0]["examples"][1] == {"text": "", "lines": x[7].T.tolist(), "label": "<b>"}
    assert opened(report.html, tmp_path).count("<polyline") >= 16
    rows = rows.assign(x=[f"text number {k}" for k in range(8)])
    model = fit(rows, spec={"columns": {"x": {"kind": "text"}}})
    assert model.report(rows).fits[0]["examples"][0] == {"text": "text number 0", "label": "a"}


@pytest.mark.long
@pytest.mark.parametrize("setting", ["model.name=cnn", "data.columns.image.encoder=tests/golden/pretrained/resnet"])
def test_only_a_requested_report_shows_decoded_images(setting, tmp_path, capsys):
    image = pytest.importorskip("PIL.Image")
    for k in range(20):
        (tmp_path / "in" / "ab"[k % 2]).mkdir(parents=True, exist_ok=True)
        image.new("RGB", (24, 16), (255 * (k % 2), k, 0)).save(tmp_path / "in" / "ab"[k % 2] / f"{k}.png")
    settings = [f"--set={each}" for each in (setting, "training.epochs=1")]
    assert main(["train", "--data", str(tmp_path / "in"), "--output", str(tmp_path / "model"), *settings]) == 0
    assert "classes (training rows): 'a'" in capsys.readouterr().err
    (record,) = extract_embedded_report_data((tmp_path / "model" / "report.html").read_text())["fits"]
    assert "data:image/png" not in str(record)
    (record,) = sparkdl.load(tmp_path / "model").report(str(tmp_path / "in")).fits
    assert {each["label"] for each in record["examples"]} == {"a", "b"}
    for each in record["examples"]:
        pixels = np.asarray(image.open(io.BytesIO(base64.b64decode(each["image"].partition(",")[2]))))
        assert (pixels[..., 0] == 255 * (each["label"] == "b")).all()
    assert "examples" not in sparkdl.load(tmp_path / "model").report().fits[0]

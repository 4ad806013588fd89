"""A setting chooses each guessed reading and another refuses it, and the fit's output names both."""

import io
import re

import pytest

from sparkdl.data import DataFiles
from tests.support.guesses.choices import REFUSED, describe_choices
from tests.support.guesses.rules import DOUBTFUL, INPUTS, KINDS, LAYOUTS, TASKS

pytestmark = [pytest.mark.quick_sample, pytest.mark.usefixtures("one_core")]


def kind(name, column="x", **options):
    return {"spec": {"columns": {column: {"kind": name, **options}}}}


def spec(**options):
    return {"spec": options}


def task(name):
    return {"task": name}


CATEGORY = kind("category")
CLASSES = task("classification")
TAGS = task("multilabel")
# For each rule: an input with the setting that chooses the reading, and an input with the setting that refuses it.
SETTINGS = {
    "numbers as text": (("postal codes", kind("number")), ("decimal points", CATEGORY)),
    "units": (("few sizes", kind("number", unit="L")), ("dollars", CATEGORY)),
    "two readings": (("floors", spec(ambiguous=["x"])), ("long codes", spec(ambiguous=[]))),
    "times as text": (("day or month first", kind("time", format="day-first")), ("ISO dates", CATEGORY)),
    "identifiers": (("paid", kind("category", "paid")), ("integers", kind("number", "shop_id"))),
    "free text": (("names", kind("text")), ("sentences", CATEGORY)),
    "sparse vectors": (("one-hot columns", kind("sparse_vector", size=12)), ("counted words", spec(shape=[2000]))),
    "padded token ids": (("scores", kind("categories", length=12, padding=0)), ("items", spec(shape=[12]))),
    "token ids by name": (("tokens per day", kind("categories", "tokens", length=8)), ("input_ids", spec(shape=[8]))),
    "signals": (("items", kind("sequence", length=12)), ("waves", kind("categories", length=40))),
    "recordings": (("one length", {"net": "lstm_classifier"}), ("varying length", {"net": "mlp"})),
    "pixels": (("time series", {"net": "cnn"}), ("square", {"net": "mlp"})),
    "flat pixels": (("embeddings", spec(mean=[0.0], std=[2.0])), ("digits", spec(standardize=True))),
    "image files": (
        ("repeated ids", kind("image", "id", encoder="facebook/dinov2-small")),
        ("paths", kind("category", "file")),
    ),
    "audio files": (("repeated ids", kind("audio", "id")), ("paths", kind("category", "file"))),
    "transcripts": (("commands", task("generation")), ("by name", CLASSES)),
    "keys": (("incomes beside lists", {"exclude": "income"}), ("saved index", {"features": ["index", "x"]})),
    "regression": (("few integers", task("regression")), ("many integers", CLASSES)),
    "class numbers": (("ages of authors", CLASSES), ("texts", task("regression"))),
    "prices": (("services", task("regression")), ("rents in dirhams", CLASSES)),
    "tags": (("cities", TAGS), ("bars", CLASSES)),
    "tags between spaces": (("ordered pairs", TAGS), ("words", CLASSES)),
    "tagging": (("departments", task("tagging")), ("addresses", TAGS)),
    "sentences between blank lines": (("other tags", task("tagging")), ("tokens", CLASSES)),
    "a word per row": (("other tags", task("tagging")), ("parts of speech", CLASSES)),
    "multi-hot lists": (("pairs as text", TAGS), ("as text", CLASSES)),
    "pairs of texts": (
        ("a survey", {"features": ["question", "response"]}),
        ("a repeated query", {"features": ["passage"]}),
    ),
    "masks": (("two files for all images", task("segmentation")), ("paths", CLASSES)),
    "class folders": (
        ("faces and masks", {"label": "label"}),
        ("letters", {"data": DataFiles("data", "csv", {"header": False}), "label": "_c0"}),
    ),
    "splits": (
        ("no validation split", {"data": "data/train", "valid": "data/test"}),
        ("three", spec(valid_fraction=0.3)),
    ),
    "masks among classes": (("no label", {"label": "label"}), ("mirrored", {"label": "mask"})),
    "images beside masks": (("scans", {"label": "mask"}), ("faces", {"label": "label"})),
}
SPELLINGS = {"net": "the network", "data": "data.format"}  # the folder's own path or format


def list_names(setting):
    """List the names by which the output refers to arguments of `fit`."""
    names = [SPELLINGS.get(key, key) for key in setting if key != "spec"]
    return names + [f"data.{key}" for key in setting.get("spec", ())]


def test_every_rule_has_its_settings():
    assert SETTINGS.keys() == (KINDS | TASKS | LAYOUTS).keys()


@pytest.mark.parametrize("chooses", [True, False], ids=["choose", "refuse"])
@pytest.mark.parametrize("rule", SETTINGS)
def test_a_setting_that_the_output_names_decides_the_reading(rule, chooses):
    example, setting = SETTINGS[rule][not chooses]
    name = f"{rule}: {example}"
    assert INPUTS[name].is_taken != chooses
    output = io.StringIO()
    if describe_choices(name, stream=output) == REFUSED:
        assert name in DOUBTFUL
    else:
        (advice,) = re.findall("to choose otherwise, set: (.*)", output.getvalue())
        assert all(each in advice for each in list_names(setting)), advice
    chosen = describe_choices(name, setting)
    assert chosen != REFUSED
    assert bool(INPUTS[name].sign.search(chosen)) == chooses, chosen

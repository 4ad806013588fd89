"""What the profiles find in columns, and what the one choice makes of them at each entry point."""

import tomllib
from argparse import Namespace

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.apps.tagging.task import DEFAULT_TAGGER
from sparkdl.cli.autoconfig import select_columns
from sparkdl.config import from_dict
from sparkdl.config.sections import DataConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.guesses import choice
from sparkdl.guesses.features import SKIPPING_RULES
from sparkdl.guesses.inference import infer_config
from sparkdl.guesses.selection import OWN_NETWORK, Selection
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.source.opening import open_source
from tests.support.layouts import write_files, write_table

COUNT = 60
RNG = np.random.default_rng(0)
LENGTHS = RNG.integers(5, 12, COUNT)
IDS = list(range(COUNT))
PRICES = RNG.normal(size=COUNT)
RECORDINGS = [RNG.normal(size=(n, 3)).tolist() for n in LENGTHS]
TOKENS = [RNG.integers(100, 130, n).tolist() for n in LENGTHS]
WAVES = [(500 + 200 * np.sin(RNG.normal() + np.arange(4 * n) / 3)).astype(int).tolist() for n in LENGTHS]
VECTORS = RNG.normal(size=(COUNT, 3)).tolist()
SENTENCES = [f"the order number {i} has not arrived" for i in IDS]
DIGITS = np.c_[np.zeros(COUNT, int), 255 * (RNG.random((COUNT, 255)) < 0.2)].tolist()
PHOTOS = [b"\x89PNG\r\n" + bytes([i]) for i in IDS]
HISTORY = {"kind": "categories", "keeps_last": True}


def pad(lists, value=0, length=48, at_start=False):
    fills = ([value] * (length - len(each)) for each in lists)
    return [fill + each if at_start else each + fill for each, fill in zip(lists, fills, strict=True)]


def infer(columns, **given):
    rows = pa.table({"y": [0, 1] * (COUNT // 2)} | columns)
    return infer_config(open_source(rows), DataConfig(DataSpec([""], "y"), "rows.parquet"), Selection(**given))


NETWORKS = {
    "the label holds masks": ("unet", {"x": PHOTOS, "y": PHOTOS}, {}),
    "the label holds a tag per word": (
        DEFAULT_TAGGER,
        {"x": [["a"] * n for n in LENGTHS], "y": [["O"] * n for n in LENGTHS]},
        {},
    ),
    "the label holds a class per step": ("lstm_classifier", {"x": RECORDINGS, "y": [[0] * n for n in LENGTHS]}, {}),
    "data.columns is set": ("tabular", {"x": VECTORS}, {"has_columns": True}),
    "data.image is set": ("cnn", {"x": PHOTOS}, {"has_image_options": True}),
    "data.shape is that of an image": ("cnn", {"x": DIGITS}, {"shape": (16, 16, 1)}),
    "the feature holds images": ("cnn", {"x": PHOTOS}, {"encodes_images": False}),
    "the feature has the shape of an image": ("cnn", {"x": np.zeros((COUNT, 8, 8)).tolist()}, {}),
    "the feature holds recordings of varying length": ("lstm_classifier", {"x": RECORDINGS}, {}),
    "the feature is a narrow matrix": ("tabular", {"x": VECTORS}, {"max_table_width": 100}),
    "the feature is one array": ("mlp", {"x": VECTORS}, {}),
    "the features form a table": ("tabular", {"x": PHOTOS, "tokens": TOKENS, "zip": [10_000 + i for i in IDS]}, {}),
}
SKIPPED = {
    "it describes the file instead of its content": (
        {"length": IDS, "path": IDS, "modificationTime": IDS, "content": PHOTOS},
        {},
    ),
    "it has no header and may be a row index": ({"_c0": PRICES}, {}),
    "it is a row index that pandas or R has saved": ({"index": IDS}, {}),
}


@pytest.mark.parametrize("reason", [reason for _, reason, _ in choice.NETWORK_RULES])
def test_each_rule_chooses_its_network_and_the_toml_has_the_same_settings(reason):
    network, columns, given = NETWORKS[reason]
    config = infer(columns, **given)
    assert (config.network, config.reason) == (network, reason)
    assert from_dict(tomllib.loads(config.to_toml())) == from_dict(config.to_dict())


@pytest.mark.parametrize("reason", [reason for reason, _ in SKIPPING_RULES])
def test_each_rule_leaves_out_its_column_with_a_warning(reason, caplog):
    columns, given = SKIPPED[reason]
    assert infer(columns | {"x": PRICES}, **given).skipped[next(iter(columns))] == reason
    assert reason in caplog.text


@pytest.mark.parametrize(
    "keys",
    [
        {"user_id": [i // 3 for i in IDS]},
        {"user": [i // 2 for i in IDS]},
        {"recording": [f"r{i}" for i in IDS]},
        {"subject": [i // 6 for i in IDS], "trial": [i % 6 for i in IDS]},
    ],
    ids=["named", "repeated", "distinct", "combined"],
)
def test_an_array_beside_its_key_is_the_feature(keys):
    is_distinct = "recording" in keys
    assert (list(infer(keys | {"x": DIGITS}).features) == ["x"]) == is_distinct
    config = infer(keys | {"x": RECORDINGS})
    assert list(config.features) == ["x"]
    assert config.skipped == dict.fromkeys(keys, "it is the key of 'x'")


def test_a_distinct_key_beside_flat_lists_is_left_out():
    assert list(infer({"rec": IDS, "a": WAVES, "b": TOKENS}).features) == ["a", "b"]
    assert list(infer({"age": [i // 2 for i in IDS], "a": WAVES}).features) == ["age", "a"]


def test_a_table_keeps_its_columns_unless_the_network_reads_sequences():
    columns = {"id": IDS, "price": PRICES, "steps": RECORDINGS, "note": SENTENCES}
    assert list(infer(columns, exclude=["steps"]).features) == ["price", "note"]
    assert list(infer(columns, network="lstm_classifier").features) == ["steps"]
    assert list(infer({"id": IDS, "note": SENTENCES}, network="lstm_classifier").features) == ["note"]
    assert list(infer({"id": IDS, "x": DIGITS}, network=OWN_NETWORK).features) == ["id", "x"]


@pytest.mark.parametrize(
    ("lists", "kind"),
    [
        (TOKENS, HISTORY | {"length": 11}),
        ([sorted(RNG.integers(0, 900, 3 * n)) for n in LENGTHS], HISTORY | {"length": 33}),
        (pad(TOKENS), {"kind": "categories", "length": 48, "padding": 0}),
        (pad(TOKENS, -100, at_start=True), {"kind": "categories", "length": 48, "padding": -100}),
        ([RNG.integers(-(2**31), 2**31, n).tolist() for n in LENGTHS], HISTORY | {"length": 11}),
        (pad([RNG.poisson(20 * (n - 4), n).tolist() for n in LENGTHS]), {"kind": "array", "shape": (48,)}),
        (WAVES, {"kind": "sequence", "length": 44}),
        (pad(WAVES), {"kind": "array", "shape": (48,)}),
        (DIGITS, {"kind": "array", "shape": (256,)}),
        ([[0.5] * (40 * n) for n in LENGTHS], {"kind": "sequence", "length": 440}),
        ([[0.5] * n for n in (*LENGTHS[1:], 3000)], {"kind": "sequence", "length": 200}),
    ],
    ids=["tokens", "sorted", "padded", "left", "hashed", "sales", "signal", "stopped", "pixels", "long", "outlier"],
)
def test_the_content_of_lists_decides_their_kind(lists, kind):
    assert infer({"x": lists}).features == {"x": kind}


@pytest.mark.parametrize("width", [0, 100])
def test_only_rarely_lit_pixels_share_one_scale(width):
    options = infer({"x": DIGITS}, max_table_width=width).options
    assert options == {"mean": [0], "std": [pytest.approx(np.std(DIGITS), rel=0.01)], "valid_fraction": 0.15}
    assert infer({"x": RNG.integers(0, 256, (COUNT, 256)).tolist()}, max_table_width=width).options["standardize"]


@pytest.mark.parametrize(
    ("columns", "network", "message"),
    [
        ({"id": IDS, "file": [f"{i}.wav" for i in IDS]}, None, "names of files; column 'file'"),
        ({"file": [f"absent{i}.png" for i in IDS]}, "cnn", "names of files; column 'file'"),
        ({"user": IDS, "steps": [[[{"x": 1.0, "t": i}]] for i in IDS]}, None, "are keys: user"),
        ({"x": PHOTOS, "y": PHOTOS}, "cnn", "one class per image; got the masks 'y'"),
        ({"a": PRICES, "b": PRICES}, "cnn", "cnn takes images; got the plain columns a, b"),
        ({"a": TOKENS, "b": RECORDINGS}, "lstm_classifier", "one column of lists or sentences; got a, b"),
    ],
)
def test_what_cannot_be_learned_is_refused_in_the_users_terms(columns, network, message):
    with pytest.raises((ConfigError, DataError), match=message):
        infer(columns, network=network)


def test_the_command_line_standardizes_and_splits_an_array_for_any_network():
    given = select_columns(Namespace(features=(), exclude=(), task=None), DataConfig(DataSpec([""], "y")))._asdict()
    for settings in ({"network": "lstm_classifier"}, {"shape": (len(VECTORS[0]), 1, 1)}):
        config = infer({"x": VECTORS}, **given | settings)
        assert (config.network, config.options) == ("mlp", {"standardize": True, "valid_fraction": 0.15})


def test_a_named_mlp_standardizes_a_narrow_matrix():
    options = infer({"x": VECTORS}, max_table_width=100, network="mlp").options
    assert options == {"standardize": True, "valid_fraction": 0.15}


def test_only_an_id_names_numbered_images(tmp_path):
    write_files(tmp_path, " ".join(f"images/{i}.png" for i in IDS))
    shuffled = RNG.permutation(IDS)
    path = write_table(tmp_path / "a.csv", index=IDS, age=IDS, id=shuffled, angle=shuffled[::-1])
    data = DataConfig(DataSpec([""], "angle"), path)
    config = infer_config(open_source(open_file_dataset(path)), data, Selection(network="cnn"))
    assert (list(config.features), config.regression) == (["id"], True)


def test_times_beyond_the_range_of_python_are_profiled():
    times = pa.array([253_402_300_799] * COUNT, pa.timestamp("s", "Asia/Tokyo"))
    assert list(infer({"until": times, "n": IDS}).features) == ["until", "n"]

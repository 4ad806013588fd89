"""Validation of DataSpec and its resolution against a schema."""

from __future__ import annotations

import pickle
from dataclasses import replace

import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.data import Number
from sparkdl.data.schema import match_training_storage_types, resolve_column_storage
from sparkdl.errors import ConfigError, DataError
from tests.support.case_groups import within

SPEC = DataSpec(("x",), "y")
SCHEMA = pa.schema(
    {
        "x": pa.list_(pa.float64()),
        "y": pa.int32(),
        "pixels": pa.list_(pa.list_(pa.int16())),
        "words": pa.list_(pa.string()),
        "raw": pa.binary(),
        "a": pa.float64(),
        "b": pa.int64(),
        "name": pa.string(),
        "when": pa.timestamp("us"),
        "flag": pa.bool_(),
        "void": pa.null(),
        "map": pa.map_(pa.string(), pa.int32()),
    }
)


@within(
    "case",
    [
        ({"features": ()}, "data.features must name at least one column"),
        ({"features": [0]}, "data.features must be a list of distinct column names, all strings"),
        ({"features": (0, 1)}, r"column names, all strings; got \(0, 1\)"),
        ({"features": ("x", "x")}, "distinct"),
        ({"key": ("k", "k")}, "data.key must be a list of distinct"),
        ({"image": "jpeg"}, "data.image must be one of"),
        ({"handle_invalid": "drop"}, "'error', 'skip', 'keep'; got 'drop'"),
        ({"dtype": "float16"}, "data.dtype must be one of"),
        ({"shape": ()}, "data.shape must be a list of positive sizes"),
        ({"shape": (3, 0)}, r"got \(3, 0\)"),
        ({"valid_fraction": 1.0}, r"must be in \[0, 1\); got 1.0"),
        ({"valid_fraction": -0.1}, "got -0.1"),
        ({"valid_fraction": 0.1, "valid_column": "v"}, "cannot be combined"),
        ({"scale": 0.0}, "finite and nonzero"),
        ({"scale": float("nan")}, "finite and nonzero"),
        ({"features": ("x", "y")}, "column 'y' is both a feature and the label"),
        ({"channels": 3}, "applies to encoded images only"),
        ({"mean": (0.5,)}, r"data.mean and data.std need one value.*got \(0.5,\) and \(\)"),
        ({"mean": (0.5,), "std": (1.0, 2.0)}, "one value per channel"),
        ({"mean": (0.5,), "std": (0.0,)}, "data.std positive"),
        ({"mean": (float("nan"),), "std": (1.0,)}, "data.mean must be finite"),
        ({"mean": (0.5,), "std": (1.0,), "standardize": True}, "cannot be combined"),
        ({"resize": "crop"}, "data.resize applies to encoded images only"),
        ({"resize": "crop", "image": "encoded"}, 'data.resize = "crop" needs a target size. Set data.shape'),
        ({"resize": "fit", "image": "encoded"}, "data.resize must be one of 'none', 'stretch', 'crop'"),
        ({"channels": 2, "image": "encoded"}, "data.channels must be one of None, 1, 3, 4; got 2"),
        ({"image": "encoded", "shape": (784,)}, r"\(height, width, channels\); got \(784,\)"),
        ({"image": "encoded", "shape": (8, 8, 3), "channels": 1}, "with data.channels = 1"),
    ],
)
def test_invalid_spec_arguments_are_rejected(case):
    options, words = case
    with pytest.raises(ConfigError, match=words):
        DataSpec(**({"features": ("x",), "label": "y"} | options))


@within(
    "case",
    [
        ({"features": ("pixel",)}, "column 'pixel' is not in the data. Did you mean 'pixels'?"),
        ({"features": ("zzz",)}, "column 'zzz' is not in the data. Available columns: x, y, pixels"),
        ({"label": "yy"}, "column 'yy' is not in the data. Did you mean 'y'?"),
        ({"weight": "weight"}, "column 'weight' is not in the data"),
        ({"features": ("a", "x")}, "column 'x' holds lists .*kind=.sequence. and length=50"),
        ({"features": ("words",)}, "column 'words' holds lists .*kind=.categories. and length=50"),
        ({"features": ("a", "pixels")}, "column 'pixels' holds lists of lists .*Flatten them"),
        (
            {"features": ("when",), "standardize": True},
            "column 'when' has type timestamp.*, but data.standardize applies",
        ),
        ({"numbers": Number()}, "column 'x' has type list<.* need one column per feature. Choose another model"),
        ({"features": ("map",)}, "column 'map' has type map"),
        ({"features": ("void",)}, "column 'void' has type null"),
        ({"key": ("void",)}, "column 'void' holds nothing but nulls"),
        ({"features": ("pixels",), "shape": (4,)}, r"of 2 sizes, one per level; got \(4,\)"),
        (
            {"features": ("a", "b"), "shape": (3,)},
            r"data.shape \(3,\) holds 3 values, but .* names 2 columns",
        ),
        ({"image": "encoded"}, "column 'x' has type list<.*encoded images must be one column of bytes"),
        ({"features": ("raw", "a"), "image": "encoded"}, "encoded images must be one column"),
        ({"features": ("raw",), "image": "spark"}, "column 'raw' has type .*needs one struct column"),
        ({"label": "when"}, "column 'when' has type timestamp.* a class label must be a number, a boolean or a string"),
        ({"label": "words"}, "lists of tags need the loss"),
        ({"label": "pixels"}, 'For array targets, use a regression loss, such as "mse"'),
        ({"label": "when", "task": "regression"}, "a regression target must be numeric. Convert times"),
        ({"weight": "name"}, "column 'name' has type string, but a weight must be a number"),
        ({"valid_column": "b"}, "column 'b' has type int64, but data.valid_column must be a boolean column"),
        ({"key": ("x",)}, "column 'x' has type list.* a key must be a number, a string"),
    ],
)
def test_wrong_columns_are_named_with_a_remedy(case):
    options, words = case
    with pytest.raises(DataError, match=words):
        resolve_column_storage(replace(SPEC, **options), SCHEMA)


def test_duplicate_column_name_is_rejected():
    schema = pa.schema([("x", pa.float64()), ("x", pa.float64()), ("y", pa.int32())])
    with pytest.raises(DataError, match="2 columns are called 'x'"):
        resolve_column_storage(SPEC, schema)


def test_columns_are_read_once():
    spec = DataSpec(("a", "b"), "y", "w", ("b", "k"), valid_column="v")
    assert spec.required_columns == ("a", "b", "y", "w", "v", "k")
    assert spec.for_scoring() == DataSpec(("a", "b"), valid_fraction=0.0)


@pytest.mark.parametrize(
    ("features", "options", "kind", "dtype", "shape"),
    [
        (("x",), {}, "list", "float32", None),
        (("x",), {"dtype": "float64"}, "list", "float64", None),
        (("pixels",), {"shape": (2, 3)}, "list", "int16", (2, 3)),
        (("pixels",), {"shape": (2, 3), "handle_invalid": "keep"}, "list", "float32", (2, 3)),
        (("raw",), {"shape": (28, 28, 1)}, "binary", "uint8", (28, 28, 1)),
        (("raw",), {"image": "encoded"}, "image", "uint8", None),
        (("b",), {}, "scalars", "int64", (1,)),
        (("b", "flag"), {}, "scalars", "int64,uint8", (2,)),
        (("b", "flag"), {"handle_invalid": "keep"}, "scalars", "float64,float32", (2,)),
        (("a", "b"), {"shape": (2, 1)}, "scalars", "float64,int64", (2, 1)),
    ],
)
def test_storage_follows_the_type(features, options, kind, dtype, shape):
    field = resolve_column_storage(replace(SPEC, features=features, **options), SCHEMA).features
    assert (field.kind, field.dtype, field.shape) == (kind, dtype, shape)


def test_packings_pickle_small():
    packing = resolve_column_storage(SPEC, SCHEMA)
    assert pickle.loads(pickle.dumps(packing)) == packing
    assert len(pickle.dumps(packing)) < 2000


def test_validation_types_must_match_training_types():
    spec = DataSpec(("x",), "y")

    def packing(x, y):
        return resolve_column_storage(spec, pa.schema({"x": pa.list_(x), "y": y}))

    train = packing(pa.int32(), pa.int32())
    assert match_training_storage_types(packing(pa.int16(), pa.int64()), train).features.dtype == "int32"
    mixed = resolve_column_storage(DataSpec(("a", "b"), "y"), SCHEMA)
    narrow = pa.schema({"a": pa.float32(), "b": pa.int16(), "y": pa.int32()})
    assert (
        match_training_storage_types(resolve_column_storage(DataSpec(("a", "b"), "y"), narrow), mixed).features.dtype
        == "float64,int64"
    )
    with pytest.raises(DataError, match=r"'a' .*float64 .*validation.* float32"):
        match_training_storage_types(mixed, resolve_column_storage(DataSpec(("a", "b"), "y"), narrow))
    with pytest.raises(DataError, match="column 'x' is float32 in the validation data"):
        match_training_storage_types(packing(pa.float64(), pa.int32()), train)
    with pytest.raises(DataError, match=r"'y' .*string .*validation.* int64"):
        match_training_storage_types(packing(pa.int32(), pa.string()), train)


@pytest.mark.parametrize(
    ("spec", "parts", "second", "words"),
    [
        (DataSpec(("x",)), 1, False, "data.label is required"),
        (SPEC, 0, False, "shards must be at least 1; got 0"),
        (replace(SPEC, valid_fraction=0.1), 1, True, "separate validation set cannot be combined"),
        (replace(SPEC, valid_column="v"), 1, True, "combined with data.valid_fraction or data.valid_column"),
    ],
)
def test_sharding_needs_a_label_and_one_validation_source(spec, parts, second, words):
    with pytest.raises(ConfigError, match=words):
        spec.check_for_training(parts, second)

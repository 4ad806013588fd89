"""The model argument of `sparkdl predict`, `evaluate` and `serve`: a saved model or a transformers model."""

from __future__ import annotations

import argparse
import os
import posixpath
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, get_args

import sparkdl
from sparkdl._base.devices import Device
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.inference.open_columns import OPEN, bind_columns
from sparkdl.api.model_files import is_onnx_file
from sparkdl.cli.command import parse_columns
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError
from sparkdl.train.checkpoint.model_io import is_transformers_folder

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*")


def add_model_arguments(parser: argparse.ArgumentParser, *, nargs: str | None = None) -> None:
    """Add the positional argument `model`, and `--features`."""
    parser.add_argument("model", nargs=nargs, help="model folder, or a finished model's folder or name on the Hub")
    parser.add_argument("--features", type=parse_columns, metavar="A,B", help="columns that a finished model reads")


def add_device_option(parser: argparse.ArgumentParser) -> None:
    """Add `--device` to a command that scores."""
    parser.add_argument("--device", choices=get_args(Device), help="score on GPUs (cuda), or only if that pays (auto)")


def move_model(model: sparkdl.TrainedModel, device: Device | None) -> sparkdl.TrainedModel:
    """Apply `--device`, if it is given."""
    return model if device is None else model.with_device(device)


def open_model(path: str, features: Sequence[str] | None) -> sparkdl.TrainedModel:
    """Load a saved, transformers or ONNX model. "org/name" is a Hub name unless the folder "org" exists."""
    parent = posixpath.dirname(path)
    is_name = HUB_NAME.fullmatch(path) and not (os.path.exists(parent) or resolve_filesystem(parent).exists(parent))
    folder = resolve_read_path(path)
    if is_name or is_onnx_file(path) or is_transformers_folder(resolve_filesystem(folder), folder):
        return sparkdl.from_pretrained(path, features)
    if features:
        raise ConfigError(f"--features applies to a finished model; {path} names its own columns. Remove the option.")
    return sparkdl.load(path)


def bind_to_files(
    model: sparkdl.TrainedModel, args: argparse.Namespace, spark: SparkSession | None
) -> sparkdl.TrainedModel:
    """Bind a model from `from_pretrained` to the suitable columns of `args.data`. Return other models unchanged."""
    if OPEN not in model.data.detected:
        return model
    if spark is None:
        return bind_columns(model, DataFiles(args.data, args.format, args.option))[0]
    from sparkdl.read.spark.files import read_files
    from sparkdl.read.spark.hadoop_fs import to_spark_url

    return bind_columns(model, read_files(spark, to_spark_url(args.data, spark), args.format, args.option))[0]

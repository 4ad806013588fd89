"""Inspect a data file and write a commented configuration for it.

sparkdl init --data train.csv --label income
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from sparkdl.cli._image_columns import apply_layout, label_by_subfolder
from sparkdl.cli._output_files import check_output_file
from sparkdl.cli.autoconfig import add_data_options, infer_config, needs_label
from sparkdl.cli.command import create_parser, start_session
from sparkdl.config.sections import DataConfig
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.read.tables.opening import is_table_name
from sparkdl.storage.files import LocalFiles

FORMATS_WITHOUT_SPARK = (None, "csv", "json", "parquet")


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl init`."""
    parser = create_parser(__doc__, prog="sparkdl init")
    add_data_options(parser, required=True)
    parser.add_argument("--output", default="sparkdl.toml", metavar="FILE", help="default: sparkdl.toml")
    parser.add_argument("--overwrite", action="store_true", help="replace an existing configuration file")
    parser.add_argument("--master", metavar="URL", help="read the data with Spark on this master")
    args = parser.parse_args(argv)
    label_by_subfolder(args)
    if not args.label and needs_label(args) and not args.may_be_folder:
        parser.error("the following arguments are required: --label")
    return args


def run(args: argparse.Namespace) -> int:
    """Write the configuration and print the command that trains with it."""
    target = Path(args.output)
    if target.is_file() and not args.overwrite:  # even sparkdl's own, since the user may have edited it
        raise ConfigError(f"{target} already exists. Choose another --output, or pass --overwrite.")
    inputs = (args.data, args.test)
    write = check_output_file(
        LocalFiles(), "--output", args.output, _is_configuration, overwrite=args.overwrite, inputs=inputs
    )
    in_catalog = _is_in_catalog(args.data)
    needs_spark = args.master or in_catalog or args.format not in FORMATS_WITHOUT_SPARK
    spark = start_session("sparkdl init", args.master) if needs_spark else None
    keys = {"train": args.data, "test": args.test, "label": args.label} | apply_layout(args, spark)
    spec = DataSpec(("",), keys.pop("label"), task=args.task)
    data = DataConfig(spec, format=args.format, options=args.option, **keys)
    inferred = infer_config(args, spark, data)
    paths: dict[str, Any] = {key: _make_path_relative_to(path, target.parent) for key, path in keys.items()}
    data = replace(data, **paths)
    write(replace(inferred, data=data).to_toml().encode())
    print(f"configuration: {target}\nnext: sparkdl train {shlex.quote(str(target))}")
    return 0


def _is_configuration(content: bytes) -> bool:
    return b"[data]" in content.splitlines()


def _make_path_relative_to(path: str | None, folder: Path) -> str | None:
    """Express a path that is relative to the working directory as relative to `folder`."""
    if path is None or urlsplit(path).scheme or os.path.isabs(path) or _is_in_catalog(path):
        return path
    return os.path.relpath(path, folder)


def _is_in_catalog(path: str) -> bool:
    return is_table_name(path) and not os.path.exists(path)

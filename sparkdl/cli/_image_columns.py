"""The defaults for folders and images in `sparkdl init` and `sparkdl train --data`."""

from __future__ import annotations

import argparse
import logging
import os
from typing import TYPE_CHECKING, Any

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl._base.resources import is_cluster_driver
from sparkdl.cli.autoconfig import needs_label
from sparkdl.columns.kinds.audio import DEFAULT_AUDIO_ENCODER
from sparkdl.errors import ConfigError
from sparkdl.guesses.folders import open_folder
from sparkdl.guesses.kinds import DEFAULT_ENCODER
from sparkdl.read.io.image_files import LABEL
from sparkdl.read.layouts.matching import MASK
from sparkdl.storage.filesystems import is_remote

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

log = logging.getLogger(__name__)

IMAGE_FORMATS = ("binaryfile", "image")


def label_by_subfolder(args: argparse.Namespace) -> None:
    """Set `args.may_be_folder` to whether `--data` may be a folder with one subfolder per class.

    For Spark's image formats, also set the default of `args.label`. `args` is modified in place.
    """
    may_select_table = args.option and args.label  # as pathGlobFilter does
    is_folder = args.data and (os.path.isdir(args.data) or is_remote(args.data))
    args.may_be_folder = bool(is_folder and not args.format and not may_select_table)
    if (args.format or "").lower() in IMAGE_FORMATS:
        args.label = args.label or [LABEL]


def reads_image_folder(args: argparse.Namespace) -> bool:
    """Return whether the format or a local folder shows that a job without a configuration trains on images."""
    is_local = getattr(args, "may_be_folder", False) and not is_remote(args.data)
    folder = open_folder(args.data, args.label or (), is_required=False) if is_local else None
    has_format = hasattr(args, "may_be_folder") and (args.format or "").lower() in IMAGE_FORMATS
    return has_format or (folder is not None and folder.has_images and folder.label != MASK)


def apply_layout(args: argparse.Namespace, spark: SparkSession | None) -> dict[str, Any]:
    """Fill in `--task` and `--features` from the layout of a folder, in place, and return its keys of [data].

    Raises:
        ConfigError: If neither `--label` nor the folder gives the label that the task needs.
        DataError: If the folder has no usable layout.
    """
    folder = None
    is_required = needs_label(args) and not args.label
    if args.may_be_folder:
        remote_session = spark if is_remote(args.data) else None
        folder = open_folder(args.data, args.label or (), remote_session, is_required=is_required)
    if is_required and not (folder and folder.label):
        raise ConfigError(f"The column to predict is required for {redact(args.data)}; got none. Pass --label.")
    if folder is None:
        return {}
    log.info("%s holds %s", redact(args.data), folder.description)
    args.task = args.task or folder.task
    args.features = args.features or folder.features
    keys = {"train": folder.train, "valid": folder.valid, "test": args.test or folder.test}
    keys["label"] = args.label or folder.label
    return {key: value for key, value in keys.items() if value}


def warn_unless_shipped(column: str, encoder: str, revision: str) -> None:
    """On a cluster's driver, say how to ship the default encoder, which `sparkdl submit` could not foresee."""
    if encoder not in (DEFAULT_ENCODER, DEFAULT_AUDIO_ENCODER) or not is_cluster_driver():
        return
    from sparkdl.pretrained.shipped import find_shipped_model

    if find_shipped_model(encoder, revision or None) is None:
        inform(
            log,
            "the driver must download %s. If it has no connection, submit with --set %s, which ships the encoder",
            encoder,
            f"data.columns.{column}.encoder={encoder}",
        )

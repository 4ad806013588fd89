"""The defaults for images in `sparkdl init` and `sparkdl train --data`."""

from __future__ import annotations

import argparse
import logging

from sparkdl.api.autoconfig.features import DEFAULT_ENCODER
from sparkdl.api.autoconfig.opening import is_image_folder
from sparkdl.data.io.image_files import LABEL
from sparkdl.resources import is_cluster_driver

log = logging.getLogger(__name__)


def label_by_subfolder(args: argparse.Namespace) -> None:
    """If `--data` is a folder of images, set `is_image_folder` and the defaults of `--label` and `--task`."""
    args.is_image_folder = (args.format or "").lower() in ("binaryfile", "image")
    may_select_table = args.option and args.label  # as pathGlobFilter does
    if args.data and not args.format and not may_select_table:
        args.is_image_folder = is_image_folder(args.data)
        args.task = args.task or ("classification" if args.is_image_folder else None)
    if args.is_image_folder:
        args.label = args.label or [LABEL]


def warn_unless_shipped(column: str, encoder: str, revision: str) -> None:
    """On a cluster's driver, say how to ship the default encoder, which `sparkdl submit` could not foresee."""
    if encoder != DEFAULT_ENCODER or not is_cluster_driver():
        return
    from sparkdl.pretrained.shipped import find_shipped_model

    if find_shipped_model(encoder, revision or None) is None:
        log.warning(
            "the driver must download %s. If it has no connection, submit with --set %s, which ships the encoder",
            encoder,
            f"data.columns.{column}.encoder={encoder}",
        )

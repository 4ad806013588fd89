"""Ship a job's pretrained encoders to a driver in cluster deploy mode, which may be unable to download them."""

from __future__ import annotations

import argparse
import logging
import os
from pathlib import Path

from sparkdl._base.logs import inform
from sparkdl.cli._image_columns import reads_image_folder
from sparkdl.config.choices import DEFAULT, names_pretrained_model
from sparkdl.config.load import apply_override, parse_file
from sparkdl.errors import ConfigError, MissingDependencyError
from sparkdl.guesses.kinds import DEFAULT_ENCODER
from sparkdl.pretrained.decoders import ANSWERS
from sparkdl.pretrained.loading import load_from_source, read_architecture
from sparkdl.pretrained.shipped import ShippedModel, write_archive
from sparkdl.pretrained.source import HUB_NAME, ModelSource

log = logging.getLogger(__name__)

# By modality. A tagger reads the files of "texts", and an encoder of sounds some of those of a transcriber.
HEADS = {"text": "texts", "image": "images", "audio": ANSWERS, "chat": ANSWERS}


def stage_encoders(job: argparse.Namespace, staging_dir: Path) -> str | None:
    """Archive the job's local and Hub encoders. Return the archive's URI, or None if the job has no such encoder.

    The driver reads encoders on shared storage itself.

    Raises:
        ConfigError: If a local folder holds no usable model.
    """
    models = []
    for name, revision, is_network in _list_encoders(job):
        is_folder = os.path.isdir(os.path.expanduser(name))
        if not is_folder and not HUB_NAME.fullmatch(name):
            continue
        files: dict[str, bytes] = {}
        try:
            source = ModelSource(name, revision, _contents=files)
            family = read_architecture(name, revision or "")
            head = "" if family.modality == "audio" and not family.generator_classes else HEADS[family.modality]
            load_from_source(source, head=head * (is_network or head == ANSWERS))
        except (ConfigError, MissingDependencyError) as e:
            if is_folder and isinstance(e, ConfigError):
                raise
            inform(log, "The encoder %r is not shipped, so the driver must find it by itself. %s", name, e)
        else:
            models.append(ShippedModel(name, revision, None if is_folder else source.revision, files))
    return write_archive(staging_dir, models).as_uri() if models else None


def _list_encoders(job: argparse.Namespace) -> list[tuple[str, str | None, bool]]:
    """List a job's pretrained models as (name, revision, is_network), without importing the configuration's code."""
    table = parse_file(job.conf) if getattr(job, "conf", None) else {}
    for text in getattr(job, "set", ()):
        apply_override(table, text, {}, "")
    columns = table["data"].get("columns") if isinstance(table.get("data"), dict) else None
    kinds = [kind for kind in columns.values() if isinstance(kind, dict)] if isinstance(columns, dict) else []
    named = [(str(kind["encoder"]), str(kind.get("revision", "")) or None) for kind in kinds if kind.get("encoder")]
    model = table["model"] if isinstance(table.get("model"), dict) else {"name": table.get("model", DEFAULT)}
    if names_pretrained_model(str(model.get("name", DEFAULT))):
        return [(str(model["name"]), str(model.get("revision", "")) or None, True)]
    if not named and reads_image_folder(job) and "image" not in table["data"]:
        return [(DEFAULT_ENCODER, None, False)]
    return [(*each, False) for each in dict.fromkeys(named)]

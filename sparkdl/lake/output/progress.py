"""The progress folder: a hidden folder beside the output that stores an unfinished scoring job's predictions."""

from __future__ import annotations

import hashlib
import json
import logging
import posixpath
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

import sparkdl
from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.api.inference.scoring import Scorer
from sparkdl.columns.text.encoders import encoders_to_tensors
from sparkdl.nn.codec import encode
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.pinning import build_conflict
from sparkdl.storage.staging import create_private_folder

log = logging.getLogger(__name__)

MIN_ROWS = 256  # of a job that keeps its progress
LEAST_PARTS = 20  # per task slot, so that a stopped job loses at most a twentieth of its work
PART_ROWS = 32  # fewer rows make a language model's batches inefficient


@dataclass(frozen=True)
class ScoringJob:
    """The identity of a scoring job. A rerun resumes an interrupted job only if the identities match.

    Attributes:
        source: The name of the input. Jobs with different sources may write to one output at the same time.
        options: The settings outside the model that affect a row's predictions.
    """

    source: str
    options: Sequence[object]

    def open_progress(self, files: Files, output: str, scorer: Scorer) -> Progress:
        """Return the job's progress folder beside `output`. Delete progress made with another model or options."""
        parent, name = posixpath.split(output.rstrip("/"))
        root = posixpath.join(parent, f".{name}.scoring-{_hash_text(self.source)}")
        version = _hash_text(repr((sparkdl.__version__, _identify_model(scorer), *self.options)))
        if set(list_folder(files, root)) - {version}:
            inform(log, "The model or the options differ from those of the stopped job, so all rows are scored again")
            files.delete(root)
        create_private_folder(files, root, output)
        return Progress(files, posixpath.join(root, version))


@dataclass(frozen=True)
class Progress:
    """The folder with a job's finished predictions. The parent folder also belongs to this job alone."""

    files: Files
    folder: str

    def require_present(self, output: str) -> None:
        """Raise ConflictError if an overlapping run of the job has finished, and has deleted the folder."""
        if not self.files.exists(self.folder):
            raise build_conflict(output, "another run of this job has deleted the progress folder")

    def delete(self) -> None:
        """Delete the progress folder and its parent. Call this once the output is complete."""
        self.files.delete(posixpath.dirname(self.folder))


def warn_not_resumable(output: str, cause: object) -> None:
    """Warn that the job cannot resume after an interruption, because it has no progress folder."""
    inform(log, "If this job stops, it cannot continue, because it has no folder beside %s: %s", redact(output), cause)


def _identify_model(scorer: Scorer) -> str:
    """Return a JSON fingerprint of the scorer's network, weights and preprocessing.

    It is computed from memory, because the model's folder may not exist or may have been replaced.
    """
    model = scorer.model
    checksum = 0
    tensors = {"": scorer.params, **(model.constants or {}), **encoders_to_tensors(scorer.data)}
    for _, value in sorted(tensors.items()):
        for array in (value.unpacked_weights, value.scale) if isinstance(value, Int8Matrix) else (value,):
            checksum = zlib.crc32(np.ascontiguousarray(array).data, checksum)
    parts = [encode(model.net), encode(model.loss), model.precision, scorer.data.to_json(), checksum]
    return json.dumps(parts, sort_keys=True)


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]

"""The progress folder: a hidden folder beside the output that stores an unfinished scoring job's predictions."""

from __future__ import annotations

import hashlib
import logging
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass

import sparkdl
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.credentials import redact
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.folders import find_complete_folder
from sparkdl.train.checkpoint.warm_start import MODEL

log = logging.getLogger(__name__)

MIN_ROWS = 256  # of a job that keeps its progress
LEAST_PARTS = 20  # per task slot, so that a stopped job loses at most a twentieth of its work
PART_ROWS = 32  # fewer rows make a language model's batches inefficient


@dataclass(frozen=True)
class ScoringJob:
    """The identity of a scoring job. A rerun resumes an interrupted job only if the identities match.

    Attributes:
        source: The name of the input. Jobs with different sources may write to one output at the same time.
        model_path: The folder of the model.
        options: All other settings that affect a row's predictions.
    """

    source: str
    model_path: str
    options: Sequence[object]

    def open_progress(self, files: Files, output: str) -> Progress:
        """Return the job's progress folder beside `output`. Delete progress made with another model or options."""
        parent, name = posixpath.split(output.rstrip("/"))
        root = posixpath.join(parent, f".{name}.scoring-{_hash_text(self.source)}")
        path = resolve_read_path(self.model_path)
        model_files = resolve_filesystem(path)
        # The description has the checksums of the weights.
        model = model_files.read_bytes(posixpath.join(find_complete_folder(model_files, path, [MODEL]), MODEL))
        version = _hash_text(repr((sparkdl.__version__, model, *self.options)))
        if set(list_folder(files, root)) - {version}:
            log.warning("The model or the options differ from those of the stopped job, so all rows are scored again")
            files.delete(root)
        return Progress(files, posixpath.join(root, version))


@dataclass(frozen=True)
class Progress:
    """The folder with a job's finished predictions. The parent folder also belongs to this job alone."""

    files: Files
    folder: str

    def delete(self) -> None:
        """Delete the progress folder and its parent. Call this once the output is complete."""
        self.files.delete(posixpath.dirname(self.folder))


def warn_not_resumable(output: str, cause: object) -> None:
    """Warn that the job cannot resume after an interruption, because it has no progress folder."""
    log.warning("If this job stops, it cannot continue, because it has no folder beside %s: %s", redact(output), cause)


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]

"""The on-disk journal from which a search resumes.

search.json   search settings and one record per finished trial stage
states/KEY/   checkpoints of trials that may be continued; deleted when the search ends
best/KEY/     weights and history of the best trials
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl.config.settings import describe_hyperparameter_changes
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.samplers import Trial
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.outputs import publish_folder
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json
from sparkdl.storage.upgrade import check_format_version, upgrade
from sparkdl.tuning._limits import UNITS
from sparkdl.tuning.trial_job import StateFiles

FORMAT_VERSION = 1
SEARCH = "search.json"
STATES = "states"
BEST = "best"


@dataclass(frozen=True)
class TrialRecord:
    """The result of training a trial up to a given fraction of its epochs.

    Args:
        trial: The trial and its hyperparameters.
        monitor: Name of the metric that ranks trials.
        score: Best value of that metric, or None if the trial failed.
        best: Epoch of the best value, counted from 1.
        last: The metric's value in the last epoch.
        epochs: Number of epochs completed.
        total: Number of epochs in a full training.
        seconds: Training time since the trial started or last resumed.
        figures: All metrics of the best epoch.
        error: The error message if the trial failed.
    """

    trial: Trial
    monitor: str = ""
    score: float | None = None
    best: int = 0
    last: float | None = None
    epochs: int = 0
    total: int = 0
    seconds: float = 0.0
    figures: Mapping[str, float] = field(default_factory=dict)
    error: str | None = None

    def to_json(self) -> dict[str, Any]:
        """Convert the record to JSON-compatible data."""
        return {**asdict(self), "trial": dict(self.trial._asdict())}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TrialRecord:
        """Rebuild a record from the output of `to_json`."""
        number, values, share, source = (data["trial"][name] for name in Trial._fields)
        return cls(**{**data, "trial": Trial(number, values, share, source and (source[0], source[1]))})


def read_search_settings(files: Files, folder: str) -> dict[str, Any]:
    """Return the saved settings of the hyperparameter search in `folder`, or {} if they are missing or unreadable."""
    try:
        return dict(upgrade("journal", read_checksummed_json(files, posixpath.join(folder, SEARCH))["about"]))
    except OSError, KeyError, TypeError, ValueError:
        return {}


class TrialJournal:
    """Durable record of a search's trials. Only one process may write to it at a time.

    Args:
        files: The file system.
        folder: The journal's directory. Existing records are loaded.
        about: The search's settings by dotted key, which must match those of existing records.

    Raises:
        ConfigError: If the directory belongs to a different search.
        ModelFormatError: If the journal is corrupt or was written by a newer release.
    """

    def __init__(self, files: Files, folder: str, about: Mapping[str, Any]) -> None:
        self._files = files
        self._folder = folder
        self._settings = redact(about)
        self._best_files: dict[tuple[int, float], Mapping[str, bytes]] = {}
        self.records = self._read_records()

    def add_trial_record(self, record: TrialRecord, state: StateFiles | None = None) -> None:
        """Save a trial's result to the search's journal file, after first saving its checkpoint `state`, if any."""
        if state is not None:
            self._write_trial_folder(STATES, record.trial, state)
        self.records.append(record)
        records = [record.to_json() for record in self.records]
        text = {"format_version": FORMAT_VERSION, "about": dict(self._settings), "records": records}
        self._files.write_bytes(posixpath.join(self._folder, SEARCH), encode_checksummed_json(text, allow_nan=True))

    def load_trial_checkpoint(self, trial_key: tuple[int, float] | None) -> StateFiles | None:
        """Read a trial's checkpoint as a dict from file name to bytes, or return None if there is none.

        `trial_key` identifies the checkpoint as (trial number, fraction of the total epochs).
        """
        return None if trial_key is None else self._read_trial_files(STATES, trial_key)

    def save_best(self, trial: Trial, contents: Mapping[str, bytes]) -> None:
        """Save the weights and metric history of a top-ranked trial. Call this before recording the trial's result."""
        self._write_trial_folder(BEST, trial, contents)
        self._best_files[trial.key] = contents

    def load_best(self, trial: Trial) -> Mapping[str, bytes] | None:
        """Return the saved weights and history of one of the best trials, or None."""
        return self._best_files.get(trial.key) or self._read_trial_files(BEST, trial.key)

    def delete_unneeded_weights(self, best: Sequence[Trial], search_finished: bool = False) -> None:
        """Delete the saved weights of all but the best trials.

        If `search_finished` is true, the search has finished and all checkpoints are deleted too.
        """
        folder = posixpath.join(self._folder, BEST)
        names = {_format_trial_folder_name(trial.key) for trial in best}
        self._best_files = {
            key: files for key, files in self._best_files.items() if _format_trial_folder_name(key) in names
        }
        for name in list_folder(self._files, folder):
            if name not in names:
                self._files.delete(posixpath.join(folder, name))
        if search_finished:
            self._files.delete(posixpath.join(self._folder, STATES))

    def _read_records(self) -> list[TrialRecord]:
        path = posixpath.join(self._folder, SEARCH)
        try:
            stored = read_checksummed_json(self._files, path)
            check_format_version(stored, FORMAT_VERSION, f"The search journal {path}")
            stored_settings = redact(upgrade("journal", stored["about"]))
            del stored_settings["data.reading"], stored_settings["data.skipped_guesses"]  # which the search has adopted
            records = [TrialRecord.from_json(record) for record in stored["records"]]
        except FileNotFoundError:
            return []
        except (OSError, KeyError, TypeError, ValueError) as e:
            raise ModelFormatError(
                f"The search in {path} cannot be read: {e}. Choose another folder (tune.folder in a configuration "
                "file)."
            ) from e
        no_limits = dict.fromkeys(f"tune.{name}" for name in UNITS)  # so that adding or removing one is a change
        if other := describe_hyperparameter_changes(no_limits | stored_settings, no_limits | self._settings):
            raise ConfigError(
                f"{self._folder} holds another search: {'; '.join(other)}. "
                "Choose another folder (tune.folder in a configuration file), or delete it."
            )
        return records

    def _write_trial_folder(self, subfolder: str, trial: Trial, contents: Mapping[str, bytes]) -> None:
        path = posixpath.join(self._folder, subfolder, _format_trial_folder_name(trial.key))
        self._files.mkdirs(posixpath.dirname(path))
        publish_folder(self._files, path, contents, overwrite=True, skip_lock=True)

    def _read_trial_files(self, subfolder: str, trial_key: tuple[int, float]) -> dict[str, bytes] | None:
        path = posixpath.join(self._folder, subfolder, _format_trial_folder_name(trial_key))
        if not self._files.exists(path):
            return None
        return {name: self._files.read_bytes(posixpath.join(path, name)) for name in self._files.listdir(path)}


def _format_trial_folder_name(key: tuple[int, float]) -> str:
    number, share = key
    return f"{number:05d}-{share:.6f}"


def rank_trials_by_best_record(records: Sequence[TrialRecord], sign: int) -> list[TrialRecord]:
    """Return the best record of each trial, from best to worst, with unscored trials last.

    `sign` is 1 if higher scores are better and -1 otherwise. Ties go to the longer training within a trial, and to the
    lower number between trials. A trial that failed in a later stage keeps its earlier score.
    """
    best_by_trial: dict[int, TrialRecord] = {}
    for record in sorted(records, key=lambda record: record.trial.key):
        before = best_by_trial.setdefault(record.trial.number, record)
        if before.score is None or (record.score is not None and sign * (record.score - before.score) >= 0):
            best_by_trial[record.trial.number] = record
        elif record.error is not None:
            best_by_trial[record.trial.number] = replace(before, error=record.error)
    return sorted(best_by_trial.values(), key=lambda r: math.inf if r.score is None else -sign * r.score)

"""What a search has found so far, in a folder from which it goes on.

search.json        settings of the search, and a record of each job that has ended
states/KEY/        the checkpoint of a trial that may go on, until the search is over
best/KEY/          weights and history of the best trials
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from sparkdl.config.settings import differences
from sparkdl.errors import ConfigError, InvalidValueError, ModelFormatError
from sparkdl.samplers import Trial
from sparkdl.storage.files import Files
from sparkdl.storage.folders import publish_folder
from sparkdl.storage.records import read_sealed, sealed
from sparkdl.tuning.trial_job import StateFiles

__all__ = ["Journal", "TrialRecord", "ranked"]

FORMAT_VERSION = 1
SEARCH, STATES, BEST = "search.json", "states", "best"


@dataclass(frozen=True)
class TrialRecord:
    """A trial, trained up to a share of its epochs; of one that failed, `error` says why.

    score: the best value of the figure `monitor`, reached in epoch `best`, and figures all those of that epoch. last:
    its value in the last one. epochs: that are behind the trial, of `total`. seconds: of this job alone.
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
        """Plain values."""
        return {**asdict(self), "trial": dict(self.trial._asdict())}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TrialRecord:
        number, values, share, source = (data["trial"][name] for name in Trial._fields)
        return cls(**{**data, "trial": Trial(number, values, share, source and (source[0], source[1]))})


class Journal:
    """The records of a search. Each is whole on the disk before the search relies on it.

    about: flat settings; a folder with the records of a search that had others is refused. Only one job may write.

    Errors: ConfigError for the folder of another search, ModelFormatError for records that are damaged.
    """

    def __init__(self, files: Files, folder: str, about: Mapping[str, Any]) -> None:
        self._files, self._folder, self._about = files, folder, about
        self._kept: dict[tuple[int, float], Mapping[str, bytes]] = {}
        self.records = self._read()

    def add(self, record: TrialRecord, state: StateFiles | None = None) -> None:
        """Keep a record, and first of all the state that the trial may go on from."""
        if state is not None:
            self._publish(STATES, record.trial, state)
        self.records.append(record)
        records = [record.to_json() for record in self.records]
        text = {"format_version": FORMAT_VERSION, "about": dict(self._about), "records": records}
        self._files.write_bytes(posixpath.join(self._folder, SEARCH), sealed(text, nan=True))

    def state(self, source: tuple[int, float] | None) -> StateFiles | None:
        """The files that a trial goes on from; None where there are none, so that it begins anew."""
        return None if source is None else self._contents(STATES, source)

    def keep(self, trial: Trial, contents: Mapping[str, bytes]) -> None:
        """Keep the files of a trial that is among the best; to be done before its record is added."""
        self._publish(BEST, trial, contents)
        self._kept[trial.key] = contents

    def kept(self, trial: Trial) -> Mapping[str, bytes] | None:
        """The files that `keep` has kept of this trial."""
        return self._kept.get(trial.key) or self._contents(BEST, trial.key)

    def forget(self, best: Sequence[Trial], over: bool = False) -> None:
        """Delete the files of trials that are no longer among the best and, when the search is over, all states."""
        folder, names = posixpath.join(self._folder, BEST), {_name(trial.key) for trial in best}
        self._kept = {key: files for key, files in self._kept.items() if _name(key) in names}
        for name in self._files.listdir(folder) if self._files.exists(folder) else ():
            if name not in names:
                self._files.delete(posixpath.join(folder, name))
        if over:
            self._files.delete(posixpath.join(self._folder, STATES))

    def _read(self) -> list[TrialRecord]:
        path = posixpath.join(self._folder, SEARCH)
        try:
            found = read_sealed(self._files, path)
            if found["format_version"] > FORMAT_VERSION:
                raise InvalidValueError(f"a newer version wrote it, in format {found['format_version']}")
            records = [TrialRecord.from_json(record) for record in found["records"]]
        except FileNotFoundError:
            return []
        except (OSError, KeyError, TypeError, ValueError) as e:
            raise ModelFormatError(f"The search in {path} cannot be read: {e}. Choose another tune.folder.") from e
        if other := differences(found["about"], self._about):
            raise ConfigError(
                f"{self._folder} holds another search: {'; '.join(other)}. Choose another tune.folder, or delete it."
            )
        return records

    def _publish(self, kind: str, trial: Trial, contents: Mapping[str, bytes]) -> None:
        path = posixpath.join(self._folder, kind, _name(trial.key))
        self._files.mkdirs(posixpath.dirname(path))
        publish_folder(self._files, path, contents, overwrite=True, alone=True)

    def _contents(self, kind: str, key: tuple[int, float]) -> dict[str, bytes] | None:
        path = posixpath.join(self._folder, kind, _name(key))
        if not self._files.exists(path):
            return None
        return {name: self._files.read_bytes(posixpath.join(path, name)) for name in self._files.listdir(path)}


def _name(key: tuple[int, float]) -> str:
    number, share = key
    return f"{number:05d}-{share:.6f}"


def ranked(records: Sequence[TrialRecord], sign: int) -> list[TrialRecord]:
    """Of each trial the record with its best score, the best trial first, and last those without one.

    sign: 1 where more is better, else -1. Of equal records the longest training counts, of equal trials the first one.
    A trial that failed on its way has the figures that it had until then.
    """
    found: dict[int, TrialRecord] = {}
    for record in sorted(records, key=lambda record: record.trial.key):
        before = found.get(record.trial.number)
        if (
            before is None
            or before.score is None
            or (record.score is not None and sign * (record.score - before.score) >= 0)
        ):
            found[record.trial.number] = record
        elif record.error is not None:
            found[record.trial.number] = replace(before, error=record.error)
    return sorted(found.values(), key=lambda r: math.inf if r.score is None else -sign * r.score)

"""Versions of a model in a folder on any store: published whole, never changed, and noted down when they served.

ROOT/versions/000012/    one version: model/ and whatever else its writer put there, and version.json, written last
ROOT/serving/000031.json which version was put in service, when, by whom and why; the highest number counts
ROOT/lock                held by the run that is under way
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, NamedTuple

from sparkdl.api._filesystem import files_at
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.storage.files import Files, NoFileError
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import read_sealed, sealed

__all__ = ["Promotion", "Registry", "Version"]

log = logging.getLogger(__name__)

PATIENCE_S = 60.0  # for another job that puts a version in service, which takes it a moment
VERSION = "version.json"
DAMAGED = (NoFileError, ValueError, KeyError, TypeError)


@dataclass(frozen=True)
class Version:
    """A published version. about: what its writer noted, such as `parent`, the version that it was trained from."""

    name: str
    folder: str
    about: Mapping[str, Any]

    @property
    def model(self) -> str:
        """The folder that `sparkdl.load` reads."""
        return posixpath.join(self.folder, "model")

    @property
    def parent(self) -> str | None:
        """The name of the version that it goes on from; None for one that started anew."""
        return self.about.get("parent")


class Promotion(NamedTuple):
    """From this moment on the version served."""

    version: str
    when: str
    by: str
    reason: str


class Registry:
    """The versions of one model and the record of which of them served.

    Whenever a writer dies, the registry is as it was before or as it would have been after. That takes no atomic
    rename, only `Files.create`, of which one succeeds where two try.
    """

    def __init__(self, files: Files, path: str, name: str) -> None:
        self.files, self.name = files, name
        self.root = posixpath.join(path, name)

    @classmethod
    def at(cls, path: str, name: str) -> Registry:
        """The registry of this name in a folder: on a disk, or on any store that the active Spark session reaches."""
        return cls(files_at(path), path, name)

    def lock(self) -> Lock:
        """A context in which this run alone trains and publishes. Errors: ConfigError naming the run that does."""
        return Lock(self.files, posixpath.join(self.root, "lock"), f"the registry {self.root}")

    def versions(self) -> list[Version]:
        """All versions, the oldest first; damaged ones are left out with a warning in the log."""
        return [version for name in self._names("versions") if (version := self._version(name))]

    def version(self, name: str) -> Version:
        """The version of this name. Errors: ConfigError naming those that there are."""
        if re.fullmatch(r"\d+", name) and (found := self._version(f"{int(name):06d}")):
            return found
        known = ", ".join(self._names("versions")) or "none"
        raise ConfigError(f"{self.root} has no version {name!r}. It has {known}.")

    def note(self, version: Version, name: str) -> dict[str, Any]:
        """What a version's folder holds under this name. Errors: ModelFormatError where that is damaged or missing."""
        path = posixpath.join(version.folder, name)
        try:
            return read_sealed(self.files, path)
        except (OSError, *DAMAGED) as e:
            raise ModelFormatError(
                f"version {version.name} is damaged: {path}: {e}. Put another version in service: python -m sparkdl "
                f"registry rollback {self.root} --to VERSION."
            ) from e

    def latest(self) -> Version | None:
        """The newest version, whether it serves or not."""
        found = (self._version(name) for name in reversed(self._names("versions")))
        return next((version for version in found if version), None)

    def current(self) -> Version | None:
        """The version in service, None before the first."""
        for promotion in self._promotions():
            if version := self._version(promotion.version):
                return version
            log.warning(
                "version %s of %s, in service since %s, is missing or damaged; taking the one that served before",
                promotion.version,
                self.root,
                promotion.when,
            )
        return None

    def promotions(self) -> list[Promotion]:
        """Which version was put in service when, the first one first."""
        return [*self._promotions()][::-1]

    def publish(self, write: Callable[[str], None], about: Mapping[str, Any]) -> Version:
        """A new version, which does not serve yet. `write` fills its folder; where it fails, there is no version."""
        number = int(max(self._names("versions"), default="0")) + 1
        while not self.files.create(self._path("versions", f"{number:06d}", "begun"), _now().encode()):
            number += 1
        name = f"{number:06d}"
        folder, about = self._path("versions", name), {**about, "published": _now()}
        try:
            write(folder)
            self.files.write_bytes(posixpath.join(folder, VERSION), sealed(about))
        except BaseException:
            with suppress(Exception):  # the first error counts; the next run removes the rest
                self._remove(name)
            raise
        return Version(name, folder, about)

    def promote(self, version: str, expected: str | None, reason: str) -> bool:
        """Put a version in service in the place of the one named `expected`, None for the first.

        Returns False, and changes nothing, where another one serves by now: of two who replace the same version, one
        succeeds.
        """
        self.version(version)
        with self._promoting() as lock:
            current = self.current()
            if (current and current.name) != expected:
                return False
            number = int(max(self._names("serving"), default="0")) + 1  # one half-written may be the highest
            by = f"{lock.owner['user']} on {lock.owner['host'].partition(' ')[0]}"
            promotion = Promotion(version, _now(), by, reason)
            record = sealed(promotion._asdict() | {"token": lock.owner["token"]})
            path = self._path("serving", f"{number:06d}.json")
            self.files.create(path, record)
            # Where an answer of the store was lost, or this process was frozen, only the store knows who was first.
            return max(self._names("serving")) == f"{number:06d}" and self.files.read_bytes(path) == record

    def rollback(self, to: str | None = None, reason: str = "rolled back") -> Version:
        """Put a version in service again: the parent of the one that serves, unless `to` names another.

        Errors: ConfigError where there is none, or where another job changed the version in service at the same time.
        """
        current = self.current()
        if current is None:
            raise ConfigError(f"{self.root} has no version in service, so there is none to go back from.")
        if to is None and current.parent is None:
            raise ConfigError(f"Version {current.name} of {self.root} has no parent. Name the version to go back to.")
        target = self.version(to or str(current.parent))
        if not self.promote(target.name, current.name, reason):
            raise ConfigError(f"Another job has just replaced version {current.name} of {self.root}. Look, and repeat.")
        return target

    def retire(self, keep: int) -> list[str]:
        """Remove all but the newest `keep` versions, and what writers that died have left; returns their names.

        The version in service stays, and so does its parent, to which a rollback leads. Call it inside `lock`.
        """
        with self._promoting():
            versions, current = self.versions(), self.current()
            if not versions:
                return []
            oldest, newest = versions[-keep:][0].name, versions[-1].name
            stay = {current.name, current.parent} if current else set()
            gone = []
            for name in self._names("versions"):
                # A number is free again only when a higher one is taken: a frozen writer may still fill its folder.
                unfinished = name < newest and not self.files.exists(self._path("versions", name, VERSION))
                if (name < oldest or unfinished) and name not in stay:
                    self._remove(name)
                    gone.append(name)
            return gone

    def _promoting(self) -> Lock:
        return Lock(self.files, self._path("serving.lock"), f"the record of what serves in {self.root}", PATIENCE_S)

    def _promotions(self) -> Iterator[Promotion]:
        """The newest first; one that is half-written has not happened."""
        for name in reversed(self._names("serving")):
            with suppress(*DAMAGED):
                record = read_sealed(self.files, self._path("serving", f"{name}.json"))
                yield Promotion(*(record[key] for key in Promotion._fields))

    def _version(self, name: str) -> Version | None:
        folder = self._path("versions", name)
        try:
            return Version(name, folder, read_sealed(self.files, posixpath.join(folder, VERSION)))
        except (FileNotFoundError, NotADirectoryError):  # its writer is at work, or has died; or it is none
            return None
        except DAMAGED as e:
            log.warning("version %s of %s is left out: %s", name, self.root, e)
            return None

    def _remove(self, name: str) -> None:
        """First what makes it a version, so that no half of one is ever taken for the whole."""
        self.files.delete(self._path("versions", name, VERSION))
        self.files.delete(self._path("versions", name))

    def _names(self, kind: str) -> list[str]:
        """The numbers in a folder, as they are written, ascending."""
        try:
            found = self.files.listdir(self._path(kind))
        except FileNotFoundError:
            return []
        return sorted(match[1] for name in found if (match := re.fullmatch(r"(\d{6})(\.json)?", name)))

    def _path(self, *parts: str) -> str:
        return posixpath.join(self.root, *parts)


def _now() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="seconds")

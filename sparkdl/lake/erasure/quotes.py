"""Removing the texts that may quote erased rows from the files that survive an erasure."""

from __future__ import annotations

import logging
import posixpath
import re
from bisect import bisect
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from sparkdl.api.model import load
from sparkdl.errors import SparkdlError
from sparkdl.lake.adaptive.categories import get_vocabularies
from sparkdl.lake.monitoring.store import FOLDER as MONITOR_FOLDER
from sparkdl.lake.partitions.window import NO_NEW_DATA
from sparkdl.lake.registry.reader import DAMAGED, VERSION
from sparkdl.lake.registry.run_records import CACHE, NOTICE_KEYS, has_found_no_data
from sparkdl.lake.registry.run_records import FOLDER as RUNS_FOLDER
from sparkdl.lake.registry.status import LogEntry
from sparkdl.lake.registry.store import PATIENCE_S, Registry
from sparkdl.lake.report.page import PAGE
from sparkdl.lake.run.runner import STATISTICS
from sparkdl.lake.run.warm_start import WORK
from sparkdl.lake.validation.distribution import CategoryCounts
from sparkdl.lake.validation.statistics import ReferenceStatistics
from sparkdl.storage.files import list_folder
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json

log = logging.getLogger(__name__)

REMOVED = "the details were removed by an erasure."
MASK = "[erased]"
MIN_VALUE_LENGTH = 3  # shorter categories would match ordinary words and numbers
MAX_VALUE_WORDS = 32
MAX_DATE_DIGITS = 4  # a longer number is no part of a date
LOG_FOLDER = "serving"
TEMPORARY = re.compile(r"\..+\.(json|html)\.[0-9a-f]{8}")  # what a killed writer leaves; see `make_temporary_path`


def parse_masks(texts: Collection[str]) -> set[tuple[str, str]]:
    """Parse mask arguments into (lowercase column, value) pairs. The column is "" if none is named.

    "COLUMN=VALUE" also gives a pair with the whole text as the value, because an ID may contain "=".
    """
    matches = filter(None, (re.fullmatch(r"([^=]+)=\s*([^=\s].*)", text) for text in texts))
    return {("", text) for text in texts} | {(match[1].strip().lower(), match[2]) for match in matches}


def collect_categories(registry: Registry, versions: Collection[str], column: str = "") -> set[str]:
    """Return the category values that the versions store for `column`, or for all columns. Skip unreadable files."""
    values = set[object]()
    for name in versions:
        folder = posixpath.join(registry.root, "versions", name)
        with suppress(OSError, *DAMAGED):
            stored = read_checksummed_json(registry.files, posixpath.join(folder, STATISTICS))
            columns = ReferenceStatistics.from_json(stored).columns.items()
            values.update(*(c.counts for n, c in columns if isinstance(c, CategoryCounts) and is_meant(column, n)))
        with suppress(OSError, SparkdlError):
            vocabularies = get_vocabularies(load(posixpath.join(folder, "model")).data)
            values.update(*(each.to_pylist() for n, each in vocabularies.items() if column in ("", n.lower())))
    return {text for text in map(str, values) if len(text) >= MIN_VALUE_LENGTH}


def is_meant(column: str, name: str) -> bool:
    """Return whether a mask's `column` ("" for any) matches `name`, which may be a summary like "a (latest b)"."""
    parts = re.split(r" \((?:latest )?", name.lower().removesuffix(")"))
    return column in ("", name.lower(), ".".join(parts), *parts)


def remove_messages(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run record or a version's metadata without the texts that may quote rows, such as unseen categories."""
    cleaned = {key: value for key, value in record.items() if key not in NOTICE_KEYS}
    if record.get("decision", "promoted") != "promoted":
        cleaned["reason"] = f"{NO_NEW_DATA}." if has_found_no_data(record) else REMOVED
    if checks := record.get("checks"):
        cleaned["checks"] = checks | {"warnings": [], "stops": []}
        if "quarantined" in checks:
            cleaned["checks"]["quarantined"] = [entry | {"reason": REMOVED} for entry in checks["quarantined"]]
    if "quarantine" in record:  # a version may store its own quarantine
        cleaned["quarantine"] = [entry | {"reason": REMOVED} for entry in record["quarantine"]]
    if evaluation := record.get("evaluation"):
        blanks = {"reasons": [REMOVED], "slices": {}, "new_classes": []}
        cleaned["evaluation"] = evaluation | {key: blank for key, blank in blanks.items() if evaluation.get(key)}
    if record.get("training", {}).get("refit"):  # it may give the extreme values of a column
        reason = re.sub(r"(?<=its range) of .*", "", record["training"]["refit"])
        cleaned["training"] = record["training"] | {"refit": reason}
    return cleaned


@dataclass(frozen=True)
class QuoteRemover:
    """Removes the messages of runs, and masks erased `values` and the user's `texts` in people's reasons."""

    registry: Registry
    values: Collection[str]
    texts: Collection[str] = ()

    def mask(self, text: str) -> str:
        """Replace the erased values, and each of `texts` in any letter case unless it is part of a word or a number."""
        for wanted in sorted({value for _, value in parse_masks(self.texts)}, key=len, reverse=True):
            pattern = rf"(?<![^\W_]){re.escape(wanted)}(?![^\W_])"
            if wanted.isdigit() and len(wanted) <= MAX_DATE_DIGITS:
                pattern = rf"(?<!\d[.,-]){pattern}(?![.,-]\d)"
            text = re.sub(f"{re.escape(MASK)}|{pattern}", MASK, text, flags=re.IGNORECASE)
        return MASK.join(map(self._mask_values, text.split(MASK)))

    def _mask_values(self, text: str) -> str:
        """Replace each erased value that stands in a text as whole words, and not as part of a number or date."""
        starts = [match.start() for match in re.finditer(r"(?<!\w)(?<!\d[.,-])\S", text)]
        ends = [match.end() for match in re.finditer(r"\S(?!\w)(?![.,-]\d)", text)]
        # There may be millions of values, so the text's phrases are looked up instead.
        for start in starts:
            for end in reversed(ends[bisect(ends, start) :][:MAX_VALUE_WORDS]):
                if text[start:end] in self.values:
                    return text[:start] + MASK + self._mask_values(text[end:])
        return text

    def has_work(self) -> bool:
        """Return whether any file may quote rows."""
        return next(self._iter_edits(()), None) is not None

    def remove(self, skipped: Collection[str]) -> None:
        """Rewrite or delete the files, except those of the `skipped` versions. The caller holds the registry's lock."""
        files = self.registry.files
        for source in self._list(MONITOR_FOLDER):  # a running monitor would write its cache again
            if files.exists(posixpath.join(source, "lock")):
                with Lock(files, posixpath.join(source, "lock"), f"the monitor's cache {source}", PATIENCE_S):
                    log.debug("the monitor of %s has ended", source)
        with self.registry._lock_promotion_log():
            # The copies go first, so that after a crash the originals still show that there is work.
            for name in (CACHE, PAGE, f"{LOG_FOLDER}/index.json"):
                files.delete(posixpath.join(self.registry.root, name))
            for path, content in self._iter_edits(skipped):
                if content is None:
                    files.delete(path)
                else:
                    files.write_bytes(path, content)

    def _iter_edits(self, skipped: Collection[str]) -> Iterator[tuple[str, bytes | None]]:
        """Yield each path that must change with its new content, or with None if it must be deleted."""
        for name in (WORK, MONITOR_FOLDER):
            if self._list(name):
                yield posixpath.join(self.registry.root, name), None
        versions = [version for version in self.registry.versions() if version.name not in skipped]
        for folder in ("", RUNS_FOLDER, LOG_FOLDER, *(f"versions/{version.name}" for version in versions)):
            yield from ((path, None) for path in self._list(folder) if TEMPORARY.fullmatch(posixpath.basename(path)))
        for version in versions:
            if "checks" in version.about and (cleaned := remove_messages(version.about)) != version.about:
                yield posixpath.join(version.folder, "report"), None  # it repeats the warnings
                yield posixpath.join(version.folder, VERSION), encode_checksummed_json(cleaned)
        for path in self._list(RUNS_FOLDER):
            if path.endswith(".json"):
                yield from self._edit_record(path, remove_messages, None)
        for path in self._list(LOG_FOLDER):
            # A partly written entry keeps its number.
            if re.fullmatch(r"\d{6}\.json", posixpath.basename(path)) and self.registry.files.size(path):
                yield from self._edit_record(path, self._clean_log_record, b"")

    def _edit_record(
        self, path: str, clean: Callable[[dict[str, Any]], dict[str, Any]], if_damaged: bytes | None
    ) -> Iterator[tuple[str, bytes | None]]:
        try:
            record = read_checksummed_json(self.registry.files, path)
        except DAMAGED:
            yield path, if_damaged
            return
        if (cleaned := clean(record)) != record:
            yield path, encode_checksummed_json(cleaned)

    def _clean_log_record(self, record: dict[str, Any]) -> dict[str, Any]:
        cleaned = record | {"reason": REMOVED if record.get("action") == "quarantine" else self.mask(record["reason"])}
        if "status" not in record:
            return cleaned
        status = dict(record["status"])
        for key in ("since", "pin"):
            if status[key]:
                entry = LogEntry(*status[key])
                status[key] = list(entry._replace(reason=self.mask(entry.reason)))
        status["withdrawn"] = {name: self.mask(reason) for name, reason in status["withdrawn"].items()}
        status["quarantine"] = [
            entry | {"reason": self.mask(entry["reason"]) if entry["version"] else REMOVED}
            for entry in status["quarantine"]
        ]
        return cleaned | {"status": status}

    def _list(self, subfolder: str) -> list[str]:
        folder = posixpath.join(self.registry.root, subfolder).rstrip("/")
        return [posixpath.join(folder, name) for name in list_folder(self.registry.files, folder)]

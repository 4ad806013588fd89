"""JSON records of retraining runs, stored in the registry.

ROOT/nights/2013-02-01-2.json    record of the second run for that partition
ROOT/nights.json                 cache of all records, rebuilt from the files above when incomplete
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

from sparkdl._compat import check_format_version
from sparkdl.credentials import redact_text
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import NotARegularFileError, list_folder
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json, stringify_non_finite

__all__ = ["RunRecord", "find_run_records_for_cutoff", "read_all_run_records", "save_run_record"]

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
READERS = 8  # concurrent reads, to hide an object store's latency
FOLDER = "nights"
CACHE = "nights.json"
DAMAGED = (FileNotFoundError, NotARegularFileError, ValueError)

RunRecord = dict[str, Any]


def find_run_records_for_cutoff(registry: Registry, as_of: str) -> list[RunRecord]:
    """Return the records of all retraining runs whose data cutoff was the partition `as_of`, oldest first."""
    pattern = re.compile(rf"{re.escape(quote(as_of, safe=''))}-(\d+)\.json")
    names = [name for name in _list_record_files(registry) if pattern.fullmatch(name)]
    return [*_read_records(registry, sorted(names, key=lambda name: int(pattern.fullmatch(name)[1]))).values()]  # type: ignore[index]


def save_run_record(registry: Registry, record: Mapping[str, Any]) -> str:
    """Store a finished retraining run's summary as a JSON file in the registry, and return the file's path."""
    number = len(find_run_records_for_cutoff(registry, record["as_of"])) + 1
    text = encode_checksummed_json(stringify_non_finite({**record, "format_version": FORMAT_VERSION}))
    while not registry.files.create(
        path := _build_record_path(registry, f"{quote(record['as_of'], safe='')}-{number}.json"), text
    ):
        number += 1
    return path


def read_all_run_records(registry: Registry, update_cache: bool = False) -> list[RunRecord]:
    """Return the stored summaries of all retraining runs, oldest first. Optionally update their cache file."""
    cache_path = posixpath.join(registry.root, CACHE)
    try:
        records: dict[str, RunRecord] = read_checksummed_json(registry.files, cache_path)
    except DAMAGED:
        records = {}
    names = _list_record_files(registry)
    missing = [name for name in names if name not in records]
    records = {name: _validate_record(records[name], name) for name in names if name in records} | _read_records(
        registry, missing
    )
    if update_cache and missing:
        registry.files.write_bytes(cache_path, encode_checksummed_json(records))
    return sorted(records.values(), key=lambda record: str(record.get("began")))


def _list_record_files(registry: Registry) -> list[str]:
    return list_folder(registry.files, _build_record_path(registry))


def _validate_record(record: RunRecord, name: str) -> RunRecord:
    """Check the format version of a retraining run's stored summary, and mask credentials in its error message."""
    check_format_version(record, FORMAT_VERSION, f"The run record {name}")
    return record | {"reason": redact_text(str(record.get("reason", "")))}


def _read_records(registry: Registry, names: list[str]) -> dict[str, RunRecord]:
    """Read the JSON summaries of retraining runs by file name, skipping corrupt files with a warning."""

    def read_record_or_warn(name: str) -> RunRecord | None:
        try:
            return _validate_record(read_checksummed_json(registry.files, _build_record_path(registry, name)), name)
        except DAMAGED as e:
            log.warning("Skipping the corrupt run record %s: %s", name, e)
            return None

    with ThreadPoolExecutor(READERS) as pool:
        return {
            name: record
            for name, record in zip(names, pool.map(read_record_or_warn, names), strict=True)
            if record is not None
        }


def _build_record_path(registry: Registry, *names: str) -> str:
    return posixpath.join(registry.root, FOLDER, *names)

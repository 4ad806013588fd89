"""JSON records of retraining runs, stored in the registry.

ROOT/nights/2013-02-01-2.json    record of the second run for that partition
ROOT/nights.json                 cache of all records, rebuilt from the files above when incomplete
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

from sparkdl._base.credentials import redact_text
from sparkdl._base.logs import inform
from sparkdl.lake.partitions.window import NO_NEW_DATA
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.storage.files import NotARegularFileError, list_folder
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json, stringify_non_finite
from sparkdl.storage.upgrade import check_format_version, upgrade_evaluation

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
READERS = 8  # concurrent reads, to hide an object store's latency
FOLDER = "nights"
CACHE = "nights.json"
NOTICE_KEYS = ("retained", "rows_left", "outdated_version")  # what a run has found out about lost rows
DAMAGED = (FileNotFoundError, NotARegularFileError, ValueError)

RunRecord = dict[str, Any]


def find_run_records_for_cutoff(registry: RegistryReader, as_of: str) -> list[RunRecord]:
    """Return the records of all retraining runs whose data cutoff was the partition `as_of`, oldest first."""
    return [*_read_records(registry, [*_number_record_files(registry, as_of).values()]).values()]


def save_run_record(registry: RegistryReader, record: Mapping[str, Any]) -> str:
    """Store a finished retraining run's summary as a JSON file in the registry, and return the file's path."""
    number = max(_number_record_files(registry, record["as_of"]), default=0) + 1
    text = encode_checksummed_json(stringify_non_finite({**record, "format_version": FORMAT_VERSION}))
    while not registry.files.create(
        path := _build_record_path(registry, f"{quote(record['as_of'], safe='')}-{number}.json"), text
    ):
        number += 1
    return path


def read_all_run_records(registry: RegistryReader, update_cache: bool = False) -> list[RunRecord]:
    """Return the stored summaries of all retraining runs, oldest first. Optionally update their cache file."""
    return [*_read_through_cache(registry, update_cache).values()]


def prune_run_records(registry: RegistryReader, keep: int) -> None:
    """Delete all but the latest `keep` run records. The caller must hold the registry's lock."""
    if len(_list_record_files(registry)) <= keep:
        return
    for name in [*_read_through_cache(registry, False)][:-keep]:
        registry.files.delete(_build_record_path(registry, name))
    _read_through_cache(registry, True)


def has_found_no_data(record: Mapping[str, Any]) -> bool:
    """Return whether a run has stopped because no partition, or only an empty one, had arrived."""
    is_empty = str(record.get("reason")).startswith(NO_NEW_DATA) or record.get("rows") == 0
    return record.get("decision") == "stopped" and is_empty


def find_open_notice(records: Sequence[RunRecord], acknowledged: Mapping[str, int]) -> tuple[dict[str, int], list[str]]:
    """Return the latest report of deleted rows: the rows left in each unacknowledged partition, and the versions."""
    for record in reversed(records):
        if retained := record.get("retained"):
            counts = record.get("rows_left") or dict.fromkeys(retained["partitions"], 0)
            counts = {value: count for value, count in counts.items() if acknowledged.get(value) != count}
            return counts, retained["versions"] if counts else []
        if record["decision"] in ("promoted", "kept"):  # a run that ended early may not have looked
            break
    return {}, []


def _read_through_cache(registry: RegistryReader, update_cache: bool) -> dict[str, RunRecord]:
    """Return all run records by file name, oldest first."""
    cache_path = posixpath.join(registry.root, CACHE)
    try:
        cached: dict[str, RunRecord] = read_checksummed_json(registry.files, cache_path)
    except DAMAGED:
        cached = {}
    names = _list_record_files(registry)
    records = {name: _validate_record(cached[name], name) for name in names if name in cached}
    records |= _read_records(registry, [name for name in names if name not in cached])
    if update_cache and records.keys() != cached.keys():
        registry.files.write_bytes(cache_path, encode_checksummed_json(records))
    return dict(sorted(records.items(), key=lambda item: str(item[1].get("began"))))


def _number_record_files(registry: RegistryReader, as_of: str) -> dict[int, str]:
    """Return the names of the record files for one data cutoff by their number, in ascending order."""
    pattern = re.compile(rf"{re.escape(quote(as_of, safe=''))}-(\d+)\.json")
    matches = filter(None, map(pattern.fullmatch, _list_record_files(registry)))
    return dict(sorted((int(match[1]), match[0]) for match in matches))


def _list_record_files(registry: RegistryReader) -> list[str]:
    return list_folder(registry.files, _build_record_path(registry))


def _validate_record(record: RunRecord, name: str) -> RunRecord:
    """Check the format version of a retraining run's stored summary, and mask credentials in its error message."""
    check_format_version(record, FORMAT_VERSION, f"The run record {name}")
    return upgrade_evaluation(record) | {"reason": redact_text(str(record.get("reason", "")))}


def _read_records(registry: RegistryReader, names: list[str]) -> dict[str, RunRecord]:
    """Read the JSON summaries of retraining runs by file name, skipping corrupt files with a warning."""

    def read_record_or_warn(name: str) -> RunRecord | None:
        try:
            return _validate_record(read_checksummed_json(registry.files, _build_record_path(registry, name)), name)
        except DAMAGED as e:
            inform(log, "Skipping the corrupt run record %s: %s", name, e)
            return None

    with ThreadPoolExecutor(READERS) as pool:
        results = zip(names, pool.map(read_record_or_warn, names), strict=True)
        return {name: record for name, record in results if record is not None}


def _build_record_path(registry: RegistryReader, *names: str) -> str:
    return posixpath.join(registry.root, FOLDER, *names)

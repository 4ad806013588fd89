"""A record of every run, beside the versions: what was decided and why, for schedulers, people and the page of nights.

ROOT/nights/2013-02-01-2.json    the second run for that night
ROOT/nights.json                 all of them in one file, made of the others wherever it lacks one
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import NoFileError
from sparkdl.storage.records import jsonable, read_sealed, sealed

__all__ = ["NightRecord", "add_record", "all_records", "records_of"]

log = logging.getLogger(__name__)

READERS = 8  # files read at a time: each takes a store some 50 ms
FOLDER, TOGETHER = "nights", "nights.json"
DAMAGED = (FileNotFoundError, NoFileError, ValueError)

NightRecord = dict[str, Any]


def records_of(registry: Registry, as_of: str) -> list[NightRecord]:
    """The records of all runs for a night, the first one first."""
    found = re.compile(rf"{re.escape(quote(as_of, safe=''))}-(\d+)\.json")
    names = [name for name in _names(registry) if found.fullmatch(name)]
    return [*_read(registry, sorted(names, key=lambda name: int(found.fullmatch(name)[1]))).values()]  # type: ignore[index]


def add_record(registry: Registry, record: Mapping[str, Any]) -> str:
    """Write the record of a run that has ended; returns its path."""
    number = len(records_of(registry, record["as_of"])) + 1
    text = sealed(jsonable(record))
    while not registry.files.create(path := _path(registry, f"{quote(record['as_of'], safe='')}-{number}.json"), text):
        number += 1
    return path


def all_records(registry: Registry, write: bool = False) -> list[NightRecord]:
    """The records of all runs, in the order in which they began. write: whether to bring the common file up to date."""
    together = posixpath.join(registry.root, TOGETHER)
    try:
        known: dict[str, NightRecord] = read_sealed(registry.files, together)
    except DAMAGED:
        known = {}
    names = _names(registry)
    missing = [name for name in names if name not in known]
    known = {name: known[name] for name in names if name in known} | _read(registry, missing)
    if write and missing:
        registry.files.write_bytes(together, sealed(known))
    return sorted(known.values(), key=lambda record: str(record.get("began")))


def _names(registry: Registry) -> list[str]:
    try:
        return registry.files.listdir(_path(registry))
    except FileNotFoundError:
        return []


def _read(registry: Registry, names: list[str]) -> dict[str, NightRecord]:
    """The records in these files; damaged ones are left out with a warning in the log."""

    def read(name: str) -> NightRecord | None:
        try:
            return read_sealed(registry.files, _path(registry, name))
        except DAMAGED as e:
            log.warning("the record %s is left out: %s", name, e)
            return None

    with ThreadPoolExecutor(READERS) as pool:
        return {name: record for name, record in zip(names, pool.map(read, names), strict=True) if record is not None}


def _path(registry: Registry, *names: str) -> str:
    return posixpath.join(registry.root, FOLDER, *names)

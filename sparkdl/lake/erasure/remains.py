"""The erased values that remaining versions need for scoring, and that therefore make an erasure incomplete."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Collection
from contextlib import suppress

from sparkdl.api.model import load
from sparkdl.errors import SparkdlError
from sparkdl.lake.erasure.quotes import QuoteRemover, collect_categories, is_meant, parse_masks
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json
from sparkdl.storage.upgrade import check_format_version

FORMAT_VERSION = 1
QUERIES = "quoting_queries.json"  # a later erasure no longer knows the values that these queries name


def find_quoting_queries(quotes: QuoteRemover, deleted: Collection[str] = ()) -> dict[str, str]:
    """Return by version the hash of each `lake.sql` that names a value of this erasure or of an earlier one."""
    registry = quotes.registry
    path = posixpath.join(registry.root, QUERIES)
    known = []
    if registry.files.exists(path):
        record = read_checksummed_json(registry.files, path)
        check_format_version(record, FORMAT_VERSION, path)
        known = record["sha256"]
    hashes = {}
    for version in registry.versions():
        sql = version.about.get("config", {}).get("lake", {}).get("sql") or ""
        digest = hashlib.sha256(sql.encode()).hexdigest()
        if version.name not in deleted and (digest in known or quotes.mask(sql) != sql):
            hashes[version.name] = digest
    return hashes


def record_quoting_queries(quotes: QuoteRemover, deleted: Collection[str]) -> None:
    """Store the hashes of `find_quoting_queries`, or delete their file if there are none."""
    files = quotes.registry.files
    path = posixpath.join(quotes.registry.root, QUERIES)
    if hashes := sorted({*find_quoting_queries(quotes, deleted).values()}):
        files.write_bytes(path, encode_checksummed_json({"format_version": FORMAT_VERSION, "sha256": hashes}))
    elif files.exists(path):
        files.delete(path)


def find_versions_with_categories(registry: Registry, texts: Collection[str]) -> tuple[str, ...]:
    """Return the versions that have one of `texts` as a category, in any letter case."""

    def has_text(version: str, column: str, text: str) -> bool:
        return text.lower() in map(str.lower, collect_categories(registry, [version], column))

    masks = parse_masks(texts)
    return tuple(
        version.name
        for version in registry.versions()
        if any(has_text(version.name, *mask) or _has_event_category(version.model_path, *mask) for mask in masks)
    )


def _has_event_category(model_path: str, column: str, text: str) -> bool:
    """Return whether the vocabulary of an event field has the hash of `text`. `column` may name the field."""
    with suppress(OSError, SparkdlError):
        features = getattr(load(model_path).data.preprocess, "features", ())
        names = (f"{each.column.name} ({key})" for each in features for key in each.find_hashed_category(text))
        return any(is_meant(column, name) for name in names)
    return False

"""Iceberg tables, read by the pyiceberg package without Iceberg's Spark connector."""

from __future__ import annotations

import gzip
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

import pyarrow as pa
from pyarrow import fs

from sparkdl._base.credentials import redact
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.tables.iceberg_metadata import find_metadata_file, is_metadata_file
from sparkdl.read.tables.options import Revision
from sparkdl.read.tables.scans import LakeFile, Scan, TableNotFoundError, TableSource, split_by_size
from sparkdl.read.tables.session_settings import IO_CLASS, CatalogFileIO, add_pyiceberg_settings, open_file_io

USE_CONNECTOR = "install Iceberg's Spark connector. For retraining, also set lake.table without lake.format"
GZIP_MAGIC = b"\x1f\x8b"


class IcebergReader:
    """The schema and data files of one snapshot of an Iceberg table.

    Args:
        source: The table.
        version: Snapshot id to open. Defaults to the one that the options select, or else the current one.

    Attributes:
        tasks: pyiceberg's scan task of each data file.
        constants: Column values to set in all rows of a data file. Empty unless the caller fills it.

    Raises:
        DataError: If the table is empty or uses an unsupported feature.
    """

    def __init__(self, source: TableSource, version: str | None = None) -> None:
        revision, settings = source.parse_options()
        settings = (
            {**source.hadoop, **settings} if source.hadoop else add_pyiceberg_settings(source.path or "", settings)
        )
        self.table = table = _load_table(source, settings)
        selected, is_branch_head = _select_snapshot(table, source, revision)
        self.version = version or str(selected.snapshot_id)
        scan = table.scan(snapshot_id=int(self.version))
        # A branch has the table's schema, which may be newer than that of its last snapshot.
        is_current = is_branch_head and int(self.version) == selected.snapshot_id
        self.iceberg_schema = table.schema() if is_current else scan.projection()
        self.schema = self.iceberg_schema.as_arrow()
        self.tasks = {_extract_file_metadata(task): task for task in _list_scan_files(scan, source)}
        self.files = list(self.tasks)
        self.constants: dict[LakeFile, dict[str, Any]] = {}
        self._scan = partial(_scan_files, table.metadata, _select_executor_properties(table), self.iceberg_schema)

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        return [
            (partial(self._scan, [(self.tasks[file], self.constants.get(file, {})) for file in group]), group)
            for group in split_by_size(files, [file.bytes for file in files], slots)
        ]


def _open_arrow_filesystem(path: str, settings: Mapping[str, str]) -> tuple[fs.FileSystem, str]:
    """Return the PyArrow file system that pyiceberg uses for a location, and the path within that file system."""
    if not find_spec("pyiceberg"):
        raise ConfigError(
            f"Iceberg tables require pip install 'pyiceberg[pyarrow,pyiceberg-core]' on every node, or {USE_CONNECTOR}."
        )
    from pyiceberg.io.pyarrow import PyArrowFileIO

    io = PyArrowFileIO(dict(settings))
    scheme, authority, inner_path = io.parse_location(path)
    try:
        return io.fs_by_scheme(scheme, authority), inner_path
    except OSError as e:
        if scheme not in ("hdfs", "viewfs"):
            raise
        raise ConfigError(
            f"pyiceberg needs libhdfs to read the Iceberg table {redact(path)}: {e}. Set ARROW_LIBHDFS_DIR on every "
            f"node, or {USE_CONNECTOR}."
        ) from None


def _load_table(source: TableSource, settings: Mapping[str, str]) -> Any:
    filesystem, inner_path = _open_arrow_filesystem(source.path or "/", settings)
    from pyiceberg.exceptions import NoSuchNamespaceError, NoSuchTableError, ValidationError

    try:
        if source.path is None:
            return _load_catalog_table(source.name, settings)
        path = source.path if is_metadata_file(source.path) else _find_current_file(source.path, filesystem, inner_path)
        return _load_static_table(path, settings)
    except NoSuchTableError, NoSuchNamespaceError:
        raise TableNotFoundError(
            f"The Iceberg catalog has no table {source}. Check the name and the options."
        ) from None
    except (ValueError, ValidationError) as e:
        if type(e).__name__ != "ValidationError":  # pydantic's has the same name
            raise
        unknown_type = re.search(r"Unsupported field type: '?([\w()]+)", str(e))
        reason = f"a column of type {unknown_type[1]}" if unknown_type else "metadata that is invalid or too new"
        raise DataError(
            f"pyiceberg cannot read {source}, which has {reason}. Upgrade pyiceberg, or {USE_CONNECTOR}."
        ) from None


def _load_catalog_table(name: str | None, settings: Mapping[str, str]) -> Any:
    """Open a catalog's table with the application's storage settings for the bucket that the catalog names."""
    with _load_catalog(settings) as catalog:
        catalog.properties.setdefault(IO_CLASS, f"{CatalogFileIO.__module__}.{CatalogFileIO.__name__}")
        table = catalog.load_table(name)
    table.io = open_file_io(table.metadata_location or table.location(), table.io.properties)
    return table


def _load_catalog(settings: Mapping[str, str]) -> Any:
    """Connect to a catalog. pyiceberg expects its `auth` setting as nested tables, which options write with dots."""
    from pyiceberg.catalog import load_catalog

    properties: dict[str, Any] = {}
    for name, value in settings.items():
        *parents, key = name.split(".") if name.startswith(("auth.", "ssl.")) else [name]
        table = properties
        for parent in parents:
            table = table.setdefault(parent, {})
        table[key] = value
    return load_catalog(**properties)


def _find_current_file(root: str, filesystem: fs.FileSystem, inner_root: str) -> str:
    folder = posixpath.join(inner_root, "metadata")
    names = [entry.base_name for entry in filesystem.get_file_info(fs.FileSelector(folder, allow_not_found=True))]
    if "version-hint.text" not in names:
        return find_metadata_file(root, names)
    with filesystem.open_input_stream(f"{folder}/version-hint.text") as stream:
        return find_metadata_file(root, names, stream.read().decode())


def _load_static_table(path: str, settings: Mapping[str, str]) -> Any:
    """Open a metadata file. `StaticTable.from_metadata` recognizes only one of the two names of a compressed file."""
    from pyiceberg.catalog.noop import NoopCatalog
    from pyiceberg.io import load_file_io
    from pyiceberg.table import StaticTable
    from pyiceberg.table.metadata import TableMetadataUtil

    with load_file_io(dict(settings), path).new_input(path).open() as stream:
        data = stream.read()
    metadata = TableMetadataUtil.parse_raw((gzip.decompress(data) if data.startswith(GZIP_MAGIC) else data).decode())
    io = load_file_io({**settings, **metadata.properties}, path)
    return StaticTable(("static-table", path), metadata, path, io, NoopCatalog("static-table"))


def _select_snapshot(table: Any, source: TableSource, revision: Revision | None) -> tuple[Any, bool]:
    """Return the snapshot that an option selects, and whether it was selected as the head of a branch."""
    if revision is None:
        if table.current_snapshot() is None:
            raise DataError(f"The Iceberg table {source} has no rows yet. Write data to it first.")
        return table.current_snapshot(), True
    reference = table.refs().get(revision.value)
    kind = None if reference is None else reference.snapshot_ref_type.value
    snapshot = None
    if revision.kind in ("timestamp", "epoch_ms"):
        snapshot = table.snapshot_as_of_timestamp(source.parse_time(revision))
    elif reference is not None and revision.kind in (kind, "version"):
        return table.snapshot_by_id(reference.snapshot_id), kind == "branch"
    elif revision.kind == "version" and re.fullmatch(r"-?\d+", revision.value):
        snapshot = table.snapshot_by_id(int(revision.value))
    if snapshot is None:
        references = ", ".join(f"{ref.snapshot_ref_type.value} {name}" for name, ref in table.refs().items())
        raise ConfigError(f"{revision} selects no snapshot of {source}. The table has: {references or 'no snapshot'}.")
    return snapshot, False


def _select_executor_properties(table: Any) -> dict[str, str]:
    """Return the storage settings for executors. A REST catalog's login cannot be sent, so they get its token."""
    properties = {name: value for name, value in table.io.properties.items() if isinstance(value, str | int | float)}
    login = table.io.properties.get("auth.manager")
    header = login.auth_header() if login is not None and "s3.signer" in properties else None
    if header and header.startswith("Bearer "):
        properties["token"] = header.removeprefix("Bearer ")
    return properties  # type: ignore[return-value]


def _list_scan_files(scan: Any, source: TableSource) -> list[Any]:
    """List the scan's data files, rejecting equality deletes and formats other than Parquet."""
    fix = f"Rewrite its data files, or {USE_CONNECTOR}."
    try:
        tasks = list(scan.plan_files())
    except (ValueError, NotImplementedError) as e:
        raise DataError(f"pyiceberg cannot read {source}: {e}. {fix}") from e
    unsupported = {f"{task.file.file_format.name} files" for task in tasks} - {"PARQUET files"}
    unsupported |= {"equality deletes" for task in tasks for file in task.delete_files if file.equality_ids}
    if unsupported:
        raise DataError(f"{source} has {' and '.join(sorted(unsupported))}, which are unsupported. {fix}")
    return tasks


def _extract_file_metadata(task: Any) -> LakeFile:
    deletes = " ".join(sorted(file.file_path for file in task.delete_files))
    rows = None if deletes else task.file.record_count  # a delete file may cover several data files
    return LakeFile(task.file.file_path, task.file.file_size_in_bytes, 0, deletes, rows)


def _scan_files(
    metadata: Any,
    properties: dict[str, str],
    schema: Any,
    tasks: Sequence[tuple[Any, Mapping[str, Any]]],
    columns: Sequence[str],
) -> Iterator[pa.RecordBatch]:
    """Read Iceberg data files one at a time and yield Arrow record batches.

    Each entry of `tasks` holds a file and the constant column values to set in all rows of that file.
    """
    from pyiceberg.expressions import AlwaysTrue
    from pyiceberg.io import load_file_io
    from pyiceberg.io.pyarrow import ArrowScan

    redact(properties, "options")  # registers the secrets, so that error messages mask them
    projection = schema.select(*(field.name for field in schema.fields if field.name in columns))
    scan = ArrowScan(metadata, load_file_io(properties, metadata.location), projection, AlwaysTrue())
    for task, constants in tasks:
        for batch in scan.to_record_batches([task]):
            arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
            yield pa.record_batch(arrays | {name: pa.repeat(value, len(batch)) for name, value in constants.items()})

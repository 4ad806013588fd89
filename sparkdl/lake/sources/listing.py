"""All files below a folder, listed once: on the driver's disk by Python, elsewhere by Hadoop's file systems."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from urllib.parse import unquote

from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from sparkdl.backends.spark.hadoop_fs import HadoopFiles
from sparkdl.errors import DataError
from sparkdl.lake.sources.base import LakeFile

__all__ = ["list_files"]

# Hadoop's own text of a file's status. One call brings the text of all files; one for each would take seconds.
STATUS = re.compile(r"Status\{path=(.*?); isDirectory=false; length=(\d+);.*?; modification_time=(\d+);", re.DOTALL)


def list_files(spark: SparkSession, path: str) -> list[LakeFile]:
    """The files below a folder by name, without hidden ones and those of writes that have not been committed.

    As in Spark these are files and folders whose names begin with "." or "_", or end in "._COPYING_". What a streaming
    query writes is committed by the log that it keeps beside the data. Errors: DataError where there is no such folder.
    """
    hadoop = HadoopFiles(spark)
    local = re.sub(r"^file:(//[^/]*)?", "", path) if hadoop.scheme(path) == "file" else None
    found = list(_walk(local, "") if local is not None else _hadoop_files(spark, hadoop, path))
    if not found and not (os.path.isdir(local) if local is not None else hadoop.exists(path)):
        raise DataError(f"{path} does not exist. Check lake.path.")
    if any(file.name.startswith("_spark_metadata/") for file in found):
        committed = _committed(spark, path)
        found = [file for file in found if file.name.rpartition("/")[2] in committed]
    return sorted(file for file in found if not any(map(_hidden, file.name.split("/"))))


def _walk(folder: str, prefix: str) -> Iterator[LakeFile]:
    try:
        entries = list(os.scandir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return
    for entry in entries:
        name = prefix + entry.name
        if entry.is_dir():
            if not _hidden(entry.name) or entry.name == "_spark_metadata":
                yield from _walk(entry.path, f"{name}/")
        else:
            try:
                status = entry.stat()
            except FileNotFoundError as e:
                raise DataError(
                    f"{entry.path} leads nowhere: it is a link to a file that is gone, or was deleted while the lake "
                    "was listed. Delete the link, or start again."
                ) from e
            yield LakeFile(name, status.st_size, status.st_mtime_ns // 1_000_000)


def _hadoop_files(spark: SparkSession, hadoop: HadoopFiles, path: str) -> Iterator[LakeFile]:
    """One recursive listing, which object stores answer a thousand files at a time."""
    if not hadoop.exists(path):
        return
    java = spark._jvm.org.apache.hadoop  # type: ignore[union-attr]
    root = java.fs.Path(path)
    system = root.getFileSystem(spark._jsparkSession.sessionState().newHadoopConf())
    try:
        listed = java.util.functional.RemoteIterators.toList(system.listFiles(root, True))
        count, text = listed.size(), listed.toString()
    except Py4JJavaError as e:
        raise DataError(f"{path} cannot be listed: {e.java_exception.toString()}") from e
    matches = STATUS.findall(text)
    assert len(matches) == count, "Hadoop describes files in another way"
    base = f"{system.makeQualified(root).toString().rstrip('/')}/"
    for name, size, modified in matches:
        yield LakeFile(name.removeprefix(base), int(size), int(modified))


def _committed(spark: SparkSession, path: str) -> set[str]:
    """Names of the files that streaming queries have committed; each is unique."""
    return {unquote(uri.rpartition("/")[2]) for uri in spark.read.format("binaryFile").load(path).inputFiles()}


def _hidden(name: str) -> bool:
    return name.startswith(".") or (name.startswith("_") and "=" not in name) or name.endswith("._COPYING_")

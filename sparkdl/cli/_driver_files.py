"""File access for commands that compute without Spark, in a driver that runs in cluster deploy mode.

YARN ends an application that starts no SparkContext, and only Spark's Hadoop client has the cluster's settings and
credentials. So such a command gets a session without executors, and reads its data from a copy in the container.
"""

from __future__ import annotations

import atexit
import functools
import posixpath
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from sparkdl._base.resources import is_cluster_driver, list_local_dirs
from sparkdl._base.security import read_security
from sparkdl.api.filesystem import identify, resolve_filesystem
from sparkdl.cli.command import _apply_launch_properties, start_session
from sparkdl.config import Config
from sparkdl.errors import ConfigError, DataError
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.filesystems import is_remote

# Spark accepts zero executors only under dynamic allocation.
NO_EXECUTORS = {
    "spark.dynamicAllocation.enabled": "true",
    "spark.dynamicAllocation.shuffleTracking.enabled": "true",
    "spark.dynamicAllocation.initialExecutors": "0",
    "spark.dynamicAllocation.minExecutors": "0",
    "spark.executor.instances": "0",
}
FIX = "Remove training.backend and [simulate], so that Spark reads the data"


def prepare_to_run_without_spark(config: Config, name: str) -> Config:
    """Return a configuration whose paths work without Spark jobs. Outside a cluster's driver, that is `config` itself.

    The Spark application's security settings apply in either case.

    Args:
        config: The job's configuration.
        name: The name of the Spark application.

    Raises:
        ConfigError: If the data must not be copied to the driver's disk, or does not fit there.
        DataError: If the data does not exist.
    """
    if not is_cluster_driver():
        _apply_launch_properties()
        return config
    spark = start_session(name, _settings=NO_EXECUTORS)
    is_encrypted = read_security(spark).encrypts_disks

    def localize(path: str | None) -> str | None:
        url: str | None = _add_default_scheme(path)
        if url is None or not is_remote(url) or identify(url, config.data.options).table is not None:
            return url  # deltalake and pyiceberg have their own clients
        if is_encrypted:
            raise ConfigError(f"spark.io.encryption.enabled forbids a plain copy of {url} on the driver's disk. {FIX}.")
        return _download(url)

    data = config.data
    return replace(
        config,
        data=replace(data, train=localize(data.train), valid=localize(data.valid), test=localize(data.test)),
        model=replace(config.model, weights=_add_default_scheme(config.model.weights)),
        checkpoint=replace(config.checkpoint, folder=_add_default_scheme(config.checkpoint.folder)),
        tune=replace(config.tune, folder=_add_default_scheme(config.tune.folder)),
    )


def _add_default_scheme(path: Any) -> Any:
    """Turn an absolute path into a URL on Hadoop's default file system, since local backends would take it as local."""
    if not path or not path.startswith("/"):
        return path
    files: Any = resolve_filesystem(path)
    return path if isinstance(files, LocalFiles) else files.qualify(path)


@functools.cache
def _download(url: str) -> str:
    """Copy a file or a folder to a local disk, for the life of this process, and return the copy's path."""
    url = url.rstrip("/")
    files: Any = resolve_filesystem(url)
    if not files.exists(url):
        raise DataError(f"{url} does not exist. Check the data path.")
    try:
        sizes = {"": files.size(url)}
    except OSError:  # a folder
        sizes = {f"/{entry.name}": entry.size for entry in files.walk(url)}
    disk = max(list_local_dirs(), key=lambda folder: shutil.disk_usage(folder).free)
    if (size := sum(sizes.values())) > shutil.disk_usage(disk).free:
        raise ConfigError(f"The driver's disk {disk} has no room for a copy of {url} ({size / 1e9:.1f} GB). {FIX}.")
    folder = tempfile.mkdtemp(prefix="sparkdl-data-", dir=disk)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    copy = posixpath.join(folder, posixpath.basename(url))
    for suffix in sizes:
        target = Path(copy + suffix)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(files.read_bytes(url + suffix))
    return copy

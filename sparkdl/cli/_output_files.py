"""Checks of a command's output files, before it does any work."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from functools import partial
from glob import has_magic
from os.path import abspath

from sparkdl.config import Config
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import is_within
from sparkdl.storage.location import Location
from sparkdl.storage.outputs import require_replaceable_file, write_file


def check_output_file(
    files: Files,
    key: str,
    path: str,
    is_own: Callable[[bytes], bool],
    *,
    overwrite: bool,
    inputs: Iterable[str | None],
    option: str = "--overwrite",
) -> Callable[[bytes], None]:
    """Check that a command may write a file, and return the function that writes it.

    Args:
        files: File system of the path.
        key: The flag or configuration key that names the path.
        path: File to write.
        is_own: Recognizes the content that sparkdl writes there.
        overwrite: Whether to replace other content too.
        inputs: Files, folders and patterns that the command reads, and its other outputs. `overwrite` spares them.
        option: How the user sets `overwrite`.

    Raises:
        ConfigError: If the file may not be replaced, or is in a table.
    """
    Location(files, path).require_outside_tables(key)
    for other in filter(None, inputs):
        is_inside = is_within(path, other) or (has_magic(other) and fnmatchcase(abspath(path), abspath(other)))
        if is_inside and (is_within(other, path) or not is_replaceable(files, path, is_own)):
            raise ConfigError(
                f"{key}: writing {path} would damage {other}, which this command uses. Choose another path."
            )
    require_replaceable_file(files, path, is_own, overwrite=overwrite, option=option)
    return partial(write_file, files, path, is_own=is_own, overwrite=overwrite, option=option)


def is_replaceable(files: Files, path: str, is_own: Callable[[bytes], bool]) -> bool:
    """Return whether a file may be written without --overwrite."""
    try:
        require_replaceable_file(files, path, is_own)
    except ConfigError:
        return False
    return True


def list_inputs(config: Config, conf: str | None) -> list[str | None]:
    """List the paths that a job may read, with its configuration file `conf`. Those that are not set are None."""
    data = config.data
    stores = [section.path for section in (config.lake, config.registry, config.monitor) if section is not None]
    return [conf, data.train, data.valid, data.test, config.model.weights, config.simulate.link_file, *stores]

"""Add sparkdl's files to those that the user and the site's Spark defaults ship."""

from __future__ import annotations

import os
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

import sparkdl
from sparkdl.errors import ConfigError

ENVIRONMENT = "environment"  # the folder of the unpacked Python environment, in a container's working directory
# Each flag replaces the first property. On YARN, Spark adds the second one to the flag, and rejects duplicates.
PROPERTIES = {
    "--py-files": ("spark.submit.pyFiles", "spark.yarn.dist.pyFiles"),
    "--files": ("spark.files", "spark.yarn.dist.files"),
    "--archives": ("spark.archives", "spark.yarn.dist.archives"),
}


def merge_shipped_files(
    own: Mapping[str, list[str]], given: Mapping[str, str | None], properties: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Combine the lists of files. One of sparkdl's replaces any other that would have its name in the container.

    Args:
        own: The files that sparkdl adds to each flag.
        given: The user's value of each flag.
        properties: The Spark properties of the submission.

    Returns:
        The value of each flag, and the Spark properties to override.
    """

    def remove_replaced(entries: list[str]) -> list[str]:
        names = {_get_container_name(entry) for files in own.values() for entry in files}
        return [entry for entry in entries if _get_container_name(entry) not in names]

    flags = {}
    overrides = {}
    for flag, keys in PROPERTIES.items():
        entries = remove_replaced(_split(given[flag] or properties.get(keys[0])))
        flags[flag] = ",".join(entries + own[flag])
        for key in keys:
            listed = _split(properties.get(key))
            if (kept := remove_replaced(listed)) != listed:
                overrides[key] = ",".join(kept)
    return flags, overrides


def locate_environment(archive: str, given: str | None, properties: Mapping[str, str], staging_dir: Path) -> str:
    """Return the entry of `--archives` for a packed environment. `given` is the user's value of that flag.

    Raises:
        ConfigError: If the archive does not exist, or is remote and has the file name of another archive.
    """
    archive = archive.removesuffix(f"#{ENVIRONMENT}")
    is_local = not urlsplit(archive).scheme
    if is_local and not os.path.isfile(archive):
        raise ConfigError(
            f"--environment must be an archive from `sparkdl pack` or conda-pack; {archive} is not a file."
        )
    uri = Path(archive).absolute().as_uri() if is_local else archive
    replaced, added = (properties.get(key) for key in PROPERTIES["--archives"])
    # YARN tells archives apart by their file names, even if they are unpacked under other names.
    for other in _split(given or replaced) + _split(added):
        if _get_file_name(other) == _get_file_name(uri) and _get_container_name(other) != ENVIRONMENT:
            if not is_local:
                raise ConfigError(
                    f"Shipped archives need different file names; got --environment {archive} and {other}. Rename one."
                )
            link = staging_dir / f"sparkdl-{Path(archive).name}"
            link.symlink_to(Path(archive).absolute())
            return f"{link.as_uri()}#{ENVIRONMENT}"
    return f"{uri}#{ENVIRONMENT}"


def zip_package(staging_dir: Path) -> Path:
    """Write the running sparkdl package to an importable archive and return its path."""
    package = Path(sparkdl.__file__).parent
    target = staging_dir / "sparkdl.zip"
    if package.parent.is_file():  # already imported from an archive
        return shutil.copyfile(package.parent, target)
    with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive:
        for path in sorted(package.rglob("*")):
            if "__pycache__" not in path.parts:
                archive.write(path, path.relative_to(package.parent))
    return target


def _split(entries: str | None) -> list[str]:
    return [entry.strip() for entry in (entries or "").split(",") if entry.strip()]


def _get_file_name(entry: str) -> str:
    return unquote(entry.partition("#")[0].rpartition("/")[2])


def _get_container_name(entry: str) -> str:
    return entry.partition("#")[2] or _get_file_name(entry)

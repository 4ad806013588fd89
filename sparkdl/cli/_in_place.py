"""Scoring in place, where the predictions become the only copy of the input's rows and columns."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import replace

from sparkdl.cli._output import PredictionOutputOptions, select_output_columns
from sparkdl.errors import ConfigError
from sparkdl.read.io.copies import build_loss_error
from sparkdl.read.io.options import SavedReaderSettings, merge_options
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import is_remote, is_within
from sparkdl.storage.pinning import is_visible

# Writer options that leave the copied values as they are.
VERBATIM = {"csv": {"escapeFormulas": False}, "json": {"ignoreNullFields": False}}


def replaces_input(data: str, out: str) -> bool:
    """Return whether the input is the output or one of its partitions. A hidden folder of the output is neither."""
    if not is_within(data, out):
        return False
    depth = len(_split_path(out))
    return is_visible("/".join(_split_path(data)[depth:]))


def _split_path(path: str) -> list[str]:
    return (path if is_remote(path) else os.path.realpath(to_local_path(path))).rstrip("/").split("/")


def require_other_file(output: PredictionOutputOptions, data: str, input_files: Iterable[str]) -> None:
    """Raise ConfigError if the output is one of the files that a folder or a pattern selects as input."""
    if any(is_within(file, output.path) for file in input_files):
        raise ConfigError(f"The output {output.path} is a part of the input {data}. Choose another output path.")


def keep_input(
    output: PredictionOutputOptions, inputs: Sequence[str], choices: SavedReaderSettings | None, on_spark: bool = False
) -> PredictionOutputOptions:
    """Add the writer options that keep the input's values and syntax. The user's own options take precedence.

    Raises:
        ConfigError: If the output lacks one of the columns `inputs`, or Spark would change a value.
    """
    kept = select_output_columns(inputs, inputs, replace(output, partition_by=()))
    if dropped := [name for name in inputs if name not in kept]:
        raise build_loss_error(f"the columns {', '.join(dropped)}, which --keep leaves out")
    detected = {} if choices is None else choices.detected
    dialect = detected.get("writer", {})
    if on_spark and detected.get("has_unpaired_quotes"):
        raise build_loss_error("its unpaired quotes, which Spark would escape")
    if on_spark and detected.get("is_multiline"):
        dialect = dialect | {"lineSep": "\n"}  # Spark would also replace the line breaks within values
    return replace(output, options=merge_options(VERBATIM.get(output.format.lower(), {}) | dialect, output.options))

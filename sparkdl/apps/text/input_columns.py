"""The choice of input columns for a model from `from_pretrained`, if the user has named none."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from sparkdl._base.text import format_names
from sparkdl.api.inference.inputs import convert_dicts_to_dataframe, is_one_text, is_pair
from sparkdl.api.inference.open_columns import PAIR
from sparkdl.api.model import TrainedModel
from sparkdl.apps.text.hub_models import rename_features
from sparkdl.columns.conventions.chats import is_message
from sparkdl.columns.kinds.chat import holds_messages
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.guesses.features import FIRST_TEXT, find_prompts
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.profiling import profile_columns
from sparkdl.nn.layers.text_readers import HypothesisScorer
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.names import select_sources
from sparkdl.read.source.frames import is_instance, is_spark_frame
from sparkdl.read.source.opening import open_source

SAMPLE_ROWS = 100


def read_suitable_columns(model: TrainedModel, data: Any, features: Any) -> TrainedModel:
    """Return the model bound to `features`, or else to the suitable columns of `data`. Raise DataError if ambiguous."""
    return rename_features(model, DataSpec(features).features if features else _choose_features(model, data))


def _choose_features(model: TrainedModel, data: Any) -> tuple[str, ...]:
    info = model.data
    own = info.spec.features
    (encoder, *_) = info.encoders.values()
    takes_pairs = encoder.head == "texts" and not isinstance(model.model.net, HypothesisScorer)
    rows = _open_rows(data, info)
    if rows is None:
        is_list = isinstance(data, list | tuple) and len(data) > 0
        return PAIR if is_list and takes_pairs and is_pair(data[0]) else own
    present = rows.schema.names
    windows = _find_windows(present) if len(own) == 1 and encoder.modality in ("text", "chat") else None
    # A column before the windows belongs to the whole document. A later one was made from them.
    if windows and select_sources(present[: present.index(windows)], own):
        raise DataError(
            f"The model reads either {own[0]!r} or the windows in {windows!r}; got both. Drop one, or name the input "
            "in sparkdl.from_pretrained(name, features=...), or with --features."
        )
    for names in (PAIR if takes_pairs else own, own, own[:1] * (len(present) == 1)):
        if names and all(select_sources(present, [name]) for name in names):
            return names
    if windows:
        return (windows,)
    others = [name for name in present if name not in select_sources(present, info.spec.label_columns)]
    path = os.fspath(data) if isinstance(data, str | os.PathLike) else ""
    sample = open_source(rows).read_sample(others or present, SAMPLE_ROWS)
    columns = profile_columns(sample, others or present, rows, path)
    if encoder.modality == "chat":
        with suppress(ConfigError):  # which has advice for a fit
            return tuple(find_prompts(columns, "the answer"))
    suitable = [column for column in columns if _suits(column, encoder.modality)]
    # Ids and categories are single words.
    if len(phrases := [column for column in suitable if column.longest_text != 1]) >= len(own):
        suitable = phrases
    if not 0 < len(suitable) <= len(own):
        raise DataError(
            f"The model reads {' and '.join(map(repr, own))}, or else the only suitable column{'s' * (own == PAIR)}; "
            f"got {format_names(column.name for column in suitable or columns)}. Name the input in "
            "sparkdl.from_pretrained(name, features=...), or with --features."
        )
    return tuple(sorted((column.name for column in suitable), key=lambda name: not FIRST_TEXT.fullmatch(name)))


def _find_windows(names: Sequence[str]) -> str | None:
    """Return the name of the column of text windows that the latest call of `chunk` has added, with its prefix."""
    prefixes = (name.removesuffix("chunk") for name in reversed(names) if name.endswith("chunk"))
    return next((f"{prefix}chunk" for prefix in prefixes if {f"{prefix}start", f"{prefix}end"} <= {*names}), None)


def _open_rows(data: Any, info: DataInfo) -> Any:
    """Return `data` as a Spark DataFrame, a file dataset or an Arrow table, or None if it has no named columns."""
    if isinstance(data, str | os.PathLike):
        return None if is_one_text(data, info) else open_file_dataset(data)
    first = data[0] if isinstance(data, list | tuple) and data else data
    if isinstance(first, Mapping) and not is_message(first):
        data = convert_dicts_to_dataframe(data)
    if is_instance(data, "pandas", "DataFrame"):  # of which only the chosen columns need an Arrow type
        head = data.head(SAMPLE_ROWS).rename(columns=str)
        return pa.table({name: _convert_column(head[[name]]) for name in head.columns.drop_duplicates(keep=False)})
    return data if is_spark_frame(data) or isinstance(data, pa.Table) else None


def _convert_column(frame: Any) -> Any:
    try:
        return to_arrow_table(frame)[0]
    except DataError:
        return pa.nulls(len(frame))


def _suits(column: ColumnProfile, modality: str) -> bool:
    if modality in ("image", "audio"):
        return column.holds in ("images", "image paths") and column.is_audio == (modality == "audio")
    return (is_text(unnest(column.type)[1]) and not column.is_row_id) or holds_messages(column.type)

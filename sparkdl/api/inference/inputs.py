"""Convert the inputs that `TrainedModel.predict` accepts to Arrow batches or a numeric array."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.images import encode_png
from sparkdl._base.inputs import Inputs
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.api.inference.image_requests import reject_image_paths
from sparkdl.api.inference.scoring import _reshape_samples
from sparkdl.api.sources import read_rows
from sparkdl.columns.conventions.chats import is_message
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.columns.text.encoders import is_finished
from sparkdl.columns.vision.views import Box
from sparkdl.data import Audio, Categories, Chat, DataInfo, Image, PaddedTensor, Tensor, Text
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io.in_memory import is_vector
from sparkdl.read.io.options import COMPRESSIONS, EXTENSIONS
from sparkdl.read.io.python_times import unify_time_columns
from sparkdl.read.names import get_members, match_row
from sparkdl.read.source.array_pairs import convert_features
from sparkdl.read.source.frames import ArrowStream, convert_frame, is_instance, is_rdd, is_spark_frame

if TYPE_CHECKING:
    import pandas as pd
    from pyspark import RDD
    from pyspark.sql import DataFrame

    type LocalData = pa.Table | pd.DataFrame | ArrowStream | str | os.PathLike[str]
    type Dataset = LocalData | DataFrame | RDD[Any] | tuple[Any, Any]
    type Features = LocalData | Array | Mapping[str, Any] | Sequence[Any]

log = logging.getLogger(__name__)

PATH = re.compile(r"[/\\*]|\.\w+$")  # a folder, a pattern or an extension
MIN_SENTENCE_WORDS = 4  # from which a string is a text, even with such signs
FILE_ENDINGS = "|".join([*EXTENSIONS, *COMPRESSIONS, "txt|xls[xmb]?|ods|feather|arrow|pq"])
DATA_FILE = re.compile(rf"(?i).*\S\.({FILE_ENDINGS})")
# A URL, an absolute or explicitly relative path, or one line that starts in a folder and ends like a file or a folder.
CERTAIN_PATH = re.compile(rf"(?i)\w+:[/\\]|[/~]|\.\.?[/\\]|\S+[/\\].*(\w[/\\]\*?|\.({FILE_ENDINGS}|zip|xz))\Z")
# Words that end like a data file in a format that cannot be read.
PATH_LIKE = re.compile(r"[^?!,]*\w\.(cvs|data?|tab|pkl|pickle|sav|dta|db|sqlite|h5|np[yz])")


def convert_prediction_input(x: Features, info: DataInfo) -> Array | Iterator[pa.RecordBatch]:
    """Convert the input of `predict` to Arrow batches if it has named columns, and otherwise to a NumPy array."""
    takes_plain_arrays = not isinstance(info.shape, Inputs) and info.spec.crop_fraction is None
    if type(x) is np.ndarray and x.dtype.kind == "f" and x.shape[1:] == info.shape and takes_plain_arrays:
        return x
    if is_rdd(x):
        raise ConfigError("predict runs in this process and cannot read an RDD. Call transform(rdd) instead.")
    x = convert_frame(x)
    if is_spark_frame(x):
        raise ConfigError("predict runs in this process and cannot read a Spark DataFrame. Call transform(df) instead.")
    names = info.scoring_spec.required_columns
    x = _list_values(x, info)
    if (rows := match_rows(x, names)) is not None:
        frame = convert_dicts_to_dataframe(rows)
        if not len(frame.columns):  # Arrow would lose the rows
            require_columns_exactly_once(names, ())
        return reject_image_paths(read_rows(frame, info), info)
    if hasattr(type(x), "tocsr"):
        return read_rows(convert_features(x, list(names)), info)
    optional = getattr(info.spec.columns.get(names[0]), "joined", ())
    is_one_column = len(names) == 1 + len(optional)
    # A Series whose index has the feature's name is a row.
    is_series = is_instance(x, "pandas", "Series") and names[0] not in cast("pd.Series", x).index
    if is_instance(x, "torch", "Tensor") or (is_series and is_one_column):
        x = np.asarray(x)
    if not isinstance(x, np.ndarray | list | tuple):
        return read_rows(x, info)
    is_filled = bool(getattr(x, "ndim", 1) and len(x))
    if is_filled and info.spec.image == "encoded" and isinstance(x[0], bytes | str):
        return convert_prediction_input({info.spec.features[0]: list(x)}, info)
    if is_filled and info.spec.pad and getattr(x, "shape", ())[1:] != info.shape:
        lists = [row.tolist() if isinstance(row, np.ndarray) else row for row in x]
        return read_rows(convert_dicts_to_dataframe({info.spec.features[0]: lists}), info)
    needs_names = isinstance(info.shape, Inputs) and not info.spec.entries
    is_column = is_filled and (np.isscalar(x[0]) or x[0] is None or _reads_lists(info, names[0]))
    if is_column and needs_names and is_one_column:
        return convert_prediction_input({names[0]: list(x)} | dict.fromkeys(optional, [None] * len(x)), info)
    try:
        array = np.asarray(x)
        # The scorer lists the required columns.
        array = array if needs_names or array.dtype.kind in "biuf" else array.astype(np.float64)
    except (TypeError, ValueError) as e:
        raise DataError(f"An array of samples must contain numbers, in rows of equal length: {e}") from e
    if not (crop := build_crop_matrices(info)):
        return array
    return np.asarray(np.einsum("ih,jw,nhwc->nijc", *crop, _reshape_samples(array, info.shape), optimize=True))


def build_crop_matrices(info: DataInfo) -> list[Array]:
    """Return the interpolation matrices (H, H) and (W, W) that center-crop an image array and resize it back.

    Return [] if no crop applies. As in torchvision, a PyTorch module takes arrays that are already cropped.
    """
    spec = info.spec
    if spec.crop_fraction in (None, 1) or not spec.reading.crops_arrays or spec.reading.crops_after_resizing:
        return []
    size = info.shape[0], info.shape[1]
    centers = Box.center(size, size[1] / size[0], spec.crop_fraction).locate_pixels(size, size)
    distances = (np.clip(each - 0.5, 0, len(each) - 1)[:, None] - np.arange(len(each)) for each in centers)
    return [np.maximum(1 - np.abs(each), 0).astype(np.float32) for each in distances]


def is_one_text(x: Any, info: DataInfo) -> bool:
    """Return whether `x` is one text to score, as opposed to the path of a data file."""
    kind = info.spec.columns.get(info.spec.features[0])
    if not (isinstance(x, str) and isinstance(kind, Text | Chat)) or os.path.exists(x) or CERTAIN_PATH.match(x):
        return False
    # A language model's prompt may well end with the name of a file.
    if (isinstance(kind, Text) and DATA_FILE.fullmatch(x)) or os.path.isdir(os.path.dirname(x)):
        return False
    words = len(x.split())
    return words >= MIN_SENTENCE_WORDS or (not PATH.search(x) and (words > 1 or is_finished(info)))


def is_pair(value: Any) -> bool:
    """Return whether a value is a list or a plain tuple of two texts. Rows and named tuples are matched by name."""
    return type(value) in (list, tuple) and len(value) == 2 and all(isinstance(each, str | None) for each in value)


def _may_be_sentence(x: Any) -> bool:
    return isinstance(x, str) and len(x.split()) >= MIN_SENTENCE_WORDS and "://" not in x and not os.path.exists(x)


def _list_values(x: Any, info: DataInfo) -> Any:
    """Convert the shorthand inputs of `predict` to a list or a table of rows. Other inputs are returned unchanged.

    A single text, chat, file, Pillow image or row with events is wrapped in a list, Pillow images are encoded as PNG,
    and text pairs are split into two columns.
    """
    kinds = [info.spec.columns.get(name) for name in info.spec.features]
    histories = (name for name, kind in info.spec.columns.items() if kind.fields)
    if isinstance(x, Mapping) and any(is_history(x.get(name)) for name in histories):
        return [x]
    first = x[0] if isinstance(x, list | tuple) and x else None
    if len(kinds) == 1 and isinstance(kinds[0], Audio | Image):
        if isinstance(x, bytes):
            return [x]
        if first is not None and all(isinstance(each, os.PathLike) for each in x):  # which no request can hold
            return pa.table({info.spec.features[0]: list(map(os.fspath, x))})
    if len(kinds) == 2 and all(isinstance(kind, Text) for kind in kinds) and (is_pair(x) or is_pair(first)):
        pairs = [x] if is_pair(x) else x
        if all(map(is_pair, pairs)):
            return pa.table({name: [pair[i] for pair in pairs] for i, name in enumerate(info.spec.features)})
    if is_one_text(x, info) and isinstance(kinds[0], Text) and _resembles_path(x):
        raise DataError(f"{x!r} looks like a path, but does not exist. To score it as a text, pass [{x!r}].")
    if isinstance(kinds[0], Text | Chat) and _may_be_sentence(x) and not is_one_text(x, info):
        inform(log, "%.80r is read as a path. To score it as a text, pass it in a list", x)
    is_one_chat = isinstance(kinds[0], Chat) and is_message(first)
    if is_one_text(x, info) or is_one_chat or is_instance(x, "PIL.Image", "Image"):
        return _list_values([x], info)
    return list(map(encode_png, x)) if is_instance(first, "PIL.Image", "Image") and info.encoders else x


def is_history(value: Any) -> bool:
    """Return whether a value is one list of events, as opposed to a column of such lists."""
    is_list = isinstance(value, list | tuple | np.ndarray)
    return is_list and (not len(value) or any(isinstance(each, Mapping) for each in value))


def _resembles_path(text: str) -> bool:
    """Return whether a text ends like a data file, or starts in a folder that exists."""
    return bool(PATH_LIKE.fullmatch(text)) or ("/" in text and os.path.isdir(text.partition("/")[0]))


def _reads_lists(info: DataInfo, name: str) -> bool:
    """Return whether one value of the column is itself a list, such as a sentence or a chat."""
    kind = info.scoring_spec.columns.get(name)
    is_flat_array = isinstance(kind, Tensor) and len(kind.shape) == 1
    return is_flat_array or isinstance(kind, Categories | Chat | PaddedTensor | TaggedText)


def match_rows(x: Any, names: Sequence[str]) -> dict[str, Any] | list[dict[str, Any]] | None:
    """Apply `match_row` to a dict, a Row or a list of them. Return None for other data.

    Rows and named tuples that lack one of `names` are other data, because they may be samples of an array.
    """
    if isinstance(x, Mapping):
        return match_row(x, names)
    rows = x if get_members(x) is None else [x]
    if not isinstance(rows, list | tuple) or not rows or (first := get_members(rows[0])) is None:
        return None
    if not isinstance(rows[0], Mapping) and not match_row(first, names).keys() >= set(names):
        return None
    return [match_row(get_members(row) or row, names) for row in rows]


def convert_dicts_to_dataframe(rows: Any) -> pd.DataFrame:
    """Build a pandas DataFrame from a list of dicts, a dict of columns, or a dict that holds one row."""
    import pandas as pd

    if isinstance(rows, Mapping):
        single = any(pd.api.types.is_scalar(v) or is_vector(v) or isinstance(v, Mapping) for v in rows.values())
        rows = [rows] if single else {name: list(values) for name, values in rows.items()}
    with reraise_as(DataError, "A dict of columns must have the same number of values in each column", ValueError):
        frame = pd.DataFrame(rows, dtype=object)  # object, because pandas would turn integers with nulls into floats
    return unify_time_columns(frame, keeps_offsets=True)

"""A trained model as a folder: what it is, its weights, and how it came about. No pickle, nothing half written.

model.json           format and package version, net, loss, input shape, data description, metrics, date; the seals
                     of the other files, and its own
weights.safetensors  one tensor for each parameter, under its name in the layout; of int8 weights NAME and NAME:scale
history.json         the training history, a JSON list of records
"""

from __future__ import annotations

import errno
import json
import logging
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from typing import Any

import numpy as np

import sparkdl
from sparkdl._typing import Array
from sparkdl.errors import ConfigError, InvalidValueError, ModelFormatError, TrainingError
from sparkdl.inputs import Inputs
from sparkdl.nn import Model
from sparkdl.nn.codec import decode_layer, decode_loss, encode
from sparkdl.nn.layout import Constants
from sparkdl.nn.transforms.quantize import int8_tensors, taken_apart
from sparkdl.storage.files import Files
from sparkdl.storage.folders import publish_folder, published
from sparkdl.storage.records import read_sealed, sealed
from sparkdl.storage.tensors import check_seal, pack, seal, unpack
from sparkdl.train.checkpoint.warm_start import MODEL, WEIGHTS, fill
from sparkdl.train.history import History
from sparkdl.train.metrics import METRICS, Metric, decode_metric, encode_metric

__all__ = ["FORMAT_VERSION", "ModelState", "load_model", "model_exists", "model_files", "save_model"]

log = logging.getLogger(__name__)

FORMAT_VERSION = 2
FLOATS_VERSION = 1  # which has no int8 weights
HISTORY = "history.json"
FILES = (WEIGHTS, HISTORY, MODEL)
MOST_NET = 1 << 20  # characters of a net's description: thousands of layers
MOST_BYTES = 1 << 30  # of a history
HEADER_BYTES = 100_000_000  # of a safetensors file, at most
SHOWN = 400  # characters of an error about a folder that is none of ours
TRIES = 3  # to read a folder that is being replaced


@dataclass(frozen=True)
class ModelState:
    """A trained model and what must stay with it.

    `params` is the flat vector of `model.layout`; `data` describes the data it was trained on, input schema and label
    mapping among it, as plain JSON that belongs to the data layer. `created` is the UTC time of saving, ISO 8601.
    """

    model: Model
    params: Array
    data: dict[str, Any] = field(default_factory=dict)
    metrics: tuple[Metric, ...] = ()
    history: History = field(default_factory=History)
    created: str = ""


def save_model(files: Files, path: str, state: ModelState, overwrite: bool = False) -> None:
    """Write the model's folder, whole or not at all; an older model gives way only to a complete new one.

    Errors: ConfigError where the path exists and overwrite is off; TrainingError where there is no room for it;
    ValueError for a custom layer that is no dataclass.
    """
    contents = model_files(state)
    try:
        publish_folder(files, path, contents, overwrite)
    except FileExistsError as e:
        raise ConfigError(f"The model folder {path} exists. Choose another, or pass overwrite=True.") from e
    except OSError as e:
        if e.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        size, room = sum(map(len, contents.values())) / 1e3, files.room(path) / 1e3
        raise TrainingError(
            f"The model takes {size:,.0f} kB, but {path} has room for {room:,.0f} kB. What was there is as before. "
            "Make room, or choose another folder."
        ) from e


def model_files(state: ModelState) -> dict[str, bytes]:
    """The files of a model's folder by name, in the order in which they are to be written.

    Errors: ValueError for a layer or loss of a user's own that is no dataclass.
    """
    model, params = state.model, state.params
    assert params.shape == (model.layout.size,), (params.shape, model.layout.size)
    weights = pack(model.layout.views(params) | int8_tensors(model))
    history = (state.history.to_json() + "\n").encode()
    description = {
        "format_version": FORMAT_VERSION if model.constants else FLOATS_VERSION,
        "sparkdl_version": sparkdl.__version__,
        "created": state.created or datetime.now(timezone.utc).isoformat(timespec="seconds"),
        "net": encode(model.net),
        "loss": encode(model.loss),
        "in_shape": list(model.in_shape),
        "inputs": model.in_shape.to_json() if isinstance(model.in_shape, Inputs) else None,
        "dtype": str(params.dtype),
        "data": state.data,
        "metrics": _metrics_data(state.metrics),
        "weights": seal(weights),
        "history": seal(history),
    }
    return {WEIGHTS: weights, HISTORY: history, MODEL: sealed(description)}


def load_model(files: Files, path: str) -> ModelState:
    """Read what `save_model` wrote. Layers and losses of a user's own must have been defined or imported before.

    Errors: ModelFormatError where the folder is no model, is damaged, or was written by a newer version.
    """
    for left in reversed(range(TRIES)):
        place = published(files, path, FILES)
        try:
            return _load(files, place)
        except FileNotFoundError as e:
            if not left:
                raise _missing(files, path) from e
        except ModelFormatError:
            raise
        except Exception as e:  # whatever a damaged folder, or one made to do harm, lets the classes raise
            what = f"{MODEL} has no {e}" if isinstance(e, KeyError) else str(e) or type(e).__name__
            raise ModelFormatError(f"The model in {path} cannot be read: {what[:SHOWN]}") from e
    raise AssertionError


def model_exists(files: Files, path: str) -> bool:
    """Whether `load_model` would find something at path."""
    return files.exists(path) or published(files, path, FILES) != path


def _load(files: Files, path: str) -> ModelState:
    text = read_sealed(files, posixpath.join(path, MODEL))
    _check_version(path, text)
    if len(json.dumps(text["net"])) > MOST_NET:
        raise InvalidValueError(f"a net is described by at most {MOST_NET:,} characters")
    in_shape = Inputs.from_json(text["inputs"]) if text.get("inputs") else tuple(text["in_shape"])
    model = Model(decode_layer(text["net"]), decode_loss(text["loss"]), in_shape)
    if text["dtype"] not in ("float32", "float64"):
        raise InvalidValueError(f'dtype must be "float32" or "float64"; got {text["dtype"]!r}')
    most = model.layout.size * np.dtype(text["dtype"]).itemsize + HEADER_BYTES
    weights = _read(files, posixpath.join(path, WEIGHTS), text["weights"], most)
    history = _read(files, posixpath.join(path, HISTORY), text.get("history"), MOST_BYTES)  # 0.1.0 did not seal it
    tensors, matrices = taken_apart(unpack(weights))
    if matrices:
        if any(model.layout.shapes().get(name) != matrix.shape for name, matrix in matrices.items()):
            raise InvalidValueError(f"its int8 weights {', '.join(matrices)} are not those of its net")
        model = replace(model, constants=Constants(matrices))
    params = np.empty(sum(t.size for t in tensors.values()), text["dtype"])  # whatever the description claims
    fill(params, path, tensors, model.layout)
    metrics = tuple(decode_metric(m) for m in text["metrics"])
    return ModelState(model, params, text["data"], metrics, History.from_json(history.decode()), text["created"])


def _read(files: Files, path: str, expected: Mapping[str, Any] | None, most: int) -> bytes:
    """A file of at most `most` bytes, and the one that was sealed."""
    if (size := files.size(path)) > most:
        raise InvalidValueError(f"{path} has {size:,} bytes, more than the {most:,} that could be expected")
    data = files.read_bytes(path)
    if expected is not None:
        check_seal(data, expected, "contents")
    return data


def _missing(files: Files, path: str) -> ModelFormatError:
    if not files.exists(path):
        return ModelFormatError(f"There is no model in {path}: the folder does not exist.")
    found = files.listdir(path)
    missing = [name for name in (MODEL, WEIGHTS, HISTORY) if name not in found]
    return ModelFormatError(
        f"{path} is not a model's folder: it lacks {', '.join(missing)} and holds "
        f"{', '.join(found[:5]) or 'nothing'}. Give the folder that training has written."
    )


def _metrics_data(metrics: tuple[Metric, ...]) -> list[dict[str, Any]]:
    """The metrics as data; custom ones, without which a model is whole, are left out rather than fail its saving."""
    custom = [m.name for m in metrics if type(m) not in METRICS.values()]
    if custom:
        log.warning("custom metrics are not saved with the model: %s", ", ".join(custom))
    return [encode_metric(m) for m in metrics if m.name not in custom]


def _check_version(path: str, text: Mapping[str, Any]) -> None:
    if text["format_version"] > FORMAT_VERSION:
        raise ModelFormatError(
            f"The model in {path} has format version {text['format_version']}, written by sparkdl "
            f"{text.get('sparkdl_version', '(unknown)')}; this is sparkdl {sparkdl.__version__}, which reads "
            f"versions up to {FORMAT_VERSION}. Upgrade sparkdl, or save the model with an older one."
        )

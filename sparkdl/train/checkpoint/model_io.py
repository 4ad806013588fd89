"""Saving and loading model folders. A folder is written atomically and contains no pickled data.

model.json           format and package versions, network, loss, input shape, data description, metrics, creation time,
                     saved epoch, verdict, resolved settings, and checksums of all files
weights.safetensors  one named tensor per parameter; int8 weights have NAME and NAME:scale
encoders.safetensors only with pretrained encoders: their configurations, tokenizers and frozen weights
history.json         the training history, as a list of epoch records
"""

from __future__ import annotations

import errno
import json
import logging
import posixpath
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import numpy as np

import sparkdl
from sparkdl._base.inputs import Inputs
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, InvalidValueError, ModelFormatError, TrainingError
from sparkdl.nn import Layer, Loss, Model
from sparkdl.nn.codec import decode_layer, decode_loss, encode
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.transforms.quantize import choose_matrix_types, export_int8_tensors, split_int8_tensors
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.storage.files import Files
from sparkdl.storage.location import MODEL_FILES
from sparkdl.storage.outputs import find_complete_folder, publish_folder
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json
from sparkdl.storage.tensors import compute_checksum, from_safetensors, to_safetensors, verify_checksum
from sparkdl.storage.upgrade import check_format_version, upgrade, upgrade_metrics
from sparkdl.train.checkpoint.warm_start import (
    ENCODERS,
    FORMAT_VERSION,
    MODEL,
    SCALING,
    WEIGHTS,
    copy_tensors_into,
    read_pretrained_encoders,
)
from sparkdl.train.history import History
from sparkdl.train.metrics import Metric
from sparkdl.train.metrics.metric_set import METRICS, decode_metric, encode_metric

log = logging.getLogger(__name__)

# A model has the oldest format that holds it, so that earlier releases refuse only what they would misread.
FLOATS_VERSION = 1
INT8_VERSION = 2
THRESHOLD_VERSION = 3
HISTORY = "history.json"
FILES = MODEL_FILES
MAX_NET_CHARS = 1 << 20  # enough for thousands of layers
MAX_HISTORY_BYTES = 1 << 30
HEADER_BYTES = 100_000_000  # maximum size of a safetensors header
MAX_ERROR_CHARS = 600
READ_ATTEMPTS = 3  # another process may be replacing the folder

CustomLayers = Mapping[str, type[Layer]] | Sequence[type[Layer]] | None
CustomLosses = Mapping[str, type[Loss]] | Sequence[type[Loss]] | None


@dataclass(frozen=True)
class ModelState:
    """The contents of a model folder.

    Attributes:
        model: Network, loss and input shape.
        params: Flat parameter vector in the order of `model.layout`.
        data: JSON form of the `DataInfo`, including the input schema and the label mapping.
        metrics: Metrics that evaluation reports by default.
        history: Training history.
        created: UTC time of saving, in ISO 8601 format.
        encoders: Tensors of the pretrained encoders of text and image columns.
        saved_epoch: The epoch whose weights `params` holds, or None if unknown.
        verdict: JSON form of the `Verdict`, or None.
        settings: JSON form of the `ResolvedSettings`, or None.
        scaling: JSON form of a `Preprocess` that the fit has chosen. The file of the weights carries it too.
    """

    model: Model
    params: Array
    data: dict[str, Any] = field(default_factory=dict)
    metrics: tuple[Metric, ...] = ()
    history: History = field(default_factory=History)
    created: str = ""
    encoders: Mapping[str, Array] = field(default_factory=dict, kw_only=True)
    saved_epoch: int | None = field(default=None, kw_only=True)
    verdict: Mapping[str, Any] | None = field(default=None, kw_only=True)
    settings: Mapping[str, Any] | None = field(default=None, kw_only=True)
    scaling: Mapping[str, Any] | None = field(default=None, kw_only=True)


def save_model(
    files: Files,
    path: str,
    state: ModelState,
    overwrite: bool = False,
    *,
    is_extra: Callable[[str], bool] | None = None,
) -> None:
    """Write a model folder. An existing model is replaced only once the new one is complete.

    The folder's other files stay, except those that `is_extra` selects by relative path, such as the model's report.

    Raises:
        ConfigError: If the path exists and `overwrite` is false.
        TrainingError: If the disk is full.
        ValueError: If a custom layer or loss is not a dataclass.
    """
    contents = serialize_model_files(state)

    def is_own(name: str) -> bool:
        return name in (*FILES, ENCODERS) or (is_extra is not None and is_extra(name))

    try:
        publish_folder(files, path, contents, overwrite, is_own=is_own, required=FILES)
    except FileExistsError as e:
        raise ConfigError(f"The model folder {path} exists. Choose another path or pass overwrite=True.") from e
    except OSError as e:
        if e.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        size = sum(map(len, contents.values())) / 1e3
        room = files.room(path) / 1e3
        raise TrainingError(
            f"Not enough disk space: the model needs {size:,.0f} kB, but {path} has {room:,.0f} kB free. "
            "Existing files are unchanged. Free some space or choose another folder."
        ) from e


def serialize_weights(state: ModelState) -> bytes:
    """Serialize a model's parameters in the safetensors format."""
    metadata = None if state.scaling is None else {SCALING: json.dumps(state.scaling)}
    tensors = state.model.layout.view_by_name(state.params) | export_int8_tensors(state.model)
    return to_safetensors(tensors, metadata=metadata)


def serialize_model_files(state: ModelState) -> dict[str, bytes]:
    """Serialize a model to a mapping from file name to contents, in the order in which to write the files."""
    model = state.model
    params = state.params
    assert params.shape == (model.layout.size,), (params.shape, model.layout.size)
    weights = serialize_weights(state)
    history = (state.history.to_json() + "\n").encode()
    version = INT8_VERSION if model.constants else FLOATS_VERSION
    description = {
        "format_version": THRESHOLD_VERSION if "threshold" in state.data else version,
        "sparkdl_version": sparkdl.__version__,
        "created": state.created or datetime.now(UTC).isoformat(timespec="seconds"),
        "net": encode(model.net),
        "loss": encode(model.loss),
        "in_shape": list(model.in_shape),
        "inputs": model.in_shape.to_json() if isinstance(model.in_shape, Inputs) else None,
        "dtype": str(params.dtype),
        "data": state.data,
        "metrics": _encode_metrics(state.metrics),
        "saved_epoch": state.saved_epoch,
        "verdict": state.verdict,
        "weights": compute_checksum(weights),
        "history": compute_checksum(history),
    }
    if state.settings is not None:
        description["settings"] = state.settings
    if model.precision != "float32":
        description["precision"] = model.precision
    contents = {WEIGHTS: weights, HISTORY: history}
    if state.encoders:
        contents[ENCODERS] = to_safetensors(state.encoders)
        description["encoders"] = compute_checksum(contents[ENCODERS])
    return contents | {MODEL: encode_checksummed_json(description)}


def deserialize_model_files(contents: Mapping[str, bytes]) -> ModelState:
    """Read a model without custom classes from the result of `serialize_model_files`."""
    files: Any = SimpleNamespace(
        exists=contents.__contains__, read_bytes=contents.__getitem__, size=lambda name: len(contents[name])
    )
    return _read_model_folder(files, "", None, None)


def load_model(files: Files, path: str, layers: CustomLayers = None, losses: CustomLosses = None) -> ModelState:
    """Read a model folder.

    Args:
        files: File system that holds the folder.
        path: Path of the folder.
        layers: Custom layer classes, by stored name. Classes that are already defined are found without it.
        losses: Custom loss classes, by stored name.

    Raises:
        ModelFormatError: If the folder is not a model, is corrupt, or has a newer format version.
    """
    for retries_left in reversed(range(READ_ATTEMPTS)):
        folder = find_complete_folder(files, path, FILES)
        try:
            return _read_model_folder(files, folder, layers, losses)
        except FileNotFoundError as e:
            if not retries_left:
                raise _build_missing_model_error(files, path) from e
        except ModelFormatError:
            raise
        except Exception as e:  # a corrupt or malicious description can make constructors raise anything
            reason = f"{MODEL} has no {e}" if isinstance(e, KeyError) else str(e) or type(e).__name__
            raise ModelFormatError(f"The model in {path} cannot be read: {reason[:MAX_ERROR_CHARS]}") from e
    raise AssertionError


def is_transformers_folder(files: Files, path: str) -> bool:
    """Return whether `path` holds a model or an adapter of transformers, and no model of sparkdl."""
    markers = ("config.json", "adapter_config.json")
    return not files.exists(f"{path}/{MODEL}") and any(files.exists(f"{path}/{name}") for name in markers)


def is_model_path_taken(files: Files, path: str) -> bool:
    """Return whether `path` exists, or holds a model whose replacement was interrupted."""
    return files.exists(path) or find_complete_folder(files, path, FILES) != path


def _read_model_folder(files: Files, path: str, layers: CustomLayers, losses: CustomLosses) -> ModelState:
    record = read_checksummed_json(files, posixpath.join(path, MODEL))
    check_format_version(record, FORMAT_VERSION, f"The model in {path}")
    if len(json.dumps(record["net"])) > MAX_NET_CHARS:
        raise InvalidValueError(f"the network description in {MODEL} must have at most {MAX_NET_CHARS:,} characters")
    in_shape = Inputs.from_json(record["inputs"]) if record.get("inputs") else tuple(record["in_shape"])
    record = upgrade("model", record)
    net = decode_layer(record["net"], layers)
    loss = decode_loss(record["loss"], losses)
    model = Model(net, loss, in_shape, precision=record.get("precision", "float32"))
    if record["dtype"] not in ("float32", "float64"):
        raise InvalidValueError(f'dtype must be "float32" or "float64"; got {record["dtype"]!r}')
    max_bytes = model.layout.size * np.dtype(record["dtype"]).itemsize + HEADER_BYTES
    weights = _read_checksummed_file(files, posixpath.join(path, WEIGHTS), record["weights"], max_bytes)
    history = _read_checksummed_file(files, posixpath.join(path, HISTORY), record.get("history"), MAX_HISTORY_BYTES)
    tensors, matrices = split_int8_tensors(from_safetensors(weights))
    if matrices:
        if any(model.layout.shapes().get(name) != matrix.shape for name, matrix in matrices.items()):
            raise InvalidValueError(
                f"the int8 weights {', '.join(matrices)} do not match the network's parameter names and shapes in "
                f"{MODEL}. Quantize and save the model again."
            )
        types = choose_matrix_types(net, in_shape)
        matrices = {name: types.get(name, Int8Matrix)(**vars(matrix)) for name, matrix in matrices.items()}
        model = replace(model, constants=FrozenParameters(matrices))
    params = np.empty(sum(t.size for t in tensors.values()), record["dtype"])  # bounded by the file size
    copy_tensors_into(params, path, tensors, model.layout)
    epochs = History.from_json(history.decode())
    shape = loss.infer_prediction_shape(model.out_shape) if record["metrics"] else ()
    classes = max(2, *shape[-1:], 1) if loss.target == "classes" or shape == (1,) else 0
    record, records = upgrade_metrics(record, list(epochs), classes)
    metrics = tuple(decode_metric(m) for m in record["metrics"])
    epochs = History(records)
    encoders = read_pretrained_encoders(files, path, record)
    state = ModelState(model, params, record["data"], metrics, epochs, record["created"], encoders=encoders)
    saved_epoch = None if record.get("saved_epoch") is None else int(record["saved_epoch"])
    return replace(state, saved_epoch=saved_epoch, verdict=record.get("verdict"), settings=record.get("settings"))


def _read_checksummed_file(
    files: Files, path: str, expected_checksum: Mapping[str, Any] | None, max_bytes: int
) -> bytes:
    """Read a file after checking its size limit, and verify its checksum if one is expected."""
    if (size := files.size(path)) > max_bytes:
        raise InvalidValueError(
            f"{path} has {size:,} bytes, more than the limit of {max_bytes:,} for this model. The file is corrupt or "
            "belongs to another model."
        )
    data = files.read_bytes(path)
    if expected_checksum is not None:
        verify_checksum(data, expected_checksum, "contents")
    return data


def _build_missing_model_error(files: Files, path: str) -> ModelFormatError:
    if not files.exists(path):
        return ModelFormatError(f"There is no model in {path}: the folder does not exist.")
    if is_transformers_folder(files, path):
        return ModelFormatError(f"{path} holds a model of transformers. Load it with sparkdl.from_pretrained.")
    entries = files.listdir(path)
    missing = [name for name in (MODEL, WEIGHTS, HISTORY) if name not in entries]
    return ModelFormatError(
        f"{path} is not a model folder: it lacks {', '.join(missing)} and holds "
        f"{', '.join(entries[:5]) or 'nothing'}. Pass the folder to which the model was saved."
    )


def _encode_metrics(metrics: tuple[Metric, ...]) -> list[dict[str, Any]]:
    """Encode the built-in metrics. Custom metrics are skipped with a warning, so that saving succeeds."""
    custom = [m.name for m in metrics if type(m) not in METRICS.values()]
    if custom:
        inform(log, "custom metrics are not saved with the model: %s", ", ".join(custom))
    return [encode_metric(m) for m in metrics if m.name not in custom]

"""MLflow's pyfunc interface to a trained model: its signature, prediction and request parsing."""

from __future__ import annotations

import csv
import functools
import math
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.inference.image_requests import decode_base64_images, reject_image_paths
from sparkdl.api.inference.inputs import convert_dicts_to_dataframe, is_history, match_rows
from sparkdl.api.inference.named_outputs import predict_named_outputs
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.session_zone import (
    find_task_time_zone,
    list_columns_with_time_zone,
    restore_session_time_zone,
)
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import read_rows
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import VECTOR_FIELDS
from sparkdl.read.io.image_files import list_image_columns
from sparkdl.read.io.in_memory import add_struct_fields
from sparkdl.tasks.registry import get_task

if TYPE_CHECKING:
    import pandas as pd

LOADER = "sparkdl.tracking.mlflow_model"  # the module that logged models name


class MlflowModel:
    """Adapter through which `mlflow.pyfunc` calls a trained model.

    Args:
        model: The model to serve.
        opens_paths: Whether a request may name image files, unless `SPARKDL_IMAGE_PATHS` decides.

    Attributes:
        input_columns: The columns that a request needs.
        image_columns: The input columns that hold image files.
        default_params: The inference parameters, with their defaults.
    """

    def __init__(self, model: TrainedModel, *, opens_paths: bool = False) -> None:
        self.model = model
        self._scorer = Scorer(model.model, model.params, model.data)
        self._task = get_task(model.data, model.model.loss)
        self.default_params = dict(self._task.request_params)
        spec = self._task.describe_input(model.data).spec or model.data.scoring_spec
        self.input_columns = tuple(spec.required_columns)
        self.image_columns = list_image_columns(None, model.data)
        self._path_columns = self.image_columns if opens_paths else ()

    def predict(self, rows: pd.DataFrame | Array, params: Mapping[str, Any] | None = None) -> Array | pd.DataFrame:
        """Predict labels, probabilities, regression values, forecasts or recommendations.

        Args:
            rows: Raw feature columns, or an array of samples. Images are bytes or base64 text.
            params: `{"probability": True}` returns class probabilities (N, K) instead of labels. `{"named": True}`
                returns a DataFrame with a column per output. A forecaster takes "quantiles" and "mean", and a
                recommender "k".

        Returns:
            One prediction per row. Skipped rows get None, or NaN in a numeric result. A forecaster or a recommender
                returns the DataFrame of `forecast` or `recommend`.

        Raises:
            DataError: If a column is missing or a row is invalid.
        """
        return self._task.answer_request(self.model, rows, params or {}, self._predict_rows)

    def _predict_rows(self, rows: Any, params: Mapping[str, Any]) -> Array | pd.DataFrame:
        model = self.model
        index = getattr(rows, "index", None)
        if self.image_columns and hasattr(rows, "assign") and len(rows):
            rows = decode_base64_images(rows, model.data)
            rows = pa.Table.from_batches(self._read_request(rows))
        zone = find_task_time_zone()
        if zone is not None and len(rows) and (zoned := list_columns_with_time_zone(model.data)):
            rows = pa.Table.from_batches(restore_session_time_zone(b, zoned, zone) for b in read_rows(rows, model.data))
        udf_type = None if zone is None else _find_udf_result_type()
        is_in_udf = udf_type is not None
        is_tagging_udf = is_in_udf and model.data.spec.has_steps and not params.get("probability")
        if params.get("named") or is_tagging_udf:
            named = predict_named_outputs(self._scorer, self._read_request(rows)).to_pandas()
            if is_tagging_udf:  # MLflow rejects a null list of structs
                named["spans"] = [() if spans is None else spans for spans in named.get("spans", [None] * len(named))]
            _require_room(udf_type, named)
            return named if index is None else named.set_axis(index)  # so that pandas joins it to the right rows
        is_custom = self._scorer.custom_label_type is not None
        if model.data.spec.has_answers and not is_custom:
            labels = np.array([text if isinstance(text, str) else None for text in model.predict(rows)], object)
        elif not (model.classes or is_custom) or params.get("probability"):
            predictions = model.predict(rows)
            _require_room(udf_type, predictions)
            return predictions
        else:
            labels = self._decode_rows(rows) if is_custom else model.predict_labels(rows)
        if is_in_udf and labels.dtype == object and _choose_label_type(model) == "double":
            return labels.astype(np.float64)  # spark_udf rejects object arrays for numbers, and turns NaN into null
        if labels.dtype == object and udf_type == _choose_label_type(model):
            return _protect_nulls(labels)
        return labels

    def _decode_rows(self, rows: Any) -> Array:
        if isinstance(rows, np.ndarray):
            return self._scorer.apply_to_preprocessed_rows(self._scorer.decode_prediction, rows)
        return np.array(predict_named_outputs(self._scorer, self._read_request(rows))["prediction"].to_pylist(), object)

    def _read_request(self, rows: Any) -> Iterator[pa.RecordBatch]:
        info = self.model.data
        return reject_image_paths(read_rows(rows, info), info, self._path_columns)


def _find_udf_result_type() -> str | None:
    """Name the result type of the `spark_udf` on the call stack, if any. MLflow gives a model no other sign of it."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals.get("__name__") == "mlflow.pyfunc" and "result_type" in frame.f_locals:
            return str(frame.f_locals["result_type"].typeName())
    return None


def _require_room(udf_type: str | None, outputs: Array | pd.DataFrame) -> None:
    """Raise ConfigError if `spark_udf` would keep only the first of a row's outputs."""
    if udf_type not in (None, "array", "struct") and math.prod(outputs.shape[1:]) > 1:
        fix = '"array<double>"' if isinstance(outputs, np.ndarray) else f"a struct of {', '.join(outputs.columns)}"
        raise ConfigError(
            f"The result type of spark_udf must hold all {math.prod(outputs.shape[1:])} outputs of a row; got "
            f"{udf_type}. Pass result_type={fix}."
        )


def _protect_nulls(labels: Array) -> pd.DataFrame:
    """Wrap predicted labels in a DataFrame that ignores MLflow's casts, which would turn None into text or fail."""
    import pandas as pd

    casts = dict.fromkeys(("map", "applymap", "select_dtypes", "astype"), lambda self, *_, **__: self)
    return type("Labels", (pd.DataFrame,), casts)({"prediction": labels}, dtype=object)


def build_signature(model: TrainedModel) -> Any:
    """Build the model's `ModelSignature`.

    Inputs have the type "any" and are validated by the scorer. With scalar types, MLflow would reject int64 values for
    a double column, integers with missing values and timezone-aware timestamps.
    """
    from mlflow.models import ModelSignature
    from mlflow.types import ColSpec, DataType, ParamSchema, ParamSpec, Schema
    from mlflow.types import schema as types

    prediction: Any = DataType[_choose_label_type(model)]
    scorer = Scorer(model.model, model.params, model.data)
    shape = scorer._decoder.shape
    for _ in shape[:-1] if model.classes or scorer.custom_label_type is not None or shape == (1,) else shape:
        prediction = types.Array(prediction)
    adapter = MlflowModel(model)
    response = adapter._task.list_response_types(prediction, types.AnyType())
    if model.data.spec.has_steps:  # spark_udf can return lists of varying length only as the fields of a struct
        fields = {"label": "string", "start": "long", "end": "long", "text": "string", "score": "double"}
        entity = types.Object([types.Property(name, kind) for name, kind in fields.items()])
        response = {"prediction": types.Array(DataType[_choose_label_type(model)]), "spans": types.Array(entity)}
    outputs = Schema([ColSpec(dtype, name) for name, dtype in response.items()])
    columns = Schema([ColSpec(types.AnyType(), name) for name in adapter.input_columns])
    kinds = {bool: ("boolean", None), int: ("long", None), tuple: ("double", (-1,))}
    params = []
    for name, default in adapter.default_params.items():
        dtype, dimensions = kinds[type(default)]
        params.append(ParamSpec(name, dtype, list(default) if dimensions else default, dimensions))
    return ModelSignature(columns, outputs, ParamSchema(params))


@functools.cache
def enable_csv_requests() -> None:
    """Make MLflow's scoring server read CSV cells as text for models whose inputs all have the type "any".

    MLflow rejects every CSV request for such a signature and has no hook for parsing, so this wraps its parser.
    Requests for other signatures go to the original.
    """
    from mlflow.exceptions import MlflowException
    from mlflow.pyfunc import scoring_server
    from mlflow.types.schema import AnyType

    server: Any = scoring_server
    if (original := getattr(server, "parse_csv_input", None)) is None:
        return

    def parse_csv_input(csv_input: Any, schema: Any = None) -> Any:
        if schema is None or not all(isinstance(dtype, AnyType) for dtype in schema.input_types()):
            return original(csv_input, schema)
        try:
            return read_csv_as_text(csv_input)
        except (ValueError, csv.Error) as e:
            raise MlflowException.invalid_parameter_value(f"The request body is not valid CSV: {e}") from e

    server.parse_csv_input = parse_csv_input


@functools.cache
def enable_vector_arguments() -> None:
    """Let MLflow pass vectors and structs to a model whose inputs all have the type "any".

    If a UDF's only argument is a struct, MLflow treats its fields as the model's columns. MLflow also does not look up
    an input such as "order.amount" inside a struct. This function therefore patches MLflow's signature check. For
    sparkdl's models, the patched check also skips the cells of a DataFrame, which MLflow would copy one by one.
    """
    import mlflow.pyfunc
    import pandas as pd
    from mlflow.types.schema import AnyType

    pyfunc: Any = mlflow.pyfunc
    if (original := getattr(pyfunc, "_enforce_schema", None)) is None:
        return

    def enforce_schema(data: Any, schema: Any, *args: Any, **options: Any) -> Any:
        if schema.has_input_names() and all(isinstance(column.type, AnyType) for column in schema.inputs):
            names = schema.input_names()
            data = _match_request(data, names)
            if LOADER in args and isinstance(data, pd.DataFrame) and data.columns.is_unique:
                if data.columns.tolist() == names:
                    return data
                return data[original(data[:0], schema, *args, **options).columns]
        return original(data, schema, *args, **options)

    pyfunc._enforce_schema = enforce_schema


def _match_request(data: Any, names: Sequence[str]) -> Any:
    """Give a request the inputs `names` that it holds as the parts of a vector or as the fields of structs."""
    import pandas as pd

    if isinstance(data, pd.DataFrame) and list(data.columns) == VECTOR_FIELDS and len(names) == 1:
        return pd.DataFrame({names[0]: data.to_dict("records")})
    if isinstance(data, Mapping) and _is_row_with_events(row := _unwrap_arrays(data)):  # MLflow makes each event a row
        data = convert_dicts_to_dataframe([row])
    if not any("." in name for name in names) or (isinstance(data, Mapping) and data.keys() >= set(names)):
        return data
    if (rows := match_rows(_unwrap_arrays(data), names)) is not None:
        data = convert_dicts_to_dataframe(rows)
    if not isinstance(data, pd.DataFrame):
        return data
    matched = add_struct_fields(data, names)
    # MLflow would warn of the structs as extra inputs.
    return matched[list(names)] if set(matched.columns) >= set(names) else matched


def _is_row_with_events(row: Mapping[str, Any]) -> bool:
    """Return whether a dict is one row with a list of events. It cannot hold columns if its values differ in length."""
    lengths = {len(value) if isinstance(value, list | np.ndarray) else None for value in row.values()}
    return len(lengths) > 1 and any(map(is_history, row.values()))


def _unwrap_arrays(value: Any) -> Any:
    """Take JSON objects and scalars out of the NumPy arrays in which MLflow's server wraps them."""
    if isinstance(value, np.ndarray) and (value.dtype == object or not value.ndim):
        value = value.tolist()
    if isinstance(value, dict):
        return {name: _unwrap_arrays(item) for name, item in value.items()}
    return list(map(_unwrap_arrays, value)) if isinstance(value, list) else value


def read_csv_as_text(lines: Iterable[str]) -> pd.DataFrame:
    """Parse standard CSV without guessing types. Unlike `pandas.read_csv`, reject rows of the wrong length."""
    import pandas as pd

    header, *rows = [row for row in csv.reader(lines, strict=True) if row] or [[]]
    for number, row in enumerate(rows, 1):
        if len(row) != len(header):
            raise DataError(
                f"each CSV row must have {len(header)} fields, like the header; row {number} has {len(row)}."
            )
    names = [name.removeprefix("\ufeff") for name in header]
    return pd.DataFrame([[cell or None for cell in row] for row in rows], columns=names, dtype=object)


def _choose_label_type(model: TrainedModel) -> str:
    """Return the MLflow data type of the model's predicted labels, for the model signature."""
    if any(type(label) is int and abs(label) > MAX_EXACT_INTEGER for label in model.classes):
        return "long"
    if model.data.spec.has_answers:
        return "string"
    if (custom := Scorer(model.model, model.params, model.data).custom_label_type) is not None:
        return {pa.string(): "string", pa.bool_(): "boolean"}.get(custom, "double")
    names: dict[type, str] = {str: "string", bool: "boolean"}
    return names.get(type(model.classes[0]), "double") if model.classes else "double"

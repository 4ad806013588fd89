"""A trained model: weights, and all that is needed to score data like those it was trained on."""

from __future__ import annotations

import functools
import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from pyspark.sql import DataFrame

from sparkdl._typing import Array
from sparkdl.api._filesystem import files_at
from sparkdl.api.inference.scoring import Outputs, Scorer, transform
from sparkdl.api.inference.udf import sql_function
from sparkdl.api.inspection.calibration import Calibration, calibration_of
from sparkdl.api.inspection.evaluate import figures, over_rows
from sparkdl.api.inspection.importance import Importance, permutation_importance
from sparkdl.api.inspection.report import ModelReport, report_of
from sparkdl.api.sources import arrow_rows
from sparkdl.data import DataInfo, Preprocess, TableEncoder
from sparkdl.data.tabular.columns import record_type
from sparkdl.errors import DataError, InvalidValueError, ModelFormatError
from sparkdl.inputs import Inputs
from sparkdl.nn import Model, summary
from sparkdl.nn.summary import Text
from sparkdl.nn.transforms.quantize import quantized
from sparkdl.train import History, Metric, MetricSet, Profile
from sparkdl.train.checkpoint.model_io import ModelState, load_model, model_files, save_model

__all__ = ["TrainedModel", "described", "load"]

log = logging.getLogger(__name__)

SHOWN = ("loss", "accuracy", "mse", "val_loss", "val_accuracy", "val_mse")  # figures of the last epoch


@dataclass(frozen=True, eq=False, repr=False)
class TrainedModel:
    """What `fit` returns and `load` reads.

    params: the flat vector of model.layout. data: columns, shapes, labels and scaling of the training data.
    history: one record an epoch. stop_reason: why training ended before its last epoch, None if it did not.
    profile: where the time went, when asked for. updates: how many of the weights the fit made: none where a checkpoint
    had all behind it, and none by a model that was loaded. record: what the live page has shown of the fit.
    """

    model: Model
    params: Array
    data: DataInfo
    metrics: tuple[Metric, ...] = ()
    history: History = field(default_factory=History)
    stop_reason: str | None = None
    profile: Profile | None = None
    updates: int = 0
    record: Mapping[str, Any] | None = None

    def predict(self, x: Any) -> Array:
        """Rows -> predictions (N, ...): class probabilities in the order of `classes`, or values.

        x: a pyarrow Table or pandas DataFrame with the feature columns, or what the only one holds, (N, *shape).
        `labels` gives the most likely classes.
        """
        if not isinstance(x, np.ndarray | list | tuple):
            return self._scorer.predict(arrow_rows(x, self.data.scoring_spec.read_columns))
        if isinstance(self.data.shape, Inputs):
            names = ", ".join(self.data.spec.features)
            raise DataError(f"This model takes a table: a pyarrow Table or pandas DataFrame with {names}.")
        rows = np.asarray(x).reshape(len(x), *self.data.shape)
        return self.model.predict(self.params, self.data.preprocess(rows))

    def labels(self, x: Any) -> Array:
        """Rows, as for `predict` -> the most likely class of each (N,), as the training data have it.

        None for a row that cannot be used. Errors: DataError for a regression, which has no classes.
        """
        if not self.classes:
            raise DataError("This model predicts values, not classes. Call predict.")
        probabilities = self.predict(x)
        found: Array = np.array(self.classes)[probabilities.argmax(axis=-1)]
        unknown = np.isnan(probabilities).any(axis=-1)
        if unknown.any():
            found = found.astype(object)
            found[unknown] = None
        return found

    def __repr__(self) -> str:
        """What it is, in a line."""
        last = {k: v for k, v in (self.history[-1] if len(self.history) else {}).items() if isinstance(v, float)}
        figures = ", ".join(f"{name} {value:.4g}" for name, value in last.items() if name in SHOWN)
        kind = f"{len(self.classes)} classes" if self.classes else "values"
        return f"<TrainedModel of {kind}: {self.model.layout.count:,} parameters{figures and f', {figures}'}>"

    @property
    def classes(self) -> tuple[Any, ...]:
        """The labels, in the order of their probabilities; () for a regression."""
        return () if self.data.labels is None else self.data.labels.classes

    def transform(
        self, df: DataFrame, prediction: str = "prediction", probability: str = "probability", raw: str = ""
    ) -> DataFrame:
        """df with the columns `prediction` (the label or value) and, for classes, `probability` and `raw`.

        Types are those of Spark ML: numbers are doubles, probabilities and raw predictions (before softmax) vectors.
        A column with an empty name is left out. A row whose features cannot be used gets nulls where the model was
        trained with handle_invalid "skip", or is `tolerant`. df may be a stream.
        Errors: DataError for columns that are missing, of another type, or named as the new ones.
        """
        if not isinstance(df, DataFrame):
            raise DataError(
                "transform takes a Spark DataFrame; got a "
                f"{type(df).__module__.partition('.')[0]}.{type(df).__name__}. Call predict for rows outside Spark."
            )
        return transform(df, replace(self._scorer, outputs=Outputs(prediction, probability, raw)))

    def predict_udf(self, *outputs: str) -> Any:
        """The model as a function of columns, for SQL and for DataFrames, in the active Spark session.

            spark.udf.register("income", model.predict_udf())
            spark.sql("SELECT id, income(age, education, hours) AS income FROM people")

        It takes the features in their order, or one struct that has them by name, as `income(struct(*))`. outputs:
        "prediction" (without any), "probability" or "raw", the latter two as arrays; of several, a struct of them.
        Errors: DataError for columns that do not fit, when the query runs.
        """
        return sql_function(self._scorer, outputs or ("prediction",))

    def tolerant(self) -> TrainedModel:
        """The model as if trained with handle_invalid "skip": rows that it cannot use get nulls, and raise no error."""
        return replace(self, data=replace(self.data, spec=replace(self.data.spec, handle_invalid="skip")))

    def quantized(self) -> TrainedModel:
        """The model with int8 weights: for predictions, from a quarter of the memory and faster.

            small = model.quantized()
            small.evaluate(test)  # beside model.evaluate(test), what it costs

        Matrices of dense layers and attention with 64 rows and columns or more become int8, with a scale for each
        output; what they are multiplied with is rounded row by row. Everything else stays as it is. `save` writes it
        so; it cannot be trained further.
        """
        model, params = quantized(self.model, self.params)
        if not model.constants:
            log.warning("int8 changes nothing: the model has no dense layer or attention that is large enough to gain.")
        return replace(self, model=model, params=params)

    def evaluate(self, data: Any, workers: int = 0) -> dict[str, Any]:
        """Loss and metrics over labelled data (a DataFrame, a pyarrow Table or a path), each row counting once."""
        chosen = MetricSet(self.model.loss, self.metrics, self.model.out_shape)
        return chosen.results(over_rows(self._scorer, data, functools.partial(figures, chosen), chosen.size, workers))

    def importance(
        self,
        data: Any,
        *,
        metric: Metric | None = None,
        repeats: int = 5,
        rows: int = 20_000,
        seed: int = 0,
        workers: int = 0,
    ) -> Importance:
        """How much worse the predictions get when a column's values change places among the rows, for each column.

        data: labelled rows, as for `evaluate`, of which about `rows` are drawn. metric: log loss for classes and the
        mean squared error for values if None. repeats: for the spread. Columns that tell the same share what they tell:
        each of them may look unimportant. Prints as a table; `plot` draws it. (Breiman 2001.)
        """
        return permutation_importance(self._scorer, data, metric, repeats, rows, seed, workers)

    def calibration(self, data: Any, workers: int = 0) -> Calibration:
        """For two classes: predicted against observed shares, and precision and recall by threshold, in one pass.

        data: labelled rows, as for `evaluate`. Prints as two tables; `plot` draws them.
        """
        return calibration_of(self._scorer, data, workers)

    def report(self, data: Any = None) -> ModelReport:
        """A page about this model that needs nothing else: how it was trained and, with data, how it does.

        data: labelled rows, as for `evaluate`, of which at most 20,000 are drawn: what the model confuses, how sure it
        is, its worst mistakes, and which columns it goes by. In a notebook the report shows itself; `save` writes it.
        Errors: DataError.
        """
        return report_of(self._scorer, self.history, self.record, data)

    def save(self, path: str, overwrite: bool = False) -> None:
        """Write the model's folder: to a disk, or to any store that the active Spark session reaches."""
        save_model(files_at(path), path, self._state, overwrite)

    def files(self) -> dict[str, bytes]:
        """The files that `save` writes, by name."""
        return model_files(self._state)

    @property
    def _state(self) -> ModelState:
        return ModelState(self.model, self.params, self.data.to_json(), self.metrics, self.history)

    def save_onnx(self, path: str) -> None:
        """Write the model as an ONNX file, for runtimes other than this one, and what it takes beside it, as PATH.json.

        Each feature is an input of its own, (N, 1) for a column of numbers: float32 as the data have them, NaN where
        there is none. Of categories it is the index of a value (int64), which PATH.json lists; of times the sine and
        cosine of each part. The output is what `predict` gives. Needs the extra `onnx`.
        Errors: ValueError for layers, losses and columns that ONNX has no words for.
        """
        from sparkdl.api.inference.onnx_export import described_inputs, exported

        described, file = described_inputs(self.data), exported(self.model, self.params, self.data)
        files_at(path).write_bytes(path, file.SerializeToString())
        files_at(path).write_bytes(f"{path}.json", json.dumps(described, indent=1).encode())

    @property
    def _scorer(self) -> Scorer:
        return Scorer(self.model, self.params, self.data)

    def summary(self, cost: bool = False) -> Text:
        """The table of layers; with `cost`, also their operations, depth and bytes."""
        return summary(self.model, cost)


def load(path: str) -> TrainedModel:
    """Read a model's folder. Layers and losses of your own must have been defined or imported before.

    Errors: ModelFormatError where the folder is no model, is damaged, or was written by a newer version.
    """
    state = load_model(files_at(path), path)
    info, model = described(state.data, path), state.model
    classes = None if info.labels is None else len(info.labels.classes)
    try:
        model.loss.check(model.out_shape, classes, None if classes else info.target_shape)
        if info.shape != model.in_shape:
            raise InvalidValueError(f"the net takes samples of shape {model.in_shape}, the data have {info.shape}")
    except ValueError as e:
        raise ModelFormatError(f"The model in {path} does not fit the data that it describes: {e}") from e
    return TrainedModel(model, state.params, info, state.metrics, state.history)


def described(data: Any, path: str) -> DataInfo:
    """What the weights at path say of the data they were trained on. Errors: ModelFormatError."""
    try:
        info = DataInfo.from_json(data)
        if (
            isinstance(info.preprocess, Preprocess)
            and info.preprocess.mean is not None
            and np.broadcast_shapes(info.preprocess.mean.shape, info.shape) != info.shape
        ):
            raise InvalidValueError(f"means of shape {info.preprocess.mean.shape} for samples of shape {info.shape}")
        known = info.preprocess
        with np.errstate(all="ignore"):  # one row shows whether the values are such as the preparation computes with
            if isinstance(known, TableEncoder):
                known(np.zeros(1, record_type(known.columns)))
            else:
                known(np.zeros((1, *info.shape), np.float32))
    except Exception as e:  # whatever a damaged text lets the classes raise
        raise ModelFormatError(
            f"{path} describes its data in a way that cannot be read: {type(e).__name__}: {e}"
        ) from e
    return info

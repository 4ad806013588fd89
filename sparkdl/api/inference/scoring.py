"""Predictions on Spark: two columns more for every row, computed on the executors from Arrow batches."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._typing import Array
from sparkdl.api.inference.arrow_function import arrow_function
from sparkdl.backends.spark.broadcast import SharedValue, share_once
from sparkdl.data import DataInfo, packed_rows, resolve
from sparkdl.data.spark.columns import Groups, grouped, restored
from sparkdl.data.spark.materialize import freeze_modules, packing_of
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn import Model, for_inference
from sparkdl.train.step.allocator import USUAL, hold
from sparkdl.train.step.threads import Threads, cores

__all__ = ["Outputs", "Scorer", "scoring_function", "transform"]

RESULT = "__sparkdl"
PIECE_BYTES = 64 << 20  # of samples as the network takes them, out of batches of 10,000 rows
VECTOR = T.ArrayType(T.DoubleType(), False)  # until the JVM makes vectors of them: Spark's columns hold none
EXACT = 2**53  # integers up to here are doubles without loss


@dataclass(frozen=True)
class Outputs:
    """Names the columns that scoring adds; one with an empty name is left out.

    prediction: the label, or the value. Labels that are numbers are doubles, as Spark's evaluators ask for. With
      `indexed` it is the label's index among the classes, whatever labels are.
    probability: a vector of one entry a class. raw: the same before softmax, centred. Regressions have neither.
    thresholds: one a class. The class with the greatest probability / threshold is predicted, as Spark ML has it.
    """

    prediction: str = "prediction"
    probability: str = "probability"
    raw: str = ""
    thresholds: tuple[float, ...] = ()
    indexed: bool = False


@dataclass(frozen=True, eq=False)
class Scorer:
    """A model as the executors need it: feature columns in, predictions out."""

    model: Model
    params: Array
    data: DataInfo
    outputs: Outputs = field(default_factory=Outputs)

    @property
    def probabilistic(self) -> bool:
        """Whether predictions are labels with probabilities, not values."""
        return self.data.labels is not None or self.model.loss.from_logits

    def score(self, batch: pa.RecordBatch) -> pa.StructArray:
        """The columns of `schema` for a batch of feature columns.

        They are null where features are unusable, or where those that handle_invalid = "keep" lets pass make the
        network's output NaN. Errors: DataError for faults that the model's handle_invalid does not forgive.
        """
        z, usable = _known(*self._outputs(batch))
        y = self.model.loss.link(z)
        found = {"prediction": y}
        if self.probabilistic:
            if y.ndim == 2 and y.shape[1] == 1:  # of the two classes 0 and 1
                z, y = np.concatenate([-z, z], axis=1), np.concatenate([1 - y, y], axis=1)
            found = {"prediction": self._decided(y), "probability": y, "raw": self._raw(z, y)}
        columns = {f.name: _column(found[f.name], usable, f.dataType) for f in self.schema}
        return pa.StructArray.from_arrays([*columns.values()], names=[*columns])

    def predict(self, table: pa.Table) -> Array:
        """Predictions (N, ...) for the rows of a table; NaN for those that cannot be used."""
        found = [self._outputs(batch) for batch in table.combine_chunks().to_batches()]
        if not found:
            return np.empty((0, *self.model.loss.predicted(self.model.out_shape)), self.params.dtype)
        z, usable = (np.concatenate(part) for part in zip(*found, strict=True))
        y = self.model.loss.link(z)
        predictions = np.full((len(usable), *y.shape[1:]), np.nan, y.dtype)
        predictions[usable] = y
        return predictions

    def _decided(self, y: Array) -> Array:
        """Probabilities (M, K) -> labels or indices (M,); without labels, of several answers (M, K) each its own."""
        labels, thresholds = self.data.labels, self.outputs.thresholds
        if labels is None and self.model.out_shape != (1,):
            return (y > 0.5).astype(np.float64)
        if thresholds:
            with np.errstate(divide="ignore"):
                y = np.where(np.array(thresholds) == 0, np.inf, y / np.array(thresholds))
        index = y.argmax(axis=1)
        return index if labels is None or self.outputs.indexed else labels.decode(index)

    def _raw(self, z: Array, y: Array) -> Array:
        """Outputs (M, ...) and probabilities (M, K) -> raw predictions (M, K), whose softmax the probabilities are.

        They are centred, so that a class's entry alone ranks the rows, as Spark's evaluators and OneVsRest have it. Of
        an ensemble, whose outputs are those of its members, they follow from the mean probabilities.
        """
        if self.data.labels is None and self.model.out_shape != (1,):
            return z  # several answers, each its own
        if z.shape != y.shape:
            z = np.log(np.maximum(y, np.finfo(y.dtype).tiny))
        return np.asarray(z - z.mean(axis=1, keepdims=True))

    def _outputs(self, batch: pa.RecordBatch) -> tuple[Array, Array]:
        """(outputs of the M usable rows (M, ...), which rows those are (N,)), some rows after the others."""
        packing = self.data.checked(resolve(self.data.scoring_spec, batch.schema))
        step = max(1, PIECE_BYTES // (math.prod(self.data.shape) * self.params.itemsize))
        z, usable = [], []
        for at in range(0, max(batch.num_rows, 1), step):
            x, fine = packed_rows(batch.slice(at, step), packing, at)
            z.append(_threads().outputs(self.model, self.params, self.data.preprocess(x)))
            usable.append(fine)
        return np.concatenate(z), np.concatenate(usable)

    @property
    def schema(self) -> T.StructType:
        """The columns that are asked for and that this model has, by their fields in `Outputs`."""
        kinds: dict[str, T.DataType] = {"prediction": self._prediction_type}
        if self.probabilistic:
            kinds |= {"probability": VECTOR, "raw": VECTOR}
        return T.StructType([T.StructField(name, kind) for name, kind in kinds.items() if getattr(self.outputs, name)])

    @property
    def _prediction_type(self) -> T.DataType:
        labels = self.data.labels
        if labels is None:
            several = self.model.loss.predicted(self.model.out_shape) not in ((1,), ())
            return VECTOR if several else T.DoubleType()
        if self.outputs.indexed:
            return T.DoubleType()
        if any(type(label) is int and abs(label) > EXACT for label in labels.classes):
            return T.LongType()
        return {str: T.StringType(), bool: T.BooleanType()}.get(labels.type, T.DoubleType())


def transform(df: DataFrame, scorer: Scorer) -> DataFrame:
    """df with the scorer's columns added; see `TrainedModel.transform`."""
    names = {name: getattr(scorer.outputs, name) for name in scorer.schema.names}
    known = _Names(df)
    for name in names.values():
        if not known.take(name):
            raise DataError(f"column {name!r} is in the data already. Drop it, or choose another name for the new one.")
    spec = scorer.data.scoring_spec
    scorer.data.checked(packing_of(df, spec))  # a column that does not fit fails here, not in a task
    if not names:
        return df
    columns, groups = grouped(df, spec.read_columns)
    score = scoring_function(df.sparkSession, scorer, partial(_ungrouped, spec.read_columns, groups))
    # Were it a plain column, Spark would move a filter on the prediction below it, with a copy of the model to evaluate
    # twice. It leaves such a filter above a generator, and still moves those on other columns down to the files.
    found = next(name for name in (RESULT + "_" * i for i in itertools.count()) if known.take(name))
    scored = df.select("*", F.explode_outer(F.array(score(*columns))).alias(found))
    results = (_result(f"{found}.{f.name}", f.dataType).alias(names[f.name]) for f in scorer.schema)
    return scored.select("*", *results).drop(found)


class _Names:
    """The names of a DataFrame's columns, and those that are added, as Spark tells them apart."""

    def __init__(self, df: DataFrame) -> None:
        self._exact = str(df.sparkSession.conf.get("spark.sql.caseSensitive")).lower() == "true"
        self._taken = set(map(self._read, df.columns))

    def take(self, name: str) -> bool:
        """Whether the name is free; from now on it is not."""
        free = self._read(name) not in self._taken
        self._taken.add(self._read(name))
        return free

    def _read(self, name: str) -> str:
        return name if self._exact else name.lower()


def scoring_function(
    spark: SparkSession, scorer: Scorer, read: Callable[..., pa.RecordBatch], alone: str | None = None
) -> Any:
    """A function of columns of DataFrames: the scorer's columns as a struct, or the one that is wanted `alone`.

    read: Arrow arrays of the columns that the function is called with -> the features by name.
    """
    model, params = for_inference(scorer.model, scorer.params)
    shared, outputs = share_once(spark, Scorer(model, params, scorer.data)), scorer.outputs

    def score(*columns: pa.Array) -> pa.Array:
        found = replace(_received(shared), outputs=outputs).score(read(*columns))
        freeze_modules()
        return found if alone is None else found.field(alone)

    return arrow_function(score, scorer.schema if alone is None else scorer.schema[alone].dataType)


def _received(shared: SharedValue[Scorer]) -> Scorer:
    """The scorer, on an executor. Errors: ConfigError naming the module of a layer or loss that is not there."""
    try:
        return shared.value
    except ModuleNotFoundError as e:
        raise ConfigError(
            f"the model has a layer or loss from the module {e.name}, which this executor lacks. Submit its file with "
            f'--py-files, or call spark.addArtifacts("{(e.name or "").partition(".")[0]}.py", pyfile=True) first.'
        ) from None


@cache
def _threads() -> Threads:
    """As many as a task has cores, in a process that keeps the memory of a batch for the next."""
    hold(USUAL)
    return Threads(cores())


def _ungrouped(names: tuple[str, ...], groups: Groups, *columns: pa.Array) -> pa.RecordBatch:
    return restored(pa.RecordBatch.from_arrays(list(columns), [f"c{i}" for i in range(len(columns))]), names, groups)


def _result(name: str, kind: T.DataType) -> Column:
    column = F.col(name)
    if kind != VECTOR:
        return column
    from pyspark.ml.functions import array_to_vector  # brings pandas and scipy, a second of each worker's time

    return F.when(column.isNotNull(), array_to_vector(column))


def _known(z: Array, usable: Array) -> tuple[Array, Array]:
    """Outputs (M, ...) of the usable rows (N,) without those that are NaN, which are not usable either."""
    known = ~np.isnan(z).any(axis=tuple(range(1, z.ndim)))
    usable = usable.copy()
    usable[usable] = known
    return z[known], usable


def _column(values: Array, usable: Array, kind: T.DataType) -> pa.Array:
    """Values (M, ...) of the usable rows (N,) as an Arrow column of this type, with nulls for the others."""
    if isinstance(kind, T.ArrayType):
        size = math.prod(values.shape[1:])
        offsets = np.arange(len(values) + 1, dtype=np.int32) * size
        column = pa.ListArray.from_arrays(offsets, pa.array(values.ravel().astype(np.float64)))
    else:
        flat = values.reshape(len(values))
        column = pa.array(flat.astype(np.float64) if isinstance(kind, T.DoubleType) else flat)
    if usable.all():
        return column
    place = pa.array(np.cumsum(usable) - 1, mask=~usable)
    return column.take(place)

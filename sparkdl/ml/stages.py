"""Base classes of the Spark ML estimators and their models."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, ClassVar, Self

import numpy as np
import pyarrow as pa
from pyspark.ml.linalg import Vector
from pyspark.ml.util import MLReadable, MLWritable
from pyspark.sql import DataFrame

from sparkdl._base.devices import Device
from sparkdl._base.inputs import Inputs
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.spark import rename_inputs_to_training_names, transform
from sparkdl.api.inspection.attributions import Explainer
from sparkdl.api.model import TrainedModel
from sparkdl.data.ml_attributes import list_vector_sizes
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.fit import fit
from sparkdl.ml._perceptron import to_dense_form, to_sparse_form
from sparkdl.ml.arguments import (
    build_fit_arguments,
    convert_dataset,
    describe_rdd,
    initial_model_as_path,
    match_column_case_to_params,
)
from sparkdl.ml.params import FitParams, NetworkParams, SetParamsMixin, get_param_values, list_feature_columns
from sparkdl.ml.persistence import StageReader, StageWriter
from sparkdl.ml.summary import Stopwatch, TrainingSummary
from sparkdl.nn import Loss
from sparkdl.read.source.frames import convert_frame, is_spark_frame
from sparkdl.tasks import OutputColumns


class StagePersistenceMixin(MLReadable[Any], MLWritable):
    """Mixin for Spark ML persistence. `nested` names the attributes that hold other stages."""

    nested: ClassVar[tuple[str, ...]] = ()

    def write(self) -> StageWriter:
        """Return an MLWriter for this stage, as in `write().overwrite().save(path)`."""
        return StageWriter(self)

    @classmethod
    def read(cls) -> StageReader[Any]:
        """Return an MLReader for this class. `load(path)` is short for `read().load(path)`."""
        return StageReader(cls)


class DeviceMixin:
    """Mixin for the stages that hold a `TrainedModel`."""

    trained: TrainedModel

    def setDevice(self, value: Device) -> Self:
        """Choose where this model scores, and return it. A saved model does not keep the choice.

        Args:
            value: A device of `TrainedModel.with_device`, such as "cuda".
        """
        self.trained = self.trained.with_device(value)
        return self


class NetworkEstimator(NetworkParams, FitParams, SetParamsMixin, StagePersistenceMixin):
    """Base class of the classifier and the regressor. Several threads may call `fit` concurrently."""

    @abstractmethod
    def create_model_and_default_loss(self) -> tuple[NetworkModel, Loss | None]:
        """Return an empty Spark ML model of the matching class, and the default loss (None for classification)."""

    def _fit(self, dataset: DataFrame) -> Any:
        stopwatch = Stopwatch()
        dataset = match_column_case_to_params(self, dataset)
        with self.prepare_fit(dataset) as arguments:
            trained = fit(dataset, **{**arguments, "callbacks": [stopwatch, *arguments["callbacks"]]})
        stopwatch.start_phase("")
        return self.wrap_model(trained, stopwatch.seconds)

    @contextmanager
    def prepare_fit(self, dataset: DataFrame) -> Iterator[dict[str, Any]]:
        """Translate the params to arguments of `sparkdl.fit`.

        Args:
            dataset: Training data, whose schema determines the default network.

        Yields:
            Keyword arguments. They may refer to temporary files that exist until the context exits.
        """
        arguments = build_fit_arguments(self, dataset, self.create_model_and_default_loss()[1])
        values = get_param_values(self)
        initial = values.get("initialModel", arguments["weights"])
        if "layers" in values and isinstance(trained := getattr(initial, "trained", initial), TrainedModel):
            initial = to_sparse_form(trained)
        with initial_model_as_path(initial) as weights:
            yield arguments | {"weights": weights}

    def wrap_model(self, trained: TrainedModel, seconds: Mapping[str, float]) -> NetworkModel:
        """Wrap a trained model as a pipeline stage.

        Args:
            trained: Result of `sparkdl.fit`.
            seconds: Duration of each phase of the fit, for the training summary.

        Returns:
            A Spark ML model with this estimator's uid and params.
        """
        model = self.create_model_and_default_loss()[0]
        model.trained = to_dense_form(trained) if "layers" in get_param_values(self) else trained
        saved = trained.saved_record
        model.summary = TrainingSummary(trained.history, seconds, trained.stop_reason, savedMetrics=saved)
        return self._copyValues(model._resetUid(self.uid))


class NetworkModel(NetworkParams, DeviceMixin, StagePersistenceMixin):
    """Base class of the fitted classification and regression models.

    Attributes:
        trained: The underlying `sparkdl.TrainedModel`.
        summary: Metrics and timings of the fit.
    """

    trained: TrainedModel
    summary: TrainingSummary

    def _repr_html_(self) -> str:
        return self.trained._repr_html_()

    @property
    def hasSummary(self) -> bool:
        """Always True, because the training summary is saved with the model."""
        return True

    @property
    def numFeatures(self) -> int:
        """Number of feature columns, or of values in a vector or array feature."""
        data = self.trained.data
        if not isinstance(data.shape, Inputs):
            return math.prod(data.shape)
        sizes = list_vector_sizes(data)
        return sum(sizes.get(name, 1) for name in data.spec.features)

    def setAttributionsCol(self, value: str) -> Self:
        """Set `attributionsCol` and return this model.

        Args:
            value: Name of the output column that maps each feature to its contribution to the prediction.
        """
        return self._set(attributionsCol=value)

    def setAttributionTarget(self, value: str | float) -> Self:
        """Set `attributionTarget` and return this model.

        Args:
            value: The class, label column or quantile whose prediction the attributions explain.
        """
        return self._set(attributionTarget=value)

    def evaluate(self, dataset: DataFrame) -> dict[str, Any]:
        """Compute the loss and metrics. They apply the trained model's `threshold`, but not the param `thresholds`.

        Args:
            dataset: DataFrame with the feature and label columns, and the weight column if training used one.

        Returns:
            Values by metric name.
        """
        info = self.trained.data
        dataset = convert_frame(dataset, describe_rdd(dataset, self))
        if is_spark_frame(dataset):
            renamed = self._map_training_columns_to_current_names()
            dataset = rename_inputs_to_training_names(dataset, info, info.evaluation_spec.required_columns, renamed)
        return to_sparse_form(self.trained).evaluate(dataset)

    def predict(self, value: Vector) -> float:
        """Predict for a single row, without starting a Spark job.

        Args:
            value: Feature vector.

        Returns:
            The value that `transform` would put into the prediction column.

        Raises:
            ConfigError: If the model was trained on several feature columns, or predicts several values.
            DataError: If the vector is invalid.
        """
        if isinstance(prediction := self._score_vector(value, "prediction"), list):
            raise ConfigError("predict returns one number, but this model predicts several values. Call transform.")
        return float(prediction)

    @abstractmethod
    def _get_output_columns(self) -> OutputColumns:
        """Return the output column names and, for classifiers, the decision thresholds, as set by the params."""

    def _transform(self, dataset: DataFrame) -> DataFrame:
        dataset = convert_dataset(dataset, self)
        outputs = self._get_output_columns()
        values = get_param_values(self)
        if "attributionsCol" in values:
            explainer = Explainer.create(self._create_scorer(outputs), target=values.get("attributionTarget"))
            outputs = replace(outputs, attributions=values["attributionsCol"], explainer=explainer)
        return transform(dataset, self._create_scorer(outputs), renamed=self._map_training_columns_to_current_names())

    def _create_scorer(self, outputs: OutputColumns) -> Scorer:
        trained = to_sparse_form(self.trained)
        return Scorer(trained.model, trained.params, trained.data, outputs)

    def _map_training_columns_to_current_names(self) -> dict[str, str]:
        """Map column names from training to the names in the current params."""
        info = self.trained.data
        values = get_param_values(self)
        trained = info.scoring_spec.required_columns
        current = list_feature_columns(self)
        if len(current) != len(trained):
            raise ConfigError(f"featuresCol must name one column for each of {list(trained)}; got {current}.")
        # Columns that kept their name are matched by name, and the others in order.
        spellings = {name.lower(): name for name in current} | {name: name for name in current}
        kept = {name: spellings.get(name, spellings.get(name.lower())) for name in trained}
        others = (name for name in current if name not in kept.values())
        mapping = {name: match or next(others) for name, match in kept.items()}
        targets = {info.spec.label_name: values.get("labelCol"), info.spec.weight: values.get("weightCol")}
        return {name: column for name, column in targets.items() if name and isinstance(column, str)} | mapping

    def _score_vector(self, value: Vector, output: str) -> Any:
        columns = self.trained.data.scoring_spec.required_columns
        if len(columns) != 1:
            raise ConfigError(f"This model takes {len(columns)} feature columns, not a vector. Call transform instead.")
        outputs = replace(self._get_output_columns(), prediction="prediction", probability="probability", raw="raw")
        features = value.toArray() if hasattr(value, "toArray") else np.asarray(value, np.float64)
        scored = self._create_scorer(outputs).score(pa.record_batch({columns[0]: pa.array([features])}))
        if (result := scored.field(output)[0].as_py()) is None:
            raise DataError(f"The feature vector must contain {self.numFeatures} finite numbers; got {features}.")
        return result

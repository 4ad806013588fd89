"""The trained model and its methods for prediction, evaluation and export."""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np

from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.device_jobs import DEFAULT_DEVICE, ScoringOptions, check_device
from sparkdl._base.devices import Device
from sparkdl._base.fields import check_choice
from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Label
from sparkdl.api.custom_code import has_custom_code
from sparkdl.api.filesystem import identify, resolve_filesystem, resolve_read_path
from sparkdl.api.inference import embeddings
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.open_columns import bind_columns, binds_columns
from sparkdl.api.inference.placement import place_model
from sparkdl.api.inference.predictor import Predictor
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.attributions import PERMUTATIONS, Attributions, Explainer
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model_files import is_occupied_by_non_model, is_onnx_file, restore_fields, write_model_folder
from sparkdl.api.registries import EXPORTERS
from sparkdl.compiled.precision import Precision
from sparkdl.data import DataInfo
from sparkdl.data.row_cost import RowCost
from sparkdl.data.source.frames import convert_frame, convert_like, is_spark_frame
from sparkdl.data.source.opening import open_source
from sparkdl.data.text.encoders import (
    encoders_to_tensors,
    quantize_frozen_encoders,
    set_encoder_device,
    set_encoder_precision,
    set_generation_options,
)
from sparkdl.defaults.resolved import ResolvedSettings, format_rows, settings_to_json
from sparkdl.errors import ConfigError, DataError, InvalidTypeError, InvalidValueError, ModelFormatError, SparkdlError
from sparkdl.nn import Layer, Loss, Model, OperatorGraph, summary
from sparkdl.nn.bags import count_bags
from sparkdl.nn.operators.buffers import read_buffer
from sparkdl.nn.summary import UnquotedReprString
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.nn.transforms.quantize import quantize_model
from sparkdl.storage.records import stringify_non_finite
from sparkdl.tasks import OutputColumns, Task
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import get_task, require_task
from sparkdl.train import History, Metric
from sparkdl.train.checkpoint.model_io import ModelState, deserialize_model_files, load_model, serialize_model_files
from sparkdl.train.profiling.profile import Profile

# Methods import Spark, ONNX and the distributed backends on first use: loading and predicting need none of them.
if TYPE_CHECKING:
    from pyspark import RDD
    from pyspark.sql import Column, DataFrame

    from sparkdl.api.inference.inputs import Dataset, Features
    from sparkdl.api.inspection.calibration import Calibration
    from sparkdl.api.inspection.importance import Importance
    from sparkdl.api.inspection.report import ModelReport
    from sparkdl.apps.recommendation.task import Recommendation
    from sparkdl.pretrained import Encoder


log = logging.getLogger(__name__)

REPR_METRICS = ("entity_f1", "accuracy", "auc")  # beside the task's primary metric


@dataclass(frozen=True, eq=False, repr=False)
class TrainedModel:
    """A trained network together with its preprocessing. Returned by `fit` and `load`.

    Attributes:
        model: The network, loss and input shape. Its inputs are the results of `data.preprocess`.
        params: Flat parameter vector, arranged as `model.layout` describes.
        data: Columns, shapes, class labels and preprocessing learned from the training data.
        metrics: Metrics that `evaluate` computes in addition to the loss.
        history: Training and validation metrics for each epoch.
        stop_reason: Why training stopped early, or None if it ran all epochs.
        profile: Time spent in each training phase, if profiling was enabled.
        updates: Optimizer steps made by this fit. 0 after `load`, or after resuming a finished run.
        record: Dashboard data of the fit, used by `report`.
        saved_epoch: The epoch whose weights the model has, such as the best one after early stopping. None if that is
            unknown, or if training stopped within an epoch.
        verdict: The model's validation metrics beside a trivial baseline. None after an interrupt, `quantized` or
            `ensemble`.
        settings: Each setting of the fit with its source, and the arguments that repeat the fit. None after `ensemble`,
            and for a model that was saved without them.

    Example:
        >>> import pandas as pd
        >>> import sparkdl
        >>> rows = pd.DataFrame({"x": [-1.0, 1.0] * 50, "side": ["left", "right"] * 50})
        >>> model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec(("x",), "side"), workers=1)
        >>> model.save("side-model")
        >>> sparkdl.load("side-model").predict_labels({"x": [-1.0, 1.0]}).tolist()
        ['left', 'right']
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
    saved_epoch: int | None = field(default=None, kw_only=True)
    verdict: Verdict | None = field(default=None, kw_only=True)
    settings: ResolvedSettings | None = field(default=None, kw_only=True)
    _module: Any = field(default=None, kw_only=True)  # the untrained PyTorch module, which is never saved or pickled
    _loaded_module: Any = field(default=None, kw_only=True)  # likewise from `from_pretrained`; `fit` does not import it

    def __post_init__(self) -> None:
        if DEFAULT_DEVICE != "cpu" and self.model.device == "cpu" and self.model.scoring is None:
            object.__setattr__(self, "model", replace(self.model, device=DEFAULT_DEVICE, scoring=ScoringOptions()))
        data = set_encoder_precision(self.data, self.model.precision)
        object.__setattr__(self, "data", set_encoder_device(data, self.model.device, self.model.scoring))
        has_threshold = self.data.threshold is not None
        if self.verdict is not None and self.verdict.ignores_threshold != has_threshold:
            object.__setattr__(self, "verdict", replace(self.verdict, ignores_threshold=has_threshold))
        if self.data.has_default_scaling:
            scaling = cast(Any, self.data.preprocess)
            object.__setattr__(self, "model", self.model.expect_standardized_inputs(scaling.mean, scaling.std))

    @binds_columns
    def predict(self, x: Features) -> Array:
        """Predict class probabilities or regression values in this process, without Spark.

        Args:
            x: Rows with the feature columns: a pandas, Arrow, Polars or DuckDB frame, a file or folder path, a dict of
                columns, or a list of dicts. Models trained on numeric arrays also take an array of shape
                (N, *sample_shape), or (N, D) with flattened samples. A dict of single values is one row. A model of
                texts also takes one string, a list of strings or a list of pairs.

        Returns:
            An array with one row per input row. Probabilities are in the order of `classes`. Invalid rows that the
                model skips (see `with_invalid_rows_allowed`) are NaN. An anomaly detector gives scores (N,), and an
                autoencoder the values of `reconstruct`, as objects unless all columns are numbers.

        Raises:
            DataError: If a column is missing, a type or shape is wrong, or a row is invalid (see
                `with_invalid_rows_allowed`).

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.predict([[-1.0]]).round().tolist()
            [[1.0, 0.0]]
        """
        return self._predictor.predict(x)

    @binds_columns
    def predict_labels(self, x: Features) -> Array:
        """Predict each row's most likely class, or apply the decision threshold if `with_threshold` has set one.

        Args:
            x: Input rows in any form that `predict` accepts.

        Returns:
            Labels of shape (N,), with the type they had in training. Invalid rows that the model skips are None. For a
                multi-label model, each entry is a list of the labels with a probability above 0.5, or of at least
                `threshold`. An anomaly detector gives True for the rows whose score exceeds `threshold`, and a
                segmentation model masks (N, H, W).
                A tagger gives a list of tags for a list of words or steps. For a string it gives a list of entities,
                each a dict with "label", "start", "end", "text" and "score".
                A PyTorch module with one class per position gives a list for each row.
                A language model gives the text of its answer, or None if the prompt is missing or too long.

        Raises:
            DataError: If the model is not a classifier, or the input is invalid.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.predict_labels([[1.0], [-1.0]]).tolist()
            ['right', 'left']
        """
        return self._predictor.predict_labels(x)

    @binds_columns
    def predict_top_k(self, x: Features, k: int = 5) -> tuple[Array, Array]:
        """Predict the k most probable labels of each row, best first.

        Args:
            x: Input rows in any form that `predict` accepts.
            k: Number of labels per row. A model with fewer labels returns all of them.

        Returns:
            Labels and their probabilities, each of shape (N, k). A skipped invalid row has None labels and NaN
                probabilities.

        Raises:
            ConfigError: If the model is not a classifier, or k is below 1.
            DataError: If the input is invalid.
        """
        return self._predictor.predict_top_k(x, k)

    def explain(
        self,
        x: Features,
        *,
        baseline: Mapping[str, Any] | None = None,
        target: Label | None = None,
        permutations: int = PERMUTATIONS,
    ) -> Attributions:
        """Attribute each row's prediction to its features, using sampled Shapley values.

        An anomaly score is a sum over the features. Without `baseline`, the attributions are its terms.

        Args:
            x: Input rows in any form that `predict` accepts.
            baseline: Feature values of the row to compare with. Omitted features take a typical training value, such
                as the median or the most frequent category.
            target: The entry of `classes` or `targets` to explain. Defaults to the positive class of two classes or
                of a threshold, and otherwise to each row's most probable label. Required for several numeric outputs.
            permutations: Number of feature orders to average. Each costs one prediction per feature and row.

        Returns:
            Attributions that sum to the row's prediction minus the baseline's prediction. They print as a table.

        Raises:
            ConfigError: If an argument is invalid or the samples are multidimensional, such as images.
            DataError: If the input is invalid.
        """
        explainer = Explainer.create(self.scorer, baseline, target, permutations)
        return explainer.explain_rows(self.scorer, convert_prediction_input(x, self.data))

    def __repr__(self) -> str:
        prediction = self.bound_task.describe_prediction(self.model.loss, self.data)
        parts = [*self._format_quality(), f"{self.model.layout.num_parameters:,} parameters"]
        if (rule := self.data.threshold) and self.bound_task.is_classification:
            label = "" if rule.positive is None else f" for {self.scorer.classes[rule.positive]!r}"
            parts.append(f"threshold {rule.value:.4g}{label} (set after the fit and its metrics)")
        return f"<TrainedModel that {prediction}: {', '.join(parts)}>"

    def _repr_html_(self) -> str:
        from sparkdl.dashboard.card import render_model_card

        prediction = self.bound_task.describe_prediction(self.model.loss, self.data)
        return render_model_card(prediction, self.data.spec.features, self._describe_outcome(), self.stop_reason)

    if not TYPE_CHECKING:  # a type checker would accept every call

        def __call__(self, *arguments: Any, **keywords: Any) -> Any:
            raise InvalidTypeError("A model is not callable. Call predict_labels(x), or predict(x) for probabilities.")

    def _format_quality(self) -> Iterator[str]:
        """Yield the main metrics of the saved epoch, on the validation rows if there are any, with the baseline's."""
        record = self.saved_record
        prefix = "val_" if "val_loss" in record else ""
        wanted = dict.fromkeys((self.bound_task.primary_metric.name, *REPR_METRICS))
        shown = [name for name in wanted if isinstance(record.get(prefix + name), float)]
        for name in shown or ["loss"] * (prefix + "loss" in record):
            text = f"{prefix or 'train_'}{name} {record[prefix + name]:.4g}"
            if self.verdict is not None and name in self.verdict.baseline:
                text += f" ({self.verdict.baseline_name} {self.verdict.baseline[name]:.4g})"
            yield text

    @property
    def saved_record(self) -> dict[str, Any]:
        """The history record of the saved epoch, or else of the last one, with the verdict's metrics."""
        last = self.history[-1] if len(self.history) else {}
        record = next((record for record in self.history if record.get("epoch", 0) == self.saved_epoch), last)
        if self.verdict is None:
            return dict(record)
        prefix = "val_" if self.verdict.split == "valid" else ""
        return record | {prefix + name: value for name, value in self.verdict.metrics.items()}

    def format_outcome(self) -> str:
        """Format the saved epoch, if it is not the last one, and the verdict."""
        last = self.history[-1].get("epoch") if len(self.history) else None
        choice = "validation chose" if self.verdict and self.verdict.is_refitted else "kept the weights of"
        lines = [] if self.saved_epoch in (None, last) else [f"{choice} epoch {self.saved_epoch} of {last}"]
        return "\n".join(lines if self.verdict is None else [*lines, str(self.verdict)])

    def _describe_outcome(self) -> dict[str, Any]:
        """Return the saved epoch, the verdict, the size and the settings as entries of the dashboard data."""
        verdict = self.verdict and self.verdict._to_json() | {"summary": self.verdict._summary}
        saved = {name: value for name, value in self.saved_record.items() if isinstance(value, int | float)}
        outcome = {"saved_epoch": self.saved_epoch, "saved": stringify_non_finite(saved), "verdict": verdict}
        layout = self.model.layout
        outcome |= {"parameters": layout.num_parameters, "networks": count_bags(layout.shapes())}
        if self.settings is not None:
            outcome["resolved"] = format_rows(self.settings, max_chars=200)
            if "model.name" in self.settings:
                outcome["network"] = self.settings["model.name"].value
        return outcome

    @property
    def classes(self) -> tuple[Label, ...]:
        """Class labels in the order of the predicted probabilities. Empty for regression and sigmoid outputs."""
        return self.data.classes

    @property
    def targets(self) -> tuple[Label, ...]:
        """The name of each output of a quantile, multi-label or multi-target model. Empty for other models.

        The names are quantile levels, class names or label column names, in the order of the predictions.
        """
        return Scorer(self.model, self.params, self.data).targets

    @property
    def threshold(self) -> float | None:
        """The model's decision threshold, or None if it has none.

        For a classifier, this is the probability that `with_threshold` has set. For an anomaly detector, it is the
        score above which a row is an anomaly, and comes from `with_threshold` or `contamination`.
        """
        return self.bound_task.get_threshold(self.model.loss, self.data)

    def with_threshold(
        self,
        source: float | Dataset | None,
        /,
        *,
        precision: float | None = None,
        recall: float | None = None,
        costs: tuple[float, float] | None = None,
        positive: Label | None = None,
    ) -> TrainedModel:
        """Return a copy of the model with a decision threshold for a class, for tags or for anomaly scores.

        A class or a tag is predicted if its probability reaches the threshold, and an anomaly if its score exceeds it.
        The probabilities do not change. They need not be calibrated, because precision, recall and costs are measured
        on the given rows, with their sample weights. All tags share one threshold, chosen by their micro average.
        Fine-tuning on the same label keeps the threshold.

        Args:
            source: The threshold, or labelled rows to choose it on, as for `evaluate`. The model should not have
                trained on them. None removes the threshold.
            precision: Minimum precision. Among the thresholds that reach it, the one with the highest recall is chosen.
            recall: Minimum recall. The highest threshold that reaches it is chosen.
            costs: The costs of a false positive and of a false negative. The threshold minimizes the total cost.
            positive: The class that the threshold applies to. Below it, the most probable other class is predicted.
                It is required, unless the model's threshold names it, or the second of two classes is evidently
                positive: a number, a Boolean, a word such as "yes" or "spam", or a name with under 40 % of the rows.

        Returns:
            A new model, which applies the threshold wherever it predicts or evaluates labels, and keeps it when saved.

        Raises:
            ConfigError: If the model does not support a threshold, the positive class is unclear, or an argument is
                invalid.
            DataError: If the rows are invalid or of one class, or no threshold reaches the precision.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, [0, 1] * 50, "mlp")
            >>> model.with_threshold(([[-1.0], [1.0]], [1, 0]), recall=1.0).predict_labels([[-1.0]]).tolist()
            [1]
        """
        from sparkdl.api.inspection.thresholds import create_threshold

        threshold = None
        if any(each is not None for each in (source, precision, recall, costs, positive)):
            scorer = Scorer(self.model, self.params, self.data)
            goals = {"precision": precision, "recall": recall, "costs": costs}
            threshold = create_threshold(scorer, self.evaluate, source, positive, **goals)
        return replace(self, data=replace(self.data, threshold=threshold))

    @binds_columns
    def transform(
        self,
        df: DataFrame | RDD[Any],
        prediction: str = "prediction",
        probability: str = "probability",
        raw: str = "",
        *,
        unseen: str = "",
        output_types: Literal["ml", "plain"] = "ml",
        top_k: int = 0,
        attributions: str = "",
        baseline: Mapping[str, Any] | None = None,
        target: Label | None = None,
        permutations: int = PERMUTATIONS,
        flag: str = "is_anomaly",
        spans: str = "spans",
    ) -> DataFrame:
        """Add prediction columns to a Spark DataFrame or an RDD. An output with an empty name is omitted.

        The result has the rows of `df`, in any order and partitioning that its query defines. To score an expensive
        model in parallel and once, follow it with `repartition(1)` instead of `coalesce(1)`, and `cache()` the result
        before an `orderBy`.

        Args:
            df: Batch or streaming DataFrame with the feature columns. Names follow `spark.sql.caseSensitive`.
                An RDD holds bare vectors, or any elements that `fit` accepts.
            prediction: Name of the column for the predicted label or regression value.
            probability: Name of the column for the probabilities, in the order of `classes`. Classification only.
            raw: Name of the column for the centered logits. Classification only.
            unseen: Name of a column that lists each row's features with a category outside the training vocabulary.
            output_types: "ml" gives doubles and vectors, as Spark ML's evaluators require. "plain" gives labels in
                their training type and `array<double>`.
            top_k: Add the columns `top_labels` and `top_probabilities` with this many entries, best first.
            attributions: Name of a column that maps each feature to its attribution. The baseline's prediction goes
                into a second column, `<attributions>_baseline`.
            baseline: The row that attributions compare with. See `explain`.
            target: The class or target that attributions explain. See `explain`.
            permutations: Number of feature orders that attributions average. See `explain`.
            flag: Name of the column that is true above `threshold`, if the model has one. If `df` has a column of the
                default name, the name gets `prediction` as a prefix.
            spans: Name of the column for a pretrained tagger's entities, with the fields of `predict_labels`.

        Returns:
            `df` as a DataFrame with the new columns, which are null for skipped rows (see `with_invalid_rows_allowed`).

        Raises:
            DataError: If a feature is missing, has the wrong type or is encoded differently than in training, or an
                output column already exists.

        Example:
            >>> import sparkdl
            >>> df = spark.createDataFrame([(-1.0, "left"), (1.0, "right")] * 50, ["x", "side"])
            >>> sparkdl.fit(df, "mlp", label="side").transform(df).columns
            ['x', 'side', 'prediction', 'probability']
        """
        check_choice("transform", "output_types", output_types, ("ml", "plain"))
        kind = f"{type(df).__module__.partition('.')[0]}.{type(df).__name__}"
        df = convert_frame(df, self.data.spec)
        if not is_spark_frame(df):
            advice = "Call predict or predict_labels for local rows"
            raise DataError(f"transform takes a Spark DataFrame or an RDD; got a {kind}. {advice}.")
        from sparkdl.api.inference.spark import transform

        outputs = OutputColumns(prediction, probability, raw, unseen=unseen, plain_types=output_types == "plain")
        explainer = Explainer.create(self.scorer, baseline, target, permutations) if attributions else None
        outputs = replace(outputs, top_k=top_k, attributions=attributions, explainer=explainer, flag=flag, spans=spans)
        return transform(df, replace(self.scorer, outputs=outputs.avoid_flag_clash(df.columns)))

    def to_stage(self, **params: Any) -> Any:
        """Wrap the model as a stage of a Spark ML pipeline, which is saved with the pipeline.

        Args:
            **params: Params of the stage, such as `featuresCol` for other names of the features, or `predictionCol`.

        Returns:
            A `NeuralNetworkClassificationModel` if the model predicts probabilities, or else a
                `NeuralNetworkRegressionModel`.

        Raises:
            ConfigError: If the model is a forecaster or a recommender.
        """
        self.bound_task.require_single_rows()
        return EXPORTERS["spark_ml"](self, params)

    def forecast(
        self, data: Dataset, *, quantiles: Sequence[float] = (), future: Dataset | None = None, mean: bool = False
    ) -> Any:
        """Forecast the steps that follow the last value of each series. The series need not have been trained on.

        Args:
            data: The past rows, with the columns of the model's `TimeSeries`: a frame or a path, as for `fit`.
            quantiles: Levels from 0.001 to 0.999. Each adds a column, such as "p10" for 0.1 and "p97_5" for 0.975.
            future: The series, the time and the `future` columns for the steps to forecast, on Spark if `data` is.
                Alternatively, append those rows to `data` with a null target.
            mean: Whether to add the column "mean". Unlike medians, means can be summed, also for rarely sold items.

        Returns:
            A row per series and step, with the median in "prediction". It is a Spark or pandas DataFrame if `data` is
                one, and otherwise a pyarrow Table.

        Raises:
            ConfigError: If the model is not a forecaster, or a quantile is out of range.
            DataError: If a series has a duplicate or irregular time, no value, or lacks a future value. On Spark, this
                surfaces when the result is computed.
        """
        data = convert_frame(data)
        future = convert_frame(future)
        if future is not None and is_spark_frame(future) != is_spark_frame(data):
            raise ConfigError("data and future must both be Spark DataFrames, or neither. Convert one of them.")
        return self._apply_task("forecasting", "forecast", data, quantiles=quantiles, future=future, mean=mean)

    def recommend(
        self,
        data: Dataset,
        k: int = 10,
        *,
        users: Any = None,
        items: Any = None,
        exclude_seen: bool | None = None,
        approximate: bool | None = None,
    ) -> Any:
        """List the best items for each user, given their events. The users need not have been trained on.

        Args:
            data: Events with the columns of the model's `Interactions`: a frame or a path, as for `fit`.
                Unknown and null items are ignored, and a user without others gets the most popular items.
            k: Length of a list.
            users: A list of ids or a frame with the user column, to serve these users instead of those in `data`.
            items: A list of ids or a frame with the item column, to list only these items.
            exclude_seen: Whether to omit the items of a user's events. Defaults to True unless the model has `repeats`.
            approximate: Whether to search a large catalog with an index, which finds about 95 % of the best items.
                Defaults to the model's `Interactions.approximate`.

        Returns:
            The user column and "recommendations", a list of (item, score) with the best first. It is a Spark or
                pandas DataFrame if `data` is one, and otherwise a pyarrow Table.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
            DataError: If a time is null, or the item ids have another type than in training.
            MissingDependencyError: If the search is approximate and `faiss-cpu` is not installed.
        """
        options = {"users": users, "items": items, "exclude_seen": exclude_seen, "approximate": approximate}
        return self._apply_task("recommendation", "recommend", convert_frame(data), k=k, **options)

    def evaluate_recommendations(self, data: Dataset, later: Dataset, k: int = 10) -> dict[str, Any]:
        """Compare the lists of `recommend` with later events, as Spark's RankingEvaluator does.

        Args:
            data: The events from which to recommend.
            later: The events to predict, on Spark if `data` is.
            k: Length of a list.

        Returns:
            "ndcg_at_K", "recall_at_K" and "hit_rate_at_K", averaged over the "users" of `later`. The same names with
                the prefix `baseline_` measure the most popular items.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
            DataError: If the events are invalid, or `later` has none.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "evaluate_recommendations")
        history = task.open_frame(convert_frame(data))
        return task.evaluate(self._network, history, task.open_frame(convert_frame(later)), k)

    def similar_items(self, items: Any = None, k: int = 10, *, approximate: bool | None = None) -> Any:
        """List the nearest items by the cosine similarity of their embeddings.

        Args:
            items: A list of ids or a frame with the item column. Defaults to the whole catalog.
            k: Length of a list.
            approximate: Whether to search with an index, as in `recommend`.

        Returns:
            The item column and "similar", a list of (item, score) that is empty for an unknown item. It is a Spark
                DataFrame if `items` is one, and otherwise a pandas DataFrame.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "similar_items")
        result = task.find_similar_items(self._network, items, k, approximate)
        return result if is_spark_frame(result) else result.to_pandas()

    def item_embeddings(self, items: Any = None) -> Any:
        """Return a recommender's item embeddings as a table.

        Args:
            items: A list of ids or a frame with the item column. Defaults to the whole catalog.

        Returns:
            The item column and "embedding", for the known items. It is a Spark DataFrame if `items` is one, and
                otherwise a pandas DataFrame.

        Raises:
            ConfigError: If the model is not a recommender.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "item_embeddings")
        result = task.embed_items(self._network, items)
        return result if is_spark_frame(result) else result.to_pandas()

    @property
    def bound_task(self) -> Task:
        """The object that implements the model's task."""
        return get_task(self.data, self.model.loss)

    @property
    def _network(self) -> Network:
        return Network(self.model, self.params)

    def _apply_task(self, name: str, method: str, data: Any, **options: Any) -> Any:
        """Predict from histories, and return a Spark, pandas or Arrow result to match `data`."""
        task = require_task(self.bound_task, name, method)
        cost = RowCost(self.model.net.estimate_cost(self.model.in_shape).work)
        network = Network(place_model(self.model, self.data, cost, data)[0], self.params)
        return convert_like(task.predict(network, task.open_frame(data), **options), data)

    @binds_columns
    def embed(
        self,
        data: DataFrame | RDD[Any] | Features,
        column: str = "embedding",
        *,
        output_types: Literal["ml", "plain"] = "ml",
    ) -> DataFrame | Array:
        """Compute each row's embedding, which is the flattened input of the network's final dense layer.

        For an autoencoder it is the bottleneck. For "tabular" its width is bags x members x hidden units.

        `column` names the output column. The inputs are always the model's feature columns.

        Args:
            data: A Spark DataFrame, an RDD, or local rows in any form that `predict` accepts.
            column: Name of the output column that is added to a Spark DataFrame.
            output_types: "ml" gives a vector column and "plain" gives `array<double>`.

        Returns:
            The Spark DataFrame with the new column, or an array (N, D) for local rows.

        Raises:
            DataError: If a feature is missing or invalid, or `column` already exists.
        """
        scorer = self.to_layers("embed").scorer
        return embeddings.embed(scorer, convert_frame(data, self.data.spec), column, output_types)

    def chunk(self, data: Dataset, column: str, *, overlap: int = 0, max_length: int = 0, prefix: str = "") -> Any:
        """Split long texts into windows that the model reads without truncation, with one row for each window.

        A window ends after a sentence if it can, or else after a line or a word. The windows cover the whole text,
        except for any that would hold only whitespace. A null text keeps one row with nulls.

        Args:
            data: A frame, a stream, a dict of columns or a path.
            column: The column of texts. It need not be a feature, unless the model has several tokenizers.
            overlap: Maximum number of tokens that a window repeats. It starts at a sentence if it can.
            max_length: Maximum number of tokens in a window, including special tokens and any prompt. The default
                leaves room for a language model's answer, gives each text of a pair half of the tokens, and is 512
                for T5.
            prefix: Start of the names of the new columns, for data that already has such columns.

        Returns:
            The other columns, followed by "chunk", "start" and "end", the window's bounds as a Python slice. It is a
                Spark or pandas DataFrame if `data` is one, and otherwise a pyarrow Table. pandas repeats the index.

        Raises:
            ConfigError: If the model has no pretrained tokenizer, or an argument is out of range.
            DataError: If the column is missing or holds no strings, or an output column already exists.
        """
        from sparkdl.api.inference.chunks import create_model_chunker

        return create_model_chunker(self.model, self.data, column, overlap, max_length, prefix).chunk(data)

    def reconstruct(self, data: DataFrame | RDD[Any] | Features) -> Any:
        """Restore rows from their embeddings with an autoencoder. Missing values get an estimate.

        Args:
            data: A Spark DataFrame, an RDD, or local rows in any form that `predict` accepts.

        Returns:
            The feature columns in their own units and category names, as a Spark or pandas DataFrame or an array if
                `data` is one, and otherwise as a pyarrow Table. A category too rare to have been learned is null.

        Raises:
            ConfigError: If the network is not "autoencoder".
            DataError: If a feature is missing or invalid.
        """
        return embeddings.reconstruct(self.scorer, convert_frame(data, self.data.spec))

    def get_encoder(self, column: str | None = None) -> Encoder:
        """Return the pretrained encoder of a text or image column, with the weights that this model uses.

        Args:
            column: Name of the column. It is optional if only one column has an encoder.

        Returns:
            The encoder, without the model's head. LoRA adapters are merged into its weights. After `quantized`, a
            frozen encoder has its exact weights until the model is saved and loaded. Int8 weights cause a warning.

        Raises:
            ConfigError: If the column has no pretrained encoder.
        """
        if self.data.spec.has_answers:
            raise ConfigError("A language model has no encoder. To export the model, call save_pretrained.")
        encoder = embeddings.get_encoder(self.scorer, column)
        if encoder.is_quantized:
            question(log, "the encoder's weights are rounded to int8. For exact ones, use the model before quantized()")
        if encoder.head:
            inform(log, "the encoder lacks the head that predicts %r. save_pretrained keeps it", self.data.spec.label)
        return encoder.remove_head()

    def save_pretrained(
        self, path: str | os.PathLike[str], *, overwrite: bool = False, adapter_only: bool = False
    ) -> None:
        """Write a fine-tuned pretrained model with its head, as a folder that transformers' `pipeline` loads.

        The folder also has the class names, and the tokenizer or the image processor. LoRA adapters are merged.

        The pretrained model must be the whole network, and the loss must not transform the outputs, as "poisson" does.
        transformers has no classification head like that of Qwen3-Embedding or EmbeddingGemma, so export those models
        with `get_encoder().export(path)`.

        An exported language model has thinking turned off, unless you pass `enable_thinking=True` to its chat template.
        Unlike `predict_labels`, it does not remove markup that precedes every answer, such as "</think>". A merged
        export makes transformers follow `tokenizer.json`. Qwen2 is an exception: `AutoTokenizer` always applies Qwen's
        own rules, so the export warns if the file has other rules.

        Args:
            path: Local path or URL of the folder.
            overwrite: Replace an existing exported model, once the new one is completely written.
            adapter_only: For a language model, write only the adapters, which `peft.PeftModel.from_pretrained` loads.

        Raises:
            ConfigError: If the network is not a pretrained model, or the path exists and may not be replaced.
        """
        EXPORTERS["transformers"](self.scorer, path, overwrite, adapter_only)
        if self.threshold is not None:
            inform(log, "transformers stores no threshold. Compare the scores with %s yourself", self.threshold)

    def predict_udf(self, *outputs: str) -> Callable[..., Column]:
        """Create a UDF for SQL and DataFrame expressions in the active Spark session.

        The UDF takes the features in training order, or one struct that contains them by name::

            spark.udf.register("income", model.predict_udf())
            spark.sql("SELECT id, income(age, education), income(struct(*)) FROM people")

        Args:
            *outputs: Any of "prediction" (the default), "probability", "raw", "flag", "spans" and "unseen". See
                `transform`.

        Returns:
            A UDF that gives the requested output, or a struct of several. Probabilities and logits are arrays.

        Raises:
            ConfigError: If no session is active or the model has no such output.
        """
        from sparkdl.api.inference.udf import create_sql_function

        return create_sql_function(self.scorer, outputs or ("prediction",))

    def measure_unseen_categories(self, data: Dataset) -> dict[str, float]:
        """Measure how often categories fall outside the training vocabulary. This does not run the network.

        Args:
            data: A frame, an RDD or a path, as for `fit`. Labels are not required.

        Returns:
            For each categorical feature that is not hashed, the fraction of rows with an unseen value.
        """
        outputs = OutputColumns("", "", unseen="__sparkdl_unseen")
        scorer = replace(self.with_invalid_rows_allowed().scorer, outputs=outputs)
        if not (names := scorer.categorical_input_slices):
            return {}
        data = convert_frame(data, self.data.spec)
        if is_spark_frame(data):
            from sparkdl.api.inference.spark import count_unseen_categories

            counts, rows = count_unseen_categories(data, scorer)
        else:
            totals = Counter[str]()
            rows = 0
            for scored in scorer.score_batches(convert_prediction_input(data, self.data)):
                totals.update(scored.field("unseen").flatten().to_pylist())
                rows += len(scored)
            counts = [totals[name] for name in names]
        return {name: count / max(rows, 1) for name, count in zip(names, counts, strict=True)}

    def with_invalid_rows_allowed(self) -> TrainedModel:
        """Return a copy of the model that gives invalid rows a missing prediction instead of raising DataError."""
        return replace(self, data=replace(self.data, spec=replace(self.data.spec, handle_invalid="skip")))

    def quantized(self) -> TrainedModel:
        """Quantize large weight matrices to int8, for faster inference in a quarter of the memory.

        This applies to dense and attention matrices with at least 64 rows and columns, and to wide convolutions, also
        in imported networks and pretrained encoders. Weights get one scale per output, and inputs one per row or image.
        Compare `evaluate` before and after to see the effect on quality.

        Returns:
            A new model that can predict and be saved, but cannot be trained further.
        """
        layered = self._untie() or self
        model, params = quantize_model(layered.model, layered.params)
        data = quantize_frozen_encoders(self.data)
        if not (model.constants or any(encoder.is_quantized for encoder in data.encoders.values())):
            inform(
                log,
                "int8 quantization has no effect: the model has no weight matrix of at least 64 x 64, and no wide "
                "convolution.",
            )
        return replace(self, model=model, params=params, data=data, verdict=None)

    def with_generation(
        self,
        *,
        max_new_tokens: int | None = None,
        temperature: float | None = None,
        seed: int | None = None,
        num_beams: int | None = None,
        length_penalty: float | None = None,
        early_stopping: bool | Literal["never"] | None = None,
        min_new_tokens: int | None = None,
        no_repeat_ngram_size: int | None = None,
        repetition_penalty: float | None = None,
        language: str | None = None,
        task: Literal["transcribe", "translate"] | None = None,
        return_timestamps: bool | None = None,
    ) -> TrainedModel:
        """Choose how a language model generates its answers. An omitted argument keeps its value.

        An encoder-decoder model, such as T5 or BART, starts with the settings of its `generation_config.json`. Only
        such a model takes the arguments from `num_beams` on, which mean the same as in transformers' `generate`.

        Args:
            max_new_tokens: Maximum length of an answer in tokens, initially at least 256. A warning counts the cut
                answers.
            temperature: Initially 0, which means greedy decoding. A positive value divides the logits, and samples from
                the 50 most likely tokens.
            seed: Seed for sampling. A prompt gets the same answer in every call. Duplicate prompts get different
                answers only within one batch of rows, which on Spark ends with the partition.
            num_beams: Number of sequences that beam search continues. With a `temperature`, it samples them.
            length_penalty: Beam search ranks answers by their log-probability over their length to this power.
            early_stopping: Whether beam search ends once it has `num_beams` answers. False also waits until a better
                one is unlikely, and "never" until it is impossible.
            min_new_tokens: Number of tokens before which an answer cannot end.
            no_repeat_ngram_size: If positive, no sequence of this many tokens occurs twice in an answer.
            repetition_penalty: Values above 1 make the tokens that an answer already has less likely.
            language: For Whisper, the spoken language, such as "de" or "german". "auto" detects that of each recording.
            task: For Whisper, "translate" writes English, whatever the spoken language.
            return_timestamps: For Whisper, whether `predict_labels` returns each recording's segments, as dicts of
                "start" and "end" in seconds and "text". `transform` then adds them as the column "spans".

        Returns:
            A new model, which keeps the options when it is saved and served.

        Raises:
            ConfigError: If the model is not a language model, or does not take an argument.
            ValueError: If a value is out of range.
        """
        given: dict[str, Any] = {"max_new_tokens": max_new_tokens, "temperature": temperature, "seed": seed}
        given |= {"num_beams": num_beams, "length_penalty": length_penalty, "early_stopping": early_stopping}
        given |= {"min_new_tokens": min_new_tokens, "no_repeat_ngram_size": no_repeat_ngram_size}
        given |= {"repetition_penalty": repetition_penalty, "language": language, "task": task}
        given["return_timestamps"] = return_timestamps
        options = {name: value for name, value in given.items() if value is not None}
        return replace(self, data=set_generation_options(self.data, options))

    def with_precision(self, precision: Precision) -> TrainedModel:
        """Choose the precision in which the network and its pretrained encoders score. The weights are unchanged.

        Args:
            precision: "float32", "bfloat16" to round the operands of matrix products, or "auto" to do so on processors
                with AMX. A trained model starts with the value of `training.precision`. On a GPU, "auto" allows
                float16, as does a model on which this method has not been called.

        Returns:
            A new model, which keeps the precision when it is saved.

        Raises:
            ValueError: If the precision is unknown, or bfloat16 is requested for float64 weights.
        """
        if precision == "bfloat16" and self.params.dtype != np.float32:
            raise InvalidValueError(f"bfloat16 needs float32 weights; got {self.params.dtype}. Train in float32.")
        scoring = ScoringOptions(allows_float16=precision == "auto")
        return replace(self, model=replace(self.model, precision=precision, scoring=scoring))

    def with_device(self, device: Device) -> TrainedModel:
        """Choose where the network and its pretrained encoders score, in this process and in Spark's tasks.

        On a GPU, probabilities and normalized embeddings stay within 0.002 of those on a CPU. Products use float16 if a
        check on the first rows allows that, unless `with_precision` has named a type.

        Args:
            device: "cuda" for a GPU, "cpu" for NumPy, or "auto" for a GPU if there is one and the job repays starting
                it. "torch:cpu" runs the code for GPUs on a CPU. A process that scores without a usable GPU under
                "cuda" raises ConfigError. The driver of a Spark job needs none.

        Returns:
            A new model with the same weights. Saving or pickling it does not keep the device.

        Raises:
            ValueError: If the device is unknown, or names one GPU.
        """
        scoring = self.model.scoring or ScoringOptions()
        return replace(self, model=replace(self.model, device=check_device("with_device", device), scoring=scoring))

    def evaluate(
        self, data: Dataset, workers: int = 0, *, label: str | None = None, metrics: Sequence[Any] | None = None
    ) -> dict[str, Any]:
        """Compute the loss and the model's metrics on labelled data.

        Args:
            data: A frame, an RDD or a path, as for `fit`.
            workers: Number of parallel workers. 0 uses all task slots or cores.
            label: The column of the labels, if it differs from that in training. For an anomaly detector or an
                autoencoder, it marks known anomalies, for the metrics "auc" and "average_precision".
            metrics: Metrics to compute instead of the model's own, given as names, objects or functions as in `fit`.

        Returns:
            Values by metric name. Rows whose label is not in `classes` count as errors, but have no loss. They are
            counted under "unseen_label_rows". With several `targets`, each also gets its own values, under
            "metric/target". A model of histories, such as a forecaster, is scored on the end of each history, and its
            baseline under "baseline_metric". A classifier's `threshold` adds "precision" and "recall".

        Raises:
            ConfigError: If `label` is given for a model of histories, of pairs of texts or of several label columns,
                or `metrics` do not apply to the model.
            DataError: If the data is invalid or none of its labels is in `classes`.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.evaluate(([[-1.0], [1.0]], ["left", "left"]))["accuracy"]
            0.5
        """
        from sparkdl.api.inspection.evaluate import DECISION_METRICS, add_missing_metrics, convert_metrics, evaluate

        if np.ndim(workers):
            raise ConfigError(
                "workers must be a number; got an array. For features and labels, write evaluate((x, y))."
            )
        data = open_source(data).data
        if label is not None:
            return self._with_label(label).evaluate(data, workers, metrics=metrics)
        bound, data = bind_columns(self, data)
        if bound is not self:
            return bound.evaluate(data, workers, metrics=metrics)
        task = self.bound_task
        rows = task.open_frame(convert_frame(data, self.data.spec))
        scorer = Scorer(self.model, self.params, self.data)
        own = task.list_evaluation_metrics(self.metrics, self.data)
        if self.data.threshold is not None and task.is_classification:
            own = add_missing_metrics(own, *DECISION_METRICS)
        chosen = convert_metrics(scorer, metrics) or own
        return task.evaluate_frame(self._network, rows) or evaluate(scorer, rows, chosen, workers)

    def _with_label(self, label: str) -> TrainedModel:
        """Return a copy that evaluates against another label column."""
        return replace(self, data=replace(self.data, spec=self.bound_task.replace_label(self.data.spec, label)))

    def importance(
        self,
        data: Dataset,
        *,
        metric: Metric | str | Mapping[str, Any] | None = None,
        repeats: int = 5,
        rows: int = 20_000,
        seed: int = 0,
        workers: int = 0,
    ) -> Importance:
        """Compute permutation feature importance: how much a metric worsens when one column is shuffled.

        Strongly correlated features can substitute for each other, so each may look unimportant (Breiman 2001).

        Args:
            data: Labelled rows, as for `evaluate`.
            metric: A metric, its name such as "mae", or a dict with "name" and its arguments. Defaults to log loss for
                classification and mean squared error for regression, or to a quantile, Poisson or Tweedie loss.
                A function is not accepted.
            repeats: Number of shuffles per column.
            rows: Approximate number of rows to sample.
            seed: Seed for the shuffles.
            workers: Number of parallel workers. 0 uses all task slots or cores.

        Returns:
            The importance of each feature, which can be printed or plotted.

        Raises:
            ConfigError: If an argument is invalid or the samples are multidimensional, such as images.
        """
        from sparkdl.api.inspection.importance import permutation_importance

        data = convert_frame(data, self.data.spec)
        return permutation_importance(self.scorer, data, metric, repeats, rows, seed, workers)

    @binds_columns
    def calibration(self, data: Dataset, workers: int = 0) -> Calibration:
        """Compute a binary classifier's calibration curve and its precision and recall by threshold.

        Args:
            data: Labelled rows, as for `evaluate`.
            workers: Number of parallel workers. 0 uses all task slots or cores.

        Returns:
            Both results in one object, which can be printed or plotted.

        Raises:
            ConfigError: If the model is not a binary classifier.
        """
        from sparkdl.api.inspection.calibration import compute_calibration

        return compute_calibration(self.scorer, convert_frame(data, self.data.spec), workers)

    @binds_columns
    def report(self, data: Dataset | None = None, *, key: str | Sequence[str] | None = None) -> ModelReport:
        """Build a self-contained HTML report of the model and its training.

        Args:
            data: Optional labelled rows. The report then leads with their metrics and, for a binary decision, charts of
                lift and thresholds. A sample of up to 20,000 rows adds a few decoded inputs, a confusion matrix,
                calibration, the worst predictions and feature importance.
            key: The columns that identify the worst rows. Defaults to the fit's `key`, or else to the columns that are
                named like an ID and are not features.

        Returns:
            A report that displays in a notebook and has a `save` method.

        Raises:
            DataError: If `data` has no valid rows, or lacks a column of `key`.
        """
        from sparkdl.api.inspection.performance import describe_performance
        from sparkdl.api.inspection.report import build_report, can_analyze_errors

        data = convert_frame(data, self.data.spec)
        outcome = self._describe_outcome()
        evaluation = None if data is None else self.bound_task.describe_frame(self._network, data, self.evaluate)
        if evaluation is not None:
            outcome["evaluation"] = stringify_non_finite(evaluation)
            data = None
        scorer = Scorer(self.model, self.params, self.data)
        if can_analyze_errors(self.data.spec, data):
            data = open_source(data).data
            try:
                outcome["performance"] = stringify_non_finite(
                    describe_performance(scorer, self.evaluate, self.metrics, data)
                )
            except SparkdlError as e:  # the sample may still have rows to show
                inform(log, "the report has no metrics of its rows: %s", e)
        return build_report(scorer, self.history, self.record, data, outcome=outcome, key=key)

    def save(self, path: str | os.PathLike[str], overwrite: bool = False) -> None:
        """Save the model as a folder that `sparkdl.load` can read.

        Args:
            path: Local path or URL, such as `s3://bucket/model`.
            overwrite: Replace an existing model, once the new one is completely written. The folder keeps its
                permissions and its other files, except the earlier model's report and metrics.

        Raises:
            ConfigError: If the path exists and `overwrite` is false, if it holds other files and no model,
                or if it belongs to a Delta or Iceberg table.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.save("sides", overwrite=True)
        """
        path = os.fspath(path)
        identify(path).require_outside_tables()
        if overwrite and is_occupied_by_non_model(path):
            raise ConfigError(f"{path} exists and is not a model. Choose a new folder, such as {path}/model.")
        write_model_folder(self.saved_state, path, overwrite)

    def serialize_to_files(self) -> dict[str, bytes]:
        """Serialize the model in memory, as a mapping from file name to the bytes that `save` would write."""
        return serialize_model_files(self.saved_state)

    @property
    def saved_state(self) -> ModelState:
        """Everything that a saved model stores.

        :meta private:
        """
        data = self.data.to_json()
        encoders = encoders_to_tensors(self.data) | self.bound_task.to_tensors()
        if isinstance(self.model.net, RuntimeGraph):
            encoders |= self.model.net.to_tensors()
        metrics = self.bound_task.select_stored_metrics(self.metrics)
        state = ModelState(self.model, self.params, data, metrics, self.history, encoders=encoders)
        verdict = None if self.verdict is None else self.verdict._to_json()
        settings = None if self.settings is None else settings_to_json(self.settings)
        scaling = data["preprocess"] if self.data.has_default_scaling else None
        return replace(state, saved_epoch=self.saved_epoch, verdict=verdict, settings=settings, scaling=scaling)

    def save_onnx(
        self,
        path: str | os.PathLike[str],
        *,
        input_dtype: Literal["auto", "float32", "float64"] = "auto",
        overwrite: bool = False,
    ) -> None:
        """Export the model and its preprocessing to ONNX. Requires the `onnx` extra.

        Each feature is a separate input. Numbers have shape (N, 1), with NaN for missing values. Categories are int64
        indices, and times are sine and cosine pairs. The output matches `predict`. An autoencoder has the outputs
        "numbers", "categories" and "times" instead, whose columns the second file lists.

        A classifier with a `threshold` has a second output, "prediction": the index of the class, or 0 or 1 per tag.

        The JSON file lists the `classes` or the `label_unit`, any `threshold` with its `positive` class index, and each
        input's `kind`, `dtype` and any `unit`. Encode each input according to its kind:

        - "number", shape (N, 1) or the sample shape: the raw value, or NaN if it is missing.
        - "sequence", shape (N, length, 1): the last values of the list, padded with NaN at the front.
        - "category", shape (N, 1): `first` plus the value's position in `values`. An unknown value gets the index
          `unseen`, and a missing value the index `missing`.
        - "categories" and "words", shape (N, length): indices as for "category", padded with `missing` at the end.
          Split texts into words yourself, and drop the ID that the file gives as `padding`.
        - "time", shape (N, 2 * parts): the sine and cosine of 2 * pi * elapsed / period, for each entry of `parts` and
          `periods`. With `trend`, one more value follows: `numpy.interp` of the local time since 1970 over the trend's
          `microseconds` and `values`. A missing time is all zeros.
        - "microseconds", shape (N, 1): the local time of `column` since 1970, or the value `missing`.

        Before you look up a string, trim it, normalize it to NFC, and replace no-break spaces with spaces. The strings
        in `missing_markers` are missing values.

        Convert times to `zone` first. The elapsed time includes fractions. It counts minutes since the hour for
        "minute", and hours since midnight for "hour". For "weekday", "monthday" and "yearday", it counts days since the
        start of Monday, the month and the year. For "month", it is (month - 1) + (day - 1) / 31.

        Any other input with a `column` encodes that column a second time, because the column may hold codes or
        quantities. If that input is a "category", its `values` are numbers in their shortest spelling and missing
        markers, or local times in microseconds since 1970. If it is a "number", pass NaN for text that is no number.

        A column with `amounts` has two inputs. "NAME:number" is the first number in the string. "NAME:affix" is the
        category of the trimmed text before and after that number, joined by "#". A leading "-" or "(" makes the number
        negative and is dropped, so "-$5M" gives -5 and "$#M".

        Args:
            path: File to write. A second file, `<path>.json`, gives each input's dtype, vocabulary and time zone.
            input_dtype: Type of numeric inputs. "auto" uses float32, except for columns that it would round too
                coarsely, such as yyyymmdd integers.
            overwrite: Replace the two files even if sparkdl did not write them.

        Raises:
            ConfigError: If sparkdl did not write an existing file, and `overwrite` is false.
            ValueError: If a layer, the loss or a hashed column has no ONNX equivalent.
        """
        from sparkdl.api.inference.onnx_export import write_onnx_files

        if self.scorer.has_custom_decoder:
            raise ConfigError(
                f"ONNX cannot hold the Python decoder of the task {self.bound_task.name!r}. Export it to MLflow, "
                "or compute the prediction in the network's last layers."
            )
        layered = self.to_layers("save_onnx")
        write_onnx_files(layered.model, layered.params, self.scorer.data, os.fspath(path), input_dtype, overwrite)

    def to_layers(self, method: str) -> TrainedModel:
        """Return a model of sparkdl's layers that predicts the same."""
        if (layered := self._untie()) is None:
            raise ConfigError(
                f"{method} needs a network of sparkdl's layers, but this one was imported from PyTorch. Use PyTorch's "
                "own tools on the result of to_torch. To score one of its submodules, as for embeddings, call "
                "sparkdl.from_pretrained(model.to_torch().encoder, features)."
            )
        return layered

    def _untie(self) -> TrainedModel | None:
        """Return the model with the tied weights of an ONNX network copied, or None for a PyTorch module."""
        if not self.model.net.is_imported:
            return self
        if (untied := self.model.net.untie(self.model.layout.view_by_layer(self.params))) is None:
            return None
        net, weights = untied
        model = replace(self.model, net=net, constants=None)
        params = np.concatenate([weights[segment.name].ravel() for segment in model.layout.segments])
        return replace(self, model=model, params=params)

    def state_dict(self) -> dict[str, Any]:
        """Return the weights of a model that was trained from a PyTorch module, for `load_state_dict`.

        Returns:
            A new tensor for each key of the module's `state_dict`, or a NumPy array if PyTorch is not installed.

        Raises:
            ConfigError: If the network was not imported from PyTorch.
        """
        if not isinstance(net := self.model.net, OperatorGraph) or net.wraps_one_layer:
            raise ConfigError(
                "Only a model that was trained from one PyTorch module has a state_dict; this network consists of "
                "sparkdl's layers. Read its parameters with model.model.layout.view_by_name(model.params)."
            )
        state = net.to_state_dict({**self.model.layout.view_by_name(self.params), **(self.model.constants or {})})
        try:
            from sparkdl.nn.torch.modules import to_tensors
        except ImportError:
            return state
        return to_tensors(state)

    def to_torch(self, module: Any = None) -> Any:
        """Return a copy of the PyTorch module with the trained weights, in evaluation mode.

        Args:
            module: An instance of the module, which is not modified. It is required after `load`, because a saved
                model holds no code.

        Returns:
            The new `torch.nn.Module`. It returns raw outputs such as logits, and does no preprocessing. The
                configuration of a transformers module gets the trained labels if they are strings.

        Raises:
            ConfigError: If the network was not imported from PyTorch, or `module` is missing or has other parameters.

        Example:
            >>> import torch
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, [0, 1] * 50, torch.nn.Linear(1, 2))
            >>> model.to_torch()
            Linear(in_features=1, out_features=2, bias=True)
        """
        state = self.state_dict()
        module = next((each for each in (module, self._module) if each is not None), self._loaded_module)
        if not is_torch_module(module):
            raise ConfigError(
                f"A loaded model holds no PyTorch code, so to_torch needs an instance of the module; got {module!r}. "
                "Write model.to_torch(MyModule())."
            )
        from sparkdl.nn.torch.modules import load_trained_state

        values = self.model.layout.view_by_name(self.params)
        buffers = [v for v in cast(OperatorGraph, self.model.net).variables if v.role == "buffer"]
        unsaved = {v.name: read_buffer(v, values, v.dtype) for v in buffers if not v.keys and v.name in values}
        return load_trained_state(module, state, unsaved, labels=self.classes or self.targets)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the saved files, which later releases read. Pickle the objects if the files would omit custom code."""
        if not has_custom_code(self.model, self.bound_task, self.metrics):
            unsaved = {name: getattr(self, name) for name in ("stop_reason", "profile", "updates", "record")}
            with suppress(NotSerializableError):  # such as a function in a field of a built-in layer
                return _unpickle, (self.serialize_to_files(), unsaved)
        values = {each.name: getattr(self, each.name) for each in fields(self) if not each.name.startswith("_")}
        values["model"] = replace(self.model, device="cpu", scoring=None) if self.model.scoring else self.model
        return partial(TrainedModel, **values), ()

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        raise ModelFormatError(
            "An earlier release of sparkdl pickled this model. Unpickle it with that release, call model.save(path), "
            "and read that folder with sparkdl.load."
        )

    @cached_property
    def _predictor(self) -> Predictor:
        return Predictor(self.scorer)

    @cached_property
    def scorer(self) -> Scorer:
        """The `Scorer` that preprocesses rows and runs the network on them, without Spark."""
        self.bound_task.require_single_rows()
        return Scorer(self.model, self.params, self.data)

    def summary(self, cost: bool = False) -> UnquotedReprString:
        """Summarize the network's layers, output shapes and parameter counts.

        Args:
            cost: Also show each layer's operation count, depth and memory traffic.

        Returns:
            A text table.
        """
        return summary(self.model, cost)


def _unpickle(contents: Mapping[str, bytes], unsaved: Mapping[str, Any]) -> TrainedModel:
    """Rebuild a pickled model. Pickles refer to this function by module and name, so it must not move."""
    return TrainedModel(**restore_fields(deserialize_model_files(contents), "the pickle"), **unsaved)


def load(
    path: str | os.PathLike[str],
    layers: Mapping[str, type[Layer]] | None = None,
    losses: Mapping[str, type[Loss]] | None = None,
) -> TrainedModel:
    """Load a saved model. Spark is not required.

    Args:
        path: Local path or URL of the folder written by `TrainedModel.save`.
        layers: Custom layer classes by their stored name. By default, classes that are already imported are used.
        losses: Custom loss classes by their stored name, with the same default.

    Returns:
        The trained model.

    Raises:
        ModelFormatError: If the folder is missing or corrupt, needs an unknown custom class, or has a newer format.

    Example:
        >>> import sparkdl
        >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
        >>> model.save("sides", overwrite=True)
        >>> sparkdl.load("sides").classes
        ('left', 'right')
    """
    if is_torch_module(path):
        raise InvalidTypeError("load takes a saved model's folder; got a module. Call sparkdl.from_pretrained(module).")
    path = resolve_read_path(os.fspath(path))
    if is_onnx_file(path):
        raise ModelFormatError(f"load takes a saved model's folder; got {path}. Call sparkdl.from_pretrained(path).")
    return TrainedModel(**restore_fields(load_model(resolve_filesystem(path), path, layers, losses), path))

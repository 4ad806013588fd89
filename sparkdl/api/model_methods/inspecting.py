"""Evaluation, explanations and reports of a trained model."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Label
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.open_columns import bind_columns, binds_columns
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.attributions import PERMUTATIONS, Attributions, Explainer
from sparkdl.api.inspection.explained_rows import collect_explained_rows
from sparkdl.api.model_methods.base import ModelBase
from sparkdl.defaults.resolved import format_rows
from sparkdl.errors import ConfigError, SparkdlError
from sparkdl.nn import summary
from sparkdl.nn.bags import count_bags
from sparkdl.nn.summary import UnquotedReprString
from sparkdl.read.source.frames import convert_frame, is_spark_frame
from sparkdl.read.source.opening import open_source
from sparkdl.storage.records import stringify_non_finite
from sparkdl.train import Metric

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Dataset, Features
    from sparkdl.api.inspection.calibration import Calibration
    from sparkdl.api.inspection.importance import Importance
    from sparkdl.api.inspection.report import ModelReport


log = logging.getLogger(__name__)

REPR_METRICS = ("entity_f1", "accuracy", "auc")  # beside the task's primary metric


class Inspection(ModelBase):
    """The methods of `TrainedModel` that measure and describe it."""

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

    def _with_label(self, label: str) -> Self:
        """Return a copy that evaluates against another label column."""
        return replace(self, data=replace(self.data, spec=self.bound_task.replace_label(self.data.spec, label)))

    def with_threshold(
        self,
        source: float | Dataset | None,
        /,
        *,
        precision: float | None = None,
        recall: float | None = None,
        costs: tuple[float, float] | None = None,
        positive: Label | None = None,
    ) -> Self:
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
                It is required, unless the model's threshold names it, or the positive one of two classes is evident:
                it is a number, a Boolean or a word such as "yes" or "spam", or it has under 40 % of the rows.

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
            x: Input rows in any form that `predict` accepts, or a Spark DataFrame of up to 10,000 rows.
            baseline: Feature values of the row to compare with. Omitted features take a typical training value, such
                as the median or the most frequent category.
            target: The entry of `classes` or `targets` to explain. Defaults to the positive class of two classes or
                of a threshold, and otherwise to each row's most probable label. Required for several numeric outputs.
            permutations: Number of feature orders to average. Each costs one prediction per feature and row.

        Returns:
            Attributions that sum to the row's prediction minus the baseline's prediction. They print as a table.

        Raises:
            ConfigError: If an argument is invalid, the samples are multidimensional, such as images, or a Spark
                DataFrame has too many rows.
            DataError: If the input is invalid.
        """
        explainer = Explainer.create(self.scorer, baseline, target, permutations)
        x = collect_explained_rows(x, self.data) if is_spark_frame(x) else x
        return explainer.explain_rows(self.scorer, convert_prediction_input(x, self.data))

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

    def summary(self, cost: bool = False) -> UnquotedReprString:
        """Summarize the network's layers, output shapes and parameter counts.

        Args:
            cost: Also show each layer's operation count, depth and memory traffic.

        Returns:
            A text table.
        """
        return summary(self.model, cost)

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

    def _describe_outcome(self) -> dict[str, Any]:
        """Return the saved epoch, the verdict, the size and the settings as entries of the dashboard data."""
        verdict = self.verdict and self.verdict._to_json() | {"summary": self.verdict._summary}
        saved = {name: value for name, value in self.saved_record.items() if isinstance(value, int | float)}
        outcome = {"saved_epoch": self.saved_epoch, "saved": stringify_non_finite(saved), "verdict": verdict}
        layout = self.model.layout
        outcome |= {"parameters": layout.num_parameters, "networks": count_bags(layout.shapes())}
        outcome["training_rows"] = self.data.train_rows  # with `valid_time`, more than the recorded first fit had
        if self.settings is not None:
            outcome["resolved"] = format_rows(self.settings, max_chars=200)
            if "model.name" in self.settings:
                outcome["network"] = self.settings["model.name"].value
        return outcome

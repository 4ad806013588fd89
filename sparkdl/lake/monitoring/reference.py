"""What monitoring needs to know about the version that made a prediction."""

from __future__ import annotations

import math
import posixpath
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.model import TrainedModel, load
from sparkdl.config import Config
from sparkdl.lake.monitoring.inputs import ColumnReference
from sparkdl.lake.monitoring.outcomes import OutcomeScorer
from sparkdl.lake.monitoring.reading import create_reader
from sparkdl.lake.promotion.gate import choose_metric
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.runner import STATISTICS
from sparkdl.lake.validation.distribution import CategoryCounts
from sparkdl.lake.validation.statistics import ReferenceStatistics
from sparkdl.lake.validation.summaries import Content, name_summaries
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks.label_reader import LabelReader
from sparkdl.tasks.registry import get_task
from sparkdl.train import MetricSet

MIN_CLASS_WEIGHT = 1e-9

ScorerFactory = Callable[[TrainedModel], OutcomeScorer | None]


@dataclass(frozen=True)
class VersionReference:
    """The statistics and the metric of a model version that monitoring compares with. It holds no network.

    Attributes:
        columns: The distribution of each input column in the version's training data.
        scorer: Computes the version's metric, or None if stored predictions and labels do not suffice for one.
        has_classes: Whether a prediction holds one probability per class.
        trained_until: The last partition that the version was trained on, if known.
        held_out: The holdout metric at promotion and its number of rows, if `scorer` computes the same metric.
        contents: The content type of each input whose summary statistics are in `columns`.
        is_stand_in: Whether the fields describe a substitute version, because the registry lacks the requested one.
    """

    columns: Mapping[str, ColumnReference]
    scorer: OutcomeScorer | None
    has_classes: bool
    trained_until: str | None
    held_out: tuple[float, int] | None
    contents: Mapping[str, Content] = field(default_factory=dict, kw_only=True)
    is_stand_in: bool = False

    @property
    def width(self) -> int | None:
        """The number of values in a stored prediction that the metric reads, if there is a metric."""
        if self.scorer is None:
            return None
        return max(math.prod(self.scorer.shape), 2 if self.has_classes else 1)


def load_references(
    registry: Registry, names: Iterable[str], config: Config, withdrawn: Collection[str], create_scorer: ScorerFactory
) -> dict[str, VersionReference]:
    """Describe the named versions. The next version that is neither gone nor withdrawn stands in for a pruned one."""
    stored = registry.versions()
    loaded = dict[str, VersionReference]()
    references = {}
    for name in names:
        versions = [each for each in stored if each.name == name or each.name not in withdrawn]
        version = next((each for each in versions if each.name >= name), versions[-1])
        if version.name not in loaded:
            loaded[version.name] = _describe_version(registry, version, config, create_scorer)
        references[name] = replace(loaded[version.name], is_stand_in=version.name != name)
    return references


def _describe_version(
    registry: Registry, version: Version, config: Config, create_scorer: ScorerFactory
) -> VersionReference:
    model = load(version.model_path)
    statistics = ReferenceStatistics()
    trained: tuple[str, ...] = ()
    if registry.files.exists(posixpath.join(version.folder, STATISTICS)):  # unless a program published the version
        statistics = ReferenceStatistics.from_json(registry.read_version_json(version, STATISTICS))
        trained = registry.read_manifest(version).partition_values
    spec = get_task(model.data, model.model.loss).describe_input(model.data).spec or model.data.spec
    ranges = config.checks.ranges
    columns = {
        name: ColumnReference.from_histogram(histogram, create_reader(model.data, name, histogram), ranges.get(name))
        for name, histogram in statistics.columns.items()
        if name in spec.features or name in spec.entries
    }
    contents = {name: content for name, content in statistics.contents.items() if name in columns}
    for name in name_summaries(contents):
        histogram = statistics.columns[name]
        if histogram.missing < histogram.total_row_count:  # a list of strings has no mean, and raw pixels no height
            reader = create_reader(model.data, name, histogram) if isinstance(histogram, CategoryCounts) else None
            columns[name] = ColumnReference.from_histogram(histogram, reader, None)
    scorer = create_scorer(model)
    evaluation = version.about.get("evaluation", {})
    score = evaluation["score"] if scorer and evaluation.get("metric") == scorer.name else {}
    has_score = score.get("rows") and isinstance(score["challenger"], float)
    return VersionReference(
        columns,
        scorer,
        has_classes=bool(Scorer(model.model, model.params, model.data).classes),
        trained_until=trained[-1] if trained else None,
        held_out=(score["challenger"], score["rows"]) if has_score else None,
        contents=contents,
    )


def create_label_scorer(model: TrainedModel, config: Config) -> OutcomeScorer | None:
    """Create the metric of a version that predicts single rows, or return None if they have no label."""
    loss = model.model.loss
    task = get_task(model.data, loss)
    if not task.needs_label_column:
        return None
    shape = model.model.out_shape
    labels = LabelReader.from_training_data(task, model.data)
    if (stored := task.describe_stored_classes(model.data)) is not None:
        metrics = MetricSet(loss, (stored.metric,), shape).allow_unseen(model.data.classes)
        return OutcomeScorer(metrics, labels, stored.shape, mask_values=stored.values)
    weights = getattr(unwrap_loss(loss), "class_weights", None)
    metrics = MetricSet(loss, (choose_metric(model, config.evaluation),), shape, threshold=model.data.threshold)
    metrics = replace(metrics, positive=model.data.positive).allow_unseen(model.data.classes)
    floored = None if weights is None else np.maximum(weights, MIN_CLASS_WEIGHT)
    has_tags = task.is_classification and not Scorer(model.model, model.params, model.data).classes
    return OutcomeScorer(metrics, labels, loss.infer_prediction_shape(shape) or (1,), floored, has_tags=has_tags)

"""Feature flags for each value of `data.defaults_version`.

A stored model resumes and fine-tunes with the rules of its `DataSpec.defaults_version`, so released versions never
change. A new rule is a new flag with a new version.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from functools import cache
from typing import Any

from sparkdl.data.spec import DataSpec

NEWEST_VERSION = 7
SMALL_BATCH_VERSION = 3  # the last one without large batches and bagging


def _since(version: int) -> Any:
    return field(metadata={"version": version})


@dataclass(frozen=True)
class Rules:
    """Which defaults apply to a model.

    Attributes:
        uses_tuned_hyperparameters: The "tabular" network has its current sizes, rates and monitored metric.
        adapts_encodings: Bins adapt to the values, times get a trend, and rare categories count as unseen.
        embeds_identifiers: Integers that are named like identifiers are categories.
        detects_text: Free text and sparse vectors are detected.
        checks_grouped_split: A split by `data.key` must leave groups on both sides.
        limits_irregular_classes: Numeric labels that do not count from 0 or 1 may form only a few classes.
        infers_column_kinds: Strings may be read as numbers or times, and floats as identifiers.
        normalizes_images: Images are decoded with their orientation and transparency.
        checks_labels: Missing-value markers are no classes, and mostly unique labels are refused.
        stratifies_split: Rare classes and duplicates are moved between the sides of the validation split.
        summarizes_labels: The hyperparameters, metrics and initial bias follow from the label frequencies.
        transforms_targets: Targets with heavy tails are scaled robustly.
        synchronizes_batch_norm: `Auto` shares the statistics of batch normalization among the workers.
        grows_batches: Large data gets large batches.
        bags_small_tables: The networks of a bagged model train separately, and small tables are bagged by default.
        marks_ambiguous_columns: A column whose kind is a guess is read in both ways.
        adds_target_statistics: The "tabular" network reads label means for categories with many rare values.
        keeps_recipe: A setting or a strategy changes only the defaults that it names or cannot work with.
        adapts_local_steps: Model averaging and gossip derive their omitted options, and adapt the default optimizer.
        embeds_rare_codes: A number that is also read as a category keeps its rare values if it has few.
        follows_large_tables: Large tables get finer target statistics, a larger network and a smaller validation share.
        counts_distinct_ids: Sparse updates are chosen from the distinct ids of a batch instead of its rows.
        reads_units: Amounts with a unit, durations and times of day in strings are numbers, and periods are times.
        varies_networks: Bagged networks have periodic embeddings, and differ in their hyperparameters and rows.
    """

    uses_tuned_hyperparameters: bool = _since(2)
    adapts_encodings: bool = _since(2)
    embeds_identifiers: bool = _since(2)
    detects_text: bool = _since(2)
    checks_grouped_split: bool = _since(2)
    limits_irregular_classes: bool = _since(2)
    infers_column_kinds: bool = _since(3)
    normalizes_images: bool = _since(3)
    checks_labels: bool = _since(3)
    stratifies_split: bool = _since(3)
    summarizes_labels: bool = _since(3)
    transforms_targets: bool = _since(3)
    synchronizes_batch_norm: bool = _since(3)
    grows_batches: bool = _since(4)
    bags_small_tables: bool = _since(4)
    marks_ambiguous_columns: bool = _since(5)
    adds_target_statistics: bool = _since(5)
    keeps_recipe: bool = _since(6)
    adapts_local_steps: bool = _since(6)
    embeds_rare_codes: bool = _since(6)
    follows_large_tables: bool = _since(7)
    counts_distinct_ids: bool = _since(7)
    reads_units: bool = _since(7)
    varies_networks: bool = _since(7)

    @staticmethod
    @cache
    def for_version(version: int) -> Rules:
        """Return the rules of a version of the defaults."""
        return Rules(**{flag.name: version >= flag.metadata["version"] for flag in fields(Rules)})


def get_rules(spec: DataSpec) -> Rules:
    """Return the rules of the version that `spec` names."""
    return Rules.for_version(spec.defaults_version)

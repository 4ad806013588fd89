"""The options with which rows are checked, split and encoded."""

from __future__ import annotations

from typing import NamedTuple

from sparkdl.defaults.versions import VersionTable


class ReadingOptions(NamedTuple):
    """The values that a `DataSpec` carries to the readers and encoders. A model stores them.

    The defaults are those of version 1. A new field's default must describe the models that were stored without it.

    Attributes:
        adapts_encodings: Whether bins adapt to the values, times get a trend, and rare categories count as unseen.
        embeds_identifiers: Whether integers that are named like identifiers are categories.
        checks_grouped_split: Whether a split by `data.key` must leave groups on both sides.
        max_irregular_classes: Maximum number of classes for numeric labels that are not numbered from 0 or 1.
        normalizes_images: Whether images are decoded with their orientation and transparency.
        checks_labels: Whether missing-value markers are excluded from the classes, and mostly unique labels are
            rejected.
        stratifies_split: Whether rare classes and duplicates are moved between the sides of the validation split.
        summarizes_labels: Whether the hyperparameters, metrics and initial bias follow from the label frequencies.
        transforms_targets: Whether targets with heavy tails are scaled robustly.
        embeds_rare_codes: Whether a numeric column that is also embedded as a category keeps its rare values in the
            vocabulary, provided that it has few of them.
        counts_distinct_ids: Whether sparse updates are chosen from the distinct ids of a batch instead of its rows.
        reduces_jpegs: Whether a JPEG file with at least twice the needed resolution is decoded at a reduced size.
        hashes_sources: Whether the split of images follows from their files instead of the resized pixels.
        weighs_statistics: Whether sample weights count in the scaling and the bins of numbers and targets.
        splits_amounts: Whether strings with several units are also read as a number and the text around that number.
        forgives_guesses: Whether a string that cannot be parsed as its column's inferred kind is missing instead of
            invalid.
        preserves_images: Whether images of more than 8 bits share one pixel range, the palettes and edges of masks are
            checked, and images are not cropped for regression.
        crops_after_resizing: Whether a whole image is resized before its center is cropped, as in torchvision. No
            version sets it, because resizing only the center is faster.
    """

    adapts_encodings: bool = False
    embeds_identifiers: bool = False
    checks_grouped_split: bool = False
    max_irregular_classes: int = 100
    normalizes_images: bool = False
    checks_labels: bool = False
    stratifies_split: bool = False
    summarizes_labels: bool = False
    transforms_targets: bool = False
    embeds_rare_codes: bool = False
    counts_distinct_ids: bool = False
    reduces_jpegs: bool = False
    hashes_sources: bool = False
    weighs_statistics: bool = False
    splits_amounts: bool = False
    forgives_guesses: bool = False
    preserves_images: bool = False
    crops_after_resizing: bool = False


READING = VersionTable(
    ReadingOptions(),
    {
        2: {
            "adapts_encodings": True,
            "embeds_identifiers": True,
            "checks_grouped_split": True,
            "max_irregular_classes": 20,
        },
        3: {
            "normalizes_images": True,
            "checks_labels": True,
            "stratifies_split": True,
            "summarizes_labels": True,
            "transforms_targets": True,
        },
        6: {"embeds_rare_codes": True},
        7: {"counts_distinct_ids": True},
        8: {
            "reduces_jpegs": True,
            "hashes_sources": True,
            "weighs_statistics": True,
            "splits_amounts": True,
            "forgives_guesses": True,
        },
        9: {"preserves_images": True},
    },
)

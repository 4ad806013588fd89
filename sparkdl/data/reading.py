"""The options with which rows are checked, split and encoded."""

from __future__ import annotations

from typing import NamedTuple

# The options that decide which inputs a network gets for a value. Its weights depend on them.
ENCODINGS = (
    "adapts_encodings",
    "crops_after_resizing",
    "crops_arrays",
    "embeds_identifiers",
    "normalizes_images",
    "preserves_images",
    "reduces_jpegs",
    "skips_padding",
)
SPLITS = ("groups_copies", "hashes_sources", "splits_by_prompt", "stratifies_split")


class ReadingOptions(NamedTuple):
    """The options for parsing, encoding and splitting rows. A `DataSpec` carries them, and a model stores them.

    New models get the defaults. `storage.upgrade` supplies a field's value for the models that were stored without it.
    A resumed run keeps all of its options, and a fine-tuned model only the `ENCODINGS` of its parent.

    Attributes:
        adapts_encodings: Whether bins adapt to the values, times get a trend, and rare categories count as unseen.
        embeds_identifiers: Whether integers that are named like identifiers are categories.
        checks_grouped_split: Whether a split by `data.key` must leave groups on both sides.
        normalizes_images: Whether images are decoded with their orientation and transparency.
        stratifies_split: Whether rare classes and duplicates are moved between the sides of the validation split.
        summarizes_labels: Whether the label frequencies determine the hyperparameters, metrics and initial bias.
        transforms_targets: Whether targets with heavy tails are scaled robustly.
        embeds_rare_codes: Whether a numeric column that is also embedded as a category keeps its rare values in the
            vocabulary, provided that it has few of them.
        counts_distinct_ids: Whether sparse updates are chosen from the distinct ids of a batch instead of its rows.
        reduces_jpegs: Whether a JPEG file with at least twice the needed resolution is decoded at a reduced size.
        hashes_sources: Whether the validation split hashes the image files instead of the resized pixels.
        weighs_statistics: Whether sample weights count in the scaling and the bins of numbers and targets.
        preserves_images: Whether images of more than 8 bits share one pixel range, the palettes and edges of masks are
            checked, and images are not cropped for regression.
        crops_after_resizing: Whether a whole image is resized before its center is cropped, as in torchvision.
            Resizing only the center is faster.
        caps_holdout: Whether the default validation share shrinks on large data.
        skips_padding: Whether the sequence networks mask the zeros of `data.pad`, and batches skip masked padding.
        balances_tokens: Whether large minibatches are divided among the workers by token count.
        groups_copies: Whether true duplicates in a table stay on one side of the validation split.
        recognizes_copies: Whether duplicates are also found beside an unnamed counter, and among few numeric columns.
        applies_decoder: Whether `predict` applies the decoder of a custom task, as `transform` does.
        splits_by_prompt: Whether all answers to a language model's prompt stay on one side of the validation split.
        cleans_tables: Whether rows of units and totals are skipped, and codes and thousands in files are recognized.
        folds_units: Whether the unit of a training row's feature may have another letter case, as in scoring.
        crops_arrays: Whether `data.crop_fraction` also applies to arrays and ONNX inputs.
        skips_unused_parameters: Whether momentum and weight decay skip the branches of a PyTorch module that a step
            does not take.
        hides_rare_values: Whether encoders omit the values of very few rows. Only a search's journal stores it, because
            the weights in a journal need the encoders of their trials, which are fitted again.
        doubts_classes: Whether markers such as "NA" are no classes, and labels that resemble amounts or ids are
            rejected. Only a search's journal stores it, because a model or a checkpoint lists its classes.
    """

    adapts_encodings: bool = True
    embeds_identifiers: bool = True
    checks_grouped_split: bool = True
    normalizes_images: bool = True
    stratifies_split: bool = True
    summarizes_labels: bool = True
    transforms_targets: bool = True
    embeds_rare_codes: bool = True
    counts_distinct_ids: bool = True
    reduces_jpegs: bool = True
    hashes_sources: bool = True
    weighs_statistics: bool = True
    preserves_images: bool = True
    crops_after_resizing: bool = False
    caps_holdout: bool = True
    skips_padding: bool = True
    balances_tokens: bool = True
    groups_copies: bool = True
    recognizes_copies: bool = True
    applies_decoder: bool = True
    splits_by_prompt: bool = True
    cleans_tables: bool = True
    folds_units: bool = True
    crops_arrays: bool = True
    skips_unused_parameters: bool = True
    hides_rare_values: bool = True
    doubts_classes: bool = True

    def keep_encodings(self) -> ReadingOptions:
        """Return the options of a fit that starts from these options' model: the defaults, except for `ENCODINGS`."""
        return ReadingOptions(**{name: getattr(self, name) for name in ENCODINGS})

    def splits_like(self, other: ReadingOptions) -> bool:
        """Return whether both options hold out the same rows."""
        return all(getattr(self, name) == getattr(other, name) for name in SPLITS)

"""The choice of the features, the network and the loss from column profiles, shared by all entry points."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from sparkdl.config.choices import DEFAULT
from sparkdl.config.sections import DataConfig
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.features import Kinds, select_features
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.selection import Selection
from sparkdl.nn.zoo.families import TABLE_NETWORKS
from sparkdl.read.io.arrow import get_element_type, is_text
from sparkdl.tasks import Task
from sparkdl.tasks.registry import TASKS

ARRAY_VALID_FRACTION = 0.15


class RuleInputs(NamedTuple):
    """The inputs of the rules that choose the default network. `column` and `kind` describe the first feature."""

    column: ColumnProfile
    kind: str
    given: Selection

    @property
    def holds_words(self) -> bool:
        """Whether the feature holds strings or lists of strings."""
        return is_text(get_element_type(self.column.type))

    @property
    def is_matrix(self) -> bool:
        """Whether the feature is a flat numeric array that is short enough to be read as tabular columns."""
        column, kind, given = self
        if kind != "array" or given.shape:
            return False
        has_numbers = not pa.types.is_boolean(get_element_type(column.type))
        return has_numbers and len(column.shape) == 1 and column.shape[0] <= given.max_table_width


# The first rule that applies names the network, and gives the reason.
NETWORK_RULES: tuple[tuple[str, str, Callable[[RuleInputs], object]], ...] = (
    (DEFAULT, "data.columns is set", lambda s: s.given.has_columns),
    ("cnn", "data.image is set", lambda s: s.given.has_image_options),
    ("cnn", "data.shape is that of an image", lambda s: len(s.given.shape) == 3 and s.given.follows_shape),
    ("cnn", "the feature holds images", lambda s: s.kind == "image" and not s.given.encodes_images),
    ("cnn", "the feature has the shape of an image", lambda s: s.kind == "pixels" and s.given.recognizes_pixels),
    ("lstm_classifier", "the feature holds recordings of varying length", lambda s: s.kind == "recording"),
    (DEFAULT, "the feature is a narrow matrix", lambda s: s.is_matrix),
    ("mlp", "the feature is one array", lambda s: s.kind in ("array", "pixels")),
    (DEFAULT, "the features form a table", lambda s: True),
)


def choose(columns: Sequence[ColumnProfile], task: Task | None, data: DataConfig, given: Selection) -> InferredConfig:
    """Choose the configuration for profiled columns. `task` is the label's inferred task, if there is one.

    Raises:
        ConfigError: If the network that the user has named cannot read the columns.
        DataError: If a listed feature is unusable, or no column is usable.
    """
    features, skipped, warnings = select_features(columns, data, given)
    by_name = {column.name: column for column in columns}
    first = by_name[next(iter(features))]
    is_open = given.network is None and not (given.declares_array or given.has_columns)
    if given.finds_words and is_open and first.words:
        features = {first.name: {"kind": "sparse_vector", **first.words}} if len(features) == 1 else features
    inputs = RuleInputs(first, features[first.name]["kind"], given)
    default, reason = next((network, reason) for network, reason, applies in NETWORK_RULES if applies(inputs))
    unlabeled = given.unlabeled_task
    named = given.task if given.label_kind or unlabeled else None
    if unlabeled is not None:
        features |= unlabeled.suggest_column_kinds(list(features))
        default, reason = unlabeled.network or DEFAULT, f"the task is {unlabeled.name}"
    if named is not None:
        default, reason = TASKS[named].suggest_network(inputs.holds_words) or (default, reason)
    network = given.network or default
    options: dict[str, Any] = {}
    # Other networks take the columns as they are.
    if network in (DEFAULT, *TABLE_NETWORKS) and not given.has_image_options:
        options["columns"] = _select_declared(features)
    if named is None:
        options |= _choose_array_options(inputs, network, default)
    else:
        options["pad"] = inputs.kind == "recording"
    return InferredConfig(
        data,
        features,
        skipped,
        regression=task is not None and not task.is_classification,
        multilabel=task is not None and task.has_tags,
        ambiguous=tuple(name for name in features if by_name[name].may_hold_codes and named is None),
        network=default,
        task=named,
        options={key: value for key, value in options.items() if value},
        reason=reason,
        warnings=warnings,
    )


def _select_declared(features: Kinds) -> Kinds:
    """Return the features whose column kind must be stated in the spec, because the column type does not imply it."""
    return {name: kind for name, kind in features.items() if kind.keys() & {"length", "encoder", "size"}}


def _choose_array_options(inputs: RuleInputs, network: str, default: str) -> Mapping[str, Any]:
    """Return the `DataSpec` options for the padding, the scaling and the validation split of a single array feature."""
    column, kind, given = inputs
    if kind == "recording":
        return {"pad": network in ("mlp", default)}
    is_for_mlp = network == "mlp" and (kind == "array" or default == "mlp")
    if not (is_for_mlp or (given.scales_any_array and kind == "array" and not given.has_columns)):
        return {}
    options: dict[str, Any] = {}
    if column.pixel_scale and not given.has_scaling:
        # A pixel's own deviation would magnify its rare strokes. The median is the background, which becomes zero.
        mean, std = (float(f"{value:.3g}") for value in column.pixel_scale)
        channels = given.shape[-1] if len(given.shape) > 1 else 1
        options = {"mean": [mean] * channels, "std": [std] * channels}
    elif given.scales_any_array or not given.has_scaling:
        options["standardize"] = True
    if not given.has_split:
        options["valid_fraction"] = ARRAY_VALID_FRACTION
    return options

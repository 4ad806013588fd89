"""The user's settings for the columns and the network, which take precedence over inferred ones."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl.columns.labels.base import LabelKind
from sparkdl.columns.labels.selection import KINDS_BY_TASK
from sparkdl.config.choices import DEFAULT
from sparkdl.data.spec import SCALING, DataSpec
from sparkdl.nn.zoo.families import TABLE_NETWORKS, get_image_side
from sparkdl.tasks import Task
from sparkdl.tasks.registry import APPLICATIONS, TASKS

OWN_NETWORK = "the network"  # stands for layers, a function or a module
UNLABELED_TASKS = tuple(app.name for app in APPLICATIONS if app.reads_unlabelled_rows)
SPLIT_KEYS = ("valid_fraction", "valid_column", "valid_time")


class Selection(NamedTuple):
    """The settings of the user and of the entry point that constrain the inferred configuration.

    Attributes:
        features: The feature columns. By default, all usable columns.
        exclude: Columns to leave out.
        task: "classification", "regression" or the name of another task.
        network: The name of the network, or OWN_NETWORK.
        shape: The value of `data.shape`.
        has_image_options: Whether `data.image` is set.
        has_columns: Whether `data.columns` is set.
        has_scaling: Whether a scaling key, such as `data.standardize`, is set.
        has_split: Whether a validation set or a validation split is given.
        modality: The input of a pretrained network: "text", "image" or "chat". Empty for other networks.
        tagged: The column whose words or steps the label tags, if any.
        reads_label_lists: Whether the meaning of list-valued labels is already determined by a PyTorch module, the
            loss or `data.tags`.
        has_row_labels: Whether the user has named the task "classification", so that each label string is one class.
        max_table_width: The maximum length of a vector whose entries are read as tabular columns.
        finds_words: Whether long vectors that are as sparse as hashed word counts get the kind "sparse_vector".
        encodes_images: Whether image files get a pretrained encoder by default, instead of a CNN.
        recognizes_pixels: Whether nested lists with the shape of an image select a CNN.
        follows_shape: Whether a `data.shape` with three axes selects a CNN.
        scales_any_array: Whether an array gets the default scaling and split with any network, not only with "mlp".
        checks_types: Whether a listed feature must have a column kind. Otherwise the network validates it.
        declared: The columns that `data.columns`, `data.ambiguous` or `data.text` names.
        skips_invalid: Whether `data.handle_invalid` is "skip".
        row_ids: The columns that only identify rows.
    """

    features: Sequence[str] = ()
    exclude: Sequence[str] = ()
    task: str | None = None
    network: str | None = None
    shape: tuple[int, ...] = ()
    has_image_options: bool = False
    has_columns: bool = False
    has_scaling: bool = False
    has_split: bool = False
    modality: str = ""
    tagged: str | None = None
    reads_label_lists: bool = False
    has_row_labels: bool = False
    max_table_width: int = 0
    finds_words: bool = False
    encodes_images: bool = True
    recognizes_pixels: bool = True
    follows_shape: bool = True
    scales_any_array: bool = False
    checks_types: bool = False
    declared: Sequence[str] = ()
    skips_invalid: bool = False
    row_ids: Sequence[str] = ()

    def add_options(self, options: Mapping[str, Any]) -> Selection:
        """Return a copy that records which arguments of `DataSpec` the user has set."""
        return self._replace(
            shape=() if options.get("shape") is None else tuple(np.ravel(options["shape"]).tolist()),
            has_image_options=options.get("image", "none") != "none",
            has_columns=bool(options.get("columns")),
            declared=[name for key in ("columns", "ambiguous", "text") for name in options.get(key) or ()],
            skips_invalid=options.get("handle_invalid") == "skip",
            has_scaling=not options.keys().isdisjoint(SCALING),
            has_split=self.has_split or not options.keys().isdisjoint(SPLIT_KEYS),
            reads_label_lists=self.reads_label_lists or bool(options.get("tags")),
        )

    def describe(self, spec: DataSpec) -> dict[str, Any]:
        """Return these settings and the roles of the columns in `spec` as JSON data, for a checkpoint."""
        roles = {"label": spec.label, "weight": spec.weight, "valid_column": spec.valid_column}
        return dict(json.loads(json.dumps(self._asdict() | roles)))

    def allows_features(self, stored: tuple[str, ...]) -> bool:
        """Return whether `features` and `exclude` agree with the `stored` features of a model or a checkpoint."""
        return tuple(self.features) in ((), stored) and {*self.exclude}.isdisjoint(stored)

    @property
    def reads_table(self) -> bool:
        """Whether the network is a built-in one for tables, so that the inferred column kinds apply."""
        modality = self.modality or (self.label_kind and self.label_kind.modality)
        is_other = modality or self.tagged or self.takes_images or self.shape
        return self.network in (None, DEFAULT, *TABLE_NETWORKS) and not is_other

    @property
    def label_kind(self) -> LabelKind | None:
        """The `LabelKind` of the named task, or None if the task has no dedicated one."""
        return KINDS_BY_TASK.get(self.task)

    @property
    def declares_array(self) -> bool:
        """Whether the user has set a shape or a scaling, and so declared the features as one array."""
        return bool(self.shape) or self.has_scaling

    @property
    def takes_images(self) -> bool:
        """Whether the task or the network reads nothing but images."""
        modalities = self.modality, self.label_kind and self.label_kind.modality
        return "image" in modalities or self.has_image_options or get_image_side(self.network) is not None

    @property
    def unlabeled_task(self) -> Task | None:
        """The named task if it trains without a label, or else None."""
        return TASKS[self.task] if self.task in UNLABELED_TASKS else None

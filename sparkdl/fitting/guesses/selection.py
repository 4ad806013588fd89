"""The user's settings for the columns and the network, which take precedence over inferred ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl.config.choices import DEFAULT
from sparkdl.config.settings import get_run_options
from sparkdl.data.label_kinds.base import LabelKind
from sparkdl.data.label_kinds.selection import KINDS_BY_TASK
from sparkdl.data.spec import SCALING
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
        earlier_features: The columns that may be features, if the fit takes them from a stored run or model.
        network: The name of the network, or OWN_NETWORK.
        shape: The value of `data.shape`.
        has_image_options: Whether `data.image` is set.
        has_columns: Whether `data.columns` is set.
        has_scaling: Whether a scaling key, such as `data.standardize`, is set.
        has_split: Whether a validation set or a validation split is given.
        reads_contents: Whether inference may inspect the values in lists.
        modality: The input of a pretrained network: "text", "image" or "chat". Empty for other networks.
        tagged: The column whose words or steps the label tags, if any.
        reads_label_lists: Whether the meaning of list-valued labels is already determined by a PyTorch module, the
            loss, `data.tags` or a checkpoint.
        has_row_labels: Whether the user has named the task "classification", so that each label string is one class.
        resumed_features: The features of the checkpoint to resume, in their order.
        resumed_task: The task stored in the checkpoint to resume. If none is stored, it is "classification" for the
            default loss, and "multilabel" for binary cross-entropy.
        max_table_width: The maximum length of a vector whose entries are read as tabular columns.
        finds_words: Whether long vectors that are as sparse as hashed word counts get the kind "sparse_vector".
        encodes_images: Whether image files get a pretrained encoder by default, instead of a CNN.
        recognizes_pixels: Whether nested lists with the shape of an image select a CNN.
        follows_shape: Whether a `data.shape` with three axes selects a CNN.
        scales_any_array: Whether an array gets the default scaling and split with any network, not only with "mlp".
        reviews_guesses: Whether integer lists and labels are checked for another reading.
        checks_types: Whether a listed feature must have a column kind. Otherwise the network validates it.
        declared: The columns that `data.columns`, `data.ambiguous` or `data.text` names.
        stored_features: The features of the checkpoint or the model that the fit starts from.
        stored_images: Those of them that have the kind "image".
        skips_invalid: Whether `data.handle_invalid` is "skip".
        row_ids: The columns that only identify rows.
    """

    features: Sequence[str] = ()
    exclude: Sequence[str] = ()
    task: str | None = None
    earlier_features: Sequence[str] | None = None
    network: str | None = None
    shape: tuple[int, ...] = ()
    has_image_options: bool = False
    has_columns: bool = False
    has_scaling: bool = False
    has_split: bool = False
    reads_contents: bool = True
    modality: str = ""
    tagged: str | None = None
    reads_label_lists: bool = False
    has_row_labels: bool = False
    resumed_features: Sequence[str] = ()
    resumed_task: str | None = None
    max_table_width: int = 0
    finds_words: bool = False
    encodes_images: bool = True
    recognizes_pixels: bool = True
    follows_shape: bool = True
    scales_any_array: bool = False
    reviews_guesses: bool = True
    checks_types: bool = False
    declared: Sequence[str] = ()
    stored_features: Sequence[str] = ()
    stored_images: Sequence[str] = ()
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

    def resume(self, checkpoint: Mapping[str, Any]) -> Selection:
        """Return a copy that keeps the features and the task in `checkpoint`, the settings of a resumed fit."""
        options = get_run_options(checkpoint)
        has_classes = "loss" in checkpoint and checkpoint["loss"] is None
        implied = "multilabel" if checkpoint.get("loss.name") == "binary_cross_entropy" else None
        stored = checkpoint.get("data.features") or ()
        return self._replace(
            earlier_features=None if options.guesses_features else checkpoint.get("data.features"),
            reviews_guesses=options.reviews_guesses,
            stored_features=stored,
            stored_images=[name for name in stored if f"data.columns.{name}.encoder" in checkpoint],
            reads_contents=self.reads_contents and options.reads_contents,
            reads_label_lists=self.reads_label_lists or bool(checkpoint and not checkpoint.get("data.task")),
            resumed_features=stored,
            resumed_task=checkpoint.get("data.task") or ("classification" if has_classes else implied),
        )

    def was_left_out(self, name: str) -> bool:
        """Return whether the fit starts from a checkpoint or a model that was trained without a column."""
        return bool(self.stored_features) and name not in self.stored_features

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

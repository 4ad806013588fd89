"""Validation of a model whose parent or teacher may have trained on the validation rows.

The parent is the model that a fit fine-tunes. A random split depends only on the contents of the rows, so a later fit
holds out the same rows again. In a bagged parent, the first network has not trained on them, but the others have.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import parse_data_info
from sparkdl.data import DataInfo
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.nn.bags import BAG_PREFIX, name_bag_parameter
from sparkdl.train.checkpoint.warm_start import SavedWeights

log = logging.getLogger(__name__)


class Parent(NamedTuple):
    """The model that a fit fine-tunes or distills, reduced to the records that show which rows it has seen."""

    verdict: Mapping[str, Any]
    data: DataInfo

    def may_have_seen(self, info: DataInfo) -> bool:
        """Return whether the parent trained on all its rows, and these may include the validation rows of `info`."""
        if not (info.valid_rows and _has_used_all_rows(self.verdict)):
            return False
        time, _ = find_ordering_time(self.data) or (None, None)
        if time is not None and time.column.name == info.spec.valid_time and info.spec.valid_cutoff is not None:
            return info.spec.valid_cutoff < time.end
        return info.spec.random_valid_fraction > 0

    def has_unseen_split(self, info: DataInfo) -> bool:
        """Return whether this fit's validation rows are new to the parent's first network and its preprocessing."""
        old, new = self.data.spec, info.spec
        is_same = (old.features, old.key, old.weight) == (new.features, new.key, new.weight)
        is_same = is_same and old.reading.splits_like(new.reading)
        has_first = self.verdict["split"] == "valid" and not self.verdict.get("is_selected")
        is_held_out = is_same and 0 < new.random_valid_fraction <= old.random_valid_fraction
        return has_first and is_held_out and get_statistics(self.data) is None


def find_parent(weights: SavedWeights | None) -> Parent | None:
    """Describe the model to fine-tune if it has trained on its own validation rows. Otherwise return None."""
    if weights is None or not weights.verdict or not _has_used_all_rows(weights.verdict):
        return None
    return Parent(weights.verdict, parse_data_info(weights.data, weights.path))


def _has_used_all_rows(verdict: Mapping[str, Any]) -> bool:
    return bool(verdict.get("bags", 1) > 1 or verdict.get("is_refitted"))


def isolate_first_network(model: TrainedModel) -> TrainedModel:
    """Return a model that predicts like the first network of a bagged one."""
    params = model.params.copy()
    views = model.model.layout.view_by_name(params)
    for name, values in views.items():
        if BAG_PREFIX.match(name):
            values[...] = views[BAG_PREFIX.sub(name_bag_parameter(0, ""), name)]
    return replace(model, params=params)


def declare_seen(model: TrainedModel) -> TrainedModel:
    """Return the model with its verdict relabeled as training scores, because the validation rows may have leaked."""
    log.info("the scores count as training scores, because they derive from an earlier model. Pass new rows as valid")
    cleared: dict[str, Any] = {"is_by_time": False, "later_metrics": {}, "later_baseline": {}}
    return replace(model, verdict=model.verdict and replace(model.verdict, split="train", **cleared))

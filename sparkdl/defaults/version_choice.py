"""The version of the defaults that a fit follows, and the settings that a stored model passes on."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl.data.spec import DataSpec
from sparkdl.defaults.omissions import apply_defaults, is_omitted, list_lost_omissions, list_omitted
from sparkdl.defaults.sources import SettingSource
from sparkdl.defaults.versions import NEWEST_VERSION, VersionTable, get_requested_version
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

SOURCE = SettingSource("the newest version that suits the strategy", __name__)
VERSION_KEY = "data.defaults_version"
SMALL_BATCH_VERSION = 3  # the last one without large batches and bagging


class StrategySupport(NamedTuple):
    """How a version treats the strategies.

    Attributes:
        synchronizes_batch_norm: Whether `Auto` shares the statistics of batch normalization among the workers.
        keeps_recipe: Whether a setting or a strategy changes only the defaults that it names or cannot work with.
        limits_full_batch: Whether a full-batch strategy gets SMALL_BATCH_VERSION even if the user names this version.
    """

    synchronizes_batch_norm: bool = False
    keeps_recipe: bool = False
    limits_full_batch: bool = False


SUPPORT = VersionTable(
    StrategySupport(),
    {3: {"synchronizes_batch_norm": True}, 6: {"keeps_recipe": True}, 8: {"limits_full_batch": True}},
)


def apply_version(
    spec: DataSpec, given: DataSpec, strategy: Strategy, stored: DataSpec | None = None, is_resumed: bool = False
) -> DataSpec:
    """Return `spec` with the fit's version: that of the `stored` model, or else that of the user's spec, `given`.

    A strategy that the version's large batches and bagging were not made for gets the last version without them, unless
    the user asks for a later one.
    """
    if is_resumed:
        return spec.with_version_of(stored or given)
    if stored is not None:
        version = _limit_version(stored.defaults_version, strategy)
        return replace(spec.with_version_of(stored), defaults_version=version)
    version = get_requested_version(given)
    is_full_batch = is_built_in(strategy) and get_traits(strategy).is_full_batch
    if is_omitted(given.defaults_version) or (is_full_batch and SUPPORT.rows[version].limits_full_batch):
        version = _limit_version(version, strategy)
    return replace(spec, defaults_version=version)


def apply_search_version(spec: DataSpec, strategies: Iterable[Strategy], journal: Mapping[str, Any]) -> DataSpec:
    """Give all trials one version: the journal's, or else the newest up to that of `spec` that suits all strategies."""
    version = spec.defaults_version
    for strategy in strategies:
        version = _limit_version(version, strategy)
    return replace(spec, defaults_version=journal.get(VERSION_KEY, 1) if journal else version)


def pin_version(given: DataSpec, final: DataSpec, strategy: Strategy) -> DataSpec:
    """Return the user's spec with a version under which a later release repeats the fit that had the spec `final`."""
    for spec in (replace(given, defaults_version=get_requested_version(given)), given):
        if apply_version(spec, spec, strategy).defaults_version == final.defaults_version:
            return spec
    return replace(given, defaults_version=final.defaults_version)


def _limit_version(version: int, strategy: Strategy) -> int:
    """Return `version`, or an earlier one if its recipe does not suit the strategy."""
    traits = get_traits(strategy)
    is_adapted = SUPPORT.rows[version].keeps_recipe and is_built_in(strategy) and not traits.is_full_batch
    return version if traits.suits_large_batches or is_adapted else min(version, SMALL_BATCH_VERSION)


def explain_limited_version(given: DataSpec, final: DataSpec, strategy: Strategy) -> str | None:
    """Say that the strategy keeps a new model from the requested version, or return None if it does not."""
    if not final.defaults_version == SMALL_BATCH_VERSION < get_requested_version(given):
        return None
    name = type(strategy).__name__
    message = f"{name} follows version {SMALL_BATCH_VERSION} of the defaults, without large batches, Muon and bagging."
    if is_built_in(strategy):
        return message
    return f"{message} Set {VERSION_KEY} = {NEWEST_VERSION} if the strategy can use them."


def inherit_preprocessing_defaults(spec: DataSpec, saved_spec: DataSpec) -> DataSpec:
    """Copy a saved model's preprocessing defaults into the unset fields of a `DataSpec`, to resume or fine-tune."""
    names = ("min_category_count", "category_dropout", "statistics_budget_mb")
    filled = apply_defaults(spec, **{name: getattr(saved_spec, name) for name in names})
    return filled.with_version_of(saved_spec)


def warn_of_lost_omissions(spec: DataSpec, training: Training, strategy: Strategy) -> None:
    """Warn if a copy through `asdict` and JSON has turned omitted settings into explicit ones."""
    lost = list_lost_omissions(spec)
    # Releases before 0.6.0 listed no omissions. Only a copy sets a key of version 7 to its default under version 2.
    if not list_omitted(spec) and all(
        getattr(spec, name) == getattr(DataSpec, name) for name in ("defaults_version", "statistics_budget_mb")
    ):
        lost = lost or ["defaults_version"]
    others = training, strategy, getattr(strategy, "outer", None)
    for settings, names in ((spec, lost), *zip(others, map(list_lost_omissions, others), strict=True)):
        if names:
            log.warning(
                "This %s is a copy through dataclasses.asdict, in which omitted settings count as set: %s. The model "
                "may be worse than with the original's defaults. Remove those arguments, or copy with to_dict.",
                type(settings).__name__,
                ", ".join(f"{name}={getattr(settings, name)}" for name in names),
            )

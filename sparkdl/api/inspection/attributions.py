"""Per-row feature attributions: Shapley values against one baseline row (Sundararajan and Najmi 2020).

Starting from the baseline, features take the row's values one at a time, and each is credited with the change in the
prediction. The changes telescope, so they sum to prediction - baseline for every order. Averaging over random orders
and their reverses estimates the Shapley values, exactly so if features interact only in pairs.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.distinct import apply_to_distinct_rows
from sparkdl._base.limits import MAX_REPEATS, check_limit
from sparkdl._base.text import format_suggestion, format_table
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.single_row import RawColumnValueEncoder
from sparkdl.api.inference.small_files import find_row_limit
from sparkdl.api.inspection.explained_rows import (
    MAX_REMOVED_EVENTS,
    ExplainedRows,
    list_output_owners,
    predict_explained,
)
from sparkdl.api.inspection.explanation_views import Section, plot_explanation, tabulate_explanation
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.events.kept import select_events, store_events
from sparkdl.columns.kinds.base import Feature
from sparkdl.columns.kinds.numeric import ANY_WORD, Number
from sparkdl.columns.text.encoders import set_encoder_device
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.data import DataInfo
from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError
from sparkdl.storage.figures import save_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Attributions"]

PERMUTATIONS = 16
MAX_PRINTED_ROWS = 3
MAX_FEATURES = 2000  # time and memory per row grow with the square of the number of features
MAX_MIXED_VALUES = 1 << 19  # of the inputs that are scored at once


@dataclass(frozen=True, eq=False)
class Attributions:
    """Feature attributions of N rows. Returned by `TrainedModel.explain`. Skipped rows are NaN.

    It prints the first rows as tables, and as bar charts in a notebook. For an events column, the attribution includes
    the effect of the events' ages and of their matches with the row's other columns.

    Attributes:
        features: The F feature names.
        values: Attributions (N, F). Each row sums to the explained prediction minus `baseline`.
        baseline: The prediction (N,) for the baseline row, of the class or target that each row explains.
    """

    features: tuple[str, ...]
    values: Array
    baseline: Array
    _rows: ExplainedRows

    def describe(self, row: int = 0) -> dict[str, Any] | None:
        """Explain one row in terms of its raw values.

        Args:
            row: Position of the row.

        Returns:
            None for a skipped row. Otherwise a dict with the "label" column, the explained "target", "is_probability",
                the "prediction", the "baseline" and the "features", largest effect first. A feature has a "name", a
                "value", the baseline's value as "typical", and its attribution as "effect". For an events column,
                "value" is the number of events, "typical" its training mean, and "compared_with" the number in the
                baseline row. Its "events" list up to five of the latest 256 events, those with the largest effects,
                each with its "fields". The "effect" of an event is the prediction minus the prediction without that
                event.

        Raises:
            ConfigError: If there is no such row.
        """
        count = len(self.values)
        if not isinstance(row, int | np.integer) or not -count <= row < count:
            raise ConfigError(f"row must be the position of one of the {count:,} explained rows; got {row!r}.")
        if np.isnan(self.baseline[row]):
            return None
        return self._rows.describe(row % count, self.values[row], self.baseline[row])

    def plot(self, path: str | os.PathLike[str] | None = None, row: int = 0, *, overwrite: bool = False) -> Figure:
        """Plot the largest effects of one row's features and events as a bar chart.

        Args:
            path: Optional image file to write (.png, .svg or .pdf).
            row: Position of the row.
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If there is no such row, or sparkdl did not write the existing file and `overwrite` is false.
            ImportError: If matplotlib is not installed.
        """
        return save_figure(plot_explanation(tabulate_explanation(self.describe(row), row)), path, overwrite=overwrite)

    def __repr__(self) -> str:
        tables = (f"{title}\n{format_table(cells, align='<')}".rstrip() for title, cells, *_ in self._tabulate())
        return "\n\n".join(tables)

    def _repr_html_(self) -> str:
        from sparkdl.dashboard.card import render_explanation

        return render_explanation(self._tabulate())

    def _tabulate(self) -> list[Section]:
        shown = min(len(self.values), MAX_PRINTED_ROWS)
        sections = [section for row in range(shown) for section in tabulate_explanation(self.describe(row), row)]
        note = Section(
            f"{shown} of {len(self.values):,} rows are shown. See describe(row) and plot(row=row).", [], [], []
        )
        return sections if 0 < shown == len(self.values) else [*sections, note]


@dataclass(frozen=True, eq=False)
class Explainer:
    """Estimates Shapley values by changing a baseline row into the explained row, one feature at a time.

    All rows use the same feature permutations, so the result does not depend on how rows are batched.

    Attributes:
        features: Slice of an encoded row for each of the F features.
        baseline: The encoded baseline row (1, width).
        output: Index of the prediction to explain, or None for each row's most probable label.
        ranks: Position of each feature in each of the P permutations, with shape (P, F).
        reference: The raw value of each feature in the baseline row.
        terms: A function of the network's outputs that replaces the estimate, if a prediction is a sum over features.
    """

    features: Mapping[str, slice]
    baseline: Array
    output: int | None
    ranks: Array
    reference: Mapping[str, Any]
    terms: Callable[[Array], Array] | None = field(default=None, kw_only=True)

    @classmethod
    def create(
        cls,
        scorer: Scorer,
        baseline: Mapping[str, Any] | None = None,
        target: Label | None = None,
        permutations: int = PERMUTATIONS,
    ) -> Explainer:
        """Build an explainer from the arguments of `TrainedModel.explain`. Raise ConfigError if one is invalid."""
        terms = scorer.bound_task.find_prediction_terms(scorer.model.loss)
        features = map_features_to_input_slices(scorer.data, "Attribution")
        values = {} if baseline is None else dict(baseline)
        if permutations < 1 or len(features) > MAX_FEATURES:
            raise ConfigError(
                f"Attribution needs permutations >= 1 and at most {MAX_FEATURES:,} features; got {permutations} "
                f"permutations and {len(features):,} features."
            )
        for name in values:
            if name not in features:
                suggestion = format_suggestion(name, features)
                raise ConfigError(f"baseline names {name!r}, which is not a feature. {suggestion}")
        reference = _choose_typical_values(scorer.data, list(features)) | values
        encoded = _encode_baseline_row(set_encoder_device(scorer.data, "cpu"), reference, values)  # on a driver too
        output = _find_explained_output_index(scorer, target)
        ranks = _draw_feature_permutations(len(features), permutations)
        return cls(features, encoded, output, ranks, reference, terms=None if values else terms)

    def count_predictions(self, scorer: Scorer) -> int:
        """Return an upper bound on the number of predictions that explaining one row and its events takes."""
        removals = MAX_REMOVED_EVENTS * sum(bool(kind.fields) for kind in scorer.data.spec.columns.values())
        return len(self.ranks) * (len(self.features) + 1) + removals

    def explain_rows(self, scorer: Scorer, rows: Iterable[pa.RecordBatch] | Array) -> Attributions:
        """Compute the attributions of raw rows. The result keeps the rows, for its tables and charts."""
        kept = rows if isinstance(rows, np.ndarray) else list(rows)
        count = len(kept) if isinstance(kept, np.ndarray) else sum(map(len, kept))
        with use_numpy_if(count < find_row_limit(scorer, self.ranks.size)):
            result = scorer.apply_to_preprocessed_rows(partial(self.explain, scorer), kept)
        explained = ExplainedRows(scorer, kept, self.features, self.reference, self.output)
        return Attributions(tuple(self.features), result[:, :-1], result[:, -1], explained)

    def explain(self, scorer: Scorer, x: Array) -> Array:
        """Estimate the Shapley values of N preprocessed rows with F features.

        Returns:
            An array (N, F + 1). The last column is the prediction for the baseline row.
        """
        if self.terms is not None:
            return np.column_stack([self.terms(scorer._run_network(x)), np.zeros(len(x))])
        count = len(self.features)
        most = min(scorer.max_rows_per_chunk, MAX_MIXED_VALUES // x.shape[1])
        paths = max(1, most // (count + 1))  # from the baseline to a row, scored at once
        step = max(1, paths // len(self.ranks))
        result = np.zeros((len(x), count + 1))
        owners = map_inputs_to_features(scorer.data, self.features)
        for start in range(0, len(x), step):
            rows = x[start : start + step]
            output = scorer.predict_preprocessed(rows).argmax(axis=1) if self.output is None else self.output
            for ranks in np.split(self.ranks, range(paths, len(self.ranks), paths)):
                from_row = ranks[:, None, owners] < np.arange(count + 1)[:, None]  # (P, F + 1, width)
                mixed = np.where(from_row, rows[:, None, None], self.baseline).reshape(-1, x.shape[1])
                # Paths share their ends, and stand still where a row has the baseline's value.
                y = apply_to_distinct_rows(partial(predict_explained, scorer), refresh_statistics(scorer.data, mixed))
                y = y.reshape(len(rows), len(ranks), count + 1, -1)[np.arange(len(rows)), :, :, output]
                changes = np.take_along_axis(np.diff(y.astype(np.float64)), ranks[None], axis=2)
                result[start : start + step] += np.dstack([changes, y[:, :, 0]]).sum(axis=1)
        return result / len(self.ranks)


def map_features_to_input_slices(info: DataInfo, purpose: str) -> dict[str, slice]:
    """Map each feature name to the slice of the network input that holds that feature.

    Raise ConfigError for multidimensional samples such as images. `purpose` names the operation in that error.
    """
    if isinstance(info.preprocess, TableEncoder):
        slices: dict[str, slice] = {}
        for feature, at in info.preprocess.iter_slices():
            name = feature.column.origin or feature.column.name  # a companion directly follows its origin
            slices[name] = slice(slices.get(name, at).start, at.stop)
        return slices
    names = info.spec.features
    if len(info.shape) != 1:
        raise ConfigError(f"{purpose} requires tabular or one-dimensional samples; got shape {tuple(info.shape)}.")
    if len(names) != info.shape[0]:
        names = tuple(f"{names[0]}[{i}]" for i in range(info.shape[0]))
    return {name: slice(i, i + 1) for i, name in enumerate(names)}


def map_inputs_to_features(info: DataInfo, features: Mapping[str, slice]) -> Array:
    """Return the index of the feature that each network input (width,) belongs to.

    Target statistics have the index -1, because they follow from their keys, which do belong to a feature.
    """
    owners = np.full(info.shape[0], -1)
    for i, at in enumerate(features.values()):
        owners[at] = i
    if isinstance(info.preprocess, TableEncoder) and info.preprocess.statistics is not None:
        origins = {column.name: column.origin or column.name for column in info.preprocess.columns}
        for name, position in info.preprocess.statistics.key_positions:
            owners[position] = list(features).index(origins[name])
    return owners


def refresh_statistics(info: DataInfo, x: Array) -> Array:
    """Update any target statistics of rows x (N, width) that mix the features of other rows, in place. Return x."""
    if (statistics := get_statistics(info)) is not None:
        statistics.refresh(x)
    return x


def _draw_feature_permutations(features: int, permutations: int) -> Array:
    """Return up to `permutations` orderings of the features, one per row of the result.

    Each row holds each feature's position: entry [p, f] is the position of feature f in ordering p.
    All orderings are used if there are few enough. Otherwise, random ones are paired with their reverses.
    """
    orderings = math.factorial(features)
    if orderings > MAX_REPEATS:
        check_limit("permutations", permutations, MAX_REPEATS)
    if orderings <= permutations:
        return np.array(list(itertools.permutations(range(features))))
    ranks = np.random.default_rng(0).random(((permutations + 1) // 2, features)).argsort()
    return np.concatenate([ranks, features - 1 - ranks])[:permutations]


def _find_explained_output_index(scorer: Scorer, target: Label | None) -> int | None:
    """Return the index of the prediction to explain, or None for each row's most probable label."""
    width = max(math.prod(scorer.prediction_shape), len(scorer.classes))
    if target is None and width == 1:
        return 0
    if target is None and scorer.classes and (len(scorer.classes) == 2 or scorer.data.threshold is not None):
        return scorer.data.positive
    if target is None and scorer.predicts_probabilities:
        return None
    names = scorer.output_labels[-width:]
    for index, name in enumerate(names):
        if target is not None and (name == target or str(name) == target):
            return index
    if (owners := [label for label, _ in list_output_owners(scorer)]).count(str(target)) == 1:
        return owners.index(str(target))
    listed = ", ".join(map(repr, names[:10])) + (", ..." if len(names) > 10 else "")
    fix = " Pass it as `target`, or to the server as params.explain." * (target is None)
    raise ConfigError(f"The attribution target must be one of {listed}; got {target!r}.{fix}")


def _choose_typical_values(info: DataInfo, names: list[str]) -> dict[str, Any]:
    """Return a typical raw training value of each feature."""
    fitted = info.preprocess
    if isinstance(fitted, TableEncoder):
        return {each.column.name: each.choose_baseline() for each in fitted.features if not each.column.origin}
    means = np.zeros(len(names)) if fitted.mean is None else fitted.mean / fitted.scale
    return dict(zip(names, means.tolist(), strict=True))


def _encode_baseline_row(info: DataInfo, row: Mapping[str, Any], values: Mapping[str, Any]) -> Array:
    """Preprocess the baseline row into a network input (1, width). `values` holds the user's part of the row."""
    fitted = info.preprocess
    if isinstance(fitted, TableEncoder):
        x = _encode_values(info, fitted, row)
        keyed = x if fitted.statistics is None else _encode_values(info, fitted.key_encoder, row)
        return fitted.append_statistics(x, keyed)
    try:
        x = np.asarray_chkfinite([list(row.values())], float)
    except (TypeError, ValueError) as e:
        raise ConfigError(
            f"The baseline of this model must hold finite numbers; got {values}. Give each feature in `baseline` a "
            "number, or omit the feature to use its default."
        ) from e
    return fitted(x)


def _encode_values(info: DataInfo, encoder: TableEncoder, row: Mapping[str, Any]) -> Array:
    """Encode one raw value per feature, column by column."""
    info = replace(info, preprocess=encoder, spec=replace(info.spec, lenient=()))
    features = [_declare_unit(feature) for feature in encoder.features if not feature.column.origin]
    return np.hstack([_encode_value(info, feature, row) for feature in features])


def _encode_value(info: DataInfo, feature: Feature, row: Mapping[str, Any]) -> Array:
    name, kind = feature.column.name, feature.column.kind
    if not kind.fields:
        return RawColumnValueEncoder(info, feature).encode_batch([row[name]])
    batch = pa.RecordBatch.from_pylist([{each: row[each] for each in (name, *kind.row_columns)}])
    fields, owners, _ = select_events(kind, name, batch, info.spec.missing)
    if row[name] and not len(owners):
        raise ConfigError(
            f"The baseline of {name!r} must be a list of events before the baseline's time; got {row[name]!r:.200}. "
            "Give that time in `baseline` too, or omit the events."
        )
    return feature.encode(store_events(kind, name, fields, np.array([0, len(owners)]), batch, info.spec.missing))


def _declare_unit(feature: Feature) -> Feature:
    """Return a copy of a numeric feature that accepts numbers without its unit, such as its baseline value."""
    kind = feature.column.kind
    if not (isinstance(kind, Number) and kind.checks_unit):
        return feature
    declared = replace(kind, markers=tuple(marker for marker in kind.markers if marker != ANY_WORD), needs_unit=False)
    return replace(feature, column=replace(feature.column, kind=declared))

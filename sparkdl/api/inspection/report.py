"""Self-contained HTML report of a model's training and evaluation."""

from __future__ import annotations

import html
import logging
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from sparkdl._base.logs import inform
from sparkdl.api.filesystem import resolve_output_filesystem
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection._examples import CANDIDATES, describe_answers, describe_examples, find_shown_column
from sparkdl.api.inspection.error_analysis import analyze_errors, find_key_columns, sample_rows
from sparkdl.api.inspection.importance import _measure_importance
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.dashboard.collector import build_dashboard_data_from_history
from sparkdl.dashboard.metadata import describe_fit
from sparkdl.dashboard.page import render_page
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, SparkdlError
from sparkdl.storage.outputs import write_file
from sparkdl.tasks.lifecycle import TrainingRows
from sparkdl.tasks.registry import name_fit
from sparkdl.train import History

__all__ = ["ModelReport"]

log = logging.getLogger(__name__)

IMPORTANCE_ROW_BUDGET = 200_000  # total rows scored for permutation importance


@dataclass(frozen=True)
class ModelReport:
    """An HTML report of one or more fits. It renders inline in a notebook.

    Attributes:
        fits: One dashboard record per fit, with an "evaluation" entry if the model was evaluated on data.
        comparison: The "tables" and "notes" that compare the fits, or None.
    """

    fits: tuple[Mapping[str, Any], ...]
    comparison: Mapping[str, Any] | None = field(default=None, kw_only=True)

    @property
    def html(self) -> str:
        """The report as a self-contained HTML document."""
        return render_page({"fits": self.fits, "comparison": self.comparison})

    def save(self, path: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        """Write the report to an HTML file, replacing an earlier report.

        Args:
            path: Local path or storage URL.
            overwrite: Replace the file even if sparkdl did not write it.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            OSError: If the file cannot be written.
        """
        path = os.fspath(path)
        files = resolve_output_filesystem(path)
        write_file(files, path, self.html.encode(), is_report, overwrite=overwrite, option="overwrite=True")

    def __repr__(self) -> str:
        return "<ModelReport: display it in a notebook, or call save(path)>"

    def _repr_html_(self) -> str:
        return f'<iframe srcdoc="{html.escape(self.html)}" style="width:100%;height:640px;border:0"></iframe>'


def is_report(content: bytes) -> bool:
    """Return whether a file is the HTML report of a model, of any release."""
    return b"<title>sparkdl</title>" in content and b'<script type="application/json" id="data">' in content


def build_report(
    scorer: Scorer,
    history: History,
    record: Mapping[str, Any] | None,
    data: Any,
    *,
    outcome: Mapping[str, Any] | None = None,
    key: str | Sequence[str] | None = None,
) -> ModelReport:
    """Build the HTML report of a model's training history. `data` adds example inputs and an error analysis."""
    if record is None:
        about = describe_fit(scorer.model, scorer.data, {})
        record = build_dashboard_data_from_history(name_fit(scorer.data.spec), history, about)
    record = {**record, **(outcome or {})}
    if data is not None and _shows_answers(scorer.data.spec):
        rows = data.rows if isinstance(data, TrainingRows) else data
        answered = record | {"answers": describe_answers(scorer, sample_rows(scorer, rows, most=CANDIDATES))}
        return ModelReport((answered,))
    if can_analyze_errors(scorer.data.spec, data):
        keys = find_key_columns(scorer, data, key)
        data = sample_rows(scorer, data, keys=keys)
        importance = _compute_feature_importance(scorer, data)
        record["evaluation"] = analyze_errors(scorer, data, keys) | {"importance": importance}
    if data is not None and (name := find_shown_column(scorer.data)):
        try:
            table = sample_rows(scorer, data.rows, most=CANDIDATES) if isinstance(data, TrainingRows) else data
            record["examples"] = describe_examples(scorer, table, name)
        except SparkdlError as e:
            inform(log, "the report shows no inputs: %s", e)
    return ModelReport((record,))


def can_analyze_errors(spec: DataSpec, data: Any) -> bool:
    """Return whether a report on `data` has aggregates such as a confusion matrix, besides single rows."""
    return data is not None and not isinstance(data, TrainingRows) and not _shows_answers(spec)


def _shows_answers(spec: DataSpec) -> bool:
    return get_label_kind(spec).modality == "chat"


def _compute_feature_importance(scorer: Scorer, table: pa.Table) -> dict[str, Any] | None:
    """Compute permutation feature importance, or return None for non-tabular inputs such as images."""
    columns = max(len(scorer.data.spec.features), math.prod(scorer.data.shape))
    repeats = 3
    rows = min(table.num_rows, IMPORTANCE_ROW_BUDGET // (columns * repeats))
    lone_text = scorer.data.max_batch_rows and len(scorer.data.spec.features) == 1  # slow, and nothing to compare
    if rows < 1 or table.num_rows < 2 or lone_text:
        return None
    try:
        importance = _measure_importance(scorer, table, None, repeats, rows, 0, 1)
    except (ConfigError, ValueError) as e:
        log.info("skipping feature importance: %s", e)
        return None
    largest = importance.list_feature_importances()[:30]
    return {"metric": importance.metric, "columns": [(name, round(mean, 6)) for name, mean, _ in largest]}

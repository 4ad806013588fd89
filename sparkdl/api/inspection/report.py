"""A model on one page, as a file that needs nothing else: how it was trained, and how it does."""

from __future__ import annotations

import html
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import pyarrow as pa

from sparkdl.api._filesystem import files_at
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.error_analysis import judged, sampled
from sparkdl.api.inspection.importance import permutation_importance
from sparkdl.dashboard.about import described_fit
from sparkdl.dashboard.collector import past_fit
from sparkdl.dashboard.page import page
from sparkdl.errors import ConfigError
from sparkdl.train import History

__all__ = ["ModelReport", "report_of"]

log = logging.getLogger(__name__)

PASSES = 200_000  # rows that go through the network to find out how important columns are


@dataclass(frozen=True)
class ModelReport:
    """A page about one or several fits. In a notebook it shows itself.

    fits: records as the live page shows them, those of models with an "evaluation".
    """

    fits: tuple[Mapping[str, Any], ...]

    @property
    def html(self) -> str:
        """The page, whole in one text."""
        return page({"fits": self.fits})

    def save(self, path: str) -> None:
        """Write the page as an HTML file: to a disk, or to any store that the active Spark session reaches."""
        files_at(path).write_bytes(path, self.html.encode())

    def _repr_html_(self) -> str:
        return f'<iframe srcdoc="{html.escape(self.html)}" style="width:100%;height:640px;border:0"></iframe>'


def report_of(scorer: Scorer, history: History, record: Mapping[str, Any] | None, data: Any) -> ModelReport:
    """The report of one model; see `TrainedModel.report`."""
    if record is None:
        about = described_fit(scorer.model, scorer.data, {})
        record = past_fit(scorer.data.spec.label or "", history, about)
    if data is not None:
        table = sampled(scorer, data)
        record = {**record, "evaluation": judged(scorer, table) | {"importance": _importance(scorer, table)}}
    return ModelReport((record,))


def _importance(scorer: Scorer, table: pa.Table) -> dict[str, Any] | None:
    """What each column of a table tells; None for images and the like."""
    columns, repeats = max(len(scorer.data.spec.features), math.prod(scorer.data.shape)), 3
    rows = min(table.num_rows, PASSES // (columns * repeats))
    if rows < 1 or table.num_rows < 2:
        return None
    try:
        found = permutation_importance(scorer, table, None, repeats, rows, 0, 1)
    except (ConfigError, ValueError) as e:
        log.info("no importance of columns: %s", e)
        return None
    return {"metric": found.metric, "columns": [(name, round(mean, 6)) for name, mean, _ in found.rows()[:30]]}

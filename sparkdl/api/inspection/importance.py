"""Which columns a model goes by: how much worse it predicts when a column's values change places among the rows."""

from __future__ import annotations

import functools
import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.evaluate import Batches, over_rows
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError, DataError, MissingDependencyError
from sparkdl.inputs import Inputs
from sparkdl.train import Metric, MetricSet
from sparkdl.train.callbacks.monitor import direction
from sparkdl.train.metrics import LogLoss, MeanSquaredError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Importance", "permutation_importance"]


@dataclass(frozen=True)
class Importance:
    """By how much a metric worsens without what each column tells, the most important column first.

    score: the metric on the rows as they are. columns: for each column, the difference in each repetition.
    """

    metric: str
    score: float
    columns: Mapping[str, Sequence[float]]

    def __repr__(self) -> str:
        width = max(map(len, self.columns))
        rows = (f"{name:{width}}  {mean:10.4g} ± {spread:.2g}" for name, mean, spread in self.rows())
        head = f"{self.metric} {self.score:.4g}; without what a column tells, worse by (mean ± standard deviation)"
        return "\n".join([head, *rows])

    def rows(self) -> list[tuple[str, float, float]]:
        """Each column with the mean and the deviation of its differences."""
        return [(name, statistics.fmean(found), statistics.pstdev(found)) for name, found in self.columns.items()]

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return asdict(self)

    def plot(self, path: str | None = None, most: int = 30) -> Figure:
        """Bars for the `most` important columns, with deviations; written to `path` (.png, .svg, .pdf) if given.

        Errors: ImportError naming the extra where matplotlib is missing.
        """
        try:
            from matplotlib import pyplot
        except ImportError as e:
            raise MissingDependencyError("Importance.plot needs matplotlib: pip install 'sparkdl-train[plot]'.") from e
        names, means, spreads = zip(*self.rows()[:most], strict=True)
        fig, ax = pyplot.subplots(figsize=(6.4, 1.2 + 0.25 * len(names)), layout="constrained")
        ax.barh(names, means, xerr=spreads, color="tab:blue", ecolor="tab:gray")
        ax.invert_yaxis()
        ax.set_xlabel(f"{self.metric} worse by")
        pyplot.close(fig)  # a notebook shows the returned figure, once
        if path is not None:
            fig.savefig(path, dpi=150)
        return fig


def permutation_importance(
    scorer: Scorer, data: Any, metric: Metric | None, repeats: int, rows: int, seed: int, workers: int
) -> Importance:
    """Permutation importance (Breiman 2001) over about `rows` rows; see `TrainedModel.importance`.

    Values change places among the rows of a batch, about a thousand that have nothing in common.
    """
    if repeats < 1 or rows < 1:
        raise ConfigError(f"Importance takes at least one repetition and one row; got repeats={repeats}, rows={rows}.")
    columns = _columns(scorer.data)
    model = scorer.model
    if metric is None:
        metric = MeanSquaredError() if model.loss.target == "values" and not model.loss.from_logits else LogLoss()
    chosen = MetricSet(model.loss, (metric,), model.out_shape)
    better = direction(metric.name)
    size = (1 + len(columns) * repeats) * chosen.size
    count = functools.partial(_permuted, chosen, tuple(columns.values()), repeats, rows, seed)
    sums = over_rows(scorer, data, count, size, workers).reshape(-1, chosen.size)
    if not sums[0].any():
        raise DataError("importance needs rows that count; all of these have the weight 0. Check data.weight.")
    score, *others = (chosen.results(acc)[metric.name] for acc in sums)
    worse = (better * (score - np.reshape(others, (len(columns), repeats)))).tolist()
    found = dict(zip(columns, worse, strict=True))
    return Importance(metric.name, score, dict(sorted(found.items(), key=lambda item: -math.fsum(item[1]))))


def _columns(info: DataInfo) -> dict[str, slice]:
    """The columns of the table, and where their values lie in a sample."""
    if isinstance(info.shape, Inputs):
        return {part.name: at for part, at in info.shape.slices()}
    names = info.spec.features
    if len(info.shape) != 1:
        raise ConfigError(f"Importance is that of a table's columns; samples here have shape {tuple(info.shape)}.")
    if len(names) != info.shape[0]:
        names = tuple(f"{names[0]}[{i}]" for i in range(info.shape[0]))
    return {name: slice(i, i + 1) for i, name in enumerate(names)}


def _permuted(
    chosen: MetricSet,
    columns: Sequence[slice],
    repeats: int,
    rows: int,
    seed: int,
    scorer: Scorer,
    part: int,
    batches: Batches,
) -> Array:
    """Sums of the metrics over the rows as they are, then for each column and repetition."""
    acc, seen = np.zeros((1 + len(columns) * repeats, chosen.size)), 0
    most = math.ceil(rows / len(scorer.data.train_counts))  # of this shard
    for x, y, w in batches:
        x, y, w = x[: most - seen], y[: most - seen], None if w is None else w[: most - seen]
        chosen.update(acc[0], scorer.model.outputs(scorer.params, x), y, w)
        rng = np.random.default_rng((seed, part, seen))
        for i, (at, _) in enumerate(itertools.product(columns, range(repeats))):
            changed = x.copy()
            changed[:, at] = x[rng.permutation(len(x)), at]
            chosen.update(acc[1 + i], scorer.model.outputs(scorer.params, changed), y, w)
        seen += len(x)
        if seen >= most:
            break
    return acc.reshape(-1)

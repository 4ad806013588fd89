"""Train deep neural networks on Apache Spark.

`fit` trains a network on a DataFrame, files or arrays and returns a `TrainedModel`. `load` reads a saved model.
Subpackages such as `sparkdl.nn`, `sparkdl.optim` and `sparkdl.train` are imported on first access.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from sparkdl._base import versions
from sparkdl._base.lazy import export_lazily

versions.check_supported_versions()  # before an unsupported Python or Spark causes an obscure error
versions.ignore_pandas_warning()

__version__ = "0.11.0"

if TYPE_CHECKING:
    from sparkdl import config, data, errors, lake, ml, nn, optim, strategies, tasks, tracking, train, tuning  # noqa: F401
    from sparkdl.api.importing.loading import from_pretrained
    from sparkdl.api.inspection.comparison import compare
    from sparkdl.api.model import TrainedModel, load
    from sparkdl.apps.forecasting.backtest import backtest
    from sparkdl.apps.forecasting.spec import TimeSeries
    from sparkdl.apps.recommendation.spec import Interactions
    from sparkdl.data.spec import DataSpec
    from sparkdl.fitting.fit import fit
    from sparkdl.fitting.plan.resume import CheckpointPlan
    from sparkdl.planner.planning import plan
    from sparkdl.read.event_join.api import attach_events
    from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping
    from sparkdl.train.callbacks.progress import Progress
    from sparkdl.train.config import Training
    from sparkdl.train.interrupt import get_partial_result

export_lazily(__name__)

__all__ = [
    "BestModel",
    "Callback",
    "CheckpointPlan",
    "DataSpec",
    "EarlyStopping",
    "Interactions",
    "Progress",
    "TimeSeries",
    "TrainedModel",
    "Training",
    "attach_events",
    "backtest",
    "compare",
    "fit",
    "from_pretrained",
    "get_partial_result",
    "load",
    "plan",
]

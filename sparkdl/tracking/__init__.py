"""Experiment tracking with MLflow and TensorBoard."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.tracking.mlflow_model import upload_model
    from sparkdl.tracking.mlflow_run import MlflowRun
    from sparkdl.tracking.tensorboard import TensorBoard

export_lazily(__name__)

__all__ = ["MlflowRun", "TensorBoard", "upload_model"]

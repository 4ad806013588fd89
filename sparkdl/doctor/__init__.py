"""Check that a Spark cluster is ready for training, and suggest fixes."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.doctor.examination import check_cluster_readiness
    from sparkdl.doctor.findings import CheckResult, Diagnosis

export_lazily(__name__)

__all__ = ["CheckResult", "Diagnosis", "check_cluster_readiness"]

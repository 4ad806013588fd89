"""Check that a Spark cluster is ready for training, and suggest fixes."""

from typing import TYPE_CHECKING

from sparkdl.doctor.findings import CheckResult, Diagnosis
from sparkdl.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from sparkdl.doctor.examination import check_cluster_readiness

__all__ = ["CheckResult", "Diagnosis", "check_cluster_readiness"]

# Imported lazily, so that `sparkdl doctor` can report a broken PySpark.
__getattr__ = make_lazy_getattr(__name__, {"check_cluster_readiness": "sparkdl.doctor.examination"})

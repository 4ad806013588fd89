"""Check that a Spark cluster is ready for training, and suggest fixes."""

from sparkdl.doctor.examination import check_cluster_readiness
from sparkdl.doctor.findings import CheckResult, Diagnosis

__all__ = ["CheckResult", "Diagnosis", "check_cluster_readiness"]

"""Check the distributions that install the `pyspark` package. A clash may break its import, so this avoids it."""

from __future__ import annotations

import os
from importlib import metadata

from sparkdl._base.versions import spark_version
from sparkdl.doctor.findings import CheckResult

CLIENTS = ("pyspark-client", "databricks-connect")
CHECK = "PySpark"


def find_pyspark_distributions() -> dict[str, str]:
    """Return the version of each installed distribution that writes to the `pyspark` folder, by name."""
    return {name: found.version for name in ("pyspark", *CLIENTS) for found in metadata.distributions(name=name)}


def check_pyspark_installation() -> list[CheckResult]:
    """Check that a Spark Connect client's files are intact. Return nothing if no such client is in use."""
    if "PYSPARK_GATEWAY_PORT" in os.environ:  # spark-submit puts its own PySpark first on the path
        return []
    installed = find_pyspark_distributions()
    clients = [name for name in installed if name in CLIENTS]
    if not clients:
        return []
    listing = " and ".join(f"{name} {version}" for name, version in installed.items())
    remedy = f"pip uninstall -y {' '.join(installed)} && pip install {clients[-1]}=={installed[clients[-1]]}"
    if spark_version() is None:
        return [CheckResult(CHECK, "error", f"the files of {listing} are missing", remedy)]
    if len(installed) == 1:
        return [CheckResult(CHECK, "ok", listing)]
    # The client is a subset of the same release of pyspark, so the two work until one is changed or removed.
    is_subset = clients == ["pyspark-client"] and len(set(installed.values())) == 1
    return [CheckResult(CHECK, "warning" if is_subset else "error", f"{listing} overwrite each other", remedy)]

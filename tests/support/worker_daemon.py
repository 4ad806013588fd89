"""Spark's Python daemon, with the large libraries loaded once instead of in every worker that it forks.

It does not load sparkdl, so workers import that as they do on a cluster. Tests that submit jobs use Spark's own daemon.
"""

import gc
import importlib
from contextlib import suppress

from pyspark import daemon

if __name__ == "__main__":
    with suppress(ImportError):  # some tests give the workers an interpreter without packages
        for name in ("pandas", "pyspark.ml", "pyspark.worker"):
            importlib.import_module(name)
        from numba.core.registry import cpu_target

        cpu_target.target_context.refresh()  # numba does this before it loads its first kernel
    gc.freeze()  # PySpark collects garbage after every task, which would copy these pages into each worker
    daemon.manager()

"""Spark's Python daemon, with sparkdl and the large libraries loaded once instead of in every worker that it forks.

Spark replaces a worker after every failed or abandoned task, and the imports would cost each new one seconds. Tests
that submit jobs use Spark's own daemon, so their workers import sparkdl as they do on a cluster.
"""

import gc
import importlib

from pyspark import daemon

MODULES = (
    "pandas",
    "pyspark.ml",
    "pyspark.worker",
    "sparkdl.api.inference.scoring",
    "sparkdl.data.spark._writing",
    "sparkdl.distributed.worker.main",
    "sparkdl.strategies",
)


def preload():
    for name in MODULES:
        importlib.import_module(name)
    from numba.core.registry import cpu_target

    from sparkdl.compiled.fingerprint import hash_all_kernels, list_kernel_modules

    cpu_target.target_context.refresh()  # numba does this before it loads its first kernel
    for name in list_kernel_modules():
        importlib.import_module(name)
    hash_all_kernels()


if __name__ == "__main__":
    try:
        preload()
    except ImportError as error:  # some tests give the workers an interpreter without packages
        if error.name in MODULES and error.name.startswith("sparkdl."):
            raise
    gc.freeze()  # PySpark collects garbage after every task, which would copy these pages into each worker
    daemon.manager()

"""A standalone cluster whose two executors have their own addresses and disks, with a driver in a child process.

The scratch path of the Python workers leads through /proc/self/cwd, so that path is another folder on each executor.
This needs Linux, but not root.
"""

from __future__ import annotations

import functools
import io
import logging
import multiprocessing
import os
import sys
import time
import traceback
from contextlib import contextmanager
from pathlib import Path

import pyarrow.parquet as pq
import pyspark
from pyspark.sql import SparkSession

from sparkdl.spark.executors import list_usable_executors
from tests.support.reference import blobs
from tests.support.spark_processes import JVM, environment
from tests.support.standalone import Host, StandaloneCluster
from tests.support.waits import wait_until

ROWS = blobs(96)


class Application:
    """A Spark application with default scheduling, which has requested two executors of one slot."""

    def __init__(self, master, folder):
        self.folder = folder
        launcher = folder / "python"
        launcher.write_text(f'#!/bin/sh\nexport SPARK_LOCAL_DIRS=/proc/self/cwd\nexec "{sys.executable}" "$@"\n')
        launcher.chmod(0o700)
        os.environ.update(environment(), PYSPARK_PYTHON=str(launcher), SPARK_LOCAL_IP="127.0.0.1")
        settings = {
            "spark.executorEnv.PYTHONPATH": os.pathsep.join(sys.path),  # with the folder of the test module
            "spark.cores.max": "2",
            "spark.executor.cores": "1",
            "spark.executor.extraJavaOptions": JVM,
            "spark.driver.extraJavaOptions": JVM,
            "spark.decommission.enabled": "true",
            "spark.log.level": "OFF",
            "spark.ui.enabled": "false",
            "spark.ui.showConsoleProgress": "false",
        }
        self.spark = SparkSession.builder.master(master).config(map=settings).getOrCreate()
        self.context = self.spark.sparkContext
        self.scala = self.context._jsc.sc()
        pq.write_table(ROWS, folder / "rows.parquet")
        self.rows = self.spark.read.parquet(str(folder / "rows.parquet"))
        self.log = io.StringIO()
        logging.getLogger("sparkdl").addHandler(logging.StreamHandler(self.log))

    @property
    def executors(self):
        return sorted(list_usable_executors(self.context), key=int)

    def grant(self, count):
        """Let the cluster manager give the application this many executors, and wait for that."""
        for name in self.executors[count:]:
            self.scala.killExecutor(name)
        self.scala.requestTotalExecutors(count, 0, self.context._jvm.PythonUtils.toScalaMap({}))
        wait_until(lambda: len(self.executors) == count)

    def decommission(self, executor):
        jvm = self.context._jvm
        reason = jvm.org.apache.spark.scheduler.ExecutorDecommissionInfo("test", jvm.scala.Option.empty())
        assert self.scala.schedulerBackend().decommissionExecutor(executor, reason, False, False)
        time.sleep(1)  # lets the driver's next poll fall due

    def list_shards(self):
        """Return the executor of each training file on the live executors, by file name."""
        patterns = {name: f"*/work-*/app-*/{name}/sparkdl-*/*.train.arrow" for name in self.executors}
        return {file.name: name for name, pattern in patterns.items() for file in self.folder.glob(pattern)}

    def list_processes(self, executor):
        """Return the ids of the processes on an executor's host, which all have their working folder there."""
        host = self.folder / list_usable_executors(self.context)[executor].host
        return [int(link.parent.name) for link in Path("/proc").glob("[0-9]*/cwd") if _points_into(link, host)]


def _points_into(link, folder):
    try:
        return link.readlink().is_relative_to(folder)
    except OSError:
        return False


_start_application = functools.cache(Application)


def _run(master, folder, scenario, arguments):
    app = _start_application(master, folder)
    app.log.truncate(app.log.seek(0))
    try:
        app.grant(2)
        scenario(app, *arguments)
        assert "cannot locate" not in app.log.getvalue()
        assert not app.list_shards()
    except BaseException:  # pytest's and Py4J's exceptions cannot be pickled
        raise AssertionError(f"{traceback.format_exc()}\n{app.log.getvalue()}") from None


@contextmanager
def open_cluster(folder):
    """Yield a function that calls `scenario(application, *arguments)` in the driver. No shard may be left."""
    hosts = []
    for address in ("127.0.0.1", "127.0.0.2", "127.0.0.3"):
        (root := folder / address).mkdir()
        env = environment(
            SPARK_HOME=str(Path(pyspark.__file__).parent), SPARK_LOCAL_DIRS=str(root), SPARK_LOCAL_IP=address
        )
        env["SPARK_DAEMON_JAVA_OPTS"] = f"{JVM} -Dspark.master.rest.enabled=false -Dspark.decommission.enabled=true"
        hosts.append(Host(address, root, env))
    with StandaloneCluster(hosts[0], hosts[1:]) as cluster, multiprocessing.get_context("spawn").Pool(1) as driver:
        yield lambda scenario, *arguments: driver.apply_async(_run, (cluster.url, folder, scenario, arguments)).get(600)

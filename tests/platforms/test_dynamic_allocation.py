"""Peer strategies on a real standalone cluster with dynamic allocation, speculation and decommissioning enabled.

The cluster has two workers with one core each. They listen on different loopback addresses, because Spark speculates
only across hosts. The driver runs in a child process, since this process may already have a Spark session.
"""

from __future__ import annotations

import functools
import io
import itertools
import json
import logging
import multiprocessing
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyspark
import pytest
from pyspark import TaskContext
from pyspark.sql import SparkSession

from sparkdl import Callback, DataSpec, TrainedModel, Training, fit, nn
from sparkdl._base.versions import create_dataframe
from sparkdl.comm import TransportOptions
from sparkdl.distributed.driver import launch
from sparkdl.errors import TrainingError
from sparkdl.spark import waits as _waits
from sparkdl.strategies import AllReduce, ModelAveraging, ParameterServer
from tests.support.callbacks import Does
from tests.support.reference import blobs
from tests.support.spark_processes import JVM, environment
from tests.support.waits import impatient_monitor, wait_until

pytestmark = pytest.mark.long

SPEC = DataSpec(features=("features",), label="label")
IMPATIENT = TransportOptions(start_timeout_s=3)
SCENARIOS: dict[str, Callable[[Driver], None]] = {}


def train(data: Any, action: Callable[[nn.Ctx], None] = lambda ctx: None, **options: Any) -> TrainedModel:
    net = nn.Sequential((Does(action), nn.Dense(8), nn.Tanh(), nn.Dense(3)))
    options.setdefault("workers", 2)  # the default strategy would plan one worker for so few rows
    return fit(data, net, SPEC, training=Training(epochs=2, batch_size=16, seed=3, dashboard=False), **options)


def assert_matches_fixed_workers(model: TrainedModel, workers: int = 2, strategy: Any = None) -> None:
    """Compare with threads, whose weights test_allreduce.py shows to be those of fixed executors."""
    expected = train(blobs(64), workers=workers, strategy=strategy or AllReduce())
    assert len(model.history[-1]["compute_s"]) == workers
    assert model.params.tobytes() == expected.params.tobytes()


class Once(Callback):
    """Runs an action on the driver before the first launch (`epoch=0`) or after the given epoch."""

    def __init__(self, epoch: int, action: Callable[[], Any]) -> None:
        self.pending = {epoch: action}

    def begin(self, run: Any) -> None:
        self.pending.pop(run.epoch, lambda: None)()

    def epoch_end(self, run: Any, logs: Any) -> None:
        self.begin(run)


class Driver:
    """The Spark application under test."""

    def __init__(self, master: str, folder: Path) -> None:
        variables = environment(SPARK_HOME=str(Path(pyspark.__file__).parent))
        os.environ.clear()
        os.environ.update(variables)
        settings = {
            "decommission.enabled": "true",
            "driver.host": "127.0.0.1",
            "dynamicAllocation.enabled": "true",
            "executor.cores": "1",
            "executor.extraJavaOptions": JVM,
            "locality.wait": "500ms",
            "speculation": "true",
            "speculation.efficiency.enabled": "false",
            "speculation.task.duration.threshold": "3s",
            "storage.decommission.enabled": "true",
            "ui.enabled": "false",
            "ui.showConsoleProgress": "false",
        }
        self.spark = (
            SparkSession.builder.master(master).config(map={f"spark.{k}": v for k, v in settings.items()}).getOrCreate()
        )
        self.context, self.folder, self.log = self.spark.sparkContext, folder, io.StringIO()
        self.scala = self.context._jsc.sc()
        self.df = create_dataframe(self.spark, blobs(64))
        logging.getLogger("sparkdl").addHandler(logging.StreamHandler(self.log))

    def count_running_tasks(self) -> int:
        tracker = self.context.statusTracker()
        return sum(tracker.getStageInfo(stage).numActiveTasks for stage in tracker.getActiveStageIds())

    def decommission(self, executor: str) -> None:
        jvm = self.context._jvm
        reason = jvm.org.apache.spark.scheduler.ExecutorDecommissionInfo("test", jvm.scala.Option.empty())
        assert self.scala.schedulerBackend().decommissionExecutor(executor, reason, False, False)

    def release_executor(self, decommission: bool = False) -> None:
        executor = self.scala.getExecutorIds().head()
        if decommission:
            self.decommission(executor)
        assert self.scala.killAndReplaceExecutor(executor)
        wait_until(lambda: not self.scala.getExecutorIds().contains(executor))


def scenario(function: Callable[[Driver], None]) -> None:
    SCENARIOS[function.__name__] = function


@scenario
def wait_for_the_first_executor_is_bounded(driver: Driver) -> None:
    """This scenario comes first and runs before the cluster has any worker."""
    with pytest.MonkeyPatch.context() as patch, impatient_monitor():
        patch.setattr(_waits, "NO_EXECUTORS_S", 2)
        with pytest.raises(TrainingError, match="granted no executor"):
            train(driver.df, workers=0)
    assert "The application has no executor" in driver.log.getvalue()


@scenario
def auto_scales_up_from_zero_executors_and_uses_allreduce(driver: Driver) -> None:
    assert_matches_fixed_workers(train(driver.df))


@scenario
def other_strategies_match_fixed_workers(driver: Driver) -> None:
    for strategy in (ModelAveraging(period=2), ParameterServer("bsp")):
        assert_matches_fixed_workers(train(driver.df, workers=0, strategy=strategy), strategy=strategy)


@scenario
def partial_start_fails_and_releases_its_slots(driver: Driver) -> None:
    train(driver.df)  # start both executors
    with pytest.raises(TrainingError, match="Only 2 of 3 workers got a task slot within 3 s"):
        train(driver.df, workers=3, strategy=AllReduce(network=IMPATIENT))
    wait_until(lambda: driver.count_running_tasks() == 0)


@scenario
def partial_start_continues_on_the_granted_slots(driver: Driver) -> None:
    train(driver.df)
    strategy = AllReduce(on_insufficient_slots="run", network=IMPATIENT)
    assert_matches_fixed_workers(train(driver.df, workers=3, strategy=strategy))


@scenario
def competing_fits_take_turns(driver: Driver) -> None:
    """Both launch at the same moment, and the winner holds the slots beyond the loser's start timeout."""
    train(driver.df)
    together = threading.Barrier(2, timeout=200)

    def run(_: int) -> TrainedModel:
        hold = Once(1, lambda: wait_until(lambda: "another fit of this application" in driver.log.getvalue()))
        return train(
            driver.df, workers=2, strategy=AllReduce(network=IMPATIENT), callbacks=[Once(0, together.wait), hold]
        )

    with ThreadPoolExecutor(2) as threads:
        for model in list(threads.map(run, range(2))):
            assert_matches_fixed_workers(model)


@scenario
def speculative_copy_neither_trains_nor_fails_the_fit(driver: Driver) -> None:
    def outlast_copy() -> None:
        wait_until(lambda: driver.count_running_tasks() == 2)
        time.sleep(4)  # give the copy time to stop trying to connect

    def reject_copy(ctx: nn.Ctx) -> None:
        task = TaskContext.get()
        if task is not None and task.attemptNumber():
            attempts.touch()

    attempts = driver.folder / "copy-trained"
    strategy = AllReduce(max_restarts=0, network=TransportOptions(connect_timeout_s=3))
    model = train(driver.df, reject_copy, workers=1, strategy=strategy, callbacks=[Once(1, outlast_copy)])
    assert_matches_fixed_workers(model, workers=1)
    assert not attempts.exists()


@scenario
def retried_task_leads_to_one_restart(driver: Driver) -> None:
    marker = driver.folder / "killed"

    def die_once(ctx: nn.Ctx) -> None:
        task = TaskContext.get()
        if task is not None and task.partitionId() == 1 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    assert_matches_fixed_workers(train(driver.df, die_once))
    assert re.findall(r"restart \d", driver.log.getvalue()) == ["restart 1"]


@scenario
def shard_of_a_released_executor_is_rebuilt_where_its_rank_runs(driver: Driver) -> None:
    def require_local_shard(ctx: nn.Ctx) -> None:
        if (task := TaskContext.get()) is not None and not any(
            Path(os.environ["SPARK_LOCAL_DIRS"]).rglob(f"shard-{task.partitionId():05d}-*")
        ):
            raise ValueError("this rank reads the disk of another executor")

    def release_and_crowd() -> None:
        """Rebuild the lost shard on the remaining executor, before the replacement has started."""
        driver.release_executor()
        for rdd in dict(driver.context._jsc.getPersistentRDDs()).values():
            rdd.count()

    assert_matches_fixed_workers(train(driver.df, require_local_shard, callbacks=[Once(0, release_and_crowd)]))
    assert "restart" not in driver.log.getvalue()


@scenario
def fit_survives_a_decommissioned_executor(driver: Driver) -> None:
    assert_matches_fixed_workers(train(driver.df, callbacks=[Once(1, lambda: driver.release_executor(True))]))
    assert "restart 1" in driver.log.getvalue()


@scenario
def decommissioned_executor_hands_over_and_exits(driver: Driver) -> None:
    def decommission() -> None:
        leaving.append(driver.scala.getExecutorIds().head())
        driver.decommission(leaving[0])

    leaving: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch, "DECOMMISSION_POLL_S", 0)  # or this short fit would end first
        model = train(driver.df, strategy=AllReduce(max_restarts=0), callbacks=[Once(1, decommission)])
    assert_matches_fixed_workers(model)
    assert f"executor {leaving[0]}) is being decommissioned" in driver.log.getvalue()
    wait_until(lambda: not driver.scala.getExecutorIds().contains(leaving[0]))


@scenario
def elastic_worker_outlives_the_other(driver: Driver) -> None:
    marker = driver.folder / "left"
    trace = driver.folder / "trace"

    def die_once(ctx: nn.Ctx) -> None:
        task = TaskContext.get()
        if task is not None and task.partitionId() == 1 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    train(driver.df)  # start both executors
    model = train(
        driver.df, die_once, strategy=ParameterServer("async", elastic=True, trace=str(trace), max_restarts=0)
    )
    pushes = [json.loads(line) for line in (trace / "server-0.jsonl").read_text().splitlines()]
    applied = sorted((push["epoch"], push["index"], push["share"]) for push in pushes)
    assert applied == list(itertools.product(range(2), range(model.history[0]["step"]), range(2)))
    assert re.findall(r"(rank \d) .* was lost", driver.log.getvalue()) == ["rank 1"]


start_driver = functools.cache(Driver)


def run_scenario(name: str, master: str, folder: Path) -> None:
    driver = start_driver(master, folder)
    driver.log.truncate(driver.log.seek(0))
    try:
        SCENARIOS[name](driver)
        assert "cannot locate" not in driver.log.getvalue()
    except BaseException as error:  # pytest's and Py4J's exceptions cannot be pickled
        raise AssertionError(f"{error}\n{driver.log.getvalue()}") from error


@pytest.fixture(scope="module")
def run_on_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], None]]:
    folder, home = tmp_path_factory.mktemp("cluster"), Path(pyspark.__file__).parent
    with ExitStack() as stack:

        def start(daemon: str, host: str, *arguments: str) -> Path:
            log = folder / f"{host}.log"
            command = [home / "bin/spark-class", f"org.apache.spark.deploy.{daemon}", "--host", host, "--port", "0"]
            env = environment(SPARK_HOME=str(home), SPARK_LOCAL_DIRS=str(folder / host), SPARK_LOCAL_IP=host)
            env |= {"SPARK_WORKER_DIR": str(folder / host), "SPARK_MASTER_OPTS": "-Dspark.master.rest.enabled=false"}
            with log.open("w") as output:
                process = subprocess.Popen(
                    [*command, "--webui-port", "0", *arguments],
                    env=env,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            return log

        log = start("master.Master", "127.0.0.1")
        master = wait_until(lambda: re.search(r"spark://127\.0\.0\.1:\d+", log.read_text()))[0]
        child = stack.enter_context(multiprocessing.get_context("spawn").Pool(1))
        hosts = ["127.0.0.2", "127.0.0.3"]

        def run(name: str) -> None:
            while hosts and name != next(iter(SCENARIOS)):
                start("worker.Worker", hosts.pop(), "--cores", "1", "--memory", "1g", master)
            child.apply_async(run_scenario, (name, master, folder)).get(600)

        yield run


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.versions] * name.startswith("auto")) for name in SCENARIOS]
)
def test_dynamic_allocation(run_on_cluster: Callable[[str], None], name: str) -> None:
    run_on_cluster(name)

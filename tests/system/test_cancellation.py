"""A fit stops when its Spark jobs are cancelled, and ends when the driver cannot continue."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from functools import partial

import pytest

import sparkdl
from sparkdl import tuning
from sparkdl.apps.tabular import bags as _bags
from sparkdl.apps.tabular import networks
from sparkdl.errors import Cancelled
from sparkdl.strategies import ParameterServer
from sparkdl.train.interrupt import INTERRUPTED
from tests.support import failing_driver
from tests.support.cancellation import EPOCHS, SPEC, check_fit_is_cancelled, create_rows, fit
from tests.support.spark_processes import environment

pytestmark = pytest.mark.long


@pytest.fixture
def context(spark):
    """The context, with the job group and the tag of a notebook cell."""
    context = spark.sparkContext
    context.setJobGroup("cell", "a notebook cell")
    context.addJobTag("mine")
    yield context
    context.removeJobTag("mine")
    for key in ("spark.jobGroup.id", "spark.job.description", "spark.job.interruptOnCancel"):
        context.setLocalProperty(key, None)


def wait_for_job(context, ready=lambda: True):
    """Return an active job of the cell. The status tracker lags behind, so finished jobs are flushed out first."""
    tracker = context.statusTracker()
    while True:
        is_ready = ready()
        context._jsc.sc().listenerBus().waitUntilEmpty()
        if is_ready and (jobs := set(tracker.getActiveJobsIds()) & set(tracker.getJobIdsForGroup("cell"))):
            return max(jobs)
        time.sleep(0.02)


def kill_job(context, ready=lambda: True):
    """Do what the Spark UI's link does. The fit sees only the job's error."""
    context._jsc.sc().cancelJob(wait_for_job(context, ready))


def kill_stage(context):
    stages = context.statusTracker().getJobInfo(wait_for_job(context)).stageIds
    context._jsc.sc().cancelStage(max(stages))


@pytest.mark.parametrize(
    ("strategy", "kill"),
    [("allreduce", kill_stage), (ParameterServer("async", elastic=True), kill_job)],
    ids=["ranks", "pool"],
)
def test_killed_workers_job_is_not_restarted(spark, context, strategy, kill, caplog):
    message = check_fit_is_cancelled(spark, partial(kill, context), strategy=strategy, workers=2)
    assert "A Spark job was cancelled" in message
    assert "restart" not in caplog.text
    assert "starting another worker" not in caplog.text


@pytest.mark.parametrize(
    ("call", "arguments"), [("cancelJobGroup", ["cell"]), ("cancelJobsWithTag", ["mine"]), ("cancelAllJobs", [])]
)
def test_cancellation_between_two_jobs_stops_the_fit(spark, context, call, arguments):
    cancel = partial(getattr(context, call), *arguments)
    assert call in check_fit_is_cancelled(spark, cancel, strategy="tree_aggregate", workers=1)


def test_cancelled_fit_returns_on_request_and_resumes_despite_other_cancellations(spark, context, tmp_path):
    def cancel_others():
        context.cancelJobGroup("cell 2")
        context.cancelJobsWithTag("min")

    options = {"strategy": "tree_aggregate", "workers": 1, "checkpoints": tmp_path, "epochs": 3}
    model = fit(spark, partial(context.cancelJobGroup, "cell"), on_interrupt="return", **options)
    assert (model.stop_reason, model.updates) == (INTERRUPTED, 1)
    assert fit(spark, cancel_others, **options).updates == 2
    del options["checkpoints"]
    assert fit(spark, cancel_others, **options).updates == 3


def test_cancelled_trial_ends_the_search(spark, context):
    def kill_trial():
        store = context._jsc.sc().statusStore()
        while "a trial" not in store.job(job := wait_for_job(context)).description().toString():
            time.sleep(0.02)
        context._jsc.sc().cancelJob(job)

    thread = threading.Thread(target=kill_trial, daemon=True)
    thread.start()
    spec = {"features": ["x"], "label": "y", "valid_fraction": 0.3}
    space = {"optimizer.lr": [0.1, 0.01, 0.001]}
    with pytest.raises(Cancelled, match="after 0 trials"):
        tuning.search(create_rows(spark), "mlp", spec, space, sampler="grid", training={"epochs": EPOCHS})
    thread.join()


def sleep_instead_of_training(shared, handle):
    time.sleep(3600)


@pytest.mark.parametrize("by_signal", [False, True])
def test_stop_among_the_other_networks_returns_the_first(spark, context, monkeypatch, by_signal):
    collected = threading.Event()
    collect = _bags.collect_rows
    monkeypatch.setattr(_bags, "collect_rows", lambda *arguments: (collect(*arguments), collected.set())[0])
    monkeypatch.setattr(networks, "_train_share_of_jobs", sleep_instead_of_training)

    def stop():
        if by_signal:
            wait_for_job(context, collected.is_set)
            os.kill(os.getpid(), signal.SIGINT)
        else:
            kill_job(context, collected.is_set)

    threading.Thread(target=stop, daemon=True).start()
    net = {"name": "tabular", "bags": 2}
    model = sparkdl.fit(create_rows(spark), net, SPEC, training={"epochs": 1}, workers=1, on_interrupt="return")
    assert (model.stop_reason, model.updates > 0) == (INTERRUPTED, True)


def test_fit_ends_when_the_driver_does(tmp_path):
    command = [sys.executable, failing_driver.__file__, str(tmp_path)]
    done = subprocess.run(command, env=environment(), cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-5000:]
    errors = json.loads((tmp_path / "errors.json").read_text())
    assert errors["memory"].startswith("TrainingError: Spark's driver ran out of memory")
    assert "spark.driver.memory" in errors["memory"]
    assert errors["stop"].startswith("Cancelled: The Spark jobs were cancelled by SparkContext.stop")
    assert errors["exit"].startswith("TrainingError: Spark's driver JVM has exited")

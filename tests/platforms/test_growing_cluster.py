"""Fits on a real standalone cluster whose executors arrive late or never, or differ from what the settings suggest."""

from __future__ import annotations

import itertools
from functools import partial
from unittest import mock

import numpy as np
import pytest

from sparkdl.api.sources import create_backend
from sparkdl.backends import base
from sparkdl.spark.executors import list_usable_executors
from tests.support.growing_cluster import ROWS, fit_paced, run_application
from tests.support.waits import wait_until

pytestmark = pytest.mark.long

DYNAMIC = {"dynamicAllocation.enabled": True}
VIRTUAL = {"virtual_workers": 2}
EPOCHS = 400  # more than any fit gets to
ROW_S = 0.02


def count_workers(model):
    return model.settings["training.workers"].value


def fit_until_grown(app, workers, before=lambda: None, **options):
    """Call `before` after the first epoch, and stop after the first epoch on `workers`."""

    def act(run):
        if run.epoch == 1:
            before()
        if run.history[-1].get("workers") == workers:
            run.stop("it has grown")

    model = fit_paced(app.read_rows(), ROW_S, EPOCHS, act, **options)
    assert count_workers(model) == model.settings.to_arguments(net=None, callbacks=None)["workers"] == workers
    assert "restart" not in app.log.getvalue()
    return model


def list_counts(model):
    return [count for count, _ in itertools.groupby(model.history["workers"])]


def grow_under_dynamic_allocation(app):
    backend = create_backend(app.read_rows())
    app.add_workers(1)
    with mock.patch.object(base, "ARRIVAL_S", 2.0):
        for session in (app.spark, app.spark.newSession()):  # the default is two executors
            assert count_workers(fit_paced(app.read_rows(session), 0.0, 2, strategy="allreduce")) == 1
    assert app.log.getvalue().count("Only 1 of 2 workers got a task slot within 2 s") == 1

    model = fit_until_grown(app, 2, partial(app.add_workers, 1), training=VIRTUAL)
    assert list_counts(model) == [1, 2]
    alone = fit_paced(ROWS, 0.0, len(model.history), training=VIRTUAL, workers=1)
    assert model.params.tobytes() == alone.params.tobytes()
    wait_until(lambda: backend.slots().tasks == 1)  # Spark would replace the idle executor if the request stood

    for strategy in ("tree_aggregate", "gossip", "model_averaging"):
        model = fit_until_grown(app, 2, strategy=strategy)
        assert list_counts(model) == [1, 2]
        wait_until(lambda: backend.slots().tasks == 1)


def test_a_fit_requests_executors_and_takes_them(tmp_path):
    idle = {"minExecutors": 1, "executorIdleTimeout": "10s", "shuffleTracking.timeout": "10s"}
    settings = DYNAMIC | {f"dynamicAllocation.{key}": value for key, value in idle.items()}
    run_application(grow_under_dynamic_allocation, tmp_path, settings | {"executor.cores": 1})


def wait_once_and_grow(app):
    app.add_workers(1)
    strategy = {"name": "allreduce", "network": {"start_timeout_s": 1}}
    for session in (app.spark, app.spark.newSession()):
        assert count_workers(fit_paced(app.read_rows(session), 0.0, 1, strategy=strategy)) == 1
    assert app.log.getvalue().count("continuing with 1 of 3 task slots") == 1

    def add_worker(record):
        if "waiting for executors" in record.msg:
            app.add_workers(1)
        return True

    logger = "sparkdl.backends.spark.base.log.filters"
    with mock.patch(logger, [add_worker]), mock.patch.object(base, "ARRIVAL_S", 0.0):
        assert count_workers(fit_paced(app.read_rows(), 0.0, 1, strategy="allreduce", workers=2)) == 2

    model = fit_until_grown(app, 3, partial(app.add_workers, 1), strategy=strategy)
    assert list_counts(model) == [2, 3]
    alone = fit_paced(ROWS, 0.0, len(model.history), workers=1)
    np.testing.assert_allclose(model.params, alone.params, rtol=0, atol=1e-12)


def test_fixed_executors_are_awaited_once_and_taken_later(tmp_path):
    run_application(wait_once_and_grow, tmp_path, {"executor.cores": 1, "cores.max": 3})


def measure_whole_hosts(app):
    app.add_workers(1, cores=3)
    slots = base.wait_for_slots(create_backend(app.read_rows()), 0, 1.0)
    assert (slots.tasks, slots.default, slots.limit) == (3, 6, 12)


def test_the_size_of_whole_host_executors_is_measured(tmp_path):
    run_application(measure_whole_hosts, tmp_path, DYNAMIC | {"dynamicAllocation.maxExecutors": 4})


def count_slots_with_a_resource(connect, app):
    folder = app.cluster.master.folder
    (folder / "gpu.json").write_text(
        '[{"id": {"componentName": "spark.worker", "resourceName": "gpu"}, "addresses": ["0"]}]'
    )
    (folder / "worker.conf").write_text(
        f"spark.worker.resource.gpu.amount 1\nspark.worker.resourcesFile {folder}/gpu.json"
    )
    app.add_workers(1, "--properties-file", folder / "worker.conf", cores=2)
    assert count_workers(fit_paced(app.read_rows(), 0.0, 1, strategy="allreduce")) == 1
    assert "has 1 task slots so far" not in app.log.getvalue()
    assert "instead of" not in app.log.getvalue()
    if not connect:
        assert [each.slots for each in list_usable_executors(app.spark.sparkContext).values()] == [1]


@pytest.mark.parametrize("connect", [False, True], ids=["classic", "connect"])
def test_another_resource_limits_the_slots(tmp_path, connect):
    settings = {"executor.cores": 2, "cores.max": 2, "executor.resource.gpu.amount": 1, "task.resource.gpu.amount": 1}
    run_application(partial(count_slots_with_a_resource, connect), tmp_path, settings, connect=connect)


def ignore_default_parallelism(app):
    app.add_workers(1, cores=2)
    for strategy in ("allreduce", "tree_aggregate"):
        assert count_workers(fit_paced(app.read_rows(), 0.0, 1, strategy=strategy)) == 2
    assert "instead of" not in app.log.getvalue()


def test_a_connect_client_measures_the_slots(tmp_path):
    run_application(ignore_default_parallelism, tmp_path, {"default.parallelism": 8}, connect=True)


def grow_over_connect(app):
    app.add_workers(1)
    model = fit_until_grown(app, 3, partial(app.add_workers, 1, cores=2))
    assert list_counts(model) == [1, 3]


def test_a_fit_over_connect_takes_executors_that_arrive(tmp_path):
    run_application(grow_over_connect, tmp_path, {}, connect=True)

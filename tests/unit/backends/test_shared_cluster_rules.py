"""Waiting for executors, placing shards, sums with gaps, and what a worker receives and keeps."""

from __future__ import annotations

import itertools
import math
from collections import Counter, OrderedDict, deque

import numpy as np
import pytest

import sparkdl
from sparkdl._base.versions import create_dataframe
from sparkdl.backends.base import TaskSlots
from sparkdl.backends.spark import base, broadcast
from sparkdl.backends.spark.allocation import read_resource_slots
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.backends.spark.partial_sums import fill_gaps, find_gaps, plan_empty_tree
from sparkdl.data.spark.materialize import write_shards
from sparkdl.distributed.driver.coordinator import Coordinator
from sparkdl.errors import TrainingError
from sparkdl.fitting.plan.workload import Workload
from sparkdl.simulate.cluster import Cluster
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.spark import waits
from sparkdl.spark.executors import Executor, assign_executors
from sparkdl.spark.slots import count_requested_slots
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.reference import blobs


@pytest.mark.parametrize(
    ("master", "settings", "slots"),
    [
        ("local[4]", {}, 0),
        ("local-cluster[3, 2, 1024]", {}, 6),
        ("yarn", {}, 2),
        ("k8s://cluster", {"executor.instances": "3", "executor.cores": "5", "task.cpus": "2"}, 6),
        ("spark://master:7077", {"cores.max": "10", "executor.cores": "4"}, 8),
        ("spark://master:7077", {"cores.max": "10"}, 10),
        ("spark://master:7077", {"executor.cores": "4"}, math.inf),
    ],
)
def test_requested_slots(master, settings, slots):
    settings = {f"spark.{key}": value for key, value in settings.items()} | {"spark.master": master}
    assert count_requested_slots(settings.get) == slots


@pytest.mark.parametrize(
    ("devices", "need", "slots"), [("2", "1", 6), ("1", "0.25", 12), ("2", "0.4", 12), ("4", "2", 6)]
)
def test_requested_slots_follow_the_scarcest_resource(devices, need, slots):
    settings = {"spark.master": "yarn", "spark.executor.instances": "3", "spark.executor.cores": "8"}
    settings |= {"spark.executor.resource.fpga.amount": devices, "spark.task.resource.fpga.amount": need}
    assert count_requested_slots(settings.get, read_resource_slots(settings)) == slots


@pytest.mark.long
def test_the_wait_for_executors_is_bounded_and_not_repeated(spark, monkeypatch, caplog):
    monkeypatch.setattr(base, "count_requested_slots", lambda *_: 4)
    monkeypatch.setattr(base, "_settled", {})
    backend = SparkBackend(spark)
    assert backend.wait_for_slots(2).tasks == 2
    assert not caplog.text
    for session in (spark, spark, spark.newSession()):
        assert SparkBackend(session).wait_for_slots(timeout_s=0.4).tasks == 2
    assert caplog.text.count("continuing with 2 of 4 task slots") == caplog.text.count("waiting for executors") == 1
    monkeypatch.setattr(waits, "NO_EXECUTORS_S", 0)
    monkeypatch.setattr(backend, "slots", lambda: TaskSlots(0))
    with pytest.raises(TrainingError, match="granted no executor"):
        backend.wait_for_slots()


def test_shards_follow_the_slots_and_stay_where_they_can():
    executors = {"a": Executor("host", 1), "b": Executor("host", 3)}
    assert Counter(assign_executors([None] * 8, executors)) == {"a": 2, "b": 6}
    assert sorted(assign_executors([None] * 2, executors)) == ["a", "b"]
    assert assign_executors(["gone", "a", "a", "b"], executors) == ["b", "a", "b", "b"]


def test_gaps_are_filled_in_any_order_without_changing_the_order_of_the_sum():
    for order in itertools.permutations(range(5)):
        total = plan_empty_tree(5, 2)
        for done, part in enumerate(order):
            assert [gap.part for gap in find_gaps(total)] == sorted(order[done:])
            total = fill_gaps(total, {part: str(part)}, "({}+{})".format)
        assert total == "(((0+1)+2)+(3+4))"


@pytest.mark.long
def test_a_worker_drops_destroyed_broadcasts(spark):
    def list_cached(*shared):
        def read(_):
            assert all(each.value for each in shared)
            return [value for value in broadcast._worker_cache.values() if isinstance(value, str)]

        return backend.run_tasks(read, 2)

    backend = SparkBackend(spark)
    with backend.share("lasting") as lasting:
        for name in "abcd":
            with backend.share(name) as shared:
                assert list_cached(lasting, shared) == [["lasting", name]] * 2


@pytest.mark.long
def test_a_broadcast_of_an_earlier_application_evicts_no_live_value(spark, monkeypatch):
    monkeypatch.setattr(broadcast, "_worker_cache", OrderedDict())
    monkeypatch.setattr(broadcast, "_destroyed", deque(range(100_000)))  # each application counts from 0
    backend = SparkBackend(spark)
    with backend.share(["first"]) as first, backend.share(["second"]) as second:
        value = first.value
        assert second.value == ["second"]
        assert first.value is value


@pytest.mark.parametrize("strategy", ["model_averaging", "gossip", {"name": "allreduce", "compressor": "top_k"}])
@pytest.mark.usefixtures("one_core", "untimed_allreduce")
@pytest.mark.quick_sample
def test_a_resumed_rank_receives_only_its_own_state(strategy, tmp_path, monkeypatch):
    def fit(epochs, folder=None):
        spec = sparkdl.DataSpec(["features"], "label")
        options = {"strategy": strategy, "workers": 4, "optimizer": "sgd", "checkpoints": folder}
        return sparkdl.fit(blobs(64), [sparkdl.nn.Dense(3)], spec, training={"epochs": epochs}, **options)

    def send(self, rank, kind, data=None, arrays=None, original=Coordinator.send):
        received[rank] += sum(values.size for values in (arrays or {}).values())
        return original(self, rank, kind, data, arrays)

    received = Counter()
    fit(1, tmp_path)
    monkeypatch.setattr(Coordinator, "send", send)
    params = fit(2, tmp_path).params
    assert all(params.size <= received[rank] < 3 * params.size for rank in range(4))
    np.testing.assert_array_equal(params, fit(2).params)


def test_the_planner_knows_that_96_workers_exchange_more_slowly_than_64():
    nbytes = 8e6
    simulated = [
        AllreduceSimulator("auto", Cluster(n), nbytes).simulate_finish_times(np.zeros(n)).max() for n in (64, 96)
    ]
    workload = Workload(1, 1, 1, 0, 0, 0, nbytes, 0, 0, 0)
    estimated = [workload.estimate_step_s(n, "network") for n in (64, 96)]
    assert estimated[1] / estimated[0] == pytest.approx(simulated[1] / simulated[0], rel=0.1)


@pytest.mark.long
def test_deferred_terms_may_exceed_the_size_of_a_result(spark, monkeypatch):
    def run(self, shards, fn, plus, depth, original=SparkBackend.run_aggregation_job):
        if depth > 1:
            raise TrainingError("Total size of serialized results is bigger than spark.driver.maxResultSize")
        return original(self, shards, fn, plus, depth)

    with write_shards(create_dataframe(spark, blobs(32)), sparkdl.DataSpec(["features"], "label"), 3) as shards:
        arguments = shards, lambda handle: handle.part, lambda a, b: (a, b), 2
        expected = SparkBackend(spark).tree_aggregate(*arguments)
        monkeypatch.setattr(SparkBackend, "run_aggregation_job", run)
        assert SparkBackend(spark).tree_aggregate(*arguments) == expected == ((0, 1), 2)

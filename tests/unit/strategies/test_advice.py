"""A fit that is dominated by overhead names a faster setting, with an estimate."""

import logging
from types import SimpleNamespace

import numpy as np
import pytest

from sparkdl import Training, optim
from sparkdl.backends import TaskSlots
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging
from sparkdl.strategies._advice import TIMED_STEPS, CommunicationMonitor, JobOverheadMonitor, advise_on_local_steps
from sparkdl.train import TrainState
from sparkdl.train.local_steps import LocalStepPolicy
from sparkdl.train.profiling.usage import ResourceUsageByRank


def describe_fit(**training):
    """Describe a fit of 3,000 updates, for which four replicas get a period of 8."""
    policy = LocalStepPolicy(derives_options=True)
    fields = {"optimizer": optim.Adam(), "has_default_optimizer": False, "sparse_embeddings": None}
    return SimpleNamespace(training=Training(**training).fill_omitted(), total_steps=3000, local_steps=policy, **fields)


def advise_on_jobs(monitor, caplog, left=1000):
    with caplog.at_level(logging.INFO, "sparkdl"):
        for _ in range(2 * TIMED_STEPS):
            monitor.record_step_time(0.2, 0.08, left)
    return [(record.levelname, record.getMessage()) for record in caplog.records]


@pytest.mark.parametrize(
    ("slots", "allreduce", "rounds"),
    [(TaskSlots(4), "10.0", "4.7"), (TaskSlots(2), None, "3.3"), (TaskSlots(4, unreached="host"), None, "4.7")],
    ids=["free", "few-slots", "unreachable"],
)
def test_tree_aggregation_names_the_settings_that_the_cluster_can_run(slots, allreduce, rounds, caplog):
    ((level, message),) = advise_on_jobs(JobOverheadMonitor.for_tree_aggregation(describe_fit(), 4, slots), caplog)
    assert level == "WARNING"
    assert f'through = "driver" }}, training would be up to {rounds} times as fast, at some cost' in message
    assert (f'"allreduce", training would be up to {allreduce} times as fast.' in message) == ("allreduce" in message)
    assert ("allreduce" in message) == (allreduce is not None)


def test_little_overhead_is_information_and_local_workers_get_no_advice(caplog):
    assert advise_on_jobs(JobOverheadMonitor.for_rounds(5, 4, TaskSlots(None, within="process")), caplog) == []
    ((level, message),) = advise_on_jobs(JobOverheadMonitor.for_rounds(5, 4, TaskSlots(4)), caplog, left=10)
    assert level == "INFO"
    assert 'strategy.through = "peers"' in message
    assert "strategy.period = 10, training would be up to 1.8 times" in message


@pytest.mark.parametrize(
    ("strategy", "training", "communication_s", "advice"),
    [
        (AllReduce(), {}, 8.0, 'strategy = "model_averaging", training would be up to 3.3 times'),
        (ModelAveraging(), {}, 8.0, "strategy.period = 16, training would be up to 1.7 times"),
        (Gossip(), {}, 8.0, "strategy.period = 2, training would be up to 1.7 times"),
        (AllReduce(), {}, 4.0, None),
        (AllReduce(), {"virtual_workers": 8}, 8.0, None),
    ],
    ids=["allreduce", "averaging", "gossip", "mostly-computing", "must-be-exact"],
)
def test_peers_that_mostly_communicate_are_told_once(strategy, training, communication_s, advice, caplog):
    run = TrainState(np.zeros(1), epochs=3, workers=ResourceUsageByRank(4))
    run.workers.places[:] = [f"host, process {rank}" for rank in range(4)]
    monitor = CommunicationMonitor(run)
    remedies = strategy._list_remedies(describe_fit(**training), 4)
    for _ in range(run.epochs):
        monitor.record_epoch({"seconds": 10.0, "communication_s": communication_s}, remedies)
    assert [advice in record.getMessage() for record in caplog.records] == [True] * (advice is not None)


@pytest.mark.parametrize(
    ("communication_s", "waiting_s", "advice"),
    [
        (0.02, 0.0, '1.7 times as fast with strategy = "allreduce"'),
        (1.0, 6.0, 'name = "gossip", asynchronous = true'),
        (1.0, 1.0, None),
    ],
    ids=["fast-network", "straggler", "slow-network"],
)
def test_local_steps_that_cannot_help_name_the_strategy_that_would(communication_s, waiting_s, advice, caplog):
    task = describe_fit()
    task.local_steps = task.local_steps._replace(batch_factor=4, epoch_factor=2.0)
    record = {"seconds": 10.0, "communication_s": communication_s, "waiting_s": [waiting_s, 0.0], "slowest_rank": 1}
    advise_on_local_steps(task, record, traffic=0.04)
    assert [advice in record.getMessage() for record in caplog.records] == [True] * (advice is not None)

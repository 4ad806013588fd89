"""Every task's default model trains with every data-parallel strategy, and keeps its recipe."""

from __future__ import annotations

import functools

import numpy as np
import pytest

import sparkdl
from sparkdl.strategies import Gossip, ModelAveraging
from sparkdl.strategies.registry import STRATEGIES
from tests.contract.rotation import in_rotation
from tests.support.task_cases import CASES, compute_numbers

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

ROWS = 520  # enough for the default model to get Muon
NOT_DATA_PARALLEL = {"auto", "model_parallel", "distbelief", "lbfgs"}
DATA_PARALLEL = {name: cls() for name, cls in STRATEGIES.items() if name not in NOT_DATA_PARALLEL}
DATA_PARALLEL |= {"driver_rounds": ModelAveraging(through="driver"), "asynchronous_gossip": Gossip(asynchronous=True)}
WITHOUT_MOVING_AVERAGE = ("parameter_server", "hogwild", "multi_site")


def train(name, strategy, workers, epochs=3, **options):
    case = CASES[name]
    training = {"epochs": epochs, "dashboard": False}
    tasks = []
    options |= {"training": training, "strategy": strategy, "workers": workers, "on_start": tasks.append}
    return sparkdl.fit(case.make_rows(ROWS, 0), case.model, case.spec, **options), tasks[0]


@functools.cache
def train_alone(name):
    return train(name, "auto", 1)


def measure_loss(name, model):
    """Return the last epoch's loss. That of text pairs depends on which rows share a group, so use the same rows."""
    if name == "text_pairs":
        return model.evaluate(CASES[name].make_rows(256, 1))["loss"]
    return model.history["loss"][-1]


@functools.cache
def measure_initial_loss(name):
    return measure_loss(name, train(name, "auto", 1, epochs=1, optimizer={"lr": 1e-12})[0])


@in_rotation(rounds=2, name=CASES, strategy=DATA_PARALLEL)
def test_the_default_model_keeps_its_recipe_and_learns(name, strategy):
    alone, expected = train_alone(name)
    model, task = train(name, DATA_PARALLEL[strategy], 2)
    assert (task.optimizer, task.schedule, task.model.net) == (
        expected.optimizer,
        expected.schedule,
        expected.model.net,
    )
    assert task.training.batch_size == expected.training.batch_size
    assert task.training.ema_decay == (None if strategy in WITHOUT_MOVING_AVERAGE else expected.training.ema_decay)
    numbers = compute_numbers(model, CASES[name].make_rows(80, 1))
    assert numbers
    assert np.isfinite(numbers).all()
    start = measure_initial_loss(name)
    assert start - measure_loss(name, model) > (start - measure_loss(name, alone)) / 3 > 0

"""Limits on the parameters and operations of the model that a search returns."""

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import pretrained
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.tuning import Evolution, search
from sparkdl.tuning.search import run_search
from sparkdl.tuning.settings import TrialSettings
from tests.support.reference import blobs
from tests.support.search_cases import SPEC
from tests.support.task_cases import ENCODER, make_pairs

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

ROWS = blobs(80)
WIDTHS = {"model.hidden": [[2], [4], [32]]}
TRAINING = {"epochs": 1, "batch_size": 16, "dashboard": False}
X = np.random.default_rng(0).standard_normal((2, 60))
TABLE = pa.table({"a": X[0], "b": X[1], "y": 5 + 3 * X[0]})
COLUMNS = {"features": ["a", "b"], "label": "y", "task": "regression", "valid_fraction": 0.25}


def search_widths(space=WIDTHS, **options):
    return search(ROWS, "mlp", SPEC, space, **{"sampler": "grid", "training": TRAINING, "slots": 1} | options)


def measure(trained):
    cost = trained.model.net.estimate_cost(trained.model.in_shape)
    return {"max_parameters": trained.params.size, "max_operations": cost.work}


@pytest.mark.parametrize("limit", ["max_parameters", "max_operations"])
def test_winner_is_the_best_of_the_trials_that_fit(limit):
    unlimited = search_widths(optimizer={"lr": 0.03})
    assert unlimited.best.trial.number == 2
    result = search_widths(optimizer={"lr": 0.03}, **{limit: measure(unlimited.model)[limit] - 1})
    assert (result.best.trial, result.best.score) == (unlimited.records[1].trial, unlimited.records[1].score)
    rejected = result.records[-1]
    assert (rejected.trial.number, rejected.epochs) == (2, 0)
    assert f"{measure(unlimited.model)[limit]:,} " in rejected.error
    assert limit in rejected.error


@pytest.mark.parametrize(("bags", "members"), [(2, 1), (1, 2)])
def test_limits_count_the_final_model_exactly(bags, members):
    def run(**limits):
        net = {"name": "tabular", "hidden": 4, "bags": bags}
        space = {"training.seed": list(range(members))}
        return search(TABLE, net, COLUMNS, space, sampler="grid", training=TRAINING, ensemble=members, **limits).model

    size = measure(run())
    assert measure(run(**size)) == size
    for name, value in size.items():
        with pytest.raises(TrainingError, match=rf"None of .* {value:,} .* {name} = .*(bags|ensemble) = 2"):
            run(**{name: value - 1})


def test_default_bags_count():
    x = np.random.default_rng(0).standard_normal(600)
    with pytest.raises(TrainingError, match=r"model\.bags = 5"):
        search(pa.table({"a": x, "b": -x, "y": x}), "tabular", COLUMNS, {"training.seed": [0]}, max_parameters=1e4)


def test_frozen_encoder_counts():
    rows = pa.table({"text": make_pairs(40, 0)["question"], "y": [0, 1] * 20})
    frozen = {"kind": "text", "encoder": ENCODER["encoder"]}
    spec = {"features": ["text"], "label": "y", "valid_fraction": 0.25, "columns": {"text": frozen}}
    model = sparkdl.fit(rows, "mlp", spec, training=TRAINING)
    total = model.params.size + sum(weights.size for weights in pretrained.load(frozen["encoder"]).weights.values())
    with pytest.raises(TrainingError, match=f"{total:,} parameters"):
        search(rows, "mlp", spec, {"training.seed": [0]}, sampler="grid", max_parameters=total - 1)


def test_layers_that_join_an_ensemble_count():
    """A member with another target scale is rescaled."""

    def run(**limits):
        space = {"data.standardize_target": [True, False]}
        return search(TABLE, "mlp", COLUMNS, space, sampler="grid", training=TRAINING, ensemble=2, **limits).model

    limit = measure(run())["max_operations"] - 1
    assert measure(run(max_operations=limit))["max_operations"] <= limit / 2


def test_evolution_proposes_only_networks_that_fit():
    options = {"sampler": Evolution(6, 4, 2), "training": TRAINING, "slots": 1}
    net = {"name": "mlp", "hidden": [8]}
    limit = sparkdl.fit(ROWS, net, SPEC, training=TRAINING).params.size
    result = search(ROWS, net, SPEC, {}, max_parameters=limit, **options)
    assert [record.error for record in result.records] == [None] * 6
    assert result.model.params.size <= limit


@pytest.mark.parametrize(("first", "second"), [(None, 100), (100, None)])
def test_journal_resumes_only_with_its_limit(tmp_path, first, second):
    result = search_widths(folder=tmp_path, max_parameters=first)
    with pytest.raises(ConfigError, match=r"tune\.max_parameters was"):
        search_widths(folder=tmp_path, max_parameters=second)
    assert search_widths(folder=tmp_path, max_parameters=first, on_trial=pytest.fail).records == result.records


def test_configuration_keys():
    table = {
        "data": {"train": "unused", "features": ["features"], "label": "label", "valid_fraction": 0.25},
        "model": {"name": "mlp"},
        "tune": {"space": WIDTHS, "sampler": "grid", "max_operations": 10},
    }
    config = from_dict(table)
    with pytest.raises(TrainingError, match=r"None of the 3 trials .* tune\.max_operations = 10\b"):
        run_search(TrialSettings.from_config(config), config.tune, ROWS)
    with pytest.raises(ConfigError, match="max_parameters"):
        from_dict(table | {"tune": {"max_parameters": 0}})


@pytest.mark.parametrize("limit", [0, -1, float("nan"), "1M", True])
def test_invalid_limit(limit):
    with pytest.raises(ValueError, match="max_operations"):
        search_widths(max_operations=limit)

"""A registry whose configuration gets another `training.effort`."""

import pytest

from sparkdl.nn.bags import count_bags
from tests.support.lakes import Nights, line

pytestmark = pytest.mark.usefixtures("one_core")

BEST = {"training": {"effort": "best"}}


def open_nights(folder, policy, bags=None):
    return Nights(
        folder,
        {day: line(day, rows=100) for day in range(1, 6)},
        model={"bags": bags, "hidden": 8},
        training={"epochs": 1, "effort": "fast"},
        evaluation={"margin": 100.0},
        window={"policy": policy},
    )


@pytest.mark.long
def test_the_adaptive_policy_fits_from_scratch_once(tmp_path):
    nights = open_nights(tmp_path, "adaptive")
    nights.run(3)
    assert nights.run(4, **BEST).record["training"]["refit"] == "the features, the network or the loss have changed"
    assert nights.run(5, **BEST).record["training"]["refit"] is None
    assert count_bags(nights.production.model.layout.shapes()) == 12


def test_fast_and_default_both_ask_for_one_network(tmp_path, caplog):
    nights = open_nights(tmp_path, "holdout", bags=1)
    nights.run(3)
    nights.run(4, training={"effort": "default"})
    assert "training.effort" not in caplog.text


@pytest.mark.long
def test_the_holdout_policy_trains_from_scratch_only_if_more_networks_are_asked_for(tmp_path, caplog):
    nights = open_nights(tmp_path, "holdout")
    nights.run(3)
    nights.run(4, training={"effort": "default"})
    assert "training.effort" not in caplog.text
    nights.run(5, **BEST)
    assert count_bags(nights.production.model.layout.shapes()) == 12

"""A registry that was gated by a plain "f1" while that meant the macro average keeps this meaning."""

import pytest

from tests.support.lakes import Nights, day

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


@pytest.mark.parametrize(("first", "expected"), [("f1", "f1_macro"), ("f1_macro", "f1_binary")])
def test_later_runs_keep_the_average_of_the_earlier_release(first, expected, tmp_path, monkeypatch):
    nights = Nights(
        tmp_path,
        {number: day(number) for number in range(1, 6)},
        data={"task": "classification"},
        model={"hidden": 8},
        training={"epochs": 1},
        evaluation={"metric": "f1", "margin": 1.0},
        window={"policy": "holdout"},
    )
    with monkeypatch.context() as patch:  # the earlier release recorded the macro average as "f1"
        patch.setattr("sparkdl.train.metrics.classification.PerClassMetric.name", first)
        nights.run(2, evaluation={"metric": "f1_macro"})
    assert [nights.run(number).record["evaluation"]["metric"] for number in (3, 4)] == [expected] * 2
    assert nights.run(5, evaluation={"metric": "f1_binary"}).record["evaluation"]["metric"] == "f1_binary"

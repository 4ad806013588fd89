"""A small fit that a callback cancels, for any Spark session."""

import pytest

import sparkdl
from sparkdl import Callback
from sparkdl.errors import Cancelled
from sparkdl.train.interrupt import INTERRUPTED

SPEC = sparkdl.DataSpec(["x"], "y")
EPOCHS = 100_000  # only a cancellation ends such a fit within the tests' time limit


class AfterFirstEpoch(Callback):
    """Calls `act` once."""

    def __init__(self, act):
        self.act = act

    def epoch_end(self, run, logs):
        if run.epoch == 1:
            self.act()


def create_rows(spark):
    return spark.range(64, numPartitions=1).selectExpr("id / 64 AS x", "id % 2 AS y")


def fit(spark, act, epochs=EPOCHS, **options):
    training = {"epochs": epochs, "batch_size": 64}
    return sparkdl.fit(create_rows(spark), "mlp", SPEC, training=training, callbacks=[AfterFirstEpoch(act)], **options)


def check_fit_is_cancelled(spark, act, **options):
    """Return the error, after checking that it carries the partly trained model."""
    with pytest.raises(Cancelled) as caught:
        fit(spark, act, **options)
    assert caught.value.result.stop_reason == INTERRUPTED
    assert 1 <= caught.value.result.updates < EPOCHS
    return str(caught.value)

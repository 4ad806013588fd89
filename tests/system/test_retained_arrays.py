"""A fit on Spark broadcasts each frozen array once, whichever of its jobs need it."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from pyspark import SparkContext

import sparkdl
from sparkdl import nn
from sparkdl.backends.spark.classic.backend import SparkBackend
from sparkdl.fitting.shards import sample
from sparkdl.ops.hadamard import RotatedInt8Matrix
from tests.support.pretrained import GOLDEN
from tests.support.task_cases import make_answers

TEXTS = pd.DataFrame({"text": [f"my card {'fee ' * (i % 5)}{i}" for i in range(40)], "y": np.arange(40) % 5 > 2})


class Broadcasts(dict):
    """The content of each broadcast, by the file that exists until Spark destroys the broadcast."""

    def count_copies(self, array):
        return sum(content.count(array.tobytes()) for content in self.values())

    def list_alive(self):
        return [content for path, content in self.items() if path.exists()]


@pytest.fixture
def broadcasts(monkeypatch):
    recorded = Broadcasts()
    broadcast = SparkContext.broadcast

    def record(context, value):
        sent = broadcast(context, value)
        recorded[Path(sent._path)] = Path(sent._path).read_bytes()
        return sent

    monkeypatch.setattr(SparkContext, "broadcast", record)
    return recorded


def find_weight(model, suffix):
    (value,) = (value for name, value in model.model.layout.view_by_name(model.params).items() if name.endswith(suffix))
    return value


def test_an_array_is_sent_when_a_value_first_holds_it_and_stays_until_its_outermost_scope_ends(spark, broadcasts):
    outer, inner, unused, changing = (np.random.default_rng(seed).random((40, 50)) for seed in range(4))
    backend = SparkBackend(spark)

    def read_in_tasks(value):
        with backend.share(value) as shared:
            backend.run_tasks(int, 2)  # makes the workers drop all broadcasts
            for result in backend.run_tasks(lambda _: shared.value, 2):
                np.testing.assert_equal(result, value)

    with backend.retain([outer, unused]):
        with backend.retain([outer, inner]):
            read_in_tasks([inner, changing, outer, outer.view()])
            changing += 1
            read_in_tasks({"transposed": inner.T, "other": changing})
        assert len(broadcasts.list_alive()) == 1
        read_in_tasks([outer])
    assert [broadcasts.count_copies(array) for array in (outer, inner, unused)] == [1, 1, 0]
    assert not broadcasts.list_alive()


@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate"])
def test_a_language_model_and_its_verdict_share_the_base_weights(spark, broadcasts, strategy):
    rows = make_answers(40, 0).drop_columns("day").to_pandas()
    options = {"label": "y", "workers": 2, "strategy": strategy, "training": {"epochs": 1, "int8": True}}
    model = sparkdl.fit(spark.createDataFrame(rows), str(GOLDEN / "llama"), **options)
    W = find_weight(model, "block_0/up/W")
    arrays = find_weight(model, "tokens/E"), W, RotatedInt8Matrix.quantize(W).strips
    assert list(map(broadcasts.count_copies, arrays)) == [1, 0, 1]
    assert not any(array.tobytes() in content for array in arrays for content in broadcasts.list_alive())
    local = sparkdl.fit(rows, str(GOLDEN / "llama"), **options)
    np.testing.assert_allclose(model.params, local.params, atol=1e-5)
    assert model.verdict.metrics == pytest.approx(local.verdict.metrics, rel=1e-4)
    assert model.verdict.baseline == pytest.approx(local.verdict.baseline, rel=1e-4)


@pytest.mark.parametrize("loss", [None, nn.Quantile((0.1, 0.9))], ids=["classes", "calibrated"])
def test_the_probe_the_weights_of_rows_and_the_assessment_share_an_encoder(spark, broadcasts, monkeypatch, loss):
    monkeypatch.setattr(sample, "MIN_SPREAD_WORK", 0)
    monkeypatch.setattr(sample, "BYTE_WORK", 0)
    rows = TEXTS.assign(y=TEXTS.y + np.linspace(0, 1, 40) if loss else TEXTS.y, w=1.0 + np.arange(40) % 2)
    spec = {"weight": "w", "valid_fraction": 0.4 if loss else 0.0}
    options = {"label": "y", "features": ["text"], "loss": loss, "workers": 2, "epochs": 1}
    model = sparkdl.fit(spark.createDataFrame(rows), str(GOLDEN / "bert"), spec, **options)
    assert model.verdict.metrics
    assert broadcasts.count_copies(find_weight(model, "tokens/E")) == 1


@pytest.mark.parametrize("loss", [None, nn.Quantile((0.1, 0.9))], ids=["classes", "calibrated"])
def test_an_int8_fit_broadcasts_fewer_bytes_than_its_float_matrix_has(spark, broadcasts, monkeypatch, loss):
    monkeypatch.setattr(sample, "MIN_SPREAD_WORK", 0)
    monkeypatch.setattr(sample, "BYTE_WORK", 0)
    x = np.random.default_rng(0).normal(size=(40, 512))
    rows = pd.DataFrame({"x": x.tolist(), "y": x[:, 0] if loss else x[:, 0] > 0})
    net = [nn.Dense(2048), nn.Tanh(), nn.Dense(2)]
    spec = sparkdl.DataSpec(["x"], "y", valid_fraction=0.4 if loss else 0.0)
    options = {"loss": loss, "freeze": ["dense_0"], "training": {"epochs": 1, "int8": True}}
    model = sparkdl.fit(spark.createDataFrame(rows), net, spec, workers=2, **options)
    W = find_weight(model, "dense_0/W")
    assert 0.5 * W.nbytes < sum(map(len, broadcasts.values())) < 0.7 * W.nbytes  # W and its transpose in int8
    local = sparkdl.fit(rows, net, spec, workers=1, **options)
    assert model.verdict.metrics["loss"] == pytest.approx(local.verdict.metrics["loss"], rel=1e-5)

"""A model is pickled as its saved files, unless they would omit the user's code."""

import copyreg
import io
import pickle
from dataclasses import dataclass

import numpy as np
import pytest
from pyspark import cloudpickle

import sparkdl
from sparkdl import nn
from sparkdl.errors import ModelFormatError
from tests.support import releases

SPEC = sparkdl.DataSpec(("a", "b"), "value")
ROWS = releases.make_rows()
STORED = [path for path in sorted((releases.GOLDEN / "83669e3f").glob("*/*/model.json")) if "custom" not in path.parts]


class RecordingUnpickler(pickle.Unpickler):
    def __init__(self, content):
        super().__init__(io.BytesIO(content))
        self.names = set()

    def find_class(self, module, name):
        self.names.add(f"{module}:{name}")
        return super().find_class(module, name)


def fit(last=(), init=None, **options):
    net = [nn.Dense(1, init=init) if init else nn.Dense(1), *last]
    return sparkdl.fit(ROWS, net, SPEC, training={"epochs": 1}, workers=1, **{"loss": "mse", **options})


@pytest.mark.parametrize("path", STORED, ids=lambda path: "-".join(path.parts[-3:-1]))
def test_pickle_names_one_function_and_holds_the_saved_files(path):
    model = sparkdl.load(path.parent)
    unpickler = RecordingUnpickler(pickle.dumps(model))
    copy = unpickler.load()
    assert unpickler.names == {"sparkdl.api.model:_unpickle"}
    assert copy.data.to_json() == model.data.to_json()
    np.testing.assert_array_equal(copy.params, model.params)


def test_pickle_keeps_the_outcome_of_the_fit():
    model = fit()
    unpickler = RecordingUnpickler(pickle.dumps(model))
    copy = unpickler.load()
    assert unpickler.names == {"sparkdl.api.model:_unpickle"}
    assert copy.updates == model.updates > 0
    assert copy.evaluate(ROWS) == model.evaluate(ROWS)


@pytest.mark.parametrize("part", ["layer", "layer_without_fields", "initializer", "loss", "metric"])
def test_cloudpickle_carries_custom_code(part):
    @dataclass(frozen=True)
    class Halve(nn.Layer):
        def forward(self, p, x, ctx):
            return x / 2

    class Plain(nn.Layer):
        def forward(self, p, x, ctx):
            return x / 3

    def worst(y_true, y_pred):
        return float(np.max(np.abs(y_true.ravel() - y_pred.ravel())))

    options = {
        "layer": {"last": [Halve()]},
        "layer_without_fields": {"last": [Plain()]},
        "initializer": {"init": lambda rng, shape, *fans: np.ones(shape)},
        "loss": {"loss": lambda z, y: (z.ravel() - y.ravel()) ** 2},
        "metric": {"metrics": [worst]},
    }
    model = fit(**options[part])
    assert pickle.loads(cloudpickle.dumps(model)).evaluate(ROWS) == model.evaluate(ROWS)


def test_pickle_of_an_earlier_release_is_refused_with_the_remedy():
    class Earlier:
        def __reduce__(self):
            return copyreg._reconstructor, (sparkdl.TrainedModel, object, None), {"params": np.zeros(1)}

    with pytest.raises(ModelFormatError, match=r"call model\.save\(path\)"):
        pickle.loads(pickle.dumps(Earlier()))

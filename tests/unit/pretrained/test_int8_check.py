"""A default fit multiplies its base weights in int8 only if that keeps the gradient."""

import shutil

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import tuning
from sparkdl.compiled import use_compiled_kernels
from sparkdl.fitting.plan import int8
from sparkdl.ops.int8 import has_int8_kernel
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from tests.support.families import ROWS, write_family
from tests.support.pretrained import WORDS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

RNG = np.random.default_rng(0)
TEXTS = pd.DataFrame({"x": [" ".join(RNG.choice(WORDS, 40)) for _ in range(320)], "y": ["good", "bad"] * 160})


@pytest.fixture(autouse=True)
def kernels():
    with use_compiled_kernels(True):
        if not has_int8_kernel("float32"):
            pytest.skip("the processor has no int8 kernel")
        yield


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """Tiny models. In "spiked", one huge feature leaves no resolution for the others, and no weight reads it."""
    pytest.importorskip("transformers")
    root = tmp_path_factory.mktemp("models")
    for name in ("bert", "modernbert"):
        write_family(ROWS[name], root / name)
    write_family(ROWS["llama"], root / "llama", "AutoModelForCausalLM")
    file = shutil.copytree(root / "bert", root / "spiked") / "model.safetensors"
    tensors = {name: value.copy() for name, value in from_safetensors(file.read_bytes()).items()}
    for name, value in tensors.items():
        if name.endswith("intermediate.dense.bias"):
            value[0] = 1000
        elif name.endswith("output.dense.weight") and "attention" not in name:
            value[:, 0] = 0
    file.write_bytes(to_safetensors(tensors))
    return {folder.name: str(folder) for folder in root.iterdir()}


def fit(net, rows=TEXTS, int8=None, precision=None, **options):
    training = {"dashboard": False, "int8": int8} | ({"precision": precision} if precision else {})
    options = {"label": "y", "epochs": 3, "batch_size": 80, "workers": 1} | options
    return sparkdl.fit(rows, net, training=training, callbacks=[sparkdl.Progress(quiet=True)], **options)


@pytest.mark.parametrize(
    ("name", "rows", "reason"),
    [("spiked", 320, int8.CHECK), ("modernbert", 320, int8.OUTLIERS), ("bert", 20, int8.SHORT_FIT)],
    ids=["measured", "family", "short"],
)
def test_a_doubtful_fit_equals_one_in_float32(folders, name, rows, reason):
    model = fit(folders[name], TEXTS[:rows])
    assert model.settings["training.int8"] == (False, *reason)
    np.testing.assert_array_equal(model.params, fit(folders[name], TEXTS[:rows], int8=False).params)
    assert not np.array_equal(model.params, fit(folders[name], TEXTS[:rows], int8=True).params)


@pytest.mark.parametrize("name", ["bert", "llama"])
def test_a_fit_that_passes_equals_one_that_asks_for_int8(folders, name):
    model = fit(folders[name])
    assert model.settings["training.int8"].value is True
    np.testing.assert_array_equal(model.params, fit(folders[name], int8=True).params)


@pytest.mark.parametrize("name", ["bert", "llama"])
def test_the_precision_auto_keeps_int8(folders, name):
    model = fit(folders[name], precision="auto")
    assert model.settings["training.int8"].value is True
    np.testing.assert_array_equal(model.params, fit(folders[name]).params)


@pytest.mark.parametrize(("name", "expected"), [("bert", True), ("spiked", False)])
def test_further_training_checks_the_stored_weights(folders, name, expected):
    model = fit(None, weights=fit(folders[name], TEXTS[:20]))
    assert model.settings["training.int8"].value is expected


def test_the_cosines_are_the_same_for_any_number_of_workers(folders, caplog):
    caplog.set_level("INFO", int8.__name__)
    for workers in (1, 3):
        fit(folders["spiked"], workers=workers)
    first, second = (record.args[0].tolist() for record in caplog.records if record.name == int8.__name__)
    assert first == second


@pytest.mark.parametrize(("name", "bound", "expected"), [("bert", 2, True), ("spiked", -1, False)])
def test_a_resumed_fit_keeps_its_decision(folders, name, bound, expected, tmp_path, monkeypatch):
    options = {"schedule": "constant", "checkpoints": tmp_path}
    whole = fit(folders[name], epochs=4, schedule="constant")
    fit(folders[name], **options)
    monkeypatch.setattr(int8, "MIN_COSINE", bound)
    resumed = fit(folders[name], epochs=4, **options)
    assert resumed.settings["training.int8"].value is expected
    np.testing.assert_array_equal(resumed.params, whole.params)


def test_a_search_checks_once(folders, caplog):
    caplog.set_level("INFO", int8.__name__)
    options = {"valid": TEXTS[:20], "slots": 1, "training": {"epochs": 3}, "sampler": "grid"}
    spec = {"features": ["x"], "label": "y"}
    result = tuning.search(TEXTS, folders["spiked"], spec, {"optimizer.lr": [1e-4, 1e-3]}, **options)
    assert result.model.settings["training.int8"].value is False
    assert caplog.text.count("cosines") == 1

"""A resumed run and a fine-tuned model take their features, task and network from what is stored."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.errors import ConfigError
from tests.support.earlier_checkpoints import forget_inference

pytestmark = pytest.mark.usefixtures("one_core")

RNG = np.random.default_rng(0)
X = RNG.normal(size=60)
TOKENS = [[*RNG.integers(1, 500, n).tolist(), *[0] * (12 - n)] for n in RNG.integers(3, 12, 60)]
TABLE = pa.table({"z": X, "a": X**2, "y": 2 * X})
ARRAYS = pa.table({"x": TOKENS, "y": X > 0})
# The settings are the guesses of earlier releases: fewer features, and token ids as one array.
EARLIER = {
    "features": (TABLE, {"features": ["z"]}),
    "array": (ARRAYS, {"net": "mlp", "spec": {"standardize": True, "valid_fraction": 0.15}}),
}


def fit(rows, **options):
    return sparkdl.fit(rows, **{"label": "y", "epochs": 1, "workers": 1, "effort": "fast"} | options)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_resuming_guesses_nothing(is_upgraded, tmp_path, monkeypatch):
    first = fit(TABLE, checkpoints=tmp_path)
    if is_upgraded:
        forget_inference(tmp_path)
    monkeypatch.setattr("sparkdl.fitting.arguments.short_form.infer_config", None)
    for epochs in (2, 3):
        resumed = fit(TABLE.append_column("new", pa.array(X)), checkpoints=tmp_path, epochs=epochs)
        assert resumed.data.spec.features == ("z", "a")
        assert (resumed.history[0], len(resumed.history)) == (first.history[0], epochs)


def test_an_upgraded_run_on_a_matrix_resumes(tmp_path):
    arrays = np.column_stack([X, X**2]), np.eye(3)[np.arange(60) % 3]
    first = fit(arrays, label=None, checkpoints=tmp_path)
    forget_inference(tmp_path)
    assert fit(arrays, label=None, checkpoints=tmp_path, epochs=2).history[0] == first.history[0]


@pytest.mark.parametrize("changed", [{}, {"exclude": "z"}, {"exclude": "a", "net": "mlp"}], ids=str)
def test_other_settings_are_another_run(changed, tmp_path):
    fit(TABLE, checkpoints=tmp_path, exclude="a")
    with pytest.raises(ConfigError, match="another run"):
        fit(TABLE, checkpoints=tmp_path, epochs=2, **changed)


@pytest.mark.long
@pytest.mark.parametrize(("rows", "guess"), EARLIER.values(), ids=EARLIER)
def test_an_earlier_guess_is_kept(rows, guess, tmp_path):
    first = fit(rows, checkpoints=tmp_path / "steps", **guess)
    first.save(tmp_path / "parent")
    forget_inference(tmp_path / "steps")
    assert fit(rows, checkpoints=tmp_path / "steps", epochs=2).history[0] == first.history[0]
    pq.write_table(rows, tmp_path / "rows.parquet")
    command = ["train", f"--data={tmp_path}/rows.parquet", "--label=y", f"--output={tmp_path}/model"]
    settings = ["training.epochs=1", "training.backend=threads", f"model.weights={tmp_path}/parent"]
    assert main([*command, *(f"--set={each}" for each in settings)]) == 0
    tuned = sparkdl.load(tmp_path / "model").data
    assert (tuned.spec.features, tuned.shape) == (first.data.spec.features, first.data.shape)

"""What a module computes for a row depends on no other row, no padding and no rounding of integers."""

import numpy as np
import pandas as pd
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl.errors import ConfigError, DataError  # noqa: E402
from sparkdl.strategies import AllReduce  # noqa: E402
from tests.support.torch_training import Net, assert_trained_alike, fit, pad, to_table  # noqa: E402

X, Y = torch.randn(2, 16, 4, generator=torch.Generator().manual_seed(0))
LISTS = [torch.arange(1, 2 + i) for i in range(16)]


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def test_unmasked_padding_does_not_follow_the_workers(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    module = Net(lambda net, x: net.table(x).mean(1), table=nn.Embedding(20, 4, padding_idx=0))
    with pytest.raises(ConfigError, match=r"does not mask its padding.*virtual_workers"):
        fit(module, LISTS, Y, F.mse_loss, workers=2)
    model = fit(module, LISTS, Y, F.mse_loss, workers=None, strategy=AllReduce())
    assert_trained_alike(model, module, lambda: F.mse_loss(module(pad(LISTS)), Y))


def test_a_module_that_relates_rows_scores_each_alone(tmp_path):
    module = Net(lambda net, x: net.a((x @ x.T).softmax(1) @ x))
    fitted = fit(module, X, Y, F.mse_loss, valid=to_table({"x": X, "y": Y}))
    fitted.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    trained = model.to_torch(module)
    alone = torch.cat([trained(x[None]) for x in X]).detach()
    np.testing.assert_allclose(model.predict(to_table({"x": X})), alone, atol=1e-5)
    assert fitted.history[-1]["val_loss"] == pytest.approx(float(F.mse_loss(alone, Y)), rel=1e-4)


def test_a_module_that_cannot_predict_one_row_is_refused():
    module = nn.Sequential(nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 4))
    with pytest.raises(ConfigError, match="track_running_stats=True"):
        fit(module, X, Y, lambda z, y: (z - y).square().mean())
    with pytest.raises(ConfigError, match="needs the other rows"):
        fit(Net(lambda net, x: net.a(x - x.mean(0))), X, Y, F.mse_loss)


def test_an_id_is_not_rounded_by_the_floats_that_it_is_stacked_with():
    module = Net(lambda net, x: net.table(x[:, 0].long() % 20) * x[:, 1:].float(), table=nn.Embedding(20, 4))
    x = {"user": torch.arange(100), "price": torch.ones(100)}
    x["user"][-1] = 900_000_001
    with pytest.raises(DataError, match="too large for float32"):
        fit(module, x, torch.zeros(100, 4), F.mse_loss)
    with pytest.raises(DataError, match="too large for float32"):
        sparkdl.from_pretrained(module, list(x)).predict(to_table(x))
    exact = module(torch.stack([column.double() for column in x.values()], 1)).detach()
    model = sparkdl.from_pretrained(module, list(x), spec={"dtype": "float64"})
    np.testing.assert_allclose(model.predict(to_table(x)), exact, atol=1e-6)


def test_pixel_arrays_of_an_unknown_type_need_their_scale():
    module = nn.Sequential(nn.Conv2d(3, 2, 8), nn.Flatten())
    pixels = np.random.default_rng(0).integers(0, 256, (2, 3, 8, 8), np.uint8)
    spec = {"shape": (3, 8, 8), "mean": [0.5] * 3, "std": [0.25] * 3}
    for example in (None, pd.DataFrame({"x": pixels.tolist()})):
        with pytest.raises(ConfigError, match="scale"):
            sparkdl.from_pretrained(module, "x", spec=spec, example=example)
    expected = module((torch.tensor(pixels) / 255 - 0.5) / 0.25).detach()
    model = sparkdl.from_pretrained(module, "x", spec=spec | {"scale": 1 / 255})
    np.testing.assert_allclose(model.predict(pixels), expected, atol=1e-5)


def test_arrays_are_not_transposed_like_image_files():
    module = nn.Sequential(nn.Flatten(), nn.Linear(48, 2))
    pixels = np.random.default_rng(0).integers(0, 256, (2, 4, 4, 3), np.uint8)
    spec = {"shape": (4, 4, 3), "scale": 1 / 255}
    with pytest.raises(ConfigError, match="takes both"):
        sparkdl.from_pretrained(module, "x", spec=spec)
    model = sparkdl.from_pretrained(module, "x", spec=spec, example=pixels)
    np.testing.assert_allclose(model.predict(pixels), module(torch.tensor(pixels) / 255).detach(), atol=1e-5)


def test_a_trained_module_takes_one_branch_for_any_number_of_rows():
    module = Net(lambda net, x: net.a(x) if len(x) < 12 else net.b(x))
    model = sparkdl.from_pretrained(module, "x")
    np.testing.assert_allclose(model.predict(X.numpy()), module.a(X).detach(), atol=1e-5)

"""PyTorch modules with augmentation, photos and masks."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.data import Flip
from sparkdl.errors import ConfigError
from tests.support.pictures import draw_squares, make_photos, to_files, write_photos

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long


def fit(rows, module, spec=None, augment=(), **options):
    training = {"epochs": 1, "batch_size": 64, "augment": augment}
    optimizer = {"name": "sgd", "lr": 0.1}
    return sparkdl.fit(
        rows, module, spec or DataSpec("x", "y"), optimizer=optimizer, training=training, workers=1, **options
    )


@pytest.mark.parametrize("channels", [3, 13])
def test_a_flip_mirrors_arrays_and_their_masks_from_left_to_right(channels):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(8, channels, 6, 6))
    y = rng.integers(0, 3, (8, 6, 6))
    module = torch.nn.Conv2d(channels, 3, 3, padding=1)
    loss = torch.nn.CrossEntropyLoss()
    flipped = fit(pa.table({"x": x.tolist(), "y": y.tolist()}), module, augment=[Flip(1.0)], loss=loss)
    mirrored = fit(pa.table({"x": x[..., ::-1].tolist(), "y": y[..., ::-1].tolist()}), module, loss=loss)
    np.testing.assert_allclose(flipped.params, mirrored.params, atol=1e-6)


def test_a_step_on_mask_files_is_that_of_pytorch(tmp_path):
    pixels, masks = draw_squares(8)
    masks[::2, :5] = 255
    module = torch.nn.Conv2d(3, 4, 3, padding=1)
    loss = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0, 1.0]), ignore_index=255)
    rows = to_files(pixels, masks)
    fit(rows, module, DataSpec("x", "y", scale=1 / 255), loss=loss).save(tmp_path / "model")
    x = torch.tensor(pixels).permute(0, 3, 1, 2) / 255
    loss(module(x), torch.tensor(masks).long()).backward()
    torch.optim.SGD(module.parameters(), 0.1).step()
    expected = module(x).softmax(1).permute(0, 2, 3, 1).detach()
    np.testing.assert_allclose(sparkdl.load(tmp_path / "model").predict(rows), expected, atol=1e-5)
    assert sparkdl.load(tmp_path / "model").verdict.baseline["mean_iou"] > 0
    assert "mean_iou" in fit(rows, module, loss=torch.nn.NLLLoss(ignore_index=255)).evaluate(rows)
    for other, rule in ((torch.nn.BCEWithLogitsLoss(), "must accept"), (lambda z, y: z.softmax(1).mean(), "indices")):
        with pytest.raises(ConfigError, match=rule):
            fit(rows, module, loss=other)


def test_a_u_net_takes_list_masks_with_a_pytorch_loss():
    pixels, masks = draw_squares(8)
    rows = pa.table({"x": pixels.tolist(), "y": masks.tolist()})
    assert fit(rows, {"name": "unet", "filters": [4]}, loss=torch.nn.CrossEntropyLoss()).classes == (0, 1, 2)


def test_a_module_takes_random_crops_of_photos():
    module = torch.nn.Sequential(torch.nn.Conv2d(3, 2, 3), torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten())
    model = fit(make_photos(), module, DataSpec("x", "y", shape=(24, 24, 3), scale=1 / 255), ["random_resized_crop"])
    assert (model.data.spec.image, model.data.spec.crop_fraction) == ("encoded", 0.875)
    assert model.predict(make_photos(3)).shape == (3, 2)


@pytest.mark.parametrize("form", ["paths", "table", "folder"])
def test_a_module_finds_the_files_of_every_source(form, tmp_path):
    sources = write_photos(tmp_path)
    module = torch.nn.Sequential(torch.nn.Conv2d(3, 2, 3, 8), torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten())
    spec = DataSpec("image", "label", scale=1 / 255)
    np.testing.assert_array_equal(fit(sources[form], module, spec).params, fit(sources["files"], module, spec).params)

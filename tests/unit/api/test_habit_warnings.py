"""Arguments that mean something else in other libraries get one warning."""

import io

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl import nn, optim
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

QUIET = {"workers": 1, "epochs": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
BERT = str(GOLDEN / "bert")
TEXTS = pd.DataFrame({"text": ["where is my card", "the fee is high"] * 4, "topic": ["card", "fee"] * 4})
PIXELS = np.random.default_rng(0).integers(0, 256, (8, 4, 4, 3), np.uint8)
IMAGENET = {"mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}

RATES = {
    "lr": ({"name": BERT, "tune": "lora"}, {"lr": 2e-5}, 1),
    "optimizer": ({"name": BERT, "lora_rank": 4}, {"optimizer": optim.AdamW(5e-5)}, 1),
    "tuning omitted": (BERT, {"lr": 2e-5}, 0),
    "low peak": (BERT, {"schedule": optim.OneCycle(max_factor=0.04)}, 1),
    "high peak": (BERT, {"lr": 2e-5, "batch_size": 2, "schedule": optim.OneCycle(max_factor=50)}, 0),
    "multiplier": (BERT, {"optimizer": optim.AdamW(2e-5, rates={"*/lora_?": 20})}, 0),
    "rate of adapters": (BERT, {"lr": 2e-4}, 0),
    "default": (BERT, {}, 0),
    "all weights": ({"name": BERT, "tune": "full"}, {"lr": 2e-5}, 0),
    "language model": ({"name": str(GOLDEN / "llama"), "tune": "lora"}, {"lr": 2e-5}, 1),
}


@pytest.mark.long
@pytest.mark.parametrize(("net", "options", "count"), RATES.values(), ids=RATES)
def test_rate_of_full_fine_tuning_for_adapters(net, options, count, caplog):
    sparkdl.fit(TEXTS, net, label="topic", **options, **QUIET)
    assert caplog.text.count("trains LoRA adapters") == count


def encode_png(pixels):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


IMAGES = {
    "files": ([encode_png(each) for each in PIXELS], IMAGENET, 1 / 255),
    "arrays": (list(PIXELS.reshape(8, -1)), IMAGENET, 1 / 255),
    "unscaled": (list(PIXELS.reshape(8, -1)), IMAGENET | {"scale": 1}, 1),
    "floats": (list(PIXELS.reshape(8, -1) / 255), IMAGENET, 1),
    "means of bytes": (list(PIXELS.reshape(8, -1)), {"mean": [124, 116, 104], "std": [58, 57, 57]}, 1),
}


def fit_photos(photos, options):
    rows = pd.DataFrame({"photo": photos, "side": [0, 1] * 4})
    net = nn.Sequential((nn.BatchNorm(), nn.Flatten(), nn.Dense(2)))
    return sparkdl.fit(rows, net, sparkdl.DataSpec(["photo"], "side", shape=(4, 4, 3), **options), **QUIET)


@pytest.mark.parametrize(("photos", "options", "scale"), IMAGES.values(), ids=IMAGES)
def test_mean_and_std_without_scale(photos, options, scale):
    assert fit_photos(photos, options).data.preprocess.scale == scale


def test_values_beyond_bytes_with_the_mean_of_pixels_need_a_scale():
    with pytest.raises(sparkdl.errors.ConfigError, match=r"data\.scale = 1 / 255"):
        fit_photos(list(PIXELS.reshape(8, -1) * 100.0), IMAGENET)

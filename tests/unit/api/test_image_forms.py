"""A model of images scores every form of image column that a fit accepts."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl._base.images import encode_png

Image = pytest.importorskip("PIL.Image")

PIXELS = np.random.default_rng(0).integers(0, 256, (6, 4, 4, 3), np.uint8)
SIZES = {"height": 4, "width": 4, "nChannels": 3, "mode": 16}
SPARK_IMAGE = pa.struct({"origin": pa.string(), **dict.fromkeys(SIZES, pa.int32()), "data": pa.binary()})
FORMS = {
    "encoded": pa.array([encode_png(Image.fromarray(each)) for each in PIXELS]),
    "spark": pa.array([{"origin": "", **SIZES, "data": each[..., ::-1].tobytes()} for each in PIXELS], SPARK_IMAGE),
    "arrays": pa.array(PIXELS.tolist()),
}


@pytest.mark.parametrize(("trained", "scored"), [("encoded", "spark"), ("spark", "encoded"), ("encoded", "arrays")])
def test_another_form_of_the_same_images_gives_the_same_predictions(trained, scored):
    spec = sparkdl.DataSpec(["image"], "y", image=trained, shape=(4, 4, 3), scale=1 / 255)
    rows = pa.table({"image": FORMS[trained], "y": [0, 1] * 3})
    model = sparkdl.fit(rows, nn.Sequential([nn.Flatten(), nn.Dense(2)]), spec, epochs=1, workers=1)
    np.testing.assert_allclose(model.predict(pa.table({"image": FORMS[scored]})), model.predict(PIXELS), atol=1e-6)

"""Image files as cameras, scanners and drawing programs write them, read by image features and by encoders."""

import base64
import io
import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image, ImageOps

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.columns.text.encoders import restore_encoders
from sparkdl.data import DataInfo
from sparkdl.errors import DataError
from sparkdl.pretrained.images import ImageProcessor
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.case_groups import within
from tests.support.defaults import read_with
from tests.support.pictures import decode_image
from tests.support.pretrained import GOLDEN

GRAY = np.arange(0, 256, 4, dtype=np.uint8).reshape(8, 8)
PICTURE = Image.fromarray(GRAY)
DEEP = GRAY.astype(np.uint16) * 257
LINES = np.where(GRAY % 8, 255, 0).astype(np.uint8)
BLACK = np.zeros_like(GRAY)


def save(image, form="PNG", **options):
    file = io.BytesIO()
    (Image.fromarray(image) if isinstance(image, np.ndarray) else image).save(file, form, **options)
    return file.getvalue()


def save_oriented(orientation, form="PNG", image=PICTURE):
    exif = Image.Exif()
    exif[274] = orientation
    return save(image, form, exif=exif)


FILES = {
    "16-bit PNG": (save(DEEP), GRAY),
    "16-bit TIFF": (save(DEEP, "TIFF"), GRAY),
    "big-endian TIFF": (save(DEEP.astype(">u2"), "TIFF"), GRAY),
    "white-is-zero TIFF": (save(65535 - DEEP, "TIFF", tiffinfo={262: 0}), GRAY),
    "16-bit PGM": (b"P5 8 8 65535\n" + DEEP.astype(">u2").tobytes(), GRAY),
    "8 bits in 16": (save(GRAY.astype(np.uint16), "TIFF"), GRAY),
    "8 bits in 32": (save(GRAY.astype(np.int32), "TIFF"), GRAY),
    "16 bits in 32": (save(DEEP.astype(np.int32), "TIFF"), GRAY),
    "floats to 1": (save(GRAY / np.float32(255), "TIFF"), GRAY),
    "floats to 255": (save(GRAY.astype(np.float32), "TIFF"), GRAY),
    "floats to 65535": (save(DEEP.astype(np.float32), "TIFF"), GRAY),
    "CMYK": (save(PICTURE.convert("CMYK"), "TIFF"), GRAY),
    "palette": (save(PICTURE.convert("P"), "GIF"), GRAY),
    "1-bit": (save(LINES > 0), LINES),
    "animated": (save(PICTURE, "GIF", save_all=True, append_images=[Image.fromarray(LINES)]), GRAY),
    "black on transparent": (save(np.dstack([BLACK] * 3 + [255 - GRAY])), GRAY),
    "white on transparent": (save(np.dstack([BLACK + 255] * 3 + [GRAY])), GRAY),
    "all transparent": (save(np.dstack([BLACK] * 4)), BLACK + 255),
    "gray with alpha": (save(np.dstack([BLACK, 255 - GRAY])), GRAY),
    "transparent color": (save(np.dstack([LINES // 255] * 3), transparency=(1, 1, 1)), LINES),
    "transparent index": (save(Image.fromarray(LINES // 255).convert("P"), transparency=1), LINES),
    "transparent 16-bit": (save(LINES.astype(np.uint16) * 2, transparency=510), LINES),
    "sideways TIFF": (save_oriented(6, "TIFF"), np.rot90(GRAY, -1)),
    "sideways 16-bit": (save_oriented(8, image=DEEP), np.rot90(GRAY)),
    "damaged EXIF": (save(PICTURE, exif=b"Exif\0\0nonsense"), GRAY),
}


@within("name", FILES)
def test_features_and_encoders_see_the_picture(name):
    file, gray = FILES[name]
    expected = np.dstack([gray] * 3)
    np.testing.assert_array_equal(decode_image(file, 1)[..., 0], gray)
    np.testing.assert_array_equal(decode_image(file, 3), expected)
    np.testing.assert_array_equal(ImageProcessor(8)([file])[0], expected)


@within("orientation", range(1, 9))
@within("form", ["JPEG", "PNG", "WEBP"])
def test_exif_orientation_is_applied(orientation, form):
    file = save_oriented(orientation, form, GRAY[:5])
    expected = ImageOps.exif_transpose(Image.open(io.BytesIO(file))).convert("RGB")
    np.testing.assert_array_equal(decode_image(file, 3), np.asarray(expected))


@pytest.mark.parametrize("values", [(-1.0, 1.0), (0.0, 3.5), (0.0, np.nan), (0, 300), (-1000, 3000), (0, 1 << 20)])
def test_pixels_without_a_recognizable_range_are_rejected(values):
    file = save(np.array([values], np.float32 if isinstance(values[0], float) else np.int32), "TIFF")
    with pytest.raises(ValueError, match="pixels must span 0 to 1"):
        decode_image(file, 3)
    with pytest.raises(DataError, match="pixels must span 0 to 1"):
        ImageProcessor(8)([file])


def fit(images=None, **spec):
    rows = pa.table({"image": images or [save(np.roll(GRAY, k)) for k in range(8)], "label": [0, 1] * 4})
    net = "tabular" if "columns" in spec else nn.Sequential((nn.Flatten(), nn.Dense(2)))
    return sparkdl.fit(rows, net, sparkdl.DataSpec("image", "label", **spec), training={"epochs": 1}, workers=1)


ENCODED = {"image": "encoded", "shape": (8, 8, 3), "scale": 1 / 2550}
ENCODER = {"columns": {"image": {"kind": "image", "encoder": str(GOLDEN / "resnet")}}}
SIDEWAYS = save_oriented(6)
DRAWING = FILES["black on transparent"][0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "seen"), [({}, (np.rot90(GRAY, -1), GRAY)), ({"normalizes_images": False}, (GRAY, BLACK))]
)
def test_saved_models_keep_their_decoding(options, seen, tmp_path):
    with read_with(**options):
        fit(**ENCODED).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    expected = model.predict({"image": [save(pixels) for pixels in seen]})
    np.testing.assert_array_equal(model.predict({"image": [SIDEWAYS, DRAWING]}), expected)


@pytest.mark.long
def test_stored_encoders_and_checkpoints_keep_their_decoding():
    info = fit(**ENCODER).data
    encoder = info.encoders["image"]
    tensors = encoder.to_tensors()
    record = json.loads(tensors["description"].tobytes())
    record["processor"] = {key: record["processor"][key] for key in ("size", "shorter_side", "resample")}
    released = pretrained.Encoder.from_tensors(
        tensors | {"description": np.frombuffer(json.dumps(record).encode(), "u1")}
    )
    np.testing.assert_array_equal(released.encode([SIDEWAYS, DRAWING]), encoder.encode([save(GRAY), save(BLACK)]))
    assert pretrained.Encoder.from_tensors(tensors).processor == encoder.processor
    # A checkpoint has only the description of the data, and its encoder is reloaded.
    info = DataInfo.from_json(json.loads(json.dumps(info.to_json())))
    assert restore_encoders(info, None).encoders["image"].processor == encoder.processor
    features = (replace(info.preprocess.features[0], image_processor=None),)
    info = replace(info, preprocess=replace(info.preprocess, features=features))
    assert restore_encoders(info, None).encoders["image"].processor == released.processor


@pytest.mark.long
@pytest.mark.parametrize("spec", [ENCODED, ENCODER], ids=["encoded", "encoder"])
def test_paths_and_hugging_face_structs_are_read_like_bytes(spec, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SPARKDL_IMAGE_PATHS", "1")
    (tmp_path / "a 1%20.png").write_bytes(SIDEWAYS)
    (tmp_path / "notes.png").write_text("private words")
    model = fit(**spec)
    expected = model.predict({"image": [SIDEWAYS] * 2})
    paths = ["a 1%20.png", str(tmp_path / "a 1%20.png")]
    structs = [{"bytes": SIDEWAYS, "path": "absent.png"}, {"bytes": None, "path": paths[0]}]
    for values in (paths, structs):
        np.testing.assert_array_equal(model.predict({"image": values}), expected)
    for path, message in (("absent.png", "no such file"), ("notes.png", "not an image"), ("http://127.0.0.1/a", "web")):
        with pytest.raises(DataError, match=f"{path}: {message}") as error:
            model.predict({"image": [path]})
        assert "private" not in str(error.value)


@pytest.mark.long
@pytest.mark.parametrize("spec", [ENCODED, ENCODER], ids=["encoded", "encoder"])
def test_requests_open_paths_only_if_training_or_the_operator_allows(spec, tmp_path, monkeypatch):
    paths = [str(tmp_path / f"{k}.png") for k in range(8)]
    for k, path in enumerate(paths):
        Image.fromarray(np.roll(GRAY, k)).save(path)
    fit(paths, **spec).save(tmp_path / "model")
    on_paths = sparkdl.load(tmp_path / "model")
    on_bytes = fit(**spec)

    def serve(model, value):
        return MlflowModel(model).predict(pd.DataFrame({"image": [value]}), {"probability": True})

    for model, setting in ((on_bytes, ""), (on_paths, "0")):
        monkeypatch.setenv("SPARKDL_IMAGE_PATHS", setting)
        for value in (paths[0], {"bytes": None, "path": paths[0]}, {"bytes": paths[0], "path": None}):
            with pytest.raises(DataError, match="SPARKDL_IMAGE_PATHS=1"):
                model.predict([{"image": value}])
            with pytest.raises(DataError, match="SPARKDL_IMAGE_PATHS=1"):
                serve(model, value)
        expected = model.predict(pa.table({"image": paths[:1]}))
        np.testing.assert_array_equal(serve(model, base64.encodebytes(save(GRAY)).decode()), expected)
    monkeypatch.delenv("SPARKDL_IMAGE_PATHS")
    np.testing.assert_array_equal(on_paths.predict({"image": paths[0]}), on_paths.predict({"image": save(GRAY)}))
    with pytest.raises(DataError, match="SPARKDL_IMAGE_PATHS=1"):
        serve(on_paths, paths[0])
    for model, setting in ((on_bytes, "1"), (on_paths, "1")):
        monkeypatch.setenv("SPARKDL_IMAGE_PATHS", setting)
        expected = model.predict({"image": save(GRAY)})
        np.testing.assert_array_equal(model.predict({"image": paths[0]}), expected)
        np.testing.assert_array_equal(serve(model, paths[0]), expected)


@pytest.mark.long
@pytest.mark.parametrize("spec", [ENCODED, ENCODER], ids=["encoded", "encoder"])
def test_damaged_file_in_a_deep_folder_is_named_with_the_cause(spec, tmp_path):
    path = tmp_path / ("holiday " * 20) / "broken.jpg"
    path.parent.mkdir()
    path.write_bytes(save(GRAY, "JPEG")[:-4])
    with pytest.raises(DataError, match=r"/broken.jpg: the image cannot be decoded: image file is truncated"):
        fit([str(path)] * 8, **spec)


def test_heic_is_explained():
    with pytest.raises(ValueError, match="Convert them to JPEG"):
        decode_image(b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", 3)

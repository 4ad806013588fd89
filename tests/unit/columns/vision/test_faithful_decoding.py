"""Decoding loses nothing in silence: deep pixels, colored and lossy masks, labeled points, and a lack of memory."""

import io
import struct
import zlib

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image, ImageFile, ImageFilter

import sparkdl
from sparkdl import DataSpec
from sparkdl.columns.vision.masks import decode_mask
from sparkdl.columns.vision.ranges import choose_pixel_range
from sparkdl.columns.vision.views import ImageView
from sparkdl.errors import ConfigError, DataError
from sparkdl.pretrained.images import ImageProcessor
from tests.support.defaults import read_with
from tests.support.pictures import draw_squares, encode
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

GRAY = np.arange(256, dtype=np.uint8).reshape(16, 16)
PIXELS, CLASSES = draw_squares(8)
COLORS = np.array([[128, 128, 128], [0, 0, 128], [128, 64, 8]], np.uint8)
NUMBERS = np.array([128, 1_000_000_128, 1_128_064_008])
DISC = (np.hypot(*np.indices((60, 70)) - 30) < 18) * np.uint8(255)
SENSOR = [encode(GRAY // 4 + np.uint16(170 + 10 * i)) for i in range(8)]  # from 170 to 303
ENCODER = {"x": {"kind": "image", "encoder": str(GOLDEN / "resnet")}}


def fit(x, y=(0, 1) * 4, net="cnn", loss=None, weights=None, **spec):
    options = {"loss": loss, "weights": weights, "training": {"epochs": 1}, "workers": 1}
    return sparkdl.fit(pa.table({"x": x, "y": y}), net, DataSpec("x", "y", **spec), **options)


def write_png(width, height, bits, rows):
    """Write an RGB file by the specification, since Pillow writes no 16-bit colors."""
    parts = b"IHDR" + struct.pack(">IIB", width, height, bits) + b"\2\0\0\0", b"IDAT" + zlib.compress(rows), b"IEND"
    chunks = (struct.pack(">I", len(part) - 4) + part + struct.pack(">I", zlib.crc32(part)) for part in parts)
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)


def save_palette(indices, colors, form="PNG"):
    image = Image.fromarray(indices.astype(np.uint8))
    image.putpalette(colors.tobytes())
    image.save(file := io.BytesIO(), form)
    return file.getvalue()


@pytest.mark.parametrize(("dtype", "low"), [("u2", 0), ("u2", 400), ("i4", -1000), ("f4", -3.5), ("color", 300)])
def test_a_range_is_spread_over_8_bits(dtype, low):
    values = low + 2.0 * GRAY
    rows = b"".join(b"\0" + row.repeat(3).astype(">u2").tobytes() for row in values)
    file = write_png(16, 16, 16, rows) if dtype == "color" else encode(values.astype(dtype), "TIFF")
    span = low, low + 512
    np.testing.assert_array_equal(ImageView(None, 1, pixel_range=span).render(file)[0][:, :, 0], GRAY)
    np.testing.assert_array_equal(ImageProcessor(16, pixel_range=span)([file])[0, :, :, 1], GRAY)


@pytest.mark.parametrize(
    ("values", "expected"),
    [(range(0, 4000, 9), (0, 4095)), (range(400, 441), (390, 450)), ([-9999, *range(400, 441), 65535], (390, 450))],
)
def test_the_range_fits_the_sample_without_its_markers(values, expected):
    assert choose_pixel_range([np.array(values)]) == expected


@pytest.mark.long
@pytest.mark.parametrize("declared", [{}, {"image": "encoded"}, {"image": "encoded", "shape": (16, 16, 1)}])
def test_a_model_keeps_one_range_and_reports_clipping(declared, tmp_path, caplog):
    fit(SENSOR, **declared).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.data.spec.pixel_range == (137, 336)
    expected = (GRAY // 4 + 170.0 - 137) * 256 // 199
    np.testing.assert_allclose(model.predict({"x": SENSOR[:1]}), model.predict(expected[None, :, :, None]), 1e-5)
    assert "clipped" not in caplog.text
    tuned = fit([*SENSOR[1:], encode(GRAY + np.uint16(900))], weights=tmp_path / "model", **declared)
    assert tuned.data.spec.pixel_range == (137, 336)
    assert "1 row(s) have pixels outside data.pixel_range" in caplog.text


@pytest.mark.long
def test_an_encoder_gets_a_range_for_each_column_and_keeps_it(tmp_path, caplog):
    scans = [encode(np.uint16(16) * GRAY)] * 8
    rows = pa.table({"x": SENSOR, "scan": scans, "photo": [encode(GRAY)] * 8, "y": [0, 1] * 4})
    names = "x", "scan", "photo"
    spec = DataSpec(names, "y", columns=dict.fromkeys(names, ENCODER["x"]))
    sparkdl.fit(rows, "tabular", spec, epochs=1, workers=1).save(tmp_path / "model")
    assert "pixel_range" not in "".join(each.message for each in caplog.records if each.levelname == "WARNING")
    tuned = sparkdl.fit(rows[:6], "tabular", spec, epochs=1, workers=1, weights=tmp_path / "model")
    processors = [tuned.data.encoders[name].processor for name in names]
    assert [each.pixel_range for each in processors] == [(137, 336), (0, 4095), None]
    assert all(each.shorter_side for each in processors)


@pytest.mark.long
def test_an_encoder_follows_a_given_range_and_does_not_crop_a_regression(tmp_path):
    fit(SENSOR, net="tabular", loss="mse", columns=ENCODER, pixel_range=[100, 400]).save(tmp_path / "model")
    processor = sparkdl.load(tmp_path / "model").data.encoders["x"].processor
    assert (processor.shorter_side, processor.pixel_range) == (None, (100, 400))


@pytest.mark.parametrize("mode", ["RGB", "RGBA"])
def test_each_color_is_a_class(mode):
    np.testing.assert_array_equal(decode_mask(encode(COLORS[CLASSES[0]], mode=mode)).classes, NUMBERS[CLASSES[0]])


@pytest.mark.parametrize(("form", "blur"), [("JPEG", 0), ("WEBP", 0), ("PNG", 1)])
def test_only_black_and_white_masks_are_rounded(form, blur):
    def save(mask):
        return encode(np.asarray(Image.fromarray(mask).filter(ImageFilter.GaussianBlur(blur))), form)

    assert (decode_mask(save(DISC)).classes == DISC).mean() > 0.995
    with pytest.raises(ValueError, match=r"as PNG|antialiasing"):
        decode_mask(save(np.hstack([DISC, DISC // 2])))


def test_thin_lines_keep_their_classes():
    mask = np.zeros((128, 128), np.uint8)
    mask[:, 10:110:10] = np.arange(1, 11)
    np.testing.assert_array_equal(decode_mask(encode(mask)).classes, mask)


@pytest.mark.parametrize(
    "mask", [np.pad(np.ones((16, 16), np.uint8), 120), DISC // 255, DISC // 100, np.hstack([DISC, DISC // 100])]
)
def test_class_numbers_in_a_jpeg_file_are_refused(mask):
    with pytest.raises(ValueError, match="as PNG"):
        decode_mask(encode(mask, "JPEG"))


@pytest.mark.long
def test_palettes_keep_their_indices_unless_they_differ(caplog):
    images = list(map(encode, PIXELS))
    own = [save_palette((mask + i) % 3, np.roll(COLORS, i, axis=0)) for i, mask in enumerate(CLASSES)]
    assert fit(images, [save_palette(mask, COLORS) for mask in CLASSES], "unet").classes == (0, 1, 2)
    model = fit(images, own, "unet")
    assert model.classes == tuple(NUMBERS)
    assert model.data.class_counts == tuple(np.bincount(CLASSES.ravel()))
    assert {*model.predict_labels(PIXELS).ravel()} <= {*NUMBERS}
    binary = [encode(DISC, "GIF"), encode(DISC > 0), encode(DISC), encode(DISC, "JPEG")] * 2
    assert fit([encode(DISC)] * 8, binary, "unet").classes == (0, 255)
    assert "2 row(s) have lossy" in caplog.text
    with pytest.raises(DataError, match=r'data\.palette = "colors"'):
        fit(PIXELS.tolist(), own, "unet")  # beside arrays, the masks are not sampled


@pytest.mark.long
@pytest.mark.parametrize(("loss", "resize"), [("mse", "stretch"), ("binary_cross_entropy", "crop"), (None, "crop")])
def test_only_a_classifier_crops(loss, resize, tmp_path):
    files = [encode(image[:, i:]) for i, image in enumerate(PIXELS)]
    assert fit(files, loss=loss).data.spec.resize == resize
    with read_with(preserves_images=False):
        fit(files, loss=loss).save(tmp_path / "model")
    assert fit(files, loss=loss, weights=tmp_path / "model").data.spec.resize == "crop"


@pytest.mark.filterwarnings("ignore::PIL.Image.DecompressionBombWarning")
@pytest.mark.parametrize("side", [10_000, 60_000])
def test_oversized_images_and_shapes_are_refused_before_decoding(side):
    with pytest.raises(DataError, match=r"row 7.*89,478,485 pixels"):
        fit([*map(encode, PIXELS[1:]), write_png(side, side, 8, b"")])
    with pytest.raises(ConfigError, match=r"data\.shape must be at most"):
        fit(SENSOR, shape=(side, side, 1))


@pytest.mark.long
def test_spark_chooses_the_same_range_and_reports_clipping(spark, caplog):
    df = spark.createDataFrame(pa.table({"x": SENSOR, "y": [0, 1] * 4}))
    options = {"training": {"epochs": 1}, "workers": 1}
    assert sparkdl.fit(df, "cnn", DataSpec("x", "y"), **options).data.spec.pixel_range == (137, 336)
    sparkdl.fit(df, "cnn", DataSpec("x", "y", pixel_range=(0, 300)), **options)
    assert "1 row(s) have pixels outside" in caplog.text


def test_a_lack_of_memory_is_no_invalid_row(monkeypatch):
    def fail(image):
        raise MemoryError

    monkeypatch.setattr(ImageFile.ImageFile, "load_prepare", fail)
    for decode in (decode_mask, ImageView(None, 1).render, lambda file: ImageProcessor(8)([file])):
        with pytest.raises(MemoryError, match="Cannot allocate memory to decode"):
            decode(SENSOR[0])
    with pytest.raises(MemoryError, match="Cannot allocate memory to decode"):
        fit(SENSOR, handle_invalid="skip")


def test_a_lack_of_memory_is_no_damaged_table(monkeypatch, tmp_path):
    def fail(*args, **options):
        raise pa.ArrowMemoryError("malloc of size 64 failed")

    pq.write_table(pa.table({"x": [0.0, 1.0], "y": [0, 1]}), tmp_path / "rows.parquet")
    monkeypatch.setattr(pq.ParquetFile, "iter_batches", fail)
    with pytest.raises(MemoryError, match=r"Cannot allocate memory to read .*rows\.parquet"):
        sparkdl.fit(tmp_path / "rows.parquet", "mlp", DataSpec("x", "y"))

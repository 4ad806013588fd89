"""The image decoder that image features and pretrained encoders share.

With `ignores_metadata`, the functions ignore the EXIF orientation and the TIFF tags, and drop transparency.
"""

from __future__ import annotations

import contextlib
import io
import math
import re
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from sparkdl._base.limits import MAX_FILE_PIXELS, MAX_JPEG_PIXELS
from sparkdl._base.typing import Array
from sparkdl.errors import DataError, InvalidValueError, require_package

Size = tuple[int, int]  # height and width
PixelRange = tuple[float, float]  # the values that become black and white

MODES = {1: "L", 3: "RGB", 4: "RGBA"}
OWN_CHANNELS = {"1": 1, "L": 1, "LA": 4, "RGBA": 4}  # by Pillow mode; all other modes become RGB
EXCERPT = 12  # bytes of an invalid file shown in a message
BITS_TAG = 258
PHOTOMETRIC_TAG = 262
ORIENTATION_TAG = 274
WHITE_IS_ZERO = 0
# EXIF orientation -> the Pillow operation that turns the image upright.
TRANSPOSITIONS = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
SWAP_SIDES = ("TRANSPOSE", "ROTATE_270", "TRANSVERSE", "ROTATE_90")
JPEG_FORMATS = ("JPEG", "MPO")
OVERSHOOT = 0.1  # by which resampled floats may leave the range from 0 to 1
MIN_BRIGHTNESS = 1 / 16  # of a guessed range, below which the image would be nearly black
SHALLOW_FILE = re.compile(rb"(?s)\xff\xd8|\x89PNG.{20}[^\x10]")  # JPEG, and PNG of up to 8 bits
# Pillow keeps the high byte of 16-bit colors. With the other byte order, it keeps the low byte. N is the machine's.
DEEP_COLORS = re.compile(r"(RGB[AX]?;16)([BLN])")
OTHER_BYTE_ORDER = {"B": "L", "L": "B", "N": "B" if np.little_endian else "L"}
TOO_LARGE = f"its size exceeds limits of {MAX_FILE_PIXELS:,} pixels, or {MAX_JPEG_PIXELS:,} for JPEG. Reduce the image"


def open_reduced_image(
    data: bytes,
    channels: int | None,
    find_scale: Callable[[Size], float] | None,
    ignores_metadata: bool,
    pixel_range: PixelRange | None = None,
) -> tuple[Any, Size]:
    """Decode the first frame of an image file to an upright 8-bit Pillow image, and return it with the file's size.

    The size is the upright (height, width). `channels` is 1, 3, 4, or None to keep the file's channels. `find_scale`
    maps the size to the fraction of the resolution that is needed, so that JPEG files can be decoded at a reduced size.
    `pixel_range` scales files of more than 8 bits. Without `pixel_range`, the range is guessed from this image alone.

    Raises:
        ValueError: If the data is not an image, is damaged, or has pixels without a recognizable range.
        DataError: If Pillow is not installed.
    """
    with _open_file(data) as file:
        size = None
        if find_scale is not None and file.format in JPEG_FORMATS:
            is_turned = not ignores_metadata and _find_transposition(file) in SWAP_SIDES
            size = file.size if is_turned else file.size[::-1]
            scale = find_scale(size)
            file.draft(None, (math.ceil(scale * file.width), math.ceil(scale * file.height)))
        values = _load_deep_pixels(file, data) if pixel_range else None
        file.load()  # for TIFF, this applies the orientation and removes its tag
        image = convert_channels(
            _to_8_bit(file, ignores_metadata, values, pixel_range), channels, ignores_metadata=ignores_metadata
        )
        image = image if ignores_metadata else _turn_upright(image, file)
        return image, size or image.size[::-1]


def read_deep_pixels(data: bytes) -> Array | None:
    """Return the pixels of an image file without alpha, or None if the file has at most 8 bits per channel."""
    if SHALLOW_FILE.match(data):
        return None
    with _open_file(data) as file:
        return _load_deep_pixels(file, data)


def open_mask(data: bytes) -> tuple[Any, bool]:
    """Decode a mask file without converting its mode. Return the upright Pillow image and whether the file is lossy."""
    with _open_file(data) as file:
        file.load()
        is_lossy = file.format in JPEG_FORMATS or (file.format == "WEBP" and b"VP8 " in data[:64])
        return _turn_upright(file.copy(), file), is_lossy


@contextlib.contextmanager
def _open_file(data: bytes) -> Iterator[Any]:
    """Open an image file with Pillow. Errors in the `with` block become ValueError, except out-of-memory errors."""
    pillow = import_pillow()
    try:
        with pillow.Image.open(io.BytesIO(data)) as file:
            if math.prod(file.size) > (MAX_JPEG_PIXELS if file.format in JPEG_FORMATS else MAX_FILE_PIXELS):
                raise pillow.Image.DecompressionBombError
            yield file
    except (pillow.Image.DecompressionBombError, pillow.Image.DecompressionBombWarning) as e:
        raise InvalidValueError(TOO_LARGE) from e
    except pillow.UnidentifiedImageError:
        if data[4:11] in (b"ftyphei", b"ftypmif"):
            raise InvalidValueError("Pillow cannot decode HEIC files. Convert them to JPEG") from None
        raise InvalidValueError(
            f"not an image file: it begins with {data[:EXCERPT]!r}; expected PNG, JPEG or similar"
        ) from None
    except Exception as e:  # Pillow's decoders raise nearly anything on damaged bytes
        if isinstance(e, MemoryError) or "out of memory" in str(e):
            raise MemoryError from e
        raise InvalidValueError(f"the image cannot be decoded: {e}") from e


def convert_channels(image: Any, channels: int | None, *, ignores_metadata: bool = False) -> Any:
    """Convert an 8-bit Pillow image to 1, 3 or 4 channels. With fewer than 4, transparent areas get a background."""
    if image.mode == "P" and image.has_transparency_data:
        image = image.convert("RGBA")
    mode = MODES[channels or OWN_CHANNELS.get(image.mode, 3)]
    if image.has_transparency_data and mode != "RGBA" and not ignores_metadata:
        image = _add_background(image.convert("RGBA"))
    if image.mode == "LAB":  # Pillow converts it only to RGB
        image = image.convert("RGB")
    return image.convert(mode)


def encode_png(image: Any) -> Any:
    """Encode a Pillow image as an upright PNG file. Return any other value unchanged."""
    if not isinstance(image, import_pillow().Image.Image):
        return image
    file = io.BytesIO()
    upright = _turn_upright(image, image)
    (upright.convert("RGB") if upright.mode == "CMYK" else upright).save(file, "PNG", compress_level=0, exif=b"")
    return file.getvalue()


def import_pillow() -> Any:
    """Import Pillow. If the package is missing, raise DataError with the install command."""
    with require_package("Pillow", "Decoding images", DataError):
        import PIL
        import PIL.Image
        import PIL.ImageFilter
    return PIL


def _add_background(image: Any) -> Any:
    """Put an RGBA image on white, or on black if it is a white drawing, which would vanish."""
    pillow = import_pillow().Image
    on_white = pillow.alpha_composite(pillow.new("RGBA", image.size, "white"), image)
    is_blank = all(darkest == 255 for darkest, _ in on_white.getextrema())
    if is_blank and image.getextrema()[3][1]:
        return pillow.alpha_composite(pillow.new("RGBA", image.size, "black"), image)
    return on_white


def _find_transposition(file: Any) -> str | None:
    with contextlib.suppress(Exception):  # damaged metadata does not spoil the pixels
        return TRANSPOSITIONS.get(file.getexif().get(ORIENTATION_TAG))
    return None


def _turn_upright(image: Any, file: Any) -> Any:
    operation = _find_transposition(file)
    return image if operation is None else image.transpose(import_pillow().Image.Transpose[operation])


def _load_deep_pixels(file: Any, data: bytes) -> Array | None:
    """Decode an open image file to pixels (H, W) or (H, W, 3), or return None if it has at most 8 bits per channel."""
    if file.mode.startswith(("I", "F")):
        return np.asarray(file)
    tiles = [_swap_byte_order(tile) for tile in file.tile]
    if tiles == list(file.tile):
        return None
    with import_pillow().Image.open(io.BytesIO(data)) as low_bytes:
        low_bytes.tile = tiles
        values: Array = np.asarray(file).astype(np.uint16) << 8 | np.asarray(low_bytes)
    return values[:, :, :3]


def _swap_byte_order(tile: Any) -> Any:
    """Swap the byte order in a Pillow tile descriptor of 16-bit colors. Return any other tile unchanged."""
    raw_mode, *others = tile[3] if isinstance(tile[3], tuple) and tile[3] else (tile[3],)
    if not (match := DEEP_COLORS.fullmatch(str(raw_mode))):
        return tile
    return tile._replace(args=(match[1] + OTHER_BYTE_ORDER[match[2]], *others))


def _to_8_bit(file: Any, ignores_metadata: bool, deep: Array | None, pixel_range: PixelRange | None) -> Any:
    """Scale an image to 8 bits, where Pillow would clip at 255. `deep` holds its pixels if they are already decoded."""
    if deep is None and not file.mode.startswith(("I", "F")):
        return file
    values = np.asarray(file) if deep is None else deep
    tags = {} if ignores_metadata else getattr(file, "tag_v2", {})
    if pixel_range:
        gray = _scale_from_range(values, *pixel_range)
    elif file.mode.startswith("I;16") or (file.mode == "I" and file.format in ("PNG", "PPM")):
        bits = tags.get(BITS_TAG, (16,))[0]
        holds_8_bits = values.max() <= 255 and not ignores_metadata  # scaling would leave solid black
        gray = (values if holds_8_bits else values >> (bits - 8)).astype(np.uint8)
    else:
        gray = _scale_from_guessed_range(values)
    if tags.get(PHOTOMETRIC_TAG) == WHITE_IS_ZERO:  # Pillow inverts only up to 8 bits
        gray = 255 - gray
    if file.mode == "RGBA":
        gray = np.dstack([gray, file.getchannel("A")])
    elif "transparency" in file.info and not ignores_metadata:
        is_opaque = np.atleast_3d(values != file.info["transparency"]).any(axis=2)
        gray = np.dstack([gray, is_opaque * np.uint8(255)])
    return import_pillow().Image.fromarray(gray)


def _scale_from_range(values: Array, low: float, high: float) -> Array:
    """Quantize the values from `low` to `high` to 256 equal levels, and clip the values outside that range."""
    if not np.isfinite(values).all():
        raise InvalidValueError("pixels must be finite; got NaN or an infinity. Replace them")
    levels = np.subtract(values, low, dtype=np.float64)
    levels *= 256 / (high - low)
    return np.asarray(levels.clip(0, 255, out=levels), np.uint8)


def _scale_from_guessed_range(values: Array) -> Array:
    """Convert floats or signed or 32-bit integers, whose file does not say which value is white, to uint8."""
    low = float(values.min())
    high = float(values.max())
    is_float = values.dtype.kind == "f"
    if is_float and low >= -OVERSHOOT and high <= 1 + OVERSHOOT:
        return np.asarray(np.rint(255 * values.clip(0, 1)), np.uint8)
    if low >= 0 and high < 256 and (high >= 256 * MIN_BRIGHTNESS or not is_float):
        return values.astype(np.uint8)
    if low >= 0 and 65536 * MIN_BRIGHTNESS <= high < 65536:
        return np.asarray(values // 256, np.uint8)
    raise InvalidValueError(
        f"float, signed and 32-bit pixels must span 0 to 1, 0 to 255 or 0 to 65535; got {low:g} to {high:g}. Set "
        "data.pixel_range"
    )

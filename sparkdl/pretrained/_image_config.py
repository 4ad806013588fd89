"""Reading of preprocessor_config.json, as the Pillow backend of transformers interprets it.

These keys have no effect. `do_convert_rgb`: images are always converted. `data_format`, `input_data_format`, `device`,
`return_tensors` and `disable_grouping` concern the layout and batching of tensors. The supported processors do not
read `image_seq_length`, or any key that they do not declare.
"""

from __future__ import annotations

import re
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn import ImageEncoder
from sparkdl.pretrained.images import UNCROPPED_SIZE, ImageProcessor

Options = dict[str, Any]

PREPROCESSOR = "preprocessor_config.json"
ROUND_OFFSET = "sparkdl_round_crop_offset"  # marks a model from timm; transformers has no such setting
MAX_IMAGE_SIZE = 2048
COMMON_DEFAULTS = {
    "do_resize": True,
    "default_to_square": True,
    "resample": 3,
    "do_center_crop": False,
    "crop_size": 224,
    "do_rescale": True,
    "rescale_factor": 1 / 255,
    "do_normalize": True,
    "image_mean": 0.5,
    "image_std": 0.5,
}
DEFAULTS: dict[str, Options] = {  # by processor class
    "ViT": {"size": {"height": 224, "width": 224}, "resample": 2},
    "DeiT": {"size": {"height": 256, "width": 256}, "do_center_crop": True},
    "ConvNext": {"size": {"shortest_edge": 384}, "default_to_square": False, "crop_pct": 0.875},
    "Bit": {
        "size": {"shortest_edge": 224},
        "default_to_square": False,
        "do_center_crop": True,
        "image_mean": [0.48145466, 0.4578275, 0.40821073],
        "image_std": [0.26862954, 0.26130258, 0.27577711],
    },
}


def read_image_settings(
    config: Options, stored: Options | None, image_size: int | None, default_class: str
) -> tuple[ImageProcessor, tuple[float, ...], tuple[float, ...]]:
    """Return the processor, and each channel's mean and standard deviation for pixels from 0 to 255.

    `image_size` is written to `stored`, the content of preprocessor_config.json, in place. `default_class` applies if
    that file names no image processor. Raise ValueError for a setting that cannot be applied.
    """
    if stored is None:
        raise InvalidValueError(
            f"the model has no {PREPROCESSOR}. Write one with the image processor's save_pretrained method"
        )
    named = stored.get("image_processor_type") or stored.get("feature_extractor_type")
    family = re.sub(r"(ImageProcessor|FeatureExtractor)(Fast|Pil)?$", "", named or default_class)
    if family not in DEFAULTS:
        raise _build_error("image_processor_type", f"the image processor of {', '.join(DEFAULTS)}", named)
    if stored.get("auto_map"):
        raise _build_error("auto_map", "absent, because a model's own code is never run", stored["auto_map"])
    options = COMMON_DEFAULTS | DEFAULTS[family] | {key: value for key, value in stored.items() if value is not None}
    if image_size is not None:
        _check_side("image_size", image_size)
        if config["model_type"] == "vit" and image_size != config["image_size"]:
            raise InvalidValueError(f"image_size must be {config['image_size']} for this ViT; got {image_size}")
        stored |= _choose_sizes(family, options, image_size)
        options |= {key: stored[key] for key in ("size", "crop_size") if stored.get(key)}
    processor = _build_processor(family, options)
    if config["model_type"] == "vit" and processor.size != config["image_size"]:
        raise _build_error("the final size", f"{config['image_size']}, the image_size of this ViT", processor.size)
    scale = options["rescale_factor"] if options["do_rescale"] else 1.0
    mean = _read_channels(options, "image_mean") if options["do_normalize"] else [0.0] * 3
    std = _read_channels(options, "image_std") if options["do_normalize"] else [1.0] * 3
    return processor, tuple(value / scale for value in mean), tuple(value / scale for value in std)


def describe_stretching(processor: ImageProcessor, net: ImageEncoder) -> Options:
    """Return a preprocessor_config.json that stretches images to the network's size, and standardizes them."""
    return {
        "image_processor_type": "ViTImageProcessor",
        "size": {"height": processor.size, "width": processor.size},
        "resample": processor.resample,
        "image_mean": [value / 255 for value in net.mean],
        "image_std": [value / 255 for value in net.std],
    }


def _build_processor(family: str, options: Options) -> ImageProcessor:
    if not options["do_resize"]:
        raise _build_error("do_resize", "true", options["do_resize"])
    if options["resample"] not in range(6):
        raise _build_error("resample", "the number of a Pillow filter", options["resample"])
    scaled, squash = _read_side(options, "size", options["default_to_square"])
    size = _read_side(options, "crop_size", True)[0] if options["do_center_crop"] else scaled
    if family == "ConvNext":
        if squash or size != scaled:
            raise _build_error("size", "a shortest_edge, without another crop_size", options["size"])
        squash = size >= UNCROPPED_SIZE
        scaled = size if squash else int(size / options["crop_pct"])
    elif not squash and not options["do_center_crop"]:
        raise _build_error("size", "a height and a width, unless do_center_crop is true", options["size"])
    if not size <= scaled <= 2 * MAX_IMAGE_SIZE:
        raise _build_error("the crop (crop_size or crop_pct)", "a part of the resized image", f"{size} of {scaled}")
    is_padded = family != "ConvNext" and options.get("do_pad") and options.get("pad_size")
    if is_padded and _read_side(options, "pad_size", True)[0] != size:
        raise _build_error("pad_size", f"absent or {size}", options["pad_size"])
    if squash and scaled == size:
        return ImageProcessor(size, None, options["resample"])
    round_offset = bool(options.get(ROUND_OFFSET))
    return ImageProcessor(size, scaled, options["resample"], squash=squash, round_offset=round_offset)


def _choose_sizes(family: str, options: Options, image_size: int) -> Options:
    """Return the settings that give images of `image_size` pixels, with the same share cropped."""
    if family == "ConvNext":
        return {"size": {"shortest_edge": image_size}}
    own = _build_processor(family, options)
    scaled = (own.shorter_side or own.size) * image_size // own.size
    keys = ("height", "width") if own.squash or own.shorter_side is None else ("shortest_edge",)
    return {"size": dict.fromkeys(keys, scaled), "crop_size": {"height": image_size, "width": image_size}}


def _read_side(options: Options, key: str, default_to_square: bool) -> tuple[int, bool]:
    """Return the length in a size setting, and whether it applies to both sides instead of the shorter one."""
    value = options[key]
    if isinstance(value, list):
        value = dict(zip(("height", "width"), value, strict=True))
    if not isinstance(value, dict):
        value = dict.fromkeys(("height", "width") if default_to_square else ("shortest_edge",), value)
    sides = {name: side for name, side in value.items() if side is not None}
    if sides.keys() not in ({"height", "width"}, {"shortest_edge"}) or len(set(sides.values())) > 1:
        raise _build_error(key, "a square or a shortest_edge", options[key])
    side = next(iter(sides.values()))
    _check_side(key, side)
    return side, "height" in sides


def _check_side(name: str, side: object) -> None:
    if not isinstance(side, int) or not 1 <= side <= MAX_IMAGE_SIZE:
        raise InvalidValueError(f"{name} must be an integer from 1 to {MAX_IMAGE_SIZE}; got {side!r}")


def _read_channels(options: Options, key: str) -> list[float]:
    values = options[key] if isinstance(options[key], list | tuple) else [options[key]] * 3
    if len(values) != 3:
        raise _build_error(key, "one number or three", values)
    return list(values)


def _build_error(key: str, rule: str, value: object) -> InvalidValueError:
    return InvalidValueError(f"{key} in {PREPROCESSOR} must be {rule}; got {value!r}. Choose another model")

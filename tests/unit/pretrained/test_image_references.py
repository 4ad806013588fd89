"""From the image file to the embedding, every image family agrees with transformers or timm."""

import io
import json
import shutil

import numpy as np
import pytest
from PIL import Image, ImageOps

from sparkdl import nn, pretrained
from sparkdl.errors import ConfigError
from sparkdl.pretrained.images import ImageProcessor
from tests.support.pretrained import GOLDEN, SIZES, make_images

IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
BIT = {"image_processor_type": "BitImageProcessor"}
# The first three are the settings of microsoft/resnet-50, google/vit-base-patch16-224 and facebook/dinov2-small.
PROCESSORS = [
    ("resnet", {"feature_extractor_type": "ConvNextFeatureExtractor", "crop_pct": 0.875, "size": 224, **IMAGENET}),
    ("vit", {"size": 224, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}),
    ("dinov2", {**BIT, "size": {"shortest_edge": 256}, "crop_size": {"height": 224, "width": 224}, **IMAGENET}),
    ("resnet", {"image_processor_type": "ConvNextImageProcessor"}),
    ("resnet", {"image_processor_type": "ViTImageProcessor", "size": [40, 40], "resample": 0, "do_normalize": False}),
    ("resnet", {**BIT, "size": 45, "default_to_square": True, "crop_size": 32, "do_pad": True}),
    ("vit", {"image_processor_type": "DeiTImageProcessor", "image_mean": 0.2, "rescale_factor": 0.01}),
    ("dinov2", {**BIT, "size": 560, "crop_size": 560, "do_rescale": False, "image_std": 99.0}),
]


def make_files():
    """Return noise, on which a shift by one pixel shows: PNG files, a CMYK JPEG and a sideways photo."""
    files = make_images()
    exif = Image.Exif()
    exif[274] = 6
    for mode, shape, options in (("CMYK", (300, 331, 3), {}), ("RGB", (375, 500, 3), {"exif": exif})):
        file = io.BytesIO()
        Image.fromarray(np.random.default_rng(0).integers(0, 256, shape, np.uint8)).convert(mode).save(
            file, "JPEG", **options
        )
        files.append(file.getvalue())
    return files


def open_upright(files):
    return [ImageOps.exif_transpose(Image.open(io.BytesIO(file))).convert("RGB") for file in files]


def embed_with_transformers(folder, files):
    import transformers as hf
    from transformers.models.auto.image_processing_auto import AutoImageProcessor

    model = hf.AutoModel.from_pretrained(folder)
    pixels = AutoImageProcessor.from_pretrained(folder, backend="pil")(open_upright(files), return_tensors="pt")
    output = model(pixels.pixel_values.float())
    is_resnet = model.config.model_type == "resnet"
    return (output.pooler_output.flatten(1) if is_resnet else output.last_hidden_state[:, 0]).tolist()


@pytest.mark.long
@pytest.mark.parametrize(("kind", "settings"), PROCESSORS)
def test_transformers_models_agree(kind, settings, tmp_path):
    hf = pytest.importorskip("transformers")
    torch = pytest.importorskip("torch")
    config = {
        "resnet": hf.ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1]),
        "vit": hf.ViTConfig(**SIZES),
        "dinov2": hf.Dinov2Config(image_size=518, hidden_size=16, num_hidden_layers=1, num_attention_heads=2),
    }[kind]
    torch.manual_seed(0)
    model = hf.AutoModel.from_config(config)
    for tensor in model.parameters():
        tensor.data += 0.2 * torch.randn_like(tensor)
    model.save_pretrained(tmp_path / "model")
    (tmp_path / "model" / "preprocessor_config.json").write_text(json.dumps(settings))
    files = make_files()[-1:] if settings.get("size") == 560 else make_files()
    expected = embed_with_transformers(tmp_path / "model", files)
    np.testing.assert_allclose(pretrained.load(tmp_path / "model").encode(files), expected, rtol=1e-4, atol=1e-4)
    resized = pretrained.load(tmp_path / "model", image_size=None if kind == "vit" else 56)
    resized.export(tmp_path / "export")
    expected = embed_with_transformers(tmp_path / "export", files)
    np.testing.assert_allclose(resized.encode(files), expected, rtol=1e-4, atol=1e-4)


def embed_with_timm(name, files, **overrides):
    import timm
    import torch

    model = timm.create_model(name, pretrained=True, num_classes=0).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model, overrides))
    with torch.no_grad():
        return model(torch.stack([transform(image) for image in open_upright(files)])).numpy()


@pytest.mark.long
def test_published_timm_resnet_agrees(tmp_path):
    pytest.importorskip("timm")
    from huggingface_hub import hf_hub_download
    from safetensors.numpy import load_file

    name = "timm/resnet18.a1_in1k"
    files = make_files()
    encoder = pretrained.load(name)
    expected = embed_with_timm(f"hf-hub:{name}", files)
    np.testing.assert_allclose(encoder.encode(files), expected, atol=1e-4)
    encoder.export(tmp_path / "export")
    assert pretrained.load(tmp_path / "export").processor == encoder.processor
    # transformers reads the export, but floors the offset of the crop.
    pretrained.load(name, image_size=64).export(tmp_path / "small")
    floored = ImageProcessor(64, 67, 3)(files)
    actual = pretrained.load(tmp_path / "small").embed_preprocessed(floored)
    np.testing.assert_allclose(actual, embed_with_transformers(tmp_path / "small", files), atol=1e-4)
    # The zoo's ResNet-18 reads timm's tensor names by separate code.
    tensors = load_file(hf_hub_download(name, "model.safetensors"))
    model = nn.Model(nn.zoo.resnet18(encoder.in_shape, 1000), nn.MSE(), encoder.in_shape)
    params = np.zeros(model.layout.size, np.float32)
    nn.copy_matching_weights(model.layout, params, tensors)
    x = (encoder.processor(files[:1]) / 255 - IMAGENET["image_mean"]) / IMAGENET["image_std"]
    logits = expected[:1] @ tensors["fc.weight"].T + tensors["fc.bias"]
    np.testing.assert_allclose(model.predict_raw(params, x), logits, atol=1e-3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("architecture", "settings", "size"),
    [
        ("resnet50", {"input_size": (3, 48, 48), "crop_mode": "squash", "interpolation": "lanczos"}, None),
        ("resnet18", {"crop_pct": 0.95, "interpolation": "bilinear", "mean": (0.5,), "std": (0.3,)}, 384),
    ],
)
def test_timm_settings_are_applied(architecture, settings, size, tmp_path):
    timm = pytest.importorskip("timm")
    pytest.importorskip("torch").manual_seed(0)
    model = timm.create_model(architecture, pretrained_cfg_overlay=settings, zero_init_last=False)
    timm.models._hub.save_for_hf(model, tmp_path, safe_serialization=True)
    files = make_files()[-2:]
    expected = embed_with_timm(f"local-dir:{tmp_path}", files, img_size=size)
    actual = pretrained.load(tmp_path, image_size=size).encode(files)
    np.testing.assert_allclose(actual, expected, atol=1e-4 * expected.max())


@pytest.mark.parametrize(
    "change",
    [
        {"do_resize": False},
        {"image_processor_type": "DetrImageProcessor"},
        {"auto_map": {"AutoImageProcessor": "own.Processor"}},
        {"size": {"shortest_edge": 16, "longest_edge": 32}},
        {"size": {"height": 16, "width": 32}, **BIT},
        {"size": {"shortest_edge": 16}, "image_processor_type": "ViTImageProcessor"},
        {"crop_size": 32, **BIT},
        {"crop_pct": 1.5},
        {"pad_size": 32, "do_pad": True, "crop_size": 16, **BIT},
        {"resample": 9},
        {"image_mean": [0.5, 0.5]},
    ],
)
def test_processor_settings_that_cannot_be_applied_are_rejected(change, tmp_path):
    file = shutil.copytree(GOLDEN / "resnet", tmp_path / "model") / "preprocessor_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    with pytest.raises(ConfigError, match=rf"{next(iter(change))}\)? in preprocessor_config|crop_size or crop_pct"):
        pretrained.load(tmp_path / "model")


@pytest.mark.parametrize(
    "change", [{"crop_mode": "border"}, {"input_size": [1, 8, 8]}, {"input_size": [3, 8, 16]}, {"custom_load": True}]
)
def test_timm_settings_that_cannot_be_applied_are_rejected(change, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"architecture": "resnet18", "pretrained_cfg": change}))
    with pytest.raises(ConfigError, match=f"{next(iter(change))} in pretrained_cfg"):
        pretrained.load(tmp_path)

"""ResNet (He et al. 2016), in the formats of transformers and of timm."""

from __future__ import annotations

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    CHANNELS_LAST,
    Architecture,
    Config,
    Layout,
    Network,
    TensorMapping,
    require_supported_options,
)
from sparkdl.pretrained.timm import convert_tensor_name

BATCH_NORM = {"gamma": "weight", "beta": "bias", "mean": "running_mean", "var": "running_var"}


def _build(config: Config) -> Network:
    require_supported_options(
        config, num_channels=3, hidden_act="relu", downsample_in_first_stage=False, downsample_in_bottleneck=False
    )
    mappings = list[TensorMapping]()

    def build_conv_batch_norm(
        path: str, layer_index: int, module: str, filters: int, kernel: int, stride: int
    ) -> list[nn.Layer]:
        """Build a convolution with BatchNorm, and map their parameters to Hugging Face tensor names."""
        norm, source = f"{path}batch_norm_{layer_index + 1}", f"{module}.normalization"
        mapping = TensorMapping(f"{path}conv2d_{layer_index}/W", (f"{module}.convolution.weight",), CHANNELS_LAST)
        mappings.append(mapping)
        mappings.extend(TensorMapping(f"{norm}/{name}", (f"{source}.{tensor}",)) for name, tensor in BATCH_NORM.items())
        return [nn.Conv2D(filters, kernel, stride, kernel // 2, bias=False), nn.BatchNorm()]

    channels = config["embedding_size"]
    layers = [*build_conv_batch_norm("", 0, "embedder.embedder", channels, 7, 2), nn.ReLU(), nn.MaxPool2D(3, 2, 1)]
    for stage, (width, depth) in enumerate(zip(config["hidden_sizes"], config["depths"], strict=True)):
        for i in range(depth):
            path, module = f"residual_{len(layers)}", f"encoder.stages.{stage}.layers.{i}"
            stride, body, shortcut = 2 if stage and not i else 1, list[nn.Layer](), None
            convs = [(width, 3, stride), (width, 3, 1)]
            if config["layer_type"] == "bottleneck":
                convs = [(width // 4, 1, 1), (width // 4, 3, stride), (width, 1, 1)]
            for j, conv in enumerate(convs):
                body += [*build_conv_batch_norm(f"{path}/body/", len(body), f"{module}.layer.{j}", *conv), nn.ReLU()]
            if stride > 1 or channels != width:
                projection = build_conv_batch_norm(f"{path}/shortcut/", 0, f"{module}.shortcut", width, 1, stride)
                shortcut = nn.Sequential(projection)
            layers += [nn.Residual(nn.Sequential(body[:-1]), shortcut), nn.ReLU()]
            channels = width
    return nn.Sequential([*layers, nn.GlobalAvgPool()]), mappings


ARCHITECTURE = Architecture(
    "ResNetModel",
    "resnet.",
    "image",
    _build,
    takes_lora=False,
    model_type="resnet",
    classifier=lambda _: Layout(output="classifier.1"),
    processor="ConvNext",
    is_strict=False,
    rename=convert_tensor_name,
)

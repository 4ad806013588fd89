"""Model zoo: builder functions `(in_shape, classes, ...) -> Layer` that output logits.

Image models accept any number of channels. ImageNet architectures switch to a stem without downsampling if an image
side is under 64 pixels. Their documented parameter counts assume RGB input and 1,000 classes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from sparkdl.nn.layer import Layer
from sparkdl.nn.zoo.alexnet import alexnet
from sparkdl.nn.zoo.cnn import cnn, fast_cnn, lenet5
from sparkdl.nn.zoo.densenet import densenet121, densenet169, densenet201
from sparkdl.nn.zoo.googlenet import googlenet
from sparkdl.nn.zoo.inception import inception_v3
from sparkdl.nn.zoo.lists import list_gru, list_lstm, list_transformer
from sparkdl.nn.zoo.mlp import mlp
from sparkdl.nn.zoo.mobilenet import mobilenet_v1
from sparkdl.nn.zoo.resnet import (
    resnet18,
    resnet20,
    resnet32,
    resnet34,
    resnet44,
    resnet50,
    resnet56,
    resnet101,
    resnet110,
    resnet152,
)
from sparkdl.nn.zoo.sequence import lstm_classifier, transformer_classifier
from sparkdl.nn.zoo.tables import dcn_v2, deepfm, dlrm, ft_transformer, wide_deep
from sparkdl.nn.zoo.tabular import tabular
from sparkdl.nn.zoo.unet import unet
from sparkdl.nn.zoo.vgg import vgg11, vgg11_bn, vgg13, vgg13_bn, vgg16, vgg16_bn, vgg19, vgg19_bn

__all__ = [
    "alexnet",
    "cnn",
    "dcn_v2",
    "deepfm",
    "densenet121",
    "densenet169",
    "densenet201",
    "dlrm",
    "fast_cnn",
    "ft_transformer",
    "googlenet",
    "inception_v3",
    "lenet5",
    "list_gru",
    "list_lstm",
    "list_transformer",
    "lstm_classifier",
    "mlp",
    "mobilenet_v1",
    "resnet18",
    "resnet20",
    "resnet32",
    "resnet34",
    "resnet44",
    "resnet50",
    "resnet56",
    "resnet101",
    "resnet110",
    "resnet152",
    "tabular",
    "transformer_classifier",
    "unet",
    "vgg11",
    "vgg11_bn",
    "vgg13",
    "vgg13_bn",
    "vgg16",
    "vgg16_bn",
    "vgg19",
    "vgg19_bn",
    "wide_deep",
]

ZOO: Mapping[str, Callable[..., Layer]] = {name: globals()[name] for name in __all__}

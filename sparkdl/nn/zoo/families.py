"""The inputs that each network of the zoo takes."""

from __future__ import annotations

CLICK_NETWORKS = ("wide_deep", "deepfm", "dcn_v2", "dlrm")
TABLE_NETWORKS = ("mlp", *CLICK_NETWORKS, "ft_transformer", "list_gru", "list_lstm", "list_transformer")
SEQUENCE_NETWORKS = ("lstm_classifier", "transformer_classifier")
SMALL_IMAGE_NETWORKS = ("cnn", "fast_cnn", "lenet5", "resnet20", "resnet32", "resnet44", "resnet56", "resnet110")
PIXEL_NETWORKS = ("unet",)  # with outputs for each pixel
IMAGENET_FAMILIES = ("alexnet", "densenet", "googlenet", "inception", "mobilenet", "resnet", "vgg")
MAX_IMAGE_SIDE = 224  # pixels; of those families, and of networks from outside the zoo


def get_image_side(network: str | None) -> int | None:
    """Return the default limit on an image's shorter side, in pixels, or None if this is not an image network."""
    if network in SMALL_IMAGE_NETWORKS:
        return 64
    if network in PIXEL_NETWORKS:
        return 128
    return MAX_IMAGE_SIDE if network is not None and network.startswith(IMAGENET_FAMILIES) else None

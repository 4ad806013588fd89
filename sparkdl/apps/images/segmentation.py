"""Semantic segmentation: each pixel belongs to one class."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data import DataInfo
from sparkdl.data.spec import SEGMENTATION as NAME
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import GraphLoss, Layer, Loss, OperatorGraph, PerPixel
from sparkdl.nn.losses.graph import Link
from sparkdl.nn.losses.graph_probing import prefers_true_class, skips_pixels, takes_binary_logits
from sparkdl.nn.zoo.families import PIXEL_NETWORKS
from sparkdl.tasks.analysis import MAX_CLASSES, ErrorAnalysis, choose_colors
from sparkdl.tasks.classification import choose_classes
from sparkdl.tasks.decoders import Decoder, OutputColumns
from sparkdl.tasks.lifecycle import StoredClasses
from sparkdl.tasks.positions import PositionClasses
from sparkdl.train.metrics import MeanIoU

SHOWN_IMAGES = 6
MASK_TYPE = pa.list_(pa.list_(pa.int32()))


class Segmentation(PositionClasses):
    """Predicts class probabilities (H, W, K) from an image. The label is a mask (H, W) of integers."""

    name = NAME
    primary_metric = MeanIoU()  # type: ignore[assignment]
    listed_loss = "softmax_cross_entropy"

    def suggest_network(self, reads_words: bool) -> tuple[str, str] | None:
        return PIXEL_NETWORKS[0], "the label holds masks"

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if len(spec.features) != 1 or spec.columns:
            raise ConfigError(
                f"Segmentation takes one feature column of images, without data.columns; got {list(spec.features)}. "
                'Name that column alone, and use the network "unet".'
            )
        return spec

    def adapt_loss(self, loss: Loss, net: Layer, data: DataInfo) -> tuple[Loss, DataInfo]:
        inner, data = super().adapt_loss(loss, net, data)
        if (whole := PerPixel(inner, channels_first=True)).takes_masks:
            return whole, data
        shape = tuple(net.out_shape(data.shape))
        is_first = shape[1:] == data.target_shape and (net.is_imported or shape[:2] != data.target_shape)
        return PerPixel(inner, channels_first=is_first), data

    def find_mask_shape(self, spec: DataSpec, features: Shape, label: Shape) -> Shape | None:
        if len(label) == 2:
            return label
        return features[:2] if spec.image != "none" else features[-2:]  # files are decoded to the size of the images

    def adopt_mask_loss(self, loss: GraphLoss, spec: DataSpec, *, gives_probabilities: bool) -> Loss:
        shape = cast(OperatorGraph, loss.graph).inputs[0].shape
        channels = math.prod(shape[:-2])
        has_scores = shape[-2:] == loss.target_shape[-2:] and len(shape) <= 3
        if channels > 1:
            has_scores = has_scores and prefers_true_class(loss, channels)
        elif not gives_probabilities:
            has_scores = has_scores and takes_binary_logits(loss)
        if not has_scores:
            raise ConfigError(
                "The loss of a segmentation must take logits (N, classes, H, W) and masks of class indices; got "
                f"another, for the shapes {shape} and {loss.target_shape} per row. Keep the resolution, and call "
                "sigmoid, softmax or one_hot inside the loss."
            )
        if spec.unlabelled is not None and skips_pixels(loss, channels, spec.unlabelled):
            loss = replace(loss, ignore_index=spec.unlabelled)
        elif spec.unlabelled is not None:
            raise ConfigError(
                f"The loss must skip the unlabeled pixels; got one that reads the value {spec.unlabelled}. Pass "
                f"ignore_index={spec.unlabelled} to it, or mask those pixels inside it."
            )
        link: Link = "identity" if gives_probabilities else "softmax" if channels > 1 else "sigmoid"
        return replace(loss, target="classes", link=link, from_logits=True, comparable=True, predicted=None)

    def create_decoder(self, loss: Loss, data: DataInfo, shape: Shape) -> Decoder:
        return MaskDecoder(shape, values=data.classes)

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return np.tile(super().predict_baseline(loss, data, y, w), math.prod(data.target_shape))

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        index = data.encode_stored_labels(y)
        is_known = (index >= 0) | (y == data.spec.unlabelled)
        return np.where(is_known, index, len(data.classes)), is_known.all(axis=(1, 2))

    def draw_labels(self, stored: Array, data: DataInfo) -> Iterable[Array]:
        return choose_colors(len(data.classes))[data.encode_stored_labels(stored)]

    def describe_view(self, data: DataInfo) -> object:
        return data.target_shape, data.spec.resize == "crop", data.spec.crop_fraction or 1

    def describe_stored_classes(self, data: DataInfo) -> StoredClasses | None:
        return StoredClasses(MeanIoU(), data.target_shape, np.array(data.classes))

    def merge_targets(self, datasets: Sequence[DataInfo]) -> DataInfo:
        if len({*map(self.describe_view, datasets)}) > 1:
            raise ConfigError(
                "Segmentation models can be compared only if they predict the same pixels; got different data.shape, "
                "data.resize or data.crop_fraction. Keep those settings, or use a new registry.name."
            )
        return super().merge_targets(datasets)

    def align_outputs(self, z: Array, own: DataInfo, merged: DataInfo) -> Array:
        axis = 3 if z.shape[1:3] == own.target_shape else 1
        return np.moveaxis(super().align_outputs(np.moveaxis(z, axis, 3), own, merged), 3, axis)

    def analyze_errors(self, predicted: Array, y: Array, data: DataInfo) -> ErrorAnalysis:
        actual = data.encode_stored_labels(y)
        chosen = predicted.argmax(axis=3)
        is_labeled = actual >= 0
        count = len(data.classes)
        confusion = np.bincount((actual * count + chosen)[is_labeled], minlength=count**2).reshape(count, count)
        hits = confusion.diagonal()
        unions = confusion.sum(axis=0) + confusion.sum(axis=1) - hits
        colors = choose_colors(count)
        overlaps = [
            (str(data.classes[k]), round(float(hits[k] / unions[k]), 4), f"#{colors[k].tobytes().hex()}")
            for k in np.flatnonzero(unions)
        ]
        summary = {"overlaps": overlaps, "mistakes_title": "Image, actual mask and predicted mask, from worst to best"}
        if count <= MAX_CLASSES:
            summary |= {"classes": list(map(str, data.classes)), "confusion": confusion.tolist(), "unit": "pixels"}
        pixels = is_labeled.sum(axis=(1, 2))
        accuracy = (actual == chosen).sum(axis=(1, 2)) / np.maximum(pixels, 1)
        order = np.argsort(accuracy, kind="stable")
        order = order[pixels[order] > 0]
        shown = order[np.linspace(0, len(order) - 1, min(len(order), SHOWN_IMAGES)).round().astype(int)]
        examples = [{"accuracy": float(accuracy[i]), "masks": colors[np.stack([actual[i], chosen[i]])]} for i in shown]
        return ErrorAnalysis(summary, shown, examples)


@dataclass(frozen=True)
class MaskDecoder(Decoder):
    """Outputs the mask of the most probable classes, which have these `values` in the masks of the training data."""

    values: tuple[Label, ...] = field(kw_only=True)

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        return {"prediction": MASK_TYPE}

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        lists = pa.array(self.decode_labels(y, outputs).ravel(), pa.int32())
        for length in reversed(self.shape[:2]):
            lists = pa.ListArray.from_arrays(np.arange(0, len(lists) + 1, length, dtype=np.int32), lists)
        return {"prediction": lists}

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        masks: Array = np.array(self.values, np.int32)[choose_classes(y, outputs.thresholds)]
        if (is_invalid := np.isnan(y).any(axis=(1, 2, 3))).any():
            masks = masks.astype(object)
            masks[is_invalid] = None
        return masks


SEGMENTATION = Segmentation()

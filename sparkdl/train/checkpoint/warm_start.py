"""Saved weights to start from: those of a model's folder, with what it says of its data, or of a file alone."""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError, ModelFormatError
from sparkdl.nn import Layout, take_weights
from sparkdl.storage.files import Files
from sparkdl.storage.folders import published
from sparkdl.storage.records import read_sealed
from sparkdl.storage.tensors import check_seal, seal, unpack

__all__ = [
    "MODEL",
    "WEIGHTS",
    "Grown",
    "SavedWeights",
    "check_layout",
    "fill",
    "load_weights",
    "read_weights",
]

log = logging.getLogger(__name__)

MODEL, WEIGHTS = "model.json", "weights.safetensors"


class Grown(NamedTuple):
    """What the data of a further training have more of than those of the weights, each as (then, now).

    classes: of the labels, which the last axis of the last layer's parameters counts. values: of categories in a table,
    which the first axis of their vectors' table `E` counts.
    """

    classes: tuple[int, int] = (0, 0)
    values: frozenset[tuple[int, int]] = frozenset()

    def explains(self, name: str, old: tuple[int, ...], new: tuple[int, ...]) -> bool:
        """Whether a parameter's two shapes differ by new classes or values alone, or by both."""
        if len(old) != len(new) or old == new:
            return False
        first = (old[0], new[0]) in self.values and name.endswith("/E")
        last = (old[-1], new[-1]) == self.classes and self.classes[1] > self.classes[0]
        explained = {0} if first else set[int]()
        explained |= {len(old) - 1} if last else set()
        return all(a == b or i in explained for i, (a, b) in enumerate(zip(old, new, strict=True)))


NOTHING = Grown()


class SavedWeights(NamedTuple):
    """Weights by name as they lie at `path`, and their checksum.

    data, net: descriptions where a model's folder has them. A safetensors file alone knows neither the scaling of the
    features nor what the classes were.
    """

    path: str
    tensors: dict[str, Array]
    crc32: int
    data: dict[str, Any] | None = None
    net: dict[str, Any] | None = None

    def fill(self, layout: Layout, params: Array, grown: Grown = NOTHING) -> None:
        """Copy them into params (layout.size,), in place; what is new by `grown` keeps what params holds.

        So does the last layer where a file alone has one for other classes, or none (see `nn.take_weights`).

        Errors: ModelFormatError where the weights belong to another model.
        """
        if self.data is not None:
            fill(params, self.path, self.tensors, layout, grown)
            return
        _check_floats(self.path, {name: self.tensors[name] for name in layout.shapes() if name in self.tensors})
        try:
            found = take_weights(layout, params, self.tensors)
        except ValueError as e:
            raise ModelFormatError(f"{self.path} was written for another model. {e}") from e
        if found.left:
            log.warning("%s: %s. The last layer starts anew.", self.path, found)


def read_weights(files: Files, path: str) -> SavedWeights:
    """The weights in a model's folder or a safetensors file; the file may be torchvision's for a ResNet or VGG.

    Errors: ModelFormatError where there are none, or damaged ones.
    """
    bare = path.endswith(".safetensors")
    folder = path if bare else published(files, path, (MODEL, WEIGHTS))
    name = path if bare else posixpath.join(folder, WEIGHTS)
    try:
        raw, data, net = files.read_bytes(name), None, None
        if not bare and files.exists(posixpath.join(folder, MODEL)):
            text = read_sealed(files, posixpath.join(folder, MODEL))
            check_seal(raw, text["weights"])
            data, net = text["data"], text["net"]
        tensors = unpack(raw)
        if any(tensor.dtype == np.int8 for tensor in tensors.values()):
            raise InvalidValueError("int8 weights are for predictions. Start from the model that they were made of.")
        return SavedWeights(name, tensors, seal(raw)["crc32"], data, net)
    except FileNotFoundError as e:
        raise ModelFormatError(f"There are no weights in {path}: {name} does not exist.") from e
    except (OSError, KeyError, TypeError, ValueError, MemoryError) as e:
        raise ModelFormatError(f"The weights in {name} cannot be read: {e}") from e


def load_weights(files: Files, path: str, layout: Layout, params: Array) -> None:
    """Fill params (layout.size,), in place, with the weights at path. Errors: as `read_weights` and its `fill`."""
    read_weights(files, path).fill(layout, params)


def fill(params: Array, path: str, tensors: Mapping[str, Array], layout: Layout, grown: Grown = NOTHING) -> None:
    """Copy the named tensors into the flat vector, once they are known to be those of the layout."""
    shapes = {name: t.shape for name, t in tensors.items()}
    own = {name: shape for name, shape in layout.shapes().items() if name in shapes}
    there = shapes | {name: shape for name, shape in own.items() if grown.explains(name, shapes[name], shape)}
    names = [*layout.shapes(), *sorted(tensors)]
    check_layout(path, {name: there[name] for name in names if name in there}, layout)
    _check_floats(path, tensors)
    for name, view in layout.views(params).items():
        view[tuple(map(slice, tensors[name].shape))] = tensors[name]


def _check_floats(path: str, tensors: Mapping[str, Array]) -> None:
    """Raise ModelFormatError naming the first tensor at path that holds other numbers."""
    for name, tensor in tensors.items():
        if tensor.dtype.kind != "f":
            raise ModelFormatError(f"{path}: weights are floating-point numbers; {name} holds {tensor.dtype}.")


def check_layout(path: str, found: Mapping[str, Iterable[int]], layout: Layout) -> None:
    """Raise ModelFormatError naming the first parameter in which what lies at path differs from the layout."""
    theirs = [(name, tuple(shape)) for name, shape in found.items()]
    for other, own in zip_longest(theirs, layout.shapes().items()):
        if other != own:
            here, there = (f"{p[0]} {p[1]}" if p else "no further parameter" for p in (own, other))
            raise ModelFormatError(
                f"{path} was written for another model: where this one has {here}, it holds {there}. "
                f"Take the configuration it was written with, or another folder."
            )

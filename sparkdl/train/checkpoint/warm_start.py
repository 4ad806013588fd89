"""Loading initial weights from a model folder or a standalone safetensors or PyTorch file."""

from __future__ import annotations

import json
import logging
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, starmap, zip_longest
from typing import Any, NamedTuple, cast

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.labels.mixed import list_output_widths
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError, InvalidValueError, ModelFormatError
from sparkdl.nn import Layout, copy_matching_weights
from sparkdl.nn.layers.tabular import NUMBERS
from sparkdl.nn.transforms.torch_files import TORCH_SUFFIXES, read_state_dict
from sparkdl.storage.files import Files
from sparkdl.storage.outputs import find_complete_folder
from sparkdl.storage.records import read_checksummed_json
from sparkdl.storage.tensors import compute_checksum, from_safetensors, read_metadata, verify_checksum
from sparkdl.storage.upgrade import check_format_version, upgrade

log = logging.getLogger(__name__)

FORMAT_VERSION = 3  # newest model format
MODEL = "model.json"
WEIGHTS = "weights.safetensors"
ENCODERS = "encoders.safetensors"
SCALING = "sparkdl.scaling"  # in the metadata of the weights


class VocabularyGrowth(NamedTuple):
    """The classes, category values and bins that the data has gained since the weights were trained.

    Attributes:
        classes: Old and new number of outputs, which is the last axis of the output layer's parameters.
        values: Old and new size of each enlarged vocabulary, which is the first axis of its embedding table `E`.
        outputs: With several labels, the new position of each old output.
        zeros: The outputs of classes whose logit was implicitly 0, because their label had only two.
        bins: If any numeric column has new bins, the positions of each binned column's edges among its old edges.
    """

    classes: tuple[int, int] = (0, 0)
    values: frozenset[tuple[int, int]] = frozenset()
    outputs: Sequence[int] = ()
    zeros: Sequence[int] = ()
    bins: Sequence[Array] = ()

    @classmethod
    def measure(cls, old: DataInfo, new: DataInfo) -> VocabularyGrowth:
        """Compare the data of a model with that of a model that fine-tunes it."""
        before, after = (len(each.classes or each.spec.tags) for each in (old, new))
        growth = cls((before, after) if before else (0, 0))
        if old.spec.label_tasks and old.spec.label_tasks == new.spec.label_tasks:
            growth = cls._measure_outputs(list_output_widths(old.spec), list_output_widths(new.spec))
        if not (isinstance(old.preprocess, TableEncoder) and isinstance(new.preprocess, TableEncoder)):
            return growth
        pairs = list(zip(old.preprocess.used_features, new.preprocess.used_features, strict=True))
        sizes = [(a.input_spec.size, b.input_spec.size) for a, b in pairs]
        edges = [(a.knots, b.knots) for a, b in cast(Any, pairs) if a.input_spec.bins]
        if not all(starmap(np.array_equal, edges)):
            growth = growth._replace(bins=[np.interp(b, a, np.arange(len(a))) for a, b in edges])
        return growth._replace(values=frozenset((a, b) for a, b in sizes if b > a))

    @classmethod
    def _measure_outputs(cls, old: Sequence[int], new: Sequence[int]) -> VocabularyGrowth:
        starts = list(accumulate(new[:-1], initial=0))
        zeros = [start for start, a, b in zip(starts, old, new, strict=True) if a == 1 < b]
        outputs = [start + (start in zeros) + i for start, width in zip(starts, old, strict=True) for i in range(width)]
        return cls((sum(old), sum(new)), outputs=outputs, zeros=zeros)

    def explains_shape_change(self, name: str, old: tuple[int, ...], new: tuple[int, ...]) -> bool:
        """Return whether the growth accounts for a parameter's change of shape."""
        if len(old) != len(new) or old == new:
            return False
        first = (old[0], new[0]) in self.values and name.endswith("/E")
        last = (old[-1], new[-1]) == self.classes and self.classes[1] > self.classes[0]
        explained = {0} if first else set[int]()
        explained |= {len(old) - 1} if last else set()
        explained |= {1} if self._holds_bins(name) else set()
        return all(a == b or i in explained for i, (a, b) in enumerate(zip(old, new, strict=True)))

    def copy(self, name: str, old: Array, new: Array) -> None:
        """Copy a parameter into its grown form, in place. The entries of new classes and values are left as they are.

        A new bin starts with the weights 0, so the network computes what it did when it clipped the column.
        """
        if self._holds_bins(name):
            if len(old) != len(self.bins):
                raise ConfigError(
                    f"To extend the range of a column, one layer must embed all {len(self.bins)} binned columns; got "
                    f"{len(old)} in {name}. Clip the new values to the model's range, or train from scratch."
                )
            new[:, :-1] = 0
            new[:, -1] = old[:, -1]  # of missing values
            for j, edges in enumerate(self.bins):
                overlaps = np.diff((edges[:, None] - np.arange(old.shape[1] - 1)).clip(0, 1), axis=0)
                new[j, : len(overlaps)] = overlaps @ old[j, :-1]
        elif self.outputs and old.shape[-1:] != new.shape[-1:]:
            new[..., self.zeros] = 0
            new[tuple(map(slice, old.shape[:-1]))][..., self.outputs] = old
        else:
            new[tuple(map(slice, old.shape))] = old

    def _holds_bins(self, name: str) -> bool:
        return bool(self.bins) and name.split("/")[-2:] == [NUMBERS, "w"]


NO_GROWTH = VocabularyGrowth()


class SavedWeights(NamedTuple):
    """Named weight tensors read from `path`, with the checksum of their file.

    `data` and `net` are the data and network descriptions from model.json. They are None for a standalone
    file, which records no classes, and a `scaling` of the features only if the fit chose it. `encoders` holds the
    tensors of pretrained encoders.
    """

    path: str
    tensors: dict[str, Array]
    crc32: int
    data: dict[str, Any] | None = None
    net: dict[str, Any] | None = None
    encoders: dict[str, Array] | None = None
    scaling: dict[str, Any] | None = None
    verdict: Mapping[str, Any] | None = None

    def copy_into_params(self, layout: Layout, params: Array, vocabulary_growth: VocabularyGrowth = NO_GROWTH) -> None:
        """Copy the saved weights into the model's flat parameter vector `params`, in place.

        Entries for new classes and category values keep their initial values. So does the output layer if a standalone
        file has none of the right size (see `nn.copy_matching_weights`).

        Raises:
            ModelFormatError: If the weights belong to a different network.
        """
        if self.data is not None:
            copy_tensors_into(params, self.path, self.tensors, layout, vocabulary_growth)
            return
        _check_float_dtypes(self.path, {name: self.tensors[name] for name in layout.shapes() if name in self.tensors})
        try:
            report = copy_matching_weights(layout, params, self.tensors)
        except ValueError as e:
            raise ModelFormatError(f"{self.path} was written for another model. {e}") from e
        if report.unloaded_names:
            inform(log, "%s: %s. The output layer is trained from scratch.", self.path, report)


def is_weights_file(path: str) -> bool:
    """Return whether a path names a standalone file of weights instead of a model folder."""
    return path.endswith((".safetensors", *TORCH_SUFFIXES))


def read_weights(files: Files, path: str) -> SavedWeights:
    """Read the weights of a model folder, or a safetensors, .pt or .pth file, which may be a torchvision ResNet or VGG.

    Raises:
        ModelFormatError: If the weights are missing, corrupt, quantized or in a newer format.
    """
    standalone = is_weights_file(path)
    folder = path if standalone else find_complete_folder(files, path, (MODEL, WEIGHTS))
    name = path if standalone else posixpath.join(folder, WEIGHTS)
    try:
        raw = files.read_bytes(name)
        data = None
        net = None
        encoders = None
        verdict = None
        if not standalone and files.exists(posixpath.join(folder, MODEL)):
            record = read_checksummed_json(files, posixpath.join(folder, MODEL))
            check_format_version(record, FORMAT_VERSION, f"The model in {path}")
            verify_checksum(raw, record["weights"])
            data = upgrade("model", record)["data"]
            net = record["net"]
            verdict = record.get("verdict")
            encoders = read_pretrained_encoders(files, folder, record)
        tensors = read_state_dict(raw) if name.endswith(TORCH_SUFFIXES) else from_safetensors(raw)
        if any(tensor.dtype == np.int8 for tensor in tensors.values()):
            raise InvalidValueError("int8 weights are for predictions only. Start from the unquantized model.")
        scaling = None if name.endswith(TORCH_SUFFIXES) else json.loads(read_metadata(raw).get(SCALING, "null"))
        return SavedWeights(name, tensors, compute_checksum(raw)["crc32"], data, net, encoders, scaling, verdict)
    except FileNotFoundError as e:
        raise ModelFormatError(f"There are no weights in {path}: {name} does not exist.") from e
    except (OSError, KeyError, TypeError, ValueError, MemoryError) as e:
        raise ModelFormatError(f"The weights in {name} cannot be read: {e}") from e


def read_pretrained_encoders(files: Files, folder: str, model_json: Mapping[str, Any]) -> dict[str, Array]:
    """Read the pretrained encoders that model.json lists, if any. Raise ValueError if they are missing or damaged."""
    if "encoders" not in model_json:
        return {}
    path = posixpath.join(folder, ENCODERS)
    if not files.exists(path) or files.size(path) != model_json["encoders"]["size"]:
        raise InvalidValueError(f"{ENCODERS} is missing or incomplete. Copy the whole model folder.")
    data = files.read_bytes(path)
    verify_checksum(data, model_json["encoders"], "encoders")
    return from_safetensors(data)


def copy_tensors_into(
    params: Array,
    path: str,
    tensors: Mapping[str, Array],
    layout: Layout,
    vocabulary_growth: VocabularyGrowth = NO_GROWTH,
) -> None:
    """Check that saved tensors have the model's parameter names and shapes, then copy them into the flat `params`.

    `path` names the tensors' source in error messages. `vocabulary_growth` allows larger shapes for new classes,
    categories and bins.
    """
    shapes = {name: t.shape for name, t in tensors.items()}
    expected = {name: shape for name, shape in layout.shapes().items() if name in shapes}
    grown = [name for name in expected if vocabulary_growth.explains_shape_change(name, shapes[name], expected[name])]
    grown_shapes = shapes | {name: expected[name] for name in grown}
    names = [*layout.shapes(), *sorted(tensors)]
    check_parameter_shapes(path, {name: grown_shapes[name] for name in names if name in grown_shapes}, layout)
    _check_float_dtypes(path, tensors)
    for name, view in layout.view_by_name(params).items():
        vocabulary_growth.copy(name, tensors[name], view)


def _check_float_dtypes(path: str, tensors: Mapping[str, Array]) -> None:
    """Raise ModelFormatError if a tensor does not have a floating-point dtype."""
    for name, tensor in tensors.items():
        if tensor.dtype.kind != "f":
            raise ModelFormatError(f"{path}: weights must be floating-point numbers; {name} holds {tensor.dtype}.")


def check_parameter_shapes(path: str, shapes: Mapping[str, Iterable[int]], layout: Layout) -> None:
    """Raise ModelFormatError naming the first stored parameter whose name or shape differs from the model's."""
    stored_shapes = [(name, tuple(shape)) for name, shape in shapes.items()]
    for stored, expected in zip_longest(stored_shapes, layout.shapes().items()):
        if stored != expected:
            expected_text, stored_text = (f"{p[0]} {p[1]}" if p else "no further parameter" for p in (expected, stored))
            raise ModelFormatError(
                f"{path} was written for another model: the network expects {expected_text}, but the file has "
                f"{stored_text}. Use the network that it was written with, or choose another folder."
            )

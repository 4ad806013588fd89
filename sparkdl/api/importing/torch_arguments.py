"""Importing a PyTorch module for the columns of a fit. This module needs PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl.api.importing.binding import list_declared_shapes
from sparkdl.api.importing.column_types import Column, has_positions, scales_arrays
from sparkdl.data import PaddedTensor, Tensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.interop.torch.binding import Signature, stack_columns
from sparkdl.interop.torch.calling import Arrangement, NoOwnLossError
from sparkdl.interop.torch.capture import FixedLengthError, reject_torchscript
from sparkdl.interop.torch.losses import computes_same_loss, create_token_loss, wrap_own_loss
from sparkdl.interop.torch.modules import ImportedModule, import_for_inputs
from sparkdl.nn.operators.program import Argument, iter_references
from sparkdl.read.io.arrow import get_logical_type, is_list
from sparkdl.tasks.registry import is_fallback_loss, rules_out_classes

PIXELS = "input:pixels"
OTHER_LOSS = 'To call forward without the labels, pass another loss, as in loss="cross_entropy" or loss="mse".'
MIN_EXAMPLE_LENGTH = 3  # an export takes an axis of length 1 for fixed, also after the shift of a language model


def import_module(
    module: Any, spec: DataSpec, features: Sequence[Column], labels: Sequence[Column], loss: Any
) -> tuple[ImportedModule, Any]:
    """Import a module. Also return the loss: the given one, or else the one that the module or its outputs imply.

    Raises:
        ConfigError: If the columns do not suit the arguments of `forward`.
        ValueError: If the module cannot be exported.
    """
    reject_torchscript(module)
    declared = {name for name, kind in spec.columns.items() if isinstance(kind, PaddedTensor)}
    varying = {column.name for column in features if len(set(column.lengths)) > 1} - {*list_declared_shapes(spec)}
    if labels == features or scales_arrays(spec):  # an autoencoder's targets and a scaled array have one shape
        varying.clear()
    return _import_padded(module, spec, _describe_inputs(module, spec, features, declared | varying), labels, loss)


def _import_padded(
    module: Any, spec: DataSpec, inputs: dict[Column, Argument], labels: Sequence[Column], loss: Any
) -> tuple[ImportedModule, Any]:
    """Import a module, with shorter examples if the export fixes their length, as x[:, -20:] does at exactly 20."""
    try:
        return _import_with_loss(module, spec, inputs, labels, loss)
    except FixedLengthError:
        varying = {column: x for column, x in inputs.items() if x.varying_axis is not None}
        shorter = {column: replace(x, shape=(x.shape[0] - 1, *x.shape[1:])) for column, x in varying.items()}
        with suppress(ValueError):
            return _import_with_loss(module, spec, inputs | shorter, labels, loss)
        raise


def _describe_inputs(
    module: Any, spec: DataSpec, features: Sequence[Column], varying: set[str]
) -> dict[Column, Argument]:
    """Describe each column as an input. Lists that are equally long in all first rows are padded to the same length."""
    inputs = {}
    sources: dict[tuple[int, ...], str] = {}
    for column in features:
        x = Argument(column.name, column.shape, column.element)
        if column.name in varying:
            kind = spec.columns.get(column.name)
            padding = kind.padding if isinstance(kind, PaddedTensor) else _find_padding(module, spec, x.name)
            shape = (max(MIN_EXAMPLE_LENGTH, *column.lengths), *column.shape[1:])
            length_of = sources.setdefault(column.lengths, column.name)
            x = replace(x, shape=shape, varying_axis=0, length_of=length_of, padding=float(padding))
        inputs[column] = x
    return inputs


def _find_padding(module: Any, spec: DataSpec, column: str) -> int:
    """Return the padding token of a Hugging Face model for its token ids, and otherwise 0."""
    argument = next((name for name, columns in spec.arguments.items() if columns == (column,)), column).lower()
    tokens = (getattr(getattr(part, "config", None), "pad_token_id", None) for part in module.modules())
    return next((n for n in tokens if isinstance(n, int) and n >= 0), 0) if argument.endswith("input_ids") else 0


def _import_with_loss(
    module: Any, spec: DataSpec, inputs: dict[Column, Argument], labels: Sequence[Column], loss: Any
) -> tuple[ImportedModule, Any]:
    if labels and hasattr(module, "lightning_module"):  # an adapter, which returns the loss of `training_step`
        imported = _bind_and_import(module, spec, inputs, ("labels",), _describe_labels(labels, inputs))
        assert imported.own_loss is not None
        return imported, wrap_own_loss(imported.own_loss, allows_classes=False)
    names = _find_label_arguments(module, spec, labels)
    if names and is_fallback_loss(loss) and labels[0].element != "string":
        imported, own = _import_with_loss(module, spec, inputs, labels, None)
        if imported.own_loss is None:
            return imported, loss
        if computes_same_loss(own, loss):  # an equal built-in loss has metrics, and takes weights
            return _bind_and_import(module, spec, inputs), loss
        return imported, own
    if names and loss is None:
        imported = _import_with_labels(module, spec, inputs, names, _describe_labels(labels, inputs))
    else:
        imported = _bind_and_import(module, spec, inputs)
    if imported.own_loss is not None:
        return imported, wrap_own_loss(imported.own_loss, allows_classes=not rules_out_classes(spec))
    has_tokens = len(labels) == 1 and len(labels[0].shape) == 1 and labels[0].element == "int64"
    has_scores = [len(y.shape) for y in imported.graph.outputs] == [2]
    is_implied = loss is None and has_tokens and has_scores and not rules_out_classes(spec)
    return imported, create_token_loss() if is_implied else loss


def _import_with_labels(
    module: Any, spec: DataSpec, inputs: dict[Column, Argument], names: Sequence[str], label: Argument
) -> ImportedModule:
    """Import a module with its own loss, or without the labels if it computes none from them."""
    try:
        return _bind_and_import(module, spec, inputs, names, label)
    except NoOwnLossError as error:
        failure = error.__cause__
    except InvalidValueError as error:
        raise type(error)(f"{error}\n{OTHER_LOSS}") from error.__cause__
    try:
        imported = _bind_and_import(module, spec, inputs)
    except ValueError as error:
        if failure is not None:
            raise failure from failure.__cause__
        raise ConfigError(
            f"{type(module).__name__} must return a scalar loss if it takes the labels as {', '.join(names)}; got "
            f"none. Return the mean loss and the predictions. A call without the labels failed too: {error}"
        ) from error
    if failure is not None and not any(x.name.removeprefix("input:") in names for x in imported.graph.inputs):
        raise ConfigError(
            f"{type(module).__name__} fails with the labels as {names[0]}. {failure}\n{OTHER_LOSS}"
        ) from failure
    return imported


def _find_label_arguments(module: Any, spec: DataSpec, labels: Sequence[Column]) -> tuple[str, ...]:
    """Return the arguments of `forward` that are named after the label columns, or else `labels` if there is one."""
    free = Signature(module).named.keys() - {*spec.features, *spec.arguments}
    strings = [get_logical_type(column.arrow_type) for column in labels if column.element == "string"]
    if spec.tags or any(is_list(kind) or rules_out_classes(spec) for kind in strings):
        return ()
    if free >= set(spec.label_columns):
        return spec.label_columns
    return ("labels",) if "labels" in free else ()


def _describe_labels(labels: Sequence[Column], inputs: dict[Column, Argument]) -> Argument:
    dtype = "float" if any(column.element == "float" for column in labels) else "int64"
    label = Argument("the labels", (len(labels),) if len(labels) > 1 else labels[0].shape, dtype)
    varying = {column: x for column, x in inputs.items() if x.varying_axis is not None}
    if len(labels) > 1 or not varying or not has_positions(labels[0], list(varying)):
        return label
    like = next((x for column, x in varying.items() if column.lengths == labels[0].lengths), [*varying.values()][-1])
    return replace(label, shape=like.shape[:1], varying_axis=0, length_of=like.length_of, padding=float(LABEL_PADDING))


def _bind_and_import(
    module: Any,
    spec: DataSpec,
    inputs: dict[Column, Argument],
    label_names: Sequence[str] = (),
    label: Argument | None = None,
) -> ImportedModule:
    """Import a module with one argument per column or group, or else with all columns as one tensor or one dict."""
    signature = Signature(module, label_names)
    columns = list(inputs.values())
    images = []
    if spec.image != "none":
        height, width, channels = columns[0].shape
        images = signature.arrange_as_one([Argument(PIXELS, (channels, height, width))])
    arrangements = images + signature.arrange_columns(columns, spec.arguments)
    if len(columns) > 1 and not any(x.shape for x in columns) and not spec.arguments:
        stacked = stack_columns(columns)
        dtype = "float" if scales_arrays(spec) else stacked.dtype
        arrangements += signature.arrange_as_one([replace(stacked, shape=spec.shape or stacked.shape, dtype=dtype)])
    is_bound = bool(arrangements)
    arrangements += signature.arrange_as_one(columns, {x.name: i for i, x in enumerate(columns)})
    if label is not None:
        arrangements = [Arrangement([*given, label], call) for given, call in arrangements]
    fixed = {PIXELS, *(name for name, kind in spec.columns.items() if isinstance(kind, Tensor | PaddedTensor))}
    rule = (
        f"data.features must name one column per argument of {signature.text}; got {', '.join(spec.features)}. Several "
        "scalar columns can stand for a single argument; otherwise, group the columns in data.arguments."
    )
    if not arrangements:
        raise ConfigError(rule)
    try:
        imported = import_for_inputs(module, arrangements, fixed)
    except ValueError as error:
        if is_bound:
            raise
        raise ConfigError(f"{rule} A dict of the columns failed too: {error}") from error
    imported.takes_channels_first = bool(images) and imported.graph.inputs[0].shape == images[0].inputs[0].shape
    if not hasattr(module, "lightning_module"):  # a step may leave a part of its batch unused
        _reject_swallowed_columns(imported, signature, spec)
    return imported


def _reject_swallowed_columns(imported: ImportedModule, signature: Signature, spec: DataSpec) -> None:
    graph = imported.graph
    read = {name for step in (*graph.steps, *graph.training_steps) for name in iter_references(step.args)}
    unread = {x.name.removeprefix("input:") for x in graph.inputs if x.name not in read}
    if names := [name for name in spec.features if name in unread and name not in signature.named]:
        raise ConfigError(
            f"Each feature needs an argument of {signature.text}, which ignores {', '.join(names)}. Remove such "
            "columns from data.features, or bind them in data.arguments."
        )

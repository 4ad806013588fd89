"""Fitting a PyTorch module: importing it, and choosing a `DataSpec` that leaves its inputs and targets unchanged."""

from __future__ import annotations

import functools
import inspect
import logging
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.logs import question
from sparkdl._base.typing import Label
from sparkdl.api.importing.binding import (
    check_feature,
    check_preprocessing,
    declare_inputs,
    describe_onnx_network,
    keep_integers,
    list_declared_shapes,
    recognize_images,
    take_channels_last,
)
from sparkdl.api.importing.column_types import Column, describe_columns, has_positions, read_unscaled_rows
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.config.choices import INFERRED_ARGUMENTS, ModelConfig, allow_model_function_import, find_model_builder
from sparkdl.data import PaddedTensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError, InvalidValueError, reraise_as
from sparkdl.fitting.arguments.function_losses import (
    convert_loss,
    is_foreign_loss,
    resolve_position_loss,
    takes_whole_masks,
)
from sparkdl.fitting.arguments.labels import resolve_mask_loss, resolve_multilabel_target
from sparkdl.fitting.arguments.settings import FitSettings, resolve_loss
from sparkdl.fitting.arguments.torch._labels import follow_label_names
from sparkdl.fitting.arguments.torch._tasks import describe_step_loss, keep_function_task, needs_probabilities
from sparkdl.nn import BinaryCrossEntropy, GraphLoss, Layer, Loss, OperatorGraph, Sigmoid, Softmax, SoftmaxCrossEntropy
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.keras_types import reject_keras_model
from sparkdl.nn.losses.function import FunctionLoss
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module, list_overrides
from sparkdl.nn.transforms.channel_order import takes_channels_first
from sparkdl.nn.transforms.logits import split_final_activation
from sparkdl.read.io.arrow import is_list
from sparkdl.tasks.registry import choose_task, is_fallback_loss, predicts_probabilities, takes_classes, takes_logits
from sparkdl.train.metrics import AUC, Accuracy

log = logging.getLogger(__name__)

LIBRARIES = ("torch.", "sparkdl.")  # whose losses imply their task
BATCH_RULE = "A step gets a tuple of the features followed by the label, or a dict by column name."


class Adapted(NamedTuple):
    """The spec, settings and classes of a fit after the PyTorch import, and the `ImportedModule`, if there is one."""

    spec: DataSpec
    settings: FitSettings
    classes: Sequence[Label] | None
    module: Any = None


def import_network_and_loss(
    data: Any, spec: DataSpec, settings: FitSettings, classes: Sequence[Label] | None, *, is_plain: bool = False
) -> Adapted:
    """Convert a PyTorch module to an operator graph, and a PyTorch loss or a loss function to a `Loss`.

    With `is_plain`, which a resumed run may need, a `LightningModule` is imported as a plain module. The form of the
    model's predictions then depends only on the loss function, not on the labels or metrics.

    Raises:
        ConfigError: If the network, the loss and the columns do not suit each other.
        DataError: If a column has a type that a module cannot take.
        ValueError: If the module cannot be exported.
    """
    module = build_module(settings.net, classes, settings.training.seed)
    spec, graph = _find_imported_graph(settings.net, spec)
    if settings.loss is None and _outputs_one_probability(settings.net) and resolve_loss(spec, None) is None:
        settings = replace(settings, loss=BinaryCrossEntropy())
    if module is None:
        _reject_module_options(spec, graph)
        settings = replace(settings, loss=resolve_mask_loss(spec, settings.loss))
    if is_lightning_module(module) and not is_plain:
        return _adapt_to_lightning(data, Adapted(spec, settings, classes), module)
    if module is not None or graph is not None:
        return _adapt_to_graph(data, Adapted(spec, settings, classes), module, graph, keeps_task=not is_plain)
    if is_foreign_loss(settings.loss):
        labels = [] if data is None else describe_columns(data, spec, spec.label_columns, {})
        loss = convert_loss(settings.loss, spec, labels, classes)
        gives_values = isinstance(loss, FunctionLoss) and not (takes_classes(loss) or takes_logits(loss))
        if gives_values and needs_probabilities(spec, (), settings.metrics):
            raise ConfigError(
                "The loss function of a classifier must take class indices; got one that does not. If it takes one "
                'logit per label of 0 or 1, set data.task to "multilabel".'
            )
        settings = replace(settings, loss=loss)
    return Adapted(spec, settings, classes)


def _adapt_to_lightning(data: Any, arguments: Adapted, module: Any) -> Adapted:
    """Import a `LightningModule` with its `training_step` as the loss, or only `forward` if the user passes a loss."""
    from sparkdl.interop.torch.lightning.predicting import list_batch_hooks

    spec, settings = arguments[:2]
    methods = list_overrides(module)
    name = type(module).__name__
    is_default = settings.loss is choose_task(spec, None).default_loss or is_fallback_loss(settings.loss)
    if "training_step" in methods and (settings.loss is None or is_default):
        try:
            return _adapt_to_step(data, arguments, module)
        except DataError:
            raise
        except ValueError as error:
            raise ConfigError(
                f"The training_step of {name} cannot be imported. {error}\n{BATCH_RULE} To train forward with another "
                'loss instead, pass that loss, as in loss="mse".'
            ) from error
    if "forward" not in methods:
        raise ConfigError(f"A loss takes the outputs of forward, but {name} lacks it. Define forward, or pass no loss.")
    if skipped := [*list_batch_hooks(module), *{"predict_step"}.intersection(methods)]:
        raise ConfigError(
            f"With a loss, {name} trains and predicts with forward alone, which would skip {skipped[0]}. Move that "
            "method's work to forward, or compute the loss in training_step and pass none."
        )
    adapted = _adapt_to_graph(data, arguments, module, None)
    adapted.module.unused = []
    return adapted


def _adapt_to_step(data: Any, arguments: Adapted, module: Any) -> Adapted:
    """Import the whole `training_step`, or else its statements up to the loss. Raise ValueError if both fail."""
    from sparkdl.interop.torch.lightning.training import TrainingStep

    if not getattr(module, "automatic_optimization", True):
        raise ConfigError("It uses manual optimization.")
    if arguments.spec.weight is not None:
        raise ConfigError("It returns one number, to which data.weight cannot apply.")
    for stops_at_loss in (False, True):
        step = TrainingStep(module, arguments.spec, stops_at_loss)
        try:
            adapted = _adapt_to_graph(data, arguments, step.module, None, step=step)
        except ValueError as error:
            if step.error is not None:
                raise InvalidValueError(str(step.error)) from error
            if stops_at_loss or isinstance(error, DataError):
                raise
        else:
            break
    adapted.module.unused = step.unused
    adapted.module.step = step
    return adapted


def _find_imported_graph(net: Any, spec: DataSpec) -> tuple[DataSpec, OperatorGraph | None]:
    """Return the spec for a network that was imported before the fit, and the graph that its columns must match."""
    record = get_import_record(net)
    if record is None:
        return spec, net if isinstance(net, OperatorGraph) else None
    if record.warning:
        question(log, "%s", record.warning)
    if record.is_whole:
        return describe_onnx_network(record, spec)
    return spec if spec.target_mean is not None else replace(spec, standardize_target=False), None


def _outputs_one_probability(net: Any) -> bool:
    """Return whether a network comes from an ONNX file that ends in the sigmoid of one unit."""
    record = get_import_record(net)
    return record is not None and record.outputs == ((1,),) and split_final_activation(net)[1] == Sigmoid()


def _check_final_activation(net: Any, loss: Loss | None) -> None:
    """Raise ConfigError if the loss would replace the softmax of an ONNX network by sigmoids, or the reverse."""
    activation = split_final_activation(net)[1]
    if activation is None or (loss is not None and not predicts_probabilities(loss)):
        return
    applies_softmax = loss is None or takes_classes(loss) or _normalizes_outputs(loss)
    if isinstance(activation, Softmax) and not applies_softmax:
        raise ConfigError(
            "A network that ends in a softmax needs one class per row; got independent labels. Pass the classes, "
            'as in y.argmax(1), with the loss "cross_entropy".'
        )
    if isinstance(activation, Sigmoid) and applies_softmax:
        raise ConfigError(
            "A network that ends in a sigmoid needs labels of 0 and 1; got classes. Map the labels to 0 and 1, and use "
            'the loss "binary_cross_entropy".'
        )


def _normalizes_outputs(loss: Loss) -> bool:
    """Return whether a loss's predictions sum to 1 over the outputs, as those of soft-label cross-entropy do."""
    return bool(np.isclose(loss.to_predictions(np.ones((1, 2))).sum(), 1))


def _reject_module_options(spec: DataSpec, graph: OperatorGraph | None) -> None:
    """Raise ConfigError for the data options that need a PyTorch module, in a fit that has none."""
    if spec.arguments:
        raise ConfigError("data.arguments binds columns to a PyTorch module, but the network is none. Remove it.")
    padded = [name for name, kind in spec.columns.items() if isinstance(kind, PaddedTensor)]
    if padded and not (graph and graph.pads_inputs):
        raise ConfigError(
            f'The kind "padded_tensor" needs a PyTorch module; {padded[0]!r} has it. Use "sequence" or "categories".'
        )


def _adapt_to_graph(
    data: Any, arguments: Adapted, module: Any, graph: OperatorGraph | None, step: Any = None, keeps_task: bool = True
) -> Adapted:
    """Return the fit's arguments with the columns and the loss adapted to the operator graph `graph`.

    If `graph` is None, `module` is imported first. `step` is the `TrainingStep` that `module` runs, if any. If
    `keeps_task` is false, an imported loss is not checked for being a classification loss.
    """
    spec, settings, classes, _ = arguments
    if data is not None and get_import_record(settings.net) is None:
        spec = recognize_images(data, spec, graph)
    features, labels = _describe_features_and_labels(data, spec)
    is_mask = any(label.is_mask for label in labels)
    is_function = callable(settings.loss) and not getattr(settings.loss, "__module__", "").startswith(LIBRARIES)
    has_string_lists = any(label.element == "string" and is_list(label.arrow_type) for label in labels)
    if (step is not None and spec.label and not is_mask) or (is_function and has_string_lists):
        spec = resolve_multilabel_target(data, spec, None)[0]  # the tags give the labels their shape
        features, labels = _describe_features_and_labels(data, spec) if spec.tags else (features, labels)
    if step is not None and spec.label is None and spec.image != "none":  # the targets are zeros
        labels = [labels[0]._replace(shape=())]
    imported = None
    given = settings.loss
    if graph is None:
        from sparkdl.api.importing.torch_arguments import import_module

        # Masks have a default loss, which a module's `labels` argument does not replace.
        stated = SoftmaxCrossEntropy() if is_mask and given is None else given
        imported, given = import_module(module, spec, features, labels, stated)
        graph = imported.graph
    if is_mask and step is None and not takes_whole_masks(given, _count_channels(graph)):
        given = resolve_position_loss(spec, given)
    loss: Any = given
    if is_foreign_loss(given):
        are_padded = graph.has_varying_outputs and len(labels) == 1 and has_positions(labels[0], features)
        loss = convert_loss(given, spec, labels, classes, graph, imported and imported.outputs, are_padded)
    if step is not None:
        loss = describe_step_loss(loss, spec, labels, imported, step, settings)
    elif imported is not None and is_foreign_loss(given) and keeps_task:
        is_declared = needs_probabilities(spec, labels, settings.metrics)
        loss = keep_function_task(given, loss, spec, labels, imported, is_declared)
    loss = resolve_loss(spec, loss)
    _check_loss(loss, spec, graph)
    if not is_foreign_loss(given):
        _check_final_activation(settings.net, loss)
    _check_label_lengths(loss, features, labels)
    if imported is not None:
        imported.attach_loss(given, loss)
        if isinstance(loss, GraphLoss) and loss.link == "last_softmax":
            loss = replace(loss, class_names=imported.label_names)
        elif imported.label_names and classes is None and [column.element for column in labels] == ["string"]:
            spec, classes = follow_label_names(data, spec, loss, imported.label_names)
            imported.label_names = classes or imported.label_names  # in the letter case of the data
        graph, settings = _complete_import(imported, data, spec, settings, features)
    if loss is None:
        _check_default_loss(graph)
    if is_mask and isinstance(loss, GraphLoss):
        channels = math.prod(graph.outputs[0].shape[:-2])
        if classes is None and channels > 1:  # one channel takes any two values, such as 0 and 255
            classes = list(range(channels))
    elif classes is None:
        classes = get_label_kind(spec).imply_classes(partial(_count_channels, graph))
        if classes is None and len(labels) == 1 and takes_classes(loss):
            classes = _list_class_indices(labels[0], loss, graph)
    predictions = loss and loss.infer_prediction_shape(graph.out_shape(graph.in_shape))
    is_binary = predicts_probabilities(loss) and math.prod(predictions or ()) == 1
    metrics = settings.metrics or ((Accuracy(), AUC()) if is_binary else ())
    # The outputs keep their units, but the scales of several labels balance their losses.
    has_scales = spec.standardize_target and bool(spec.label_tasks)
    spec = replace(spec, standardize_target=has_scales, arguments={})  # the graph has bound the columns
    record = get_import_record(settings.net)
    if (imported or record) and settings.training.dtype == "float32":
        spec = keep_integers(spec, features, graph, record is not None and record.needs_exact_integers)
    spec = declare_inputs(spec, features, graph, settings.training.dtype)
    net = settings.net if record else graph
    return Adapted(spec, replace(settings, net=net, loss=loss, metrics=metrics), classes, imported)


def _describe_features_and_labels(data: Any, spec: DataSpec) -> tuple[list[Column], list[Column]]:
    """Return the feature and the label columns. The labels of an autoencoder are its features."""
    if data is None:
        raise ConfigError("A PyTorch module is imported for the columns of its training data. Set data.train.")
    check_preprocessing(spec)
    columns = describe_columns(data, spec, [*spec.features, *spec.label_columns], list_declared_shapes(spec))
    features = [check_feature(column, spec) for column in columns[: len(spec.features)]]
    labels = columns[len(spec.features) :]
    task = choose_task(spec, None)
    if labels and (shape := task.find_mask_shape(spec, features[0].shape, labels[0].shape)) is not None:
        labels = [labels[0]._replace(element="int64", shape=shape, is_mask=True)]
    targets = features if task.copies_features else labels
    if not targets:
        raise ConfigError('A PyTorch module needs targets; got no label. Name one, or set task="autoencoder".')
    return features, targets


def _check_label_lengths(loss: Loss | None, features: Sequence[Column], labels: Sequence[Column]) -> None:
    if getattr(loss, "pads_targets", False) and all(labels[0].lengths != column.lengths for column in features):
        raise ConfigError(
            f"Each position needs one label, but the lists in {labels[0].name!r} differ in length from those of the "
            "features. Give -100 to the positions that have none."
        )


def _complete_import(
    imported: Any, data: Any, spec: DataSpec, settings: FitSettings, features: Sequence[Column]
) -> tuple[OperatorGraph, FitSettings]:
    """Return the graph to train and the settings with the module's dtype. Prepare `imported` for its verification."""
    graph = imported.graph
    if imported.takes_channels_first:
        graph, imported.plain_net = (take_channels_last(g, features[0].shape) for g in (graph, imported.plain_net))
    if imported.is_double and settings.training.precision != "bfloat16":
        settings = replace(settings, training=replace(settings.training, dtype="float64"))
    if settings.training.dtype == "float32" and not graph.pads_inputs:
        imported.read_raw_rows = functools.partial(read_unscaled_rows, data, spec, features)
    return graph, settings


def _check_default_loss(graph: OperatorGraph) -> None:
    if math.prod(graph.out_shape(graph.in_shape)) == 1 or len(graph.outputs) > 1:
        raise ConfigError(
            f"The default loss needs one score per class, but the outputs have the shapes "
            f'{[y.shape for y in graph.outputs]} per row. Name a loss, such as "binary_cross_entropy" or "mse".'
        )


def _count_channels(graph: OperatorGraph) -> int:
    shape = graph.out_shape(graph.in_shape)
    return shape[0 if takes_channels_first(graph, shape) else -1]


def _check_loss(loss: Loss | None, spec: DataSpec, graph: OperatorGraph) -> None:
    if spec.weight is not None and getattr(loss, "is_batch_mean", False):
        raise ConfigError('With data.weight, the loss must return one value per row; got one. Use reduction="none".')
    if graph.has_varying_outputs and not isinstance(loss, GraphLoss):
        raise ConfigError(
            "Outputs that vary in length need one PyTorch loss or function, such as torch.nn.CrossEntropyLoss(); got "
            f"{'none' if loss is None else type(loss).__name__}. Pass one, or pool the outputs."
        )


def build_module(net: Any, classes: Sequence[Label] | None, seed: int) -> Any:
    """Return `net` if it is a PyTorch module, the module that it builds if it is a class or a factory, or else None."""
    if is_torch_module(net):
        return net
    if (factory := find_factory(net, classes)) is None:
        return None
    if (torch := sys.modules.get("torch")) is None:  # the factory may import PyTorch itself
        built = factory()
        reject_keras_model(built)
        return build_module(net, classes, seed) if is_torch_module(built) else None
    from sparkdl.interop.torch.isolation import LOCK

    with LOCK, torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(seed)
        built = factory()
    reject_keras_model(built)
    return built if is_torch_module(built) else None


def find_factory(net: Any, classes: Sequence[Label] | None) -> Callable[[], Any] | None:
    """Return a function that builds the network without the data, unless `net` is a builder that needs them."""
    config = getattr(net, "__self__", None)  # set if the builder is `ModelConfig.build_network`
    if not isinstance(config, ModelConfig):
        is_function = callable(net) and not isinstance(net, Layer)
        return net if is_function and (_declares_module(net) or not _can_bind(net, (), 1)) and _can_bind(net) else None
    if config.function is None:
        return None
    builder = find_model_builder(config, allow_model_function_import(config))
    parameters = inspect.signature(builder).parameters
    takes_data = any(name in INFERRED_ARGUMENTS or p.kind is p.VAR_KEYWORD for name, p in parameters.items())
    if takes_data and not _declares_module(builder):
        return None
    counted = {"classes": len(classes)} if classes and "classes" in parameters else {}
    factory = functools.partial(builder, **counted, **config.args)
    if not _can_bind(factory):
        raise ConfigError(
            f"[model] {config.function} is built before the data are read, so it cannot take in_shape, and takes "
            "classes only if data.classes lists them. Give those arguments defaults or other names."
        )

    def build() -> Any:
        with reraise_as(ConfigError, f"[model] {config.function}", TypeError, ValueError):
            return factory()

    return build


def _declares_module(builder: Any) -> bool:
    """Return whether a callable is a module class, or is annotated to return a module."""
    builder = getattr(builder, "func", builder)
    if (torch := sys.modules.get("torch")) is None:
        return False
    result = builder if isinstance(builder, type) else getattr(builder, "__annotations__", {}).get("return")
    if isinstance(result, str):
        first, *rest = result.split(".")
        start = getattr(builder, "__globals__", {}).get(first)
        result = functools.reduce(lambda owner, name: getattr(owner, name, None), rest, start)
    return isinstance(result, type) and issubclass(result, torch.nn.Module)


def _can_bind(function: Callable[..., Any], *args: Any) -> bool:
    try:
        inspect.signature(function).bind(*args)
    except TypeError, ValueError:
        return False
    return True


def _list_class_indices(label: Column, loss: Loss | None, graph: OperatorGraph) -> Sequence[Label] | None:
    """Return the labels 0, 1, ... of the outputs in the label column's type, or None if the labels are not numbers."""
    shape = graph.out_shape(graph.in_shape)
    count = max(2, (shape if loss is None else loss.infer_prediction_shape(shape))[0])
    if label.element == "bool" and count == 2:
        return [False, True]
    if label.element == "string" and getattr(loss, "ignore_index", None) in range(count):
        raise ConfigError(f"ignore_index needs integer labels, but column {label.name!r} holds strings. Remove it.")
    if label.element in ("string", "other"):
        return None
    return [float(k) if label.element == "float" else k for k in range(count)]

"""Building a network for the data: its input layers, its output size and its loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from typing import Any

from sparkdl._base.inputs import Input, Inputs
from sparkdl.columns.kinds.sparse_vectors import has_vector_numbers
from sparkdl.config.choices import MODULE_FACTORY_RULE
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.nn import (
    Embedding,
    FunctionLoss,
    Graph,
    Layer,
    Loss,
    MemberDense,
    MemberMean,
    Model,
    Sequential,
    TableEmbedding,
)
from sparkdl.nn.bags import get_first_bag
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.keras_types import reject_keras_model
from sparkdl.nn.layers.text_readers import TextReader
from sparkdl.nn.losses.basic import OutputShapeError
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.nn.transforms.logits import split_final_activation
from sparkdl.tasks.registry import applies_activation, get_task
from sparkdl.train import Metric, MetricSet


def build_model(net: Any, loss: Loss, metrics: Sequence[Metric], info: DataInfo) -> tuple[Model, MetricSet, DataInfo]:
    """Return the model, its metrics and the data description, without target scaling if the model cannot use it.

    Raises:
        ConfigError: If the network, loss or metrics do not fit the data.
    """
    # Programs pass `model.model.net` without its loss, since the default network of such vectors used to be linear.
    has_members = isinstance(net, Sequential) and any(isinstance(last, MemberDense) for last in net.layers[-1:])
    if has_members and has_vector_numbers(info.spec.columns) and not isinstance(loss, MemberMean):
        loss = MemberMean(loss)
    task = get_task(info, loss)
    try:
        source = _drop_imported_activation(net) if applies_activation(loss) else net
        built = build_network(source, info, task.count_outputs(loss, info))
        choose_input_recipe(info).check_network(built, info)
        loss, info = task.adapt_loss(loss, built, info)
        if isinstance(loss, FunctionLoss):
            loss = loss.for_network(built, info.shape, info.target_shape)
        model = Model(built, loss, info.shape)
        task.check_output_shape(loss, model.out_shape, info)
        if info.threshold is not None and not task.takes_threshold(model, info):  # unlike the initial model
            info = replace(info, threshold=None)
        chosen = tuple(metrics) or task.choose_metrics(loss)
        return model, MetricSet(loss, chosen, model.out_shape, positive=info.positive), info
    except ValueError as e:
        labels = f" The {len(info.classes)} classes are {info.labels.label_preview}." if info.labels else ""
        reason = str(e)
        if isinstance(e, OutputShapeError) and getattr(net, "is_imported", False):  # no layer can be appended to it
            reason = f"{e.problem} Make it return the shape (N, {e.units})."
        problem = f"The model does not fit the data, whose samples have shape {info.shape}"
        raise ConfigError(f"{problem}: {reason}{labels}") from e


def _drop_imported_activation(net: Any) -> Any:
    """Make a network from an ONNX file, or a function that builds one, output logits."""
    if isinstance(net, Layer):
        return split_final_activation(net)[0]
    return lambda shape, outputs: split_final_activation(net(shape, outputs))[0]


def build_network(net: Any, info: DataInfo, outputs: int) -> Layer:
    """Build the network. For tabular data, prepend a layer that embeds the columns unless the network has one."""
    shape = info.shape
    bins = {part.name: part.bins for part in getattr(shape, "parts", ()) if part.bins}
    net = _add_bins(net, bins) if bins and isinstance(net, Layer) else net
    built = net if isinstance(net, Layer) else net(shape, outputs)
    reject_keras_model(built)
    if is_torch_module(built):
        raise ConfigError(MODULE_FACTORY_RULE)
    record = get_import_record(built)
    if built.reads_raw_inputs or (record is not None and record.is_whole):
        return built
    inputs = choose_input_recipe(info)
    first = get_first_bag(built)
    while isinstance(first, Sequential) and first.layers:
        first = first.layers[0]
    if (
        not isinstance(shape, Inputs)
        or isinstance(first, TableEmbedding | TextReader)
        or (isinstance(first, Embedding) and [first.size] == [part.size for part in shape.parts])
        or (isinstance(first, Graph) and first.inputs)
    ):
        return inputs.adapt_network(built, info)
    embedding = inputs.adapt_network(TableEmbedding(shape.parts), info)
    rest = net if isinstance(net, Layer) else net(embedding.out_shape(shape), outputs)
    return Sequential((embedding, *(rest.layers if isinstance(rest, Sequential) else (rest,))))


def _add_bins(value: Any, bins: Mapping[str, int]) -> Any:
    """Return a network or a part of it, with the `bins` that fine-tuning has added to the inputs that it declares."""
    if isinstance(value, Input):
        return replace(value, bins=bins[value.name]) if 0 < value.bins < bins.get(value.name, 0) else value
    if type(value) in (tuple, list):
        items = [_add_bins(item, bins) for item in value]
        return value if all(new is old for new, old in zip(items, value, strict=True)) else type(value)(items)
    if not is_dataclass(value) or isinstance(value, type):
        return value
    parts = {each.name: _add_bins(getattr(value, each.name), bins) for each in fields(value) if each.init}
    changes = {name: part for name, part in parts.items() if part is not getattr(value, name)}
    return replace(value, **changes) if changes else value


def drop_input_layer(net: Sequential, info: DataInfo) -> Sequence[Layer]:
    """Return a network's layers without the one that `build_network` would put before them."""
    rest = net.layers[1:]
    return rest if rest and build_network(Sequential(rest), info, 1) == net else net.layers

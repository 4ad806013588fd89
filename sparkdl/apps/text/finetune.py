"""Fine-tuning of pretrained encoders: initial weights and frozen parameters."""

from __future__ import annotations

import glob
import json
import logging
import math
import operator
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._base.counting import RowCounter, show_count
from sparkdl._base.logs import inform
from sparkdl._base.text import format_names
from sparkdl._base.typing import Array, Shape
from sparkdl.apps.text.linear_probe import fit_linear_probe
from sparkdl.backends.base import Backend, BroadcastRef, Shards
from sparkdl.columns.text.encoders import list_pretrained_features
from sparkdl.data import DataInfo, ShardHandle, ShardReader
from sparkdl.errors import ConfigError
from sparkdl.nn import BinaryCrossEntropy, Layer, Model
from sparkdl.nn.layers.encoders import find_column_encoders, find_encoders
from sparkdl.nn.transforms.features import find_linear_head, remove_head
from sparkdl.train import FitSpec, TrainState

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder


log = logging.getLogger(__name__)

PROBE_ROWS = 20_000  # most rows whose features the driver collects
# If a pretrained model is the network, a short probe starts the fit as well as a long one.
MIN_PROBE_ROWS = 500
ROWS_PER_OUTPUT = 25
MANY_CLASSES = 20  # a short fit cannot learn an output layer for so many from small weights
ROUND_ROWS = 250  # of each shard between two updates of the progress
MAX_ROUNDS = 20


def list_frozen_encoder_param_globs(net: Layer, in_shape: Shape) -> list[str]:
    """List glob patterns for the pretrained encoder parameters that stay fixed during fine-tuning.

    The patterns match the base weights of encoders that use LoRA, and BatchNorm running statistics.
    """
    patterns = []
    for prefix, (_, layer, shape) in find_encoders(net, in_shape).items():
        specs = layer.declare_params(shape)
        inside = f"{glob.escape(prefix)}*"
        if any("/lora_" in name for name in specs):
            patterns += [inside, f"!{inside}/lora_?"]
        elif not all(spec.trainable for spec in specs.values()):  # a worker's few rows would give poor statistics
            patterns += [f"{inside}/mean", f"{inside}/var"]
    return patterns


def name_encoder_weights(model: Model, encoders: Sequence[Encoder], prefixes: Sequence[str] | None) -> dict[str, Array]:
    """Return the encoders' weights by the model's parameter names. Raise ConfigError if the architectures differ."""
    prefixes = prefixes or list(find_encoders(model.net, model.in_shape))
    shapes = model.layout.shapes()
    weights = {}
    if encoders and len(prefixes) != len(encoders):
        raise ConfigError(
            f"The network must have one encoder per fine-tuned column. {len(encoders)} columns are fine-tuned, but the "
            f"network has {len(prefixes)} encoders. Pass each fine-tuned column to its own nn.TextEncoder or "
            "nn.ImageEncoder, or use the 'tabular' model."
        )
    for prefix, encoder in zip(prefixes, encoders, strict=False):
        for name, value in encoder.weights.items():
            if shapes.get(prefix + name) != value.shape:
                raise ConfigError(
                    f"The layer {prefix.rstrip('/')!r} must have the architecture of {encoder.name!r}, but has no "
                    f"parameter {name} of shape {value.shape}. Build it with that encoder's to_finetuning_layer."
                )
            weights[prefix + name] = value
    return weights


def check_input_order(net: Layer, info: DataInfo) -> None:
    """Raise ConfigError if a Graph's encoder would read a different column than its input's name says."""
    names = {column: name for column, (_, name) in find_column_encoders(net, info.shape).items()}
    if column := next((column for column, name in names.items() if name != column), None):
        order = [names.get(feature, feature) for feature in info.spec.features]
        fix = f"Set data.features = {json.dumps(order)}, or list" if {*order} == {*info.spec.features} else "List"
        raise ConfigError(
            f"A Graph's inputs must be in the order of the features; its input {names[column]!r} would receive the "
            f"column {column!r}. {fix} the inputs in the order {', '.join(info.spec.features)}."
        )


def match_columns_to_encoders(net: Layer, info: DataInfo) -> list[str]:
    """Return the parameter prefix of the encoder layer that reads each fine-tuned column, in column order."""
    tuned = {f.column.name: f.kind.get_encoder() for f in list_pretrained_features(info) if f.kind.is_fine_tuned}
    readers = find_column_encoders(net, info.shape)
    owners = dict[str, str]()  # the first column of each layer
    for column, encoder in tuned.items():
        if column not in readers:
            raise ConfigError(
                f"The fine-tuned column {column!r} must be the only input of an encoder node. List the Graph's inputs "
                f"in the order of the features, {', '.join(info.spec.features)}, and give this one the shape "
                f"{encoder.in_shape}."
            )
        prefix, _ = readers[column]
        first = owners.setdefault(prefix, column)
        if (tuned[first].revision, tuned[first].net) != (encoder.revision, encoder.net):
            raise ConfigError(
                f"The columns {first!r} and {column!r} share a layer, so they need the same encoder and pooling; got "
                f"{tuned[first].name!r} and {encoder.name!r}. Give each column its own layer."
            )
    if unused := [prefix for prefix in find_encoders(net, info.shape) if prefix not in owners]:
        raise ConfigError(
            f"The network must have one encoder per fine-tuned column, but {unused[0].rstrip('/')!r} is an extra one. "
            "Pass each fine-tuned column to one nn.TextEncoder or nn.ImageEncoder, or use the 'tabular' model."
        )
    return [readers[column][0] for column in tuned]


def keep_checkpoint_pairing(
    net: Layer, info: DataInfo, matched: list[str], recorded: Sequence[str] | None
) -> list[str]:
    """Return the encoder layer that each column had in a checkpoint, and warn if that differs from `matched`.

    Checkpoints omit frozen weights, so each layer must get the same ones again. Layers are named by their
    prefixes. If none are `recorded`, the columns are paired with the layers in forward order.
    """
    used = list(recorded or find_encoders(net, info.shape))
    if used == matched or sorted(used) != sorted(matched):
        return matched
    revisions = [feature.revision for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned]
    if dict(zip(used, revisions, strict=True)) != dict(zip(matched, revisions, strict=True)):
        inform(
            log,
            "the checkpoint's run gave a fine-tuned column the pretrained weights of another column, because the "
            "Graph's nodes are in another order than the features. It continues with them; train from scratch to "
            "correct this",
        )
    return used


def fit_output_layer(
    fit_spec: FitSpec, run: TrainState, encoders: Sequence[Encoder], shards: Shards, backend: Backend
) -> None:
    """Fit the final Dense layer in place on the pretrained encoders' outputs (linear probing), if it is trainable.

    A checkpoint's own output layer is kept instead if it predicts the fit's classes.
    The gradients of a random output layer would distort the encoders (Kumar et al. 2022, arXiv:2202.10054). If the
    head's `Layout.is_probed` is false, a layer for fewer than `MANY_CLASSES` classes gets small random weights instead.
    """
    model = fit_spec.model
    head = find_linear_head(fit_spec.model.net)
    views = model.layout.view_by_name(run.params)
    if not encoders or not {f"{head}W", f"{head}b"} <= views.keys():
        return
    layer = encoders[0].output_layer
    if kept := select_own_outputs(fit_spec.info, encoders[0], model.loss):
        views[f"{head}W"][...], views[f"{head}b"][...] = kept
        return
    if layer is not None:
        old = format_names(list(map(str, layer.labels)))
        label = fit_spec.info.spec.label_name
        inform(log, "the head of %s predicts %s, so a new head is trained for %r", encoders[0].name, old, label)
    if len(model.out_shape) != 1:
        return
    from sparkdl.pretrained import heads

    layout = heads.get_layout(encoders[0].configs["config.json"], encoders[0].head)
    if layout and not layout.is_probed and 0 < len(fit_spec.info.classes) < MANY_CLASSES:
        W = views[f"{head}W"]
        W[...] = np.random.default_rng(fit_spec.training.seed).normal(0, heads.INITIAL_STD, W.shape)
        return
    limit = min(PROBE_ROWS, max(MIN_PROBE_ROWS, ROWS_PER_OUTPUT * model.out_shape[0]))
    stride = math.ceil(fit_spec.info.train_rows / (limit if encoders[0].head else PROBE_ROWS))
    rows = len(range(0, fit_spec.info.train_rows, stride))
    log.info("fitting the output layer on %s rows before fine-tuning", f"{rows:,}")
    rounds = min(MAX_ROUNDS, math.ceil(rows / (ROUND_ROWS * len(shards.handles))))
    batches: dict[tuple[int, int], tuple[Array, ...]] = {}
    counter = RowCounter("fitting the output layer on", rows)
    # A row's rounding depends on the other rows of its batch, and so on the number of shards.
    step = 1 if fit_spec.training.virtual_workers else None
    with backend.share((*remove_head(model, run.params), fit_spec.info)) as broadcast, show_count(counter):
        for k in range(rounds):
            compute = partial(_compute_output_layer_inputs, broadcast, stride, step, slice(k, None, rounds))
            batches |= (found := backend.tree_aggregate(shards, compute, operator.or_, 1))
            counter.tally.add(sum(len(x) for x, _, _ in found.values()))
    x, y, w = (np.concatenate(arrays) for arrays in zip(*map(batches.__getitem__, sorted(batches)), strict=True))
    views[f"{head}W"][...], views[f"{head}b"][...] = fit_linear_probe(model.loss, x, y, w, model.out_shape[0])


def select_own_outputs(info: DataInfo, encoder: Encoder, loss: object = None) -> tuple[Array, Array] | None:
    """Return the weights and the bias of the pretrained head for the fit's classes, or None if it lacks a class.

    Integer classes carry no meaning, so they match only if the head has the same number of classes.
    """
    if (own := encoder.output_layer) is None:
        return None
    labels = info.classes or info.spec.tags
    if len(own.labels) == 1 and own.problem != "regression":  # the logit of a match
        if labels == (0, 1):
            return own.W * [0, 1], own.b * [0, 1]
        return (own.W, own.b) if isinstance(loss, BinaryCrossEntropy) and math.prod(info.target_shape) == 1 else None
    is_named = all(isinstance(each, str) for each in labels)
    if not (labels and (is_named or len(labels) == len(own.labels))):
        return None
    index: dict[Any, int] = {
        label.strip().casefold(): k for k, label in enumerate(own.labels) if isinstance(label, str)
    }
    index |= {label: k for k, label in enumerate(own.labels)}
    kept = [index.get(label, index.get(str(label).strip().casefold() if is_named else None, -1)) for label in labels]
    if -1 in kept or len(set(kept)) < len(kept):
        return None
    return own.W[:, kept], own.b[kept]


def _compute_output_layer_inputs(
    broadcast: BroadcastRef[tuple[Model, Array, DataInfo]],
    stride: int,
    step: int | None,
    chosen: slice,
    shard: ShardHandle,
) -> dict[tuple[int, int], tuple[Array, ...]]:
    """Compute the inputs of the output layer, the targets and the sample weights for the `chosen` batches of a shard.

    The results are keyed by (shard index, start of the batch).
    """
    model, params, info = broadcast.value
    offset = info.get_shard_start_row(shard.part)
    batches: dict[tuple[int, int], tuple[Array, ...]] = {}
    with closing(ShardReader(shard, info)) as reader:
        index = np.arange(-offset % stride, info.train_counts[shard.part], stride)
        step = step or model.choose_inference_batch_size(np.float64)
        for start in range(0, len(index), step)[chosen]:
            x, y, w = reader.read_training_batch(index[start : start + step])
            weights = np.ones(len(y), params.dtype) if w is None else w
            batches[shard.part, start] = model.predict_raw(params, x), y, weights
    return batches

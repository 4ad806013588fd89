"""Target statistics in ONNX.

A category keeps its one input, whose vocabulary gains the values that have only a key. A time gets a second input, its
microseconds, since its sines and its trend are too coarse in float32.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Feature
from sparkdl.columns.kinds.categories import CategoryFeatureEncoder
from sparkdl.columns.kinds.times import NO_TIME
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.columns.time_keys import STEPS, TimeKey
from sparkdl.columns.vocabulary import FIRST, MISSING, UNSEEN, Vocabulary
from sparkdl.data import Time
from sparkdl.data.stats.cell_sums import GROUP_SHIFT, KEY_SHIFTS
from sparkdl.interop.onnx.common import INT64, ExportedTensor
from sparkdl.interop.onnx.writer import GraphWriter

TIME_INPUT = "{}:microseconds"


def list_exported_features(encoder: TableEncoder) -> list[Feature]:
    """List the features that are ONNX inputs, with the vocabularies in which callers look up their values."""
    keys = {} if encoder.statistics is None else encoder.statistics.vocabularies
    return [
        CategoryFeatureEncoder(f.column, _join(f, keys[f.column.name])) if f.column.name in keys else f
        for f in encoder.used_features
    ]


def describe_time_inputs(encoder: TableEncoder) -> dict[str, dict[str, Any]]:
    """Return the sidecar's entries for the second inputs of times."""
    entry = {"kind": "microseconds", "dtype": "int64", "missing": NO_TIME}
    return {
        TIME_INPUT.format(name): entry | {"column": name, "zone": cast(Time, encoder.column_kinds[name]).zone or None}
        for name in ([] if encoder.statistics is None else encoder.statistics.time_columns)
    }


def emit_target_statistics(writer: GraphWriter, encoder: TableEncoder) -> None:
    """Add the input of any target statistics to `writer.parts`, and make values without an embedding unseen there."""
    if encoder.statistics is None:
        return
    features = {feature.column.name: feature for feature in encoder.features}
    keys = []
    for name, vocabulary in encoder.statistics.vocabularies.items():
        values = _join(features[name], vocabulary).values
        positions = pc.index_in(values, vocabulary.values).fill_null(UNSEEN - FIRST).to_numpy()
        indices = np.arange(FIRST + len(values))
        embedded = np.where(indices < features[name].input_spec.size, indices, UNSEEN)
        tables = {"keys": np.concatenate([[MISSING, UNSEEN], FIRST + positions]), "indices": embedded}
        x = writer.parts[name]
        weights = (writer.add_weight(f"{name}/{kind}", table) for kind, table in tables.items())
        key, writer.parts[name] = (writer.add_node("Gather", [weight, x.name], x.shape) for weight in weights)
        keys.append(key)
    times = {name: writer.add_input(TIME_INPUT.format(name), (1,), INT64) for name in encoder.statistics.time_columns}
    keys += [_emit_time_key(writer, key, times[key.column]) for key in encoder.statistics.times]
    writer.parts[encoder.statistics.input_spec.name] = _emit_lookup(writer, encoder.statistics, keys)


def _emit_time_key(writer: GraphWriter, key: TimeKey, times: ExportedTensor) -> ExportedTensor:
    """Add the nodes of `TimeKey.encode`. A missing time gets the key of an unseen one, which finds the same inputs."""

    def emit(op: str, x: ExportedTensor, constant: int) -> ExportedTensor:
        return writer.add_node(op, [x.name, writer.add_int_constant(constant)], (1,))

    lowest = NO_TIME + 1 if key.cycle else key.start
    highest = -lowest if key.cycle else key.start + STEPS * key.step - 1
    bounds = [emit("GreaterOrEqual", times, lowest).name, emit("LessOrEqual", times, highest).name]
    is_known = writer.add_node("And", bounds, (1,))
    elapsed = emit("Mod", times, key.cycle) if key.cycle else emit("Sub", times, key.start)
    keys = emit("Add", emit("Div", elapsed, key.step), FIRST)
    return writer.add_node("Where", [is_known.name, keys.name, writer.add_int_constant(UNSEEN)], (1,))


def _join(feature: Feature, keys: Vocabulary) -> Vocabulary:
    """Return a feature's vocabulary followed by the other values of `keys`."""
    assert isinstance(feature, CategoryFeatureEncoder)
    counts = pa.table({"value": keys.values, "count": np.ones(len(keys.values), np.int64)})
    return Vocabulary.fit(counts, initial_vocabulary=feature.vocabulary)


def _emit_lookup(writer: GraphWriter, statistics: TargetStatistics, keys: Sequence[ExportedTensor]) -> ExportedTensor:
    """Add a binary search that converts the int64 keys (N, 1) of each column to the network input."""
    groups = len(statistics.groups)
    cells, values = statistics.list_totals()

    def add_constant(name: str, array: Array) -> str:
        return writer.add_weight(f"{statistics.input_spec.name}/{name}", array)

    def emit(op: str, *operands: str, axis: int | None = None) -> str:
        return writer.add_node(op, operands, (groups,), axis=axis).name

    zero = writer.add_int_constant(0)
    padded = emit("Concat", emit("Mul", keys[0].name, zero), *(key.name for key in keys), axis=1)
    wanted = add_constant("groups", np.arange(groups) << GROUP_SHIFT)
    for columns, shift in zip(itertools.zip_longest(*statistics.groups, fillvalue=0), KEY_SHIFTS, strict=False):
        indices = emit("Gather", padded, add_constant(f"columns_{shift}", np.array(columns)), axis=1)
        wanted = emit("Add", wanted, emit("Mul", indices, writer.add_int_constant(1 << shift)))
    table = add_constant("cells", cells)
    at = emit("Mul", wanted, zero)
    remaining = len(cells)
    while half := remaining // 2:
        middle = emit("Add", at, writer.add_int_constant(half))
        at = emit("Where", emit("LessOrEqual", emit("Gather", table, middle), wanted), middle, at)
        remaining -= half
    at = emit("Where", emit("Equal", emit("Gather", table, at), wanted), at, zero)
    found = writer.add_node("Gather", [add_constant("values", values), at], (groups, values.shape[1]))
    flat = writer.reshape(found, (groups * values.shape[1],))
    # The fold and the keys are too small to matter, so zeros replace them.
    pads = writer.add_int_constant(0, 1 + len(keys), 0, 0)
    return writer.add_node("Pad", [flat.name, pads], statistics.input_spec.shape)

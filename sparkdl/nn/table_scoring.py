"""Fast inference for large batches with a `tabular` network.

The first layer is a sum of one term per column. Most columns have few distinct values in a batch, so their terms are
computed once per value and then looked up. The distinct values are found once for all bagged networks. The `Members`
layer is folded into the weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, cast

import numpy as np

from sparkdl._base.distinct import apply_to_distinct_rows, find_distinct_rows
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.nn.containers.sequential import Concat, Sequential, assign_layer_names
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.batch_ensemble import MemberDense, Members
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.shape import Reshape
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.ops.member_networks import UNIT_MULTIPLE, Affine, run_members
from sparkdl.ops.scratch import allocate_aligned

MIN_ROWS = 512  # fewer do not repay folding and packing the weights
MAX_ROWS = 8192  # of a chunk
MAX_VALUES = 1 << 20  # of the inputs that are searched for duplicate rows, and of a chunk's embeddings
MIN_REPEATS = 8  # rows per distinct value of a column that is looked up
MAX_OUTPUTS = 32  # for more, the last layer is faster as a matrix product
LAYERS = [TableEmbedding, Members, Dense, ReLU, Dense, ReLU, MemberDense]
FUSED_LAYERS = [TableEmbedding, Dense, Reshape, *LAYERS[3:]]  # after `fuse_for_inference`


@dataclass(frozen=True)
class TableScorer:
    """Computes the outputs of a `tabular` network. `bags` has each bag's embedding and the names of its layers."""

    bags: Sequence[tuple[TableEmbedding, Sequence[str]]]
    is_bagged: bool

    @classmethod
    def match(cls, net: Layer) -> TableScorer | None:
        """Return the scorer of a network, or None if the network has another structure."""
        branches: Sequence[Layer] = (net,)
        if is_bagged := type(net) is Sequential and list(map(type, net.layers)) == [Concat, Reshape]:
            branches = cast(Any, net).layers[0].branches
        bags = []
        for branch in branches:
            layers: Any = assign_layer_names(branch.layers) if type(branch) is Sequential else ()
            named = {name: layer for name, layer in layers if type(layer) is not Dropout}
            if list(map(type, named.values())) not in (LAYERS, FUSED_LAYERS):
                return None
            embedding, *front, _, second, _, last = named.values()
            first = next(layer for layer in front if type(layer) is Dense)
            shape = Sequential(front).out_shape(embedding.out_shape(Inputs(embedding.inputs)))
            is_square = shape[1:] == (second.units,) and not second.units % UNIT_MULTIPLE
            if not (is_square and first.bias and second.bias and last.units <= MAX_OUTPUTS):
                return None
            bags.append((embedding, [name for name, layer in named.items() if type(layer) is not ReLU]))
        return cls(bags, is_bagged) if len({embedding.inputs for embedding, _ in bags}) == 1 else None

    def score(self, p: Params, x: Array) -> Array:
        """Return the outputs (N, members, bags * C) for the encoded rows x, with the network's parameters p."""
        width = max(embedding.out_shape(x.shape[1:])[0] for embedding, _ in self.bags)
        score = partial(_apply_to_chunks, partial(self._score_chunk, p), min(MAX_ROWS, MAX_VALUES // width))
        return _apply_to_chunks(partial(apply_to_distinct_rows, score), MAX_VALUES // x.shape[1], x)

    def _score_chunk(self, p: Params, x: Array) -> Array:
        columns = [at for _, at in Inputs(self.bags[0][0].inputs).iter_column_slices()]
        repeated = {}
        for j, column in enumerate(self.bags[0][0].inputs):
            if (column.size or column.bins) and (found := _find_repeated_values(x[:, columns[j]])):
                repeated[j] = found
        starts = np.cumsum([0, *(len(positions) for positions, _ in repeated.values())])
        index = np.empty((len(x), len(repeated)), np.int64)
        values = np.zeros((np.diff(starts).max(initial=0), x.shape[1]), x.dtype)  # each column lists its own
        for i, (j, (positions, codes)) in enumerate(repeated.items()):
            index[:, i] = starts[i] + codes
            values[: len(positions), columns[j]] = x[positions, columns[j]]
        varying = set(range(len(columns))) - repeated.keys()
        outputs = []
        for bag, (embedding, names) in enumerate(self.bags):
            own = p["concat_0"][f"sequential_{bag}"] if self.is_bagged else p
            vectors, *front, second, last = (own.get(name, {}) for name in names)
            W, b = _separate_members(len(last["W"]), *front)
            embedded = embedding.forward(vectors, values, Ctx(keep=False))[0].astype(W.dtype, copy=False)
            tables = allocate_aligned((len(W), starts[-1], W.shape[2]), W.dtype)
            for j, (start, stop) in zip(repeated, pairwise(starts), strict=True):
                at = embedding.locate_output(j)
                np.matmul(embedded[: stop - start, at], W[:, at], out=tables[:, start:stop])
            rest, inputs = embedding.embed_some_columns(vectors, x, varying)
            layers = (W[:, inputs], b), (second["W"], second["b"]), (last["W"], last["b"])
            outputs.append(run_members(rest.astype(W.dtype, copy=False), index, tables, *layers))
        return np.concatenate(outputs, axis=2)


def _separate_members(members: int, first: Params, second: Params) -> Affine:
    """Return the weights (K, D, H) and biases (K, H) of `Members` and `Dense`, or of a wide `Dense` and `Reshape`."""
    if "r" in first:
        return first["r"][:, :, None] * second["W"], np.tile(second["b"], (members, 1))
    return first["W"].reshape(len(first["W"]), members, -1).swapaxes(0, 1), first["b"].reshape(members, -1)


def _find_repeated_values(column: Array) -> tuple[Array, Array] | None:
    """Return `find_distinct_rows(column)`, or None if the column has too many distinct values.

    The first rows are checked first, because they usually suffice to rule a column out.
    """
    for rows in column[: len(column) // (MIN_REPEATS - 1)], column:
        positions, codes = find_distinct_rows(rows)
        if MIN_REPEATS * len(positions) > len(column):
            return None
    return positions, codes


def _apply_to_chunks(function: Callable[[Array], Array], most: int, x: Array) -> Array:
    """Apply `function` to nearly equal chunks of x with at most `most` rows each, and concatenate the results."""
    return np.concatenate([function(chunk) for chunk in np.array_split(x, math.ceil(len(x) / max(most, 1)))])

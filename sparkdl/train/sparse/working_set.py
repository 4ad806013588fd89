"""The working set of a sparse step: the embedding rows that it looks up, plus all dense parameters.

The working set forms a small model that is trained like any other, so the cost of a step does not depend on the table
sizes. Unused rows do not change. For plain SGD and AdaGrad this equals a dense update; momentum and weight decay are
applied lazily, only when a row is looked up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from itertools import pairwise

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn import Layout, Model
from sparkdl.nn.layout import ParameterSegment, view_segment
from sparkdl.optim.blocks import norm
from sparkdl.train.config import FitSpec
from sparkdl.train.sparse.bag_lookups import find_used_embedding_rows, remap_embedding_indices
from sparkdl.train.sparse.embedding_tables import SparseEmbeddings
from sparkdl.train.state import TrainState
from sparkdl.train.step.partial_result import PartialResult
from sparkdl.train.step.vector import StepVector
from sparkdl.train.update import ParameterShard, StepStats, apply_update, get_optimizer_at, prepare_optimizer_step
from sparkdl.train.weight_average import update_average

MAX_GATHERED = 2_000_000  # with more dense parameters, copying them costs more than one optimizer call per table


@dataclass(frozen=True, eq=False)
class EmbeddingWorkingSet:
    """A reduced model with only the embedding rows that a step uses, plus all non-embedding parameters.

    Args:
        whole: The full model.
        tables: The model's sparsely updated embedding tables.
        rows: Sorted indices of the selected embedding rows, numbered as if all tables were concatenated.
    """

    whole: Model
    tables: SparseEmbeddings
    rows: Array

    @classmethod
    def from_samples(cls, whole: Model, tables: SparseEmbeddings, samples: Iterable[Array]) -> EmbeddingWorkingSet:
        """Build a reduced model that keeps only the embedding rows that the samples look up.

        Args:
            whole: The full model.
            tables: The model's sparsely updated embedding tables.
            samples: Minibatches of network inputs.
        """
        samples = [whole.compute_embedding_indices(x) for x in samples]
        has_bags = any(x.dtype == object for x in samples)
        rows = find_used_embedding_rows(tables, samples) if has_bags else tables.find_used_rows(samples)
        return cls(whole, tables, rows)

    @classmethod
    def without_rows(cls, whole: Model, tables: SparseEmbeddings) -> EmbeddingWorkingSet:
        """Build a reduced model that has only the non-embedding parameters.

        Args:
            whole: The full model.
            tables: The model's sparsely updated embedding tables.
        """
        return cls(whole, tables, np.empty(0, np.int64))

    def union_with_rows(self, rows: Sequence[Array]) -> EmbeddingWorkingSet:
        """Return a copy of this selection of embedding rows, extended with the given rows.

        Args:
            rows: Arrays of row indices, numbered as if all embedding tables were concatenated.
        """
        return EmbeddingWorkingSet(self.whole, self.tables, reduce(np.union1d, rows, self.rows))

    @cached_property
    def reduced_model(self) -> Model:
        """The model with only the selected embedding rows. Pass its inputs through `remap_sample_indices` first."""
        sizes = {name: len(rows) for name, rows in self._embedding_rows_by_parameter.items()}
        return self.whole.without_index_arithmetic(frozenset(sizes)).with_resized_embeddings(sizes)

    @property
    def layout(self) -> Layout:
        """Parameter names, shapes and offsets of the model that has only the selected embedding rows."""
        return self.reduced_model.layout

    def remap_sample_indices(self, x: Array) -> Array:
        """Renumber the embedding indices in x (N, ...) to refer to the selected rows instead of the full tables.

        Args:
            x: Inputs of the full model.

        Returns:
            A renumbered copy of x.
        """
        tables = self.tables
        if x.dtype == object:
            return remap_embedding_indices(tables, self.rows, x)
        flat = x.reshape(len(x), math.prod(x.shape[1:])).copy()
        offsets = self.table_start_offsets[tables.table_number_by_input]
        indices = tables.to_global_indices(self.whole.compute_embedding_indices(x))
        flat[:, tables.index_input_positions] = np.searchsorted(self.rows, indices) - offsets
        return flat.reshape(x.shape)

    def gather_from_full_vector(self, whole: Array, *, out: Array | None = None) -> Array:
        """Copy the selected embedding rows and all non-embedding values out of a full-model vector.

        Args:
            whole: Flat parameter or optimizer state vector of the full model.
            out: Buffer to write to. By default a new array is allocated.

        Returns:
            The corresponding flat vector of the reduced model.
        """
        trained = whole.size == self.whole.layout.num_trainable
        size = self.layout.num_trainable if trained else self.layout.size
        own = np.empty(size, whole.dtype) if out is None else out[:size]
        for local, full, rows in self._iter_reduced_and_full_views(own, whole):
            if rows is None:
                local[...] = full
            else:
                np.take(full, rows, axis=0, out=local, mode="clip")  # "clip" avoids a buffered copy
        return own

    def scatter_into_full_vector(self, own: Array, whole: Array) -> None:
        """Write the selected embedding rows and all non-embedding values back into a full-model vector, in place.

        Args:
            own: Flat vector of the reduced model, as returned by `gather_from_full_vector`.
            whole: Flat vector of the full model.
        """
        for local, full, rows in self._iter_reduced_and_full_views(own, whole):
            full[... if rows is None else rows] = local

    def gather_state(self, state: Mapping[str, Array]) -> dict[str, Array]:
        """Apply `gather_from_full_vector` to an optimizer state. Its step count "t" is shared instead.

        Args:
            state: Vectors of the full model, by name.

        Returns:
            The vectors of the reduced model.
        """
        return {name: slot if name == "t" else self.gather_from_full_vector(slot) for name, slot in state.items()}

    def scatter_state(self, own: Mapping[str, Array], state: Mapping[str, Array]) -> None:
        """Apply `scatter_into_full_vector` to an optimizer state, in place.

        Args:
            own: The result of `gather_state`.
            state: Vectors of the full model, by name.
        """
        for name in state.keys() - {"t"}:
            self.scatter_into_full_vector(own[name], state[name])

    def apply_optimizer_step(
        self,
        fit_spec: FitSpec,
        run: TrainState,
        sums: StepVector,
        taken: Array | None = None,
        length: Callable[[Array], float] = norm,
    ) -> StepStats:
        """Apply an optimizer step to the selected embedding rows and all non-embedding parameters, in place.

        Args:
            fit_spec: The specification of the fit.
            run: The training state to update.
            sums: Gradients of those parameters, summed over all workers.
            taken: The result of `gather_from_full_vector(run.params)`, if already available. Overwritten.
            length: Computes the global gradient norm from the gradient of those parameters.

        Returns:
            The loss, learning rate and gradient norm of the step.
        """
        params = run.params
        slots = run.opt_state
        own = ParameterShard(slice(0, self.layout.num_trainable), self.layout.trainable_segments, length)
        dense = sum(place.stop - place.start for place in self._non_embedding_slices)
        if dense > MAX_GATHERED and not sums.batch_norm_sums.size:
            in_place = replace(own, step=partial(self._run_optimizer_in_place, fit_spec, run))
            return apply_update(fit_spec, run, sums, own=in_place)
        run.params = self.gather_from_full_vector(params) if taken is None else taken
        run.opt_state = self.gather_state(slots)
        try:
            return apply_update(fit_spec, run, sums, own=own)
        finally:
            self.scatter_into_full_vector(run.params, params)
            self.scatter_state(run.opt_state, slots)
            run.params = params
            run.opt_state = slots

    def _run_optimizer_in_place(self, fit_spec: FitSpec, run: TrainState, mean_grad: Array, lr: float) -> None:
        """Run the optimizer on one parameter range at a time, so that only the selected embedding rows are copied."""
        optimizer = get_optimizer_at(fit_spec, run.step, run.schedule_state)
        slots = {name: slot for name, slot in run.opt_state.items() if name != "t"}
        prepared = []
        for local, full, rows in self._parameter_ranges_to_copy:
            views = [view_segment(vec, full) for vec in (run.params, *slots.values())]
            pieces = views if rows is None else [view[rows] for view in views]
            params, *moments = (piece.reshape(-1) for piece in pieces)
            state = dict(zip(slots, moments, strict=True), t=run.opt_state["t"].copy())
            inside = [s for s in self.layout.segments if local.start <= s.start < local.stop]
            segments = [s._replace(start=s.start - local.start, stop=s.stop - local.start) for s in inside]
            step = prepare_optimizer_step(fit_spec, optimizer, mean_grad[local.start : local.stop], state, segments)
            prepared.append((step, state, params, views, pieces, rows))
        for step, state, params, views, pieces, rows in prepared:
            with update_average(state, params, run.step, fit_spec.training.ema_decay):
                step(params, lr)
            if rows is not None:
                for view, piece in zip(views, pieces, strict=True):
                    view[rows] = piece
        run.opt_state["t"] += 1

    def copy_dense_entries(self, vec: Array) -> Array:
        """Copy all values of the vector that do not belong to a sparse embedding table.

        Args:
            vec: Flat parameter or gradient vector of the model that has only the selected embedding rows.

        Returns:
            The values as a new flat array.
        """
        return np.concatenate([*(vec[place] for place in self._non_embedding_slices), vec[self.layout.size :]])

    def set_dense_entries(self, vec: Array, values: Array) -> None:
        """Overwrite all values of the vector that do not belong to a sparse embedding table, in place.

        Args:
            vec: Flat parameter or gradient vector of the model that has only the selected embedding rows.
            values: New values, in the order that `copy_dense_entries` returns.
        """
        at = 0
        for place in (*self._non_embedding_slices, slice(self.layout.size, len(vec))):
            count = place.stop - place.start
            vec[place] = values[at : at + count]
            at += count

    def gather_row_values(self, vec: Array, at: Array) -> Array:
        """Return the values of some embedding rows as a flat array.

        Args:
            vec: Flat parameter or gradient vector of the model that has only the selected embedding rows.
            at: Sorted positions in `self.rows` of the embedding rows to use.
        """
        values = [table[places].reshape(-1) for table, places in self._iter_embedding_table_views(vec, at)]
        return np.concatenate(values)

    def count_values_in_rows(self, at: Array) -> int:
        """Count the scalar values in some of the selected embedding rows.

        Args:
            at: Sorted positions in `self.rows` of the embedding rows to use.
        """
        ranges = self.parameter_ranges_by_name
        widths = [sum(math.prod(ranges[name].shape[1:]) for name in table.names) for table in self.tables.tables]
        return int(np.diff(np.searchsorted(at, self.table_start_offsets)) @ widths)

    def add_row_values(self, vec: Array, at: Array, values: Array) -> None:
        """Add values to some embedding rows, in place.

        Args:
            vec: Flat parameter or gradient vector of the model that has only the selected embedding rows.
            at: Sorted positions in `self.rows` of the embedding rows to use.
            values: Flat array in the order that `gather_row_values` returns.
        """
        for table, places, part in self._split_values_by_table(vec, at, values):
            table[places] += part

    def set_row_values(self, vec: Array, at: Array, values: Array) -> None:
        """Overwrite some embedding rows, in place.

        Args:
            vec: Flat parameter or gradient vector of the model that has only the selected embedding rows.
            at: Sorted positions in `self.rows` of the embedding rows to use.
            values: Flat array in the order that `gather_row_values` returns.
        """
        for table, places, part in self._split_values_by_table(vec, at, values):
            table[places] = part

    def _split_values_by_table(
        self, vec: Array, row_positions: Array, values: Array
    ) -> Iterator[tuple[Array, Array, Array]]:
        """Split flat embedding values by table, yielding (embedding matrix, row indices, values for those rows)."""
        start = 0
        for table, places in self._iter_embedding_table_views(vec, row_positions):
            count = len(places) * math.prod(table.shape[1:])
            yield table, places, values[start : start + count].reshape(-1, *table.shape[1:])
            start += count

    def add_sparse_gradients(self, a: PartialResult, b: PartialResult) -> PartialResult:
        """Add two workers' sparse gradients, each of which covers a subset of the selected embedding rows.

        Args:
            a: One worker's gradient and metric sums. Its arrays may be overwritten.
            b: Another worker's gradient and metric sums.

        Returns:
            The total, which covers all selected embedding rows.
        """
        return self._zero_pad_sparse_gradient(a).add_in_place(self._zero_pad_sparse_gradient(b))

    def _zero_pad_sparse_gradient(self, partial_result: PartialResult) -> PartialResult:
        """Pad a sparse gradient with zeros so that it covers all selected embedding rows."""
        assert partial_result.rows is not None
        if len(partial_result.rows) == len(self.rows):
            return partial_result
        own = EmbeddingWorkingSet(self.whole, self.tables, partial_result.rows)
        values = np.zeros(StepVector.compute_buffer_length(self.layout), partial_result.vec.dtype)
        self.set_dense_entries(values, own.copy_dense_entries(partial_result.vec))
        targets = self._iter_embedding_table_views(values, np.searchsorted(self.rows, own.rows))
        sources = own._iter_embedding_table_views(partial_result.vec, own.rows[:0])
        for (target, places), (source, _) in zip(targets, sources, strict=True):
            target[places] = source
        return partial_result._replace(vec=values, rows=self.rows)

    @cached_property
    def table_start_offsets(self) -> Array:
        """Where each embedding table's rows start in the sorted list of selected rows, followed by its length."""
        return np.searchsorted(self.rows, self.tables.table_row_boundaries)

    def _iter_embedding_table_views(self, vec: Array, row_positions: Array) -> Iterator[tuple[Array, Array]]:
        """Yield a view of each embedding matrix in the vector, with the requested row indices within that matrix."""
        ends = np.searchsorted(row_positions, self.table_start_offsets)
        for table, start, (a, b) in zip(self.tables.tables, self.table_start_offsets, pairwise(ends), strict=False):
            for name in table.names:
                yield view_segment(vec, self.parameter_ranges_by_name[name]), row_positions[a:b] - start

    @cached_property
    def parameter_ranges_by_name(self) -> dict[str, ParameterSegment]:
        """Each parameter's index range, by name, in a flat vector that omits the unused embedding rows."""
        return {segment.name: segment for segment in self.layout.segments}

    @cached_property
    def _non_embedding_slices(self) -> list[slice]:
        """Slices of the flat parameter vector that lie outside the sparse embedding tables."""
        return [slice(local.start, local.stop) for local, _, rows in self._parameter_ranges_to_copy if rows is None]

    @cached_property
    def _embedding_rows_by_parameter(self) -> dict[str, Array]:
        """For each embedding matrix, by parameter name, the indices of its rows that this training step uses."""
        pieces = [self.rows[a:b] for a, b in pairwise(self.table_start_offsets)]
        per_table = zip(self.tables.tables, pieces, self.tables.table_row_boundaries, strict=False)
        return {name: piece - first for table, piece, first in per_table for name in table.names}

    @cached_property
    def _parameter_ranges_to_copy(self) -> list[tuple[ParameterSegment, ParameterSegment, Array | None]]:
        """Matching ranges of the full parameter vector and of a reduced one that omits unused embedding rows.

        Each entry is (reduced range, full range, embedding row indices). The indices are None for other parameters.
        """
        runs: list[tuple[ParameterSegment, ParameterSegment, Array | None]] = []
        for local, full in zip(self.layout.segments, self.whole.layout.segments, strict=True):
            rows = self._embedding_rows_by_parameter.get(local.name)
            if rows is None and runs and runs[-1][2] is None and runs[-1][0].trainable == local.trainable:
                runs[-1] = _merge_parameter_ranges(runs[-1][0], local), _merge_parameter_ranges(runs[-1][1], full), None
            else:
                runs.append((local, full, rows))
        return runs

    def _iter_reduced_and_full_views(
        self, reduced_vector: Array, full_vector: Array
    ) -> Iterator[tuple[Array, Array, Array | None]]:
        """Pair each parameter range of a full-model vector with its range in one that omits unused embedding rows.

        Yield (reduced view, full view, embedding row indices or None).

        Optimizer state vectors have no entries for buffers such as BatchNorm statistics.
        """
        for local, full, rows in self._parameter_ranges_to_copy:
            if local.stop <= reduced_vector.size:
                yield view_segment(reduced_vector, local), view_segment(full_vector, full), rows


def _merge_parameter_ranges(first: ParameterSegment, last: ParameterSegment) -> ParameterSegment:
    """Merge two adjacent ranges of the flat parameter vector into one range."""
    return ParameterSegment(first.name, first.start, last.stop, (last.stop - first.start,), first.trainable)

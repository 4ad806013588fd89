"""Computing gradient sums and validation metrics over one worker's shard."""

from __future__ import annotations

import math
import os
import threading
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import NamedTuple

import numpy as np

from sparkdl._base.devices import require_device
from sparkdl._base.inputs import concatenate_padded
from sparkdl._base.resources import available_cpus
from sparkdl._base.typing import Array
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.data.shards.seeding import create_generator
from sparkdl.nn import CommunicationHooks, Ctx
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.train.config import FitSpec
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import report_device
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.step import allocator
from sparkdl.train.step.hooks import Minibatch, create_batch_hooks
from sparkdl.train.step.mixup import MixupCoefficients, draw_mixup_coefficients
from sparkdl.train.step.negatives import NegativeExchange
from sparkdl.train.step.partial_result import PartialResult
from sparkdl.train.step.threads import MAX_RETAINED_VALUES, MinibatchThreadPool, get_worker_core_count
from sparkdl.train.step.vector import StepVector

__all__ = ["ShardBatchSampler"]

DROPOUT = 1  # random stream ID in the seed tuple (seed, stream, epoch, step, shard)
# when updates are profiled for the dashboard
PROFILE_DELAY_S = 1.0
PROFILE_INTERVAL_S = 5.0
RELEASE_S = 2.0
MAX_OPEN = 2 * max(4, available_cpus())  # enough for two fits with one shard per core
_PRELOAD_BYTES = 24 << 20  # of float64 network inputs and targets, per worker
_SEEDED_STEPS = 16  # seeding generators together is several times faster, because the code stays in the CPU's caches
_TRAINING = Ctx(train=True)


def _count_preloadable_rows(fit_spec: FitSpec) -> int:
    """Return how many rows a worker may read ahead, or 0 if the rows are augmented or vary in size."""
    info = fit_spec.info
    if fit_spec.training.augment or info.max_batch_rows is not None:
        return 0
    return _PRELOAD_BYTES // (8 * (math.prod(info.shape) + math.prod(info.target_shape)))


class ShardBatchSampler:
    """Determines which rows of one data shard each optimizer step trains on.

    If the fit divides minibatches by tokens, the indices refer to the current step's rows from all shards instead.

    Args:
        task: Description of the fit.
        part: Index of the shard.
        among: Range of the shard's training rows to use. Defaults to all.
        worker: Index of the worker, or of the virtual worker, that trains on the rows. Defaults to `part`.
    """

    _reader: ShardReader | None = None  # a worker's, which receives each step's rows if those are divided by tokens

    def __init__(self, task: FitSpec, part: int, among: slice = slice(None), *, worker: int | None = None) -> None:
        self._fit_spec = task
        self._worker = part if worker is None else worker
        self._epoch = -1
        self.offset = task.info.get_shard_start_row(part)
        self.start, self.stop, _ = among.indices(task.info.train_counts[part])
        self._batches: Sequence[Array] = ()

    def get_minibatch_indices(self, epoch: int, step: int) -> Sequence[Array]:
        """Return the shard's row indices for one optimizer step, as one array per forward pass.

        Each accumulated minibatch is one pass, or several of nearly equal size if it exceeds `microbatch_size`.
        """
        fit_spec = self._fit_spec
        if fit_spec.shared_rows and self._reader is not None:
            own = np.flatnonzero(self._reader.shared_rows["worker"].to_numpy() == self._worker)
            count = math.ceil(fit_spec.count_rows_in_step(step) / fit_spec.training.batch_size)
            minibatches: Sequence[Array] = np.array_split(own, count)
        else:
            if epoch != self._epoch:
                batches = fit_spec.batch_plan.select_batch_rows(
                    self.offset + self.start, self.offset + self.stop, epoch
                )
                self._batches = [self.start + index for index in batches]
                self._epoch = epoch
            k = fit_spec.training.accumulate
            minibatches = self._batches[step * k : min((step + 1) * k, fit_spec.batch_plan.steps)]
        if (most := fit_spec.training.microbatch_size) is None:
            return minibatches
        return [part for index in minibatches for part in np.array_split(index, max(1, -(-len(index) // most)))]

    def draw_mixup_coefficients(self, index: Array, epoch: int) -> MixupCoefficients | None:
        """Draw an epoch's mixup coefficients for the given row indices. Return None if mixup is off."""
        alpha = self._fit_spec.training.mixup
        seed = self._fit_spec.training.seed
        return None if alpha is None else draw_mixup_coefficients(alpha, seed, epoch, self.offset + index)


class RowAssignment(NamedTuple):
    """The ranges of training and validation rows that one worker reads from a data shard.

    `number` is the worker's index, which seeds its dropout masks.
    """

    number: int
    train: slice = slice(None)
    valid: slice = slice(None)


class ShardWorker:
    """Computes gradients and metrics over one shard, reusing threads and buffers between steps.

    To communicate during the forward or backward pass, set the `exchange` attribute to `CommunicationHooks`. With
    gradient accumulation, gradients are reported as ready only in the last minibatch of an optimizer step.

    Args:
        task: Description of the fit.
        reader: Reader of the shard.
        share: Ranges of the shard's rows to use. Defaults to the whole shard.
    """

    def __init__(self, task: FitSpec, reader: ShardReader, share: RowAssignment | None = None) -> None:
        self.task = task
        self.reader = reader
        self.share = share or RowAssignment(reader.handle.part)
        self.rows = ShardBatchSampler(task, reader.handle.part, self.share.train, worker=self.share.number)
        self.rows._reader = reader
        own_rows = range(self.rows.offset + self.rows.start, self.rows.offset + self.rows.stop)
        self.shuffle_rows = lru_cache(1)(lambda at: task.batch_plan.shuffle_rows(own_rows.start, own_rows.stop, at))
        self._hooks = list(create_batch_hooks(task, own_rows))
        self.exchange = CommunicationHooks()
        self.negatives = NegativeExchange()
        self._has_masks_by_sample = shares_negatives(task.model.loss) or task.masks_by_sample
        is_divisible = share is None and task.is_divisible and not task.model.loss.compared_rows
        is_on_cpu = task.training.device == "cpu"
        self.threads = MinibatchThreadPool(get_worker_core_count() if is_divisible and is_on_cpu else 1)
        self._next_profile_at = math.inf if self.share.number else time.perf_counter() + PROFILE_DELAY_S
        self._prefetched: Sequence[Minibatch] = ()  # set by `prefetch_minibatches`
        self._prefetch_s = 0.0
        self._gathered: Array = np.empty(0)
        self._transient_sums: StepVector | None = None
        self._generators: dict[tuple[int, ...], np.random.Generator] = {}  # unused ones, by step
        allocator.retain_freed_memory()

    def prefetch_minibatches(self, epoch: int, step: int) -> EmbeddingWorkingSet | None:
        """Prefetch an update's minibatches to find the sparse embedding rows that they use.

        Args:
            epoch: Epoch number, counted from 0.
            step: Position of the optimizer step in the epoch, counted from 0.

        Returns:
            An `EmbeddingWorkingSet` that selects those rows, to pass to `gradient`. The caller may add rows first. The
                result is None if the model has no sparse embedding tables.
        """
        if self.task.sparse_embeddings is None:
            return None
        started = time.perf_counter()
        self._prefetched = list(self._load_passes(self.rows.get_minibatch_indices(epoch, step), epoch))
        samples = [x for x, *_ in self._prefetched]
        working = EmbeddingWorkingSet.from_samples(self.task.model, self.task.sparse_embeddings, samples)
        for hook in self._hooks:
            working = hook.extend_working_set(working, epoch, step)
        self._prefetch_s = time.perf_counter() - started
        return working

    def gradient(
        self,
        params: Array,
        epoch: int,
        step: int,
        out: StepVector | None = None,
        working: EmbeddingWorkingSet | None = None,
    ) -> PartialResult:
        """Compute this shard's gradient and metric sums for one update.

        Args:
            params: Flat parameter vector. If `working` is given, it must contain only the selected embedding rows.
            epoch: Epoch index.
            step: Index of the update within the epoch.
            out: Buffer to write the sums to.
            working: The embedding rows selected for this update by `prefetch_minibatches`.

        Returns:
            The sums, which are zero if the update uses no rows of this shard.
        """
        step_started = time.perf_counter()
        task = self.task
        self.check_device()
        profile = self.create_profile_if_due()
        model = task.model if working is None else working.reduced_model
        self.threads.limit_blas(model, task.training.batch_size)  # before a teacher computes the targets
        vec = out or StepVector.empty(model.layout, params.dtype)
        grad = vec.gradient_and_buffer_sums
        acc = task.metrics.create_accumulator()
        ctx = self.create_forward_context(epoch, step, profile, working=working)
        loss = 0.0
        weight = 0.0
        rows = 0
        data_s = 0.0 if working is None else self._prefetch_s
        minibatches = self.rows.get_minibatch_indices(epoch, step)
        batches = self._load_passes(minibatches, epoch) if working is None else iter(self._prefetched)
        embedding_rows = None if working is None else working.rows
        if shares_negatives(model.loss):
            passes = [b if working is None else b._replace(x=working.remap_sample_indices(b.x)) for b in batches]
            ctx = ctx._replace(exchange=self.exchange)
            with np.errstate(all="ignore"), ctx.profile_span("compute"):
                acc = self.negatives.accumulate_gradients(model, params, grad, passes, ctx, task.metrics)
            vec.set_totals(*acc[:3])
            work_s = time.perf_counter() - step_started
            return PartialResult(vec.values, acc, data_s, profile, work_s, rows=embedding_rows)
        if not minibatches:
            grad[:] = 0
        with np.errstate(all="ignore"):  # non-finite values are detected after the reduction
            for i in range(1, len(minibatches) + 1):
                exchange = self.exchange if i == len(minibatches) else replace(self.exchange, ready=None)
                ctx = ctx._replace(exchange=exchange)
                started = time.perf_counter()
                with ctx.profile_span("data"):
                    x, y, w, objective = next(batches)
                    x = x if working is None else working.remap_sample_indices(x)
                data_s += time.perf_counter() - started
                with ctx.profile_span("compute"):
                    sums, z = self.threads.accumulate_gradients(
                        model, params, grad, x, y, w, ctx, objective, first=i == 1
                    )
                with ctx.profile_span("metrics"):
                    task.metrics.update(acc, z, y, w, known=(sums.loss, sums.weight))
                loss = loss + sums.loss
                weight = weight + sums.weight
                rows = rows + sums.rows
        vec.set_totals(loss, weight, rows)
        return PartialResult(vec.values, acc, data_s, profile, time.perf_counter() - step_started, rows=embedding_rows)

    def check_device(self) -> None:
        """Report the fit's device, if it has one. Raise ConfigError if this task cannot use it.

        :meta private:
        """
        model = self.task.model
        if model.device != "cpu":
            report_device(*model.open_on_device(require_device(model.device)).describe_usage(model))

    def create_profile_if_due(self) -> Profile | None:
        """Return a new `Profile` if this step should be timed, and None otherwise."""
        now = time.perf_counter()
        if now >= self._next_profile_at:
            self._next_profile_at = now + PROFILE_INTERVAL_S
        elif not self.task.training.profile:
            return None
        return Profile()

    def create_forward_context(
        self, epoch: int, step: int, profile: Profile | None, *, working: EmbeddingWorkingSet | None = None
    ) -> Ctx:
        """Create the layer context of a training step, with a random generator specific to this worker.

        Args:
            epoch: Epoch number, counted from 0.
            step: Position of the optimizer step in the epoch, counted from 0.
            profile: Collects the time spent in each layer. None disables timing.
            working: The embedding rows of a sparse step.
        """
        key = (self.task.training.seed, DROPOUT, epoch, step)
        if key not in self._generators:
            upcoming = [(*key[:-1], later) for later in range(step, step + _SEEDED_STEPS)]
            self._generators = {each: create_generator(*each, self.share.number) for each in upcoming}
        rng = self._generators.pop(key)
        mask_seed = zlib.crc32(" ".join(map(str, key)).encode()) if self._has_masks_by_sample else None
        ctx = _TRAINING._replace(rng=rng, clock=profile, step_key=key, mask_seed=mask_seed)
        for hook in self._hooks:
            ctx = hook.extend_context(ctx, epoch, step, working)
        return ctx

    def gather_used_parameters(self, working_set: EmbeddingWorkingSet, params: Array) -> Array:
        """Copy the embedding rows that a step uses, and all non-embedding parameters, into a reused buffer.

        Args:
            working_set: The embedding rows selected by `prefetch_minibatches`.
            params: Flat parameter vector of the full model.

        Returns:
            A view of the buffer, which the next call overwrites. Reusing the buffer avoids page faults.
        """
        if self._gathered.size < working_set.layout.size:
            self._gathered = np.empty(working_set.layout.size * 5 // 4, params.dtype)  # the size varies between steps
        return working_set.gather_from_full_vector(params, out=self._gathered)

    def compute_gradient_sums(self, params: Array, epoch: int, step: int) -> PartialResult:
        """Compute one step's gradient and metric sums, keeping only the embedding rows that the step looks up.

        Args:
            params: Flat parameter vector of the full model.
            epoch: Epoch number, counted from 0.
            step: Position of the optimizer step in the epoch, counted from 0.
        """
        return self.compute_step_gradient(EmbeddingExchange(), params, epoch, step)[0]

    def compute_transient_sums(self, params: Array, epoch: int, step: int) -> PartialResult:
        """Run `compute_gradient_sums` for a caller that is done with the result before its next call."""
        layout = self.task.model.layout
        if self._transient_sums is None and layout.size <= MAX_RETAINED_VALUES:
            self._transient_sums = StepVector.empty(layout, params.dtype)
        return self.compute_step_gradient(EmbeddingExchange(), params, epoch, step, self._transient_sums)[0]

    def compute_step_gradient(
        self,
        exchange: EmbeddingExchange | None,
        params: Array,
        epoch: int,
        index: int,
        dense_sums: StepVector | None = None,
        compute: Callable[..., PartialResult] | None = None,
    ) -> tuple[PartialResult, StepGradient, float]:
        """Return this shard's metrics and gradient for a step, and the seconds that it waited for embedding rows.

        Without an exchange or sparse tables, the gradient is dense, in `dense_sums`. `compute` replaces `gradient`.
        """
        compute = compute or self.gradient
        if exchange is None or (needed := self.prefetch_minibatches(epoch, index)) is None:
            sums = dense_sums or StepVector.empty(self.task.model.layout, params.dtype)
            return compute(params, epoch, index, sums, None), StepGradient(sums), 0.0
        started = time.perf_counter()
        working, pulled = exchange.pull_rows(needed)
        pull_s = time.perf_counter() - started
        params = self.gather_used_parameters(working, params) if pulled is None else pulled
        sums = StepVector.empty(working.layout, params.dtype)
        return compute(params, epoch, index, sums, working), StepGradient(sums, working, params), pull_s

    def evaluate(self, params: Array, outputs: Callable[[Array], Array] | None = None) -> PartialResult:
        """Compute the metric sums over this shard's validation rows.

        Args:
            params: Flat parameter vector.
            outputs: Replacement forward pass, for workers that hold only part of the model.
        """
        self.check_device()
        metrics = self.task.evaluation_metrics
        model = self.task.model
        own = self.share.valid if self.task.info.valid_rows else self.share.train
        earlier = sum(self.task.evaluated_counts[: self.reader.handle.part])
        acc = metrics.create_accumulator(first_row=earlier + (own.start or 0))
        outputs = outputs or partial(self.threads.compute_model_outputs, model, params)
        rows = model.loss.compared_rows or model.choose_inference_batch_size(params.dtype)
        with np.errstate(all="ignore"):
            for x, y, w in self.iter_evaluated_batches(rows):
                z = concatenate_padded([outputs(row[None]) for row in x]) if self.task.scores_alone else outputs(x)
                metrics.update(acc, z, y, w)
        return PartialResult(np.zeros(0, params.dtype), acc)

    def iter_evaluated_batches(self, rows: int) -> Iterator[tuple[Array, Array, Array | None]]:
        """Read this worker's part of `FitSpec.evaluated_counts`, in batches of at most `rows` rows."""
        if self.task.evaluated_counts == self.task.info.valid_counts:
            return self.reader.iter_validation_batches(rows, self.share.valid)
        own = np.arange(self.reader.train_rows)[self.share.train]
        return (self.reader.read_training_batch(own[at : at + rows]) for at in range(0, len(own), rows))

    def close(self) -> None:
        """Stop the threads and close the shard."""
        self.threads.close()
        self.reader.close()

    def load_training_batch(self, index: Array, epoch: int) -> Minibatch:
        """Read training rows from the data shard and apply augmentation and the batch hooks.

        Args:
            index: Row indices (N,) within the shard, or within the step's rows if the fit divides them by tokens.
            epoch: Epoch number, counted from 0.

        Returns:
            Inputs, targets, sample weights (or None), and a function that replaces the model's loss (or None).
        """
        rows = self.rows.offset + index
        if self.task.shared_rows:
            rows = self.reader.shared_rows["row"].to_numpy()[index]
            batch = Minibatch(*self.reader.read_shared_batch(self.reader.shared_rows, index))
        elif self.task.training.augment:
            batch = Minibatch(*self.reader.read_augmented_batch(index, partial(self.task.augmenter, rows, epoch)))
        else:
            batch = Minibatch(*self.reader.read_training_batch(index))
        for hook in self._hooks:
            batch = hook.transform(batch, rows, epoch)
        return batch

    def _load_passes(self, passes: Sequence[Array], epoch: int) -> Iterator[Minibatch]:
        """Load the rows of a step's forward passes. Microbatches are read from the shard file many at a time."""
        most = self.task.training.microbatch_size
        is_split = most is not None and len(passes) > self.task.training.accumulate
        window = _count_preloadable_rows(self.task) // most if most and is_split else 0
        for i, index in enumerate(passes):
            if window > 1 and i % window == 0:
                self.reader.preload(passes[i : i + window])
            yield self.load_training_batch(index, epoch)


_open: OrderedDict[tuple[str, int], ShardWorker] = OrderedDict()
_lock = threading.Lock()


def get_cached_shard_worker(fit_spec: FitSpec, handle: ShardHandle) -> ShardWorker:
    """Return a `ShardWorker` from a per-process LRU cache, so that consecutive Spark jobs reuse it.

    Args:
        fit_spec: Description of the fit.
        handle: Location of the shard.
    """
    key = (fit_spec.fit_id, handle.part)
    if key not in _open and "SPARK_REUSE_WORKER" in os.environ:  # such a process idles between fits
        _drop_deleted_shards()
        _watch_for_deleted_shards()
    with _lock:
        worker = _open.pop(key, None)
        if worker is None or worker.reader.handle != handle:
            worker = ShardWorker(fit_spec, ShardReader(handle, fit_spec.info))
        _open[key] = worker
        while len(_open) > MAX_OPEN:
            _open.popitem(last=False)  # the shard is unmapped once it is no longer referenced
        return worker


@cache
def _watch_for_deleted_shards() -> None:
    """Start the thread that unmaps deleted shards, which would otherwise keep their disk space."""

    def watch() -> None:
        while True:
            time.sleep(RELEASE_S)
            _drop_deleted_shards()

    threading.Thread(target=watch, name="sparkdl-shard-cache", daemon=True).start()


def _drop_deleted_shards() -> None:
    with _lock:
        for key, worker in list(_open.items()):
            if not any(os.path.exists(file.path) for file in worker.reader.handle[1:3]):
                del _open[key]


def drop_cached_shard_workers(fit_spec: FitSpec) -> None:
    """Remove a finished fit's workers from this process's cache, which releases their threads and the BLAS."""
    with _lock:
        for key in [key for key in _open if key[0] == fit_spec.fit_id]:
            del _open[key]

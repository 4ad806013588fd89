"""A bounded sample of a fit's rows, collected from the shards in one job.

It takes every k-th row in the order of the row hashes, and is therefore the same for any number of workers. The first
rows of that order would be no sample, because the copies of a row, and the rows of a key, follow each other.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.columns.text.values import SIZE
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.data import DataInfo, PaddedTensor, ShardHandle, Tensor
from sparkdl.data.info import encode_out_of_fold
from sparkdl.data.shards.shard import RawRowArrays, Shard
from sparkdl.nn import Model
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layers.encoders import estimate_layer_costs
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.transforms.transfer import refreeze
from sparkdl.train import MetricSet

if TYPE_CHECKING:  # workers import this module
    from sparkdl.api.model import TrainedModel

MAX_LABEL_ROWS = 250_000
MAX_FEATURE_ROWS = 5_000
MAX_VALUES = 1 << 20  # of one split's labels, and of its features
MIN_ROWS = 16  # also of rows that exceed the other limits
MAX_SCORED_ROWS = 20_000
ENOUGH_TEXTS = 500  # for a verdict; a transformer would take many seconds for more
MAX_SCORING_WORK = 1e12  # forward operations
MAX_SCORED_VALUES = 1 << 24  # of the inputs
MIN_SPREAD_WORK = 5e10  # forward operations, which take the driver about a second
BYTE_WORK = 500  # forward operations that take as long as broadcasting one byte
GATHERED_ROWS = 64
TIMEOUT_S = 300.0


class Rows(NamedTuple):
    """Stored features x (N, ...), targets y (N, ...) as the loss takes them, and positive weights w (N,)."""

    x: Array
    y: Array
    w: Array


class SplitSample(NamedTuple):
    """A sample of the training or the validation rows.

    Attributes:
        rows: Number of rows that were read for `labels`, including those without weight.
        labels: Many rows, with features only if the model is scored on them.
        features: Fewer rows with their fixed-size features, or None if no column was asked for.
        sums: The model's metric sums on the rows of `labels`, or None if it was not scored.
    """

    rows: int
    labels: Rows
    features: Rows | None = None
    sums: Array | None = None


class _Request(NamedTuple):
    """What to read from one split. A stride of 0 reads nothing."""

    split: str
    counts: tuple[int, ...]
    label_stride: int
    feature_stride: int
    is_scored: bool


class _Part(NamedTuple):
    split: str
    shard: int
    targets: RawRowArrays | None
    features: RawRowArrays | None


def collect_samples(
    trained: TrainedModel,
    shards: Shards,
    backend: Backend,
    columns: int,
    metrics: MetricSet | None,
    constants: FrozenParameters | None,
) -> dict[str, SplitSample]:
    """Return a sample of the training rows and of any validation rows, keyed by "train" and "valid".

    `columns` is the number of feature columns, or 0 to read only labels. If `metrics` is given, the model is also
    evaluated on the validation sample, or on the training sample if there is none. The workers evaluate it if that
    saves more time than broadcasting the weights costs. They may already hold the frozen parameters `constants`. If
    `constants` is None, the driver evaluates the model, because a partitioned model may not fit on one worker.
    """
    info = trained.data
    width = math.prod(info.target_shape)
    splits = {"train": info.train_counts} | ({"valid": info.valid_counts} if info.valid_rows else {})
    requests = []
    for split, counts in splits.items():
        is_scored = metrics is not None and split == [*splits][-1]
        label_rows = count_scored_rows(trained) if is_scored else min(MAX_LABEL_ROWS, MAX_VALUES / width)
        feature_rows = min(MAX_FEATURE_ROWS, MAX_VALUES / (columns + width))
        feature_stride = _choose_stride(counts, feature_rows) if columns else 0
        requests.append(_Request(split, counts, _choose_stride(counts, label_rows), feature_stride, is_scored))
    parts = backend.tree_aggregate(shards, partial(_read_shard, requests), operator.add, 1, AdaptiveTimeout(TIMEOUT_S))
    parts.sort(key=lambda part: part.shard)
    samples = {split: _merge([part for part in parts if part.split == split], info) for split in splits}
    if metrics is None:
        return samples
    last = requests[-1]
    rows = samples[last.split].labels
    # The driver also scores with the constants, so that int8 ones give the same result for any number of workers.
    model, params = refreeze(trained.model, trained.params, constants or FrozenParameters({}))
    if constants is not None and len(shards.handles) > 1 and _pays_to_spread(model, params, info, rows):
        with backend.share((model, params, info, metrics)) as shared:
            sums = backend.tree_aggregate(shards, partial(_score_shard, shared, last), operator.add, 1)
    else:
        sums = _score(model, params, info, metrics, 0, rows)
    return samples | {last.split: samples[last.split]._replace(sums=sums)}


def _pays_to_spread(model: Model, params: Array, info: DataInfo, rows: Rows) -> bool:
    work: float = len(rows.y) * model.net.estimate_cost(model.in_shape).work
    if work and any(layer.skips_padding for layer, _ in iter_layers(model.net, model.in_shape)):
        x = encode_out_of_fold(info, rows.x[:MIN_ROWS])
        work *= np.count_nonzero(x) / x.size
    # The boundaries of the shards would change which rows a loss compares.
    return not model.loss.compared_rows and work > max(MIN_SPREAD_WORK, BYTE_WORK * params.nbytes)


def count_scored_rows(trained: TrainedModel) -> float:
    """Return the maximum number of rows on which `collect_samples` evaluates a model."""
    rows = count_scorable_rows(trained)
    if (lengths := trained.data.lengths) is not None:  # a transformer skips the padding, which that count includes
        model = trained.model
        work = sum(cost.work for cost in estimate_layer_costs(model.net, model.in_shape, lengths.mean_tokens))
        rows = max(rows, min(ENOUGH_TEXTS, MAX_SCORING_WORK / max(work, 1)))
    return max(MIN_ROWS, min(MAX_VALUES / math.prod(trained.data.target_shape), rows))


def count_scorable_rows(trained: TrainedModel) -> float:
    """Return how many rows the driver can hold and pass through the network in a few seconds."""
    shape = trained.model.in_shape
    work = trained.model.net.estimate_cost(shape).work
    return min(MAX_SCORED_ROWS, MAX_SCORING_WORK / max(work, 1), MAX_SCORED_VALUES / math.prod(shape))


def read_spaced_rows(
    shards: Shards, backend: Backend, most_rows: float, *, reduce: Callable[[RawRowArrays], RawRowArrays] | None = None
) -> Rows:
    """Return every k-th training row that has a weight. The workers apply `reduce` to the stored rows."""
    counts = shards.info.train_counts
    read = partial(_read_spaced_rows, counts, _choose_stride(counts, most_rows), reduce)
    by_shard = backend.tree_aggregate(shards, read, operator.add, 1, AdaptiveTimeout(TIMEOUT_S))
    return _concatenate([rows for _, rows in sorted(by_shard, key=lambda part: part[0])], shards.info)


def _read_spaced_rows(
    counts: Sequence[int], stride: int, reduce: Callable[[RawRowArrays], RawRowArrays] | None, handle: ShardHandle
) -> list[tuple[int, RawRowArrays]]:
    with Shard.open(handle.train) as shard:
        index = _select_rows(shard, sum(counts[: handle.part]), stride)
        parts = (shard.gather(index[start : start + GATHERED_ROWS]) for start in range(0, len(index), GATHERED_ROWS))
        return [(handle.part, rows if reduce is None else reduce(rows)) for rows in parts]


def space_evenly(rows: int, count: int) -> Array:
    """Return up to `count` ascending indices, each in the middle of an equal share of the rows."""
    count = min(rows, count)
    return (2 * np.arange(count) + 1) * rows // (2 * max(count, 1))


def read_first_rows(shards: Shards, backend: Backend, count: int) -> tuple[Array, Array]:
    """Return the network inputs and the targets of `count` evenly spaced training rows, or of all."""
    return read_weighted_rows(shards, backend, count)[:2]


def read_weighted_rows(
    shards: Shards, backend: Backend, count: int, *, split: str = "train", info: DataInfo | None = None
) -> tuple[Array, Array, Array]:
    """Return the inputs, targets and sample weights of evenly spaced rows, encoded as `info` or the shards say."""
    return encode_rows(read_stored_rows(shards, backend, count, split), info or shards.info)


def read_stored_rows(shards: Shards, backend: Backend, count: int, split: str = "train") -> list[RawRowArrays]:
    """Return `count` evenly spaced rows of a split, in their stored encoding, as a list of arrays in shard order."""
    read = partial(_read_exact_sample, split, getattr(shards.info, f"{split}_counts"), count)
    by_shard = backend.tree_aggregate(shards, read, operator.add, 1, AdaptiveTimeout(TIMEOUT_S))
    return [rows for _, rows in sorted(by_shard, key=lambda part: part[0])]


def encode_rows(parts: Sequence[RawRowArrays], info: DataInfo) -> tuple[Array, Array, Array]:
    """Return the network inputs, the targets and the sample weights of stored rows."""
    x = np.concatenate([encode_out_of_fold(info, rows.x) for rows in parts])
    y = np.concatenate([info.encode_stored_labels(rows.y) for rows in parts])
    return x, y, np.concatenate([np.ones(len(rows.y)) if rows.w is None else rows.w for rows in parts])


def _read_exact_sample(
    split: str, counts: Sequence[int], count: int, handle: ShardHandle
) -> list[tuple[int, RawRowArrays]]:
    index = space_evenly(sum(counts), count) - sum(counts[: handle.part])
    index = index[(index >= 0) & (index < counts[handle.part])]
    if not len(index):
        return []
    with Shard.open(getattr(handle, split)) as shard:
        return [(handle.part, shard.gather(index))]


def measure_longest_lists(shards: Shards, backend: Backend) -> list[int]:
    """Return the greatest length of each `PaddedTensor` column in the training rows."""
    columns = shards.info.preprocess.columns  # type: ignore[union-attr]
    kinds = {f"f{i}": c.kind for i, c in enumerate(columns) if isinstance(c.kind, PaddedTensor)}
    read = partial(_measure_cells, build_record_dtype(columns), [*kinds])
    maximum: Callable[[Array, Array], Array] = np.maximum
    sizes = backend.tree_aggregate(shards, read, maximum, 1, AdaptiveTimeout(TIMEOUT_S))
    widths = [
        np.dtype(Tensor(dtype=kind.dtype).stored_dtype).itemsize * math.prod(kind.shape) for kind in kinds.values()
    ]
    return [int(n) for n in sizes // widths]


def _measure_cells(record: np.dtype[np.void], fields: Sequence[str], handle: ShardHandle) -> Array:
    with Shard.open(handle.train) as shard:
        x = _gather_records(shard, np.arange(shard.rows)).x
    return np.array([x.view(record)[field][:, SIZE].max() if len(x) else 0 for field in fields], np.int64)


def _choose_stride(counts: Sequence[int], most_rows: float) -> int:
    return math.ceil(sum(counts) / max(most_rows, MIN_ROWS))


def _read_shard(requests: Sequence[_Request], handle: ShardHandle) -> list[_Part]:
    parts = []
    for request in requests:
        offset = sum(request.counts[: handle.part])
        with Shard.open(getattr(handle, request.split)) as shard:
            index = _select_rows(shard, offset, request.label_stride)
            unused = () if request.is_scored else ("x", "v")
            labels = _gather_records(shard, index, unused) if len(index) else None
            index = _select_rows(shard, offset, request.feature_stride)
            features = _gather_records(shard, index) if len(index) else None
        parts.append(_Part(request.split, handle.part, labels, features))
    return parts


def _gather_records(shard: Shard, index: Array, without: tuple[str, ...] = ("v",)) -> RawRowArrays:
    """Copy rows from a shard, by default without their variable-length columns."""
    return shard._gather(index, without=without)


def _select_rows(shard: Shard, offset: int, stride: int) -> Array:
    return np.arange(-offset % stride, shard.rows, stride) if stride else np.arange(0)


def _score_shard(
    shared: BroadcastRef[tuple[Model, Array, DataInfo, MetricSet]], request: _Request, handle: ShardHandle
) -> Array:
    model, params, info, metrics = shared.value
    (part,) = _read_shard([request._replace(feature_stride=0)], handle)
    if part.targets is None:
        return metrics.create_accumulator()
    first_row = sum(request.counts[: handle.part])
    with np.errstate(all="ignore"):
        return _score(model, params, info, metrics, first_row, _concatenate([part.targets], info))


def _score(model: Model, params: Array, info: DataInfo, metrics: MetricSet, first_row: int, rows: Rows) -> Array:
    sums = metrics.create_accumulator(first_row=first_row)
    step = model.loss.compared_rows or model.choose_inference_batch_size(params.dtype)
    for start in range(0, len(rows.y), step):
        x, y, w = (part[start : start + step] for part in rows)
        metrics.update(sums, model.predict_raw(params, encode_out_of_fold(info, x)), y, w)
    return sums


def _merge(parts: Sequence[_Part], info: DataInfo) -> SplitSample:
    labels = [part.targets for part in parts if part.targets is not None]
    features = [part.features for part in parts if part.features is not None]
    rows = sum(len(part.y) for part in labels)
    return SplitSample(rows, _concatenate(labels, info), _concatenate(features, info) if features else None)


def _concatenate(parts: Sequence[RawRowArrays], info: DataInfo) -> Rows:
    x = np.concatenate([part.x for part in parts])
    y = info.encode_stored_labels(np.concatenate([part.y for part in parts]))
    w = np.concatenate([np.ones(len(part.y)) if part.w is None else part.w for part in parts])
    return Rows(x[w > 0], y[w > 0], w[w > 0])

"""Checks that reject training options which a distributed strategy does not support.

Strategy constructors, `fit`, configuration files, the tests and the documentation all use `CONFLICTS`. Strategies are
identified by class name, so that their own modules can import this one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, NamedTuple

from sparkdl._base.devices import uses_torch
from sparkdl._base.logs import question
from sparkdl.comm.compress import Uncompressed
from sparkdl.comm.gossip import OnePeerExponential
from sparkdl.data import Placement
from sparkdl.errors import ConfigError
from sparkdl.nn import BatchNorm, Dropout, Layer, OperatorGraph, Sequential
from sparkdl.optim import Muon, Optimizer
from sparkdl.optim.groups import ElementwiseOptimizer
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec
from sparkdl.train.config import Training

log = logging.getLogger(__name__)


class TrainingSetup(NamedTuple):
    """The strategy and training options to check for conflicts. `optimizer` and `net` are None if not yet known."""

    strategy: Any
    training: Training
    optimizer: Optimizer | None = None
    net: object = None
    distillation: bool = False


class Option(NamedTuple):
    """A training option in a compatibility rule: its label for error messages and a test of whether it is enabled."""

    label: str
    is_enabled: Callable[[TrainingSetup], object]


class Conflict(NamedTuple):
    """Options that a strategy does not support.

    Attributes:
        strategy: Class name of the strategy, or None for every strategy.
        option: The option that causes the restriction, or None if the strategy itself does.
        excludes: The options that are rejected.
        reason: Explanation for error messages and the documentation.
    """

    strategy: str | None
    option: Option | None
    excludes: tuple[Option, ...]
    reason: str


def _make_boolean_option(name: str) -> Option:
    return Option(name, lambda s: getattr(s.strategy, name))


def _make_choice_option(name: str, value: str) -> Option:
    return Option(f'{name}="{value}"', lambda s: getattr(s.strategy, name) == value)


def _make_count_option(name: str) -> Option:
    return Option(f"{name} > 1", lambda s: getattr(s.strategy, name) > 1)


def _unless_redundant(option: Option) -> Option:
    return Option(f"{option.label} without redundant", lambda s: option.is_enabled(s) and not s.strategy.redundant)


def _uses_dropout_or_batch_norm(layer: object) -> bool:
    """Return whether a layer, or any layer nested in `layer`, uses dropout or batch statistics."""
    if isinstance(layer, Mapping):
        return any(map(_uses_dropout_or_batch_norm, layer.values()))
    if isinstance(layer, tuple | list):
        return any(map(_uses_dropout_or_batch_norm, layer))
    if isinstance(layer, OperatorGraph):
        return layer.is_stochastic
    if isinstance(layer, BatchNorm) or getattr(layer, "rate" if isinstance(layer, Dropout) else "dropout", False):
        return True
    return is_dataclass(layer) and any(_uses_dropout_or_batch_norm(getattr(layer, f.name, None)) for f in fields(layer))


VIRTUAL = Option("virtual_workers", lambda s: s.training.virtual_workers)
_DEVICE = Option('device="cuda" or "torch:cpu"', lambda s: uses_torch(s.training.device))
_MICROBATCH = Option("microbatch_size", lambda s: s.training.microbatch_size)
SPARSE = Option('embedding_updates="sparse"', lambda s: s.training.embedding_updates == "sparse")
DENSE = Option('embedding_updates="dense"', lambda s: s.training.embedding_updates == "dense")
CLIP_NORM = Option("gradient clipping by norm", lambda s: s.training.clip.norm is not None)
SKIP = Option('on_nonfinite="skip"', lambda s: s.training.on_nonfinite == "skip")
LAYERWISE = Option(
    "a layer-wise optimizer (LARS, LAMB)",
    lambda s: s.optimizer and not isinstance(s.optimizer, ElementwiseOptimizer | Muon),
)
_MUON = Option("Muon", lambda s: isinstance(s.optimizer, Muon))
_EMA = Option("ema_decay", lambda s: s.training.ema_decay)
DISTILLATION = Option("distillation", lambda s: s.distillation)
NOT_SEQUENTIAL = Option(
    "a network that is not a Sequential", lambda s: isinstance(s.net, Layer) and not isinstance(s.net, Sequential)
)
COMPRESSOR = Option("compressor", lambda s: s.strategy.compressor != Uncompressed())
BUCKETS = _make_boolean_option("bucket_mb")
SHARD_OPTIMIZER = _make_boolean_option("shard_optimizer")
SHARD_TABLES = _make_boolean_option("shard_tables")
_REDUNDANT = _make_boolean_option("redundant")
_ELASTIC = _make_boolean_option("elastic")
_PUSH_SUM = _make_boolean_option("push_sum")
_ASYNCHRONOUS = _make_boolean_option("asynchronous")
_SYNC_BATCH_NORM = _make_boolean_option("sync_batch_norm")
_BACKUP = _make_boolean_option("backup")
_REPLICATE = _make_boolean_option("replicate")
_UPDATE_ON_WORKERS = _make_choice_option("update_on", "workers")
_ON_DRIVER = Option("redundant or elastic", lambda s: s.strategy.redundant or s.strategy.elastic)
_NOT_BSP = Option('a consistency other than "bsp"', lambda s: not s.strategy.is_bulk_synchronous)

_PER_WORKER = "the result depends on the number of workers"
_BITS = Option("bits below 32", lambda s: s.strategy.bits not in (None, 32))
_OWN_MESSAGES = "those algorithms have their own messages"
_WHOLE_VECTOR = "the parameters are exchanged as one dense vector"
_TENSOR_NORM = "the optimizer needs the norm of each whole tensor"
_WHOLE_MATRIX = "the optimizer orthogonalizes whole matrices"
_NO_SHARED_WEIGHTS = "the workers do not hold one model after every update"

CONFLICTS = (
    Conflict(None, VIRTUAL, (SPARSE,), "virtual workers sum dense gradients"),
    Conflict(None, LAYERWISE, (SPARSE,), _TENSOR_NORM),
    Conflict(None, _DEVICE, (VIRTUAL,), "the rounding of a GPU's kernels depends on how the rows are divided"),
    Conflict(None, _DEVICE, (Option("int8", lambda s: s.training.int8),), "the int8 kernels are written for CPUs"),
    Conflict(
        "AllReduce",
        VIRTUAL,
        (BUCKETS, SHARD_OPTIMIZER, SHARD_TABLES, _SYNC_BATCH_NORM, COMPRESSOR),
        "virtual workers need one exact reduction in a fixed order",
    ),
    Conflict("AllReduce", SHARD_OPTIMIZER, (COMPRESSOR, SHARD_TABLES, SPARSE), "it reduce-scatters a dense gradient"),
    Conflict("AllReduce", SHARD_OPTIMIZER, (_EMA,), "the average includes buffers, which belong to no shard"),
    Conflict("AllReduce", SHARD_TABLES, (COMPRESSOR, LAYERWISE, DENSE), "workers exchange and update single rows"),
    Conflict("AllReduce", COMPRESSOR, (SPARSE,), _WHOLE_VECTOR),
    Conflict("AllReduce", _SYNC_BATCH_NORM, (_MICROBATCH,), "the workers may run different numbers of forward passes"),
    Conflict("ModelAveraging", None, (VIRTUAL,), _PER_WORKER),
    Conflict(
        "ModelAveraging",
        _make_choice_option("through", "driver"),
        (
            Option('optimizer_state="keep"', lambda s: s.strategy.optimizer_state == "keep"),
            _make_choice_option("statistics", "keep"),
            _make_choice_option("replicas", "hosts"),
            _ELASTIC,
            COMPRESSOR,
            _BITS,
        ),
        "workers keep no state between rounds, and have no connections",
    ),
    Conflict("ModelAveraging", _BITS, (_ELASTIC, COMPRESSOR), _OWN_MESSAGES),
    Conflict("ModelAveraging", SPARSE, (_ELASTIC, _make_boolean_option("start_step"), COMPRESSOR), _WHOLE_VECTOR),
    Conflict("Gossip", None, (VIRTUAL,), _PER_WORKER),
    Conflict("Gossip", _BITS, (_PUSH_SUM, COMPRESSOR), _OWN_MESSAGES),
    Conflict("Gossip", SPARSE, (_PUSH_SUM, COMPRESSOR), _WHOLE_VECTOR),
    Conflict(
        "Gossip",
        _ASYNCHRONOUS,
        (
            Option("topology", lambda s: s.strategy.topology != OnePeerExponential()),
            _make_choice_option("order", "combine_then_adapt"),
            _PUSH_SUM,
            COMPRESSOR,
        ),
        "random pairs of workers average their weights equally",
    ),
    Conflict(
        "Gossip",
        COMPRESSOR,
        (_PUSH_SUM, Option("a time-varying topology (the default)", lambda s: not s.strategy.topology.static)),
        "compression needs a fixed, balanced topology (exponential, ring, torus, star or full)",
    ),
    Conflict("Hogwild", None, (VIRTUAL,), _PER_WORKER),
    Conflict("Hogwild", None, (_EMA,), _NO_SHARED_WEIGHTS),
    Conflict("Hogwild", None, (SPARSE,), "each worker runs the optimizer on all parameters"),
    Conflict("ParameterServer", None, (_unless_redundant(VIRTUAL),), _PER_WORKER),
    Conflict("ParameterServer", None, (_unless_redundant(_EMA),), _NO_SHARED_WEIGHTS),
    Conflict(
        "ParameterServer",
        _REDUNDANT,
        (_NOT_BSP, _BACKUP, _make_boolean_option("trace")),
        "every update is the exact sum of all shares of one minibatch",
    ),
    Conflict(
        "ParameterServer",
        _ELASTIC,
        (Option('a consistency other than "async"', lambda s: s.strategy.consistency != "async"),),
        "a bound on staleness needs a fixed set of workers",
    ),
    Conflict("ParameterServer", _ELASTIC, (SPARSE,), _WHOLE_VECTOR),
    Conflict(
        "ParameterServer",
        _ON_DRIVER,
        (_make_count_option("servers"), _make_boolean_option("dedicated"), _REPLICATE),
        "the driver is the only server",
    ),
    Conflict(
        "ParameterServer",
        _ON_DRIVER,
        (_UPDATE_ON_WORKERS, COMPRESSOR, _make_count_option("group"), _make_count_option("min_workers")),
        "any worker may be replaced at any time, so none keeps state or waits for another",
    ),
    Conflict("ParameterServer", SPARSE, (COMPRESSOR, _REPLICATE), _WHOLE_VECTOR),
    Conflict("ParameterServer", SPARSE, (_MUON,), f"the servers split every parameter by rows, but {_WHOLE_MATRIX}"),
    Conflict(
        "ParameterServer",
        _make_count_option("window"),
        (_make_choice_option("update_on", "servers"),),
        'local updates between pushes need update_on="workers"',
    ),
    Conflict(
        "ParameterServer",
        _BACKUP,
        (_NOT_BSP, _UPDATE_ON_WORKERS),
        "backup workers drop the slowest gradients of a synchronous update on the servers",
    ),
    Conflict("ModelParallel", None, (VIRTUAL,), _PER_WORKER),
    Conflict("ModelParallel", None, (_DEVICE,), "the stages run their layers in NumPy"),
    Conflict("ModelParallel", None, (SPARSE,), "each stage runs the optimizer on all of its parameters"),
    Conflict("ModelParallel", None, (_MICROBATCH,), "strategy.microbatches divides the minibatch"),
    Conflict("ModelParallel", None, (DISTILLATION,), "the last stage does not have the teacher's inputs"),
    Conflict("ModelParallel", None, (NOT_SEQUENTIAL,), "stages are cut between the layers of a Sequential"),
    Conflict("ModelParallel", _make_count_option("tensor"), (LAYERWISE,), _TENSOR_NORM),
    Conflict("ModelParallel", _make_count_option("tensor"), (_MUON,), _WHOLE_MATRIX),
    Conflict("ModelParallel", BUCKETS, (COMPRESSOR,), "compressed gradients are sent after the backward pass"),
    Conflict(
        "ModelParallel",
        _make_boolean_option("cuts"),
        (_make_choice_option("pipeline", "auto"),),
        "the cuts fix the number of stages",
    ),
    Conflict(
        "ModelParallel",
        _make_count_option("chunks"),
        (Option("pipeline=1", lambda s: s.strategy.pipeline == 1),),
        "interleaving needs at least two stages",
    ),
    Conflict(
        "ModelParallel",
        _ASYNCHRONOUS,
        (_make_choice_option("schedule", "gpipe"), _make_count_option("chunks")),
        "an asynchronous pipeline always uses the non-interleaved 1F1B schedule",
    ),
    Conflict(
        "ModelParallel",
        Option("asynchronous", lambda s: s.strategy.asynchronous and s.strategy.pipeline != 1),
        (CLIP_NORM, SKIP),
        "each stage updates its weights without seeing the other stages' gradients",
    ),
    Conflict("DistBelief", None, (_EMA,), _NO_SHARED_WEIGHTS),
    Conflict("DistBelief", None, (CLIP_NORM, SKIP), "each partition's servers see only that partition's gradient"),
    Conflict(
        "DistBelief",
        None,
        (_ASYNCHRONOUS, BUCKETS, COMPRESSOR),
        "each replica pushes one plain gradient after its pipeline has drained",
    ),
    Conflict("MultiSite", None, (VIRTUAL,), _PER_WORKER),
    Conflict("MultiSite", None, (_EMA,), _NO_SHARED_WEIGHTS),
    Conflict("MultiSite", None, (SPARSE,), _WHOLE_VECTOR),
    Conflict("LBFGS", None, (_EMA,), "full-batch iterations have no noise to average out"),
    Conflict("LBFGS", None, (VIRTUAL, SPARSE), "it sums one dense full-batch gradient per worker"),
    Conflict(
        "LBFGS",
        None,
        (
            Option(
                "dropout or batch normalization",
                lambda s: isinstance(s.net, Layer) and _uses_dropout_or_batch_norm(s.net),
            ),
            Option("augment", lambda s: s.training.augment),
            Option("mixup", lambda s: s.training.mixup),
            Option("recipe", lambda s: s.training.recipe),
            Option("steps_per_epoch", lambda s: s.training.steps_per_epoch),
            Option("gradient clipping", lambda s: s.training.clip.norm or s.training.clip.value),
        ),
        "the line search needs the exact gradient of a deterministic full-batch loss",
    ),
)


def find_conflicts(setup: TrainingSetup) -> Iterator[tuple[Conflict, Option]]:
    """Yield a (violated rule, offending option) pair for each unsupported option combination in `setup`."""
    names = {None, *(cls.__name__ for cls in type(setup.strategy).__mro__ if cls.__module__.startswith("sparkdl."))}
    for conflict in CONFLICTS:
        if conflict.strategy in names and (conflict.option is None or conflict.option.is_enabled(setup)):
            yield from ((conflict, option) for option in conflict.excludes if option.is_enabled(setup))
    if names.isdisjoint({"Auto", "TreeAggregate", *(c.strategy for c in CONFLICTS)} - {None}):
        if VIRTUAL.is_enabled(setup):
            yield Conflict(None, None, (VIRTUAL,), "a custom strategy does not reduce in a fixed order"), VIRTUAL
        if _EMA.is_enabled(setup):
            yield Conflict(None, None, (_EMA,), "a custom strategy may update the weights in its own way"), _EMA


def check_compatibility(
    strategy: Strategy,
    training: Training | None = None,
    *,
    optimizer: Optimizer | None = None,
    net: object = None,
    distillation: bool = False,
) -> None:
    """Check that a strategy supports the given options. No data is needed.

    Args:
        strategy: The training strategy, whose own options are checked too.
        training: The training options. Defaults to `Training()`.
        optimizer: The optimizer, if known.
        net: The network. Ignored unless it is a `Layer`.
        distillation: Whether the model is trained on a teacher's predictions.

    Raises:
        ConfigError: If the combination is not supported.
    """
    setup = TrainingSetup(strategy, training or Training(), optimizer, net, distillation)
    for conflict, option in find_conflicts(setup):
        name = type(strategy).__name__
        if conflict.option is None:
            raise ConfigError(
                f"{name} does not support {option.label}, because {conflict.reason}. Change that option or use the "
                '"allreduce" strategy.'
            )
        raise ConfigError(
            f"{name} cannot combine {conflict.option.label} with {option.label}, because {conflict.reason}. Change one "
            "of the two options."
        )
    is_server = any(cls.__name__ == "ParameterServer" for cls in type(strategy).__mro__)
    if training is not None and not training.virtual_workers and is_server and getattr(strategy, "redundant", False):
        raise ConfigError(
            "strategy.redundant needs training.virtual_workers, the number of shares that the workers divide among "
            "themselves; got None. Set it to three or more times the number of workers."
        )


def check_fit_compatibility(strategy: Strategy, fit_spec: FitSpec) -> None:
    """Raise ConfigError if the strategy does not support the network, optimizer or training options of `fit_spec`."""
    distillation = fit_spec.teacher is not None
    check_compatibility(
        strategy, fit_spec.training, optimizer=fit_spec.optimizer, net=fit_spec.model.net, distillation=distillation
    )


def warn_of_dense_updates(strategy: Strategy, fit_spec: FitSpec) -> None:
    """Warn if an option forces dense updates of embedding tables that plain allreduce would update sparsely."""
    if fit_spec.training.embedding_updates != "auto":
        return
    sparse = replace(fit_spec.training, embedding_updates="sparse")
    violated = next(find_conflicts(TrainingSetup(strategy, sparse, fit_spec.optimizer)), None)
    if violated is None or replace(fit_spec, training=replace(sparse, virtual_workers=None)).sparse_embeddings is None:
        return
    cause = violated[1] if violated[1] is not SPARSE else violated[0].option
    question(
        log,
        "%s updates every row of the embedding tables, whereas the default strategy updates only the rows that a "
        "minibatch uses. With momentum, Adam or weight decay, the two give different weights. Set the training option "
        'embedding_updates="dense" to use dense updates with every strategy and silence this warning.',
        type(strategy).__name__ + (f" with {cause.label}" if cause else ""),
    )


def build_shard_placement_function(strategy: Strategy, training: Training) -> Callable[[int], Placement]:
    """Build the function that assigns data shards to ranks.

    If `training.virtual_workers` splits the data into a fixed number of parts for reproducibility, each part stays
    within one shard, which limits the number of shards.

    Args:
        strategy: The training strategy.
        training: The training options.

    Returns:
        A function from the number of workers to their `Placement`.

    Raises:
        ConfigError: If the strategy does not support the training options.
    """
    check_compatibility(strategy, training)
    count = training.virtual_workers
    if get_traits(strategy).has_local_updates:
        return lambda workers: replace(strategy.placement(workers), spreads_copies=True)
    if count is None:
        return strategy.placement
    return lambda workers: replace(strategy.placement(min(workers, count)), ranges=count)

"""What a strategy declares about itself, so that a fit can be planned without testing the strategy's type."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from sparkdl.backends.base import Backend
from sparkdl.optim import Optimizer
from sparkdl.simulate import SimulatedStrategy
from sparkdl.strategies.base import Strategy
from sparkdl.train import FitSpec


class StrategyTraits(NamedTuple):
    """The value of a strategy's `traits` hook. The defaults describe a custom strategy, which needs no such hook.

    Attributes:
        is_automatic: Whether this is a placeholder for a strategy that sparkdl chooses.
        is_full_batch: Whether a step covers all rows, which rules out an optimizer, a batch size and dropout.
        is_resizable: Whether the planner may choose the worker count.
        suits_large_batches: Whether the strategy is exact, replicated data parallelism, as large batches assume.
        has_local_updates: Whether an update can come from the rows of only some workers, whose shards must then be
            random samples.
        exchange: Whether the workers combine their results among themselves or on the driver at every step, or rarely.
        state: Where the weights and the optimizer state are kept. "driver" keeps both on the driver, and "replicated"
            on every worker. "one_optimizer" replicates only the weights. "shared" keeps both in shared memory, and
            "partitioned" divides both among the workers.
        microbatches: Into how many parts each worker divides its minibatch, or 0 if that is not set.
        adapt_task: Returns the fit as the strategy runs it.
        check: Raises ConfigError if the strategy cannot run a fit on a number of workers.
        check_backend: Raises ConfigError if the strategy cannot run on a backend.
        simulate: Replaces `Strategy.simulated` where the traffic depends on the fit.
        make_elastic: Returns a variant that continues with fewer workers after losing executors.
        synchronize_batch_norm: Returns a variant whose workers share batch normalization statistics.
        derive_options: Returns the derived options, and the replicas' optimizer, for a fit and its number of replicas.
        count_replicas: Returns the number of replicas for which the default batch grows, from a fit, its workers and
            its hosts, which are 0 if unknown.
        balances_tokens: Whether every step sums the gradients of all ranks, so that any rank may take any row.
    """

    is_automatic: bool = False
    is_full_batch: bool = False
    is_resizable: bool = False
    suits_large_batches: bool = False
    has_local_updates: bool = False
    exchange: Literal["peers", "driver", "rare"] = "peers"
    state: Literal["driver", "replicated", "one_optimizer", "shared", "partitioned"] = "driver"
    microbatches: int = 0
    adapt_task: Callable[[FitSpec], FitSpec] = lambda task: task
    check: Callable[[FitSpec, int], None] = lambda task, workers: None
    check_backend: Callable[[Backend], None] = lambda backend: None
    simulate: Callable[[FitSpec, int], SimulatedStrategy] | None = None
    make_elastic: Callable[[], Strategy] | None = None
    synchronize_batch_norm: Callable[[], Strategy] | None = None
    derive_options: Callable[[FitSpec, int], tuple[dict[str, Any], Optimizer]] | None = None
    count_replicas: Callable[[FitSpec, int, int], int] | None = None
    balances_tokens: bool = False


def get_traits(strategy: Strategy | None) -> StrategyTraits:
    """Return what a strategy declares. A user's subclass may depend on its worker count, so it is never resizable."""
    declared = getattr(strategy, "traits", None)
    traits = declared if isinstance(declared, StrategyTraits) else StrategyTraits()
    return traits if is_built_in(strategy) else traits._replace(is_resizable=False, make_elastic=None, simulate=None)


def is_built_in(strategy: Strategy | None) -> bool:
    """Return whether a strategy's class is part of sparkdl, and no subclass of a user."""
    return type(strategy).__module__.startswith("sparkdl.")

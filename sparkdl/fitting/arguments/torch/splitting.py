"""Adapting a fit to a module whose minibatch is more than the sum of its parts."""

from __future__ import annotations

import glob
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.nn import Model, OperatorGraph
from sparkdl.nn.operators.guards import find_changing_test
from sparkdl.nn.operators.program import iter_references, remove_unused_steps
from sparkdl.strategies import AllReduce, Auto, Strategy, TreeAggregate
from sparkdl.train import FitSpec
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

MAX_DIFFERENCE = 0.01  # of the gradient, or of a float buffer's change
REMEDY = "Set workers=1, or training.virtual_workers for groups of rows that are the same on any cluster"


def verify_and_adapt(
    module: Any, fit_spec: FitSpec, given: Training, workers: int, read_rows: Callable[[int], tuple[Array, Array]]
) -> FitSpec:
    """Verify an `ImportedModule`, and return `fit_spec` with automatic minibatch splitting off if it changes results.

    Raises:
        ConfigError: If the import differs from the module.
    """
    from sparkdl.interop.torch.splitting import Split

    training = fit_spec.training
    rows = min(training.batch_size, fit_spec.info.train_rows)
    module.verify(fit_spec.model.loss, read_rows, Split(rows, _count_parts(training, workers, rows)))
    if (found := module.differences) is None:
        return fit_spec
    graph = module.graph
    buffers = _list_wrong_buffers(module)
    test = find_changing_test(graph.branches, True, range(2, rows + 1))
    relates_rows = bool(found.outputs or found.padding or buffers or test)
    if relates_rows or found.gradient > MAX_DIFFERENCE:
        training = replace(training, microbatch_size=given.microbatch_size)
    scores_alone = bool(found.predictions or find_changing_test(graph.branches, False))
    if scores_alone:
        log.info("the module relates the rows of a batch in evaluation mode, so the model will score each row alone")
    return replace(fit_spec, training=training, is_divisible=not relates_rows, scores_alone=scores_alone)


def check_division(module: Any, fit_spec: FitSpec, workers: int) -> None:
    """Raise ConfigError if a verified module would train differently on parts of a minibatch than on the whole.

    Virtual workers and microbatches are the user's choice, so they are rejected only if buffers cannot be combined
    across them.
    """
    if module.differences is None:
        return
    training = fit_spec.training
    rows = min(training.batch_size, fit_spec.info.train_rows)
    parts = _count_parts(training, workers, rows)
    if parts * training.accumulate > 1 and (buffers := _list_wrong_buffers(module)):
        raise ConfigError(
            f"A buffer must be combined over a minibatch, but the change of the buffer {buffers[0]} is neither the "
            "mean nor the sum of those from the parts of a step. Set workers=1, without microbatches or accumulation."
        )
    if workers == 1 or training.virtual_workers is not None:
        return
    outputs, gradient, _, padding, _ = module.differences
    test = find_changing_test(module.graph.branches, True, (rows, max(1, rows // parts), math.ceil(rows / parts)))
    if test is not None:
        problem = f"the module tests the batch size, and would see about {math.ceil(rows / parts)} of {rows} rows"
    elif outputs:
        problem = (
            f"the module relates the rows of a minibatch, and splitting changes its outputs by {100 * outputs:.3g} %"
        )
    elif padding:
        problem = "the module does not mask its padding, which each worker would fit to the longest of its own rows"
    elif gradient > MAX_DIFFERENCE:
        problem = f"the loss is not one mean over rows, and splitting changes its gradient by {100 * gradient:.0f} %"
    else:
        return
    raise ConfigError(f"{workers} workers must train like one, but {problem}. {REMEDY}{test.location if test else '.'}")


def separate_rows(model: Model, fit_spec: FitSpec) -> Model:
    """Return the model for scoring, in which no row's prediction depends on the lengths or values of other rows."""
    if isinstance(net := model.net, OperatorGraph) and (net.pads_inputs or fit_spec.scores_alone):
        net = replace(net, groups_by_length=net.pads_inputs, scores_alone=net.scores_alone or fit_spec.scores_alone)
        return replace(model, net=net)
    return model


def check_buffer_rules(graph: OperatorGraph, strategy: Strategy, workers: int) -> None:
    """Object to buffers that sum over the rows, if the workers do not combine their changes in every step."""
    names = [v.name for v in graph.variables if v.rule == "sum"]
    if not names or workers == 1 or isinstance(strategy, AllReduce | Auto | TreeAggregate):
        return
    problem = f"{type(strategy).__name__} cannot add up the workers' changes of the buffer {names[0]}"
    if _list_read_variables(graph).isdisjoint(names):
        question(log, "%s, so its value will be inexact. The outputs do not depend on it", problem)
    else:
        raise ConfigError(
            f"A buffer that sums over the rows needs a synchronous strategy; {problem}. Use allreduce, tree_aggregate "
            "or one worker."
        )


def list_idle_parameters(graph: OperatorGraph, fit_spec: FitSpec, workers: int) -> list[str]:
    """List patterns of the parameters in branches that the fit never takes. PyTorch would not even decay them."""
    rows = min(fit_spec.training.batch_size, fit_spec.info.train_rows)
    last = fit_spec.info.train_rows % rows or rows
    parts = _count_parts(fit_spec.training, workers, rows)
    least = 1 if fit_spec.training.microbatch_size else max(1, last // parts - 1)
    sizes = {rows, last} if parts == 1 else range(least, rows + 1)
    return list(map(glob.escape, graph.list_idle_parameters(sizes)))


def depends_on_workers(graph: OperatorGraph, fit_spec: FitSpec, strategy: Strategy, workers: int) -> bool:
    """Return whether the imported graph would train differently on more than `workers` workers."""
    if fit_spec.training.virtual_workers is not None:
        return False
    has_sums = any(v.rule == "sum" for v in graph.variables) and not isinstance(strategy, AllReduce | TreeAggregate)
    takes_other_branches = list_idle_parameters(graph, fit_spec, workers) != list_idle_parameters(
        graph, fit_spec, workers + 1
    )
    return has_sums or takes_other_branches


def _count_parts(training: Training, workers: int, rows: int) -> int:
    shares = training.virtual_workers or workers
    return shares * math.ceil(rows / shares / (training.microbatch_size or rows))


def _list_wrong_buffers(module: Any) -> list[str]:
    """List the buffers whose updates on the parts of a minibatch do not combine to the update on all of it."""
    integers = {v.name for v in module.graph.variables if not v.dtype.startswith(("float", "double"))}
    return [n for n, error in module.differences.buffers.items() if error > MAX_DIFFERENCE * (n not in integers)]


def _list_read_variables(graph: OperatorGraph) -> set[str]:
    """Return the names of the values that the outputs depend on, in either mode."""
    results = [y.name for y in graph.outputs]
    steps = (step for each in (graph.steps, graph.training_steps) for step in remove_unused_steps(each, results))
    return {name for step in steps for name in iter_references(step.args)}

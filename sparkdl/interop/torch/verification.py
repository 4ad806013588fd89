"""Comparing an imported network and its loss with the PyTorch originals, on a few training rows.

Both sides start each step from the same weights, so rounding errors do not add up. A difference is confirmed in
float64, where rounding no longer flips a ReLU or a maximum.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.interop.torch.assembly import Imported, reject_lost_behavior
from sparkdl.interop.torch.calling import find_leaves, list_tensors
from sparkdl.interop.torch.capture import locate_class, locate_error
from sparkdl.interop.torch.comparing import MIN_NORM, NARROW_TOLERANCE, TOLERANCE, measure_error, view_as_array
from sparkdl.interop.torch.draws import ControlledDraws, RestartingGenerator
from sparkdl.interop.torch.isolation import isolate, start_training
from sparkdl.interop.torch.losses import check_reduction
from sparkdl.interop.torch.programs import list_own_tensors
from sparkdl.interop.torch.rewrites import simplify_torch, widen_results
from sparkdl.interop.torch.splitting import (
    Differences,
    Split,
    compare_with_other_rows,
    compare_with_padding,
    compare_with_parts,
)
from sparkdl.nn.layer import Ctx
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.operators.buffers import read_buffer
from sparkdl.nn.operators.packing import count_list_bytes, split_inputs, split_outputs
from sparkdl.nn.operators.program import DOUBLE, Argument, Interpreter
from sparkdl.nn.operators.registry import Run
from sparkdl.nn.param_tree import ParamTree

log = logging.getLogger(__name__)

LARGE_GRADIENT_TOLERANCE = 2e-2  # rounding flips some ReLUs of a large network, and a run in float64 would be slow
MIN_GRADIENT_NORM = 1e-9  # smaller norms of gradients count as this large
MIN_GRADIENT_SHARE = 1e-2  # likewise, of the largest gradient; a bias before BatchNorm gets only rounding errors
MAX_COMPARED_SIZE = 1 << 16  # of a parameter of a large network whose gradient is computed
MAX_RAW_ROWS = 64
NOISE = 0.01
ROUNDING_SHARE = 0.1  # of the tolerance; a gate that starts at 0 lets through little more than NOISE
OVERRIDE = "To train it anyway, set training.verify_import to false"

Batch = tuple[Array, Array]


class Subject(NamedTuple):
    """What to verify.

    Attributes:
        imported: The module and its network.
        loss: The loss of the fit.
        function: The PyTorch function that the loss was converted from, if any.
        split: How the fit divides a minibatch.
        read_raw_rows: Given N, returns the first N rows (N, width) of the data before rounding, or None.
    """

    imported: Imported
    loss: Loss
    function: Any
    split: Split
    read_raw_rows: Callable[[int], Array | None]


class _DifferenceError(Exception):
    """What differs, and the source line if it is known."""


class _UnusableRowsError(Exception):
    """The rows are invalid for both sides, or for a loss that they share."""


def verify(subject: Subject, batches: Sequence[Batch], is_small: bool) -> Differences | None:
    """Run a training step on each batch, evaluate the last one, and compare the first one with its parts.

    The weights get random changes before each step, so that none hides an error by being zero or by staying the same.
    Unless the network `is_small`, only the tensors that are zero do, and only the first step compares gradients.

    Returns:
        The differences between the whole batch and its parts, or None if the rows are invalid.

    Raises:
        ConfigError: If the import differs from the original.
    """
    module = subject.imported.source.module
    title = type(module).__name__
    reject_lost_behavior(module, [*subject.imported.lost[False], *subject.imported.lost[True]], f" {OVERRIDE}.")
    try:
        _check_separate_memory(module)
        try:
            return _Comparison(subject, is_small).run(batches)
        except _DifferenceError as first:
            try:
                return _Comparison(subject, is_small, torch.float64).run(batches)
            except _DifferenceError as second:
                raise first if second.__cause__ else second from second.__cause__
            except _UnusableRowsError:
                raise first from None
    except _DifferenceError as difference:
        what, where = difference.args
        raise ConfigError(
            f"{title} must train as it does in PyTorch, but {what}. Keep its state in parameters and buffers, draw "
            f"random numbers with torch, and write gradients with detach(). {OVERRIDE}{where or locate_class(module)}"
        ) from difference.__cause__
    except _UnusableRowsError as error:
        inform(log, "%s could not be compared with its import, because the first rows are invalid: %s", title, error)
        return None


def _check_separate_memory(module: Any) -> None:
    trained = [(name, p) for name, p in module.named_parameters() if p.requires_grad and p.numel()]
    spans = []
    for name, p in trained:
        extent = 1 + sum((n - 1) * stride for n, stride in zip(p.shape, p.stride(), strict=True))
        if extent == p.numel():  # others may interleave without sharing an element
            spans.append((p.data_ptr(), p.data_ptr() + extent * p.element_size(), name))
    spans.sort()
    for (_, stop, first), (start, _, second) in itertools.pairwise(spans):
        if start < stop:
            raise _DifferenceError(
                f"the parameters {first} and {second} share their memory, and would be trained separately (use the "
                "same Parameter for both)",
                "",
            )


@contextlib.contextmanager
def _use_one_thread() -> Iterator[None]:
    """Keep PyTorch and BLAS on one thread. On a few rows, threads mostly wait for each other."""
    count = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with single_threaded_blas():
            yield
    finally:
        torch.set_num_threads(count)


class _Comparison:
    """One run of both sides, in the module's precision or else in `dtype`."""

    def __init__(self, subject: Subject, is_small: bool, dtype: Any = None) -> None:
        imported, self.loss, self.function, self.split, self.read_raw_rows = subject
        self.imported = imported
        self.graph = imported.graph
        self.module = imported.source.module
        self.is_small = is_small
        self.wide = dtype
        self.like = imported.source.like.to(dtype or imported.source.like.dtype)
        self.dtype = view_as_array(self.like).dtype
        graphs = [self.graph, *([self.loss.operator_graph] if isinstance(self.loss, GraphLoss) else [])]
        is_narrow = any(step.operator == "round_to" for g in graphs for step in (*g.steps, *g.training_steps))
        self.tolerance = NARROW_TOLERANCE if is_narrow or imported.source.was_narrow else TOLERANCE
        values = vars(self.graph)["_initial_values"]
        self.p = ParamTree({name: value.astype(self.dtype, copy=False) for name, value in values.items()})
        self.p.constants = frozenset(v.name for v in self.graph.variables if v.role == "constant")
        self.p.buffers = frozenset(v.name for v in self.graph.variables if v.role == "buffer")
        self.trained = [v.name for v in self.graph.variables if v.role == "parameter"]
        # The gradients of large tensors would take most of the time. Those of the others pass through all layers.
        limit = math.inf if is_small else max(MAX_COMPARED_SIZE, min((self.p[n].size for n in self.trained), default=0))
        plain = {name for name, p in self.module.named_parameters() if not p._backward_hooks}
        self.skipped = {name for name in self.trained if self.p[name].size > limit and name in plain}
        self.p.constants |= self.skipped

    def run(self, batches: Sequence[Batch]) -> Differences:
        """Raise _DifferenceError at the first difference."""
        with (
            isolate(self.module, self.function, dtype=self.wide),
            simplify_torch(),
            sdpa_kernel(SDPBackend.MATH),  # the fused kernel has wrong gradients for rows that are fully masked
            use_numpy_in_thread(),
            _use_one_thread(),
            np.errstate(all="ignore"),
        ):
            start_training(self.module)
            first_buffers = {name: self.p[name] for name in self.p.buffers}
            for step, (x, y) in enumerate(batches):
                self._start(step, f"in training step {step + 1}")
                self._vary_weights(np.random.default_rng(step))
                self._compare_training(x, y, differentiates=self.is_small or not step)
            self._start(len(batches), "in evaluation mode")
            rows = slice(None if self.is_small else 2)  # only the training of BatchNorm needs more
            first, last = ((x[rows], y[rows]) for x, y in (batches[0], batches[-1]))
            self._compare_evaluation(*last)
            self._compare_single_row(*last)
            self._check_rounding(*batches[-1])
            self.p |= first_buffers  # a buffer that has seen the rows, such as their maximum, may change no more
            found = compare_with_parts(self.imported, self.p, self.loss, first, self.split)
            padding = self._drop_rounding(compare_with_padding(self.graph, self.p, first[0]))
            if predictions := self._drop_rounding(compare_with_other_rows(self.graph, self.p, first[0])):
                self._check_rows_alone(first[0])
            return found._replace(outputs=self._drop_rounding(found.outputs), padding=padding, predictions=predictions)

    def _drop_rounding(self, error: float) -> float:
        return error if error > ROUNDING_SHARE * self.tolerance else 0.0

    def _check_rows_alone(self, x: Array) -> None:
        """Raise ConfigError if the rows of x, each run alone, fail or all give the same output.

        The check is skipped with a custom loss, unless BatchNorm uses batch statistics in evaluation mode.
        """
        is_custom = self.function is not None or self.imported.source.call.labels
        if is_custom and not any(step.operator == "batch_norm" and step.args[5] for step in self.graph.steps):
            return
        with contextlib.suppress(IndexError, ValueError):
            first, *others = (self._evaluate(row[None]) for row in x)
            if np.isfinite(first).all() and any(self._drop_rounding(measure_error(z, first)) for z in others):
                return
        raise ConfigError(
            f"A row's prediction must not depend on its batch, but {type(self.module).__name__} needs the other rows "
            "in evaluation mode. Give BatchNorm track_running_stats=True, and relate rows only if self.training is "
            f"true{locate_class(self.module)}"
        )

    def _start(self, seed: int, when: str) -> None:
        self.when = when
        self.rng: Any = RestartingGenerator(seed)
        self.draws = ControlledDraws(self.rng, records=self.wide is not None)

    def _vary_weights(self, rng: np.random.Generator) -> None:
        own = list_own_tensors(self.module)
        for name in self.trained:
            value = self.p[name]
            is_zero = not value.flat[:1].any() and not value.any()
            if is_zero or self.is_small:
                noise = NOISE * rng.random(value.shape, value.dtype)
                self.p[name] = np.asarray(noise if is_zero else value * (1 - noise))
                own[name].data.copy_(torch.from_numpy(self.p[name]))

    @contextlib.contextmanager
    def _run_eagerly(self) -> Iterator[None]:
        with widen_results(self.imported.source.was_narrow, self.wide), self.draws:
            yield

    def _run_both(self, run_graph: Callable[[], Any], run_module: Callable[[], Any]) -> list[Any]:
        results = []
        errors: dict[str, Exception] = {}
        for side, run in (("the import", run_graph), ("PyTorch", run_module)):
            try:
                results.append(run())
            except _UnusableRowsError:
                raise
            except Exception as error:  # the user's code may raise anything
                errors[side] = error
        if len(errors) == 2:
            raise _UnusableRowsError(errors["the import"])
        for side, cause in errors.items():
            reason = f"{type(cause).__name__}: {str(cause).strip().partition(chr(10))[0].rstrip('.')}"
            where = locate_error(cause) if side == "PyTorch" else ""
            raise _DifferenceError(f"{self.when} only {side} raises {reason}", where) from cause
        if self.draws.uncontrolled:
            log.info("values are not compared %s, because of %s", self.when, ", ".join(self.draws.uncontrolled))
        return results

    def _to_tensor(self, argument: Argument, value: Array) -> Any:
        dtype = self.like.dtype if argument.dtype == "float" else getattr(torch, argument.dtype)
        return torch.tensor(value.astype(DOUBLE), device=self.like.device).to(dtype)

    def _make_inputs(self, x: Array, y: Array) -> tuple[list[Any], Any]:
        """Return the module's inputs, and the targets if a PyTorch loss takes them."""
        parts = split_inputs(self.graph.inputs, x)
        inputs = list(map(self._to_tensor, self.graph.inputs, parts))
        is_own = bool(self.imported.source.call.labels)
        if not is_own and self.function is None:
            return inputs, None
        argument = self.imported.source.inputs[-1] if is_own else self._graph_loss.operator_graph.inputs[-1]
        if argument.varying_axis is None:
            targets = self._to_tensor(argument, y.reshape(len(y), *argument.shape))
        else:
            source = next(each.length_of for each in self.graph.outputs if each.varying_axis is not None)
            like = parts[[each.name for each in self.graph.inputs].index(source)]
            targets = self._to_tensor(argument, self._graph_loss.shape_targets(y, like))
        return [*inputs, targets] if is_own else inputs, targets

    @property
    def _graph_loss(self) -> GraphLoss:
        assert isinstance(self.loss, GraphLoss)
        return self.loss

    def _compute_loss(self, z: Array, y: Array) -> tuple[float, float, Array]:
        try:
            if isinstance(self.loss, GraphLoss):
                return self.loss.differentiate_outputs(z, y, None, self.rng)
            return self.loss(z, y, None)
        except InvalidValueError as error:  # the labels are invalid, which training will report
            raise _UnusableRowsError(error) from error

    def _compare_training(self, x: Array, y: Array, differentiates: bool) -> None:
        call = self.imported.source.call

        def run_graph() -> Any:
            ctx = Ctx(train=True, rng=self.rng, dx=False)
            z, trace = self.graph.forward(self.p, x, ctx)
            total, weight, dz = self._compute_loss(z, y)
            weight = 1 if getattr(self.loss, "is_sum", False) else weight
            dz = (dz / (weight or 1)).astype(self.dtype, copy=False)
            g = {name: np.zeros(self.p[name].shape, self.dtype) for name in (*self.trained, *self.p.buffers)}
            if differentiates:
                self.graph.backward(self.p, trace, dz, g, ctx)
            return z, total / (weight or 1), dz, g, trace.new_buffers

        def run_module() -> Any:
            inputs, targets = self._make_inputs(x, y)
            with self._run_eagerly():
                result = call.run(self.module, inputs)
                outputs = call.list_outputs(result)
                if call.labels:
                    return outputs[1 : 1 + self.imported.returns_predictions], outputs[0]
                return outputs, None if self.function is None else self.function(result, targets).mean()

        (z, value, dz, g, buffers), (outputs, expected) = self._run_both(run_graph, run_module)
        self._compare_outputs(x, z, outputs, train=True)
        if expected is not None and (error := self._measure(value, view_as_array(expected))) > self.tolerance:
            what = f"{self.when} its loss is {value:.6g} instead of {float(expected):.6g}"
            raise _DifferenceError(what, self._locate(x, train=True) or locate_class(self.function or self.module))
        own = list_own_tensors(self.module)
        if differentiates:
            parameters = {name: p for name, p in self.module.named_parameters() if p.requires_grad}
            leaves = find_leaves(outputs if expected is None else [expected])
            self._backpropagate(outputs, expected, dz, [p for n, p in parameters.items() if n not in self.skipped])
            self._compare_gradients(g, parameters, {n for n in self.skipped if id(own[n]) in leaves})
        self.p |= {name: value for (name,), value in buffers.items()}
        for variable in self.graph.variables:
            if variable.name in own and (variable.role != "parameter" or self.is_small):
                theirs = view_as_array(own[variable.name])
                value = variable.decode() if variable.data else read_buffer(variable, self.p, theirs.dtype)
                if not np.array_equal(value, theirs) and (error := self._measure(value, theirs)) > self.tolerance:
                    raise _DifferenceError(f"{self.when} the new value of {variable.name} {_describe(error)}", "")

    def _backpropagate(self, outputs: Sequence[Any], loss: Any, dz: Array, parameters: Sequence[Any]) -> None:
        """Compute the gradients of the PyTorch loss, or else of the fit's loss, whose gradient is dz."""
        roots = [(loss, torch.ones_like(loss))] if loss is not None else []
        for output, part in zip(outputs, split_outputs(self.graph.outputs, dz), strict=False):
            if loss is None:
                roots.append((output, torch.tensor(part if output.ndim else part.sum()).to(output)))
        for p in parameters:
            p.grad = None
        if parameters and (roots := [root for root in roots if root[0].requires_grad]):
            try:
                torch.autograd.backward(*zip(*roots, strict=True), inputs=parameters)
            except Exception as error:  # a hook may raise anything
                reason = str(error).strip().partition("\n")[0].partition(". ")[0].rstrip(".")
                raise _DifferenceError(f"{self.when} the backward pass of PyTorch raises: {reason}", "") from error

    def _compare_gradients(self, g: dict[str, Array], parameters: dict[str, Any], reached: set[str]) -> None:
        expected = {name: view_as_array(p.grad) for name, p in parameters.items() if p.grad is not None}
        norms = [float(np.linalg.norm(value)) for value in expected.values()]
        least = max(MIN_GRADIENT_SHARE * max(filter(math.isfinite, norms), default=0.0), MIN_GRADIENT_NORM)
        tolerance = self.tolerance if self.is_small else max(self.tolerance, LARGE_GRADIENT_TOLERANCE)
        wrong = {}
        for name in dict.fromkeys([*parameters, *self.trained]):
            if name in expected and name not in self.trained:
                wrong[name] = "exists only in PyTorch"
            elif name in self.trained and name not in expected and name not in reached:
                if g[name].any() or not self.graph.has_other_steps:  # another branch may use the parameter
                    wrong[name] = "is None only in PyTorch"
            elif name in expected and (error := self._measure(g[name], expected[name], least)) > tolerance:
                wrong[name] = _describe(error)
        if wrong:
            first, *others = wrong
            more = f"; {len(others)} more differ, up to that of {others[-1]}" if others else ""
            raise _DifferenceError(f"{self.when} the gradient of {first} {wrong[first]}{more}", "")

    def _compare_evaluation(self, x: Array, y: Array) -> None:
        z, outputs = self._run_both(lambda: self._evaluate(x), lambda: self._predict(self._make_inputs(x, y)[0]))
        self._compare_outputs(x, z, outputs, train=False)
        if isinstance(self.loss, GraphLoss) and self.loss.is_batch_mean:
            check_reduction(self.loss, z[: len(z) // 2], y[: len(z) // 2])

    def _compare_single_row(self, x: Array, y: Array) -> None:
        """Compare the graph with the module on a batch of only the shortest row.

        This detects a `squeeze` that drops the batch axis.
        """
        row = slice(first := int(np.argmin(count_list_bytes(x))), first + 1)
        try:
            parts = split_outputs(self.graph.outputs, self._evaluate(x[row]))
            outputs = self._predict(self._make_inputs(x[row], y[row])[0])
        except Exception:  # many modules take no single row, and the import then says so itself
            return
        pairs = zip(parts, map(view_as_array, outputs), strict=False)
        error = max((self._measure(a.ravel(), b.ravel()) for a, b in pairs if a.size == b.size), default=0.0)
        if error > max(self.tolerance, LARGE_GRADIENT_TOLERANCE):
            what = f"for a single row its output {_describe(error)} (name the axis in each squeeze)"
            raise _DifferenceError(what, "")

    def _check_rounding(self, x: Array, y: Array) -> None:
        """Raise ConfigError if the module takes float64 inputs, and rounding the first rows changes its outputs."""
        if self.wide is not None or all(argument.dtype != "float" for argument in self.graph.inputs):
            return

        def predict(rows: Array, dtype: Any) -> list[Array]:
            inputs, _ = self._make_inputs(rows, y[np.zeros(len(rows), int)])
            for i, part in enumerate(split_inputs(self.graph.inputs, rows)):
                if self.graph.inputs[i].dtype == "float":
                    inputs[i] = torch.tensor(part.astype(dtype), device=self.like.device)
            return list(map(view_as_array, self._predict(inputs)))

        try:
            predict(x[:2], np.float64)
        except Exception:  # then PyTorch needs rounded inputs too
            return
        if (raw := self.read_raw_rows(MAX_RAW_ROWS if self.is_small else len(x))) is None:
            return
        try:
            rounded, exact = (predict(raw, dtype) for dtype in (np.float32, np.float64))
        except Exception:  # a row is invalid, which training will report
            return
        if (error := max(map(self._measure, rounded, exact), default=0.0)) > self.tolerance:
            raise ConfigError(
                f"The output of {type(self.module).__name__} on the first rows {_describe(error)} after their rounding "
                'to float32. Set training.dtype = "float64", or convert the columns to float32.'
            )

    def _predict(self, inputs: Sequence[Any]) -> list[Any]:
        """Return the module's predictions in evaluation mode."""
        call = self.imported.source.call
        with self._run_eagerly(), torch.no_grad():
            self.module.eval()
            if self.imported.returns_predictions:
                return call.list_outputs(call.run(self.module, inputs))[bool(call.labels) :]
            with contextlib.suppress(TypeError):  # the labels may be required
                return list_tensors(call._replace(labels=()).run(self.module, inputs))[:1]
            return []

    def _evaluate(self, x: Array) -> Array:
        return self.graph.forward(self.p, x, Ctx(rng=self.rng, keep=False))[0]

    def _measure(self, actual: Any, expected: Any, least_norm: float = MIN_NORM) -> float:
        return 0.0 if self.draws.uncontrolled else measure_error(actual, expected, least_norm)

    def _compare_outputs(self, x: Array, z: Array, outputs: Sequence[Any], train: bool) -> None:
        parts = split_outputs(self.graph.outputs, z)
        if len(outputs) != len(parts) and not self.imported.source.call.labels:
            raise _DifferenceError(f"{self.when} it has {len(parts)} outputs instead of {len(outputs)}", "")
        for i, (part, output) in enumerate(zip(parts, outputs, strict=False)):
            if (error := self._measure(part if output.ndim else part[0], view_as_array(output))) > self.tolerance:
                what = f"{self.when} its output{f' {i}' if len(outputs) > 1 else ''} {_describe(error)}"
                if not self.imported.returns_predictions:
                    what += " from what it returns without labels (return the predictions too, or pass a loss to fit)"
                raise _DifferenceError(what, self._locate(x, train))

    def _locate(self, x: Array, train: bool) -> str:
        """Return the source line of the first value of the graph that PyTorch has not computed too."""
        if not self.draws.results:
            return ""
        program = self.imported.programs[train]
        values = self.graph.bind_values(self.p, split_inputs(self.graph.inputs, x), self.dtype)
        known = [*self.draws.results, *values.values()]
        names = [step.name for step in program.steps]
        Interpreter(program.steps, names).run(values, Run(Ctx(train, self.rng, keep=False), self.dtype))
        for step in program.steps:
            value = values[step.name]
            where = program.locations.get(f"%{step.name}")
            if where and value.dtype.kind == "f" and not step.operator.startswith(("empty", "new_empty")):
                # Sorting makes the comparison independent of the memory order.
                ordered = np.sort(value, axis=None)
                candidates = (np.sort(other, axis=None) for other in known if other.size == value.size)
                if not any(measure_error(ordered, other) <= self.tolerance for other in candidates):
                    return f".{where}"
        return ""


def _describe(error: float) -> str:
    return f"differs by {100 * error:.3g} %" if math.isfinite(error) else "differs in its shape or is not finite"

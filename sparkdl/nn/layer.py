"""The Layer base class and the context of a forward or backward pass.

Layers hold no arrays: parameters are passed in and caches are returned. This makes them thread-safe and cheap to
serialize.
"""

from __future__ import annotations

import functools
import inspect
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol, Self

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidTypeError
from sparkdl.nn.autodiff.passes import TracedPass, list_parameters
from sparkdl.nn.autodiff.traced import Traced
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.param_tree import ParamTree
from sparkdl.nn.row_sample import RowSample
from sparkdl.nn.step_plan import StepPlan

Initializer = Callable[[np.random.Generator, Shape], Array]
Params = Mapping[str, Any]  # name -> array, or name of a sublayer -> Params

_NO_SPAN = nullcontext()


class ParamSpec(NamedTuple):
    """Declaration of one parameter of a layer.

    Args:
        shape: Shape of the array.
        init: Initializer that draws its initial value.
        trainable: False for a buffer, such as BatchNorm's running statistics.
    """

    shape: Shape
    init: Initializer
    trainable: bool = True


class SpanProfiler(Protocol):
    """A profiler whose `span(name)` context manager times the enclosed code."""

    def span(self, name: str) -> AbstractContextManager[None]: ...


class TensorParallelOps(Protocol):
    """Collectives for tensor parallelism, where each worker holds a shard of a layer's weights.

    Activations move between two layouts: this worker's n rows with all K features, (n, ..., K), and all N rows with
    this worker's k features, (N, ..., k).
    """

    def gather(self, x: Array) -> Array:
        """All-gather: concatenate the samples `x` of all tensor-parallel workers along the batch axis."""

    def reduce_scatter_samples(self, terms: Array) -> Array:
        """Sum an array (N, ...) over all workers and return the rows of this worker's samples (reduce-scatter).

        The input array `terms` is overwritten.
        """

    def reshard_by_sample(self, y: Array, width: int) -> Array:
        """Exchange activations between workers, so that each gets all `width` features of its own samples.

        The input `y` holds this worker's shard of the features for the samples of all workers.
        """

    def reshard_by_feature(self, y: Array) -> Array:
        """Exchange activations between workers, so that each gets its shard of the features for all samples.

        The input `y` holds all features of this worker's own samples.
        """


@dataclass(frozen=True)
class CommunicationHooks:
    """Callbacks through which layers communicate with other workers in distributed training. Unused ones are None.

    Args:
        ready: Called with a layer's path in the backward pass, once that layer's gradients are complete.
        allreduce: Sums an array in place over the workers that share the minibatch. All must call it in the same order.
        outer: Called as `outer(g, x, dy)` with x (R, D) and dy (R, units). Returns True if it takes responsibility for
            adding `x.T @ dy` to the weight gradient g; otherwise the layer adds the product.
        rows: Collectives for tensor-parallel layers.
    """

    ready: Callable[[str], None] | None = None
    allreduce: Callable[[Array], None] | None = None
    outer: Callable[[Any, Array, Array], bool] | None = None
    rows: TensorParallelOps | None = None


@dataclass(frozen=True)
class Ctx:
    """Options passed to every layer's forward and backward pass, such as training mode and the random generator.

    Args:
        train: Whether layers such as Dropout and BatchNorm run in training mode.
        rng: Random generator for stochastic layers.
        clock: Profiler, or None if profiling is off.
        path: Path of the current layer in the network. Tracked only if `clock` or `exchange.ready` is set.
        exchange: Hooks for communication with other workers.
        dx: Whether the input gradient is needed. If False, the return value of `backward` is ignored.
        keep: Whether a backward pass will follow. If False, the cache returned by `forward` is ignored.
    """

    train: bool = False
    rng: np.random.Generator | None = None
    clock: SpanProfiler | None = None
    path: str = ""
    exchange: CommunicationHooks = CommunicationHooks()
    dx: bool = True
    keep: bool = True
    sample: RowSample | None = field(default=None, kw_only=True, compare=False, repr=False)  # see `Layer.sample_rows`
    # The seed of `rng` without the worker, for noise that is the same on all workers. None outside a training step.
    step_key: tuple[int, ...] | None = field(default=None, kw_only=True, compare=False, repr=False)
    # The rows of all forward passes of the step, on all workers. None means that there is only this pass.
    step_rows: int | None = field(default=None, kw_only=True, compare=False, repr=False)
    # The numbers of this step, for an imported loss that changes during the fit.
    step_values: Array | None = field(default=None, kw_only=True, compare=False, repr=False)
    # If set, a transformer's dropout masks follow from these 32 bits and the sample, on any worker and in any batch.
    mask_seed: int | None = field(default=None, kw_only=True, compare=False, repr=False)
    # If a `Sequential` has trimmed the padding: the position of the first remaining step, and the untrimmed length.
    trimmed: tuple[int, int] | None = field(default=None, kw_only=True, compare=False, repr=False)
    # A worker's parameter views and accumulators, which spare a `Model` from building them in every step.
    _plan: StepPlan | None = field(default=None, init=False, compare=False, repr=False)

    def for_sublayer(self, name: str, dx: bool = True) -> Ctx:
        """Derive the forward or backward pass options for a sublayer from those of its parent layer.

        Args:
            name: Name of the sublayer in its container, such as `dense_0`.
            dx: Whether the sublayer must compute its input gradient.

        Returns:
            The sublayer's context. This context is not modified.
        """
        path = self.path
        if self.clock is not None or self.exchange.ready is not None:
            path = f"{path}/{name}" if path else name
        if path == self.path and dx == self.dx:
            return self
        return self._replace(path=path, dx=dx)

    def _replace(self, **changes: Any) -> Ctx:
        """Copy the context with changed fields, several times faster than `dataclasses.replace`."""
        child = object.__new__(type(self))
        vars(child).update(vars(self), **changes)
        return child

    def profile_span(self, name: str) -> AbstractContextManager[None]:
        """Time a `with` block for the profiler.

        Args:
            name: Label of the measurement. The current layer's path is appended, as in "name/dense_0".

        Returns:
            A context manager, which does nothing if profiling is off.
        """
        if self.clock is None:
            return _NO_SPAN
        return self.clock.span(f"{name}/{self.path}" if self.path else name)


class Layer(ABC):
    """Base class for layers: differentiable functions with named parameters.

    Subclass it as a frozen dataclass and implement `forward` with NumPy functions, plus `declare_params` if the layer
    has parameters. The backward pass and the output shape follow from `forward`. A hand-written `backward` can be
    faster, and `check_layer` verifies one numerically.

    Arrays are batch-first and channels-last. The shapes in `out_shape` and `declare_params` exclude the batch axis.

    Follow these rules in a `forward` that is differentiated automatically:

    - Build arrays with `np.stack`, `np.concatenate` or `np.zeros_like`, not with `np.array` or `np.zeros`.
    - Call another layer with `nn.apply_layer(layer, p["name"], x, ctx)`, and declare its parameters with the prefix
      "name/".
    - Do not modify a parameter in place. During training, `a += b` means `a = a + b`, so other names for `a` keep the
      old values.
    - Use `nn.stop_gradient(x)` for a value that gets no gradient.
    - Draw random numbers from `ctx.rng` if `ctx.train` is set.
    - To update a buffer, write `backward` by hand.

    Example:
        >>> from dataclasses import dataclass
        >>> from sparkdl import nn
        >>> @dataclass(frozen=True)
        ... class Square(nn.Layer):
        ...     def forward(self, p, x, ctx):
        ...         return x * x
        >>> nn.check_layer(Square(), (3,))
    """

    if not TYPE_CHECKING:  # type checkers should use the subclass's constructor signature

        def __new__(cls, *_: Any, **__: Any) -> Self:
            """Raise TypeError listing any abstract methods that the subclass has not implemented."""
            check_interface_implemented(cls, Layer)
            return super().__new__(cls)

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        forward = cls.forward
        if cls.backward is Layer.backward and forward is not Layer.forward and not hasattr(forward, "_is_traced"):
            cls.forward = _trace_calls(forward)  # type: ignore[method-assign]

    def out_shape(self, in_shape: Shape) -> Shape:
        """Infer the layer's output shape from its input shape. The default runs `forward` on zeros.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            Shape of one output sample, without the batch axis.

        Raises:
            ValueError: If the layer does not support `in_shape`.
        """
        p = ParamTree()
        for name, spec in self.declare_params(in_shape).items():
            p.set_by_path(name, np.zeros(spec.shape, np.float32))
        with np.errstate(all="ignore"):
            y, _ = self.forward(p, np.zeros((2, *in_shape), np.float32), Ctx(keep=False))
        return tuple(y.shape[1:])

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        """Declare the name, shape and initializer of each of the layer's parameters.

        The names of a sublayer's parameters are prefixed with the sublayer's name, as in "dense_0/W".

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            A mapping from each parameter's name to its `ParamSpec`.
        """
        return {}

    @abstractmethod
    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """Compute the layer's output without modifying any parameter.

        Args:
            p: The parameters declared by `declare_params`, by name.
            x: Input batch of shape (N, *in_shape).
            ctx: Options of this pass, such as training mode and the random generator.

        Returns:
            The output of shape (N, *out_shape), and a cache of the values that `backward` needs. A layer that
                defines no `backward` may return the output alone; its callers still receive both values.
        """

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        """Accumulate the parameter gradients into `g` in place, and return the input gradient.

        For a trainable parameter, add the sum of the per-sample gradients. For a buffer, add `N * new_value`. Training
        sums both over all workers and then divides by the total sample weight or row count, respectively.

        The default differentiates the NumPy operations of `forward`. Only layers called through `apply_layer` then
        update buffers.

        Args:
            p: The parameters, by name.
            cache: The cache that `forward` returned.
            dy: Gradient of the output, of shape (N, *out_shape).
            g: Gradient accumulators with the same names as `p`. Update them as `g["W"] += ...`.
            ctx: Options of this pass, such as training mode and the random generator.

        Returns:
            The gradient of shape (N, *in_shape). It is ignored if `ctx.dx` is False.
        """
        trace: TracedPass = cache
        return trace.backpropagate(dy, g, ctx.dx)

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        """Declare which input columns the layer uses as embedding indices, to enable sparse updates.

        The layer must not use these columns in any other way.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            A mapping from each embedding table's name to column positions in a flattened sample. Empty by default.
        """
        return {}

    # The next members differ only for built-in networks, such as imported ones, and are not in the extension API.

    is_imported: ClassVar[bool] = False  # whether the fields describe a program, and are no settings
    reads_raw_inputs: ClassVar[bool] = False  # whether a fit must not embed the columns for it
    skips_padding: ClassVar[bool] = False  # whether the cost follows the rows' own lengths instead of the input shape
    has_varying_outputs: ClassVar[bool] = False  # whether axis 1 of the output is as long as the batch's longest row

    def measure_outputs(self, x: Array) -> Array:
        """Return the length (N,) of each row's output, if the layer `has_varying_outputs`.

        :meta private:
        """
        raise NotImplementedError

    def list_constant_names(self) -> list[str]:
        """Name the entries of the parameter vector that never change, which a fit should freeze.

        :meta private:
        """
        return []

    @property
    def optional_params(self) -> Collection[str]:
        """The names of the parameters that only some training steps use.

        :meta private:
        """
        return ()

    def count_imported_batch_norms(self, frozen: Collection[str]) -> int:
        """Count the operators that use batch statistics while the parameters `frozen` are constant.

        :meta private:
        """
        return 0

    def list_computed_lookups(self) -> Mapping[str, Sequence[int]]:
        """Map each embedding table with computed indices, such as hashes, to the input positions that they come from.

        :meta private:
        """
        return {}

    def find_hidden_matrices(self, is_output: bool) -> Mapping[str, bool] | None:
        """Map each matrix with the outputs first to whether it is hidden. None leaves that to the parameter names.

        :meta private:
        """
        return None

    def list_product_weights(self, in_shape: Shape) -> Sequence[str]:
        """Name the matrices of a composite layer that are used only in x @ W, and may therefore be quantized.

        :meta private:
        """
        return ()

    def transpose_linear_weights(self, min_dim: int, *, p: Params | None = None) -> tuple[Layer, Collection[str]]:
        """Return an equivalent network for inference, and the names of its weights that have the output axis last.

        If the parameters `p` are given, the names include the convolution filters that run faster in int8.

        :meta private:
        """
        return self, ()

    def untie(self, p: Params) -> tuple[Layer, Mapping[str, Array]] | None:
        """Return the ordinary layers that an imported network wraps and their weights, or None if there are none.

        :meta private:
        """
        return None

    @property
    def sparse_tables(self) -> tuple[str, ...]:
        """The embeddings of which a step uses few rows at any batch size, since lookups repeat or are padding."""
        return ()

    @property
    def sampled_table(self) -> str | None:
        """The embedding table of a whole network that samples its rows in training, and reads all in evaluation."""
        return None

    def sample_rows(self, rng: np.random.Generator, groups: int = 1) -> RowSample:
        """Draw a step's rows of `sampled_table`. All workers draw the same, and pass them in `Ctx.sample`."""
        raise NotImplementedError

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the compute cost of the forward pass. The default assumes one operation per output element.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        return add_memory_cost(self, in_shape, Cost(work=math.prod(self.out_shape(in_shape)), depth=1))

    def count_multiply_adds(self, in_shape: Shape) -> int:
        """Return the multiply-adds per sample in the forward pass, excluding element-wise operations.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The number of multiply-adds, which equals `estimate_cost(in_shape).madds`.
        """
        return self.estimate_cost(in_shape).madds


def _trace_calls(forward: Callable[..., Any]) -> Callable[..., tuple[Array, Any]]:
    """Wrap the forward pass of a layer without a backward pass, so that its cache is a trace."""

    @functools.wraps(forward)
    def call(self: Layer, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        return _run_traced(forward, self, p, x, ctx)

    vars(call)["_is_traced"] = True
    return call


def _run_traced(forward: Callable[..., Any], layer: Layer, p: Params, x: Any, ctx: Ctx) -> tuple[Array, Any]:
    values = list_parameters(p)
    is_nested = any(isinstance(value, Traced) for value in (x, *values))
    if is_nested or type(layer).backward is not Layer.backward:  # a subclass may add a backward pass
        result = forward(layer, p, x, ctx)
        return result if isinstance(result, tuple) else (result, None)
    trace = TracedPass()
    given = trace.trace_input(x) if ctx.keep else x
    if not isinstance(given, Traced):
        given = x.copy()  # `x += b` leaves a traced input unchanged, and so must leave the caller's array unchanged
    result = forward(layer, trace.trace_parameters(p) if ctx.keep else p, given, ctx)
    y = trace.finish(result[0] if isinstance(result, tuple) else result)
    # A float64 constant must not change the precision of the later layers.
    dtype = (values[0] if values else x).dtype
    return y.astype(dtype, copy=False) if dtype.kind == "f" else y, trace


def check_interface_implemented(cls: type, base: type) -> None:
    """Raise TypeError if a subclass lacks an abstract method."""
    if abstract := getattr(cls, "__abstractmethods__", ()):
        methods = {name: inspect.signature(getattr(base, name)) for name in vars(base) if name in abstract}
        lacking = [f"def {name}({', '.join(signature.parameters)})" for name, signature in methods.items()]
        raise InvalidTypeError(
            f"{cls.__name__} lacks {', '.join(lacking)}. See help(sparkdl.nn.{base.__name__}) for the interface."
        )


def add_memory_cost(layer: Layer, in_shape: Shape, operations: Cost) -> Cost:
    """Add a layer's parameter count and memory traffic (input, parameters, output) to its arithmetic cost."""
    size = sum(math.prod(spec.shape) for spec in layer.declare_params(in_shape).values())
    moved = math.prod(in_shape) + size + math.prod(layer.out_shape(in_shape))
    return operations.in_series_with(Cost(moved=moved, parameters=size))


@functools.cache
def config_name_of(cls: type) -> str:
    """Return a class's name as used in configurations and parameter paths: `MaxPool2D` gives "max_pool2d"."""
    return to_snake_case(cls.__name__)


def to_snake_case(name: str) -> str:
    """Convert a class name to snake case, keeping acronyms whole: `LeakyReLU` becomes `leaky_relu`."""
    return re.sub(r"(?<=[A-Za-z0-9])(?=[A-Z][a-z])", "_", name).lower()

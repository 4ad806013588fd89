"""A model: a network, the loss it is trained with, and the shape of its input."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.device_jobs import ScoringOptions, find_scoring_device
from sparkdl._base.devices import AssignedDevice, Device, find_device
from sparkdl._base.fields import check_choice
from sparkdl._base.inputs import Inputs, concatenate_padded
from sparkdl._base.limits import MIN_CHECKED_BYTES
from sparkdl._base.resources import available_memory
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.compiled.emitter import has_avx512
from sparkdl.compiled.precision import PRECISIONS, Precision, use_precision, uses_bfloat16
from sparkdl.errors import InvalidValueError
from sparkdl.nn._raw_inputs import RawInputCheck
from sparkdl.nn.containers.sequential import Sequential, iter_layers, run_backward, run_forward
from sparkdl.nn.gradients import zero_untouched_gradients
from sparkdl.nn.imported import drop_imported_values
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layers.activation import Log, Sigmoid, Softmax
from sparkdl.nn.layers.elementwise import Elementwise, Power
from sparkdl.nn.layout import FrozenParameters, Layout
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.memory import require_memory
from sparkdl.nn.preparation import Preparation
from sparkdl.nn.step_plan import StepPlan
from sparkdl.nn.table_scoring import MIN_ROWS, TableScorer
from sparkdl.ops.packed_weights import PackedWeights

if TYPE_CHECKING:
    from sparkdl.device.host_calls import DeviceModel

Objective = Callable[[Array, Array, Array | None], tuple[float, float, Array]]  # the signature of Loss.__call__
# Inference runs in chunks small enough that a layer's output is still in the CPU cache when the next layer reads it.
CHUNK_ROWS = 1024
CHUNK_BYTES = 32 << 20
MIN_CHUNK_ROWS = 8
PACKED_CHUNK_ROWS = 128  # a text encoder cuts its own chunks, and most texts are far shorter than its limit
DEVICE_CHUNK_ROWS = 65_536  # a device divides a batch further by its memory
DEVICE_CHUNK_BYTES = 128 << 20
NON_AVX512_FACTOR = (
    4  # chunks may be this much larger without AVX-512, where large matrix products matter more than the cache
)


class BatchLossTotals(NamedTuple):
    """Sums over one batch. The mean loss is computed after these sums are added up over all workers.

    Args:
        loss: Sum of the per-sample losses, each multiplied by its sample weight.
        weight: Sum of the sample weights, by which the loss is divided.
        rows: Number of samples.
    """

    loss: float
    weight: float
    rows: int


class _DeviceModels(dict[str, "DeviceModel"]):
    """A model's state on each device of this process, which no copy in another process inherits."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _DeviceModels, ()


@dataclass(frozen=True)
class Model:
    """A network together with its loss and input shape.

    The model holds no trainable state. Its methods take a flat parameter vector, whose structure is `layout`.

    Args:
        net: The network, which maps inputs (N, *in_shape) to raw outputs such as logits.
        loss: The training loss, which also converts raw outputs to predictions.
        in_shape: Shape of one input sample.
        constants: Frozen parameters, which are not part of the vector. See `freeze`.
        precision: With "bfloat16", the matrix products of a float32 network round their operands to that type.
            With "auto", they do so on processors with AMX.
        device: With "cuda" or "torch:cpu", the passes run in PyTorch, except in a process that has no such device.
            Arguments and results remain NumPy arrays.
        scoring: Set by `TrainedModel.with_device`, after which a process without the device raises an error.

    Raises:
        ValueError: If the network does not accept `in_shape` or its output does not suit the loss.

    Example:
        >>> import numpy as np
        >>> from sparkdl import nn
        >>> model = nn.Model(nn.Dense(3), nn.SoftmaxCrossEntropy(), (4,))
        >>> params = model.init(np.random.default_rng(0))
        >>> model.predict(params, np.zeros((2, 4))).shape
        (2, 3)
    """

    net: Layer
    loss: Loss
    in_shape: Shape
    constants: FrozenParameters | None = None
    precision: Precision = field(default="float32", kw_only=True)
    device: Device = field(default="cpu", kw_only=True, compare=False, repr=False)
    scoring: ScoringOptions | None = field(default=None, kw_only=True, compare=False, repr=False)
    _check_raw_inputs: RawInputCheck | None = field(default=None, kw_only=True, compare=False, repr=False)

    def __post_init__(self) -> None:
        check_choice("Model", "precision", self.precision, (*PRECISIONS, "auto"))
        if not isinstance(self.in_shape, Inputs):
            object.__setattr__(self, "in_shape", tuple(self.in_shape))
        self.loss.check_shapes(self.out_shape)
        last = self.net
        while isinstance(last, Sequential) and last.layers:
            last = last.layers[-1]
        if self.loss.from_logits and isinstance(last, Softmax | Sigmoid):
            raise InvalidValueError(
                f"{type(self.loss).__name__} takes logits, but the net ends in {last}. "
                "Remove that layer; predictions will still be probabilities."
            )

    @cached_property
    def layout(self) -> Layout:
        """The position and shape of each parameter in the flat vector."""
        return Layout(self.net.declare_params(self.in_shape), self.constants)

    @cached_property
    def out_shape(self) -> Shape:
        """Shape of the network's raw output for one sample, without the batch axis."""
        return self.net.out_shape(self.in_shape)

    @cached_property
    def _flushes_subnormals(self) -> bool:
        """Whether no layer computes a user's formula. Flushing would make `log(x + 1e-45)` infinite."""
        return not any(
            layer.is_imported
            or isinstance(layer, Elementwise | Log | Power)
            or not type(layer).__module__.startswith("sparkdl.")
            for layer, _ in iter_layers(self.net, self.in_shape)
        )

    def use_arithmetic(self) -> use_precision:
        """Return the context of a forward or backward pass, which sets the precision and flushes subnormal numbers.

        :meta private:
        """
        return use_precision(self.precision, flushes=self._flushes_subnormals)

    def open_on_device(self, assigned: AssignedDevice) -> DeviceModel:
        """Return what the model keeps on a device.

        :meta private:
        """
        from sparkdl.device.host_calls import DeviceModel

        if assigned.name not in self._device_models:
            self._device_models.setdefault(assigned.name, DeviceModel(assigned.name))
        self._device_models[assigned.name].share = assigned.share
        return self._device_models[assigned.name]

    @cached_property
    def _device_models(self) -> _DeviceModels:
        return _DeviceModels()

    def find_device(self) -> AssignedDevice | None:
        """Return the device of this process or task, or None if the model computes with NumPy.

        :meta private:
        """
        if self.device == "cpu":
            return None
        return find_device(self.device) if self.scoring is None else find_scoring_device(self.device, self.scoring)

    def _find_device_model(self) -> DeviceModel | None:
        assigned = self.find_device()
        return None if assigned is None else self.open_on_device(assigned)

    def with_resized_embeddings(self, rows: Mapping[str, int]) -> Model:
        """Copy the model with resized embedding tables, so that a sparse update can work on only the rows it needs.

        Args:
            rows: The new number of rows, by parameter name of the embedding table.

        Returns:
            A copy of the model with the same network and different parameter shapes.
        """
        model = copy.copy(self)
        vars(model)["layout"] = self.layout.with_resized_embeddings(rows)  # the other cached properties stay valid
        vars(model)["_flushes_subnormals"] = self._flushes_subnormals
        vars(model)["_device_models"] = self._device_models
        return model

    def compute_embedding_indices(self, x: Array) -> Array:
        """Apply the arithmetic, such as hashing, by which an imported network turns columns of x into table rows.

        :meta private:
        """
        net: Any = self.net
        return net.compute_indices(x) if net.list_computed_lookups() else x

    def without_index_arithmetic(self, tables: frozenset[str]) -> Model:
        """Return a model that takes the results of `compute_embedding_indices` for these embedding tables.

        :meta private:
        """
        net: Any = self.net
        if tables.isdisjoint(net.list_computed_lookups()):
            return self
        models: dict[frozenset[str], Model] = vars(self).setdefault("_without_arithmetic", {})
        if tables not in models:
            models[tables] = replace(self, net=net.without_index_arithmetic(tables))
        return models[tables]

    def without_initial_values(self) -> Model:
        """Return an equal model whose imported network no longer holds the weights of its source."""
        net = drop_imported_values(self.net)
        return self if net is self.net else replace(self, net=net)

    def expect_standardized_inputs(self, mean: Array, std: Array) -> Model:
        """Return an equal model that warns if a program passes features that still have this mean and deviation.

        :meta private:
        """
        check = self._check_raw_inputs
        if check is not None and check.mean is mean and check.std is std:
            return self
        model = copy.copy(self)
        vars(model)["_check_raw_inputs"] = RawInputCheck(mean, std)
        return model

    def init(self, rng: np.random.Generator, dtype: DTypeLike = np.float32, *, skip: Container[str] = ()) -> Array:
        """Draw initial values for the model's parameters.

        Args:
            rng: Random generator to draw the values from.
            dtype: Floating-point type of the parameters.
            skip: Names of parameters to leave undefined. The others get the same values as without it.

        Returns:
            A flat parameter vector of shape (layout.size,).

        Raises:
            ConfigError: If the vector is larger than the available memory.
        """
        itemsize = np.dtype(dtype).itemsize
        if self.layout.size * itemsize >= MIN_CHECKED_BYTES:
            with suppress(OSError):  # the platform does not report free memory
                free = available_memory()
                require_memory(self, lambda m: {"weights": m.layout.size * itemsize}, free, where="in this process")
        return self.layout.init(rng, dtype, skip=skip)

    def choose_inference_batch_size(self, dtype: DTypeLike) -> int:
        """Choose how many samples each forward pass processes during inference.

        Args:
            dtype: Floating-point type of the parameters.

        Returns:
            The number of samples: 1,024, or fewer if the inputs or activations are large.
        """
        if self._find_device_model() is not None:
            row_bytes = np.dtype(dtype).itemsize * (math.prod(self.in_shape) + math.prod(self.out_shape))
            return max(1, min(DEVICE_CHUNK_ROWS, DEVICE_CHUNK_BYTES // max(row_bytes, 1)))
        max_values: int = CHUNK_BYTES // np.dtype(dtype).itemsize
        factor = NON_AVX512_FACTOR if are_kernels_enabled(dtype) and not has_avx512() else 1
        cached_rows = max(self._least_chunk_rows, factor * max_values // max(self.activations_per_sample, 1))
        return max(1, min(CHUNK_ROWS, cached_rows, max_values // max(math.prod(self.in_shape), 1)))

    @cached_property
    def _least_chunk_rows(self) -> int:
        is_packed = any(layer.skips_padding for layer, _ in iter_layers(self.net, self.in_shape))
        return PACKED_CHUNK_ROWS if is_packed else MIN_CHUNK_ROWS

    @cached_property
    def activations_per_sample(self) -> int:
        """Number of activation values that the layers read and write per sample.

        :meta private:
        """
        cost = self.net.estimate_cost(self.in_shape)
        return cost.moved - cost.parameters

    @cached_property
    def _preparation(self) -> Preparation:
        return Preparation(self.net, self.in_shape)

    @cached_property
    def _table_scorer(self) -> TableScorer | None:
        return None if self.constants else TableScorer.match(self.net)

    def predict_raw(self, params: Array, x: Array, *, prepare: bool = False) -> Array:
        """Run the network in evaluation mode.

        Args:
            params: The model's parameters as one flat vector of length `layout.size`.
            x: Inputs of shape (N, *in_shape).
            prepare: Whether to optimize a convolutional or imported network for repeated calls, by folding BatchNorm,
                fusing activations and keeping a rearranged copy of the weights. The copy is rebuilt if `params` change.
                A `tabular` network computes repeated values of a batch once. The outputs differ only by rounding.

        Returns:
            The raw outputs (N, *out_shape), such as logits, in the dtype of `params`.

        Raises:
            ValueError: If x does not have the shape (N, *in_shape).
        """
        self._check_input(x)
        if len(x) and (on_device := self._find_device_model()) is not None:
            return on_device.predict_raw(self, params, x)
        p, ctx = self.layout.view_by_layer(params), Ctx(keep=False)
        if prepare and len(x) >= MIN_ROWS and params.dtype == np.float32 and self._table_scorer is not None:
            with self.use_arithmetic():
                if not uses_bfloat16(params.dtype):
                    return self._table_scorer.score(p, x).reshape(len(x), *self.out_shape)
        step = self.choose_inference_batch_size(params.dtype)
        starts = range(0, len(x), step)
        weights = (params, *(self.constants or {}).values())
        packed = PackedWeights(*(weights if len(starts) > 1 else ()))
        with self.use_arithmetic(), packed.reuse(), self._preparation.use(p, weights, is_wanted=prepare) as net:
            if self.net.has_varying_outputs and len(x):
                return concatenate_padded([net.forward(p, x[i : i + step], ctx)[0] for i in starts])
            z = np.empty((len(x), *self.out_shape), getattr(self.net, "output_dtype", "") or params.dtype)
            for start in starts:
                rows = slice(start, start + step)
                z[rows] = net.forward(p, self.cast_input(x[rows], params.dtype), ctx)[0]
        return z

    def cast_input(self, x: Array, dtype: DTypeLike) -> Array:
        """Cast `x` to `dtype`. Tabular inputs are left unchanged, since a cast could round category indices.

        Args:
            x: Inputs of shape (N, *in_shape).
            dtype: Floating-point type of the parameters.

        Returns:
            The converted array, or `x` itself if no cast is needed.
        """
        return x if isinstance(self.in_shape, Inputs) else x.astype(dtype, copy=False)

    def predict(self, params: Array, x: Array) -> Array:
        """Run the network in evaluation mode and convert its raw outputs to predictions.

        Args:
            params: The model's parameters as one flat vector of length `layout.size`.
            x: Inputs of shape (N, *in_shape).

        Returns:
            An array of class probabilities or regression values, with one row per sample.

        Raises:
            ValueError: If x does not have the shape (N, *in_shape).
        """
        return self.loss.to_predictions(self.predict_raw(params, x, prepare=True))

    def accumulate_gradients(
        self,
        params: Array,
        grad: Array,
        x: Array,
        y: Array,
        w: Array | None,
        ctx: Ctx,
        objective: Objective | None = None,
        first: bool = False,
    ) -> tuple[BatchLossTotals, Array]:
        """Run a forward and a backward pass on one batch, adding the summed gradients to `grad` in place.

        An empty batch is skipped, unless layers communicate with other workers during the pass.

        Args:
            params: Flat parameter vector.
            grad: Flat gradient vector of shape (layout.size,).
            x: Inputs of shape (N, *in_shape).
            y: Targets, in the format that the loss expects.
            w: Sample weights of shape (N,), or None for equal weights.
            ctx: Options of this pass, such as training mode and the random generator.
            objective: A function to minimize instead of the model's loss, as in distillation.
            first: Whether to overwrite `grad` instead of adding to it.

        Returns:
            The batch's summed loss, sample weight and row count, and the raw outputs of shape (N, *out_shape).
        """
        self._check_input(x)
        if len(x) == 0 and ctx.exchange.allreduce is None:
            if first:
                grad[: self.layout.size] = 0
            return BatchLossTotals(0.0, 0.0, 0), np.zeros((0, *self.out_shape), params.dtype)
        if (on_device := self._find_device_model()) is not None:
            return on_device.accumulate_gradients(self, params, grad, (x, y, w), ctx, objective, first)
        z, cache = self.forward(params, x, ctx)
        with ctx.profile_span("loss"):
            loss, weight, dz = (objective or self.loss)(z, y, w)
        self.backward(params, cache, dz, grad, ctx._replace(dx=False), first)  # no input gradient is needed
        return BatchLossTotals(loss, weight, len(x)), z

    def forward(self, params: Array, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """Run the network's forward pass on one batch.

        Args:
            params: The model's parameters as one flat vector of length `layout.size`.
            x: Inputs of shape (N, *in_shape).
            ctx: Options of this pass, such as training mode and the random generator.

        Returns:
            The raw outputs (N, *out_shape), and a cache of the values that `backward` needs.

        Raises:
            ValueError: If x does not have the shape (N, *in_shape).
        """
        self._check_input(x)
        if (on_device := self._find_device_model()) is not None:
            return on_device.forward(self, params, x, ctx)
        plan = ctx._plan
        p = plan.p if plan is not None and plan.serves(self.layout, params) else self.layout.view_by_layer(params)
        with self.use_arithmetic():
            return run_forward(self.net, p, self.cast_input(x, params.dtype), ctx)

    def backward(self, params: Array, cache: Any, dz: Array, grad: Array, ctx: Ctx, first: bool = False) -> Array:
        """Backpropagate `dz`, adding the parameter gradients to `grad` in place.

        Args:
            params: Flat parameter vector.
            cache: The cache that `forward` returned.
            dz: Gradient of the raw outputs.
            grad: Flat gradient vector of shape (layout.size,).
            ctx: Options of this pass, such as training mode and the random generator.
            first: Whether to overwrite `grad` instead of adding to it.

        Returns:
            The input gradient of shape (N, *in_shape). It is undefined if `ctx.dx` is False, and on a device.
        """
        if (on_device := self._find_device_model()) is not None:
            on_device.backward(cache, dz, grad, first)
            return dz
        plan = ctx._plan
        if plan is None or not plan.serves(self.layout, params, grad):
            plan = StepPlan(self.layout, params, grad)
        g = plan.start_backward(overwrite=first)
        dz = dz.astype(params.dtype, copy=False)  # a custom loss may compute in the targets' float64
        with self.use_arithmetic():
            dx = run_backward(self.net, plan.p, cache, dz, g, ctx)
        zero_untouched_gradients(g)
        return dx

    def _check_input(self, x: Array) -> None:
        # Checked here because some layers, such as Flatten, would take any shape.
        if x.shape[1:] != self.in_shape:
            expected = ", ".join(["N", *map(str, self.in_shape)])
            raise InvalidValueError(f"The model takes x of shape ({expected}); got {x.shape}. Reshape x to match.")
        if self._check_raw_inputs is not None:
            self._check_raw_inputs(x)

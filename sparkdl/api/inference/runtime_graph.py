"""The network of an ONNX file that runs on ONNX Runtime."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NoReturn, Self

import numpy as np

from sparkdl._base.typing import Array, Label
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.errors import ConfigError, InvalidRowError, InvalidValueError, SparkdlError, require_package, reraise_as
from sparkdl.nn import OperatorGraph
from sparkdl.nn.layer import Params
from sparkdl.nn.operators.registry import Run
from sparkdl.train.step.threads import get_worker_core_count

DTYPES = {"float": "float32", "double": "float64", "string": "object"}  # the other names are those of NumPy
CUDA = "CUDAExecutionProvider"
OUT_OF_MEMORY = re.compile(r"Failed to allocate memory|out of memory|ALLOC_FAILED")
DEVICE_FAILURE = re.compile(r"CU(DA|DNN|BLAS) (failure|error)")
FILE = "onnx_file"  # the name of the stored tensor that holds the file


@dataclass(frozen=True, repr=False, kw_only=True)
class RuntimeGraph(OperatorGraph):
    """A graph without steps or parameters, whose outputs ONNX Runtime computes. `with_arrays` gives it the file.

    Args:
        checksum: Identifies the file.
        batch_axes: The batch axis of each input, or -1 for a scalar.
        batch_size: The number of rows that each run must have, or 0 for any.
        channels_last: Whether images (H, W, C) must be transposed for the file.
        labels: If the last output is a label, the classes by which it is one-hot encoded.
    """

    checksum: int
    batch_axes: tuple[int, ...]
    batch_size: int = 0
    channels_last: bool = False
    labels: tuple[Label, ...] = ()
    groups_by_length: bool = True

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in super().__getstate__().items() if name not in ("_session", "_on_gpus")}

    def for_gpu(self, index: int) -> RuntimeGraph:
        """Return the graph whose session runs on a GPU."""
        copies: dict[int, RuntimeGraph] = vars(self).setdefault("_on_gpus", {})
        if index not in copies:
            copies[index] = replace(self).with_arrays(self.to_tensors())
            vars(copies[index])["_gpu"] = index
        return copies[index]

    def with_arrays(self, arrays: Mapping[str, Array]) -> Self:
        """Attach the contents of the ONNX file, in place. They are stored as an array, outside the network's JSON."""
        vars(self)["_file"] = arrays[FILE]
        return self

    def to_tensors(self) -> dict[str, Array]:
        """Return the contents of the ONNX file as a named array, which `with_arrays` accepts."""
        return {FILE: vars(self)["_file"]}

    def refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise ConfigError, because an operation needs layers or weights, which an ONNX Runtime graph lacks."""
        raise ConfigError(
            "This model runs on ONNX Runtime, so it cannot be trained, converted or asked for its inner values. "
            "Change the original model, and export it again."
        )

    untie = to_state_dict = refuse

    @cached_property
    def _session(self) -> Any:
        with require_package("onnxruntime", "An ONNX file that sparkdl cannot import"):
            import onnxruntime

        onnxruntime.disable_telemetry_events()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = get_worker_core_count()
        options.log_severity_level = 4  # errors are raised anyway
        gpu = vars(self).get("_gpu")
        has_cuda = gpu is not None and CUDA in onnxruntime.get_available_providers()
        providers = [*[(CUDA, {"device_id": gpu, "use_tf32": 0})] * has_cuda, "CPUExecutionProvider"]
        with reraise_as(InvalidValueError, "ONNX Runtime cannot load the file", Exception):
            session = onnxruntime.InferenceSession(vars(self)["_file"].tobytes(), options, providers)
        if gpu is not None and CUDA not in session.get_providers():
            raise ConfigError(
                f"This model runs on ONNX Runtime, which needs its {CUDA} on a GPU; got {session.get_providers()}. "
                'Install onnxruntime-gpu for this version of CUDA instead of onnxruntime, or call with_device("cpu").'
            )
        session.disable_fallback()
        return session

    def run(self, inputs: Sequence[Array], batch_size: int) -> list[Array]:
        """Compute the outputs (N, ...) of N > 0 rows in batches of `batch_size`, padding the last with copies."""
        rows = len(inputs[0])
        if batch_size in (0, rows):
            return self._run_once(inputs)
        runs = np.minimum(np.arange(rows + -rows % batch_size), rows - 1).reshape(-1, batch_size)
        results = [self._run_once([x[positions] for x in inputs]) for positions in runs]
        return [np.concatenate(parts)[:rows] for parts in zip(*results, strict=True)]

    def _run_once(self, inputs: Sequence[Array]) -> list[Array]:
        types = {x.name: x.type.removeprefix("tensor(").removesuffix(")") for x in self._session.get_inputs()}
        feed = {}
        for argument, axis, x in zip(self.inputs, self.batch_axes, inputs, strict=True):
            name = argument.name
            x = np.moveaxis(x, -1, 1) if self.channels_last else x
            x = x.reshape(()) if axis < 0 else np.moveaxis(x, 0, axis)
            feed[name] = x.astype(DTYPES.get(types[name], types[name]), order="C", copy=False)
            if feed[name].dtype.kind in "iu" and (is_changed := feed[name] != x).any():
                raise InvalidRowError(f"The input {name!r} takes {types[name]}; got {x[is_changed][0]}.")
        try:
            with reraise_as(InvalidRowError, "ONNX Runtime cannot score a row", Exception):  # it has no base class
                outputs = list(map(np.asarray, self._session.run([y.name for y in self.outputs], feed)))
        except InvalidRowError as error:
            if "_gpu" in vars(self) and OUT_OF_MEMORY.search(str(error)):
                raise MemoryError(str(error)) from error
            if DEVICE_FAILURE.search(str(error)):  # which must not pass for a row to skip
                raise SparkdlError(f"CUDA error in ONNX Runtime: {error.__cause__}") from error
            raise
        if len(inputs[0]) == 1:  # the batch axis may then be anywhere, or absent
            return [y[None] if 1 not in y.shape else y.squeeze(y.shape.index(1))[None] for y in outputs]
        return outputs

    def compute_outputs(self, p: Params, inputs: Sequence[Any], run: Run, trace: Any) -> list[Any]:
        if run.ctx.train:
            self.refuse()
        if not len(inputs[0]):
            return [np.zeros((0, *y.shape), run.dtype) for y in self.outputs]
        outputs = self.run(inputs, self.batch_size)
        if self.labels:
            outputs[-1] = outputs[-1].reshape(-1, 1) == np.array(self.labels, object)
        for argument, y in zip(self.outputs, outputs, strict=True):
            if argument.varying_axis is None and y.shape[1:] != argument.shape:
                raise InvalidRowError(f"The output {argument.name!r} must have the shape {argument.shape} in each row.")
            if y.dtype.kind in "iu" and np.abs(y).max(initial=0) > MAX_EXACT_INTEGER:
                raise InvalidRowError(f"The output {argument.name!r} must be at most 2**53; got {np.abs(y).max()}.")
        return [y.astype(self.output_dtype or run.dtype, copy=False) for y in outputs]

"""An ONNX file that runs on ONNX Runtime, with the provider of the pass's device."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import HostRows, Pass, Rows, to_numpy, upload


@lowers("sparkdl.api.inference.runtime_graph.RuntimeGraph", takes_rows=True)
def _run_on_runtime(graph: Any, p: Tensors, x: Rows, c: Pass) -> Tensor:
    c.is_capturable = False
    c.reads_rows = True
    graph = graph.for_gpu(c.device.index) if c.device.type == "cuda" else graph
    try:
        return upload(graph.forward({}, x.host.value if isinstance(x, HostRows) else to_numpy(x), c.ctx)[0], c.device)
    except MemoryError as error:
        raise torch.OutOfMemoryError(str(error)) from error

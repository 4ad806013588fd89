"""Comparing passes on a device with NumPy's. SPARKDL_TEST_DEVICE=cuda runs the device tests on a GPU."""

import os

import numpy as np
import pytest

from sparkdl import nn

torch = pytest.importorskip("torch")

from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import HostRows, to_numpy, upload, upload_arrays  # noqa: E402

SETTING = os.environ.get("SPARKDL_TEST_DEVICE", "torch:cpu")  # the value of `training.device`
DEVICE = torch.device("cuda:0" if SETTING == "cuda" else "cpu")
torch.backends.cudnn.allow_tf32 = False


def relative_error(actual, expected):
    return np.linalg.norm(np.asarray(actual, float) - expected) / max(np.linalg.norm(expected), 1e-30)


def create_context(train=True, **fields):
    return nn.Ctx(train, np.random.default_rng(1), step_key=(0, 1, 0, 0), **fields)


def run_on_device(model, params, x, y, w=None, ctx=None, *, device=DEVICE, is_bfloat16=False, **options):
    """Return the gradient sums, (loss, weight), the outputs and the `Pass`, as tensors."""
    flat = upload(params, device)
    network = DeviceNetwork(model, device, flat.dtype, is_bfloat16)
    c = network.start_pass(ctx or create_context(), **options)
    rows = HostRows.from_batch(model.cast_input(x, params.dtype))
    return *network.compute_gradient(flat, rows, *upload_arrays((y, w), device), c), c


def assert_matches_numpy(model, params, x, y, w=None, *, create_ctx=create_context, other=None, tolerance=1e-9):
    """Check the contract of a lowering on float64 `params`. The model must draw no noise under `create_ctx`.

    Outputs, loss and gradients equal NumPy's, and stay close in float32 and bfloat16. Nothing runs on the host or reads
    a tensor. The pass can be frozen into a graph: traced on this batch, it gives NumPy's result on the batch `other`,
    (x, y, w), whose staged arrays must have the same shapes. By default, `other` is this batch in reverse order.
    """
    expected = _run_in_numpy(model, params, x, y, w, create_ctx())
    *actual, c = run_on_device(model, params, x, y, w, create_ctx())
    assert not c.on_host
    assert c.is_capturable
    assert all(bool(holds) for holds, _ in c.checks)
    _assert_close(actual, expected, tolerance)
    single = params.astype(np.float32)
    _assert_close(run_on_device(model, single, x, y, w, create_ctx())[:3], expected, 2e-3)
    grad, _, z, _ = run_on_device(model, single, x, y, w, create_ctx(), is_bfloat16=True)
    assert grad.dtype == torch.float32
    assert relative_error(to_numpy(z), expected[2]) < 0.15
    assert bool(grad.isfinite().all())
    other = other or tuple(None if part is None else part[::-1].copy() for part in (x, y, w))
    replayed = _trace_and_replay(model, params, (x, y, w), other, c.stages, create_ctx)
    _assert_close(replayed, _run_in_numpy(model, params, *other, create_ctx()), tolerance)


def _run_in_numpy(model, params, x, y, w, ctx):
    grad = np.zeros(model.layout.size)
    totals, z = model.accumulate_gradients(params, grad, x.copy(), y, w, ctx, first=True)
    return grad, (totals.loss, totals.weight), z


def _assert_close(actual, expected, tolerance):
    grad, sums, z = actual
    assert relative_error(to_numpy(z), expected[2]) < tolerance, "outputs"
    assert relative_error([float(value) for value in sums], expected[1]) < tolerance, "loss"
    assert relative_error(to_numpy(grad), expected[0]) < tolerance, "gradient"


def _trace_and_replay(model, params, batch, other, stages, create_ctx):
    """Freeze a pass as a CUDA graph does, and run it on another batch. Tracing raises if the pass reads a tensor."""
    from torch.fx.experimental.proxy_tensor import make_fx

    network = DeviceNetwork(model, DEVICE, torch.float64)
    flat = upload(params, DEVICE)

    def stage(x, y, w):
        x = model.cast_input(x, params.dtype)
        return [upload_arrays(values, DEVICE) for values in ((y, w), *(each(x, create_ctx()) for each in stages))]

    def run(staged):
        c = network.start_pass(create_ctx(), supplied=iter(staged[1:]))
        return network.compute_gradient(flat, HostRows.from_batch(model.cast_input(batch[0], float)), *staged[0], c)

    staged, later = stage(*batch), stage(*other)
    if DEVICE.type == "cpu":
        return make_fx(run)(staged)(later)
    run(staged)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        results = run(staged)
    for values, others in zip(staged, later, strict=True):
        for value, new in zip(values, others, strict=True):
            if isinstance(value, torch.Tensor):
                value.copy_(new)
    graph.replay()
    return results

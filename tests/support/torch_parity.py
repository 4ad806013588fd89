"""Compare an imported network with its PyTorch module."""

from __future__ import annotations

import copy
import json

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from sparkdl import nn
from sparkdl.nn.codec import decode_layer, encode


def flatten(tensors, rows):
    """Concatenate tensors as a network does with its inputs and outputs."""
    return torch.cat([(t.expand(rows) if t.ndim == 0 else t).reshape(rows, -1).double() for t in tensors], 1)


def without_dropout(module):
    for part in module.modules():
        if isinstance(part, torch.nn.modules.dropout._DropoutNd):
            part.p = 0.0
        elif isinstance(getattr(part, "dropout", None), float):
            part.dropout = 0.0
    return module


def assert_close(actual, expected, tolerance, name):
    expected = expected.detach().numpy()
    scale = max(1.0, np.abs(expected[np.isfinite(expected)]).max(initial=0))
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance * scale, err_msg=name)


def assert_matches_torch(module, make_inputs, dtype="float64", steps=1):
    """Check the outputs, gradients and state after SGD steps, on batch sizes other than that of the import."""
    module = copy.deepcopy(module).to(getattr(torch, dtype))
    tolerance = 1e-7 if dtype == "float64" else 5e-5
    imported = nn.from_torch(module, *make_inputs(2))
    params = nn.Model(imported, nn.MSE(), imported.in_shape).init(np.random.default_rng(0), dtype)
    net = decode_layer(json.loads(json.dumps(encode(imported), allow_nan=False)))
    assert net == imported
    model = nn.Model(net, nn.MSE(), net.in_shape)
    layout = model.layout

    def run(rows):
        inputs = [x.to(getattr(torch, dtype)) if x.is_floating_point() else x for x in make_inputs(rows)]
        x = flatten(inputs, rows).numpy().reshape(rows, *net.in_shape)
        for tensor in inputs:
            tensor.requires_grad_(tensor.is_floating_point())
        outputs = [y for y in tree_leaves(module(*[t.clone() for t in inputs])) if y is not None]
        return inputs, x, flatten(outputs, rows)

    for rows in (5, 4)[:steps]:
        inputs, x, expected = run(rows)
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(0))
        z, cache = model.forward(params, x, ctx)
        assert z.dtype == dtype
        assert_close(z.reshape(rows, -1), expected, tolerance, "training outputs")
        dz = torch.randn(expected.shape, dtype=torch.float64) / expected.shape[1] ** 0.5
        module.zero_grad()
        if expected.requires_grad:
            expected.backward(dz)
        grad = np.full_like(params, np.nan)
        dx = model.backward(params, cache, dz.numpy().reshape(z.shape), grad, ctx, first=True)
        input_grads = [torch.zeros_like(t) if t.grad is None else t.grad for t in inputs]
        assert_close(dx.reshape(rows, -1), flatten(input_grads, rows), tolerance, "input gradients")
        grads = layout.view_by_name(grad)
        with torch.no_grad():
            for name, parameter in module.named_parameters():
                if parameter.grad is not None:
                    assert_close(grads[name], parameter.grad.to_dense(), tolerance, name)
                    parameter -= 0.01 * parameter.grad.to_dense()
        params[: layout.num_trainable] -= 0.01 * grad[: layout.num_trainable]
        params[layout.num_trainable :] = grad[layout.num_trainable :] / rows
    state = net.to_state_dict(layout.view_by_name(params))
    assert state.keys() == module.state_dict().keys()
    for name, tensor in module.state_dict().items():
        assert state[name].dtype == tensor.numpy().dtype
        assert_close(state[name].astype(float), tensor.double(), tolerance, name)
    module.eval()
    for rows in (3, 1):
        _, x, expected = run(rows)
        assert_close(model.predict_raw(params, x).reshape(rows, -1), expected, tolerance, "evaluation outputs")
    return net

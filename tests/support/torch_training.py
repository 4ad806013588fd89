"""Train a module with `fit` and with PyTorch, on one batch."""

from __future__ import annotations

import pyarrow as pa
import torch
from torch import nn

import sparkdl


class Net(nn.Module):
    """Two linear layers, a and b, which a function `(module, x)` combines."""

    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        self.a = nn.Linear(4, 4)
        self.b = nn.Linear(4, 4)
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.function(self, x)


def to_table(columns):
    """Convert tensors, or lists of tensors of any length, to a table."""
    return pa.table({name: [row.tolist() for row in rows] for name, rows in columns.items()})


def pad(rows, value=0):
    return nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=value)


def fit(module, x, y, loss=None, *, spec=None, training=(), **options):
    """Take two steps of plain SGD on the features x, which are one column or a dict of them."""
    x = x if isinstance(x, dict) else {"x": x}
    options = {"optimizer": sparkdl.optim.SGD(0.1), "workers": 1, **options}
    training = {"epochs": 2, "batch_size": len(y), "dashboard": False, **dict(training)}
    spec = spec or sparkdl.DataSpec(list(x), "y")
    return sparkdl.fit(to_table({**x, spec.label: y}), module, spec, loss=loss, training=training, **options)


def assert_trained_alike(model, module, compute_loss, weight_decay=0.0):
    """Take the same steps with PyTorch, in place, and compare the states."""
    optimizer = torch.optim.SGD(module.parameters(), 0.1, weight_decay=weight_decay)
    module.train()
    for _ in range(2):
        optimizer.zero_grad()
        compute_loss().backward()
        optimizer.step()
    torch.testing.assert_close(dict(model.state_dict()), dict(module.state_dict()), rtol=0, atol=2e-5)


def list_warnings(caplog):
    records = (r for r in caplog.records if r.name.startswith("sparkdl") and r.levelname == "WARNING")
    return [r.getMessage() for r in records if "baseline" not in r.getMessage()]

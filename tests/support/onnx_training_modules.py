"""PyTorch modules whose ties, scalars and training behavior an ONNX file has to keep."""

from __future__ import annotations

import io
import math
import warnings
from typing import Any

import torch
from torch import nn
from torch.nn import functional


class TiedAutoencoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.enc = nn.Linear(6, 4)
        self.bias = nn.Parameter(torch.zeros(6))

    def forward(self, x: Any) -> Any:
        return functional.linear(torch.tanh(self.enc(x)), self.enc.weight.t(), self.bias)


class TwoTower(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.item = nn.Embedding(9, 4)
        self.tower = nn.Linear(4, 4)
        self.temperature = nn.Parameter(torch.tensor(0.7))

    def forward(self, x: Any) -> Any:
        user = self.tower(self.item(x[:, 1:]).mean(1))
        return (user * self.tower(self.item(x[:, 0]))).sum(-1, keepdim=True) * self.temperature.exp() / math.sqrt(4)


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.emb = nn.Embedding(9, 4)
        self.norms = nn.ModuleList([nn.LayerNorm(4), nn.LayerNorm(4)])
        self.head = nn.Linear(4, 9, bias=False)
        self.head.weight = self.emb.weight

    def forward(self, x: Any) -> Any:
        return self.head(self.norms[1](self.norms[0](self.emb(x)).tanh()))


class Scalars(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 4), nn.PReLU(), nn.Linear(4, 4), nn.PReLU(), nn.Linear(4, 1))
        self.bias = nn.Parameter(torch.tensor([0.3]))
        self.scale = nn.Parameter(torch.tensor(1.5))

    def forward(self, x: Any) -> Any:
        return 0.5 * (self.body(x) + 1e-3) / self.scale + self.bias + x[:, :1] * torch.tensor([2.0])


class Siamese(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv1d(1, 4, 2)
        self.rnn = nn.GRU(4, 3, bias=False, batch_first=True)

    def encode(self, x: Any) -> Any:
        sequence, last = self.rnn(self.conv(x.unsqueeze(1)).transpose(1, 2))
        return sequence.mean(1) + last[0]

    def forward(self, x: Any) -> Any:
        return self.encode(x[:, :3]) * self.encode(x[:, 3:])


def build_regularized() -> nn.Module:
    """Return a network with batch normalization and dropout."""
    block = [nn.Conv1d(2, 4, 2, bias=False), nn.BatchNorm1d(4), nn.ReLU()]
    return nn.Sequential(nn.Unflatten(1, (2, 3)), *block, nn.Flatten(), nn.Dropout(0.25), nn.Linear(8, 2))


def export(module: nn.Module, x: Any, dynamo: bool, **options: Any) -> bytes:
    """Return the file that `torch.onnx.export` writes."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if dynamo:
            program = torch.onnx.export(module, (x,), dynamo=True, verbose=False, **options)
            return bytes(program.model_proto.SerializeToString())
        file = io.BytesIO()
        torch.onnx.export(module, (x,), file, dynamo=False, **options)
        return file.getvalue()

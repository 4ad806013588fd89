"""Restricted Boltzmann machines, stacked into a deep belief network (Hinton, Osindero and Teh 2006).

    python examples/deep_belief_network.py

Shows a stochastic layer whose update rule is written as a loss, a task without a label, and how to carry weights from
one fit to the next. Each machine is trained with data parallelism on top of the frozen earlier ones.
"""

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

import sparkdl
from sparkdl import nn
from sparkdl.nn import Array, Params, Shape
from sparkdl.tasks import Task, register_task
from sparkdl.train.metrics import MeanAbsoluteError

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
UNLABELLED = sparkdl.DataSpec(("pixels",), task="contrastive_divergence", scale=1 / 16)
LABELLED = sparkdl.DataSpec(("pixels",), "label", scale=1 / 16)


def free_energy(p: Params, v: Array) -> Any:
    """F(v) = -a.v - sum softplus(b + v W), so that the probability of v is proportional to exp(-F(v)). v (N, D)."""
    return -(v @ p["a"]) - np.logaddexp(0, v @ p["W"] + p["b"]).sum(axis=1)


def sample_gibbs_step(p: Params, v: Array, rng: np.random.Generator) -> Array:
    """Sample the hidden units given the visible units v (N, D), and then new visible units given those."""

    def sample(logits: Array) -> Array:
        return np.asarray(rng.logistic(size=logits.shape) < logits, v.dtype)  # 1 with probability sigmoid(logits)

    return sample(sample(v @ p["W"] + p["b"]) @ p["W"].T + p["a"])


@dataclass(frozen=True)
class RBM(nn.Layer):
    """v (N, D) -> F(v) - F(v') (N, 1), for a constant sample v'. Its gradient is contrastive divergence."""

    hidden: int
    gibbs_steps: int = 1

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        return nn.Dense(self.hidden).declare_params(in_shape) | {"a": nn.ParamSpec(in_shape, nn.Zeros())}

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> Any:
        rng = ctx.rng or np.random.default_rng(0)
        constants = {name: nn.stop_gradient(value) for name, value in p.items()}
        sample = nn.stop_gradient(x)
        for _ in range(self.gibbs_steps):
            sample = sample_gibbs_step(constants, sample, rng)
        return (free_energy(p, x) - free_energy(p, sample))[:, None]


@dataclass(frozen=True)
class Output(nn.Loss):
    """Minimizes the network's output itself."""

    comparable = False

    def forward(self, z: Array, y: Array) -> Array:
        return z


@register_task
class ContrastiveDivergence(Task):
    """Lets `fit` train on rows that have no label."""

    name = "contrastive_divergence"
    needs_label = False
    default_loss = Output()
    primary_metric = MeanAbsoluteError()


def fit_on_top(
    stack: list[dict[str, Array]], top: nn.Layer, data: Any, spec: sparkdl.DataSpec, frozen: bool = True, **options: Any
) -> sparkdl.TrainedModel:
    """Train `top` on the features of the machines in `stack`, each of which becomes a sigmoid layer."""
    below = [layer for rbm in stack for layer in (nn.Dense(len(rbm["b"])), nn.Sigmoid())]
    net = nn.Sequential([*below, top])
    layout = nn.Layout(net.declare_params((64,)))
    # A layer is named after its kind and its position.
    known = {f"dense_{2 * i}/{name}": rbm[name] for i, rbm in enumerate(stack) for name in ("W", "b")}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "start.safetensors")
        save_file(layout.view_by_name(layout.init(np.random.default_rng(0))) | known, path)
        return sparkdl.fit(data, net, spec, weights=path, freeze=list(known) if frozen else [], **options)


def pretrain(data: Any, widths: list[int], **options: Any) -> list[dict[str, Array]]:
    """Train one machine after another, and return the parameters of each."""
    stack: list[dict[str, Array]] = []
    for width in widths:
        model = fit_on_top(stack, RBM(width), data, UNLABELLED, **options)
        stack.append(model.model.layout.view_by_layer(model.params)[f"rbm_{2 * len(stack)}"])
    return stack


def main(epochs: int = 15, workers: int = 2) -> None:
    """Pretrain two layers without labels, then classify from their features, before and after fine-tuning them."""
    train = DIGITS / "train.parquet"
    options = {"optimizer": {"lr": 0.01}, "training": {"epochs": epochs, "batch_size": 64}, "workers": workers}
    stack = pretrain(train, [128, 64], **options)
    rng = np.random.default_rng(0)
    untrained = [{"W": nn.GlorotUniform()(rng, rbm["W"].shape), "b": 0 * rbm["b"]} for rbm in stack]
    for name, layers, frozen in (("random", untrained, True), ("pretrained", stack, True), ("tuned", stack, False)):
        model = fit_on_top(layers, nn.Dense(10), train, LABELLED, frozen, **options)
        print(f"{name} features: test accuracy {model.evaluate(DIGITS / 'test.parquet')['accuracy']:.3f}")


if __name__ == "__main__":
    main()

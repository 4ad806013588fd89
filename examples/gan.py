"""A generative adversarial network that draws handwritten digits (Goodfellow et al. 2014).

    python examples/gan.py

Shows a task without a label, and a layer that calls other layers and is differentiated automatically. Both players are
one network with one gradient, so they are updated simultaneously, and every data-parallel strategy can train them.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

import sparkdl
from sparkdl import nn, optim
from sparkdl.nn import Array, Params, Shape
from sparkdl.tasks import Task, register_task
from sparkdl.train.metrics import MeanAbsoluteError

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), task="adversarial", scale=1 / 16)


@dataclass(frozen=True)
class GAN(nn.Layer):
    """Real rows (N, D) -> the discriminator's logits (N, 3) for a real row and, twice, for a generated one.

    The last two columns are equal, but one passes its gradient only to the discriminator and one only to the generator.
    """

    generator: nn.Sequential
    discriminator: nn.Sequential
    noise: int = 16

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        players = {
            "generator": self.generator.declare_params((self.noise,)),
            "discriminator": self.discriminator.declare_params(in_shape),
        }
        return {f"{player}/{name}": spec for player, specs in players.items() for name, spec in specs.items()}

    def generate(self, p: Params, rows: int, ctx: nn.Ctx) -> Any:
        """Draw (rows, D) samples. Outside training there is no random generator, so the noise is fixed."""
        noise = (ctx.rng or np.random.default_rng(0)).standard_normal((rows, self.noise))
        return nn.apply_layer(self.generator, p["generator"], noise.astype(np.float32), ctx)

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> Any:
        fake = self.generate(p, len(x), ctx)
        learning = p["discriminator"]
        fixed = {layer: {name: nn.stop_gradient(w) for name, w in own.items()} for layer, own in learning.items()}
        logits = [
            nn.apply_layer(self.discriminator, learning, x, ctx),
            nn.apply_layer(self.discriminator, learning, nn.stop_gradient(fake), ctx),
            nn.apply_layer(self.discriminator, fixed, fake, ctx),
        ]
        return np.concatenate(logits, axis=1)


@dataclass(frozen=True)
class AdversarialLoss(nn.Loss):
    """The discriminator's -log D(x) - log(1 - D(G(z))), plus the generator's non-saturating -log D(G(z))."""

    comparable = False

    def forward(self, z: Array, y: Array) -> Any:
        return np.logaddexp(0, -z[:, 0]) + np.logaddexp(0, z[:, 1]) + np.logaddexp(0, -z[:, 2])


@register_task
class Adversarial(Task):
    """Lets `fit` train on rows that have no label."""

    name = "adversarial"
    needs_label = False
    default_loss = AdversarialLoss()
    primary_metric = MeanAbsoluteError()


def draw(images: Array) -> str:
    """Render images (N, 64) with values from 0 to 1 side by side, as text."""
    shades = np.array(list(" .+#"))[np.rint(3 * images).astype(int)].reshape(-1, 8, 8)
    return "\n".join("  ".join("".join(image[row]) for image in shades) for row in range(8))


def compare_covariances(a: Array, b: Array) -> float:
    """Return the error of the pixel covariances of the images `a`, relative to those of `b`."""
    return float(np.linalg.norm(np.cov(a.T) - np.cov(b.T)) / np.linalg.norm(np.cov(b.T)))


def main(epochs: int = 80, workers: int = 2) -> None:
    """Train on the digits, then print some generated ones and how well their statistics match the test set."""
    gan = GAN(
        generator=nn.Sequential([nn.Dense(128), nn.LeakyReLU(0.2), nn.Dense(64), nn.Sigmoid()]),
        discriminator=nn.Sequential([nn.Dense(128), nn.LeakyReLU(0.2), nn.Dense(1)]),
    )
    model = sparkdl.fit(
        DIGITS / "train.parquet",
        gan,
        SPEC,
        optimizer=optim.Adam(0.002, beta1=0.5),
        training={"epochs": epochs, "batch_size": 64, "ema_decay": 0.99},
        workers=workers,
    )
    fake = gan.generate(model.model.layout.view_by_layer(model.params), 1000, nn.Ctx())
    real = np.stack(pq.read_table(DIGITS / "test.parquet")["pixels"].to_numpy()) / 16
    shuffled = np.random.default_rng(0).permuted(real, axis=0)
    print(draw(fake[:10]))
    print(f"covariance error of generated digits: {compare_covariances(fake, real):.2f}")
    print(f"covariance error of independent pixels: {compare_covariances(shuffled, real):.2f}")


if __name__ == "__main__":
    main()

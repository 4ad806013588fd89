"""A convolution by pruned FFTs (Zlateski, Lee and Seung 2016).

    python examples/pruned_fft.py

Shows a convolution with its own algorithm. A filter is padded with zeros to the size of the image, so most of its rows
are zero and need no transform. Likewise, the inverse transform skips the rows that the result does not contain.
"""

from dataclasses import dataclass
from pathlib import Path

import numpy as np

import sparkdl
from sparkdl import nn
from sparkdl.nn import Array, Grads, Params, Shape

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", shape=(8, 8, 1), scale=1 / 16)


def transform(a: Array, size: Shape) -> Array:
    """Return the spectrum (H, W // 2 + 1, ...) of a (h, w, ...) padded to (H, W). Only h rows are transformed."""
    rows = np.fft.rfft(a, size[1], axis=1)
    return np.fft.fft(rows, size[0], axis=0)


def invert(spectrum: Array, size: Shape, corner: Shape) -> Array:
    """Return the upper left corner (h, w, ...) of the array (H, W, ...) with this spectrum, from only h rows."""
    rows = np.fft.ifft(spectrum, axis=0)[: corner[0]]
    return np.fft.irfft(rows, size[1], axis=1)[:, : corner[1]]


@dataclass(frozen=True)
class PrunedConv2D(nn.Layer):
    """A convolution without padding. x (N, H, W, C), W (k, k, C, F), y (N, H - k + 1, W - k + 1, F)."""

    filters: int
    kernel: int

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        return nn.Conv2D(self.filters, self.kernel, padding="valid").declare_params(in_shape)

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> tuple[Array, tuple[Array, Array, Shape]]:
        size = x.shape[1:3]
        # With the frequencies first, each has one matrix product (N, C) @ (C, F).
        X = transform(np.moveaxis(x, 0, 2), size)
        K = transform(p["W"], size)
        y = invert(X @ K.conj(), size, tuple(side - self.kernel + 1 for side in size))
        return np.moveaxis(y, 2, 0).astype(x.dtype) + p["b"], (X, K, size)

    def backward(self, p: Params, cache: tuple[Array, Array, Shape], dy: Array, g: Grads, ctx: nn.Ctx) -> Array:
        X, K, size = cache
        D = transform(np.moveaxis(dy, 0, 2), size)
        g["W"] += invert(X.swapaxes(2, 3) @ D.conj(), size, p["W"].shape)
        g["b"] += dy.sum(axis=(0, 1, 2))
        return np.moveaxis(invert(D @ K.swapaxes(2, 3), size, size), 2, 0).astype(dy.dtype)


def main(epochs: int = 10, workers: int = 3) -> None:
    """Train a convolutional network."""
    net = nn.Sequential([PrunedConv2D(8, 3), nn.ReLU(), nn.Flatten(), nn.Dense(10)])
    training = sparkdl.Training(epochs=epochs, batch_size=128)
    model = sparkdl.fit(DIGITS / "train.parquet", net, SPEC, optimizer={"lr": 0.01}, training=training, workers=workers)
    print(f"test accuracy {model.evaluate(DIGITS / 'test.parquet')['accuracy']:.3f}")


if __name__ == "__main__":
    main()

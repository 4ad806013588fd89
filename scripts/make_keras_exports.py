"""Write the Keras exports in tests/golden/keras, with inputs and the outputs that Keras computes for them.

Run it in an environment of its own. The stored files come from Keras 3.16:

    pip install keras tensorflow-cpu tf2onnx onnx
    python scripts/make_keras_exports.py
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import keras  # type: ignore[import-not-found]
import numpy as np
from keras import layers

FOLDER = Path(__file__).parents[1] / "tests" / "golden" / "keras"


def stack(shape: tuple[int, ...], *body: Any, classes: int = 3, dtype: str = "float32") -> Any:
    """Build a sequential classifier, which ends in a sigmoid if it has one output."""
    head = layers.Dense(classes, "sigmoid" if classes == 1 else "softmax", name="head")
    return keras.Sequential([keras.Input(shape, dtype=dtype), *body, head])


def build_transformer() -> Any:
    """Build a classifier with attention, a residual connection and GELU."""
    x = keras.Input((5, 4))
    hidden = layers.LayerNormalization()(x + layers.MultiHeadAttention(2, 2)(x, x))
    pooled = layers.GlobalAveragePooling1D()(layers.Dense(4, "gelu")(hidden))
    return keras.Model(x, layers.Dense(3, "softmax")(pooled))


def build_masked_attention() -> Any:
    """Build a classifier of token ids, whose attention and pooling ignore the id 0."""
    x = keras.Input((6,), dtype="int32")
    words = layers.Embedding(4, 4, mask_zero=True)(x)
    pooled = layers.GlobalAveragePooling1D()(layers.MultiHeadAttention(1, 2)(words, words))
    return keras.Model(x, layers.Dense(3, "softmax")(pooled))


def fix_inference_mode(model: Any) -> Any:
    """Wrap a model so that its export leaves out random augmentation."""
    x = keras.Input(model.input_shape[1:])
    return keras.Model(x, model(x, training=False))


def build_models() -> dict[str, Any]:
    """Build the models by file name."""
    normalization = layers.Normalization()
    normalization.adapt(np.arange(12.0).reshape(3, 4))
    convolution = [layers.Conv2D(4, 3), layers.BatchNormalization(name="norm"), layers.ReLU(), layers.MaxPooling2D()]
    words = [layers.Embedding(4, 4), layers.Conv1D(4, 3, activation="relu"), layers.GlobalMaxPooling1D()]
    models = {
        "zero_biases": stack((4,), layers.Dense(8, "relu", name="hidden"), layers.Dropout(0.2)),
        "mlp": stack((4,), layers.Dense(8, "relu"), layers.Dropout(0.2), layers.Dense(8, "relu")),
        "binary": stack((4,), layers.Dense(8, "relu"), classes=1),
        "cnn": stack((6, 6, 1), layers.Rescaling(0.25), *convolution, layers.Flatten()),
        "embedding": stack((6,), *words, classes=1, dtype="int32"),
        "lstm": stack((3, 2), layers.Bidirectional(layers.LSTM(4))),
        "gru": stack((3, 2), layers.GRU(4)),
        "unrolled_gru": stack((3, 2), layers.GRU(4, unroll=True)),
        "transformer": build_transformer(),
        "normalization": stack((4,), normalization),
    }
    unbiased = [layers.Conv2D(2, 3, use_bias=False), layers.BatchNormalization(), layers.ReLU(), layers.Flatten()]
    flipping = stack((2, 2, 1), layers.RandomFlip("horizontal", name="flip"), layers.Flatten())
    return models | {
        "mask_zero": build_masked_attention(),
        "folded_batch_norm": stack((4, 4, 1), *unbiased),
        "depthwise": stack((4, 4, 2), layers.DepthwiseConv2D(3), layers.Flatten()),
        "random_flip": flipping,
        "random_flip_off": fix_inference_mode(flipping),
    }


def main() -> None:
    """Export each model as the manual describes."""
    keras.utils.set_random_seed(0)
    rng = np.random.default_rng(0)
    FOLDER.mkdir(exist_ok=True)
    expected: dict[str, Any] = {}
    for name, model in build_models().items():
        if name != "zero_biases":
            model.set_weights([w + 1e-6 for w in model.get_weights()])
        x = rng.uniform(0, 4, (6, *model.input_shape[1:])).astype(model.inputs[0].dtype)
        expected |= {f"{name}/x": x, f"{name}/y": np.asarray(model(x)), f"{name}/size": model.count_params()}
        model.export(str(FOLDER / f"{name}.onnx"), format="onnx", verbose=False)
    np.savez_compressed(FOLDER / "expected.npz", **expected)


if __name__ == "__main__":
    main()

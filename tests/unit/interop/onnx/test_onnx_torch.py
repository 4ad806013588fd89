"""Import, run, train and re-export small PyTorch networks.

bench/importers/onnx_models.py wrote tests/golden/onnx with both exporters of torch 2.13, for a dynamic batch size and
for a batch size of 2. The networks are also exported with the installed torch and compared with its outputs.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import onnx
import pytest

from sparkdl._base.typing import Array, Shape
from sparkdl.nn import MSE, Ctx, Model
from sparkdl.nn.onnx import from_onnx, to_onnx
from tests.catalogue import GOLDEN
from tests.contract.rotation import in_rotation
from tests.support.onnx_cases import outputs
from tests.support.onnx_foreign import close, onnx_outputs

FILES = sorted((GOLDEN / "onnx").glob("*.onnx"))
NETS = sorted({path.stem.partition("-")[0] for path in FILES})


class AnyLoss(MSE):
    """A loss that accepts any output shape."""

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        pass


def samples(model: Any, rows: int, rng: np.random.Generator) -> Array:
    """Inputs in the model's own dtype; integers are tokens."""
    info = model.graph.input[0].type.tensor_type
    shape = (rows, *(d.dim_value for d in info.shape.dim[1:]))
    if info.elem_type == onnx.TensorProto.INT64:
        return rng.integers(0, 11, shape)
    return rng.standard_normal(shape).astype(np.float32)


def test_golden_files_are_complete() -> None:
    assert len(FILES) == 15 * 4


@in_rotation(net=NETS, export=["dynamo-any", "dynamo-two", "script-any", "script-two"])
@pytest.mark.quick_sample
def test_exported_nets_are_read_trained_and_written_again(net: str, export: str) -> None:
    path = GOLDEN / "onnx" / f"{net}-{export}.onnx"
    source = onnx.load(path)
    rng = np.random.default_rng(6)
    x = samples(source, 2, rng)
    expected, got = onnx_outputs(source, x), from_onnx(path)
    x = x.astype(np.float32)
    close(outputs(got, x), expected)

    model = Model(got.net, AnyLoss(), got.in_shape)
    written = to_onnx(model, got.params)
    close(onnx_outputs(written, x), expected)
    close(outputs(from_onnx(written), x), expected)

    params, losses = got.params.copy(), list[float]()
    target, trained = rng.standard_normal(expected.shape).astype(np.float32), slice(model.layout.num_trainable)
    for _ in range(5):
        grad = np.zeros_like(params)
        sums, _ = model.accumulate_gradients(
            params, grad, x, target, None, Ctx(train=True, rng=np.random.default_rng(1))
        )
        losses.append(sums.loss / sums.weight)
        params[trained] -= 0.05 * grad[trained] / sums.weight
    assert losses[-1] < losses[0]
    # A bias before normalization has no gradient, nor do the recurrent weights of a reverse direction's first step.
    alive = [s for s in model.layout.trainable_segments if not s.name.endswith(("/b", "_reverse/U"))]
    assert all(grad[s.start : s.stop].any() for s in alive)


@in_rotation(net=NETS, exporter=["dynamo", "script"])
def test_dynamic_batch_models_accept_any_batch_size(net: str, exporter: str) -> None:
    source = onnx.load(GOLDEN / "onnx" / f"{net}-{exporter}-any.onnx")
    x = samples(source, 5, np.random.default_rng(6))
    close(outputs(from_onnx(source), x.astype(np.float32)), onnx_outputs(source, x))


@pytest.mark.long
def test_damaged_files_give_a_network_or_a_clear_error() -> None:
    rng, errors = np.random.default_rng(7), 0
    for path in FILES * 2:
        damaged = np.frombuffer(path.read_bytes(), np.uint8).copy()
        damaged[rng.integers(0, len(damaged), 2)] = rng.integers(0, 256, 2)
        try:
            from_onnx(damaged.tobytes())
        except ValueError as e:
            assert str(e).startswith("from_onnx: ")  # noqa: PT017
            errors += 1
    assert errors > 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "exporter"),
    [
        *((name, "script") for name in sorted({path.stem.partition("-")[0] for path in FILES})),
        # This exporter takes seconds per network. The stored files cover its output for all of them.
        ("lstm", "dynamo"),
        ("resnet", "dynamo"),
    ],
)
def test_fresh_exports_match_torch(name: str, exporter: str) -> None:
    torch = pytest.importorskip("torch")
    pytest.importorskip("onnxscript")
    from bench.importers.onnx_models import NETS, exported

    make, inputs = NETS[name]
    torch.manual_seed(0)
    net, x = make().eval(), inputs()
    got = from_onnx(exported(net, x, exporter, "any"))
    with torch.no_grad():
        close(outputs(got, x.numpy().astype(np.float32)), net(x).numpy())

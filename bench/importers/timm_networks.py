"""Compare imported timm networks with PyTorch, ONNX Runtime and OpenVINO in training and scoring, on one core.

python -m bench.importers.timm_networks [NAME ...] [--only training|scoring] [--openvino] [--json FILE]

Each network has random weights, and gets batches of 16 images of 160 x 160. Training uses AdamW, and PyTorch runs
eagerly in the faster memory format. In scoring, the sides take turns. The least CPU time of each side counts. Memory is
the peak while a side loads its model and runs it once, above the level before.

The exit status is 1 unless the geometric means reach 1.5 in training and 1.1 in scoring, with no ratio below 0.9.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
os.environ.update(OPENVINO_TELEMETRY_OPTOUT="1", NNCF_CI="1", ORT_DISABLE_TELEMETRY="1")

import copy
import logging
import statistics
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import onnxruntime
import pyarrow as pa
import timm
import torch

import sparkdl
from bench.support.memory import read_megabytes, reset_peak
from bench.support.report import Row, arguments, report
from sparkdl.train.step import allocator

NAMES = ["resnet50", "efficientnet_b0", "mobilenetv3_large_100", "convnext_atto", "vit_tiny_patch16_224"]
BATCH, SIDE, CLASSES = 16, 160, 8
REPEATS = 4
GOALS = {"training": 1.5, "scoring": 1.1}
MIN_RATIO = 0.9
FORMATS = {"PyTorch": torch.contiguous_format, "PyTorch channels-last": torch.channels_last}

Run = Callable[[], object]


def measure_sides(loaders: dict[str, Callable[[], Run]]) -> tuple[dict[str, float], dict[str, float]]:
    """Load each side, and let the sides take turns. Return their rows per second and their peak megabytes."""
    runs, peaks = {}, {}
    for side, load in loaders.items():
        allocator.release_freed_memory()
        reset_peak()
        before = read_megabytes("VmRSS")
        runs[side] = load()
        runs[side]()
        peaks[side] = read_megabytes("VmHWM") - before
    allocator.retain_freed_memory()
    rates = dict.fromkeys(runs, 0.0)
    for _ in range(REPEATS):
        for side, run in runs.items():
            started = time.process_time()
            run()
            rates[side] = max(rates[side], BATCH / (time.process_time() - started))
    return rates, peaks


def load_torch_step(module: Any, x: Any, y: Any, memory_format: Any) -> Run:
    """Return a training step of a copy of the module."""
    module = copy.deepcopy(module).to(memory_format=memory_format)
    x = x.contiguous(memory_format=memory_format)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-4, fused=True)

    def step() -> None:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(x), y).backward()
        optimizer.step()

    return step


def load_torch(module: Any, x: Any, memory_format: Any) -> Run:
    """Return a forward pass of a copy of the module."""
    module = copy.deepcopy(module).to(memory_format=memory_format).eval()
    return partial(torch.inference_mode()(module), x.contiguous(memory_format=memory_format))


def load_onnxruntime(path: str, x: Any) -> Run:
    """Return a run of a session with one thread."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return partial(onnxruntime.InferenceSession(path, options).run, None, {"x": x.numpy()})


def load_openvino(path: str, x: Any) -> Run:
    """Return a run in int8, calibrated on the batch itself."""
    import nncf
    import openvino

    core = openvino.Core()
    model = nncf.quantize(core.read_model(path), nncf.Dataset([x.numpy()]), subset_size=1)
    settings = {"INFERENCE_NUM_THREADS": 1, "INFERENCE_PRECISION_HINT": "f32", "ENABLE_CPU_PINNING": False}
    return partial(core.compile_model(model, "CPU", settings), x.numpy())


def fit(module: Any, rows: pa.Table, steps: int) -> tuple[Any, float]:
    """Train for some steps. Return the model, and the rows per second of the fastest step."""
    times = [time.process_time()]

    class Clock(sparkdl.Callback):
        def step_end(self, run: Any, logs: object) -> None:
            times.append(time.process_time())

    model = sparkdl.fit(
        pa.concat_tables([rows] * steps),
        module,
        sparkdl.DataSpec(["x"], "y", columns={"x": sparkdl.data.Tensor((3, SIDE, SIDE))}),
        optimizer=sparkdl.optim.AdamW(1e-4),
        training={"batch_size": BATCH, "epochs": 1, "dashboard": False},
        callbacks=[Clock(), sparkdl.Progress(quiet=True)],
        workers=1,
    )
    return model, BATCH / np.diff(times).min()


def compare_scoring(name: str, module: Any, model: Any, x: Any, rows: pa.Table, has_openvino: bool) -> list[Row]:
    """Compare scoring in float32 with the faster rival, and in int8 with float32 and OpenVINO."""
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/model.onnx"
        torch.onnx.export(copy.deepcopy(module).eval(), (x,), path, input_names=["x"], dynamo=False)
        rivals = {side: partial(load_torch, module, x, each) for side, each in FORMATS.items()}
        rivals["ONNX Runtime"] = partial(load_onnxruntime, path, x)
        loaders = {"OpenVINO": partial(load_openvino, path, x)} if has_openvino else {}
        for side, each in {"float32": model, "int8": model.quantized()}.items():
            each.predict(rows)  # loads the kernels, as the rivals' are loaded
            each.save(f"{folder}/{side}")
            loaders[side] = lambda side=side: partial(sparkdl.load(f"{folder}/{side}").predict, rows)
        rates, peaks = measure_sides(loaders | rivals)
    rival = max(rivals, key=rates.__getitem__)
    results = [
        Row.more_is_better(f"{name} scoring", rates["float32"], rates[rival], f"rows/s, against {rival}"),
        Row.less_is_better(f"{name} memory", peaks["float32"], peaks[rival], "MB"),
        Row.more_is_better(f"{name} int8", rates["int8"], rates["float32"], "rows/s, against float32"),
    ]
    if has_openvino:
        results.append(Row.more_is_better(f"{name} int8", rates["int8"], rates["OpenVINO"], "rows/s, against OpenVINO"))
    return results


def compare(name: str, only: str | None, has_openvino: bool) -> list[Row]:
    """Measure one network."""
    torch.manual_seed(0)
    x = torch.randn(BATCH, 3, SIDE, SIDE)
    y = torch.arange(BATCH) % CLASSES
    rows = pa.table({"x": pa.FixedSizeListArray.from_arrays(x.numpy().ravel(), x[0].numel()), "y": y.numpy()})
    size = {"img_size": SIDE} if name.startswith(("vit", "deit", "swin")) else {}
    module = timm.create_model(name, num_classes=CLASSES, **size)
    model, rate = fit(module, rows, 1 if only == "scoring" else REPEATS + 1)
    results = []
    if only != "scoring":
        rates, _ = measure_sides({side: partial(load_torch_step, module, x, y, each) for side, each in FORMATS.items()})
        results.append(Row.more_is_better(f"{name} training", rate, max(rates.values()), "rows/s, against PyTorch"))
    if only != "training":
        results += compare_scoring(name, module, model, x, rows, has_openvino)
    return results


def main() -> int:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("names", nargs="*", default=NAMES, metavar="NAME", help="any networks of timm")
    parser.add_argument("--only", choices=list(GOALS), help="leave out the other measurement")
    parser.add_argument("--openvino", action="store_true", help="also compare int8 with OpenVINO's")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    rows = [row for name in args.names for row in compare(name, args.only, args.openvino)]
    report(rows, args.json)
    is_met = True
    for kind in [args.only] if args.only else GOALS:
        ratios = [row.ratio for row in rows if row.name.endswith(kind)]
        mean = statistics.geometric_mean(ratios)
        print(f"{kind}: {mean:.2f} in the geometric mean, and at worst {min(ratios):.2f}")
        is_met &= mean >= GOALS[kind] and min(ratios) >= MIN_RATIO
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())

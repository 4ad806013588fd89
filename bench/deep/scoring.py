"""Rows per CPU second of pretrained encoders on one core, beside onnxruntime, OpenVINO and CTranslate2.

python -m bench.deep.scoring                       # all workloads; most of the time goes into the rivals' calibration
python -m bench.deep.scoring resnet18 --no-spark   # one workload, without `transform`

The rivals get texts sorted by length, and only sparkdl's side includes tokenizing and decoding. The sides take turns,
and the best time of each counts. "cosine" is the mean and the lowest similarity with sparkdl's float32 embeddings. On
Spark, the time is that of the JVM and the Python workers, without the fixed cost of a job.

The exit status is 1 unless sparkdl is, in the geometric mean, 1.25 times as fast as the fastest rival with a mean
cosine of 0.99, and nowhere slower.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
os.environ.update(OPENVINO_TELEMETRY_OPTOUT="1", NNCF_CI="1", ORT_DISABLE_TELEMETRY="1", HF_HUB_DISABLE_TELEMETRY="1")

import argparse
import io
import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import psutil
import pyarrow.parquet as pq

from bench.data.folder import require_data
from bench.deep.text import MINILM, RESNET, cpu_seconds, read
from sparkdl import pretrained
from sparkdl._base.typing import Array
from sparkdl.train.step import allocator

MINILM_ONNX, DINOV2 = "Xenova/all-MiniLM-L6-v2", "facebook/dinov2-small"
MIN_COSINE, GOAL = 0.99, 1.25
REPEATS = 3
SPARK_COPIES = 8  # of the rows, in the longer job

Batch = dict[str, Array]
Rivals = dict[str, Callable[[Batch], Array]]


class Workload(NamedTuple):
    """An encoder's name, its raw rows, the same as batches for the rivals, and the rivals by name."""

    encoder: str
    rows: list[Any]
    batches: list[Batch]
    rivals: Rivals


def load_onnxruntime(path: str, batches: list[Batch], folder: str) -> Rivals:
    """Return sessions in float32, and for texts with dynamic quantization."""
    import onnxruntime
    from onnxruntime.quantization import QuantType, quantize_dynamic

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    paths = {"onnxruntime float32": path}
    if "input_ids" in batches[0]:
        paths["onnxruntime int8"] = f"{folder}/int8.onnx"
        quantize_dynamic(path, f"{folder}/int8.onnx", ["MatMul"], True, True, QuantType.QInt8)
    sessions = {name: onnxruntime.InferenceSession(file, options) for name, file in paths.items()}
    return {name: lambda batch, s=session: s.run(None, batch)[0] for name, session in sessions.items()}


def load_openvino(path: str, batches: list[Batch], is_transformer: bool) -> Rivals:
    """Return models in float32 and in int8, calibrated on half of the batches."""
    import nncf
    import openvino

    core = openvino.Core()
    model = core.read_model(path)
    kind = nncf.ModelType.TRANSFORMER if is_transformer else None
    quantized = nncf.quantize(model, nncf.Dataset(batches[::2]), model_type=kind)
    settings = {"INFERENCE_NUM_THREADS": 1, "INFERENCE_PRECISION_HINT": "f32", "ENABLE_CPU_PINNING": False}
    models = {"OpenVINO float32": model, "OpenVINO int8": quantized}
    compiled = {name: core.compile_model(each, "CPU", settings) for name, each in models.items()}
    return {name: lambda batch, c=each: c(batch)[0] for name, each in compiled.items()}


def load_ctranslate2(folder: str) -> Rivals:
    """Return MiniLM in int8."""
    import ctranslate2

    ctranslate2.converters.TransformersConverter(MINILM).convert(f"{folder}/ct2", quantization="int8")
    encoder = ctranslate2.Encoder(f"{folder}/ct2", intra_threads=1, compute_type="int8")

    def run(batch: Batch) -> Array:
        rows = [ids[mask > 0].tolist() for ids, mask in zip(batch["input_ids"], batch["attention_mask"], strict=True)]
        return np.array(encoder.forward_batch(rows).last_hidden_state)

    return {"CTranslate2 int8": run}


def prepare_texts(count: int, joined: int, batch_size: int, folder: str) -> Workload:
    """Return `count` texts that each join some texts of Banking77."""
    from huggingface_hub import hf_hub_download
    from transformers import AutoTokenizer

    parts = read("banking77", "train", count * joined)["text"].to_pylist()
    texts = [" ".join(parts[start : start + joined]) for start in range(0, len(parts), joined)]
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    texts.sort(key=lambda text: len(tokenizer(text).input_ids))
    options = {"padding": True, "truncation": True, "max_length": 256, "return_tensors": "np"}
    batches = [dict(tokenizer(texts[start : start + batch_size], **options)) for start in range(0, count, batch_size)]
    path = hf_hub_download(MINILM_ONNX, "onnx/model.onnx")
    rivals = load_onnxruntime(path, batches, folder) | load_openvino(path, batches, True) | load_ctranslate2(folder)
    return Workload(MINILM, texts, batches, rivals)


def prepare_photos(name: str, count: int, folder: str) -> Workload:
    """Return `count` photos of flowers."""
    import timm
    import torch
    from PIL import Image
    from transformers import AutoModel

    if name == RESNET:
        module = timm.create_model("hf_hub:" + name, pretrained=True, num_classes=0)
    else:
        module = AutoModel.from_pretrained(name)
        module.register_forward_hook(lambda module, inputs, output: output.pooler_output)
    transform = timm.data.create_transform(224, interpolation="bicubic", crop_pct=0.95 if name == RESNET else 0.875)
    files = pq.read_table(require_data("deep/flowers.parquet"))["x"][:count].to_pylist()
    pixels = torch.stack([transform(Image.open(io.BytesIO(file)).convert("RGB")) for file in files])
    batches = [{"x": part.numpy()} for part in pixels.split(2)]
    path = f"{folder}/model.onnx"
    torch.onnx.export(module.eval(), (pixels[:2],), path, input_names=["x"], dynamo=False)
    rivals = load_onnxruntime(path, batches, folder) | load_openvino(path, batches, name != RESNET)
    return Workload(name, files, batches, rivals)


WORKLOADS = {
    "minilm-short": partial(prepare_texts, 256, 1, 32),
    "minilm-long": partial(prepare_texts, 24, 12, 4),
    "resnet18": partial(prepare_photos, RESNET, 16),
    "dinov2": partial(prepare_photos, DINOV2, 8),
}


def embed_with_rival(run: Callable[[Batch], Array], batches: list[Batch]) -> Array:
    """Return a rival's embeddings. Those of texts are the sums over their tokens."""
    if "attention_mask" in batches[0]:
        return np.concatenate([(run(batch) * batch["attention_mask"][..., None]).sum(1) for batch in batches])
    return np.concatenate([run(batch) for batch in batches])


def count_child_seconds() -> float:
    """Return the CPU time of all descendants of this process, including those that have ended."""
    return sum(sum(child.cpu_times()[:4]) for child in psutil.Process().children(recursive=True))


def measure_transform(workload: Workload) -> float:
    """Return the rows per CPU second of `PretrainedEncoder.transform` in int8, from a short and a long job."""
    from pyspark.sql import SparkSession

    from sparkdl.ml import PretrainedEncoder

    os.environ["PYSPARK_PYTHON"] = sys.executable
    settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false"}
    spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    stage = PretrainedEncoder(encoder=workload.encoder, inputCol="x", int8=True)

    def time_job(copies: int) -> float:
        scored = stage.transform(spark.createDataFrame([(row,) for row in workload.rows * copies], ["x"]))
        started = count_child_seconds()
        scored.write.format("noop").mode("overwrite").save()
        return count_child_seconds() - started

    short = min(time_job(1) for _ in range(REPEATS))
    return (SPARK_COPIES - 1) * len(workload.rows) / (time_job(SPARK_COPIES) - short)


def compare(name: str, workload: Workload, uses_spark: bool) -> float:
    """Print each side's speed, and return sparkdl's best over that of the fastest rival that is exact enough."""
    encoder = pretrained.load(workload.encoder)
    ours = {"sparkdl float32": encoder, "sparkdl int8": encoder.quantized()}
    sides = {side: partial(each.encode, workload.rows) for side, each in ours.items()}
    sides |= {side: partial(embed_with_rival, run, workload.batches) for side, run in workload.rivals.items()}
    vectors = {side: run() for side, run in sides.items()}
    vectors = {side: each / np.linalg.norm(each, axis=1, keepdims=True) for side, each in vectors.items()}
    seconds = np.min([[cpu_seconds(run) for run in sides.values()] for _ in range(REPEATS)], axis=0)
    speeds = {}
    for side, speed in zip(sides, len(workload.rows) / seconds, strict=True):
        cosine = (vectors[side] * vectors["sparkdl float32"]).sum(axis=1)
        print(f"{name}, {side}: {speed:.1f} rows/s; cosine {cosine.mean():.4f}, {cosine.min():.4f}", flush=True)
        speeds[side] = speed if cosine.mean() >= MIN_COSINE else 0.0
    rival = max(speeds[side] for side in workload.rivals)
    if uses_spark:
        speed = measure_transform(workload)
        print(f"{name}, sparkdl int8 on Spark: {speed:.1f} rows/s, {speed / rival:.2f}x the best rival", flush=True)
    return max(speeds[side] for side in ours) / rival


def main() -> int:
    """Run the workloads named on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", default=list(WORKLOADS), help=f"any of {', '.join(WORKLOADS)}")
    parser.add_argument("--no-spark", action="store_true", help="leave out the measurement through transform")
    args = parser.parse_args()
    if unknown := set(args.workloads) - WORKLOADS.keys():
        parser.error(f"unknown workload {unknown.pop()!r}")
    allocator.retain_freed_memory()
    ratios = {}
    for name in args.workloads:
        with tempfile.TemporaryDirectory() as folder:
            ratios[name] = compare(name, WORKLOADS[name](folder), not args.no_spark)
    mean = statistics.geometric_mean(ratios.values())
    print(f"{mean:.2f}x the best rival: " + ", ".join(f"{name} {ratio:.2f}" for name, ratio in ratios.items()))
    return int(mean < GOAL or min(ratios.values()) < 1)


if __name__ == "__main__":
    sys.exit(main())

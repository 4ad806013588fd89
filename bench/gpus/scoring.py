"""Time whole scoring jobs on one GPU: embeddings of texts of mixed lengths, and labels of JPEG photos.

  python -m bench.gpus.scoring --models /path/with/minilm/and/bert

A job starts with strings or file contents in memory, and ends with the embeddings or labels on the host. Each side
first runs a short job, which is timed as "first_s", so the rates exclude loading, cuDNN's setup and sparkdl's checks.
The image networks have random weights. "error" is the largest difference from sparkdl's float32 on the same device.

Sides: "default" is sentence-transformers with its defaults, or timm in float16 in one process. "tuned" is
sentence-transformers in float16 with its best batch, or timm in float16 with a DataLoader on all cores.
"""

from __future__ import annotations

import argparse
import functools
import io
import json
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.gpus._runner import CORES, Results, Worker, build_parser, get_torch_device, print_ratios, wait_for_device

TEXTS = {"minilm": 200_000, "bert": 80_000}  # rows of sparkdl's job
PHOTOS = {"resnet50": 12_000, "vit": 12_000}
SHARES = {"sparkdl": 1, "default": 1 / 25, "tuned": 1 / 5}  # of those rows, so that each side takes a few seconds
LOADER_SHARE = 1 / 2
TEXT_BATCHES = (256, 1024)
PHOTO_BATCH = 64
DISTINCT_PHOTOS = 128
COMPARED_ROWS = 128
WORDS = (
    "the of and to in a is that for it as was with be by on not this are or from at which but have an they you were "
    "order refund delivery account payment screen battery service quality product customer arrived broken excellent "
    "unfortunately recommended warranty subscription reinstalled overcharged 2024 42 don't well-known , . ?"
)


def draw_texts(count: int) -> list[str]:
    """Return texts of log-normal lengths, with a median of 30 words and at most 180."""
    import numpy as np

    rng = np.random.default_rng(count)
    ends = rng.lognormal(np.log(30), 0.8, count).clip(3, 180).astype(int).cumsum().tolist()
    words = rng.choice(np.array(WORDS.split(), object), ends[-1]).tolist()
    return [" ".join(words[start:stop]) for start, stop in zip([0, *ends], ends, strict=False)]


@functools.cache
def draw_photo(seed: int) -> bytes:
    """Return a JPEG file of 500 x 375 pixels and about 50 KB, with smooth shapes and some grain."""
    import numpy as np
    from PIL import Image

    rng = np.random.default_rng(seed)
    size = (500, 375) if seed % 4 else (375, 500)
    shapes = Image.fromarray(rng.integers(256, size=(24, 32, 3), dtype=np.uint8)).resize(size, Image.Resampling.BICUBIC)
    grain = rng.integers(-6, 7, (*size[::-1], 1))
    file = io.BytesIO()
    Image.fromarray((np.asarray(shapes) + grain).clip(0, 255).astype(np.uint8)).save(file, "JPEG", quality=85)
    return file.getvalue()


def draw_rows(args: argparse.Namespace, case: str, share: float) -> list[Any]:
    """Return a share of a case's rows."""
    count = 20 if args.tiny else int(share * args.scale * (TEXTS | PHOTOS)[case])
    if case in TEXTS:
        return draw_texts(count)
    with ThreadPoolExecutor(CORES) as pool:
        photos = list(pool.map(draw_photo, range(min(count, DISTINCT_PHOTOS))))
    return [photos[i % len(photos)] for i in range(count)]


def time_job(job: Callable[[list[Any]], Any], rows: list[Any], first_rows: int) -> dict[str, float]:
    """Run a short job and then the whole one."""
    started = wait_for_device()
    job(rows[:first_rows])
    warmed = wait_for_device()
    job(rows)
    seconds = wait_for_device() - warmed
    return {"rows_per_s": len(rows) / seconds, "us_per_row": 1e6 * seconds / len(rows), "first_s": warmed - started}


def create_timm_network(args: argparse.Namespace, case: str) -> Any:
    """Return a classifier with random weights."""
    import timm
    import torch

    torch.manual_seed(0)
    name = {"resnet50": "resnet50", "vit": "vit_base_patch16_224"}[case]
    options: Any = {"depth": 1} if args.tiny and case == "vit" else {}
    with torch.device(get_torch_device(args)):
        return timm.create_model(name, **options).eval()


def write_photo_model(args: argparse.Namespace, case: str, folder: Path) -> None:
    """Save the ResNet as timm publishes it, and the ViT in the format of transformers, with timm's preprocessing."""
    import torch
    from safetensors.torch import save_file

    if case == "vit":
        from transformers import ViTConfig, ViTForImageClassification

        with torch.device(get_torch_device(args)):
            vit = ViTForImageClassification(ViTConfig(num_labels=1000, num_hidden_layers=1 if args.tiny else 12))
        vit.save_pretrained(folder)
        inputs = {"size": {"shortest_edge": 248}, "crop_size": {"height": 224, "width": 224}, "resample": 3}
        inputs |= {"image_processor_type": "BitImageProcessor", "image_mean": [0.5] * 3, "image_std": [0.5] * 3}
        (folder / "preprocessor_config.json").write_text(json.dumps(inputs))
        return
    network = create_timm_network(args, case)
    config = {key: value for key, value in network.pretrained_cfg.items() if key != "architecture"}
    described = {"architecture": network.pretrained_cfg["architecture"], "num_classes": 1000, "pretrained_cfg": config}
    (folder / "config.json").write_text(json.dumps(described))
    save_file({name: value.cpu() for name, value in network.state_dict().items()}, folder / "model.safetensors")


def run_sparkdl(args: argparse.Namespace, case: str) -> dict[str, float]:
    """Time `predict` or `predict_labels` on a column of Python values."""
    import numpy as np

    import sparkdl
    from sparkdl._base.devices import require_device

    with tempfile.TemporaryDirectory() as scratch:
        if case in PHOTOS:
            write_photo_model(args, case, Path(scratch))
        started = time.time()
        model = sparkdl.from_pretrained(scratch if case in PHOTOS else args.models / case, "x").with_device(args.device)
        load_s = time.time() - started
    rows = draw_rows(args, case, 1)
    score = model.predict if case in TEXTS else model.predict_labels
    figures = time_job(lambda part: score({"x": part}), rows, max(1, len(rows) // 8))
    compared = {"x": rows[:COMPARED_ROWS]}
    error = np.abs(model.predict(compared) - model.with_precision("float32").predict(compared)).max()
    scorer = model.model.open_on_device(require_device(args.device)).open_scorer(model.model, model.params, np.empty(0))
    return figures | {"load_s": load_s, "error": float(error), "float16": scorer.uses_float16}


def run_sentence_transformers(args: argparse.Namespace, case: str, is_tuned: bool) -> dict[str, float]:
    """Time `encode`. The tuned side reports its fastest batch size."""
    from sentence_transformers import SentenceTransformer

    model = SentenceTransformer(str(args.models / case), device=get_torch_device(args))
    model = model.half() if is_tuned else model
    rows = draw_rows(args, case, SHARES["tuned"] / len(TEXT_BATCHES) if is_tuned else SHARES["default"])
    results = [
        time_job(functools.partial(model.encode, batch_size=size), rows, 2 * size) | {"batch": size}
        for size in (TEXT_BATCHES if is_tuned else (32,))
    ]
    return max(results, key=lambda figures: figures["rows_per_s"])


class Photos:
    """A data set of transformed photos."""

    def __init__(self, files: Sequence[bytes], transform: Any) -> None:
        self._files = files
        self._transform = transform

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> Any:
        from PIL import Image

        return self._transform(Image.open(io.BytesIO(self._files[index])).convert("RGB"))


def run_timm(args: argparse.Namespace, case: str, is_tuned: bool) -> dict[str, float]:
    """Time a loop in float16 and channels_last. The DataLoader's workers start before the clock does."""
    import timm.data
    import torch

    device = get_torch_device(args)
    network = create_timm_network(args, case).half().to(memory_format=torch.channels_last)
    data: Any = timm.data
    transform = data.create_transform(**data.resolve_model_data_config(network))
    rows = draw_rows(args, case, LOADER_SHARE if is_tuned else SHARES["default"])
    chosen = list[int]()
    workers = {"num_workers": CORES, "persistent_workers": True, "multiprocessing_context": "fork"} if is_tuned else {}
    loader = torch.utils.data.DataLoader(
        Photos(rows, transform), PHOTO_BATCH, sampler=chosen, pin_memory=is_tuned and device == "cuda", **workers
    )

    def label(part: list[bytes]) -> Any:
        chosen[:] = range(len(part))
        batches = (x.to(device, non_blocking=True).to(torch.float16, memory_format=torch.channels_last) for x in loader)
        with torch.inference_mode():
            return torch.cat([network(x).argmax(1) for x in batches]).cpu()

    return time_job(label, rows, 2 * PHOTO_BATCH)


def measure(args: argparse.Namespace, case: str, side: str) -> dict[str, float]:
    """Return the figures of one side."""
    if side == "sparkdl":
        return run_sparkdl(args, case)
    return (run_sentence_transformers if case in TEXTS else run_timm)(args, case, side == "tuned")


def main() -> None:
    """Print a line for each measurement, and a table of the ratios."""
    parser = build_parser(__doc__, SHARES, timeout_s=40)
    parser.add_argument("--cases", nargs="+", choices=[*TEXTS, *PHOTOS], default=[*TEXTS, *PHOTOS])
    parser.add_argument("--models", type=Path, default=Path("models"), help="holds the folders minilm and bert")
    parser.add_argument("--scale", type=float, default=1.0, help="factor of the row counts")
    args = parser.parse_args()
    results: Results = {}
    with Worker({"TOKENIZERS_PARALLELISM": "true", "HF_HUB_OFFLINE": "1"}) as worker:
        for case in args.cases:
            for side in args.sides:
                results[case, side] = worker.call(f"{case}, {side}", args.timeout, measure, args, case, side)
    print_ratios(results, "us_per_row", [("sparkdl", "default"), ("sparkdl", "tuned")])


if __name__ == "__main__":
    main()

"""The image pipeline against PyTorch and torchvision, on one core.

python -m bench.deep.images [shards] [speed] [memory] [flowers] [streets] [--seeds N] [--only sparkdl|torch|defaults]

shards   The size of the shards, relative to the JPEG files.
speed    Images per CPU second through decoding, a random resized crop, a flip and the normalization.
memory   The peak memory of a process that reads an epoch from its shard, and from one with ten times the images.
flowers  Test accuracy with the same network and recipe in both libraries, and with sparkdl's defaults.
streets  The same for the mean IoU of a U-Net.

The photos of the larger sizes are mosaics of the flowers, which keeps their detail per pixel.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import io
import itertools
import multiprocessing
import tempfile
import time
import timeit
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from PIL import Image

import sparkdl
from bench.data.folder import require_data
from sparkdl.columns.vision.augmenter import Augmenter
from sparkdl.data import DataInfo, Flip, RandomResizedCrop, ShardHandle, ShardReader
from sparkdl.data.shards.batch_plan import BatchPlan
from sparkdl.data.shards.local import LocalShards, write_local_shards
from sparkdl.train.step.allocator import retain_freed_memory

STEPS = (RandomResizedCrop(), Flip())
BATCH_SIZE = 32
SCALING: dict[str, Any] = {"scale": 1 / 255, "mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}


class Recipe(NamedTuple):
    """Adam with a cosine, random resized crops with the options `crop`, and flips."""

    network: str
    classes: int
    size: tuple[int, int]
    crop: dict[str, Any]
    epochs: int
    batch_size: int
    lr: float = 0.003

    @property
    def filters(self) -> list[int]:
        return [16, 32, 64, 128]


RECIPES = {
    "flowers": Recipe("fast_cnn", 5, (64, 64), {}, 10, 32),
    "streets": Recipe("unet", 11, (96, 128), {"scale": (0.5, 1.0), "ratio": (1.0, 16 / 9)}, 6, 8),
}


def read_rows(name: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the training and the test rows."""
    rows = pd.read_parquet(require_data(f"deep/{name}.parquet"))
    if name == "flowers":
        rows["y"] = np.unique(rows.y, return_inverse=True)[1]
    return rows[~rows["_test"]], rows[rows["_test"]]


def train_and_score(library: str, recipe: Recipe, train: pd.DataFrame, test: pd.DataFrame, seed: int) -> float:
    """Return the test accuracy, or the mean IoU of a U-Net."""
    if library == "torch":
        from bench.deep import _image_rival

        return _image_rival.train_and_score(recipe, train, test, seed)
    spec: dict[str, Any] = {"features": ["x"], "label": "y", "unlabelled": recipe.classes}
    options: dict[str, Any] = {"training": {"seed": seed, "dashboard": False}}
    if library == "sparkdl":
        spec |= {"shape": (*recipe.size, 3), **SCALING}
        augment = [{"name": "random_resized_crop", **recipe.crop}, "flip"]
        options["training"] |= {"epochs": recipe.epochs, "batch_size": recipe.batch_size, "augment": augment}
        options |= {"optimizer": {"name": "adam", "lr": recipe.lr}, "schedule": "cosine"}
    net = {"name": recipe.network, "filters": recipe.filters}
    model = sparkdl.fit(train, net, spec, workers=1, callbacks=[sparkdl.Progress(quiet=True)], **options)
    scores = model.evaluate(test, 1)
    return float(scores.get("mean_iou", scores["accuracy"]))


def compare_quality(name: str, libraries: list[str], seeds: int) -> None:
    """Print the score and the CPU time of each library and seed."""
    train, test = read_rows(name)
    for seed, library in itertools.product(range(seeds), libraries):
        started = time.process_time()
        score = train_and_score(library, RECIPES[name], train, test, seed)
        print(f"{name}, {library}, seed {seed}: {score:.4f} in {time.process_time() - started:.0f} CPU s", flush=True)


def make_photos(width: int, height: int, count: int) -> pd.DataFrame:
    """Return JPEG files of this size, each tiled with different flowers."""
    tiles = itertools.cycle(read_rows("flowers")[0].x)
    files = []
    for _ in range(count):
        photo = Image.new("RGB", (width, height))
        for corner in itertools.product(range(0, width, 128), range(0, height, 128)):
            photo.paste(Image.open(io.BytesIO(next(tiles))), corner)
        photo.save(file := io.BytesIO(), "JPEG", quality=85)
        files.append(file.getvalue())
    return pd.DataFrame({"x": files, "y": np.arange(count) % 2})


def list_photos() -> Iterator[tuple[str, pd.DataFrame, int]]:
    """Yield sets of photos, each with its name and the side of the network's images."""
    yield "flowers to 112", read_rows("flowers")[0][::3], 112
    yield "500 x 375 to 224", make_photos(500, 375, 384), 224
    yield "2048 x 1536 to 224", make_photos(2048, 1536, 64), 224


def write_shard(photos: pd.DataFrame, side: int, copies: int = 1) -> LocalShards:
    """Write the shard of a fit with random resized crops."""
    spec = sparkdl.DataSpec(("x",), "y", image="encoded", shape=(side, side, 3), resize="crop", **SCALING)
    spec = spec.with_augmentations(STEPS)
    return write_local_shards(pa.table(photos).to_batches() * copies, spec, 1, tempfile.gettempdir())


def read_epoch(handle: ShardHandle, info: DataInfo) -> float:
    """Load the minibatches of an epoch as a worker does. Return the peak resident memory of the process in MB."""
    augmenter = Augmenter(STEPS, info, seed=0)
    with closing(ShardReader(handle, info)) as reader:
        for rows in BatchPlan(info.train_rows, BATCH_SIZE, 0).select_batch_rows(0, info.train_rows, 0):
            reader.read_augmented_batch(rows, partial(augmenter, rows, 0))
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1e3


def measure_shards() -> None:
    """Print the size of each shard."""
    for name, photos, side in list_photos():
        files = photos.x.map(len).sum()
        with write_shard(photos, side) as shards:
            print(
                f"{name}: {shards.handles[0].train.bytes / files:.3f} times files of {files / len(photos):,.0f} bytes"
            )


def measure_speed() -> None:
    """Print the best of five alternating runs of each pipeline."""
    from bench.deep._image_rival import transform_files

    retain_freed_memory()  # as workers do; the rival gains too
    for name, photos, side in list_photos():
        with write_shard(photos, side) as shards:
            runs: dict[str, Any] = {"sparkdl": partial(read_epoch, shards.handles[0], shards.info)}
            for backend in ("Pillow", "tensors"):
                runs[f"torchvision on {backend}"] = partial(transform_files, list(photos.x), side, BATCH_SIZE, backend)
            times = [[timeit.timeit(run, timer=time.process_time, number=1) for run in runs.values()] for _ in range(5)]
        rates = dict(zip(runs, len(photos) / np.min(times, axis=0), strict=True))
        print(f"{name}:", "; ".join(f"{run} {n:,.0f} ({rates['sparkdl'] / n:.2f})" for run, n in rates.items()))


def measure_memory() -> None:
    """Print the peak memory of a new process for each shard."""
    photos = make_photos(500, 375, 1500)
    for copies in (1, 10):
        with write_shard(photos, 224, copies) as shards, multiprocessing.get_context("spawn").Pool(1) as pool:
            peak = pool.apply(read_epoch, (shards.handles[0], shards.info))
            print(f"{shards.info.train_rows:,} images in {shards.handles[0].train.bytes / 1e6:,.0f} MB: {peak:.0f} MB")


def main() -> None:
    """Measure and print."""
    runs = {"shards": measure_shards, "speed": measure_speed, "memory": measure_memory}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("runs", nargs="*", default=[*runs, *RECIPES])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", nargs="+", default=["sparkdl", "torch", "defaults"])
    args = parser.parse_args()
    for name in args.runs:
        if name in RECIPES:
            compare_quality(name, args.only, args.seeds)
        else:
            runs[name]()


if __name__ == "__main__":
    main()

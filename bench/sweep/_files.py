"""Reading tables and photos."""

from __future__ import annotations

import io
import statistics
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pyarrow.json
import torch
from torch import nn

import sparkdl
from bench.data.folder import require_data
from bench.sweep._modules import (
    TakeTurns,
    labels,
)
from bench.sweep._tables import (
    census,
)
from bench.sweep._timing import (
    Times,
    fit,
    race,
    row,
    scratch,
)


@cache
def orders() -> pd.DataFrame:
    """About 100,000 order lines, with texts, times, numbers and missing values."""
    return pd.concat(map(pd.read_parquet, sorted(require_data("retail").glob("*/*.parquet"))[:70]), ignore_index=True)


def race_reading(path: str, rivals: dict[str, Callable[..., Any]]) -> Times:
    pa.set_cpu_count(1)
    return race(lambda: list(sparkdl.data.read_path(path)), rivals, turns=1)


@row
def read_csv() -> Times:
    orders().to_csv(path := scratch("orders.csv"), index=False)
    text = pyarrow.csv.ConvertOptions(column_types={"InvoiceNo": pa.string()})
    rivals = {"pyarrow": lambda: pyarrow.csv.read_csv(path, convert_options=text)}
    return race_reading(path, rivals | {"pandas": lambda: pd.read_csv(path, parse_dates=["InvoiceDate"])})


@row
def read_json_lines() -> Times:
    orders().to_json(path := scratch("orders.jsonl"), orient="records", lines=True, date_format="iso")
    rivals = {"pyarrow": lambda: pyarrow.json.read_json(path), "pandas": lambda: pd.read_json(path, lines=True)}
    return race_reading(path, rivals)


@row
def read_excel() -> Times:
    orders()[:10_000].to_excel(path := scratch("orders.xlsx"), index=False)
    return race_reading(path, {"pandas with calamine": lambda: pd.read_excel(path, engine="calamine")})


@cache
def photos(count: int = 64) -> list[bytes]:
    """JPEG files of 512 x 384, each a mosaic of flower photos."""
    from PIL import Image

    flowers = pd.read_parquet(require_data("deep/flowers.parquet")).x[:99]
    tiles = [Image.open(io.BytesIO(x)).crop((0, 0, 128, 128)) for x in flowers]
    files = []
    for i in range(count):
        mosaic, file = Image.new("RGB", (512, 384)), io.BytesIO()
        for j in range(12):
            mosaic.paste(tiles[(i + 7 * j) % len(tiles)], (128 * (j % 4), 128 * (j // 4)))
        mosaic.save(file, "JPEG", quality=90)
        files.append(file.getvalue())
    return files


IMAGENET = {"shape": (224, 224, 3), "scale": 1 / 255, "mean": (0.485, 0.456, 0.406), "std": (0.229, 0.224, 0.225)}
CROPPED = IMAGENET | {"crop_fraction": 224 / 256}


def build_torchvision_reader(files: list[bytes], *steps: Any) -> Callable[..., Any]:
    from torchvision.io import decode_jpeg
    from torchvision.transforms import v2

    normalize = v2.ToDtype(torch.float32, scale=True), v2.Normalize(IMAGENET["mean"], IMAGENET["std"])
    prepare, encoded = v2.Compose([*steps, *normalize]), [torch.tensor(np.frombuffer(x, np.uint8)) for x in files]
    return lambda: torch.stack([prepare(decode_jpeg(x)) for x in encoded])


def build_tiny_network() -> nn.Module:
    """A network that costs next to nothing, so that the time is that of the images."""
    return nn.Sequential(nn.Conv2d(3, 8, 1, 32), nn.Flatten(), nn.Linear(8 * 49, 2))


@row
def decode_jpeg_for_scoring() -> Times:
    from torchvision.transforms import v2

    module, rows = build_tiny_network().eval(), pa.table({"x": photos()})
    model = sparkdl.from_pretrained(module, "x", spec=CROPPED)
    read = build_torchvision_reader(photos(), v2.Resize(256), v2.CenterCrop(224))
    return race(lambda: model.predict(rows), {"torchvision": lambda: module(read())})


@row
def augment_jpeg_with_colors() -> Times:
    from torchvision.transforms import v2

    steps = v2.RandomResizedCrop(224), v2.RandomHorizontalFlip(), v2.ColorJitter(0.4, 0.4, 0.4), v2.RandomErasing(1.0)
    module, read = build_tiny_network(), build_torchvision_reader(photos()[:16], *steps)
    timer = TakeTurns(lambda: module(read()).sum().backward())
    training = {"augment": ["random_resized_crop", "flip", "color_jitter", "cutout"], "epochs": 100, "batch_size": 16}
    rows, spec = pa.table({"x": photos(), "y": labels(64)}), sparkdl.DataSpec(["x"], "y", **IMAGENET)
    fit(rows, module, spec, training=training, callbacks=[timer])
    return Times(statistics.mean(timer.ours[4:]), statistics.mean(timer.rival[4:]), timer.ours[0], "torchvision")


@row
def read_compressed_csv() -> Times:
    census().to_csv(path := scratch("census.csv.gz"), index=False)
    return race_reading(path, {"pyarrow": lambda: pyarrow.csv.read_csv(path), "pandas": lambda: pd.read_csv(path)})

"""The rows of the replayed fits. Their counts are prime, so that every epoch ends with a smaller batch."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

from tests.support import speech
from tests.support.pictures import draw_squares, encode

ROWS = 211
WORDS = np.array(["my", "card", "the", "fee", "good", "how", "bad", "wrong", "is"])
# Words that the tiny BERT splits into several tokens, so that a tag must find its word's first token.
PIECES = {"card": "cards", "fee": "fee's", "good": "goodish"}


def make_table(count=ROWS):
    """Return a column of each kind, and a label for each task."""
    rng = np.random.default_rng(0)
    x, z, noise = rng.normal(size=(3, count))
    shop = rng.integers(0, 12, count)
    signal = x + np.sin(shop) + noise / 2
    numbers = {"x": x, "z": 40 + 9 * z, "gaps": np.where(z > 1, np.nan, x), "shop_id": 1000 + shop}
    labels = {
        "class": np.array(["low", "mid", "high"])[np.digitize(signal, (-0.5, 0.5))],
        "flag": signal > 0,
        "value": 50 + 10 * signal,
        "count": rng.poisson(np.exp(signal / 2)),
    }
    return pd.DataFrame(numbers | labels).assign(
        city=np.char.add("city ", shop.astype(str)),
        time=pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 24 * 90, count), "h"),
        weight=rng.choice([0.0, 0.5, 1.0, 4.0], count),
        fold=np.arange(count) % 5 == 0,
    )


def make_events(count=ROWS):
    """Add a history of up to six visits before each row's time."""
    rng = np.random.default_rng(2)
    rows = make_table(count)
    visits = [
        [
            {"at": time - pd.Timedelta(hours=hours), "city": f"city {hours % 12}", "spent": flag + rng.normal()}
            for hours in rng.integers(1, 500, rng.integers(7)).tolist()
        ]
        for time, flag in zip(rows["time"], rows["flag"], strict=True)
    ]
    return rows.assign(visits=visits)


def make_mixed_table(count=ROWS):
    """Add the columns that hold text or lists, which are slow to generate for many rows."""
    rng = np.random.default_rng(1)
    rows = make_table(count)
    words = [WORDS[rng.integers(4 * flag, 5 + 4 * flag, rng.integers(4, 9))].tolist() for flag in rows["flag"]]
    return rows.assign(
        note=list(map(" ".join, words)),
        reply=[" ".join(each[::-1]) for each in words],
        words=words,
        long_words=[[PIECES.get(word, word) for word in each] for each in words],
        word_tags=[[("O", "B-A", "I-A")[len(word) % 3] for word in each] for each in words],
        step_classes=[[len(word) % 2 for word in each] for each in words],
        tags=[["big"] * (abs(x) > 0.7) + ["up"] * (x > 0) for x in rows["x"].tolist()],
        price=(20 * rows["z"]).map("${:,.2f}".format),
        length=rows["z"].map("{:.0f} min".format),
        date=rows["time"].dt.strftime("%m/%d/%Y"),
        vector=list(np.column_stack([rows["x"], rows["z"], rng.normal(5, 3, (count, 6))])),
        tokens=[(1 + np.searchsorted(np.sort(WORDS), each)).tolist() for each in words],
        series=[(x + rng.normal(size=(len(each), 2))).tolist() for x, each in zip(rows["x"], words, strict=True)],
    )


def make_copies():
    """Return a table in which each row stands several times."""
    return pd.concat([make_table(53)] * 4, ignore_index=True)


def make_sparse_vectors():
    """Return vectors as Spark ML stores them."""
    rows = make_table()
    vectors = [
        {"type": 0, "size": 5000, "indices": [shop - 1000, 4999], "values": [1.0, x]}
        for shop, x in zip(rows["shop_id"].tolist(), rows["x"].tolist(), strict=True)
    ]
    fields = {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}
    return pa.table({"vector": pa.array(vectors, pa.struct(fields)), "class": rows["class"]})


def make_images(count=67):
    """Return each image as an array, a PNG file and a JPEG file of its own size, with a class and a mask."""
    pixels, masks = draw_squares(count, size=(12, 12))
    return pd.DataFrame(
        {
            "pixels": pixels.tolist(),
            "png": list(map(encode, pixels)),
            "jpeg": [encode(each.repeat(2, 0).repeat(2 + i % 2, 1), "JPEG") for i, each in enumerate(pixels)],
            "class": (masks[:, :6] == 1).any(axis=(1, 2)).astype(int),
            "mask": masks.tolist(),
            "png_mask": list(map(encode, masks)),
        }
    )


def make_sounds(count=37):
    """Return recordings of up to 1.2 seconds, with a class and a transcript."""
    pitches = 300 + 70 * np.arange(count)
    sounds = (speech.make_sound(0.3 + 0.1 * (i % 10), pitch=pitch) for i, pitch in enumerate(pitches))
    files = [speech.encode(sound, "FLAC") for sound in sounds]  # a WAV file of floats records when it was written
    return pd.DataFrame({"clip": files, "class": pitches // 1600, "words": WORDS[pitches // 400]})


def write_image_folders():
    """Write one folder of images per class below the working directory, and return the path."""
    for i, row in make_images().iterrows():
        path = Path("photos", "ab"[row["class"]], f"{i}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(row["png"])
    return "photos"


def write_split_folders():
    """Write class folders in three splits below the working directory, and return the path."""
    for i, row in make_images().iterrows():
        path = Path("splits", ("train", "train", "train", "val", "test")[i % 5], "ab"[row["class"]], f"{i}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(row["png"])
    return "splits"


def write_csv():
    make_mixed_table()[["x", "gaps", "city", "price", "date", "class"]].to_csv("rows.csv", index=False)
    return "rows.csv"


def make_arrays():
    rows = make_mixed_table()
    return np.stack(rows["vector"]), rows["count"].to_numpy() % 3


def make_histories():
    """Return the daily sales of some stores, which are also the items of some users."""
    key, day = np.divmod(np.arange(240), 40)
    sales = 20.0 + key + 3 * (day % 7 > 4) + np.random.default_rng(0).normal(size=len(key)) / 4
    days = pd.Timestamp("2024-01-01") + pd.to_timedelta(day, "D")
    return pd.DataFrame({"key": key, "day": days, "sales": sales, "item": (5 * key + day) % 37})

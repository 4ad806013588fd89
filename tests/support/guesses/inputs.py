"""Generators of the inputs of the guesses. Each returns the data and the further arguments of `fit`."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

from sparkdl.data import DataFiles
from tests.support import speech
from tests.support.layouts import write_files, write_photos_and_masks, write_table
from tests.support.pictures import encode

ROWS = 300
GRAMMAR = [
    ("the", "a", "my", "every"),
    ("old", "new", "red", "small", "quiet"),
    ("cat", "bank", "river", "driver", "house", "train", "song", "child"),
    ("sees", "finds", "follows", "likes", "leaves", "hears"),
    ("today", "again", "slowly", "twice"),
]
ROLES = ("pointer", "quality", "thing", "action", "manner")
VOCABULARY = [word for words in GRAMMAR for word in words]
DEPARTMENTS = ("dairy", "produce", "bakery", "e-books", "frozen")


def table(y=None, net=None, options=(), **columns):
    """Describe a table. A column is a function of the generator, and the label `y` also gets the other columns."""

    def make(rng):
        values = {name: draw(rng) for name, draw in columns.items()}
        values["y"] = rng.integers(0, 2, ROWS) if y is None else y(rng, **values)
        rows = pa.table({name: each if isinstance(each, pa.Array) else list(each) for name, each in values.items()})
        return rows, {"net": net, "label": "y", **dict(options)}

    return make


def noise(rng):
    return rng.normal(size=ROWS)


def draw(values):
    """Describe a column in which each of the values occurs about equally often."""
    values = list(values)
    return lambda rng, **_: [values[i % len(values)] for i in rng.permutation(ROWS)]


def labels(values, **options):
    return table(draw(values), options=options, x=noise)


def feature(values, name="x"):
    return table(**{name: draw(values), "z": noise})


def lists(make, shortest=4, longest=12):
    """Describe a column of lists, each of which `make(rng, length)` returns."""
    return lambda rng: [np.asarray(make(rng, n)).tolist() for n in rng.integers(shortest, longest + 1, ROWS)]


def padded(column, value=0, at_start=False):
    def make(rng):
        rows = column(rng)
        fills = [[value] * (max(map(len, rows)) - len(row)) for row in rows]
        return [fill + row if at_start else row + fill for row, fill in zip(rows, fills, strict=True)]

    return make


def skewed(rng, n):
    return rng.lognormal(3.5, 0.6, n).astype(int) + 1


def even(rng, n):
    return rng.integers(1, 100, n)


def wave(rng, n):
    return (60 + 25 * np.sin(rng.uniform(0, 7) + np.arange(n) / 3)).astype(int)


def draw_roles(rng):
    """Return the parts of a sentence, as indices of GRAMMAR."""
    return [0, *[1] * rng.integers(2), 2, 3, 0, *[1] * rng.integers(2), 2, *[4] * rng.integers(2)]


def sentences(rng):
    return [[str(rng.choice(GRAMMAR[role])) for role in draw_roles(rng)] for _ in range(ROWS)]


def tokenize(rng):
    """Return the ids of sentences. As in a real vocabulary, most are small and a few are far larger."""
    ids = {word: 1996 + 3 * i for i, word in enumerate(VOCABULARY)} | {"twice": 27_000}
    return [[ids[word] for word in words] for words in sentences(rng)]


def tag_words(names):
    tags = {word: names[role] for role, words in enumerate(GRAMMAR) for word in words}
    return lambda rng, x, **_: [[tags[word] for word in words] for words in x]


def shuffle_words(rng):
    return [rng.permutation(words).tolist() for words in sentences(rng)]


def baskets(name="item {}".format, catalog=60, key=None):
    """Describe lists of products. `key` sorts their numbers."""

    def make(rng, n):
        numbers = rng.choice(catalog, n, replace=False).tolist()
        return list(map(name, sorted(numbers, key=key) if key else numbers))

    return lists(make, 3, 8)


def departments(rng, x, **_):
    return [[DEPARTMENTS[int(str(item).split()[-1]) % len(DEPARTMENTS)] for item in items] for items in x]


def mostly_one_department(rng, x):
    return [[tag if tag in DEPARTMENTS[:2] else DEPARTMENTS[2] for tag in row] for row in departments(rng, x)]


def add_up(rng, x):
    return [sum(row[-4:]) + rng.normal() for row in x]


def contains(*values):
    return lambda rng, x, **_: [not {*values}.isdisjoint(row) for row in x]


def pictures(rng, count=24):
    return [encode(each) for each in rng.integers(0, 2, (count, 8, 8), np.uint8)]


def sounds(rng, count=24):
    return [speech.encode(speech.make_sound(0.1, seed)) for seed in range(count)]


def beside_sounds(label, **columns):
    """Describe a CSV file of 24 rows beside the files clips/0.wav to clips/23.wav."""

    def make(rng):
        Path("data/clips").mkdir(parents=True)
        for i, file in enumerate(sounds(rng)):
            Path(f"data/clips/{i}.wav").write_bytes(file)
        return write_table(Path("data/rows.csv"), **columns), {"label": label}

    return make


def transcribed(label, texts):
    """Describe 24 recordings with these labels, for Whisper."""
    return lambda rng: (pa.table({"x": sounds(rng), label: texts}), {"net": "openai/whisper-base", "label": label})


def vectors(size, stored):
    """Describe sparse vectors as Spark ML stores them."""
    fields = {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}

    def make(rng):
        indices = (sorted(rng.choice(size, stored, replace=False).tolist()) for _ in range(ROWS))
        rows = [{"type": 0, "size": size, "indices": each, "values": [1.0] * stored} for each in indices]
        return pa.array(rows, pa.struct(fields))

    return make


def folder(patterns, **options):
    return lambda rng: (write_files(Path("data"), patterns), options)


def drawings_among_photos(photos, drawings, **options):
    return lambda rng: (write_photos_and_masks(Path("data"), photos, drawings), options)


def addresses(rng):
    """Return the words of addresses. All have the same fields, except for an optional unit."""
    streets = ("Main St", "Oak Ave", "North Pine Rd", "Mill Rd")
    cities = ("Austin", "Salem", "San Jose", "New York")
    units = ("", "rear", "loft")
    return [
        " ".join([str(rng.integers(1, 999)), *map(rng.choice, (streets, units, cities))]).split() for _ in range(ROWS)
    ]


def tag_addresses(rng, x):
    tags = dict.fromkeys(("rear", "loft"), "unit") | dict.fromkeys(
        ["Austin", "Salem", "San", "Jose", "New", "York"], "city"
    )
    return [["number" if word.isdigit() else tags.get(word, "street") for word in words] for words in x]


def blank_lines(names, tags, **options):
    """Describe a CSV file of words and labels, with a blank line after every eighth row. None omits the header."""

    def make(rng):
        rows = [f"{VOCABULARY[i % 27]},{tags[i % 27 % len(tags)]}\n" + "\n" * (i % 8 == 7) for i in range(ROWS)]
        Path("rows.csv").write_text("".join([f"{names}\n" if names else "", *rows]))
        data = "rows.csv" if names else DataFiles("rows.csv", options={"header": False})
        return data, {"label": "y" if names else "_c1", **options}

    return make


def beside_images(label, **columns):
    """Describe a CSV file of 24 rows beside the files images/0.png to images/23.png."""

    def make(rng):
        write_files(Path("data"), " ".join(f"images/{i}.png" for i in range(24)))
        return write_table(Path("data/rows.csv"), **columns), {"label": label}

    return make


def text_tables(rng):
    Path("data").mkdir()
    for name in "abc":
        pd.DataFrame({"x": noise(rng), "y": noise(rng) > 0}).to_csv(f"data/{name}.txt", index=False)
    return "data", {"label": "y"}


def letters(rng):
    for name in ("spam", "ham"):
        Path("data", name).mkdir(parents=True)
        for i, word in enumerate(2 * ["Hi", "Hello", "Well", "Sorry"]):
            Path("data", name, f"{i}.txt").write_text(f"{word}, order {i} is late.")
    return "data", {}

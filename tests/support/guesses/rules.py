"""Each rule that infers a kind, a task or a layout, with inputs that it must take and look-alikes to leave."""

import re
from collections.abc import Callable, Mapping
from datetime import date, timedelta
from itertools import combinations, permutations
from typing import NamedTuple

import numpy as np
import pandas as pd

from tests.support.guesses import inputs
from tests.support.guesses.inputs import (
    ROWS,
    add_up,
    baskets,
    beside_images,
    blank_lines,
    contains,
    departments,
    draw,
    drawings_among_photos,
    even,
    feature,
    folder,
    labels,
    lists,
    noise,
    padded,
    pictures,
    sentences,
    skewed,
    table,
    tag_words,
    wave,
)

COLORS = ("red", "green", "blue", "yellow", "black", "white")
DAYS = [date(2024, 1, 1) + timedelta(i) for i in range(60)]
PRICES = [round(4.5 * 1.02**i, 2) for i in range(ROWS)]
BIO = ("O", "B-THING", "I-THING", "O", "O")
PARTS_OF_SPEECH = ("DET", "ADJ", "NOUN", "VERB", "ADV")
MOSTLY_O = ("O", "O", "ERR", "O", "LATE")
NUMBERS = np.arange(ROWS) % 30
FILES = [f"images/{i}.png" for i in range(24)]
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
TOKENS = lists(even)
RECORDINGS = lists(lambda rng, n: rng.normal(size=(n, 3)))


class Rule(NamedTuple):
    """A guess, as the pattern `sign` in the choices, with inputs that must show the sign and others that must not."""

    sign: str
    takes: Mapping[str, Callable]
    leaves: Mapping[str, Callable]


class Input(NamedTuple):
    make: Callable
    sign: re.Pattern
    is_taken: bool


def join(arrange, words, longest, separator=" "):
    return [separator.join(each) for size in range(1, longest + 1) for each in arrange(words, size)]


def spell(pattern, values):
    return [pattern.format(value) for value in values]


def arrays(*shape):
    return lambda rng: rng.normal(size=(ROWS, *shape)).tolist()


def rewrite(make, convert):
    """Describe the same table after a function has changed its pandas frame."""

    def make_converted(rng):
        rows, options = make(rng)
        return convert(pd.DataFrame(rows.to_pydict())), options

    return make_converted


def as_text(rows):
    return rows.map(str)


def as_word_rows(rows):
    return rows.explode(["x", "y"]).reset_index(names="sentence_id")


def texts(rng):
    return list(map(" ".join, sentences(rng)))


def repeated_texts(rng):
    return texts(rng)[:4] * (ROWS // 4)


def zeros_and_ones(rng, **_):
    return rng.integers(0, 2, (ROWS, 4)).tolist()


def frame(**columns):
    return lambda rng: (pd.DataFrame({k: v(rng) if callable(v) else v for k, v in columns.items()}), {"label": "y"})


def rename_label(make, name):
    return lambda rng: (make(rng)[0].rename(columns={"y": name}), {"label": name})


def shorten_addresses(rng):
    fields = (["12", "7"], ["Main St", "Oak Ave"], ["rear", "loft"], ["Austin", "Salem"])
    rows = [" ".join(rng.choice(each) for each in fields if rng.random() < 0.7).split() for _ in range(ROWS)]
    return [row or ["Main", "St"] for row in rows]


KINDS = {
    "numbers as text": Rule(
        r"x: Number",
        takes={
            "decimal points": feature(spell("{:,.2f}", PRICES)),
            "decimal commas": feature(price.replace(".", ",") for price in spell("{:.2f}", PRICES)),
            "a marker": feature([*spell("{:.2f}", PRICES[:99]), "on request"]),
        },
        leaves={
            "postal codes": feature(spell("{:05}", range(950, 1010))),
            "levels": feature(["1", "2", "3", "more"]),
            "versions": feature(spell("1.{}", range(30))),
        },
    ),
    "units": Rule(
        r"x: Number[^;]* unit=",
        takes={
            "dollars": feature(spell("${:.2f}", PRICES)),
            "minutes": feature(spell("{} min", range(60, 150))),
            "clocks": feature(spell("{}:30", range(24))),
            "dirhams": feature(spell("AED {:.2f}", PRICES)),
        },
        leaves={
            "few sizes": feature(["1 L", "2 L", "5 L"]),
            "product codes": feature(spell("ABC {}", range(100, 130))),
            "shops": feature(spell("shop {}", range(30))),
        },
    ),
    "two readings": Rule(
        r"x:(category|number)",
        takes={
            "long codes": feature(range(10_000, 40_000, 1000)),
            "processors": feature(spell("AMD {}", range(3000, 6000, 100))),
            "mixed units": feature([*spell("{} kg", range(20)), *spell("{} lb", range(20))]),
        },
        leaves={"ages": feature(range(18, 80)), "measurements": feature(PRICES), "floors": feature(range(25))},
    ),
    "times as text": Rule(
        r"x: Time",
        takes={
            "ISO dates": feature(map(str, DAYS)),
            "US dates": feature(spell("{:%m/%d/%Y}", DAYS)),
            "quarters": feature(f"{year}Q{quarter}" for year in range(2010, 2020) for quarter in "1234"),
        },
        leaves={
            "accounts": feature(f"{4100 + i}-0{k}" for i in range(10) for k in "1234"),
            "day or month first": feature(f"0{a}/0{b}/2024" for a in range(1, 8) for b in range(1, 8)),
        },
    ),
    "identifiers": Rule(
        r"(?i)id: Category",
        takes={"integers": feature(range(40), "shop_id"), "floats": feature([1.0, 2.0, 3.0, None], "shopId")},
        leaves={"paid": feature(range(40), "paid"), "fractions": feature(PRICES, "shop_id")},
    ),
    "free text": Rule(
        r"x: Text",
        takes={"sentences": table(x=lambda rng: list(map(" ".join, sentences(rng))))},
        leaves={"names": feature(join(permutations, COLORS, 2)), "stock answers": feature(["I do not know yet"] * 3)},
    ),
    "sparse vectors": Rule(
        r"x: SparseVector",
        takes={"hashed words": table(x=inputs.vectors(1 << 14, 9)), "counted words": table(x=inputs.vectors(2000, 9))},
        leaves={"one-hot columns": table(x=inputs.vectors(12, 3))},
    ),
    "padded token ids": Rule(
        r"x: Categories[^;]* padding=",
        takes={
            "sentences": table(x=padded(inputs.tokenize)),
            "sentences of one class first": table(lambda rng, x: np.arange(ROWS) > 290, x=padded(inputs.tokenize, 1)),
            "items": table(x=padded(TOKENS, at_start=True)),
            "popular items that decide the tags": table(
                lambda rng, x: [spell("tag {}", {20, 25, 30} & {*row}) for row in x], x=padded(lists(skewed))
            ),
            "items for a network of lists": table(net="list_gru", x=padded(lists(skewed))),
            "items with a missing row": table(x=lambda rng: [None, *padded(lists(skewed))(rng)[1:]]),
            "popular items that decide the label": table(contains(20, 25, 30), x=padded(lists(skewed))),
        },
        leaves={
            "monthly amounts": table(add_up, x=padded(lists(skewed), at_start=True)),
            "amounts without a link to the label": table(x=padded(lists(skewed))),
            "scores": table(add_up, x=padded(lists(even), at_start=True)),
            "amounts with two targets": table(
                lambda rng, x: [[float(sum(row)), float(row[-1])] for row in x], x=padded(lists(even), at_start=True)
            ),
            "amounts with prices as labels": table(
                lambda rng, x: spell("${:.2f}", add_up(rng, x)), x=padded(lists(even), at_start=True)
            ),
            "amounts above a limit": table(lambda rng, x: [sum(row) > 400 for row in x], x=padded(lists(even), -1)),
            "list prices": table(
                add_up, x=padded(lists(lambda rng, n: rng.choice(range(49, 1600, 50), n)), at_start=True)
            ),
            "stopped signals": table(x=padded(lists(wave, 20, 40))),
        },
    ),
    "token ids by name": Rule(
        r"(input_ids|tokens): Categories",
        takes={"input_ids": table(input_ids=lists(skewed, 8, 8))},
        leaves={"tokens per day": table(lambda rng, tokens: add_up(rng, tokens), tokens=lists(skewed, 8, 8))},
    ),
    "signals": Rule(
        r"x: Sequence",
        takes={
            "floats": table(x=lists(lambda rng, n: rng.normal(size=n))),
            "waves": table(x=lists(wave, 20, 40)),
            "long arrays in a table": table(x=lists(skewed, 210, 210), z=noise),
        },
        leaves={
            "items": table(x=TOKENS),
            "sorted items": table(x=baskets(int, key=int)),
            "cells of a route": table(contains(44, 77), x=lists(wave, 20, 40)),
            "long documents in a table": table(
                contains(7, 99),
                x=lists(lambda rng, n: rng.choice(400, n, p=[0.002] * 375 + [0.01] * 25), 210, 210),
                z=noise,
            ),
        },
    ),
    "recordings": Rule(
        r"network lstm_classifier",
        takes={"varying length": table(x=RECORDINGS)},
        leaves={"one length": table(x=arrays(6, 3))},
    ),
    "pixels": Rule(
        r"network cnn",
        takes={"square": table(x=arrays(8, 8)), "colored": table(x=arrays(8, 10, 3))},
        leaves={"time series": table(x=arrays(20, 9)), "small matrix": table(x=arrays(3, 3))},
    ),
    "flat pixels": Rule(
        r"one scale",
        takes={"digits": table(x=lambda rng: (255 * (rng.random((ROWS, 256)) < np.linspace(0, 0.4, 256))).tolist())},
        leaves={
            "embeddings": table(x=arrays(256)),
            "columns of many scales": table(x=lambda rng: (rng.poisson(0.01, (ROWS, 256)) * np.arange(256)).tolist()),
        },
    ),
    "image files": Rule(
        r"(x|file|id): Image",
        takes={
            "bytes": frame(x=pictures, y=[0, 1] * 12),
            "paths": beside_images("y", file=spell("images/{}.png", range(24)), y=[0, 1] * 12),
            "ids": beside_images("y", id=range(24), y=[0, 1] * 12),
            "ids in a table": beside_images("y", id=range(24), z=PRICES[:24], y=[0, 1] * 12),
            "paths in a table": beside_images(
                "y", file=spell("images/{}.png", range(24)), z=PRICES[:24], y=[0, 1] * 12
            ),
        },
        leaves={
            "repeated ids": beside_images("y", id=[*range(12)] * 2, z=PRICES[:24], y=[0, 1] * 12),
            "ages": beside_images("y", x=range(24), y=[0, 1] * 12),
        },
    ),
    "audio files": Rule(
        r"(x|file|id): Audio",
        takes={
            "bytes": frame(x=inputs.sounds, y=[0, 1] * 12),
            "paths": inputs.beside_sounds("y", file=spell("clips/{}.wav", range(24)), y=[0, 1] * 12),
            "ids": inputs.beside_sounds("y", id=range(24), y=[0, 1] * 12),
        },
        leaves={
            "repeated ids": inputs.beside_sounds("y", id=[*range(12)] * 2, z=PRICES[:24], y=[0, 1] * 12),
            "ids beside features": inputs.beside_sounds("y", id=range(24), z=PRICES[:24], y=[0, 1] * 12),
        },
    ),
    "keys": Rule(
        r"^(?!.*(key|index|income|price): )",
        takes={
            "saved index": table(index=draw(range(ROWS)), x=noise),
            "row numbers beside lists": table(key=draw(range(ROWS)), x=TOKENS),
            "row numbers with gaps": table(key=lambda rng: range(0, 3 * ROWS, 3), x=TOKENS),
            "names beside recordings": table(key=draw(spell("r{}", range(ROWS))), x=RECORDINGS),
        },
        leaves={
            "price index": table(index=draw(PRICES), x=noise),
            "incomes beside lists": table(income=draw(range(20_000, 90_000, 211)), x=TOKENS),
            "prices beside lists": table(price=draw(spell("${:.2f}", PRICES)), x=TOKENS),
            "prices beside wide arrays": table(price=draw(spell("${:.2f}", PRICES)), x=arrays(210)),
        },
    ),
}
TASKS = {
    "transcripts": Rule(
        r"^generation",
        takes={
            "distinct texts": inputs.transcribed("y", [f"line {i}" for i in range(24)]),
            "by name": inputs.transcribed("sentence", ["yes", "no"] * 12),
        },
        leaves={
            "commands": inputs.transcribed("y", ["go to the left", "go to the right"] * 12),
            "class names": inputs.transcribed("label_text", ["yes", "no"] * 12),
        },
    ),
    "regression": Rule(
        r"^values",
        takes={
            "fractions": labels(PRICES),
            "many integers": labels(range(25)),
            "numbers as text": labels(map(str, PRICES)),
            "lists of one length": labels([[0, 1], [1, 0], [2, 5]]),
        },
        leaves={
            "few integers": labels(range(12)),
            "diagnoses": labels(["401.9", "250.1", "272.4", "530.8", "V58.61"]),
            "leading zeros": labels(spell("{:03}", range(25))),
        },
    ),
    "class numbers": Rule(
        r"^classification",
        takes={
            "texts": frame(x=texts, y=NUMBERS),
            "texts that lack some classes": frame(x=texts, y=NUMBERS + NUMBERS // 8),
            "clusters": frame(x=lambda rng: rng.normal(size=(30, 6))[NUMBERS].round(3).tolist(), y=NUMBERS),
            "a name for classes": rename_label(frame(x=noise, y=10 * NUMBERS), "category_id"),
        },
        leaves={
            "scores in a table": frame(x=lambda rng: NUMBERS + rng.normal(size=ROWS), z=noise, y=NUMBERS),
            "counts that peak": frame(x=lambda rng: abs(NUMBERS - 15) + rng.normal(size=ROWS), y=NUMBERS),
            "points of reviews": frame(x=texts, y=70 + NUMBERS),
            "ages of authors": rename_label(frame(x=texts, y=NUMBERS), "author_age"),
            "an open name": rename_label(frame(x=texts, y=NUMBERS), "quality"),
        },
    ),
    "prices": Rule(
        r"^values",
        takes={
            "dollars": labels(spell("${}", range(100, 125))),
            "euros by code": labels(spell("EUR {}", range(100, 125))),
            "cents": labels(spell("SEK {:.2f}", PRICES[:25])),
            "thousands": labels(spell("ZAR {:,}", range(1001, 9000, 317))),
            "rare values": labels(spell("PHP {}", range(101, 999, 4))),
            "whole amounts": labels(spell("HUF {}", [int(5 + i + 1.1**i) for i in range(58)])),
            "tens": labels(spell("SEK {}", range(100, 500, 10))),
            "a dense range": labels(spell("PLN {}", range(5, 63))),
            "price points": labels(spell("AED {}", range(49, 1300, 50))),
            "rents in dirhams": labels(spell("MAD {}", range(2000, 5000, 100))),
            "rents in drams": labels(spell("AMD {}", range(100_000, 390_000, 5000))),
            "whole amounts in rupees": labels(spell("NPR {}", range(101, 510, 7))),
        },
        leaves={
            "few prices": labels(["$4.99", "$9.99", "$19.99"]),
            "seats": labels(f"{row}{seat}" for row in range(1, 14) for seat in "AB"),
            "services": labels(spell("SVC {}", range(100, 125))),
            "processors": labels(spell("AMD {}", range(3000, 5500, 100))),
            "ranks": labels(spell("TOP {}", range(1, 26))),
            "round ranks": labels(spell("TOP {}", range(10, 270, 10))),
            "many ranks": labels(spell("TOP {}", range(1, 59))),
            "versions": labels(f"PHP {a}.{b}" for a in range(4, 9) for b in range(5)),
            "courses without a space": labels([*spell("CHE{}", range(101, 125)), "other"]),
        },
    ),
    "tags": Rule(
        r"^multilabel",
        takes={
            "lists": labels([["a"], ["a", "b"], ["c", "b"]]),
            "bars": labels(join(combinations, COLORS, 2, "|")),
            "printed lists": labels(["['a']", "['a', 'b']", "['c']"]),
            "integer lists": labels(list(each) for size in (1, 2, 3) for each in combinations((0, 7, 16, 125), size)),
        },
        leaves={
            "cities": labels(["Austin, TX", "Dallas, TX", "Salem, OR"]),
            "genotypes": labels(["0|0", "0|1", "1|0", "1|1"]),
            "intervals": labels(["[0, 10]", "[10, 20]", "[20, 30]"]),
        },
    ),
    "tags between spaces": Rule(
        r"^multilabel",
        takes={
            "words": labels(join(combinations, COLORS, 3)),
            "integers": labels(join(combinations, ["0", "7", "16", "25", "3"], 3)),
            "any order": labels(join(permutations, COLORS, 3)),
            "ordered pairs on request": labels(join(permutations, COLORS[:4], 2), task="multilabel"),
        },
        leaves={
            "ordered pairs": labels(join(permutations, COLORS[:4], 2)),
            "routes": labels(join(permutations, COLORS[:3], 3)),
            "directions": labels(["north", "south", "east", "west", "north east", "north west", "south east"]),
            "breeds": labels(["golden retriever", "labrador retriever", "poodle"]),
        },
    ),
    "tagging": Rule(
        r"^tagging",
        takes={
            "entities": table(tag_words(BIO), x=sentences),
            "entities of shuffled words": table(tag_words(BIO), x=inputs.shuffle_words),
            "parts of speech": table(tag_words(PARTS_OF_SPEECH), x=inputs.shuffle_words),
            "custom tags": table(tag_words(inputs.ROLES), x=sentences),
            "addresses": table(inputs.tag_addresses, x=inputs.addresses),
            "names among other words": table(
                tag_words(("other", "other", "name", "other", "time")), x=inputs.shuffle_words
            ),
            "integer tags of one length": table(
                tag_words(range(5)), x=lists(lambda rng, n: rng.choice(inputs.VOCABULARY, n), 6, 6)
            ),
            "integer tags": table(tag_words(range(5)), x=inputs.shuffle_words),
            "tags by context": table(
                lambda rng, x: [["up" if a < b else "down" for a, b in zip([0, *r], r, strict=False)] for r in x],
                x=TOKENS,
            ),
            "states of a signal": table(
                lambda rng, x: [["high" if each > 60 else "low" for each in row] for row in x], x=lists(wave, 20, 40)
            ),
            "states of rounded measurements": table(
                lambda rng, x: [["warm" if each > 0 else "cold" for each in row] for row in x],
                x=lists(lambda rng, n: rng.normal(size=n).round(1)),
            ),
            "rare events": table(
                lambda rng, x: [rng.choice(["rain", "dry"], len(row), p=[0.03, 0.97]).tolist() for row in x], x=TOKENS
            ),
            "departments for a sequence network": table(departments, "lstm_classifier", x=baskets()),
            "states of a recording": table(
                lambda rng, x: [["up" if step[0] > 0 else "down" for step in row] for row in x], x=RECORDINGS
            ),
            "departments on request": table(departments, options={"task": "tagging"}, x=baskets()),
            "lists as text": rewrite(table(tag_words(BIO), x=sentences), as_text),
            "lists between spaces": rewrite(table(tag_words(BIO), x=sentences), lambda rows: rows.map(" ".join)),
            "offsets": table(lambda rng, x: [f'[[0, {text.index(" ")}, "A"]]' for text in x], x=texts),
            "word rows": rewrite(table(tag_words(BIO), x=sentences), as_word_rows),
            "addresses with optional fields": table(inputs.tag_addresses, x=shorten_addresses),
            "word rows for a pretrained model": rewrite(table(tag_words(BIO), ENCODER, x=sentences), as_word_rows),
        },
        leaves={
            "departments": table(departments, x=baskets()),
            "a popular department": table(inputs.mostly_one_department, x=baskets()),
            "departments in a table": table(departments, x=baskets(), age=noise),
            "departments of item ids": table(departments, x=baskets(int)),
            "departments of a large catalog": table(departments, x=baskets(catalog=10**7)),
            "departments of sorted items": table(departments, x=baskets(key=lambda number: -number)),
            "departments of nearly sorted items": table(
                departments, x=lambda rng: [row[:: -1 if i % 50 else 1] for i, row in enumerate(baskets(key=int)(rng))]
            ),
            "departments of their own order": table(lambda rng, x: list(map(sorted, departments(rng, x))), x=baskets()),
            "departments of items after quantities": table(
                departments, quantity=lists(even, 6, 6), x=lists(lambda rng, n: rng.choice(60, n, replace=False), 6, 6)
            ),
            "items by department": table(departments, x=baskets(catalog=15, key=lambda number: number % 5)),
            "ratings of five items": table(
                lambda rng, x: rng.integers(1, 6, (ROWS, 5)).tolist(),
                x=lists(lambda rng, n: spell("item {}", even(rng, n)), 5, 5),
            ),
            "a loss for tags": table(tag_words(BIO), options={"loss": "binary_cross_entropy"}, x=sentences),
            "listed tags": table(tag_words(BIO), options={"spec": {"tags": ["B-THING", "O"]}}, x=sentences),
            "a network for tables": table(tag_words(BIO), "list_gru", x=sentences),
            "baskets as text": rewrite(table(departments, x=baskets()), as_text),
            "word rows for the network of tables": rewrite(table(tag_words(BIO), "tabular", x=sentences), as_word_rows),
            "entities of other lengths": table(
                lambda rng, x: [[*BIO, *BIO[: i % 3]] for i in range(ROWS)], x=sentences
            ),
            "ranges as text": table(draw(["[0, 10, 2]", "[5, 20, 3]"]), x=texts),
        },
    ),
    "sentences between blank lines": Rule(
        r"^tagging",
        takes={
            "entities": blank_lines("mot,y", BIO),
            "tokens": blank_lines("token,y", MOSTLY_O),
            "entities without a header": blank_lines(None, BIO),
        },
        leaves={
            "statuses": blank_lines("clerk,y", MOSTLY_O),
            "statuses without a header": blank_lines(None, MOSTLY_O),
            "other tags": blank_lines("token,y", inputs.ROLES),
        },
    ),
    "a word per row": Rule(
        r"^tagging",
        takes={"parts of speech": rewrite(table(tag_words(PARTS_OF_SPEECH), ENCODER, x=sentences), as_word_rows)},
        leaves={"other tags": rewrite(table(tag_words(inputs.ROLES), ENCODER, x=sentences), as_word_rows)},
    ),
    "multi-hot lists": Rule(
        r"^multilabel",
        takes={
            "as text": rewrite(table(zeros_and_ones, ENCODER, x=texts), as_text),
            "as text in a table": rewrite(table(zeros_and_ones, x=texts), as_text),
        },
        leaves={"pairs as text": labels(["[0, 1]", "[1, 0]", "[1, 1]"]), "counts": labels([[0, 1, 1], [1, 0, 2]])},
    ),
    "pairs of texts": Rule(
        r": Text; \w+: Text",
        takes={
            "a repeated query": table(net=ENCODER, query=repeated_texts, passage=texts),
            "questions and passages": table(net=ENCODER, question=repeated_texts, passage=texts),
            "many questions": table(net=ENCODER, question=draw(spell("why {}", range(30))), answer=texts),
        },
        leaves={
            "a repeated product": table(net=ENCODER, product=repeated_texts, review=texts),
            "a survey": table(net=ENCODER, question=repeated_texts, response=texts),
            "types of claims": table(net=ENCODER, claim=draw(["water damage", "car theft"]), report=texts),
        },
    ),
    "masks": Rule(
        r"^segmentation",
        takes={"files": frame(x=pictures, y=pictures), "paths": beside_images("y", x=FILES, y=(FILES[:13] * 2)[:24])},
        leaves={
            "classes named like files": frame(x=pictures, y=["cat.png", "dog.png"] * 12),
            "two files for all images": beside_images("y", x=FILES, y=FILES[:2] * 12),
        },
    ),
}
LAYOUTS = {
    "class folders": Rule(
        r"^classification of [23];.*rows \d\d?\+",
        takes={
            "images": folder("{cat,dog}/#.png"),
            "wrapped": folder("archive/pets/{cat,dog}/#.png"),
            "documents": folder("{spam,ham}/#.txt"),
            "letters": inputs.letters,
        },
        leaves={"tables as text files": inputs.text_tables, "faces and masks": folder("{face,mask}/#.png")},
    ),
    "splits": Rule(
        r"rows 12\+6$",
        takes={
            "three": folder("train/{a,b}/{#,x#}.png val/{a,b}/#.png test/{a,b}/0.png"),
            "of masks": folder("{images,masks}/{train/#,train/x#,train/y#,train/z#,val/#,val/x#,test/0}.png"),
        },
        leaves={
            "no validation split": folder("train/{a,b}/{#,x#}.png test/{a,b}/#.png"),
            "vehicles": folder("train/{#,x#,y#,z#}.png bus/{#,x#}.png car/#.png"),
            "teams": folder("{dev,test,ops,design,sales}/#.png"),
        },
    ),
    "masks among classes": Rule(
        r"^classification of 2",
        takes={
            "masks": drawings_among_photos("{cat,dog}/#.png", "masks/#.png", label="label"),
            "per class": drawings_among_photos("{cat,dog}/#.png", "{cat,dog}_masks/#.png", label="label"),
            "inside classes": drawings_among_photos("{cat,dog}/#.png", "{cat,dog}/labels/#.png", label="label"),
            "of lesions": drawings_among_photos("{cat,dog}/#.png", "lesion_masks/#.png", label="label"),
            "mirrored": drawings_among_photos("images/{cat,dog}/#.png", "masks/{cat,dog}/#.png", label="label"),
            "named after photos": drawings_among_photos(
                "cat/c#.png dog/d#.png", "pet_labels/{c,d}#.png", label="label"
            ),
        },
        leaves={
            "no label": drawings_among_photos("images/{cat,dog}/#.png", "masks/{cat,dog}/#.png"),
            "shipping labels": drawings_among_photos("box/b#.png dent/d#.png", "shipping_label/s#.png", label="label"),
            "numbered targets": drawings_among_photos("{bow,arrow}/#.png", "target/#.png"),
            "drawn face masks": drawings_among_photos("{hat,scarf}/#.png", "face_mask/#.png"),
        },
    ),
    "images beside masks": Rule(
        r"^segmentation",
        takes={
            "folders": folder("{images,masks}/#.png"),
            "suffixes": folder("#.png #_mask.png"),
            "faces": folder("{face,mask}/#.png"),
        },
        leaves={
            "wearing masks": folder("{mask,no_mask}/#.png"),
            "objects": folder("{mask,picture_frame,cat,dog,bus}/#.png"),
            "scans": folder("{photo,label,invoice}/#.jpg"),
        },
    ),
}
# These inputs have two plausible readings, so a fit asks for a setting.
DOUBTFUL = (
    "a word per row: other tags",
    "class numbers: an open name",
    "padded token ids: amounts without a link to the label",
    "times as text: day or month first",
    "sentences between blank lines: statuses",
    "tagging: a network for tables",
    "tagging: entities of other lengths",
)
INPUTS = {
    f"{title}: {name}": Input(make, re.compile(rule.sign), is_taken)
    for title, rule in (KINDS | TASKS | LAYOUTS).items()
    for is_taken, group in ((True, rule.takes), (False, rule.leaves))
    for name, make in group.items()
}

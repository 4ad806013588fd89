"""Sentences with a class, sentences with a tag for each word, and prompts with answers."""

from __future__ import annotations

from pathlib import Path

import pandas as pd


def convert_reviews(train: Path, test: Path) -> pd.DataFrame:
    """Return the sentences of SST-2 and their sentiment."""
    parts = [pd.read_csv(file, sep="\t", names=["text", "label"]).assign(_test=file == test) for file in (train, test)]
    return pd.concat(parts)


def convert_commands(*files: Path) -> pd.DataFrame:
    """Return the words and the slots of Snips, from the two files of the training set and those of the test set."""
    lists = [[line.split() for line in file.read_text(encoding="utf-8").splitlines()] for file in files]
    train = pd.DataFrame({"words": lists[0], "tags": lists[1], "_test": False})
    return pd.concat([train, pd.DataFrame({"words": lists[2], "tags": lists[3], "_test": True})])


def convert_restaurants(train: Path, test: Path) -> pd.DataFrame:
    """Return the facts and the descriptions of E2E."""
    parts = [pd.read_csv(file).assign(_test=file == test) for file in (train, test)]
    return pd.concat(parts).rename(columns={"mr": "prompt", "ref": "answer"})

"""Randomly corrupted configurations and models either load or raise an error that locates the fault.

A run tries a fixed sample of the mutations; SPARKDL_GRID=all tries all of them.
"""

from __future__ import annotations

import copy
import json
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Training
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, ModelFormatError, SparkdlError
from tests.support.draws import draw_cases
from tests.support.reference import blobs, mlp

pytestmark = pytest.mark.long

CONFIGURATIONS = sorted((Path(__file__).parents[2] / "conf").glob("*.toml"))
REPLACEMENTS = 56
DELETIONS = 14
DELETED = "(deleted)"
MASKED = {("data", "options"), ("lake", "options")}  # their strings may be passwords
PLAIN_VALUES = (True, -1, 0, 3, 0.5, "", "x", "../x")  # messages quote these literally
VALUES = (*PLAIN_VALUES, None, 2**70, 1e300, [], [1], ["a", "a"], {}, {"kind": "x"}, [[[]]])


def places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """The paths of all entries, nested ones too."""
    entries = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in entries:
        yield (*path, key)
        yield from places(inner, (*path, key))


class Mutation(NamedTuple):
    path: tuple[Any, ...]
    value: Any

    def check_message(self, message: str) -> None:
        """Assert that an error names the changed key or its table, and that a rejected value is quoted."""
        keys = [key for key in self.path if isinstance(key, str)]
        assert any(re.search(rf"\b{re.escape(key)}\b", message) for key in keys[-2:]), (self, message)
        if self.value in PLAIN_VALUES and "; got " in message:
            assert keys[-1] in message, (self, message)
        if self.value not in PLAIN_VALUES or not re.search(rf"\b{re.escape(keys[-1])}\S* must ", message):
            return
        if self.path in MASKED and isinstance(self.value, str):
            assert '; got "***"' in message, (self, message)
        elif self.path != ("lake", "sql"):  # a query may hold a secret too
            assert json.dumps(self.value) in message or repr(self.value) in message, (self, message)


def draw_mutations(original: Any) -> Iterator[tuple[Any, Mutation]]:
    """Yield copies in which one entry is replaced or deleted, each with its change."""
    replacements = [Mutation(path, value) for path in places(original) for value in VALUES]
    deletions = [Mutation(path, DELETED) for path in places(original)]
    for mutation in draw_cases(replacements, REPLACEMENTS) + draw_cases(deletions, DELETIONS):
        mutated = parent = copy.deepcopy(original)
        for key in mutation.path[:-1]:
            parent = parent[key]
        if mutation.value is DELETED:
            del parent[mutation.path[-1]]
        else:
            parent[mutation.path[-1]] = copy.deepcopy(mutation.value)
        yield mutated, mutation


@pytest.mark.parametrize("path", CONFIGURATIONS, ids=lambda path: path.stem)
def test_mutated_config_loads_or_raises_config_error(path: Path) -> None:
    for other, what in draw_mutations(tomllib.loads(path.read_text())):
        try:
            from_dict(other, "c.toml", folder=str(path.parent))
        except ConfigError as e:
            what.check_message(str(e))
        except Exception as e:
            pytest.fail(f"{what}: {type(e).__name__}: {e}")


def test_mutated_model_loads_or_raises_sparkdl_error(tmp_path: Path) -> None:
    """The checksum is removed, as after manual editing."""
    rows = blobs(60)
    spec = sparkdl.DataSpec(features=("features",), label="label", standardize=True)
    sparkdl.fit(rows, mlp(), spec, training=Training(epochs=1)).save(str(tmp_path / "model"))
    check_models(tmp_path / "model", rows)


def test_mutated_tabular_model_loads_or_raises_sparkdl_error(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    rows = pa.table(
        {"a": rng.standard_normal(80), "b": [f"v{i % 7}" for i in range(80)], "label": [i % 2 for i in range(80)]}
    )
    spec = sparkdl.DataSpec(features=("a", "b"), label="label")
    sparkdl.fit(rows, "tabular", spec, training=Training(epochs=1)).save(str(tmp_path / "model"))
    check_models(tmp_path / "model", rows)


def check_models(folder: Path, rows: pa.Table) -> None:
    path = folder / "model.json"
    description = json.loads(path.read_text())
    del description["crc32"]
    for other, what in draw_mutations(description):
        path.write_text(json.dumps(other))
        try:
            with np.errstate(all="ignore"):
                sparkdl.load(str(folder)).predict(rows)
        except ModelFormatError as e:
            assert str(folder) in str(e), what  # noqa: PT017
        except SparkdlError as e:  # the model is consistent, but does not fit the rows
            assert re.search(r"column|data\.\w+", str(e)), (what, e)  # noqa: PT017
        except Exception as e:
            pytest.fail(f"{what}: {type(e).__name__}: {e}")

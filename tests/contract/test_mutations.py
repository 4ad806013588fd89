"""Randomly corrupted configurations and models either load or raise an error that locates the fault.

Set SPARKDL_DRAW=7 to try other mutations.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, ModelFormatError, SparkdlError
from sparkdl.train import Training
from sparkdl.versions import tomllib
from tests.conftest import DRAW
from tests.support.reference import blobs, mlp

pytestmark = pytest.mark.long

CONFIGURATIONS = sorted((Path(__file__).parents[2] / "conf").glob("*.toml"))
CHANGES = 70
DELETED = "(deleted)"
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
        may_hold_secret = self.path == ("lake", "sql")
        if (
            self.value in PLAIN_VALUES
            and not may_hold_secret
            and re.search(rf"\b{re.escape(keys[-1])}\S* must ", message)
        ):
            assert json.dumps(self.value) in message or repr(self.value) in message, (self, message)


def changed(value: Any, rng: np.random.Generator) -> tuple[Any, Mutation]:
    """Replace or delete one random entry in a copy. Return the copy and the change."""
    value, entry_paths = copy.deepcopy(value), list(places(value))
    path, new = entry_paths[rng.integers(len(entry_paths))], VALUES[rng.integers(len(VALUES))]
    parent = value
    for key in path[:-1]:
        parent = parent[key]
    if rng.random() < 0.2:
        del parent[path[-1]]
        return value, Mutation(path, DELETED)
    parent[path[-1]] = new
    return value, Mutation(path, new)


@pytest.mark.parametrize("path", CONFIGURATIONS, ids=lambda path: path.stem)
def test_mutated_config_loads_or_raises_config_error(path: Path) -> None:
    table, rng = tomllib.loads(path.read_text()), np.random.default_rng(DRAW)
    for _ in range(CHANGES):
        other, what = changed(table, rng)
        try:
            from_dict(other, "c.toml", folder=str(path.parent))
        except ConfigError as e:
            what.check_message(str(e))
        except Exception as e:
            pytest.fail(f"{what} (SPARKDL_DRAW={DRAW}): {type(e).__name__}: {e}")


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
    path, rng = folder / "model.json", np.random.default_rng(DRAW)
    description = json.loads(path.read_text())
    del description["crc32"]
    for _ in range(CHANGES):
        other, what = changed(description, rng)
        path.write_text(json.dumps(other))
        try:
            with np.errstate(all="ignore"):
                sparkdl.load(str(folder)).predict(rows)
        except ModelFormatError as e:
            assert str(folder) in str(e), what  # noqa: PT017
        except SparkdlError as e:  # the model is consistent, but does not fit the rows
            assert re.search(r"column|data\.\w+", str(e)), (what, e)  # noqa: PT017
        except Exception as e:
            pytest.fail(f"{what} (SPARKDL_DRAW={DRAW}): {type(e).__name__}: {e}")

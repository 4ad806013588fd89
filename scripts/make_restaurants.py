"""Write the E2E sample in data/restaurants: one description for each of 512 training and 32 test prompts.

python scripts/make_restaurants.py FILE     (language/restaurants.parquet of python -m bench.data)
"""

from __future__ import annotations

import sys
from pathlib import Path

import pandas as pd

TARGET = Path(__file__).resolve().parents[1] / "data" / "restaurants"


def main(source: Path) -> None:
    """Write the shuffled training and test samples."""
    rows = pd.read_parquet(source).sample(frac=1, random_state=0).drop_duplicates("prompt")
    is_test = rows.pop("_test")
    rows[~is_test][:512].to_parquet(TARGET / "train.parquet", index=False, compression="zstd")
    rows[is_test][:32].to_parquet(TARGET / "test.parquet", index=False, compression="zstd")


if __name__ == "__main__":
    main(Path(sys.argv[1]))

"""Write the Banking77 sample in data/banking: every eighth intent in alphabetical order, with all its queries.

python scripts/make_banking.py FOLDER     (holds train.parquet and test.parquet with the columns text and label)
"""

from __future__ import annotations

import sys
from pathlib import Path

import pandas as pd

TARGET = Path(__file__).resolve().parents[1] / "data" / "banking"
FEW_ROWS = 3  # per intent


def main(source: Path) -> None:
    """Write the shuffled training and test samples, and the first training rows of each intent."""
    for part in ("train", "test"):
        rows = pd.read_parquet(source / f"{part}.parquet", columns=["text", "label"])
        rows = rows[rows.label.isin(sorted(set(rows.label))[1::8])].sample(frac=1, random_state=0)
        rows.rename(columns={"label": "intent"}).to_parquet(TARGET / f"{part}.parquet", index=False, compression="zstd")
    few = pd.read_parquet(TARGET / "train.parquet").groupby("intent").head(FEW_ROWS)
    few.to_parquet(TARGET / "few.parquet", index=False, compression="zstd")


if __name__ == "__main__":
    main(Path(sys.argv[1]))

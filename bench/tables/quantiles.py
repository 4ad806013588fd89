"""Test coverage of predicted quantiles on real tables, with default settings.

python -m bench.tables.quantiles

Reads tables/{bike,bank,telco,facebook}.parquet from SPARKDL_DATA. The 0.9 quantile should cover 88 to 92 % of rows.
"""

from __future__ import annotations

import argparse
import sys

import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data
from sparkdl import nn
from sparkdl.nn.losses.standardized import unwrap_loss

__all__ = ["main"]

LABELS = {"bike": "cnt", "bank": "duration", "telco": "MonthlyCharges", "facebook": "num_comments"}
UNUSED = {"_test", "instant", "status_id", "status_published", "customerID", "TotalCharges"}


def main() -> int:
    """Print each table's coverage with and without calibration, and return 1 if the target is missed."""
    argparse.ArgumentParser(description=__doc__).parse_known_args()
    missed = False
    for name, label in LABELS.items():
        rows = pd.read_parquet(require_data(f"tables/{name}.parquet"))
        train, test = rows[~rows["_test"]], rows[rows["_test"]]
        spec = sparkdl.DataSpec([column for column in rows if column not in {label, *UNUSED}], label)
        model = sparkdl.fit(train, "tabular", spec, loss=nn.Quantile([0.1, 0.5, 0.9]), workers=1)
        y, actual = model.predict(test), test[[label]].to_numpy()
        after, before = (np.mean(actual <= y - shift, axis=0) for shift in (0, unwrap_loss(model.model.loss).offsets))
        print(f"{name} ({label}): coverage {after.round(3)}, without calibration {before.round(3)}", flush=True)
        missed |= not 0.88 <= after[-1] <= 0.92
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())

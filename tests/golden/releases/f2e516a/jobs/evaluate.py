"""Print the loss and metrics of a trained model over labelled data.

spark-submit jobs/evaluate.py MODEL DATA [--importance] [--calibration] [--format csv] [--option sep=';']
    [--json FILE] [--allow-code MODULE] [--verbose]
"""

from __future__ import annotations

import argparse
import json
import sys

import sparkdl
from sparkdl.api.places import files_at
from sparkdl.cli.command import import_code, keys_and_values, model_options, parser, run_job, session
from sparkdl.cli.predicting import read_for
from sparkdl.storage.records import write_json


def main(args: argparse.Namespace) -> int:
    """Evaluate and print one figure a line."""
    spark = session("sparkdl evaluate")
    import_code(args.allow_code)
    model = sparkdl.load(args.model)
    data = read_for(model.data, spark, args.data, args.format, args.option)
    metrics = model.evaluate(data)
    for name, value in metrics.items():
        print(f"{name} {value:.6g}" if isinstance(value, float) else f"{name} {json.dumps(value)}")
    for name in ("importance", "calibration"):
        if getattr(args, name):
            found = getattr(model, name)(data)
            print(f"\n{found}")
            metrics[name] = found.to_json()
    if args.json is not None:
        write_json(files_at(args.json), args.json, metrics)
    return 0


if __name__ == "__main__":
    arguments = parser(__doc__ or "")
    arguments.add_argument("model", help="the folder that training wrote")
    arguments.add_argument("data", help="labelled rows with the columns of the training data")
    arguments.add_argument("--importance", action="store_true", help="also how much worse it is without each column")
    arguments.add_argument(
        "--calibration",
        action="store_true",
        help="for two classes, also predicted against observed shares, and thresholds",
    )
    model_options(arguments)
    arguments.add_argument("--format", help="of the data, where the path does not tell")
    keys_and_values(arguments, "--option", "of Spark's reader, as data.options in a configuration")
    arguments.add_argument("--json", metavar="FILE", help="write the figures there too")
    sys.exit(run_job(main, arguments.parse_args()))

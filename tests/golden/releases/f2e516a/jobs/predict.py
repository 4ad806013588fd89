"""Score data with a trained model: the columns of the input, `prediction` and, for classes, `probability`.

spark-submit jobs/predict.py MODEL IN OUT [--format csv] [--option sep=';'] [--keep id,day] [--partition-by day]
    [--output-format csv] [--output-option compression=zstd] [--overwrite] [--int8] [--skip-invalid]
    [--allow-code MODULE] [--verbose]
spark-submit jobs/predict.py --registry REGISTRY --name NAME --as-of PARTITION [--lake PATH] [--output-format delta] OUT

The second form scores a partition of a lake with the version in service and replaces what OUT holds for it.
"""

from __future__ import annotations

import argparse
import sys

import sparkdl
from sparkdl.cli.command import import_code, keys_and_values, model_options, names, parser, run_job, session
from sparkdl.cli.predicting import Output, read_for, write
from sparkdl.lake import Registry, ServedModel, score_partition


def main(args: argparse.Namespace) -> int:
    """Score and write."""
    spark = session("sparkdl predict")
    output = Output(
        args.out, args.output_format, args.output_option, args.keep, args.partition_by or (), args.overwrite
    )
    output.check()
    import_code(args.allow_code)
    model = sparkdl.load(args.model)
    model = model.quantized() if args.int8 else model
    model = model.tolerant() if args.skip_invalid else model
    rows = read_for(model.data, spark, args.data, args.format, args.option)
    write(model.transform(rows, args.prediction, args.probability), rows.columns, output)
    print(f"predictions: {args.out}")
    return 0


def serve(args: argparse.Namespace) -> int:
    """Score one partition of a lake with the version in service."""
    spark = session("sparkdl predict")
    import_code(args.allow_code)
    served = ServedModel(Registry.at(args.registry, args.name), args.int8, args.skip_invalid)
    form = {"form": args.output_format, "options": args.output_option}
    version, rows = score_partition(served, args.as_of, args.out, lake=args.lake, spark=spark, **form)
    if rows is None:
        print(f"{args.out} has {args.as_of}, scored with version {version}, already. Nothing was written.")
    else:
        print(f"{rows:,} rows of {args.as_of}, scored with version {version}: {args.out}")
    return 0


def scoring_options(found: argparse.ArgumentParser) -> None:
    """Add the options of both forms."""
    model_options(found)
    found.add_argument("--skip-invalid", action="store_true", help="null for rows that the model cannot use, no error")
    found.add_argument("--int8", action="store_true", help="round the weights of large layers: faster, and as good")


def registry_arguments() -> argparse.ArgumentParser:
    """The options of the second form."""
    found = parser(__doc__ or "")
    found.add_argument("--registry", required=True, metavar="REGISTRY", help="registry.path of the retraining")
    found.add_argument("--name", required=True, help="registry.name")
    found.add_argument("--as-of", required=True, metavar="PARTITION", help="the partition to score")
    found.add_argument("--lake", metavar="PATH", help="a folder like the lake that it was trained on")
    found.add_argument("out", help="the folder whose partition is written")
    forms = ("parquet", "delta")
    found.add_argument("--output-format", default="parquet", choices=forms, help="parquet if not given")
    keys_and_values(found, "--output-option", "of deltalake, such as a store's credentials")
    scoring_options(found)
    return found


if __name__ == "__main__":
    if any(argument.startswith("--registry") for argument in sys.argv):
        sys.exit(run_job(serve, registry_arguments().parse_args()))
    arguments = parser(__doc__ or "")
    arguments.add_argument("model", help="the folder that training wrote")
    arguments.add_argument("data", metavar="in", help="rows with the feature columns of the training data")
    arguments.add_argument("out", help="the folder to write to")
    scoring_options(arguments)
    arguments.add_argument("--format", help="of the data, where the path does not tell")
    keys_and_values(arguments, "--option", "of Spark's reader, as data.options in a configuration")
    arguments.add_argument("--keep", type=names, metavar="COLUMNS", help="of the data, separated by commas; else all")
    arguments.add_argument("--prediction", default="prediction", metavar="NAME", help="of this column in the output")
    arguments.add_argument("--probability", default="probability", metavar="NAME", help="of this one; '' for none")
    arguments.add_argument("--output-format", default="parquet", metavar="FORMAT", help="parquet if not given")
    keys_and_values(arguments, "--output-option", "of Spark's writer")
    arguments.add_argument(
        "--partition-by", type=names, metavar="COLUMNS", help="write a folder for each of their values"
    )
    arguments.add_argument(
        "--overwrite", action="store_true", help="replace what is in OUT; of a partitioned OUT, the same partitions"
    )
    sys.exit(run_job(main, arguments.parse_args()))

"""Train the model in service on what is new in the lake, and put the result in its place if it is good enough.

spark-submit jobs/retrain.py conf/retrain-flights.toml --as-of 2013-02-01
spark-submit jobs/retrain.py conf/retrain-flights.toml --from 2013-02-01 --to 2013-02-20
"""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from datetime import UTC, datetime

from sparkdl.cli.command import config_options, parser, run_job, session
from sparkdl.config import Config, load
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake import Night, Registry, retrain, retrain_range
from sparkdl.lake.records import NightRecord, all_records
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.records import write_json


def main(args: argparse.Namespace) -> int:
    """Print what came of each night, and return the exit code of the last."""
    if (args.as_of is None) == (args.first is None) or (args.first is None) != (args.last is None):
        raise ConfigError("name the night by --as-of, or several by --from and --to.")
    if args.first is not None and (args.dry_run or args.anew):
        raise ConfigError("--dry-run and --anew are for one night: name it by --as-of.")
    config = load(args.conf, args.set, args.allow_code)
    spark, began = session("sparkdl retrain"), datetime.now(UTC).isoformat(timespec="seconds")
    if args.as_of is not None:
        options = {"dry_run": args.dry_run, "force": args.force, "anew": args.anew}
        try:
            return report(retrain(config, args.as_of, spark=spark, **options), args.json)
        except BaseException:
            keep(last_record(config, began), args.json)
            raise
    code = 0
    for night in retrain_range(config, args.first, args.last, spark=spark, force=args.force):
        code = report(night, args.json)
        if isinstance(night, DataError):
            keep(last_record(config, began), args.json)
    return code


def last_record(config: Config, began: str) -> NightRecord | None:
    """That of the last run that began since: one that was stopped or failed has no other trace."""
    if config.registry is None:
        return None
    with suppress(OSError):  # of a place that cannot be read the error tells
        records = all_records(Registry.at(config.registry.path, config.registry.name))
        return records[-1] if records and records[-1]["began"] >= began else None
    return None


def keep(record: NightRecord | None, path: str | None) -> None:
    """Write a record where it is asked for."""
    if record is not None and path is not None:
        write_json(LocalFiles(), path, record)


def report(night: Night | DataError, path: str | None) -> int:
    """Print what came of one night, and write its record to the path, if any; returns its exit code."""
    if isinstance(night, DataError):
        print(f"error: {night}", file=sys.stderr)
        return night.exit_code
    print(night)
    if night.path is not None:
        print(f"record: {night.path}")
    keep(night.record, path)
    return 0


if __name__ == "__main__":
    arguments = parser(__doc__ or "")
    arguments.add_argument("conf", help="the TOML file, with [lake] and [registry]")
    arguments.add_argument("--as-of", metavar="PARTITION", help="the night: the last partition that is seen")
    arguments.add_argument("--from", dest="first", metavar="PARTITION", help="the first of several nights")
    arguments.add_argument("--to", dest="last", metavar="PARTITION", help="the last of them")
    arguments.add_argument("--dry-run", action="store_true", help="only say what would be trained on, and check it")
    arguments.add_argument("--force", action="store_true", help="repeat nights that were done before")
    arguments.add_argument("--anew", action="store_true", help="start without the weights of the version in service")
    arguments.add_argument("--json", metavar="FILE", help="write the record of the last night there, too")
    config_options(arguments)
    sys.exit(run_job(main, arguments.parse_args()))

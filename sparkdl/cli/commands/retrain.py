"""Update the production model with new lake partitions, and promote the result if it passes evaluation.

sparkdl retrain config.toml --as-of 2013-02-01
sparkdl retrain config.toml --from 2013-02-01 --to 2013-02-20
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from sparkdl._base.credentials import redact_text
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.cli._output_files import check_output_file, list_inputs
from sparkdl.cli.command import (
    add_config_options,
    add_master_option,
    add_overwrite_option,
    create_parser,
    start_session,
)
from sparkdl.config import Config, load
from sparkdl.errors import ConfigError, DataError, IncompleteError
from sparkdl.lake import Registry, RetrainResult, retrain, retrain_range
from sparkdl.lake.registry.run_records import RunRecord, read_all_run_records
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.records import encode_json, has_json_keys


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl retrain`."""
    parser = create_parser(__doc__, prog="sparkdl retrain")
    parser.add_argument("conf", help="TOML configuration file with [lake] and [registry] sections")
    parser.add_argument("--as-of", metavar="PARTITION", help="latest partition to use; later ones are ignored")
    parser.add_argument("--from", dest="first", metavar="PARTITION", help="first partition of a backfill")
    parser.add_argument("--to", dest="last", metavar="PARTITION", help="last partition of a backfill")
    parser.add_argument("--dry-run", action="store_true", help="list and check the data without training")
    parser.add_argument("--force", action="store_true", help="repeat runs that have already finished")
    parser.add_argument("--from-scratch", action="store_true", help="do not start from the production weights")
    parser.add_argument("--json", metavar="FILE", help="also write the record of the last run to this JSON file")
    add_overwrite_option(parser)
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Print the result of each retraining run and return the exit code of the last one."""
    if (args.as_of is None) == (args.first is None) or (args.first is None) != (args.last is None):
        raise ConfigError("Pass either --as-of for one run, or both --from and --to for a backfill.")
    if args.first is not None and (args.dry_run or args.from_scratch):
        raise ConfigError("--dry-run and --from-scratch cannot be used in a backfill. Use --as-of instead of --from.")
    config = load(args.conf, args.set, args.allow_code)
    spark = start_session("sparkdl retrain", args.master)
    write = check_json_option(args, list_inputs(config, args.conf), "as_of", "began")
    started = datetime.now(UTC).isoformat(timespec="seconds")
    if args.as_of is not None:
        try:
            result = retrain(
                config, args.as_of, spark=spark, dry_run=args.dry_run, force=args.force, from_scratch=args.from_scratch
            )
        except IncompleteError as e:
            _report_retraining_result(e.result, write)
            raise
        except BaseException:
            write(_find_latest_run_record(config, started))
            raise
        code = _report_retraining_result(result, write)
        if args.from_scratch:
            _require_lost_rows_removed(result)
        return code
    code = 0
    for outcome in retrain_range(config, args.first, args.last, spark=spark, force=args.force):
        code = _report_retraining_result(outcome, write)
        if isinstance(outcome, DataError):
            write(_find_latest_run_record(config, started))
    return code


def _require_lost_rows_removed(result: RetrainResult) -> None:
    """Raise DataError if a run from scratch has left production with rows that the lake has lost."""
    if not result.repeated and result.decision != "kept":
        return
    if production := result.record.get("outdated_version"):
        raise DataError(
            f"--from-scratch has not replaced version {production}, which may hold rows that the lake has lost. If "
            "they must be forgotten, run `sparkdl erase`."
        )


def _find_latest_run_record(config: Config, since: str) -> RunRecord | None:
    """Return the registry's summary of the latest retraining run, or None unless it started at or after `since`."""
    if config.registry is None:
        return None
    with suppress(OSError):  # the run's own error already reports an unreadable registry
        records = read_all_run_records(Registry.at(config.registry.path, config.registry.name))
        return records[-1] if records and records[-1]["began"] >= since else None
    return None


def check_json_option(args: argparse.Namespace, inputs: Sequence[str | None], *keys: str) -> Callable[[Any], None]:
    """Check that the file of --json may be written, and return a function that writes any result other than None.

    An existing file counts as sparkdl's own if it has the `keys`.
    """
    if args.json is None:
        return lambda result: None
    files = open_output_filesystem(args.json)
    write = check_output_file(
        files, "--json", args.json, lambda old: has_json_keys(old, *keys), overwrite=args.overwrite, inputs=inputs
    )
    return lambda result: None if result is None else write(encode_json(result))


def open_output_filesystem(path: str) -> Files:
    """Return the file system of a flag such as --json. Schedulers read a plain path from the driver's disk."""
    return resolve_filesystem(path) if is_remote(path) else LocalFiles()


def _report_retraining_result(result: RetrainResult | DataError, write: Callable[[RunRecord], None]) -> int:
    """Print the outcome of one retraining run, pass its summary to `write`, and return the exit code."""
    if isinstance(result, DataError):
        print(f"error: {redact_text(str(result))}", file=sys.stderr)
        return result.exit_code
    print(result)
    if result.path is not None:
        print(f"record: {result.path}")
    write(result.record)
    return DataError.exit_code if result.decision == "quarantined" else 0

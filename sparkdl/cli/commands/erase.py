"""Delete the model versions that have learned rows which the lake no longer has, and replace the one in production.

sparkdl erase config.toml
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from sparkdl.cli.command import add_config_options, add_master_option, create_parser, start_session
from sparkdl.config import load
from sparkdl.errors import ConfigError
from sparkdl.lake import Erasure, erase
from sparkdl.lake.erasure.api import IncompleteErasureError, require_complete


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl erase`."""
    parser = create_parser(__doc__, prog="sparkdl erase")
    parser.add_argument("conf", help="TOML configuration file with [lake] and [registry] sections")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    mode.add_argument("--dry-run", action="store_true", help="only list what would be deleted")
    parser.add_argument("--reason", default="rows were deleted from the lake", help="text for the registry's log")
    parser.add_argument("--as-of", metavar="PARTITION", help="last partition to train on (default: production's)")
    parser.add_argument("--all", action="store_true", help="delete every existing version")
    parser.add_argument("--accept-worse", action="store_true", help="promote a much worse or unchecked replacement")
    parser.add_argument("--accept-weights", action="store_true", help="model.weights has not learned the rows")
    parser.add_argument("--accept-left", action="store_true", help="the predictions that are left are other people's")
    parser.add_argument(
        "--use-current",
        action="append",
        default=[],
        metavar="KEY",
        help="take this section or key from the file instead of the production version",
    )
    parser.add_argument(
        "--mask",
        action="append",
        default=[],
        metavar="[COLUMN=]TEXT",
        help="the person's id or name, to find and remove; a number needs its column",
    )
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """List what will be deleted, ask for confirmation, and erase it."""
    config = load(args.conf, args.set, args.allow_code)
    spark = start_session("sparkdl erase", args.master)

    def confirm(plan: Erasure) -> bool:
        print(plan, flush=True)
        if not (args.yes or _ask("This cannot be undone. Type yes to proceed: ") == "yes"):
            raise ConfigError("Nothing was deleted, because the erasure was not confirmed. Pass --yes to confirm it.")
        return True

    overridden = [assignment.partition("=")[0].replace(" ", "") for assignment in args.set]
    try:
        result = erase(
            config,
            confirm=False if args.dry_run else confirm,
            reason=args.reason,
            as_of=args.as_of,
            all_versions=args.all,
            accept_worse=args.accept_worse,
            use_current=[*args.use_current, *overridden],
            mask=args.mask,
            accept_weights=args.accept_weights,
            accept_left=args.accept_left,
            spark=spark,
        )
    except IncompleteErasureError as e:
        if e.erasure.replacement is not None:
            print(e.erasure.replacement)
        raise
    if result.is_empty or args.dry_run:
        print(result)
    if result.replacement is not None:
        print(result.replacement)
    if args.dry_run:
        require_complete(result, accept_left=True)
    if result.is_done and not args.mask:
        print("To check that an id is gone, and to remove it from the reasons in the log, pass --mask ID.")
    if result.is_done:
        finding = "" if result.versions else "No version was deleted, because none has learned a lost row. "
        searched = ", ".join(result.predictions) or "none, because no folder or table is known"
        print(f"The erasure is complete. {finding}Stored predictions and request logs searched: {searched}.")
    return 0


def _ask(question: str) -> str:
    """Return the user's answer, or "" without a terminal, where a scheduled job would wait forever."""
    try:
        return input(question).strip().lower() if sys.stdin is not None and sys.stdin.isatty() else ""
    except EOFError:
        return ""

"""Serve a model over HTTP with MLflow's scoring protocol, without Spark or Java.

  sparkdl serve model --port 8080
  sparkdl serve --registry REGISTRY --name NAME

The second form follows promotions and rollbacks, but holds back a version that refuses recent requests. If the
environment variable SPARKDL_SERVE_TOKEN is set, requests must send its value as a bearer token. Without that variable,
a server that listens beyond loopback generates a token and prints it.
"""

from __future__ import annotations

import argparse
import ipaddress
import logging
import math
import os
import posixpath
import secrets
import socket
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import sparkdl
from sparkdl._base.logs import inform
from sparkdl.api.filesystem import resolve_output_filesystem
from sparkdl.cli._models import add_device_option, add_model_arguments, open_model
from sparkdl.cli.command import (
    add_allow_code_option,
    create_parser,
    import_allowed_modules,
    parse_columns,
    run_command_reporting_errors,
)
from sparkdl.errors import ConfigError, SparkdlError, require_package
from sparkdl.storage.filesystems import is_within

if TYPE_CHECKING:
    from sparkdl.lake import Registry
    from sparkdl.serve.board import Board
    from sparkdl.serve.follower import Standing
    from sparkdl.serve.request_log import RequestLog
    from sparkdl.serve.workers import Worker

log = logging.getLogger(__name__)

TOKEN_VARIABLE = "SPARKDL_SERVE_TOKEN"
MAX_PORT = 65535
HOLD_POLLS = 12


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl serve`."""
    parser = create_parser(__doc__, prog="sparkdl serve")
    add_model_arguments(parser, nargs="?")
    parser.add_argument("--registry", help="registry folder, to serve its production version instead")
    parser.add_argument("--name", help="model name in the registry")
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1)")
    parser.add_argument("--allow-anonymous", action="store_true", help="require no token beyond loopback")
    parser.add_argument("--port", type=int, default=8080, metavar="N", help="0 takes a free port (default: 8080)")
    parser.add_argument("--workers", type=int, default=1, metavar="N", help="processes that score (default: 1)")
    parser.add_argument(
        "--poll-s", type=float, default=5.0, metavar="SECONDS", help="time between checks of the registry (default: 5)"
    )
    parser.add_argument(
        "--hold-s",
        type=float,
        metavar="SECONDS",
        help=f"how long a request holds back a version that refuses it; 0 for never (default: {HOLD_POLLS} x --poll-s)",
    )
    parser.add_argument(
        "--timeout-s", type=float, default=30.0, metavar="SECONDS", help="time that a client may stall (default: 30)"
    )
    parser.add_argument(
        "--max-request-mib", type=float, default=8.0, metavar="N", help="largest request body (default: 8)"
    )
    parser.add_argument(
        "--max-queue", type=int, default=128, metavar="N", help="most requests in progress per worker (default: 128)"
    )
    parser.add_argument("--log", metavar="PATH", help="folder in which to log the scored rows for `sparkdl monitor`")
    parser.add_argument(
        "--log-columns", type=parse_columns, default=(), metavar="A,B", help="further columns of the requests to log"
    )
    parser.add_argument("--log-keep-days", type=float, metavar="N", help="delete older log files (default: keep all)")
    parser.add_argument("--skip-invalid", action="store_true", help="predict null for invalid rows instead of failing")
    parser.add_argument("--allow-omitted", action="store_true", help="read a column that all rows omit as missing")
    parser.add_argument("--int8", action="store_true", help="quantize large layers to int8 for faster scoring")
    add_device_option(parser)
    add_allow_code_option(parser)
    args = parser.parse_args(argv)
    if (args.model is None) == (args.registry is None) or (args.registry is None) != (args.name is None):
        parser.error("give either a model folder, or both --registry and --name")
    if (args.log_columns or args.log_keep_days is not None) and args.log is None:
        parser.error(f"{'--log-columns' if args.log_columns else '--log-keep-days'} needs --log")
    if not 0 <= args.port <= MAX_PORT:
        parser.error(f"--port must be from 0 to {MAX_PORT}; got {args.port}")
    for name in ("workers", "poll_s", "timeout_s", "max_request_mib", "max_queue", "log_keep_days"):
        if (value := getattr(args, name)) is not None and not 0 < value < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be positive; got {value}")
    if args.hold_s is None:
        args.hold_s = HOLD_POLLS * args.poll_s
    if not args.hold_s >= 0:
        parser.error(f"--hold-s must be 0 or more; got {args.hold_s}")
    return args


def run(args: argparse.Namespace) -> int:
    """Load the model, print the server's address, and serve until the process is told to stop."""
    with require_package("'sparkdl[serve]'", "sparkdl serve"):
        from sparkdl.serve.board import Board
        from sparkdl.serve.server import open_listener
        from sparkdl.serve.workers import WorkerPool

    token = _read_token(args.allow_anonymous)
    pool = WorkerPool(args.workers) if args.workers > 1 else None
    board = Board() if pool is None else pool.board
    with open_listener(args.host, args.port) as listener:
        host, port = listener.getsockname()[:2]
        instruction = ""
        if not (token or args.allow_anonymous or ipaddress.ip_address(host).is_loopback):
            token = secrets.token_urlsafe(32)
            instruction = (
                f"\nrequests need the header 'Authorization: Bearer {token}'. "
                f"Set {TOKEN_VARIABLE} to choose the token, or pass --allow-anonymous to require none"
            )
        address = f"[{host}]" if ":" in host else host

        def announce() -> None:
            version = board.read_states()[0].version
            print(f"serving version {version} at http://{address}:{port}/invocations{instruction}", flush=True)

        try:
            if pool is None:
                _serve(args, token, listener, board, announce)
            else:
                pool.run(partial(_serve_in_worker, args, token), listener, announce)
        finally:
            if lost := board.sum("lost_rows") + board.sum("buffered_rows"):
                log.error("the request log has lost %s rows, which %s does not hold", f"{lost:,}", args.log)
    return 1 if lost else 0


def _read_token(allows_anonymous: bool) -> str | None:
    token = os.environ.get(TOKEN_VARIABLE)
    if token is not None and not token.strip():
        raise ConfigError(f"{TOKEN_VARIABLE} must not be empty. Set a token, or unset the variable.")
    if token and allows_anonymous:
        raise ConfigError(f"--allow-anonymous cannot be combined with {TOKEN_VARIABLE}. Remove one of them.")
    return token and token.strip()


def _serve_in_worker(args: argparse.Namespace, token: str | None, worker: Worker) -> int:
    """Serve as one of several processes. The parent prints the reason if they cannot start."""
    from sparkdl.serve.board import Board

    def serve(args: argparse.Namespace) -> int:
        try:
            _serve(args, token, worker.listener, Board(worker.memory, worker.rank), worker.report)
        except SparkdlError as e:
            worker.report(e)
            return e.exit_code
        return 0

    return run_command_reporting_errors(serve, args)


def _serve(
    args: argparse.Namespace, token: str | None, listener: socket.socket, board: Board, on_ready: Callable[[], None]
) -> None:
    """Load the model, and answer requests in this process."""
    from sparkdl.serve.app import Limits
    from sparkdl.serve.follower import ModelFollower
    from sparkdl.serve.server import run_server

    import_allowed_modules(args.allow_code)
    request_log: RequestLog | None = None
    settings: Mapping[str, Any] = {}
    follow = partial(ModelFollower, board=board, allows_omitted=args.allow_omitted, device=args.device)
    if args.registry is None:
        load = cache(partial(_load_folder, args.model, args.int8, args.skip_invalid, args.features))
        models = follow(load, hold_s=0)
    else:
        from sparkdl.api.filesystem import identify
        from sparkdl.lake import Registry, ServedModel
        from sparkdl.lake.registry.outputs import record_output

        served = ServedModel(Registry.at(args.registry, args.name), args.int8, args.skip_invalid)

        def read_standing(version: str) -> Standing:
            standing, production_settings = _read_standing(served.registry, version)
            if request_log is not None:
                columns = dict.fromkeys([*request_log.layout.columns, *_list_log_columns(production_settings)])
                request_log.layout = request_log.layout._replace(columns=tuple(columns))
            return standing

        models = follow(served.load_production_model, read_standing=read_standing, hold_s=args.hold_s)
        settings = served.registry.version(models.current.version).about.get("config", {})
    if args.log is not None:
        request_log = _open_request_log(args, settings, board)
        if args.registry is not None:
            record_output(served.registry, identify(args.log).path)
    run_server(
        listener,
        models,
        Limits(int(args.max_request_mib * 2**20), args.max_queue, args.timeout_s),
        token=token,
        poll_s=None if args.registry is None else args.poll_s,
        request_log=request_log,
        board=board,
        on_ready=on_ready,
    )


def _read_standing(registry: Registry, version: str) -> tuple[Standing, Mapping[str, Any]]:
    """Look up a version in the registry's status. Also return the configuration of the production version."""
    from sparkdl.serve.follower import Standing

    status = registry.read_status()
    production = status.production
    name = None if production is None else production.name
    standing = Standing(name, status.pin is not None, version in status.withdrawn)
    return standing, {} if production is None else production.about.get("config", {})


def _list_log_columns(settings: Mapping[str, Any]) -> Sequence[str]:
    keys = (settings.get("monitor") or {}).get("key") or settings.get("data", {}).get("key", ())
    # An erasure finds a logged history only by the key of its join.
    joins = [each["key"] for each in (settings.get("lake") or {}).get("events", ())]
    owners = (name for key in joins for name in ([key] if isinstance(key, str) else key))
    return tuple(dict.fromkeys((*keys, *owners, *settings.get("evaluation", {}).get("slices", ()))))


def _open_request_log(args: argparse.Namespace, settings: Mapping[str, Any], board: Board) -> RequestLog:
    """Lay out the log like the lake in a version's stored configuration, with its keys and slices."""
    from sparkdl.serve.request_log import PERIODS, LogLayout, RequestLog

    path = args.log
    lake = settings.get("lake") or {}
    columns = (*_list_log_columns(settings), *args.log_columns)
    layout = LogLayout(lake.get("partition", "day"), lake.get("type", "date"), columns)
    if layout.type not in PERIODS:
        raise ConfigError(
            '--log partitions requests by their time, so lake.type must be "date" or "timestamp"; got '
            f'"{layout.type}". Remove --log.'
        )
    if lake.get("path") and is_within(path, lake["path"]):
        raise ConfigError(f"--log must be outside the lake, which retraining reads; got {path}. Choose another folder.")
    files = resolve_output_filesystem(path, "--log")
    if board.rank:
        return RequestLog(files, path, layout, board=board)
    try:
        files.write_bytes(posixpath.join(path, "_READY"), b"")
    except OSError as e:
        raise ConfigError(f"--log must be a writable folder: {e}. Choose another path.") from e
    # The server cannot see the job's configuration, which may have changed since the version was trained.
    inform(
        log,
        "besides the inputs, the request log stores %s. If monitor.key has another column, for example one that "
        "was configured after the last training, add it with --log-columns",
        ", ".join(dict.fromkeys(columns)) or "no key",
    )
    return RequestLog(files, path, layout, board=board, keep_days=args.log_keep_days)


def _load_folder(
    path: str, int8: bool, skips_invalid: bool, features: Sequence[str] | None = None
) -> tuple[str, sparkdl.TrainedModel]:
    """Load a model folder. Return its version, a checksum of the weights and the threshold, and the model."""
    model = open_model(path, features)
    threshold = str(model.data.threshold or "").encode()
    version = f"{zlib.crc32(model.params.tobytes() + threshold):08x}"
    model = model.quantized() if int8 else model
    return version, model.with_invalid_rows_allowed() if skips_invalid else model

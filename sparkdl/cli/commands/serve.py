"""Serve a model over HTTP with MLflow's scoring protocol, without Spark or Java.

  sparkdl serve model --port 8080
  sparkdl serve --registry REGISTRY --name NAME

The second form follows promotions and rollbacks. If the environment variable SPARKDL_SERVE_TOKEN is set, requests must
send its value as a bearer token.
"""

from __future__ import annotations

import argparse
import ipaddress
import logging
import math
import os
import posixpath
import zlib
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import sparkdl
from sparkdl.api._filesystem import resolve_output_filesystem
from sparkdl.cli.command import add_allow_code_option, create_parser, import_allowed_modules, parse_columns
from sparkdl.errors import ConfigError, _require_package
from sparkdl.storage.filesystems import is_within

if TYPE_CHECKING:
    from sparkdl.serve.request_log import RequestLog

log = logging.getLogger(__name__)

TOKEN_VARIABLE = "SPARKDL_SERVE_TOKEN"
MAX_PORT = 65535


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl serve`."""
    parser = create_parser(__doc__, prog="sparkdl serve")
    parser.add_argument("model", nargs="?", help="model folder")
    parser.add_argument("--registry", help="registry folder, to serve its production version instead")
    parser.add_argument("--name", help="model name in the registry")
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1)")
    parser.add_argument("--port", type=int, default=8080, metavar="N", help="0 takes a free port (default: 8080)")
    parser.add_argument(
        "--poll-s", type=float, default=5.0, metavar="SECONDS", help="time between checks of the registry (default: 5)"
    )
    parser.add_argument(
        "--max-request-mib", type=float, default=8.0, metavar="N", help="largest request body (default: 8)"
    )
    parser.add_argument(
        "--max-queue", type=int, default=128, metavar="N", help="most requests in progress at once (default: 128)"
    )
    parser.add_argument("--log", metavar="PATH", help="folder in which to log the scored rows for `sparkdl monitor`")
    parser.add_argument(
        "--log-columns", type=parse_columns, default=(), metavar="A,B", help="further columns of the requests to log"
    )
    parser.add_argument("--skip-invalid", action="store_true", help="predict null for invalid rows instead of failing")
    parser.add_argument("--int8", action="store_true", help="quantize large layers to int8 for faster scoring")
    add_allow_code_option(parser)
    args = parser.parse_args(argv)
    if (args.model is None) == (args.registry is None) or (args.registry is None) != (args.name is None):
        parser.error("give either a model folder, or both --registry and --name")
    if args.log_columns and args.log is None:
        parser.error("--log-columns needs --log")
    if not 0 <= args.port <= MAX_PORT:
        parser.error(f"--port must be from 0 to {MAX_PORT}; got {args.port}")
    for name in ("poll_s", "max_request_mib", "max_queue"):
        if not 0 < getattr(args, name) < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be positive; got {getattr(args, name)}")
    return args


def run(args: argparse.Namespace) -> int:
    """Load the model, print the server's address, and serve until the process is told to stop."""
    with _require_package("'sparkdl[serve]'", "sparkdl serve"):
        from sparkdl.serve.app import Limits
        from sparkdl.serve.models import ModelFollower
        from sparkdl.serve.server import open_listener, run_server

    token = os.environ.get(TOKEN_VARIABLE)
    if token is not None and not token.strip():
        raise ConfigError(f"{TOKEN_VARIABLE} must not be empty. Set a token, or unset it to serve without one.")
    import_allowed_modules(args.allow_code)
    settings: Mapping[str, Any] = {}
    if args.registry is None:
        models = ModelFollower(cache(partial(_load_folder, args.model, args.int8, args.skip_invalid)))
    else:
        from sparkdl.lake import Registry, ServedModel

        served = ServedModel(Registry.at(args.registry, args.name), args.int8, args.skip_invalid)
        models = ModelFollower(served.load_production_model)
        settings = served.registry.version(models.current.version).about.get("config", {})
    request_log = None if args.log is None else _open_request_log(args.log, args.log_columns, settings)
    with open_listener(args.host, args.port) as listener:
        host, port = listener.getsockname()[:2]
        if token is None and not ipaddress.ip_address(host).is_loopback:
            log.warning("anyone who can reach %s may use the model. Set %s to require a token", host, TOKEN_VARIABLE)
        address = f"[{host}]" if ":" in host else host
        print(f"serving version {models.current.version} at http://{address}:{port}/invocations", flush=True)
        limits = Limits(int(args.max_request_mib * 2**20), args.max_queue)
        poll_s = None if args.registry is None else args.poll_s
        run_server(listener, models, limits, token=token and token.strip(), poll_s=poll_s, request_log=request_log)
    return 0


def _open_request_log(path: str, columns: Sequence[str], settings: Mapping[str, Any]) -> RequestLog:
    """Lay out the log like the lake in a version's stored configuration, with its keys and slices."""
    from sparkdl.serve.request_log import PERIODS, LogLayout, RequestLog

    lake = settings.get("lake") or {}
    keys = (settings.get("monitor") or {}).get("key") or settings.get("data", {}).get("key", ())
    columns = (*keys, *settings.get("evaluation", {}).get("slices", ()), *columns)
    layout = LogLayout(lake.get("partition", "day"), lake.get("type", "date"), columns)
    if layout.type not in PERIODS:
        raise ConfigError(
            '--log partitions requests by their time, so lake.type must be "date" or "timestamp"; got '
            f'"{layout.type}". Remove --log.'
        )
    if lake.get("path") and is_within(path, lake["path"]):
        raise ConfigError(f"--log must be outside the lake, which retraining reads; got {path}. Choose another folder.")
    files = resolve_output_filesystem(path, "--log")
    try:
        files.write_bytes(posixpath.join(path, "_READY"), b"")
    except OSError as e:
        raise ConfigError(f"--log must be a writable folder: {e}. Choose another path.") from e
    return RequestLog(files, path, layout)


def _load_folder(path: str, int8: bool, skips_invalid: bool) -> tuple[str, sparkdl.TrainedModel]:
    """Load a model, whose version is the checksum of its weights."""
    model = sparkdl.load(path)
    version = f"{zlib.crc32(model.params.tobytes()):08x}"
    model = model.quantized() if int8 else model
    return version, model.with_invalid_rows_allowed() if skips_invalid else model

"""What the jobs share: one readable message and an exit code for every failure, and the session they run in."""

from __future__ import annotations

import argparse
import importlib
import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.backends.spark.errors import own_error
from sparkdl.data.spark.session import is_connect
from sparkdl.errors import ConfigError, Interrupted, SparkdlError

__all__ = [
    "INTERRUPT_CODE",
    "config_options",
    "import_code",
    "keys_and_values",
    "model_options",
    "names",
    "options",
    "parser",
    "run_job",
    "session",
    "sizes",
]

MOST = 1 << 16  # workers
INTERRUPT_CODE = Interrupted.exit_code
AGAIN_S = 0.1  # from a signal that was lost to the next


def parser(description: str) -> argparse.ArgumentParser:
    """An argument parser with the options that every job has."""
    found = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options(found)
    return found


def options(found: argparse.ArgumentParser) -> None:
    """Add the options that every job and command has."""
    found.add_argument("--verbose", action="store_true", help="log in detail, and show errors with their traceback")


def config_options(found: argparse.ArgumentParser) -> None:
    """Add the options of whatever reads configurations: `set` and `allow_code`, as `config.load` takes them."""
    found.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="override a key")
    found.add_argument(
        "--allow-code",
        action="append",
        default=[],
        metavar="MODULE",
        help="run the code of this module, where model.function names one of its functions",
    )


def keys_and_values(found: argparse.ArgumentParser, name: str, help: str) -> None:
    """Add an option that may be given several times, each with a key and its value; together they are a dict."""

    class Add(argparse.Action):
        def __call__(self, parser: Any, namespace: Any, text: Any, option: str | None = None) -> None:
            key, equals, value = text.partition("=")
            if not equals:
                parser.error(f"{option} takes KEY=VALUE; got {text!r}")
            setattr(namespace, self.dest, {**getattr(namespace, self.dest), key: value})

    found.add_argument(name, action=Add, default={}, metavar="KEY=VALUE", help=help)


def names(text: str) -> tuple[str, ...]:
    """Names of columns, separated by commas."""
    return tuple(name.strip() for name in text.split(","))


def sizes(text: str) -> list[int]:
    """Numbers of workers: "8,64,512", "8..4096" (doubling) and "4..16:4" (in steps of 4), ascending."""
    found: set[int] = set()
    try:
        for part in text.split(","):
            first, dots, rest = part.partition("..")
            last, colon, step = rest.partition(":")
            size, end = int(first), int(last) if dots else int(first)
            if not 1 <= size <= end <= MOST or (colon and int(step) < 1):
                raise ValueError
            while size <= end:
                found.add(size)
                size = size + int(step) if colon else 2 * size
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"takes numbers of workers from 1 to {MOST:,}: 8,64,512 or 8..4096 (doubling) or 4..16:4; got {text!r}"
        ) from None
    return sorted(found)


def model_options(found: argparse.ArgumentParser) -> None:
    """Add the option of whatever loads models: `allow_code`, for `import_code`."""
    found.add_argument(
        "--allow-code",
        action="append",
        default=[],
        metavar="MODULE",
        help="import this module, which defines layers or losses of the model",
    )


def import_code(modules: Sequence[str]) -> None:
    """Import the modules that the command line allows. Errors: ConfigError naming one that cannot be imported."""
    for name in modules:
        try:
            importlib.import_module(name)
        except ImportError as e:
            raise ConfigError(
                f"--allow-code {name}: the module cannot be imported ({e}). Put its folder on PYTHONPATH, or ship it "
                "with --py-files."
            ) from e


def session(name: str, master: str | None = None) -> SparkSession:
    """The Spark session of a job: where spark-submit has said, or on this machine if `python` has started the job."""
    level = "WARN" if logging.getLogger().isEnabledFor(logging.INFO) else "OFF"
    builder = SparkSession.builder.appName(name)
    if master is not None:
        builder = builder.master(master).config("spark.log.level", level)  # which holds while Spark starts, too
    spark = builder.getOrCreate()
    if threading.current_thread() is threading.main_thread():  # Spark's handler calls the JVM in the midst of a call
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if not is_connect(spark):
        spark.sparkContext.setLogLevel(level)
    return spark


@contextmanager
def _interrupted_once() -> Iterator[None]:
    """Within it, Ctrl-C ends the job without a word of others, wherever it strikes.

    In a finalizer, where exceptions are lost, it strikes again. In a call to the JVM, py4j would log it as a failure.
    """
    before, handlers = sys.unraisablehook, logging.getLogger().handlers[:]

    def repeat(lost: sys.UnraisableHookArgs) -> None:
        if lost.exc_type is KeyboardInterrupt:
            main = threading.main_thread().ident or 0
            threading.Timer(AGAIN_S, signal.pthread_kill, (main, signal.SIGINT)).start()  # which wakes it, too
        else:
            before(lost)

    def is_other(record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        while error is not None and not isinstance(error, KeyboardInterrupt):
            error = error.__context__
        return error is None

    sys.unraisablehook = repeat
    for handler in handlers:
        handler.addFilter(is_other)
    try:
        yield
    finally:
        sys.unraisablehook = before
        for handler in handlers:
            handler.removeFilter(is_other)


def run_job(main: Callable[[argparse.Namespace], int], args: argparse.Namespace, argv: Sequence[str] = ()) -> int:
    """Run a job and return its exit code: 0 done, 2 wrong configuration, 3 wrong data, 1 anything else, 130 stopped.

    A failure is one message on stderr; --verbose adds where it came from.
    """
    logging.basicConfig(
        level=logging.INFO if args.verbose else logging.WARNING, format="%(levelname)s %(name)s: %(message)s"
    )
    logging.getLogger("py4j").setLevel(logging.WARNING)
    try:
        with _interrupted_once():
            return main(args)
    except KeyboardInterrupt as e:
        print(f"stopped: {e}" if str(e) else "stopped", file=sys.stderr)
        return INTERRUPT_CODE
    except Exception as e:
        error = own_error(e)
        if args.verbose:
            logging.getLogger(__name__).exception("the job failed")
        print(f"error: {error}", file=sys.stderr)
        return error.exit_code if isinstance(error, SparkdlError) else 1

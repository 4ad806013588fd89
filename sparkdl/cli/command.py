"""Argument parsing, Spark session setup and error reporting shared by all commands."""

from __future__ import annotations

import argparse
import importlib
import logging
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sparkdl._base.credentials import mask_known_text, redact, redact_text
from sparkdl._base.security import apply_properties
from sparkdl.cli._hadoop_site import read_hadoop_site
from sparkdl.cli.spark_install import find_conf_folder, read_spark_defaults
from sparkdl.errors import ConfigError, Interrupted, SparkdlError
from sparkdl.read.io.decoding import ENCODING_HELP, LAKE_ENCODING_HELP
from sparkdl.read.io.warnings import warn_once

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


MAX_WORKERS = 1 << 16
INTERRUPT_CODE = Interrupted.exit_code
CATALOG_KEY = "spark.sql.catalogImplementation"
RESEND_DELAY_S = 0.1

_command_cleanup = ContextVar[ExitStack]("command_cleanup")  # closed when the running command ends


def create_parser(description: str | None, *, prog: str | None = None) -> argparse.ArgumentParser:
    """Create an argument parser with the options that every command has."""
    parser = argparse.ArgumentParser(
        prog, description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_verbose_option(parser)
    return parser


def add_verbose_option(parser: argparse.ArgumentParser) -> None:
    """Add the `--verbose` option."""
    parser.add_argument("--verbose", action="store_true", help="show detailed logs and tracebacks")


def add_overwrite_option(parser: argparse.ArgumentParser) -> None:
    """Add the `--overwrite` option of a command that writes single files."""
    parser.add_argument("--overwrite", action="store_true", help="replace output files that sparkdl did not write")


def add_lake_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that change the lake that a version has stored."""
    parser.add_argument("--lake", metavar="PATH", help="lake to read (default: the one used in training)")
    parser.add_argument("--lake-sql", metavar="QUERY", help="query to run instead of the stored lake.sql")
    add_key_value_option(parser, "--lake-option", "lake reader option, such as a storage credential")


def add_master_option(parser: argparse.ArgumentParser) -> None:
    """Add the `--master` option, which sets the Spark master URL."""
    parser.add_argument("--master", metavar="URL", help="Spark master (default: spark.master, or this machine's cores)")


def add_config_options(parser: argparse.ArgumentParser) -> None:
    """Add `--set` and `--allow-code` for commands that load a configuration."""
    parser.add_argument(
        "--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="override a configuration key"
    )
    add_allow_code_option(parser)


def add_allow_code_option(parser: argparse.ArgumentParser) -> None:
    """Add the `--allow-code` option, which permits importing a module with custom networks, layers, losses or tasks."""
    parser.add_argument(
        "--allow-code",
        action="append",
        default=[],
        metavar="MODULE",
        help="allow importing this module for custom networks, layers, losses or tasks",
    )


def add_reader_options(parser: argparse.ArgumentParser) -> None:
    """Add `--format` and `--option` for commands that read data files."""
    parser.add_argument(
        "--format",
        help="input format, such as csv, parquet or delta (default: from the table's log or the file extension)",
    )
    add_key_value_option(parser, "--option", "reader option, such as sep=';'")


def add_key_value_option(parser: argparse.ArgumentParser, name: str, help: str) -> None:
    """Add a repeatable KEY=VALUE option whose values are collected in a dict."""

    class StoreKeyValueAction(argparse.Action):
        def __call__(self, parser: Any, namespace: Any, text: Any, option: str | None = None) -> None:
            key, equals, value = text.partition("=")
            if not equals:
                parser.error(f"{option} takes KEY=VALUE; got {text!r}")
            redact(value, f"options.{key}")  # registers a credential, so that later messages mask it
            setattr(namespace, self.dest, {**getattr(namespace, self.dest), key: value})

    parser.add_argument(name, action=StoreKeyValueAction, default={}, metavar="KEY=VALUE", help=help)


def parse_columns(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of column names."""
    return tuple(name.strip() for name in text.split(","))


def parse_worker_counts(text: str) -> list[int]:
    """Parse worker counts such as "8,64", "8..4096" (doubling) or "4..16:4" (step 4) into a sorted list."""
    counts: set[int] = set()
    try:
        for part in text.split(","):
            first, dots, rest = part.partition("..")
            last, colon, step = rest.partition(":")
            size = int(first)
            end = int(last) if dots else int(first)
            if not 1 <= size <= end <= MAX_WORKERS or (colon and int(step) < 1):
                raise ValueError
            while size <= end:
                counts.add(size)
                size = size + int(step) if colon else 2 * size
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"takes numbers of workers from 1 to {MAX_WORKERS:,}, written as a list (8,64), "
            f"a doubling range (8..4096) or a range with a step (4..16:4); got {text!r}"
        ) from None
    return sorted(counts)


def import_allowed_modules(modules: Sequence[str]) -> None:
    """Import the modules passed to `--allow-code`, raising ConfigError if one cannot be imported."""
    for name in modules:
        try:
            importlib.import_module(name)
        except Exception as e:  # importing user code can raise anything
            raise ConfigError(
                f"--allow-code {name}: the module cannot be imported ({type(e).__name__}: {e}). Put its folder on "
                "PYTHONPATH, or ship it with --py-files."
            ) from e


def _import_available_modules(modules: Sequence[str]) -> None:
    """Import the modules passed to `--allow-code`, which a stored model may need even if the configuration does not."""
    if modules and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # as under `python -m`; console scripts leave it out
    for name in modules:
        with suppress(ConfigError):  # reported where the module is needed
            import_allowed_modules([name])


def build_quiet_jvm_env_vars() -> dict[str, str]:
    """Return environment variables that silence Spark's startup log.

    The log is left on if the user configured log4j or asked for verbose output.
    """
    properties = Path(__file__).parent / "templates" / "log4j2.properties"
    current = os.environ.get("SPARK_SUBMIT_OPTS", "")
    verbose = logging.getLogger().isEnabledFor(logging.INFO)
    if verbose or "log4j" in current or not properties.is_file() or any(find_conf_folder().glob("log4j*.properties")):
        return {}
    return {"SPARK_SUBMIT_OPTS": f"{current} -Dlog4j2.configurationFile={properties.as_uri()}".strip()}


def start_session(name: str, master: str | None = None, *, _settings: Mapping[str, str] | None = None) -> SparkSession:
    """Get or create the Spark session of a command. Spark runs locally unless a master is configured."""
    import pyspark
    from pyspark.sql import SparkSession

    from sparkdl.spark.jobs import is_connect_session
    from sparkdl.spark.session import use_driver_python
    from sparkdl.spark.waits import watch_jobs

    level = "WARN" if logging.getLogger().isEnabledFor(logging.INFO) else "OFF"
    settings = {"spark.app.name": name, **(_settings or {})} | ({} if master is None else {"spark.master": master})
    launched = {"PYSPARK_GATEWAY_PORT", "SPARK_REMOTE", "SPARK_CONNECT_MODE_ENABLED"} & os.environ.keys()
    is_new = SparkSession.getActiveSession() is None
    if is_new and not launched:  # this process starts the JVM
        if not hasattr(pyspark, "SparkContext"):
            raise ConfigError(
                "This command needs Spark, but the installed PySpark is only a Spark Connect client. "
                "Set SPARK_REMOTE to the server's URL, such as sc://cluster:15002."
            )
        os.environ.update(build_quiet_jvm_env_vars())
        # PySpark's default, "pyspark-shell", would turn on a progress bar that overwrites ours.
        settings["spark.ui.showConsoleProgress"] = "false"
    if is_new and launched <= {"PYSPARK_GATEWAY_PORT"} and _has_unused_hive_metastore(settings):
        settings[CATALOG_KEY] = "hive"
    spark = SparkSession.builder.config(map=dict[str, Any](settings)).getOrCreate()
    use_driver_python(spark)
    if (cleanup := _command_cleanup.get(None)) is not None:
        cleanup.enter_context(watch_jobs(spark, f"run a job of {name}", long_tasks=True))
    if threading.current_thread() is threading.main_thread():  # Spark's SIGINT handler is not reentrant
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if not is_connect_session(spark):
        spark.sparkContext.setLogLevel(level)
    return spark


def _apply_launch_properties() -> None:
    """Apply the settings of spark-submit, or else of spark-defaults.conf, to a running command that has no session."""
    properties: dict[str, str] = {}
    if "PYSPARK_GATEWAY_PORT" in os.environ:
        from pyspark import SparkConf, SparkContext

        SparkContext._ensure_initialized()
        properties = dict(SparkConf().getAll())
    else:
        with suppress(ConfigError):  # a wrong SPARK_HOME does not stop a command that needs no Spark
            properties = read_spark_defaults()
    if (cleanup := _command_cleanup.get(None)) is not None:
        cleanup.enter_context(apply_properties(read_hadoop_site() | properties))


def _has_unused_hive_metastore(settings: Mapping[str, str]) -> bool:
    """Start the JVM, and return whether a Hive metastore is configured while no catalog is chosen.

    Unlike Spark's shells, an application must ask for the metastore. Asking without one would create an embedded
    database in the working directory, which only one process can open.
    """
    from pyspark import SparkConf, SparkContext

    SparkContext._ensure_initialized(conf=SparkConf().setAll(list(settings.items())))
    jvm: Any = SparkContext._jvm
    keys = [key for key, _ in SparkConf().getAll()]
    find_resource = jvm.Thread.currentThread().getContextClassLoader().getResource
    if CATALOG_KEY in keys or find_resource("org/apache/hadoop/hive/conf/HiveConf.class") is None:
        return False
    is_configured = any("hive.metastore." in key or "javax.jdo." in key for key in keys)
    return is_configured or find_resource("hive-site.xml") is not None or os.path.isdir("metastore_db")


@contextmanager
def _handle_interrupts_quietly() -> Iterator[None]:
    """Make Ctrl-C stop the command reliably and without tracebacks.

    Python discards a KeyboardInterrupt raised in a finalizer, so the signal is sent again. Py4J logs an interrupted JVM
    call as a failure, so those log records are dropped.
    """
    previous_hook = sys.unraisablehook
    handlers = logging.getLogger().handlers[:]

    def resend_swallowed_interrupt(unraisable: sys.UnraisableHookArgs) -> None:
        if unraisable.exc_type is KeyboardInterrupt:
            main = threading.main_thread().ident or 0
            threading.Timer(RESEND_DELAY_S, signal.pthread_kill, (main, signal.SIGINT)).start()  # also wakes it
        else:
            previous_hook(unraisable)

    def is_unrelated_to_interrupt(record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        while error is not None and not isinstance(error, KeyboardInterrupt):
            error = error.__context__
        return error is None

    sys.unraisablehook = resend_swallowed_interrupt
    for handler in handlers:
        handler.addFilter(is_unrelated_to_interrupt)
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook
        for handler in handlers:
            handler.removeFilter(is_unrelated_to_interrupt)


class _MaskingFormatter(logging.Formatter):
    """Masks secrets in warnings, which may quote the data and which reach YARN's diagnostics."""

    def format(self, record: logging.LogRecord) -> str:
        return mask_known_text(super().format(record))


def run_command_reporting_errors(
    main: Callable[[argparse.Namespace], int], args: argparse.Namespace, argv: Sequence[str] = ()
) -> int:
    """Run a command and turn any failure into one message on stderr. With --verbose, also log the traceback.

    Returns:
        The exit code: 0 on success, 2 for an invalid configuration, 3 for invalid data, 130 after Ctrl-C, otherwise 1.
    """
    handler = logging.StreamHandler()
    handler.setFormatter(_MaskingFormatter("%(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.INFO if args.verbose else logging.WARNING, handlers=[handler])
    logging.getLogger("py4j").setLevel(logging.WARNING)
    try:
        with _handle_interrupts_quietly(), warn_once(), ExitStack() as cleanup:
            cleanup.callback(_command_cleanup.reset, _command_cleanup.set(cleanup))
            _import_available_modules(getattr(args, "allow_code", None) or ())
            return main(args)
    except KeyboardInterrupt as e:
        print(f"stopped: {e}" if str(e) else "stopped", file=sys.stderr)
        return INTERRUPT_CODE
    except Exception as e:
        error = e
        if "pyspark" in sys.modules:
            from sparkdl.backends.spark.errors import translate_spark_error

            error = translate_spark_error(e)
        if args.verbose:
            logging.getLogger(__name__).error("the command failed\n%s", redact_text(traceback.format_exc()))
        message = redact_text(str(error))
        for name, advice in (("option", ENCODING_HELP), ("lake_option", LAKE_ENCODING_HELP)):
            if name in args:
                message = message.replace(advice, f"pass --{name.replace('_', '-')} encoding=cp1252.")
        print(f"error: {message}", file=sys.stderr)
        return error.exit_code if isinstance(error, SparkdlError) else 1

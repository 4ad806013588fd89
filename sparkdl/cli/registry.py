"""The `sparkdl registry` command: inspect model versions, and decide which is in production."""

from __future__ import annotations

import argparse
import json
import logging
import os
import posixpath
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl._base.text import format_table
from sparkdl.cli.command import add_config_options, add_master_option, add_verbose_option, start_session
from sparkdl.config import load
from sparkdl.config.stored import complete_stored_config
from sparkdl.errors import ConfigError
from sparkdl.lake.formatting import format_number
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.storage.files import list_folder
from sparkdl.storage.filesystems import OBJECT_SCHEMES, is_remote

log = logging.getLogger(__name__)

# Metadata that `diff` omits, because it always differs or is shown separately.
NOT_COMPARED = ("began", "config", "format_version", "parent", "published", "replaces", "seconds", "told")
# The subcommands that make a decision. Those that overrule the retraining runs for good need a reason.
DEFAULT_REASONS = {
    "rollback": "rolled back",
    "promote": "",
    "pin": "",
    "unpin": "unpinned",
    "accept": "accepted",
    "acknowledge": "acknowledged",
}


def add_registry_commands(commands: Any) -> argparse.ArgumentParser:
    """Add the `registry` command and its subcommands to a parser's subparsers."""
    summary = "Add, list, inspect, compare, roll back and pin model versions."
    registry: argparse.ArgumentParser = commands.add_parser(
        "registry", help="manage model versions", description=summary
    )
    subcommands = registry.add_subparsers(metavar="COMMAND", required=True, dest="command")
    for name, summary in (
        ("list", "list the versions, the one in production, and the quarantined partitions"),
        ("show", "print a version's metadata as JSON"),
        ("diff", "compare the configuration, data and metrics of two versions"),
        ("rollback", "restore an earlier version, and quarantine the partitions that the later ones learned"),
        ("promote", "put a version into production, although it was rejected or production is pinned"),
        ("pin", "keep retraining runs from replacing the production version"),
        ("unpin", "let retraining runs replace the production version again"),
        ("accept", "release partitions from the quarantine"),
        ("acknowledge", "dismiss the notice of deleted rows, which may stay in the versions"),
    ):
        command = subcommands.add_parser(name, help=summary, description=f"{summary[0].upper()}{summary[1:]}.")
        command.add_argument("registry", help="the model's registry folder or URL, or its TOML configuration file")
        if name == "show":
            command.add_argument("version", nargs="?", help="version number (default: the production version)")
        if name == "diff":
            command.add_argument("versions", nargs="*", metavar="VERSION", help="default: production and its parent")
        if name == "rollback":
            command.add_argument("--to", metavar="VERSION", help="default: the production version's parent")
            command.add_argument("--accept-data", action="store_true", help="do not quarantine those partitions")
        if name == "promote":
            command.add_argument("version", help="version number")
        if name == "accept":
            command.add_argument("partitions", nargs="+", metavar="PARTITION", help="as `registry list` shows it")
        if name in DEFAULT_REASONS:
            default = DEFAULT_REASONS[name]
            command.add_argument("--reason", default=default, required=not default, help="text for the registry's log")
        add_verbose_option(command)
    summary = "put a model that was trained elsewhere into production"
    command = subcommands.add_parser("add", help=summary, description=f"{summary.capitalize()}.")
    command.add_argument("model", help="the model's folder or URL")
    command.add_argument("conf", help="TOML configuration file with [lake] and [registry] sections")
    command.add_argument(
        "--as-of", metavar="PARTITION", help="last partition that it has learned (default: the latest)"
    )
    add_config_options(command)
    add_master_option(command)
    add_verbose_option(command)
    return registry


def run_registry_command(args: argparse.Namespace) -> str:
    """Run a `registry` subcommand and return its output."""
    if args.command == "add":
        return _add(args)
    registry = open_registry(args.registry)
    if args.command == "list":
        return _format_versions(registry)
    if args.command in DEFAULT_REASONS:
        return _decide(registry, args)
    if args.command == "show":
        return json.dumps(redact(_get_named_or_production_version(registry, args.version).about), indent=1)
    if len(args.versions) not in (0, 2):
        raise ConfigError("diff takes two versions, or none to compare the production version with its parent.")
    new = _get_named_or_production_version(registry, args.versions[1] if args.versions else None)
    if not args.versions and new.parent is None:
        raise ConfigError(f"version {new.name} has no parent. Specify two versions to compare.")
    old = registry.version(args.versions[0] if args.versions else str(new.parent))
    return "\n".join(_diff_versions(registry, old, new))


def _add(args: argparse.Namespace) -> str:
    from sparkdl.lake import add_version  # the other subcommands start without Spark

    if not args.conf.endswith(".toml"):
        raise ConfigError(
            f"The model must be followed by a TOML file with [lake] and [registry]; got {args.conf}. Start that file "
            "from model.settings.to_toml(), and run: sparkdl registry add MODEL CONFIG.toml"
        )
    config = load(args.conf, args.set, args.allow_code)
    spark = start_session("sparkdl registry", args.master)
    return str(add_version(config, args.model, as_of=args.as_of, spark=spark))


def _decide(registry: Registry, args: argparse.Namespace) -> str:
    """Run a subcommand that changes the production version, the pin or the quarantine, and return its output."""
    if args.command == "pin":
        registry.pin(args.reason)
        return f"version {registry.require_production_version().name} is pinned"
    if args.command == "unpin":
        registry.unpin(args.reason)
        return "production is no longer pinned"
    if args.command == "accept":
        registry.accept(args.partitions, args.reason)
        return f"the next run will train on {', '.join(args.partitions)}"
    if args.command == "acknowledge":
        return f"the rows that were deleted from {', '.join(registry.acknowledge(reason=args.reason))} may stay"
    before = {entry.partition for entry in registry.read_status().quarantine if entry.version}
    configured = load(args.registry).registry if args.registry.endswith(".toml") else None
    uri = None if configured is None else configured.mlflow
    try:
        if args.command == "rollback":
            version = registry.rollback(args.to, args.reason, accept_data=args.accept_data, mlflow=uri)
        else:
            version = registry.force_promotion(args.version, args.reason, mlflow=uri)
    finally:  # the quarantine has changed even if MLflow was not updated
        after = [entry.partition for entry in registry.read_status().quarantine if entry.version]
        if held := [value for value in after if value not in before]:
            command = shlex.join(["sparkdl", "registry", "accept", str(redact(args.registry)), *held])
            inform(
                log, "The partitions that the withdrawn versions learned are quarantined. To release them: %s", command
            )
        if released := sorted(before - {*after}):
            inform(log, "The production version has learned %s, which left the quarantine", ", ".join(released))
    return f"version {version.name}, as of {version.about.get('as_of')}, is now in production"


def open_registry(registry_or_config_path: str) -> Registry:
    """Open the registry at a path or URL, or the one that a TOML configuration names.

    Raises:
        ConfigError: If the registry has no versions.
    """
    if registry_or_config_path.endswith(".toml"):
        config = load(registry_or_config_path)
        if config.registry is None:
            raise ConfigError(
                f"{registry_or_config_path} has no [registry] section. Pass the registry's folder instead."
            )
        registry_or_config_path = posixpath.join(config.registry.path, config.registry.name)
    if _needs_spark_to_access(registry_or_config_path):
        start_session("sparkdl registry")
    registry = Registry.at(*posixpath.split(registry_or_config_path.rstrip("/")))
    if registry.latest() is None:
        files = registry.files
        entries = list_folder(files, registry_or_config_path)
        candidates = [
            entry for entry in entries if files.exists(posixpath.join(registry_or_config_path, entry, "versions"))
        ]
        hint = f" Did you mean {posixpath.join(registry_or_config_path, candidates[0])}?" if candidates else ""
        raise ConfigError(f"No model versions found in {registry_or_config_path}.{hint}")
    return registry


def _needs_spark_to_access(path: str) -> bool:
    """Return whether a Spark session is needed to access a URL.

    A session is needed if only Hadoop supports the URL's scheme, or if a Spark or Hadoop configuration on this machine
    may hold the credentials.
    """
    has_site_config = bool(os.environ.keys() & {"SPARK_HOME", "SPARK_CONF_DIR", "HADOOP_CONF_DIR"})
    return is_remote(path) and (has_site_config or path.partition(":")[0] not in OBJECT_SCHEMES)


def _get_named_or_production_version(registry: Registry, name: str | None) -> Version:
    if name is not None:
        return registry.version(name)
    if (current := registry.get_production_version()) is None:
        raise ConfigError(f"{registry.root} has no production version. Specify a version number.")
    return current


def _format_versions(registry: Registry) -> str:
    """Format the registry's model versions as a text table, oldest first, and then its quarantine."""
    status = registry.read_status()
    states = {promotion.version: f"promoted {promotion.when}" for promotion in registry.promotions()}
    states |= {name: f"withdrawn: {reason}" for name, reason in status.withdrawn.items()}
    if status.production is not None and status.since is not None:
        forced = f", forced: {status.since.reason}" if status.since.action == "force" else ""
        pinned = "" if status.pin is None else f", pinned: {status.pin.reason}"
        states[status.production.name] = f"in production since {status.since.when}{forced}{pinned}"
    rows = [("version", "as of", "parent", "metric", "status")]
    for version in registry.versions():
        evaluation = version.about.get("evaluation") or {}
        metric = (
            f"{evaluation['metric']} {format_number(float(evaluation['score']['challenger']))}"
            if evaluation and evaluation["score"]["rows"]
            else ""
        )
        state = states.get(version.name, "never promoted")
        rows.append((version.name, str(version.about.get("as_of", "")), version.parent or "", metric, state))
    text = format_table(rows, align="<")
    if not status.quarantine:
        return text
    entries = [(entry.partition, entry.reason) for entry in status.quarantine]
    return text + "\n\n" + format_table([("quarantined", "reason"), *entries], align="<")


def _diff_versions(registry: Registry, old: Version, new: Version) -> Iterator[str]:
    """Yield one line for each difference in data, configuration or metrics between two model versions."""
    yield f"{old.name} -> {new.name}"
    yield str(registry.read_manifest(new).diff(registry.read_manifest(old)))
    a, b = map(_flatten_metadata, (old, new))
    for key in dict.fromkeys([*a, *b]):
        if a.get(key) != b.get(key):
            yield f"{key}: {_format_value(a.get(key))} -> {_format_value(b.get(key))}"


def _flatten_metadata(version: Version) -> dict[str, Any]:
    about = redact(version.about)
    results = {key: value for key, value in about.items() if key not in NOT_COMPARED}
    # Two versions are checked on different partitions, so each of these entries would differ.
    results["evaluation"] = {key: value for key, value in about["evaluation"].items() if key != "partitions"}
    settings = {name: section for name, section in about["config"].items() if name != "omitted"}
    settings = complete_stored_config(settings)
    return dict([*_flatten_to_dotted_keys("", settings), *_flatten_to_dotted_keys("run", results)])


def _flatten_to_dotted_keys(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the leaves of nested mappings with dotted keys."""
    if isinstance(value, Mapping) and value:
        for name, item in value.items():
            yield from _flatten_to_dotted_keys(f"{key}.{name}".removeprefix("."), item)
    else:
        yield key, value


def _format_value(value: Any) -> str:
    return format_number(value) if isinstance(value, float) else "absent" if value is None else json.dumps(value)

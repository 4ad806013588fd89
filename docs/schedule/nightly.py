"""Run `sparkdl predict`, `sparkdl retrain` and `sparkdl monitor` on one partition, in that order.

    python docs/schedule/nightly.py conf/retrain-adaptive.toml --as-of 2013-02-01

Scoring comes first, so that the version that scores a partition has not learned it. Monitoring comes last, so that it
ignores the labels that retraining has just quarantined. A step that crashes, is killed or conflicts with another
writer is retried twice, and a failed step does not stop the later ones. A rerun completes the steps that are missing.

The exit code is that of the monitor's alert if there is one, and otherwise that of the first step that failed.
"""

from __future__ import annotations

import argparse
import logging
import os
import subprocess
import sys
import time

from sparkdl.config import load
from sparkdl.errors import ConfigError, SparkdlError
from sparkdl.lake import Registry

log = logging.getLogger("nightly")

STEPS = ("predict", "retrain", "monitor")
RETRIES = 2
ALERT_CODES = (4, 5, 6)
FINAL_CODES = (0, 2, 3, *ALERT_CODES)  # a retry cannot fix a configuration, invalid data or an alert
SKIPPED = 99  # Airflow's exit code for a skipped task


def build_command(step: str, args: argparse.Namespace) -> list[str] | None:
    """Return the arguments of a step's sparkdl command, or None if the step must be skipped."""
    shared = [f"--as-of={args.as_of}", *(f"--allow-code={module}" for module in args.allow_code)]
    command = [step, args.conf, *shared, *(f"--set={each}" for each in args.set)]
    if step == "retrain":
        return command
    config = load(args.conf, args.set, args.allow_code)
    if config.registry is None or config.monitor is None:
        raise ConfigError(f"{args.conf} must have a [registry] and a [monitor] section. See docs/monitoring.md.")
    registry = Registry.at(config.registry.path, config.registry.name)
    production = registry.get_production_version()
    to_key = int if config.lake is not None and config.lake.type == "int" else str  # ISO dates sort as text
    is_from_tonight = production is not None and to_key(production.about["as_of"]) >= to_key(args.as_of)
    if step == "monitor":
        is_first_night = is_from_tonight and len(registry.promotions()) == 1  # nothing has been scored yet
        return None if is_first_night else command
    output = config.monitor.path or config.monitor.table
    source = [f"--registry={config.registry.path}", f"--name={config.registry.name}", *shared]
    if is_from_tonight:  # a rerun scores with the version that was in production before the partition was learned
        cutoffs = {each.name: each.about.get("as_of") for each in registry.versions()}
        later = {name for name, cutoff in cutoffs.items() if cutoff and to_key(cutoff) >= to_key(args.as_of)}
        promoted = [None, *(each.version for each in registry.promotions())]
        earlier = promoted[next(i for i, name in enumerate(promoted) if name in later) - 1]
        return [step, *source, f"--version={earlier}", output] if earlier in cutoffs else None
    return None if production is None else [step, *source, output]


def run_once(step: str, args: argparse.Namespace) -> int:
    """Run a step, and return its exit code."""
    try:
        command = build_command(step, args)
    except (SparkdlError, OSError) as error:
        log.error("%s: %s", step, error)
        return 2 if isinstance(error, ConfigError) else 1
    if command is None:
        log.info("%s: skipped, because the registry has no production version from before %s", step, args.as_of)
        return SKIPPED
    code = subprocess.run([sys.executable, "-m", "sparkdl", *command], check=False).returncode
    log.info("%s: exit code %d", step, code)
    return code if code in FINAL_CODES else 1


def run_with_retries(step: str, args: argparse.Namespace) -> int:
    """Run a step until it ends without a crash or a conflict. After a crash, retraining resumes its checkpoint."""
    for _ in range(RETRIES):
        if (code := run_once(step, args)) != 1:
            return code
        time.sleep(args.retry_delay)
    return run_once(step, args)


def main() -> int:
    """Run the steps, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("conf", help="TOML configuration file with [lake], [registry] and [monitor] sections")
    parser.add_argument("--as-of", required=True, metavar="DATE", help="partition to score and to learn")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="override a key")
    parser.add_argument("--allow-code", action="append", default=[], metavar="MODULE", help="module of custom classes")
    parser.add_argument("--only", choices=STEPS, help=f"run one step, and exit with {SKIPPED} if it is skipped")
    parser.add_argument("--retry-delay", type=float, default=300, metavar="SECONDS", help="pause before a retry")
    args = parser.parse_args()
    if args.allow_code:
        sys.path.append(os.getcwd())  # where the commands look for these modules too
    logging.basicConfig(format="%(message)s")
    log.setLevel(logging.INFO)
    if args.only:
        return run_with_retries(args.only, args)
    codes = [run_with_retries(step, args) for step in STEPS]
    if codes[-1] in ALERT_CODES:
        return codes[-1]
    return next((code for code in codes if code not in (0, SKIPPED)), 0)


if __name__ == "__main__":
    sys.exit(main())

"""Registry maintenance after a retraining run: pruning, the HTML report and the MLflow mirror."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from sparkdl._base.credentials import redact_text
from sparkdl._base.logs import inform
from sparkdl.config.retraining import RegistryConfig
from sparkdl.errors import IncompleteError
from sparkdl.lake.registry.mlflow import sync_champion_alias
from sparkdl.lake.registry.run_records import prune_run_records
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.report.page import write_retraining_report

log = logging.getLogger(__name__)


def maintain_registry(
    settings: RegistryConfig, registry: Registry, *, prunes: bool = True, result: object = None
) -> None:
    """Prune old versions and run records, rebuild the HTML report and sync MLflow.

    Failures are only logged, with one exception: if the run has finished with a `result`, a failure to update MLflow
    raises IncompleteError.
    """
    actions: dict[str, Callable[[], object]] = {}
    if prunes:
        actions["prune old versions"] = partial(registry.prune_versions, settings.keep)
    if prunes and settings.keep_runs is not None:
        actions["prune old run records"] = partial(prune_run_records, registry, settings.keep_runs)
    actions["write the HTML report"] = partial(write_retraining_report, registry)
    if settings.mlflow:
        actions["update MLflow"] = partial(sync_champion_alias, registry, settings.mlflow, result)
    for what, action in actions.items():
        try:
            action()
        except Exception as e:
            if isinstance(e, IncompleteError) and result is not None:
                raise
            inform(log, "Could not %s: %s", what, redact_text(str(e)))

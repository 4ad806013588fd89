"""Training during a retraining run: fine-tune an earlier model version, or resume from a checkpoint."""

from __future__ import annotations

import json
import logging
import posixpath
import zlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl._base.sources import SettingSource
from sparkdl._base.stopping import get_stop_request
from sparkdl.api.model import TrainedModel, load
from sparkdl.api.model_files import parse_data_info
from sparkdl.columns.text.encoders import EncoderLoadError
from sparkdl.config import Config
from sparkdl.config.load import to_full_dict
from sparkdl.config.sections import DataConfig
from sparkdl.config.stored import complete_stored_config, drop_device_keys, to_stored_form
from sparkdl.data import DataInfo
from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.fitting.from_config import build_checkpoint_config, fit_from_config
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.fitting.shards.target_statistics import count_new_rows
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.rows import sample_partitions
from sparkdl.lake.partitions.window import TrainingWindow
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.optimizer_state import OptimizerState, read_optimizer_state
from sparkdl.lake.run.phases import PhaseTimer
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.upgrade import iter_unstored_identities, upgrade_run_settings
from sparkdl.tasks.groups import Frame
from sparkdl.tasks.registry import HISTORY_TASKS
from sparkdl.train import FitSpec
from sparkdl.train.checkpoint.warm_start import SavedWeights, read_weights
from sparkdl.train.interrupt import INTERRUPTED

log = logging.getLogger(__name__)

WORK = "work"  # registry subfolder for the checkpoints of an unfinished run
OPTIMIZER = "optimizer.safetensors"  # in a version's folder
IDENTITY = "run.json"  # beside those checkpoints: the parent version, the data and the settings
SHAPE_KEYS = ("features", "columns", "shape", "channels")  # of [data], which determine weight shapes
IGNORED_SECTIONS = ("monitor", "evaluation", "checks", "registry")  # sections that do not invalidate checkpoints


class CandidateModel(NamedTuple):
    """A newly trained model and its optimizer state, which is None unless the registry stores it."""

    model: TrainedModel
    optimizer: OptimizerState | None

    def write(self, files: Files, folder: str) -> None:
        """Save the model and optimizer state into a version's folder."""
        self.model.save(posixpath.join(folder, "model"))
        if self.optimizer is not None:
            files.write_bytes(posixpath.join(folder, OPTIMIZER), self.optimizer.to_bytes())


def train_candidate(
    config: Config,
    registry: Registry,
    rows: Any,
    parent_version: Version | None,
    manifest: Manifest,
    phases: PhaseTimer,
    *,
    window: TrainingWindow | None = None,
    _read_history: Callable[[], Frame] | None = None,
) -> CandidateModel:
    """Train a candidate model for the registry, and return it with its optimizer state.

    `parent_version` is the model version to fine-tune. If it is None, the configuration determines the initial weights.

    Checkpoints go to a registry folder named after a hash of the data and settings, so only an identical run resumes
    from them. `manifest` lists all partitions that the result will have been trained on. `window` tells which of
    the rows are new.

    Raises:
        KeyboardInterrupt: If Ctrl-C stopped the training. See `fit` for other errors.
    """
    assert config.registry is not None
    optimizer = None
    if config.registry.optimizer_state:
        before = None
        if parent_version is not None:
            before = read_optimizer_state(registry.files, posixpath.join(parent_version.folder, OPTIMIZER))
        optimizer = OptimizerState(before)

    def on_training_start(fit_spec: FitSpec) -> None:
        phases.begin("train")
        if optimizer is not None:
            optimizer.set_layout(fit_spec)

    phases.begin("read")
    try:
        weights: str | SavedWeights | None = config.model.weights
        if parent_version is not None:
            weights = _read_parent(registry.files, parent_version, rows, window, _read_history)
        model = fit_unless_interrupted(
            _without_default_bagging(config) if parent_version is None else config,
            rows,
            weights=weights,
            checkpoints=plan_checkpoints(config, registry, parent_version, manifest),
            callbacks=[phases.progress, *([optimizer] if optimizer else [])],
            on_start=on_training_start,
        )
    except (ConfigError, DataError, ModelFormatError) as e:
        is_foreign = parent_version is not None and "added" in parent_version.about and isinstance(e, ModelFormatError)
        if parent_version is not None and (is_foreign or has_architecture_changed(config, parent_version)):
            raise ConfigError(
                f"{e} The features or network differ from version {parent_version.name}. To initialize new weights, "
                "use --from-scratch (from_scratch=True in Python)."
            ) from e
        raise
    return CandidateModel(model, optimizer)


def load_version(data: DataConfig, version: Version) -> TrainedModel:
    """Load a version to score the run's rows, of which it skips the invalid ones if the configuration now does."""
    model = load(version.model_path)
    return model.with_invalid_rows_allowed() if data.spec.handle_invalid == "skip" else model


def _read_parent(
    files: Files, parent: Version, rows: Frame, window: TrainingWindow | None, read_history: Callable[[], Frame] | None
) -> SavedWeights:
    """Read the weights to start from, and update their target statistics."""
    weights = read_weights(files, parent.model_path)
    if window is None or weights.data is None or "statistics" not in weights.data["preprocess"]:
        return weights
    info = update_target_statistics(parse_data_info(weights.data, weights.path), rows, window, read_history)
    return weights._replace(data=info.to_json())


def update_target_statistics(
    info: DataInfo, rows: Frame, window: TrainingWindow, read_history: Callable[[], Frame] | None
) -> DataInfo:
    """Add the `rows` of the partitions that no ancestor was trained on to a model's target statistics.

    The earlier labels of a rewritten partition are unknown and cannot be subtracted. The caller then passes
    `read_history`, and all of its rows are counted again.
    """
    if get_statistics(info) is None:
        return info
    if read_history is not None:
        return count_new_rows(info, read_history(), replaces=True)
    unseen = {value: 1.0 for value in window.fresh if value in window.changes.new}
    return count_new_rows(info, sample_partitions(rows, unseen))


def fit_unless_interrupted(config: Config, rows: Any, **options: Any) -> TrainedModel:
    """Call `fit_from_config`, and raise instead of returning an unfinished model."""
    overrides = dict(options.pop("overrides", {}))
    if (options | overrides).get("weights") is None:
        # A version scores only rows that are later than its own, which find no period's statistics.
        spec = overrides.get("spec") or config.resolve_spec()
        overrides["spec"] = replace(spec, period_statistics=bool(spec.period_statistics))
    options.setdefault("source", SettingSource("retraining", __name__))
    try:
        model = fit_from_config(config, rows, overrides=overrides, **options)
    except EncoderLoadError as e:
        raise EncoderLoadError(
            f"Training from scratch needs the pretrained model's own files. {e} The registry's versions are unchanged."
        ) from e
    stop = get_stop_request()
    if stop.signal is None:
        stop.raise_if_aborted()
    if stop.is_set or model.stop_reason == INTERRUPTED:
        raise KeyboardInterrupt
    return model


def _without_default_bagging(config: Config) -> Config:
    """Train one network unless the user asks for more, because every later run would fine-tune them all."""
    model = config.model
    if model.name != "tabular" or model.weights is not None or config.training.settings.effort == "best":
        return config
    return replace(config, model=replace(model, args={"bags": 1, **model.args}))


def has_architecture_changed(config: Config, parent_version: Version) -> bool:
    """Return whether the configured network or features differ from those of `parent_version`."""
    before = complete_stored_config(parent_version.about["config"])
    now = to_stored_form(config)
    sections = ("model", *HISTORY_TASKS)
    has_other_shape = any(before["data"].get(key) != now["data"].get(key) for key in SHAPE_KEYS)
    return has_other_shape or any(before.get(section) != now.get(section) for section in sections)


def has_effort_changed(config: Config, parent_version: Version) -> bool:
    """Return whether `training.effort` differs from that of `parent_version` in a way that changes the model."""
    before = complete_stored_config(parent_version.about["config"])["training"].get("effort", "default")
    efforts = {before, config.training.settings.effort}
    is_one_network = "best" not in efforts and config.model.args.get("bags", 1) == 1
    return len(efforts) > 1 and not is_one_network


def delete_checkpoints(registry: Registry) -> None:
    """Delete a retraining run's checkpoints once its model has been saved in the registry."""
    registry.files.delete(posixpath.join(registry.root, WORK))


def plan_checkpoints(
    config: Config, registry: Registry, parent_version: Version | None, manifest: Manifest, fit_name: str = ""
) -> CheckpointPlan:
    """Plan the checkpoints of one of this run's fits, and delete those of runs with other data or settings."""
    # Credentials may rotate.
    settings = {k: v for k, v in redact(to_full_dict(config)).items() if k not in IGNORED_SECTIONS}
    drop_device_keys(settings)
    data = manifest.to_json() | {"version": None}
    del data["file_ids"]  # the digests cover them
    if not data["splits"]:  # a stored identity lacks the key if no rows are held out
        del data["splits"]
    identity = json.dumps([parent_version and parent_version.name, data, settings], sort_keys=True, default=str)
    folder = posixpath.join(registry.root, WORK)
    digest = _hash_identity(identity)
    for name in list_folder(registry.files, folder):
        if name == digest or _is_same_run(registry.files, posixpath.join(folder, name), identity):
            digest = name
        else:
            inform(log, "deleting the checkpoints of an unfinished run, whose data, settings or release differ")
            registry.files.delete(posixpath.join(folder, name))
    registry.files.mkdirs(posixpath.join(folder, digest))
    registry.files.write_bytes(posixpath.join(folder, digest, IDENTITY), identity.encode())
    own = posixpath.join(folder, digest, fit_name).rstrip("/")
    return replace(build_checkpoint_config(config, own), resume="auto")


def _hash_identity(identity: str) -> str:
    return f"{zlib.crc32(identity.encode()):08x}"


def _is_same_run(files: Files, folder: str, identity: str) -> bool:
    """Return whether a checkpoint folder belongs to this run, although newer keys have changed the run's hash."""
    try:
        *old_data, before = json.loads(files.read_bytes(posixpath.join(folder, IDENTITY)))
    except OSError, ValueError:
        return posixpath.basename(folder) in map(_hash_identity, iter_unstored_identities(identity))
    *data, now = json.loads(identity)
    upgrade_run_settings(before, now)
    for section, keys in now["omitted"].items():  # a key that the stored run lacks counts as omitted
        if section not in IGNORED_SECTIONS:  # whose keys would all seem new, although their omission selects a policy
            newer = {key: value for key, value in keys.items() if key not in before.get(section, {})}
            before["omitted"][section] = before["omitted"].get(section, {}) | newer
    return old_data == data and complete_stored_config(before) == complete_stored_config(now)

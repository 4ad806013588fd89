"""The resolved values that a checkpoint stores, so that resuming does not depend on today's rules.

A checkpoint also stores the user's settings. If these are unchanged, its values replace those that the rules choose.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._base.codec.annotations import list_config_keys
from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.omissions import list_omitted
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import CALLBACKS, SCHEMA
from sparkdl.config.settings import IGNORED_ON_RESUME, Settings, describe_hyperparameter_changes
from sparkdl.data.spec import DataSpec, list_unset_options
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.nn.codec import decode_layer, decode_loss, encode
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training
from sparkdl.train.local_steps import LocalStepPolicy

FORMAT_VERSION = 1
BY_EPOCHS = ("training.epochs", "schedule", "callbacks", "finisher")  # the values that follow from the user's epochs


def describe_given(spec: DataSpec, given: FitComponents, settings: Settings) -> dict[str, Any]:
    """Describe the user's settings without any default. `settings` holds all of them, flattened."""
    options = [name for name in list_omitted(given.training) if name not in ("epochs", "precision")]
    return {
        "settings": settings | {"omitted": [*list_unset_options(spec), *options]},
        "epochs": given.training.epochs or 0,
        "callbacks": sorted(type(each).__name__ for each in given.callbacks if type(each) in CALLBACKS.values()),
    }


def build_record(given: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the checkpoint's entry for the results of `describe_given` and `export_values`."""
    return {"format_version": FORMAT_VERSION, "given": given, "values": values}


def find_stored_values(record: Mapping[str, Any] | None, given: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return the checkpoint's values that still apply, or None if the user's settings differ or it has no record.

    The user may change the epochs and the callbacks. The rules then derive the dependent values again.
    """
    if record is None or given is None or record["format_version"] > FORMAT_VERSION:
        return None
    before = record["given"]
    if before is None:  # the record holds only what the checkpoint's tensors depend on
        return dict(record["values"])
    if describe_hyperparameter_changes(before["settings"], given["settings"]):
        return None
    outdated = [] if before["epochs"] == given["epochs"] else list(BY_EPOCHS)
    if before["callbacks"] != given["callbacks"]:
        outdated.append("callbacks")
    return {name: value for name, value in record["values"].items() if name not in outdated}


@dataclass(frozen=True)
class RuleValues:
    """The parts of a fit that the rules have chosen.

    Attributes:
        fit_spec: The network and the hyperparameters, before the cluster adapts them.
        callbacks: The user's callbacks and the default ones.
        given: The components that the user has set.
        chooses_network: Whether the rules have built the network from a name.
    """

    fit_spec: FitSpec
    callbacks: Sequence[Callback]
    given: FitComponents
    chooses_network: bool

    def export_values(self) -> dict[str, Any]:
        """Return the values as JSON data. A custom class is left out, because only the user can have chosen it."""
        fit_spec = self.fit_spec
        parts = {"callbacks": (self._list_default_callbacks(), tuple[Callback, ...])}
        for name, key in list_config_keys(Training).items():
            if name == "epochs" or f"training.{name}" not in IGNORED_ON_RESUME:
                parts[f"training.{name}"] = getattr(fit_spec.training, name), key.kind
        for name in ("optimizer", "schedule"):
            if getattr(self.given, name) is None:
                parts[name] = getattr(fit_spec, name), SECTIONS[name]
        values: dict[str, Any] = {"local_steps": fit_spec.local_steps._asdict()}
        for name, (value, kind) in parts.items():
            with suppress(NotSerializableError):
                values[name] = SCHEMA.dump(value, kind)
        with suppress(ValueError):
            if self.chooses_network:
                values["net"] = encode(fit_spec.model.net)
            if self.given.loss is None:
                values["loss"] = encode(fit_spec.model.loss)
        return values

    def restore_values(self, stored: Mapping[str, Any]) -> RuleValues:
        """Replace the values that differ from a checkpoint's."""
        current = self.export_values()
        changed = {name: stored[name] for name in current if stored.get(name, current[name]) != current[name]}
        fit_spec = self.fit_spec
        keys = {name: key for name, key in list_config_keys(Training).items() if f"training.{name}" in changed}
        options = {name: SCHEMA.convert_argument(keys[name].kind, changed[f"training.{name}"], name) for name in keys}
        parts: dict[str, Any] = {"training": replace(fit_spec.training, **options)}
        for name in changed.keys() & {"optimizer", "schedule"}:
            parts[name] = SCHEMA.convert_argument(SECTIONS[name], changed[name], name)
        if "local_steps" in changed:
            parts["_local_steps"] = LocalStepPolicy(**changed["local_steps"])
        model = fit_spec.model
        if "net" in changed:
            model = replace(model, net=decode_layer(changed["net"]))
        if "loss" in changed:
            model = replace(model, loss=decode_loss(changed["loss"]))
            parts["metrics"] = replace(fit_spec.metrics, loss=model.loss)
        callbacks = self._restore_callbacks(changed["callbacks"]) if "callbacks" in changed else self.callbacks
        return replace(self, fit_spec=replace(fit_spec, model=model, **parts), callbacks=callbacks)

    def _list_default_callbacks(self) -> list[Callback]:
        return [each for each in self.callbacks if not any(each is own for own in self.given.callbacks)]

    def _restore_callbacks(self, stored: Any) -> Sequence[Callback]:
        """Put the stored callbacks where the recipe has its own, before or after those of the user."""
        restored = SCHEMA.convert_argument(tuple[Callback, ...], stored, "callbacks")
        own = self.given.callbacks
        return (*own, *restored) if own and self.callbacks[0] is own[0] else (*restored, *own)

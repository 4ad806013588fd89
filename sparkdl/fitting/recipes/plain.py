"""The recipe of a network that the user brings or names."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sparkdl._base.sources import Decision, SettingSource
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.text.encoders import list_finetuned_encoders
from sparkdl.config.choices import ModelConfig
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec, set_default_category_count
from sparkdl.fitting.defaults import networks, scaling
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.plan.networks import build_network
from sparkdl.fitting.recipes.base import Choice, Origin, Recipe
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.fitting.run.batch_norm import settle_statistics
from sparkdl.fitting.run.finishing import FinishedLoop, Finisher, assess
from sparkdl.fitting.run.shrinkage import shrink_and_assess
from sparkdl.fitting.shards import arrays
from sparkdl.guesses.allowed import ANY_NETWORK, Guess, Guesses
from sparkdl.guesses.reading import describe_arrays
from sparkdl.nn import Reshape, Sequential
from sparkdl.nn.zoo.families import CLICK_NETWORKS, PIXEL_NETWORKS, SEQUENCE_NETWORKS, TABLE_NETWORKS, get_image_side
from sparkdl.read.source.base import Source
from sparkdl.tasks.registry import get_task
from sparkdl.train.config import Training
from sparkdl.train.interrupt import INTERRUPTED


@dataclass(frozen=True)
class PlainRecipe(Recipe):
    """Trains `net`, a layer or a builder function, whose `name` is set if it comes from the model zoo.

    `reads_tokens` says that the user has given the network a vocabulary.
    """

    net: Any
    name: str | None
    reads_tokens: bool = False

    operations = frozenset({"large batches", "ensembles", "distillation", "architecture search"})
    chooses_epochs = False

    @property
    def guesses(self) -> Guesses:
        readers: dict[Guess, Sequence[str]] = {
            "text": ["mlp"],
            "kinds": TABLE_NETWORKS,
            "integer codes": CLICK_NETWORKS,
        }
        return ANY_NETWORK | {guess for guess, names in readers.items() if self.name in names}

    @property
    def chooses_network(self) -> bool:
        return self.name is not None

    def name_rule(self, spec: DataSpec) -> SettingSource:
        return choose_input_recipe(spec).name_rule(spec)

    def fill_preprocessing(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if self.name in SEQUENCE_NETWORKS and spec.columns:  # tokens that occur once train the embedding of new ones
            return set_default_category_count(spec, 2)
        return spec

    def takes_images(self, spec: DataSpec) -> bool:
        return get_image_side(self.name) is not None or len(spec.shape or ()) == 3

    def describe_arrays(self, spec: DataSpec, source: Source, known: DataInfo | None) -> DataSpec:
        if getattr(self.net, "is_imported", False):  # the import has fixed the inputs
            return spec
        return describe_arrays(spec, source, known, self.name, self.reads_tokens)

    def profile_inputs(self, shards: Shards, backend: Backend) -> None:
        arrays.add_profile(shards, backend)

    def follows_network_rules(self, training: Training, spec: DataSpec, is_warm_start: bool) -> bool:
        has_own_rules = any(kind.is_fine_tuned for kind in select_pretrained(spec.columns).values())
        return not has_own_rules and networks.is_followed(training, self.name is not None, is_warm_start)

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        if not list_finetuned_encoders(info):
            return given
        return choose_input_recipe(info).fill_defaults(build_network(self.net, info, 1), info, given)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        target = info.target_shape
        if self.name in PIXEL_NETWORKS and len(target) == 3:  # the outputs are counted per pixel
            return lambda shape, _: self.net(shape, target[2])
        if self.name in PIXEL_NETWORKS and len(target) == 2 and not info.classes:
            return lambda shape, _: Sequential([self.net(shape, 1), Reshape(shape[:2])])
        if self.name in SEQUENCE_NETWORKS and info.spec.reading.skips_padding:
            config = getattr(self.net, "__self__", ModelConfig(self.name))
            # A file of weights does not say whether its network was masked.
            has_bare_weights = origin.is_warm_start and origin.data is None
            if info.spec.pad and not has_bare_weights:
                config = replace(config, args={"padding": "leading", **config.args})
            finish = get_task(info).adapt_sequence_network
            return lambda shape, outputs: finish(config.build_network(shape, outputs))
        return self.net

    def choose(
        self, info: DataInfo, origin: Origin, constraints: Constraints, follow: Callable[[Recipe], Choice]
    ) -> Choice:
        choice = follow(self)
        is_followed = self.follows_network_rules(constraints.given.training, info.spec, origin.is_warm_start)
        is_followed &= constraints.suits_large_batches
        if is_followed:
            shrinks = networks.shrinks_outputs(info, constraints, origin.is_warm_start)
            choice = choice._replace(finisher=NetworkFinisher(shrinks))
        return _scale_inputs(choice, origin, constraints, is_followed)


@dataclass(frozen=True)
class NetworkFinisher(Finisher):
    """Post-training step that re-estimates BatchNorm's running statistics.

    If `shrinks` is true, it also corrects the overconfident outputs of a network that was trained on few rows.
    """

    shrinks: bool

    def export_values(self) -> dict[str, Any]:
        return {"shrinks": self.shrinks}

    def restore_values(self, values: Mapping[str, Any]) -> Finisher:
        return replace(self, shrinks=values.get("shrinks", self.shrinks))

    def describe(self) -> list[str]:
        return ["then a check for overfitting"] if self.shrinks else []

    def finish(self, model: TrainedModel, loop: FinishedLoop) -> TrainedModel:
        if model.stop_reason == INTERRUPTED:
            return model
        loop.keep(model)
        finished = model if loop.freeze else settle_statistics(model, loop.fit_spec, loop.shards, loop.backend)
        complete = shrink_and_assess if self.shrinks and model.stop_reason is None else assess
        return complete(finished, loop, is_changed=finished.params is not model.params)


def _scale_inputs(choice: Choice, origin: Origin, constraints: Constraints, is_followed: bool) -> Choice:
    """Bring the inputs of a new model to unit scale, or warn if they stay far from it."""
    fit_spec = choice.fit_spec
    info = scaling.scale_pixel_arrays(fit_spec.info) if origin.data is None else fit_spec.info
    scales = None if info is not fit_spec.info else scaling.find_scales(info, fit_spec.model)
    is_open = origin.data is None and scaling.is_scaling_omitted(info.spec)
    is_new = is_open and is_followed and not origin.is_warm_start and origin.resumed_networks is None
    if origin.data is None and origin.scaling is not None and scaling.keeps_stored_scaling(info.spec):
        info = replace(info, preprocess=replace(origin.scaling, dtype=info.spec.dtype))
    elif scales is not None and is_new and scaling.is_worth_scaling(scales, constraints):
        info = scaling.standardize(info, fit_spec.model, scales)
    elif warning := scaling.explain_far_inputs(info, scales):
        choice = choice._replace(warnings=[warning])
    decisions = [*choice.decisions, Decision(scaling.SOURCE, {"data.standardize": info.has_default_scaling or None})]
    return choice._replace(fit_spec=replace(fit_spec, info=replace(info, profile=None)), decisions=decisions)

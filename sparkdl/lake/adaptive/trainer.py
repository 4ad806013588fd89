"""One run of the adaptive policy: score the stored networks on the new partitions, train them, and check the result.

The policy escalates from short updates to a rehearsal of the last fit's recipe, and then to a fit from scratch.
"""

from __future__ import annotations

import logging
import posixpath
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Label
from sparkdl.api.model import TrainedModel
from sparkdl.columns.text.encoders import EncoderLoadError
from sparkdl.config import Config
from sparkdl.errors import ConfigError
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.lake.adaptive.categories import CategoryHistory
from sparkdl.lake.adaptive.mixture import FAST_SCORES, MIXTURES, NETWORKS, choose_mixture, mix, update_scores
from sparkdl.lake.adaptive.novelty import Novelty, find_novelty
from sparkdl.lake.adaptive.refit import LastRefit, has_model_changed
from sparkdl.lake.adaptive.rehearsal import reads_signals
from sparkdl.lake.adaptive.rows import RunRows, open_rows
from sparkdl.lake.adaptive.state import AdaptiveState, read_state
from sparkdl.lake.adaptive.update import Updater, can_mix
from sparkdl.lake.partitions.rows import sample_partitions
from sparkdl.lake.promotion.gate import PromotionVerdict, check_safety, choose_metric
from sparkdl.lake.promotion.new_classes import ClassRecall, list_new_classes, measure_recalls
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.phases import PhaseTimer
from sparkdl.lake.run.policy import is_given
from sparkdl.lake.run.selection import RetrainingDataSource, Selection
from sparkdl.lake.run.threshold import ThresholdHeir
from sparkdl.lake.run.warm_start import fit_unless_interrupted, load_version, plan_checkpoints, update_target_statistics
from sparkdl.storage.files import Files
from sparkdl.train import FitSpec
from sparkdl.train.callbacks.progress import Progress

log = logging.getLogger(__name__)

SAFETY_CONFIDENCE = 0.05  # a candidate is rejected if it is worse with a probability of 95 %
REFIT_CONFIDENCE = 0.2  # a fit from scratch loses to an update if it is worse with a probability of 80 %
KEPT_RECALL = 0.8  # it also loses with a lower share of the update's recall of new classes


@dataclass(frozen=True)
class AdaptedModel:
    """A candidate, the state for the next run, and the reason why the candidate was fitted from scratch, if it was."""

    model: TrainedModel
    state: AdaptiveState
    refit_reason: str | None = None

    def write(self, files: Files, folder: str) -> None:
        """Save the model and the state into a version's folder."""
        # The verdict describes the slow network, not the average.
        model = self.model if self.state.networks is None else replace(self.model, verdict=None)
        model.save(posixpath.join(folder, "model"))
        replace(self.state, categories=self.state.categories.drop_rare(model.data)).write(files, folder)

    def describe(self) -> dict[str, Any]:
        """Describe the training for the run record."""
        shares = dict(zip(NETWORKS, choose_mixture(self.state.scores).round(3).tolist(), strict=True))
        return {"refit": self.refit_reason, "mixture": None if self.state.networks is None else shares}


class AdaptiveTrainer:
    """Trains the candidate of one run, starting from the version `parent` and its `model`, if there is one.

    Attributes:
        start: The model to update, or None if the run must fit from scratch.
    """

    def __init__(
        self,
        config: Config,
        registry: Registry,
        lake: RetrainingDataSource,
        phases: PhaseTimer,
        parent: Version | None,
        model: TrainedModel | None,
    ) -> None:
        self._config = config
        self._registry = registry
        self._lake = lake
        self._phases = phases
        self._parent = parent
        self._state = None if parent is None else read_state(registry.files, parent)
        is_comparable = model is not None and model.data.spec.label == config.data.spec.label
        model = model and model.with_threshold(None)  # so that updates and fits from scratch compete on equal terms
        self.start = model if parent and is_comparable and not has_model_changed(config, parent) else None
        self._novelty: tuple[RunRows, Novelty] | None = None
        self._opened: tuple[Selection, RunRows] | None = None

    def measure_recalls(
        self, selection: Selection, model: TrainedModel, labels: Sequence[Label]
    ) -> tuple[ClassRecall, ...]:
        """Measure a candidate's recall of the classes `labels`, on held-out rows or else on new training rows."""
        rows = self._open(selection, model)
        return measure_recalls(model, labels, rows.holdout, rows.sample) if labels else ()

    def train_and_check(
        self, selection: Selection, production: TrainedModel | None, heir: ThresholdHeir
    ) -> tuple[AdaptedModel, PromotionVerdict]:
        """Train the candidate, and check it on held-out rows.

        Raises:
            KeyboardInterrupt: If Ctrl-C stopped the training. See `fit` for other errors.
        """
        candidate = self._train(selection)
        self._phases.begin("evaluate", "evaluating the new version")
        rules = self._config.evaluation
        if not is_given(self._config, "evaluation.confidence"):
            rules = replace(rules, confidence=SAFETY_CONFIDENCE)
        # Another task has another metric, and a version cannot read a column whose type it never saw.
        champion = production
        numbers = () if selection.report.profile is None else selection.report.profile.kinds.numbers
        untyped = () if self._state is None else self._state.refit.untyped
        if production is not None and (
            production.bound_task.primary_metric != candidate.model.bound_task.primary_metric
            or {*untyped} & {*self._list_filled_columns(selection)} - {*numbers}
        ):
            champion = None
        rows = self._open(selection, candidate.model)
        candidate = replace(candidate, model=heir.apply(candidate.model, rows.holdout))
        verdict = check_safety(
            candidate.model,
            champion,
            rows.holdout,
            rules,
            older=rows.older,
            fresh=selection.window.fresh,
            recent=selection.window.holdout,
            is_replacement=production is not None,
            adds_class=self._novelty is not None and self._novelty[1].has_new_class,
        )
        return candidate, verdict

    def _train(self, selection: Selection) -> AdaptedModel:
        state = self._state
        if self.start is None:
            if self._parent is None:
                return self._refit(selection, None, "there is no version to start from")
            return self._refit(selection, None, "the features, the network or the loss have changed")
        if state is None:
            return self._refit(selection, None, "the previous version has no adaptive state")
        if misfit := self._find_misfit(selection, self.start):
            return self._refit(selection, state, misfit)
        rows = self._open(selection, self.start)
        new = sample_partitions(rows.train, dict.fromkeys(rows.fresh, 1.0))
        categories = state.categories.add(self.start.data, new, len(selection.window.changes.new))
        categories = categories.recount_rare(self.start.data, rows.train)
        state = replace(state, scores=self._score_mixtures(selection, state, rows), categories=categories)
        read_history = partial(selection.read_history, self._lake) if selection.rewritten else None
        counted = update_target_statistics(self.start.data, rows.train, selection.window, read_history)
        has_new_class = self._examine(selection, self.start).has_new_class
        rehearses = has_new_class or (bool(state.refit.epochs) and reads_signals(self.start))
        updated = self._update(selection, replace(self.start, data=counted), state, rows, "", rehearses)
        return self._consider_refit(selection, state, updated, self.start if has_new_class else None)

    def _consider_refit(
        self, selection: Selection, state: AdaptiveState, updated: AdaptedModel, lacking: TrainedModel | None
    ) -> AdaptedModel:
        """Train a model from scratch if that is due, and return the better of that model and the `updated` one.

        `lacking` is the model from before the update if the new rows have a new class, and otherwise None.
        """
        assert selection.report.profile is not None
        stale = state.categories.list_stale_columns(updated.model.data)
        reason = state.refit.find_reason(selection.report.profile, _count_rows(selection), stale)
        new = [] if lacking is None else list_new_classes(updated.model, lacking)
        recalls = self.measure_recalls(selection, updated.model, new)
        is_missed = any(each.is_missed for each in recalls)
        if reason is None and is_missed and not state.refit.wait:
            reason = "an update has not learned a new class"
        if reason is None:
            refit = replace(state.refit, wait=max(0, state.refit.wait - 1))
            return replace(updated, state=replace(updated.state, refit=refit))
        try:
            refitted = self._refit(selection, state, reason, stale)
        except EncoderLoadError as e:
            inform(log, "Keeping the updated model. A fit from scratch is due (%s), but fails: %s", reason, e.__cause__)
            return updated
        found = self.measure_recalls(selection, refitted.model, new)
        if _count_hits(found) < KEPT_RECALL * _count_hits(recalls):
            objection = "it finds fewer rows of a new class"
        else:
            objection = self._find_objection(selection, refitted.model, updated.model)
        if not objection:
            return refitted
        log.info("keeping the updated model instead of the one from scratch: %s", objection)
        return replace(updated, state=replace(updated.state, refit=state.refit.postpone()))

    def _find_objection(self, selection: Selection, model: TrainedModel, other: TrainedModel) -> str:
        """Return the held-out comparison as text if `model` is probably worse than `other`, or else ""."""
        rules = replace(self._config.evaluation, confidence=REFIT_CONFIDENCE, floor=None, forgetting=None, margin=0.0)
        holdout = self._open(selection, model).holdout
        verdict = check_safety(
            model, other, holdout, rules, fresh=selection.window.fresh, recent=selection.window.holdout
        )
        return str(verdict) if verdict.reasons and verdict.score.champion is not None else ""

    def _refit(
        self, selection: Selection, state: AdaptiveState | None, reason: str, stale: list[str] | None = None
    ) -> AdaptedModel:
        """Fit a new model on the whole history. The vocabularies of the `stale` columns omit forgotten values."""
        self._phases.begin("read", f"training from scratch, because {reason}" if self._parent else "")
        categories = CategoryHistory() if state is None else state.categories
        is_read = selection.history == selection.window.train and self.start is None
        rows = selection.rows.train if is_read else selection.read_history(self._lake)
        tasks = list[FitSpec]()

        def on_start(fit_spec: FitSpec) -> None:
            self._phases.begin("train")
            tasks.append(fit_spec)

        spec = self._config.resolve_spec()
        if self.start is not None and (trained := self.start.data.spec).label_tasks:  # each output keeps its meaning
            classes = {**trained.label_classes, **spec.label_classes}
            spec = replace(spec, label_tasks={**trained.label_tasks, **spec.label_tasks}, label_classes=classes)
        model = fit_unless_interrupted(
            self._config,
            rows,
            overrides={"spec": spec} if spec.label_tasks else {},
            value_counts=categories.get_counts(stale or ()),
            weights=self._config.model.weights,
            checkpoints=self._plan_checkpoints(selection, "", "refit"),
            callbacks=[self._phases.progress],
            on_start=on_start,
        )
        (task,) = tasks
        refit = LastRefit.from_fit(task, model, selection.report.statistics, _count_rows(selection))
        remembered = self._open(selection, model)
        scores = np.zeros(len(MIXTURES)) if state is None else state.scores
        state = AdaptiveState(None, scores, categories.restart(model.data, remembered.train), refit)
        if reads_signals(model) or not can_mix(self._config.training, self._config.strategy, model):
            return AdaptedModel(model, state, reason)
        updated = self._update(selection, model, state, remembered, "refit-", rehearses=False)
        # Plain steps can undo the recipe of deep networks. The table model trains with such steps anyway.
        if refit.recipe is not None and self._find_objection(selection, updated.model, model):
            return AdaptedModel(model, replace(state, networks=np.stack([model.params] * len(NETWORKS))), reason)
        return replace(updated, refit_reason=reason)

    def _update(
        self,
        selection: Selection,
        model: TrainedModel,
        state: AdaptiveState,
        rows: RunRows,
        prefix: str,
        rehearses: bool,
    ) -> AdaptedModel:
        """Train the networks briefly on the remembered partitions. `prefix` names the checkpoints."""
        # An update's verdict would describe one of several networks on its training rows. The run evaluates the result.
        self._phases.begin("train", "updating the model with recent partitions", shows_verdicts=False)
        updater = Updater(
            self._config,
            rows.train,
            rows.sizes,
            rows.fresh,
            state.refit,
            state.categories.get_counts(),
            (lambda _: None) if rows.is_local else partial(self._plan_checkpoints, selection, prefix),
            Progress(quiet=True) if rows.is_local else self._phases.progress,
        )
        if rehearses:
            return AdaptedModel(updater.rehearse(model, _count_rows(selection)), replace(state, networks=None))
        if not can_mix(self._config.training, self._config.strategy, model):
            return AdaptedModel(updater.update_single(model), replace(state, networks=None))
        networks = np.stack([model.params] * len(NETWORKS)) if state.networks is None else state.networks
        slow, networks = updater.update_networks(model, networks)
        return AdaptedModel(mix(slow, networks, choose_mixture(state.scores)), replace(state, networks=networks))

    def _score_mixtures(self, selection: Selection, state: AdaptiveState, rows: RunRows) -> Array:
        """Score the mixtures of the networks that were in production when the new partitions arrived."""
        if selection.lasting:
            return FAST_SCORES
        window = selection.window
        arrived = [value for value in window.changes.new if value in rows.fresh and value not in window.late]
        if not arrived or state.networks is None:
            return state.scores
        try:
            while (version := self._find_version_before(selection, arrived[0])) is None and len(arrived) > 1:
                del arrived[0]  # it arrived before the first version
        except ConfigError:
            question(log, "Increase registry.keep to at least lake.label_delay, so that recent changes are followed")
            return state.scores
        if version is None or has_model_changed(self._config, version):
            return state.scores
        then = state if version == self._parent else read_state(self._registry.files, version)
        if then is None or then.networks is None:
            return state.scores
        model = self.start if version == self._parent else load_version(self._config.data, version)
        assert model is not None
        metric = choose_metric(model, self._config.evaluation)
        evaluation = version.about["evaluation"]
        recorded = evaluation["score"]["challenger"] if evaluation["metric"] == metric.name else None
        usual = recorded if isinstance(recorded, float) else None  # NaN is stored as text
        return update_scores(state.scores, model, then.networks, rows.sample, arrived, metric, usual)

    def _find_version_before(self, selection: Selection, value: str) -> Version | None:
        """Return the latest ancestor whose labels do not overlap those of a partition, or raise if it was pruned."""
        version = self._parent
        if self._config.lake is None or not self._config.lake.label_delay:
            return version
        to_key = selection.listing.to_sort_key
        while version is not None and to_key(version.about["as_of"]) >= to_key(value):
            version = None if version.parent is None else self._registry.version(version.parent)
        return version

    def _find_misfit(self, selection: Selection, model: TrainedModel) -> str | None:
        """Return why the new rows need a fit from scratch, such as a new size or tag, or None if they do not."""
        if filled := self._list_filled_columns(selection):
            return f"{filled[0]} is no longer empty"
        return self._examine(selection, model).misfit

    def _examine(self, selection: Selection, model: TrainedModel) -> Novelty:
        rows = self._open(selection, model)
        if self._novelty is None or self._novelty[0] is not rows:
            self._novelty = rows, find_novelty(model, rows.sample, self._config.data.spec)
        return self._novelty[1]

    def _list_filled_columns(self, selection: Selection) -> list[str]:
        profile = selection.report.profile
        return [] if self._state is None or profile is None else self._state.refit.list_filled_columns(profile)

    def _open(self, selection: Selection, model: TrainedModel) -> RunRows:
        if self._opened is None or self._opened[0].window != selection.window:
            self._opened = selection, open_rows(self._config, selection, model, is_first=self._parent is None)
        return self._opened[1]

    def _plan_checkpoints(self, selection: Selection, prefix: str, name: str) -> CheckpointPlan:
        return plan_checkpoints(self._config, self._registry, self._parent, selection.manifest, prefix + name)


def _count_hits(recalls: Sequence[ClassRecall]) -> float:
    return sum(each.recall * each.rows for each in recalls)


def _count_rows(selection: Selection) -> int:
    """Count the rows of all partitions that were ever trained on. Unknown counts are taken to be typical."""
    known = [p.rows for p in selection.manifest.partitions if p.rows is not None]
    return round(statistics.mean(known) * len(selection.manifest.partitions))

"""Passing the production version's decision threshold on to a candidate."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from sparkdl.api.inspection.thresholds import choose_threshold
from sparkdl.api.model import TrainedModel
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.promotion.gate import PromotionVerdict

MIN_POSITIVE_ROWS = 50  # with fewer, a new value is noisier than the old one is stale


@dataclass
class ThresholdHeir:
    """Transfers the production model's decision threshold to a candidate, and collects any warnings and failures."""

    production: TrainedModel | None
    warnings: list[str] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)

    def apply(self, model: TrainedModel, holdout: Any) -> TrainedModel:
        """Return the candidate `model` with the production model's positive class and decision threshold.

        If that threshold was tuned for a precision, recall or cost goal, it is tuned again on the `holdout` rows,
        unless these are None.
        """
        if self.production is None:
            return model
        old = self.production.data.threshold
        data = model.data.inherit_decisions(self.production.data)
        model = replace(model, data=replace(data, threshold=None))
        if old is None:
            return model
        label = None if old.positive is None else self.production.scorer.classes[old.positive]
        try:
            new = model.with_threshold(old.value, positive=label).data.threshold
        except ConfigError:
            self.reasons.append("the production version's threshold does not apply to its predictions")
            return model
        assert new is not None
        kept = replace(old, positive=new.positive)
        is_tuned = kept.has_goal and holdout is not None
        try:
            chosen = choose_threshold(model.evaluate, holdout, kept, MIN_POSITIVE_ROWS) if is_tuned else kept
        except DataError as e:
            cause = str(e).partition(". ")[0].rstrip(".")  # the advice that follows is for callers of `with_threshold`
            self.warnings.append(f"the threshold stays at {old.value:.4g}, and may miss its goal (holdout: {cause})")
            chosen = kept
        return replace(model, data=replace(model.data, threshold=chosen))

    def amend(self, verdict: PromotionVerdict) -> PromotionVerdict:
        """Return the promotion verdict with the warnings and rejection reasons from `apply` added."""
        reasons = (*verdict.reasons, *self.reasons)
        return replace(verdict, reasons=reasons, warnings=(*verdict.warnings, *self.warnings))

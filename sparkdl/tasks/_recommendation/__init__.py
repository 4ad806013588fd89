"""Recommendation from implicit feedback: each user's best items in the catalog, given their events."""

from sparkdl.tasks._recommendation.spec import Interactions
from sparkdl.tasks._recommendation.task import Recommendation

__all__ = ["Interactions", "Recommendation"]

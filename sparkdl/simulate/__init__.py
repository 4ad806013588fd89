"""A discrete-event simulator of training strategies on clusters of any size, using the real collective schedules."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.simulate.base import SimulatedStrategy

export_lazily(__name__)

__all__ = ["SimulatedStrategy"]

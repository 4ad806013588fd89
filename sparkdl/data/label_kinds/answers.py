"""Labels that are the answers of a language model."""

from __future__ import annotations

from sparkdl.data.label_kinds.base import LabelProfile
from sparkdl.data.label_kinds.numbers import Numbers
from sparkdl.data.spec import GENERATION, DataSpec
from sparkdl.data.tabular.kinds.base import Role


class Answers(Numbers):
    """Texts or messages, which the feature's kind `Chat` joins with their prompts. The stored labels count tokens."""

    task = GENERATION
    modality = "chat"

    def matches(self, profile: LabelProfile) -> bool:
        return profile.modality == self.modality

    def choose_role(self, spec: DataSpec) -> Role | None:
        return "verbatim"

"""The label kind of text generation."""

from __future__ import annotations

from sparkdl.columns.kinds.base import Role
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.labels.base import LabelProfile
from sparkdl.columns.labels.numbers import Numbers
from sparkdl.data.spec import GENERATION, DataSpec


class Answers(Numbers):
    """Labels that are a language model's answers, as texts or chat messages.

    The column kind `Chat` joins each answer with its prompt, so the stored label is only the answer's token count.
    """

    task = GENERATION
    modality = "chat"

    def matches(self, profile: LabelProfile) -> bool:
        return profile.modality == self.modality

    def choose_role(self, spec: DataSpec) -> Role | None:
        is_trimmed = any(kind._reads_whole_text for kind in select_pretrained(spec.columns).values())
        return "text" if is_trimmed else "verbatim"

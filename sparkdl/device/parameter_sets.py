"""Parameters that lie apart in the flat vectors, and that an optimizer treats as one vector."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property

import torch
from torch import Tensor

from sparkdl._base.typing import Segment
from sparkdl.optim.blocks import ParameterSpan


class ParameterSet:
    """Some parameters of a layout, on the device of the tensor `like`."""

    def __init__(self, segments: Sequence[Segment], like: Tensor) -> None:
        self._like = like
        self._sizes = [segment.stop - segment.start for segment in segments]
        self._runs: list[ParameterSpan] = []  # adjacent parameters are one range
        for segment in segments:
            is_adjacent = self._runs and self._runs[-1].stop == segment.start
            start = self._runs.pop().start if is_adjacent else segment.start
            self._runs.append(ParameterSpan(start, segment.stop, False))

    def view(self, vector: Tensor) -> list[Tensor]:
        """Return views that together cover these parameters in a flat vector."""
        return [vector[run.start : run.stop] for run in self._runs]

    def gather(self, vector: Tensor) -> Tensor:
        """Copy these parameters out of a flat vector."""
        return torch.cat(self.view(vector))

    @contextmanager
    def edit(self, vectors: Sequence[Tensor], accepted: Tensor) -> Iterator[list[Tensor]]:
        """Yield copies of these parameters in each vector, and write them back if `accepted` is true."""
        copies = [self.gather(vector) for vector in vectors]
        yield copies
        for vector, changed in zip(vectors, copies, strict=True):
            result = torch.where(accepted, changed, self.gather(vector))
            torch._foreach_copy_(self.view(vector), result.split([run.stop - run.start for run in self._runs]))

    def spread(self, values: Tensor) -> Tensor:
        """Repeat one value per parameter for each of its elements."""
        return values.repeat_interleave(self._counts, output_size=sum(self._sizes))

    def compute_norms(self, gathered: Tensor) -> Tensor:
        """Return for each element of a gathered vector the norm of its parameter."""
        return self.spread(torch.stack(torch._foreach_norm(gathered.split(self._sizes))))

    @cached_property
    def _counts(self) -> Tensor:
        return torch.tensor(self._sizes, device=self._like.device)

"""The saved state of all ranks, which stays on the driver so that each rank receives only the part that it reads."""

from __future__ import annotations

from dataclasses import dataclass, replace

from sparkdl._base.typing import Array, Shape
from sparkdl.distributed.protocol.messages import MessageKind
from sparkdl.distributed.worker.link import DriverConnection


@dataclass(frozen=True)
class RemoteArray:
    """The entry `index` of the driver's state array `name`. Its values are fetched whenever NumPy converts it."""

    driver: DriverConnection
    name: str
    shape: Shape
    index: tuple[int, ...] = ()

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rank: int) -> RemoteArray:
        return replace(self, shape=self.shape[1:], index=(*self.index, range(len(self))[rank]))

    def __array__(self, dtype: object = None, copy: object = None) -> Array:
        return self.driver.request(MessageKind.FETCH, {"name": self.name, "index": self.index}).arrays["values"]

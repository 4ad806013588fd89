"""Types shared by all packages."""

from typing import Any, Protocol

import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]
Shape = tuple[int, ...]
Label = bool | int | float | str


class Segment(Protocol):
    """The name, index range and shape of one parameter tensor within the flat parameter or gradient vector."""

    @property
    def name(self) -> str: ...
    @property
    def start(self) -> int: ...
    @property
    def stop(self) -> int: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def __hash__(self) -> int: ...

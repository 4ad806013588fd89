"""Type aliases shared by all packages."""

from typing import Any

import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]
Shape = tuple[int, ...]
Label = bool | int | float | str

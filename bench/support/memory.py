"""The resident memory of this process, on Linux."""

from __future__ import annotations

import re
from pathlib import Path


def read_megabytes(field: str) -> float:
    """Return this process's current ("VmRSS") or peak ("VmHWM") resident memory."""
    (kib,) = re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))
    return int(kib) / 1024


def reset_peak() -> None:
    """Lower the recorded peak to the current resident memory."""
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")

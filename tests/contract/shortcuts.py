"""Cheaper forms of two steps that tests repeat thousands of times."""

import numpy as np
import pytest

from sparkdl.comm import chooser

__all__ = ["assert_close", "untimed_allreduce"]


@pytest.fixture
def untimed_allreduce(monkeypatch):
    """Let fits use recursive doubling without timing the algorithms first. The other candidates give the same bits."""
    monkeypatch.setattr(chooser, "BUTTERFLIES", ("recursive_doubling",))


def assert_close(actual, expected, rtol, atol):
    """Check finite arrays like `np.testing.assert_allclose`, which takes longer than a small layer's pass."""
    assert actual.shape == expected.shape
    if not (np.abs(actual - expected) <= atol + rtol * np.abs(expected)).all():
        np.testing.assert_allclose(actual, expected, rtol=rtol, atol=atol)

"""Changing a default for one test."""

from contextlib import contextmanager

import pytest

from sparkdl.data.reading import ReadingOptions


def patch_default(monkeypatch, module, name, **values):
    """Replace fields of the named tuple that is the constant `name` of a module."""
    monkeypatch.setattr(module, name, getattr(module, name)._replace(**values))


def patch_options(monkeypatch, options, **values):
    """Change the defaults of the class `ReadingOptions` or `RunOptions`, as if new fits had other values."""
    monkeypatch.setattr(options.__new__, "__defaults__", tuple(options(**values)))


@contextmanager
def read_with(**values):
    """Give the fits of a `with` block these `ReadingOptions`, as an earlier release did."""
    with pytest.MonkeyPatch.context() as patch:
        patch_options(patch, ReadingOptions, **values)
        yield

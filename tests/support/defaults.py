"""Changing a default for one test."""

from sparkdl.defaults.versions import NEWEST_VERSION


def patch_default(monkeypatch, table, **values):
    """Replace values in the newest version of a `VersionTable`."""
    monkeypatch.setitem(table.rows, NEWEST_VERSION, table.rows[NEWEST_VERSION]._replace(**values))

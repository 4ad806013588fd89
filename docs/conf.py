"""Sphinx configuration for `make docs`. The reference pages are generated from the code on each build."""

from __future__ import annotations

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE), str(HERE.parent)]

import reference_pages  # noqa: E402

import sparkdl  # noqa: E402

reference_pages.write(HERE / "reference")

project = "sparkdl"
author = copyright = "the authors of sparkdl"
version = release = sparkdl.__version__
extensions = ["myst_parser", "sphinx_copybutton"]
myst_heading_anchors = 4
myst_url_schemes = ["http", "https"]
# Links to repository files are checked by tests/unit/project/test_readme.py instead.
suppress_warnings = ["myst.xref_missing"]
html_theme = "furo"
html_title = "sparkdl"
html_copy_source = False

"""Render pages in headless Chromium, if it is installed."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

__all__ = ["opened"]

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
OFFLINE = ("--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync")
COMPLAINT = re.compile(r"CONSOLE.*|.*Uncaught.*")


def opened(page: str, folder: Path, width: int = 1280) -> str:
    """Return the page's DOM after its scripts have run, and assert an empty console. Skip without a browser."""
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        pytest.skip("no Chromium")
    file = folder / "page.html"
    file.write_text(page, "utf-8")
    options = ["--headless", "--disable-gpu", "--enable-logging=stderr", f"--window-size={width},900", *OFFLINE]
    options += ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium refuses to start as root otherwise
    options += ["--virtual-time-budget=3000", f"--user-data-dir={folder / 'browser'}", "--dump-dom", file.as_uri()]
    done = subprocess.run([browser, *options], capture_output=True, text=True, timeout=240, check=False)
    assert not COMPLAINT.findall(done.stderr)
    return done.stdout

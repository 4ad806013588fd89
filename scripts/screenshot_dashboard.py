"""Regenerate docs/images/dashboard.png from a fit on two local Spark workers. Needs Chromium and an idle machine."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PICTURE = ROOT / "docs" / "images" / "dashboard.png"
WINDOW = "1280,1004"  # ends below the Workers panel
OFFLINE = ("--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run")


def train(model: Path) -> None:
    """Train the README's job, with one more metric so that the charts fill two rows."""
    lines = (ROOT / "conf/digits-allreduce.toml").read_text().replace('"../', f'"{ROOT}/').splitlines()
    config = model.with_name("job.toml")
    # The results on test rows would come before the charts.
    config.write_text("\n".join(line for line in lines if not line.startswith("test =")))
    command = [sys.executable, "-m", "sparkdl", "train", str(config), "--master", "local[2]"]
    command += ["--set", 'training.metrics=["accuracy", "f1"]', "--output", str(model)]
    subprocess.run(command, cwd=ROOT, check=True)


def take_screenshot(browser: str, page: Path, profile: Path) -> None:
    """Render the page in a headless browser, and save the picture."""
    options = ["--headless", "--disable-gpu", "--hide-scrollbars", "--virtual-time-budget=3000", *OFFLINE]
    options += [f"--user-data-dir={profile}", f"--window-size={WINDOW}", f"--screenshot={PICTURE}"]
    if os.geteuid() == 0:
        options.append("--no-sandbox")  # Chromium does not start as root otherwise
    subprocess.run([browser, *options, page.as_uri()], check=True, capture_output=True, timeout=240)


def main() -> None:
    """Train a model, and take the picture of its report."""
    browser = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if browser is None:
        sys.exit("The screenshot needs chromium, chromium-browser or google-chrome on the PATH. Install one of them.")
    with tempfile.TemporaryDirectory() as folder:
        train(Path(folder, "model"))
        take_screenshot(browser, Path(folder, "model", "report.html"), Path(folder, "browser"))
    print(PICTURE)


if __name__ == "__main__":
    main()

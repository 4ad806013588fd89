"""Record a release in tests/golden/releases/COMMIT, by running today's scenarios with that commit's package.

    .venv/bin/python -m tests.support.record_release COMMIT [PART ...]

Only missing records are written, so the same command adds a new scenario to an earlier release.

Each part has its scenarios in tests/support (see PARTS), and later code must:

files       Predict the same with the models, and continue the checkpoints and registries.
served      Predict the same with further models, such as those of images.
defaults    Continue the checkpoint of a fit without settings, from 0.6.0 on to the release's result.
mlflow      Predict the same with a logged model. The oldest release with MLflow and those from 0.9.0 have this record.
runs        Continue a checkpoint and a tuning journal of each task, to the release's results.
registries  Update a registry of each kind of model that the last release wrote, without its base model.
quality     Have at most 5 % more error on each program. Seeds have a standard deviation of at most 3 %, and noisier
            programs run three or five.
module      Load and resume a PyTorch module.
"""

from __future__ import annotations

import argparse
import logging
import pkgutil
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.history import extract_commit
from tests.support.releases import GOLDEN, VERSION
from tests.support.spark_processes import ROOT, environment

# Each part's function, and the first version that can run it. Later parts read what "files" has written.
PARTS = {
    "files": ("releases:record", (0, 1)),
    "served": ("releases:record_served", (0, 4)),
    "defaults": ("released_defaults:record", (0, 1)),
    "mlflow": ("releases:record_mlflow", (0, 1)),
    "runs": ("released_runs:record", (0, 4)),
    "registries": ("released_registries:record", (0, 7)),
    "quality": ("quality:record", (0, 2)),
    "module": ("releases:record_module", (0, 3)),  # needs PyTorch
}
OUTPUT = "records"


def run_part(part):
    """Record one part. This runs in a process that imports the release, with a scratch working directory."""
    function, since = PARTS[part]
    if since > VERSION:
        return
    logging.getLogger("sparkdl").setLevel(logging.ERROR)
    pkgutil.resolve_name(f"tests.support.{function}")(Path(OUTPUT))
    # An editable installation would supply the modules that the release lacks.
    files = [vars(module).get("__file__") for name, module in sys.modules.items() if name.startswith("sparkdl")]
    foreign = [file for file in files if file and not Path(file).resolve().is_relative_to(ROOT)]
    assert not foreign, f"A release must be recorded with its own code; got {foreign}."


def record_part(part, checkout, folder):
    """Add a part's records to `folder`. A part that fails adds nothing."""
    scratch = checkout.with_name(part)
    output = scratch / OUTPUT
    output.mkdir(parents=True)
    if folder.exists():
        shutil.copytree(folder, output, dirs_exist_ok=True)
    before = {path: path.stat().st_mtime_ns for path in output.rglob("*")}
    program = f"from tests.support.record_release import run_part; run_part({part!r})"
    variables = environment(PYTHONPATH=str(checkout), OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    if subprocess.run([sys.executable, "-c", program], cwd=scratch, env=variables, check=False).returncode:
        sys.exit(f"The part {part} failed. Repeat the command to continue with it.")
    for path in output.rglob("*"):
        if path.is_file() and path.stat().st_mtime_ns != before.get(path):
            target = folder / path.relative_to(output)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, target)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="abbreviated hash of the release, which names its folder")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)} (default: all)")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"a part must be one of {', '.join(PARTS)}; got {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory() as temporary:
        checkout = extract_commit(ROOT, args.commit, Path(temporary, "release"))
        for part in args.parts or PARTS:
            print(f"recording {part}", flush=True)
            record_part(part, checkout, GOLDEN / args.commit)


if __name__ == "__main__":
    main()

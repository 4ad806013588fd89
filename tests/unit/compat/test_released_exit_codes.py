"""Commands exit with the codes that docs/troubleshooting.md states, because schedulers act on them."""

from __future__ import annotations

import pytest

from tests.support.commands import run_command
from tests.support.released_commands import SCORE, write_inputs
from tests.support.releases import GOLDEN, PREVIOUS_RELEASE

# The commands of a scenario run in turn. "./" stands for the folder of `write_inputs`.
SCENARIOS = {
    "usage": [("--version", 0), ("--help", 0), ("", 2), ("trian", 2), ("train --no-such-flag", 2), ("registry", 2)],
    "train": [
        ("train ./train.toml --output ./new", 0),
        ("train ./train.toml --output ./new", 2),
        ("train ./train.toml --output ./new --overwrite", 0),
        ("train ./absent.toml", 2),
        ("train ./train.toml --set training.epocs=2", 2),
        ("train ./train.toml --set training.epochs=-1", 2),
        ("train ./train.toml --set optimizer.name=sgd --set optimizer.lr=1e300", 1),
        ("train --data ./rows.parquet --label absent --output ./other", 3),
        ("train --data ./absent.parquet --label label --output ./other", 3),
        ("train --data ./corrupt.parquet --label label --output ./other", 3),
        ("init --data ./rows.parquet --label label", 0),
    ],
    "tune": [("tune ./tune.toml", 0), ("tune ./tune.toml --set tune.sampler.name=absent", 2)],
    "apply": [
        ("predict ./model ./rows.parquet ./out.parquet", 0),
        ("predict ./model ./rows.parquet ./out.parquet", 2),
        ("predict ./model ./incomplete.parquet ./other.parquet", 3),
        ("predict ./model ./invalid.parquet ./other.parquet", 3),
        ("predict ./model ./invalid.parquet ./other.parquet --skip-invalid", 0),
        ("predict ./absent ./rows.parquet ./third.parquet", 3),
        ("evaluate ./model ./rows.parquet", 0),
        ("evaluate ./model ./incomplete.parquet", 3),
        ("evaluate ./damaged ./rows.parquet", 3),
        ("serve ./damaged --port 0", 3),
        ("serve ./model --port 0 --max-queue 0", 2),
    ],
    "registry": [
        ("registry list ./registry/golden", 0),
        ("registry diff ./registry/golden", 0),
        ("registry show ./registry/golden 9", 2),
        ("registry rollback ./registry/golden", 0),
        ("registry rollback ./registry/golden", 2),
        ("registry list ./absent", 2),
    ],
    "retrain": [
        ("retrain ./lake.toml --as-of 2024-01-04", 0),
        ("retrain ./lake.toml --as-of 2024-01-04", 0),
        ("retrain ./train.toml", 2),
    ],
    "monitor": [(f"{SCORE} 2024-01-04", 0), ("monitor ./lake.toml --as-of 2024-01-04", 0)],
    "drift": [(f"{SCORE} 2024-01-05", 0), ("monitor ./lake.toml --as-of 2024-01-05", 4)],
    "worse_metric": [(f"{SCORE} 2024-01-06", 0), ("monitor ./lake.toml --as-of 2024-01-06", 5)],
    "late_job": [(f"{SCORE} 2024-01-04", 0), ("monitor ./lake.toml --as-of 2024-02-01", 6)],
    "interventions": [
        ("registry pin ./registry/golden", 2),
        ("registry pin ./registry/golden --reason audit", 0),
        ("registry promote ./registry/golden 1 --reason audit", 0),
        ("registry unpin ./registry/golden", 0),
        ("registry accept ./registry/golden 2023-01-01", 2),
        ("erase ./lake.toml --dry-run", 0),
    ],
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_commands_exit_with_the_documented_codes(scenario, tmp_path, spark, monkeypatch):
    monkeypatch.chdir(tmp_path)  # `init` writes to the working directory
    write_inputs(GOLDEN / PREVIOUS_RELEASE, tmp_path)
    for line, expected in SCENARIOS[scenario]:
        try:
            code, output = run_command(*(tmp_path / word if word.startswith("./") else word for word in line.split()))
        except SystemExit as stop:
            code, output = stop.code, ""
        assert code == expected, f"$ sparkdl {line}\n{output}"

"""The generated reference covers the public API."""

import runpy
from pathlib import Path


def test_reference_documents_exports_and_lists_aliases_separately(tmp_path):
    runpy.run_path(str(Path(__file__).resolve().parents[3] / "docs/reference_pages.py"))["write"](tmp_path)
    page = (tmp_path / "python.md").read_text(encoding="utf-8")
    headings = {line.rpartition(".")[2] for line in page.splitlines() if line.startswith("### sparkdl.")}
    assert {"from_onnx", "TimeBudget", "Category", "AUC", "ConfigError"} <= headings
    assert "- **patience**: " in page
    assert "**deprecated" not in page
    assert "### sparkdl.optim.Step\n" not in page
    assert "| `sparkdl.optim.Step` | `StepDecay` |" in (tmp_path / "deprecated.md").read_text(encoding="utf-8")

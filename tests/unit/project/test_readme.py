"""Check the documentation: Python blocks run, TOML blocks are valid configurations and links resolve."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from sparkdl.config import from_dict, load
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, TreeAggregate
from sparkdl.tasks.registry import HISTORY_TASKS
from sparkdl.versions import tomllib

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / name for name in ("README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md")]
PAGES += [ROOT / "CHANGELOG.md", *sorted(ROOT.glob("examples/*.md")), ROOT / "bench" / "README.md"]
PAGES += sorted(page for page in (ROOT / "docs").rglob("*.md") if "reference" not in page.relative_to(ROOT).parts)
FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"(?<!`)\[[^\]\[]*\]\(([^)\s]+)\)")
BASE = {"data": {"train": "x.parquet", "features": ["x"], "label": "y"}, "model": {"name": "mlp"}}


def blocks(text: str, kind: str) -> list[str]:
    """Extract the ```kind code blocks, padded with blank lines so that errors show the page's line numbers."""
    matches = [match for match in FENCE.finditer(text) if match[1] == kind]
    return ["\n" * text.count("\n", 0, match.start(2)) + match[2] for match in matches]


def named(pages: list[Path]) -> list[object]:
    """Pages as parameters of a test."""
    return [pytest.param(page, id=str(page.relative_to(ROOT))) for page in pages]


def pages_with(kind: str) -> list[object]:
    """List the pages that contain code blocks of this kind."""
    return named([page for page in PAGES if blocks(page.read_text(encoding="utf-8"), kind)])


def test_only_marked_blocks_are_found_at_their_lines() -> None:
    text = "# x\n```python run\na = 1\n```\n```python\nb = 2\n```\n```bash\nc\n```\n```python run\nd = 3\n```\n"
    assert blocks(text, "python run") == ["\n\na = 1\n", "\n" * 11 + "d = 3\n"]


@pytest.mark.usefixtures("spark")
@pytest.mark.parametrize("page", pages_with("python run"))
def test_python_blocks_run_in_order_in_one_namespace(
    page: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "data").symlink_to(ROOT / "data")  # blocks read the shipped data and write beside it
    (tmp_path / "conf").symlink_to(ROOT / "conf")
    monkeypatch.chdir(tmp_path)
    namespace: dict[str, object] = {"__name__": "__main__"}
    for block in blocks(page.read_text(encoding="utf-8"), "python run"):
        exec(compile(block, str(page), "exec"), namespace)


@pytest.mark.parametrize("page", pages_with("toml"))
def test_toml_blocks_are_parts_of_configurations(page: Path) -> None:
    for block in blocks(page.read_text(encoding="utf-8"), "toml"):
        table = tomllib.loads(block)
        base = {"data": {"train": "rows"}} if table.keys() & HISTORY_TASKS else BASE
        from_dict(base | table | {"data": base["data"] | table.get("data", {})}, str(page))


@pytest.mark.parametrize("page", named(PAGES))
def test_links_lead_to_files_and_headings(page: Path) -> None:
    text = FENCE.sub("", page.read_text(encoding="utf-8"))
    for link in LINK.findall(text):
        if link.startswith("https://"):
            continue
        path, _, heading = link.partition("#")
        target = page.parent / path if path else page
        assert target.parent.name != "reference", f"{page.relative_to(ROOT)}: {link} exists only after `make docs`"
        assert target.exists(), f"{page.relative_to(ROOT)}: {link}"
        assert not heading or heading in anchors(target), f"{page.relative_to(ROOT)}: {link}"


def test_one_word_of_the_readme_command_selects_the_job_type() -> None:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    (conf,) = re.findall(r"(?m)^spark-submit .* (conf/\S+)$", text)
    words = re.findall(r"(?m)^\| `(\w+)` \|", text)
    strategies = {word: load(ROOT / conf.replace("ring", word)).strategy for word in words}
    expected = {"tree": TreeAggregate, "ring": AllReduce, "averaging": ModelAveraging, "gossip": Gossip}
    assert {word: type(strategy) for word, strategy in strategies.items()} == expected
    assert strategies["ring"] == AllReduce(algorithm="ring")


def test_benchmark_index_lists_every_script() -> None:
    links = LINK.findall((ROOT / "bench" / "README.md").read_text(encoding="utf-8"))
    scripts = [path for path in ROOT.glob("bench/*/[!_]*.py") if path.parent.name not in ("data", "support")]
    assert {link for link in links if link.endswith(".py")} == {f"{path.parent.name}/{path.name}" for path in scripts}


def anchors(page: Path) -> set[str]:
    """Return the link anchors of a page's headings."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", page.read_text(encoding="utf-8")), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}

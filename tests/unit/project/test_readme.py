"""Check the documentation: examples print what they show, TOML blocks are valid and links resolve."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from scripts.run_guides import Example, find_examples, mask_values, prepare_folder, replace_outputs, run_example
from sparkdl.config import from_dict, load
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, TreeAggregate
from sparkdl.tasks.registry import HISTORY_TASKS
from tests.support.spark_processes import environment

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / name for name in ("README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md")]
PAGES += [ROOT / "CHANGELOG.md", *sorted(ROOT.glob("examples/*.md")), ROOT / "bench" / "README.md"]
PAGES += sorted(page for page in (ROOT / "docs").rglob("*.md") if "reference" not in page.relative_to(ROOT).parts)
NOT_GUIDES = {"index.md", "speed.md", "accuracy.md", "upgrading.md", "troubleshooting.md"}
GUIDES = [ROOT / "README.md", *(page for page in PAGES if ROOT / "docs" in page.parents)]
GUIDES = [page for page in GUIDES if page.name not in NOT_GUIDES]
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


def read_examples(page: Path, *kinds: str) -> list[Example]:
    """List a page's examples of these kinds."""
    return [example for example in find_examples(page.read_text(encoding="utf-8")) if example.kind in kinds]


def pages_with_output(kind: str) -> list[object]:
    """List the guides that show the output of an example of this kind."""
    return named([page for page in GUIDES if any(example.output for example in read_examples(page, kind))])


def check_examples(page: Path, examples: list[Example]) -> None:
    """Run examples in one namespace, and compare the form of what they print with that on the page."""
    namespace: dict[str, object] = {"__name__": "__main__"}
    for example in examples:
        printed = run_example(example, page, namespace, environment())
        if example.output:
            assert mask_values(printed) == mask_values(example.output[2]), f"Run scripts/run_guides.py {page}"


@pytest.fixture
def _clone(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Work in a folder where examples can read the shipped data and write beside it."""
    prepare_folder(tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.usefixtures("spark", "_clone")
@pytest.mark.parametrize("page", pages_with("python run"))
def test_python_blocks_run_in_order_in_one_namespace(page: Path) -> None:
    check_examples(page, read_examples(page, "python run"))


@pytest.mark.usefixtures("spark", "_clone")
@pytest.mark.parametrize("page", pages_with_output("python"))
def test_examples_with_large_dependencies_print_what_they_show(page: Path) -> None:
    examples = [example for example in read_examples(page, "python") if example.output]
    if any("import torch" in example.code for example in examples):
        pytest.importorskip("torch")
    check_examples(page, examples)


@pytest.mark.long
@pytest.mark.usefixtures("_clone")
@pytest.mark.parametrize("page", pages_with_output("bash"))
def test_commands_print_what_they_show(page: Path) -> None:
    check_examples(page, [example for example in read_examples(page, "bash") if example.output])


@pytest.mark.parametrize("page", named(GUIDES))
def test_first_example_of_a_guide_shows_its_output(page: Path) -> None:
    output = find_examples(page.read_text(encoding="utf-8"))[0].output
    assert output is not None, "Add a `text output` block, and run scripts/run_guides.py."
    assert output[2].strip(".\n")
    assert not re.search(r"(?<![\w.])/\w+/", output[2]), "An output must not hold an absolute path."


def test_an_output_is_replaced_by_that_of_its_example(tmp_path: Path) -> None:
    page = "```python\nprint(1)\n```\n```text output\n{}```\n```bash\nseq 5\n```\n\n```text output\n...\n{}```\n"
    text = page.format("", "a\nb\n")
    outputs = {example.output: run_example(example, tmp_path, {}, environment()) for example in find_examples(text)}
    assert replace_outputs(text, outputs) == page.format("1\n", "4\n5\n")


@pytest.mark.parametrize(
    ("other", "has_same_form"),
    [
        ("{'loss': 1.5e-05}\n+-----+\n|12,000|\n\"It's\"", True),
        ("{'error': 0.25}\n+--+\n| -3|\n'A pub'", False),
        ("{'loss': nan}\n+--+\n| -3|\n'A pub'", False),
        ("{'loss': 0.25}\n+--+\n| -3|", False),
    ],
)
def test_only_values_are_masked(other: str, has_same_form: bool) -> None:
    assert (mask_values(other) == mask_values("{'loss': 0.25}\n+--+\n| -3|\n'A pub'")) == has_same_form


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

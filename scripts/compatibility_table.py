"""Regenerate the table in docs/modes/compatibility.md from the package's list of unsupported option pairs."""

from pathlib import Path

from sparkdl.strategies import STRATEGIES
from sparkdl.strategies.compatibility import CONFLICTS

PAGE = Path(__file__).resolve().parents[1] / "docs" / "modes" / "compatibility.md"
HEADER = "| Strategy | With | Rejects | Reason |\n|---|---|---|---|\n"


def render_page() -> str:
    """Return the text of the page with an up-to-date table at its end."""
    names: dict[str | None, str] = {cls.__name__: f"`{name}`" for name, cls in STRATEGIES.items()}
    lines = [PAGE.read_text(encoding="utf-8").partition(HEADER)[0], HEADER]
    for strategy, option, excludes, reason in CONFLICTS:
        rejected = "; ".join(excluded.label for excluded in excludes)
        lines.append(f"| {names.get(strategy, 'all')} | {option.label if option else ''} | {rejected} | {reason} |\n")
    return "".join(lines)


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")

"""Generates the reference pages from the code: the API, keys, flags, conflicts and messages."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from pathlib import Path
from typing import Any, get_type_hints

from docs.flag_reference import render_flags
from sparkdl import config, errors
from sparkdl._base.codec.annotations import describe_type, list_config_keys, split_annotated, split_union
from sparkdl._base.codec.schema import ClassRegistry
from sparkdl.config.choices import SCHEMA
from sparkdl.nn.zoo import ZOO
from sparkdl.strategies.compatibility import CONFLICTS
from sparkdl.strategies.registry import STRATEGIES

PACKAGE = Path(errors.__file__).parent
API = tomllib.loads(Path(__file__).with_name("api.toml").read_text(encoding="utf-8"))
SECTION = re.compile(r"(?m)^(Args|Attributes|Returns|Yields|Raises|Examples?|Notes?):\n((?:    .*\n|\n(?=    ))+)")
EXCEPTIONS = {name: getattr(errors, name).exit_code for name in errors.__all__}
WITH_UNLISTED_BASE = ("Registry", "TrainedModel")  # classes whose inherited methods no other entry documents
WARNINGS = {"inform": "information", "question": "choice"}  # the category that each function gives


def write(folder: Path) -> None:
    """Write all pages into the folder."""
    folder.mkdir(exist_ok=True)
    for name, page in PAGES.items():
        (folder / f"{name}.md").write_text("\n".join(page()) + "\n", encoding="utf-8")


def render_keys() -> Iterator[str]:
    """Generate the page that lists every configuration section and key."""
    yield "# Configuration keys\n"
    yield "Every key of a configuration, section by section, with its default. `--set section.key=value` overrides any."
    hints = get_type_hints(config.Config, include_extras=True)
    for section in fields(config.Config):
        kind = next(iter(split_union(hints[section.name])))
        plain = split_annotated(kind)[0]
        choice = SCHEMA.choices.get(plain)
        yield f"\n## [{section.name}]\n"
        if isinstance(choice, ClassRegistry):
            yield from _render_choices(choice)
        elif is_dataclass(plain):
            yield from _render_dataclass(plain)
        if section.name == "model":
            yield from (f'\n### name = "{name}"\n\n{_render_docstring(builder)}' for name, builder in ZOO.items())
    yield "\n## Nested objects\n"
    for kind, choice in SCHEMA.choices.items():
        if isinstance(choice, ClassRegistry) and kind.__name__.lower() not in {f.name for f in fields(config.Config)}:
            yield f"\n### {kind.__name__}\n"
            yield from _render_choices(choice)


def render_user_api() -> Iterator[str]:
    """Generate the page of the user API."""
    yield "# User API\n"
    yield (
        "The functions and classes that train, score and tune models. The [extension API](extensions.md) has the base "
        "classes for new components. Names on neither page can change in any release."
    )
    yield from _render_autodoc(API["user"])


def render_extension_api() -> Iterator[str]:
    """Generate the page of the extension API."""
    yield "# Extension API\n"
    yield (
        "The interfaces that new components implement and call. [Architecture](../../ARCHITECTURE.md) explains them, "
        "and the [examples](../../examples/README.md) use them. In annotations, `Array` is a NumPy array and `Shape` a "
        "tuple of integers. `Params` and `Grads` map names to arrays, or to the mapping of a sublayer."
    )
    yield from _render_autodoc(API["extension"])


def render_conflicts() -> Iterator[str]:
    """Generate the page that lists the unsupported combinations of strategies and options."""
    yield "# Unsupported combinations\n"
    yield "These combinations of a [strategy](../modes/README.md) and options raise `ConfigError`.\n"
    yield "| Strategy | With | Rejects | Reason |\n|---|---|---|---|"
    names = {cls.__name__: f"`{name}`" for name, cls in STRATEGIES.items()}
    for strategy, option, excludes, reason in CONFLICTS:
        rejected = "; ".join(excluded.label for excluded in excludes)
        yield f"| {names.get(strategy, 'all')} | {option.label if option else ''} | {rejected} | {reason} |"


def render_messages() -> Iterator[str]:
    """Generate the page that lists every error and warning message, by package."""
    yield "# Messages\n"
    yield (
        "Search this page for the fixed words of a message; `…` marks the variable parts. "
        "[Troubleshooting](../troubleshooting.md) explains the common ones. Commands exit with the code shown."
    )
    for folder in sorted(path for path in PACKAGE.iterdir() if path.is_dir() and (path / "__init__.py").exists()):
        templates = sorted({m for path in sorted(folder.rglob("*.py")) for m in _find_messages(path)})
        if templates:
            yield f"\n## {folder.name}\n"
            yield from (f"- {_escape_markdown(text)} ({severity})" for text, severity in templates)


def _render_autodoc(sections: Mapping[str, Mapping[str, list[str]]]) -> Iterator[str]:
    """Render one autodoc directive for each name in one of the lists of api.toml."""
    for title, modules in sections.items():
        yield f"\n## {title}\n\n```{{eval-rst}}"
        for module, names in modules.items():
            for name in names:
                obj = getattr(importlib.import_module(module), name)
                if inspect.isclass(obj) and (first := _find_first_path(name, obj)) != f"{module}.{name}":
                    yield f".. py:class:: {module}.{name}\n   :no-index:\n\n   The same class as :class:`{first}`.\n"
                elif inspect.isclass(obj) or inspect.isfunction(obj):
                    yield f".. auto{'class' if inspect.isclass(obj) else 'function'}:: {module}.{name}"
                    if name in WITH_UNLISTED_BASE:
                        yield "   :inherited-members:\n   :no-show-inheritance:"
                else:
                    yield f".. py:data:: {module}.{name}"
        yield "```"


def _find_first_path(name: str, obj: type) -> str:
    """Return the path under which the reference describes a class that several packages export."""
    sections = (*API["user"].values(), *API["extension"].values())
    modules = (module for section in sections for module, names in section.items() if name in names)
    return next(f"{module}.{name}" for module in modules if getattr(importlib.import_module(module), name) is obj)


def _render_choices(choice: ClassRegistry) -> Iterator[str]:
    for name, cls in choice.classes.items():
        yield f'\n### {choice.tag} = "{name}"\n'
        for short, (target, fixed) in SCHEMA.short_names.items():
            if target is cls:
                options = "".join(f' with `{key} = "{value}"`' for key, value in fixed.items())
                yield f'The name `"{short}"` selects this class{options}.\n'
        yield from _render_dataclass(cls) if is_dataclass(cls) else [_render_docstring(cls)]


def _render_dataclass(cls: Any) -> Iterator[str]:
    """Render a dataclass's docstring, the docstrings of its inlined dataclasses, and a table of its keys."""
    yield _render_docstring(cls)
    hints = get_type_hints(cls, include_extras=True)
    for part in dict.fromkeys(slot.path[0] for slot in list_config_keys(cls).values() if len(slot.path) > 1):
        yield f"\n{_render_docstring(split_annotated(hints[part])[0])}"
    rows = [
        (name, describe_type(slot.kind), _format_default(cls, slot.path))
        for name, slot in list_config_keys(cls).items()
    ]
    if rows:
        yield "\n| Key | Type | Default |\n|---|---|---|"
        yield from (f"| `{name}` | {_escape_cell(what)} | {_escape_cell(default)} |" for name, what, default in rows)


def _format_default(cls: Any, path: tuple[str, ...]) -> str:
    """Format the default of the field at `path`, or return "required"."""
    first, *rest = path
    field = next(f for f in fields(cls) if f.name == first)
    if rest:
        return _format_default(split_annotated(get_type_hints(cls, include_extras=True)[first])[0], tuple(rest))
    if field.default is MISSING and field.default_factory is MISSING:
        return "required"
    value = field.default if field.default is not MISSING else field.default_factory()  # type: ignore[misc]
    if value is None or value in ((), {}) or (isinstance(value, Mapping) and not value):
        return ""
    return f"`{SCHEMA.dump(value)}`" if isinstance(value, bool | int | float | str | tuple) else f"`{value}`"


def _render_docstring(obj: Any) -> str:
    """Convert a Google-style docstring to Markdown."""
    introduction, *sections = SECTION.split((inspect.getdoc(obj) or "") + "\n")
    blocks = [_escape_prose(introduction)]
    for title, body, following in zip(sections[::3], sections[1::3], sections[2::3], strict=True):
        body = textwrap.dedent(body)
        if title.startswith("Example"):
            body = f"```pycon\n{body}```"
        else:
            body = _escape_markdown(re.sub(r"\n +", " ", body))
            if title in ("Args", "Attributes", "Raises"):
                body = re.sub(r"(?m)^([^:\n]+): ", r"- **\1**: ", body)
        blocks += [f"**{title}**", body, _escape_prose(following)]
    return "\n\n".join(block.strip("\n") for block in blocks if block.strip())


def _escape_prose(text: str) -> str:
    """Escape unindented lines. Indented lines, such as formulas, become code blocks."""
    return re.sub(r"(?m)^\S.*$", lambda line: _escape_markdown(line[0]), text)


def _escape_markdown(text: str) -> str:
    """Escape Markdown syntax outside backticks."""
    parts = re.split(r"(`[^`]*`)", text)
    return "".join(p if p.startswith("`") else re.sub(r"([*_<>\[\]$|{}#])", r"\\\1", p) for p in parts)


def _escape_cell(text: str) -> str:
    return text.replace("|", "\\|")


def _find_messages(path: Path) -> Iterator[tuple[str, str]]:
    """Yield (message template, exception or category) for each message in a source file."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if not isinstance(node, ast.Call) or not node.args:
            continue
        name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
        if name in WARNINGS:
            message, severity = node.args[1], f"warning: {WARNINGS[name]}"
        elif name == "error" and ast.unparse(node.func) == "log.error":
            message, severity = node.args[0], "logged"
        elif name in EXCEPTIONS or name == "ValueError":
            message, severity = node.args[0], f"{name}, exit code {EXCEPTIONS.get(name, 1)}"
        else:
            continue
        text = _extract_template(message)
        if len(text.replace("…", "").strip()) > 15:
            yield text, severity


def _extract_template(node: ast.expr) -> str:
    """Return the text of a string expression, with … in place of interpolated values."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return re.sub(r"%[-+0-9.,]*[sdgrf]", "…", node.value)
    if isinstance(node, ast.JoinedStr):
        return "".join(_extract_template(part) if isinstance(part, ast.Constant) else "…" for part in node.values)
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _extract_template(node.left) + _extract_template(node.right)
    return "…"


PAGES = {
    "configuration": render_keys,
    "python": render_user_api,
    "extensions": render_extension_api,
    "flags": render_flags,
    "compatibility": render_conflicts,
    "messages": render_messages,
}

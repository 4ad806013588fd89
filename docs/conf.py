"""Sphinx configuration for `make docs`. The reference pages are generated from the code on each build."""

from __future__ import annotations

import inspect
import os
import re
import sys
from pathlib import Path
from typing import Any

from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.util.inspect import stringify_signature

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
sys.path[:0] = [str(HERE), str(ROOT)]

import reference_pages  # noqa: E402

import sparkdl  # noqa: E402

project = "sparkdl"
author = copyright = "the authors of sparkdl"
version = release = sparkdl.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]
myst_heading_anchors = 4
myst_url_schemes = ["http", "https"]
default_role = "code"
autodoc_default_options = {"members": True, "show-inheritance": True}
autodoc_member_order = "bysource"
# An override without a docstring is described by its base class.
autodoc_inherit_docstrings = False
# `format_signature` shows the annotations as they are written, so autodoc need not evaluate them.
autodoc_typehints = "none"
autodoc_use_type_comments = False
napoleon_use_ivar = True
toc_object_entries = False
maximum_signature_line_length = 100
html_theme = "furo"
html_title = "sparkdl"
html_copy_source = False

# The site has copies of the pages outside docs/, so that links to them work both there and in the repository.
COPIES = {
    ROOT / "ARCHITECTURE.md": HERE / "reference/project/architecture.md",
    ROOT / "CONTRIBUTING.md": HERE / "reference/project/contributing.md",
    ROOT / "SECURITY.md": HERE / "reference/project/security.md",
    ROOT / "bench/README.md": HERE / "reference/project/benchmarks.md",
    ROOT / "examples/README.md": HERE / "reference/project/examples.md",
    ROOT / "examples/techniques.md": HERE / "reference/project/techniques.md",
}
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
# Asterisks and bars, as in the shape (N, *shape), are escaped except in code, examples, formulas and argument names.
MARKUP = re.compile(r"(?P<keep>`[^`]*`|>>> (?:.+\n?)+|(?<=\n\n)(?:    .*\n?)+|^ *\*+\w+:)|[*|]", re.MULTILINE)
INDENTED_BLOCK = re.compile(r"^(\S.*(?<!::)\n\n)(?=    )", re.MULTILINE)


def redirect_links(app: Sphinx, docname: str, source: list[str]) -> None:
    """Point links at the copies of the pages outside docs/, and adjust the links within those copies."""
    page = HERE / f"{docname}.md"
    original = next((path for path, copy in COPIES.items() if copy == page), page)

    def redirect(link: re.Match[str]) -> str:
        target = (original.parent / link[0]).resolve()
        return os.path.relpath(COPIES.get(target, target), page.parent) if target.exists() else link[0]

    source[0] = RELATIVE_LINK.sub(redirect, source[0])


def convert_docstring(app: Sphinx, what: str, name: str, obj: Any, options: Any, lines: list[str]) -> None:
    """Convert a docstring, which is plain text with code in backticks, to reStructuredText in place."""
    text = MARKUP.sub(lambda match: match["keep"] or f"\\{match[0]}", "\n".join(lines))
    lines[:] = INDENTED_BLOCK.sub(r"\1::\n\n", text).split("\n")


def skip_member(app: Sphinx, what: str, name: str, obj: Any, skip: bool, options: Any) -> bool:
    """Leave out internal members and the placeholders of named tuples."""
    is_internal = name in reference_pages.API["internal"]["members"]
    return skip or is_internal or (inspect.getdoc(obj) or "").startswith("Alias for field")


def format_signature(
    app: Sphinx, what: str, name: str, obj: Any, options: Any, *current: Any
) -> tuple[str, str] | None:
    """Format a signature as in the source, without the defaults that wrappers add."""
    function = obj.__init__ if inspect.isclass(obj) else getattr(obj, "__func__", obj)
    if getattr(obj, "_is_protocol", False) or (inspect.isabstract(obj) and function is object.__init__):
        return "", ""
    if not inspect.isfunction(function):
        return None
    signature = inspect.signature(inspect.unwrap(function))
    parameters = [p for p in signature.parameters.values() if p.name not in ("self", "cls")]
    text = stringify_signature(signature.replace(parameters=parameters), show_return_annotation=what != "class")
    arguments, _, returned = text.replace("<factory>", "...").partition(" -> ")
    return arguments, returned


def unlink_annotations(app: Sphinx, doctree: addnodes.document) -> None:
    """Remove links from signatures, where Sphinx would link the annotation `Sequence` to `sparkdl.data.Sequence`."""
    for signature in doctree.findall(addnodes.desc_signature):
        for link in list(signature.findall(addnodes.pending_xref)):
            link.replace_self(link.children)


def setup(app: Sphinx) -> None:
    """Write the generated pages and connect the event handlers."""
    reference_pages.write(HERE / "reference")
    for original, copy in COPIES.items():
        copy.parent.mkdir(exist_ok=True)
        copy.write_bytes(original.read_bytes())
    app.connect("source-read", redirect_links)
    app.connect("doctree-read", unlink_annotations)
    # Runs before napoleon, which adds markup of its own.
    app.connect("autodoc-process-docstring", convert_docstring, priority=400)
    app.connect("autodoc-skip-member", skip_member)
    app.connect("autodoc-process-signature", format_signature)

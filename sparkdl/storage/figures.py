"""Writing a matplotlib figure as an output."""

from __future__ import annotations

import io
import os
import re
import warnings
from typing import IO, TYPE_CHECKING, Any

from sparkdl.storage.filesystems import open_filesystem
from sparkdl.storage.outputs import write_file

if TYPE_CHECKING:
    from matplotlib.figure import Figure

CREATOR = "a sparkdl plot"
# The options of `savefig` that put CREATOR into a file of each format.
TAGS: dict[str, dict[str, Any]] = {
    **{name: {"metadata": {"Creator": CREATOR}} for name in ("png", "svg", "pdf", "eps", "ps")},
    **{name: {"pil_kwargs": {"comment": CREATOR}} for name in ("jpg", "jpeg")},
}
HEADER_BYTES = 1024
# A PDF file has its metadata last. A document that includes a plot may have the plot's elsewhere.
PDF_TAG = re.compile(rb"/Creator \(%s\)[^>]*>>\s*endobj\s*xref" % CREATOR.encode())


def save_figure(
    figure: Figure, path: str | os.PathLike[str] | IO[Any] | None, *, overwrite: bool = False, **options: Any
) -> Figure:
    """Write a figure to a file or stream and return the figure.

    Nothing is written if `path` is None. `options` are passed to matplotlib's `savefig`. Raise ConfigError if the file
    exists and is not a plot of sparkdl, unless `overwrite` is true.
    """
    if isinstance(path, str | os.PathLike):
        path = complete_plot_path(os.fspath(path))
        image = render_figure(figure, path, **options)
        write_file(open_filesystem(path), path, image, is_plot, overwrite=overwrite, option="overwrite=True")
    elif path is not None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not support")
            figure.savefig(path, **{"dpi": 150, **options})
    return figure


def complete_plot_path(path: str) -> str:
    """Append ".png" to a path without an extension, as matplotlib does."""
    return path if os.path.splitext(path)[1] else f"{path}.png"


def render_figure(figure: Figure, path: str, **options: Any) -> bytes:
    """Render a figure in the format of the extension of `path`, with the metadata that `is_plot` recognizes."""
    file_format = path.rpartition(".")[2].lower()
    image = io.BytesIO()
    save_figure(figure, image, format=file_format, **TAGS.get(file_format, {}), **options)
    return image.getvalue()


def is_plot(content: bytes) -> bool:
    """Return whether a file is a plot that sparkdl has written."""
    return bool(PDF_TAG.search(content)) if content.startswith(b"%PDF") else CREATOR.encode() in content[:HEADER_BYTES]

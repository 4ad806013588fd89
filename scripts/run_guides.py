"""Run the examples of the README and the guides, and store what they print.

python scripts/run_guides.py [PAGE ...]

A `text output` block holds the standard output of the Python or shell block before it. To show the output of another
example, put an empty block of that kind after the example, and run this script. A block whose first line is `...`
holds only the end of the output, and keeps its number of lines.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import NamedTuple

__all__ = ["Example", "find_examples", "main", "mask_values", "prepare_folder", "replace_outputs", "run_example"]

ROOT = Path(__file__).resolve().parents[1]
FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
EXAMPLE_KINDS = ("python", "python run", "bash")
OUTPUT_KIND = "text output"
OMISSION = "..."
SERVER_PORT = "8080"  # in a shell example, a free port replaces it
TIMEOUT_S = 800
NUMBER = re.compile(r"[-+]?\d+(?:[.,]\d+)*(?:e[-+]?\d+)?")
DIGEST = re.compile(r'"[0-9a-f]{8}"')  # the version of a served model, which is a hash of its weights
STRING_LINE = re.compile(r"""^(?:'.*'|".*")$""", re.MULTILINE)


class Example(NamedTuple):
    """A block of code on a page.

    Attributes:
        kind: The text after the opening fence.
        code: The code, padded with blank lines so that errors show the page's line numbers.
        output: The match of the output block after the code, whose second group is the output.
    """

    kind: str
    code: str
    output: re.Match[str] | None


def find_examples(text: str) -> list[Example]:
    """List the Python and shell blocks of a page."""
    blocks = list(FENCE.finditer(text))
    examples = []
    for block, following in zip(blocks, [*blocks[1:], None], strict=False):
        if block[1] in EXAMPLE_KINDS:
            padding = "\n" * text.count("\n", 0, block.start(2))
            output = following if following and following[1] == OUTPUT_KIND else None
            examples.append(Example(block[1], padding + block[2], output))
    return examples


def prepare_folder(folder: Path) -> None:
    """Give an empty folder the parts of a clone that the examples read."""
    for name in ("data", "jobs"):
        (folder / name).symlink_to(ROOT / name)
    shutil.copytree(ROOT / "conf", folder / "conf")  # outputs are relative to the configuration file


def run_example(example: Example, page: Path, namespace: dict[str, object], env: Mapping[str, str]) -> str:
    """Run Python code in `namespace`, or shell code with `env`, and return the output with relative paths."""
    if example.kind == "bash":
        output = _run_shell(example.code, env)
    else:
        with redirect_stdout(io.StringIO()) as stream:
            exec(compile(example.code, str(page), "exec"), namespace)
        output = stream.getvalue()
    lines = output.replace(f"{Path.cwd()}/", "").strip("\n").splitlines()
    if example.output and example.output[2].startswith(f"{OMISSION}\n"):
        kept = example.output[2].count("\n") - 1
        lines = [OMISSION, *lines[-kept:]]
    return "".join(line.rstrip() + "\n" for line in lines)


def _run_shell(code: str, env: Mapping[str, str]) -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        code = code.replace(SERVER_PORT, str(listener.getsockname()[1]))
    env = {**env, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"}
    # A server in the background would keep a pipe open.
    with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
        shell = subprocess.Popen(["bash", "-ec", code], stdout=output, env=env, start_new_session=True)
        try:
            if shell.wait(TIMEOUT_S):
                raise subprocess.CalledProcessError(shell.returncode, code.strip())
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
        output.seek(0)
        return output.read()


def mask_values(output: str) -> list[str]:
    """Reduce the lines of an output to what does not depend on time or rounding.

    Numbers, hashes, the padding of tables, and lines that are a quoted string, such as generated text, are masked.
    """
    masked = NUMBER.sub("#", DIGEST.sub("0", STRING_LINE.sub("'...'", output)))
    return [re.sub(r"-{2,}", "--", line).replace(" ", "") for line in masked.splitlines()]


def replace_outputs(text: str, outputs: Mapping[re.Match[str], str]) -> str:
    """Return a page with new contents in these output blocks."""
    for block in sorted(outputs, key=re.Match.start, reverse=True):
        text = text[: block.start(2)] + outputs[block] + text[block.end(2) :]
    return text


def _refresh_page(page: Path, folder: Path) -> None:
    """Run the examples that have an output, and the `python run` blocks that they build on."""
    prepare_folder(folder)
    os.chdir(folder)
    text = page.read_text(encoding="utf-8")
    examples = find_examples(text)
    last = max(index for index, example in enumerate(examples) if example.output)
    namespace: dict[str, object] = {"__name__": "__main__"}
    outputs = {}
    for example in examples[: last + 1]:
        if example.output:
            outputs[example.output] = run_example(example, page, namespace, os.environ)
        elif example.kind == "python run":
            run_example(example, page, namespace, os.environ)
    page.write_text(replace_outputs(text, outputs), encoding="utf-8")


def main(names: list[str]) -> None:
    """Refresh the named pages, or all that show an output."""
    os.environ.update(PYTHONPATH=str(ROOT), PYSPARK_PYTHON=sys.executable)
    pages = [Path(name).resolve() for name in names] or [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    for page in pages:
        if any(example.output for example in find_examples(page.read_text(encoding="utf-8"))):
            print(page.name, flush=True)
            # Each page gets a process, because a Spark session keeps its first working directory.
            context = multiprocessing.get_context("spawn")
            with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, context) as process:
                process.submit(_refresh_page, page, Path(folder)).result()


if __name__ == "__main__":
    main(sys.argv[1:])

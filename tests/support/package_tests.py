"""Print the test files of a package, for `make test-long PACKAGE=NAME`."""

import ast
import sys
from collections import defaultdict
from pathlib import Path

FOLDERS = ("system", "contract", "unit")


def list_used_modules(path):
    """List the dotted names that a file imports, or reads as attributes of an imported name."""
    imported = defaultdict(set)
    attributes = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"), path)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                imported[alias.asname or alias.name].add(prefix + alias.name)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            attributes.add((node.value.id, node.attr))
    return {f"{name}.{attribute}" for alias, attribute in attributes for name in imported[alias]}.union(
        *imported.values()
    )


def select_package(root, package):
    """Return the package's folder of tests, and the files that use the package directly or through `tests.support`."""
    packages = sorted(path.parent.name for path in root.glob("sparkdl/*/__init__.py"))
    if package not in packages:
        sys.exit(f"PACKAGE must be one of {', '.join(packages)}; got {package}.")

    def uses_any(path, modules):
        return any(f"{name}.".startswith(f"{module}.") for name in list_used_modules(path) for module in modules)

    modules = [f"sparkdl.{package}"]
    modules += [f"tests.support.{path.stem}" for path in root.glob("tests/support/*.py") if uses_any(path, modules[:1])]
    paths = [path for folder in FOLDERS for path in sorted(root.glob(f"tests/{folder}/**/test_*.py"))]
    own = root / "tests/unit" / package
    return [path.relative_to(root).as_posix() for path in paths if own in path.parents or uses_any(path, modules)]


if __name__ == "__main__":
    print(*select_package(Path.cwd(), sys.argv[1]), sep="\n")

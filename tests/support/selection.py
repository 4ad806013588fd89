"""Print pytest's arguments for a part of the tests, one per line, and explain the selection on stderr."""

from __future__ import annotations

import argparse
import ast
import sys
from pathlib import Path

from tests.support.durations import SHARES, TIERS, hash_file, list_test_files, read_record

FOLDERS = ("tests/system", "tests/contract", "tests/unit")
CORE_TESTS = ".ci/core_tests"


def list_all_files(root):
    return list_test_files(root, [root / folder for folder in FOLDERS if (root / folder).exists()])


def list_changed_files(root, record):
    """List the files that are new, or have changed since their duration was recorded."""
    return [
        file for file in list_all_files(root) if file not in record or record[file].digest != hash_file(root / file)
    ]


def read_core_tests(root):
    lines = (root / CORE_TESTS).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def sort_longest_first(files, record):
    """Start the long files first, so that the test processes finish together. New files count as the longest."""
    return sorted(files, key=lambda file: (file in record, -record[file].seconds if file in record else 0, file))


def choose_share(entry):
    """A file without long tests has a turn too, because a change in a fixture or a helper can give it some."""
    return entry.share or SHARES[int(entry.digest, 16) % len(SHARES)]


def select_share(root, share):
    """Return the core tests, the changed files and one share of the other long tests, and an explanation."""
    record = read_record(root, "long")
    changed = list_changed_files(root, record)
    core = read_core_tests(root)
    files = {*changed, *(test for test in core if "::" not in test)}
    files |= {file for file, entry in record.items() if choose_share(entry) == share}
    single_tests = [test for test in core if test.partition("::")[0] not in files]
    lines = [
        f"Running the tests of {CORE_TESTS}, share {share} of {len(SHARES)}, and {len(changed)} new or changed files."
    ]
    lines += [f"  {file}" for file in changed]
    for other in SHARES:
        left_out = [file for file, entry in record.items() if entry.share == other and file not in files]
        if left_out:
            lines.append(f"Left out, from share {other}:")
            lines += [f"  {file}" for file in left_out]
    lines.append(f"Repeat this selection with `make test-long SHARE={share}`. `make test-long` runs all long tests.")
    return [*sort_longest_first(files, record), *single_tests], "\n".join(lines)


def list_used_modules(path):
    """List the dotted names that a file imports, or reads as attributes of `sparkdl`."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "sparkdl":
            names.add(f"sparkdl.{node.attr}")
    return names


def select_package(root, package):
    """Return the package's folder of tests, and the files that use the package directly or through `tests.support`."""
    packages = sorted(path.parent.name for path in root.glob("sparkdl/*/__init__.py"))
    if package not in packages:
        sys.exit(f"PACKAGE must be one of {', '.join(packages)}; got {package}.")

    def uses_any(path, modules):
        return any(f"{name}.".startswith(f"{module}.") for name in list_used_modules(path) for module in modules)

    modules = [f"sparkdl.{package}"]
    modules += [f"tests.support.{path.stem}" for path in root.glob("tests/support/*.py") if uses_any(path, modules[:1])]
    folder = f"tests/unit/{package}/"
    files = [file for file in list_all_files(root) if file.startswith(folder) or uses_any(root / file, modules)]
    return sort_longest_first(files, read_record(root, "long"))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    choice = parser.add_mutually_exclusive_group(required=True)
    choice.add_argument("--share", type=int, choices=SHARES, help="the long tests of one run of .ci/run")
    choice.add_argument("--package", help="the tests that use this package of sparkdl")
    choice.add_argument("--changed", choices=TIERS.values(), help="the files without a current duration in this tier")
    arguments = parser.parse_args()
    root = Path.cwd()
    if arguments.share:
        tests, explanation = select_share(root, arguments.share)
        print(explanation, file=sys.stderr)
    elif arguments.package is not None:
        tests = select_package(root, arguments.package)
    else:
        tests = list_changed_files(root, read_record(root, arguments.changed))
    print(*tests, sep="\n")


if __name__ == "__main__":
    main()

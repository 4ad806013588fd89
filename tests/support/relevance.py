"""Ranks test files by their relevance to a changed file, without running them.

Imports alone cannot tell: most tests call `sparkdl.fit`, which imports nearly everything. So the score also compares
the paths, and the words of the source and of its changed lines with those of the test.
"""

import ast
import functools
import math
import re
from collections import Counter, defaultdict
from pathlib import PurePosixPath

MAX_TESTS = 12  # for one changed file
MIN_SCORE = 0.3  # relative to the best test
IMPORT_DEPTH = 3


@functools.cache
def split_name(name):
    """Return a name and the stems of its words: `TorchOptimizers` has "torch" and "optimi"."""
    return {name, *(word.lower().rstrip("s")[:6] for word in re.findall(r"[A-Z]?[a-z]{2,}|[A-Z]{2,}(?![a-z])", name))}


class SearchIndex:
    """Scores texts by the cosine similarity of their TF-IDF vectors to that of a query."""

    def __init__(self, texts):
        counts = {file: self.count_words(text) for file, text in texts.items()}
        frequency = Counter(word for words in counts.values() for word in words)
        self.idf = {word: math.log((1 + len(texts)) / count) for word, count in frequency.items()}
        self.weights = defaultdict(dict)
        for file, words in counts.items():
            for word, weight in self.weigh(words).items():
                self.weights[word][file] = weight

    @staticmethod
    def count_words(text):
        return Counter(word for name in re.findall(r"[A-Za-z]\w+", text) for word in split_name(name))

    def weigh(self, counts):
        weights = {word: (1 + math.log(count)) * self.idf[word] for word, count in counts.items() if word in self.idf}
        norm = math.hypot(*sorted(weights.values()))
        return {word: weights[word] / norm for word in sorted(weights)}

    def search(self, query):
        scores = Counter()
        for word, weight in self.weigh(self.count_words(query)).items():
            for file, other in self.weights[word].items():
                scores[file] += weight * other
        return scores


def read_text(path):
    return path.read_text(encoding="utf-8", errors="ignore") if path.is_file() else ""


def list_used_modules(path):
    """List the dotted names that a file imports, or reads as attributes of an imported name."""
    imported = defaultdict(set)
    attributes = set()
    for node in ast.walk(ast.parse(read_text(path), path)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                imported[alias.asname or alias.name].add(prefix + alias.name)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            attributes.add((node.value.id, node.attr))
    return {f"{name}.{attribute}" for alias, attribute in attributes for name in imported[alias]}.union(
        *imported.values()
    )


def find_importers(root):
    """Return the files that use each module. A re-exported name counts for the module that defines it."""
    files = sorted(p.relative_to(root).as_posix() for top in ("sparkdl", "tests") for p in (root / top).rglob("*.py"))
    homes = {}
    for file in files:
        module = PurePosixPath(file.removesuffix(".py").removesuffix("/__init__"))
        homes[".".join(module.parts)] = file
        for name in re.findall(r"^(?:def|class) (\w+)", read_text(root / file), re.MULTILINE):
            for package in module.parents:
                homes.setdefault(".".join([*package.parts, name]), file)
    importers = defaultdict(set)
    for file in files:
        if not file.endswith("__init__.py"):
            for name in list_used_modules(root / file):
                importers[homes.get(name) or homes.get(name.rpartition(".")[0])].add(file)
    return importers


class Relevance:
    """Finds among `tests` the files that belong to a change."""

    def __init__(self, root, tests):
        self.root = root
        self.texts = {test: read_text(root / test) for test in tests}
        self.by_text = SearchIndex(self.texts)
        self.by_path = SearchIndex({test: test.removesuffix(".py").replace("_", " ") for test in tests})
        self.importers = find_importers(root)

    def score_importers(self, file):
        """Score the tests that import a file. The score falls with the distance, and with the number of such tests."""
        scores = {}
        reached = {file}
        for distance in range(1, IMPORT_DEPTH + 1):
            reached = reached.union(*(self.importers[module] for module in reached))
            tests = reached & self.texts.keys()
            scores = {test: 1 / math.sqrt(distance * len(tests)) for test in tests} | scores
        return scores

    def rank_tests(self, file, changed_lines):
        """List the tests of a file, the most relevant first."""
        if file in self.texts:
            return [file]
        importers = self.score_importers(file)
        scores = Counter(importers)
        scores.update(self.by_path.search(file.replace("_", " ")))
        by_text = self.by_text.search(read_text(self.root / file))
        best = max(by_text.values(), default=1)
        scores.update({test: score / best for test, score in by_text.items()})
        scores.update(self.by_text.search(changed_lines))
        if not file.startswith("sparkdl/"):  # a test must import such a file, or name it or its folder
            path = PurePosixPath(file)
            names = (path.name, f'"{path.parent.name or path.name}"', f'"{path.parent}/')
            users = [test for test, text in self.texts.items() if any(name in text for name in names)]
            scores = {test: scores[test] for test in [*users, *importers]}
        ranked = sorted(scores, key=lambda test: (-scores[test], test))[:MAX_TESTS]
        return [test for test in ranked if scores[test] >= MIN_SCORE * scores[ranked[0]]]

"""Plain-text helpers for error messages and console output."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Iterable, Sequence

MAX_CHOICES = 30
AVERAGED_METRICS = ("f1", "precision", "recall")  # whose names take a suffix such as "_macro"
SYNONYMS = {"cross_entropy": "softmax_cross_entropy"}
# What Keras, PyTorch, scikit-learn and Spark ML call the same thing. These names are suggested, but not accepted.
FOREIGN_NAMES = {
    "softmax_cross_entropy": "categorical_crossentropy sparse_categorical_crossentropy CrossEntropyLoss log_loss",
    "binary_cross_entropy": "BCELoss BCEWithLogitsLoss bce",
    "mse": "mean_squared_error MSELoss squared_error l2",
    "mae": "mean_absolute_error L1Loss absolute_error l1",
    "rmse": "root_mean_squared_error",
    "auc": "roc_auc roc_auc_score auroc areaUnderROC",
    "lstm_classifier": "lstm rnn",
    "Dense": "Linear",
    "BatchNorm": "BatchNorm1d BatchNorm2d BatchNormalization",
    "Layer": "Module",
    "lr": "learning_rate learning_rate_init stepSize eta",
    "epochs": "max_epochs num_epochs n_epochs num_train_epochs max_iter",
    "seed": "random_state random_seed",
    "hidden": "hidden_layer_sizes hidden_units hidden_size",
    "valid_fraction": "validation_split validation_fraction test_size",
    "valid": "validation_data validation eval_set eval_dataset val",
    "weight": "sample_weight weightCol",
    "label": "y target labels labelCol",
    "net": "model network",
    "loss": "criterion loss_fn objective",
    "workers": "num_workers n_jobs",
    "load": "load_model",
}


def match_name(name: str, choices: Collection[str]) -> str:
    """Return the choice that `name` spells in any letter case, or else `name`."""
    if name in choices:
        return name
    spellings = (name.lower(), SYNONYMS.get(name.lower()))
    return next((choice for choice in choices if choice.lower() in spellings), name)


def find_equivalent(name: str, choices: Iterable[str]) -> str | None:
    """Return the choice that differs from `name` only in case and separators, or that another framework calls so."""
    word = _strip_spelling(name.replace(" ", ""))
    known = {_strip_spelling(choice.replace(" ", "")): choice for choice in choices}
    translations = [
        _strip_spelling(own) for own, names in FOREIGN_NAMES.items() if word in _strip_spelling(names).split()
    ]
    return next((known[each] for each in (word, *translations) if each and each in known), None)


def _strip_spelling(name: str) -> str:
    return re.sub(r"[-_]", "", name.lower())


def find_closest_choice(name: str, choices: Iterable[str], *, cutoff: float = 0.6) -> str | None:
    """Return the choice most similar to `name`, or None if no similarity ratio reaches `cutoff`."""
    return next(iter(difflib.get_close_matches(name, list(choices), n=1, cutoff=cutoff)), None)


def suggest_name(name: str, choices: Collection[str], *, cutoff: float = 0.6) -> str | None:
    """Return the equivalent of `name`, or else the closest choice, or None."""
    return find_equivalent(name, choices) or find_closest_choice(name, choices, cutoff=cutoff)


def format_suggestion(name: str, choices: Iterable[str], *, noun: str = "choices") -> str:
    """Build the hint for an unknown name: "Did you mean 'adam'?" or "Available choices: adam, sgd."."""
    names = list(choices)
    if (closest := suggest_name(name, names)) is not None:
        return f"Did you mean {closest!r}?"
    return f"Available {noun}: {format_names(names)}."


def format_names(names: Iterable[str]) -> str:
    """Join names with commas, and give only the first ones and the count of a long list."""
    names = list(names)
    more = f", ... ({len(names)} in total)" if len(names) > MAX_CHOICES else ""
    return f"{', '.join(names[:MAX_CHOICES]) or 'none'}{more}"


def format_table(rows: Iterable[Sequence[str]], *, align: str = "<>") -> str:
    """Format rows as aligned columns separated by two spaces.

    Args:
        rows: Rows of equal length, including the header if there is one.
        align: "<" (left) or ">" (right) for each column. The last character applies to all remaining columns.

    Returns:
        One line per row, without trailing whitespace.
    """
    rows = list(rows)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    specs = [f"{align[min(index, len(align) - 1)]}{width}" for index, width in enumerate(widths)]
    return "\n".join("  ".join(map(format, row, specs)).rstrip() for row in rows)

"""The choice of the feature columns and their kinds, from their profiles and the user's settings."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl._base.text import format_names
from sparkdl.columns.conventions.chats import (
    CHAT_NAMES,
    CONTEXT_NAMES,
    HISTORY,
    PROMPT_NAMES,
    SYSTEM_NAMES,
    advise_on_preference_pairs,
)
from sparkdl.columns.kinds.chat import holds_messages
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.config.sections import DataConfig
from sparkdl.data.spec import GENERATION, SEGMENTATION
from sparkdl.data.stats.input_profile import is_image_shape
from sparkdl.errors import ConfigError, DataError
from sparkdl.guesses.kinds import SHORT_LIST, choose_kind, explain_unusable
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.selection import OWN_NETWORK, Selection
from sparkdl.nn.zoo.families import PIXEL_NETWORKS, SEQUENCE_NETWORKS, get_image_side
from sparkdl.read.io.arrow import is_binary_type, is_list, is_text

Kinds = dict[str, dict[str, Any]]

UNNAMED = re.compile(r"_c\d+|__index_level_\d+__")
FIRST_TEXT = re.compile("(?i)(query|question|premise|anchor|claim|search_term)(_?text)?|q_?text")
PAIR_NAME = re.compile(rf"{FIRST_TEXT.pattern}|hypothesis|passage|(sentence|text|question)_?[12ab]")
CATEGORY_NAME = re.compile("(?i)(question|claim|anchor)(_?text)?")  # also of a survey's items or a claim's type
SECOND_TEXT = re.compile(
    "(?i)(passage|article|context|paragraph|doc(ument)?|evidence|sentence|candidate|positive)(_?text)?"
)
MAX_CATEGORIES = 20
RATINGS, MEDIA = ("label", "kto_tag"), ("image", "images", "audios", "videos")  # beside chats
SUBJECT_NAME = re.compile(r"(?i)(user|subject|patient|participant|session|trial|recording|sample|series|device)s?")
MIN_LOST_ROWS = 20  # with fewer values, a model could learn nothing from a column
TOKENIZER_OUTPUTS = ("attention_mask", "token_type_ids", "special_tokens_mask")


# The first rule that applies gives the reason why a column is no feature by default.
SKIPPING_RULES: tuple[tuple[str, Callable[[ColumnProfile, Selection, str], bool]], ...] = (
    ("it describes the file instead of its content", lambda column, given, label: column.holds == "file metadata"),
    (
        "it has no header and may be a row index",
        lambda column, given, label: bool(UNNAMED.fullmatch(column.name)) and not UNNAMED.fullmatch(label),
    ),
    ("it is a row index that pandas or R has saved", lambda column, given, label: column.is_saved_index),
)


def select_features(
    columns: Sequence[ColumnProfile], data: DataConfig, given: Selection
) -> tuple[Kinds, dict[str, str], tuple[str, ...]]:
    """Return the kind of each feature, the reason for leaving out each other column, and warnings.

    Raises:
        ConfigError: If the network that the user has named cannot read the columns.
        DataError: If a listed feature is unusable, or no column is usable.
    """
    label = data.spec.label_name
    columns, skipped, warnings = _resolve_files(columns, given)
    is_alone = len(columns) == 1
    if not given.features:
        skipped |= _apply_skipping_rules(columns, given, label)
        main, others = _find_main_input([column for column in columns if column.name not in skipped], given, label)
        skipped |= others
        is_alone |= main is not None
        columns.sort(key=lambda column: column.name != main)
    features: Kinds = {}
    lost: list[ColumnProfile] = []
    for column in (column for column in columns if column.name not in skipped):
        kind = (
            {"kind": "chat"}
            if given.task == GENERATION and not column.is_audio
            else choose_kind(column, given, is_alone)
        )
        if kind is None and given.features and not given.checks_types:
            kind = {"kind": "other"}
        if reason := explain_unusable(column, kind, given.unlabeled_task):
            skipped[column.name] = reason
            lost += [column] if kind is None and _is_lost(column, given) else []
        else:
            features[column.name] = kind or {}
    row_ids = set(given.row_ids) - {column.name for column in columns if column.holds == "images"}
    if informative := {name: kind for name, kind in features.items() if name not in row_ids}:
        for column in (column for column in columns if column.name in features and column.name not in informative):
            advice = f". If its words matter, pass spec={json.dumps({'columns': {column.name: 'text'}})}"
            skipped[column.name] = "it identifies rows" + advice * is_text(column.type)
        features = informative
    for column in (column for column in columns if column.name in skipped):
        title = f"{column.name!r} ({column.type})"
        if given.features:
            raise DataError(f"Column {title} cannot be a feature: {skipped[column.name]}. Remove it from the features.")
        warnings.append(f"column {title} is not used: {skipped[column.name]}")
    _check_features(columns, features, data, given)
    if lost:
        first = lost[0]
        alone = f" To train on it alone, set features={json.dumps([first.name])}." if first.shape else ""
        raise DataError(
            f"Column {first.name!r} ({first.type}) cannot be a feature: {skipped[first.name]}.{alone} "
            f"To train without it, {_advise_excluding([*given.exclude, *(column.name for column in lost)])}."
        )
    warnings += [
        f"column {name!r} is read as token ids that are padded with {kind['padding']}. If it holds amounts, set "
        f"data.shape to [{kind['length']}]"
        for name, kind in features.items()
        if "padding" in kind
    ]
    return features, skipped, tuple(warnings)


def _is_lost(column: ColumnProfile, given: Selection) -> bool:
    """Return whether dropping a column of an unsupported type would lose usable information. Raw bytes do not count."""
    return given.reads_table and column.filled_rows >= MIN_LOST_ROWS and not is_binary_type(column.type)


def _advise_excluding(names: Sequence[str]) -> str:
    return f"set exclude={json.dumps(names)} or --exclude {','.join(names)}"


def _resolve_files(
    columns: Sequence[ColumnProfile], given: Selection
) -> tuple[list[ColumnProfile], dict[str, str], list[str]]:
    """Decide which path columns are read as images. Return the profiles, the reasons for skipping, and warnings.

    If the table has other features, image IDs that repeat stay categories, such as the film ID in a table of ratings.
    So do the IDs of recordings, because such a table usually holds the features extracted from them.
    """
    forms = "image paths", "image ids", "file names"
    paths, ids, names = ([c.name for c in columns if c.holds == form] for form in forms)
    if any(column.holds == "images" for column in columns):
        return list(columns), {} if given.features else dict.fromkeys(paths + names, "it names the image files"), []
    warnings = [f"column {name!r} names files, but is read as strings: no such images are found" for name in names]
    has_features = any(not column.is_row_id and column.name not in paths + ids + names for column in columns)
    if given.takes_images or given.modality == "audio" or not has_features:
        images = paths or ids
    elif not given.reads_table or given.unlabeled_task:
        images = paths if given.features else []
    else:
        distinct = [c.name for c in columns if c.name in ids and c.is_distinct and not c.is_audio]
        images = [name for name in paths or distinct if name not in given.declared]
    if not paths and len(images) > 1:
        raise DataError(
            f"One column must name the images; got {format_names(ids)}. Choose it with features= or --features."
        )
    columns = [replace(c, holds="values") if c.name in ids and c.is_audio else c for c in columns]
    return [replace(column, holds="images") if column.name in images else column for column in columns], {}, warnings


def _apply_skipping_rules(columns: Sequence[ColumnProfile], given: Selection, label: str) -> dict[str, str]:
    if len(columns) == 1:
        columns = [replace(columns[0], is_saved_index=False)]
    skipped: dict[str, str] = {}
    for column in (column for column in columns if column.holds != "images"):
        for reason, applies in SKIPPING_RULES:
            if applies(column, given, label):
                skipped.setdefault(column.name, reason)
    return skipped


def _find_main_input(
    columns: Sequence[ColumnProfile], given: Selection, label: str
) -> tuple[str | None, dict[str, str]]:
    """Return the column that must be the only feature, if any, and the reason for leaving out each other column."""
    images = [column.name for column in columns if column.holds == "images"]
    # Beside a flat array, ids that repeat are features, as in a table of ratings.
    has_nested = any(column.lists and column.lists.depth > 1 for column in columns)
    keys = {column.name for column in columns if column.is_key and (has_nested or _names_rows(column))}
    if has_nested and len(columns) == 2:  # a key repeats if the rows do, or if a subject has several recordings
        names = (column.name for column in columns if pa.types.is_integer(column.type) or column.kind == "category")
        keys |= {name for name in names if SUBJECT_NAME.fullmatch(name) or not given.reads_table}
    others = [column for column in columns if column.name not in keys and column.holds != "other"]
    sounds = [column.name for column in columns if column.is_audio and column.name in images]
    if given.modality == "audio" or (sounds and given.task == GENERATION and not given.modality):
        reason = f"{given.network or 'the model'} reads only audio"
        return None, {column.name: reason for column in columns if column.name not in sounds}
    if given.takes_images and images:
        reason = f"{given.network or given.task or 'the network'} reads only images"
        return None, {column.name: reason for column in columns if column.name not in images}
    if given.task == GENERATION:
        prompts = find_prompts(columns, label)
        reason = f"the model reads {format_names(prompts)}"
        unread = [column for column in columns if column.name not in prompts]
        _check_columns_beside_chats(unread, given)
        return prompts[0], {column.name: reason for column in unread}
    if given.modality == "text" and not given.tagged:
        texts = _find_texts(columns, given)
        reason = f"{given.network} reads {format_names(texts)}. To choose one text or a pair, list the features"
        return None, {column.name: reason for column in columns if column.name not in texts}
    main: str | None
    if given.tagged:
        main = given.tagged
        reason = f"the label tags {main!r}"
    elif given.network in SEQUENCE_NETWORKS and not given.shape:
        main = _find_sequences(columns, given.network)
        reason = f"{given.network} reads one sequence"
    elif given.takes_images and len(arrays := [column for column in columns if column.lists]) == 1:
        main = arrays[0].name
        reason = "the network reads only images"
    elif len(others) == 1 and _needs_own_network(others[0], given):
        main = others[0].name
        reason = f"it is the key of {main!r}"
    else:
        return None, _find_keys_of_lists(columns, given)
    return main, {column.name: reason for column in columns if column.name != main and column.holds != "other"}


def _check_columns_beside_chats(columns: Sequence[ColumnProfile], given: Selection) -> None:
    """Raise DataError if a column rates the answers, or holds the media that the chats are about."""
    for column in columns:
        advice = _advise_excluding([*given.exclude, column.name])
        is_rating = pa.types.is_boolean(column.type) or column.distinct_values == 2
        if column.name in RATINGS and is_rating:
            raise DataError(
                f"A language model learns every answer, but column {column.name!r} seems to mark some as rejected. "
                f"Keep only the rows with good answers, and {advice}."
            )
        if column.name in MEDIA and column.filled_rows and unnest(column.type)[1] != pa.null():
            raise DataError(f"A language model reads no media; got column {column.name!r}. To ignore it, {advice}.")


def _find_keys_of_lists(columns: Sequence[ColumnProfile], given: Selection) -> dict[str, str]:
    """Return {name: reason for skipping} if the only column beside the variable-length lists is a unique row key.

    Otherwise return {}. A row key is useless as a feature, and may leak the label.
    """
    lists = [column.name for column in columns if column.lists and column.lists.varies and column.lists.depth == 1]
    others = [column for column in columns if column.name not in lists]
    if not lists or len(others) != 1 or given.network == OWN_NETWORK or given.has_columns:
        return {}
    (key,) = others
    is_key = key.is_key and key.is_distinct and key.kind != "time"
    # Large amounts and measurements are distinct too.
    is_key &= key.counts_rows or _names_rows(key)
    return {key.name: f"it is the key of {format_names(lists)}"} if is_key else {}


def _names_rows(column: ColumnProfile) -> bool:
    """Return whether a column identifies rows: it holds unique strings, or unique values and is named like an id."""
    holds_names = is_text(column.type) and (column.kind != "number" or column.counts_rows)
    return column.is_row_id or (column.is_distinct and holds_names)


def _find_sequences(columns: Sequence[ColumnProfile], network: str) -> str | None:
    """Return the name of the column that a sequence network reads. Raise ConfigError unless exactly one qualifies.

    List columns are preferred, then text columns, then other strings. A table's only column always qualifies.
    """
    lists = [c.name for c in columns if c.lists and c.name not in TOKENIZER_OUTPUTS]
    texts = [column.name for column in columns if column.kind == "text"]
    strings = [column.name for column in columns if is_text(column.type)]
    found = lists or texts or strings or [column.name for column in columns if len(columns) == 1]
    if len(found) != 1:
        raise ConfigError(
            f"{network} reads one column of lists or sentences; got {format_names(found)}. Choose one with features= "
            "or --features. For several such columns, use list_lstm or list_transformer."
        )
    return found[0]


def _find_texts(columns: Sequence[ColumnProfile], given: Selection) -> list[str]:
    """Return the one or two columns that a pretrained text model reads. Short texts may have the kind "category"."""
    strings = [column for column in columns if is_text(column.type) and not column.is_row_id]
    short = [column for column in strings if column.kind == "category"]
    texts = [c for c in strings if c.kind == "text"] or [c for c in short if c.longest_text > 2] or short or strings
    found = [column.name for column in texts]
    # A query repeats for each of its candidates.
    repeated = [column.name for column in short if column.name not in found and column.longest_text > 1]
    partners = [name for name in repeated if PAIR_NAME.fullmatch(name)]
    if not any(map(SECOND_TEXT.fullmatch, found)):
        categories = [c.name for c in short if CATEGORY_NAME.fullmatch(c.name) and c.distinct_values <= MAX_CATEGORIES]
        partners = [name for name in partners if name not in categories or _reads_pairs(given)]
    partners = partners or [c.name for c in short if c.name in repeated and c.longest_text > 2 and _reads_pairs(given)]
    if len(found) == len(partners) == 1:
        found += partners
    if len(found) not in (1, 2):
        raise ConfigError(
            f"{given.network} reads one column of texts, or two for pairs; got {format_names(found) or 'none'}. "
            "Choose them with features= or --features."
        )
    return found


def _reads_pairs(given: Selection) -> bool:
    from sparkdl.pretrained.loading import read_model_config

    return is_pair_model(read_model_config(str(given.network)))


def is_pair_model(config: Mapping[str, Any]) -> bool:
    """Return whether a config.json describes a text pair classifier: a reranker with one output, or an NLI model."""
    labels = [str(name).lower() for name in config.get("id2label", {}).values()]
    return "SequenceClassification" in str(config.get("architectures")) and (len(labels) == 1 or "entailment" in labels)


def order_texts(columns: Sequence[ColumnProfile], written: Sequence[str], given: Selection) -> Sequence[ColumnProfile]:
    """Return `columns` sorted so that the texts of a pair reach the model in the right order.

    `written` is the column order in the file. JSON readers lose that order by sorting the names. If it is unknown and
    the model treats the two texts differently, a column that is named like a query comes first.
    """
    names = [column.name for column in columns if is_text(column.type)]
    reads_texts = given.modality == "text" or "text" in getattr(given.unlabeled_task, "feature_kinds", ())
    if given.features or len(names) < 2 or not reads_texts:
        return columns
    order = [*written, *(column.name for column in columns)]
    is_lost = not written and names == sorted(names)
    if is_lost and (given.unlabeled_task or _reads_pairs(given)):
        order.sort(key=lambda name: (not FIRST_TEXT.fullmatch(name), "neg" in name.lower()))
    return sorted(columns, key=lambda column: order.index(column.name))


def find_prompts(columns: Sequence[ColumnProfile], label: str) -> list[str]:
    """Return a language model's column of prompts or chats, followed by its system, context and history columns."""
    names = {column.name.lower(): column.name for column in columns}
    if {"chosen", "rejected"} <= {re.split("[._]", name)[0] for name in (*names, label.lower())}:
        advice = advise_on_preference_pairs([*names.values(), label])
        raise ConfigError(f'Preference pairs are not supported; got the columns "chosen" and "rejected". {advice}')
    chats = [c for c in columns if (holds_messages(c.type) and c.name.lower() != HISTORY) or c.spells_chats]
    texts = [c for c in columns if label and is_text(c.type) and not (c.is_row_id or c.spells_chats)]
    found = [column.name for column in chats + texts]
    # Such a column has always been read alone.
    if len(found) == 1 and (label or "role" in str(chats[0].type)):
        return found
    usual = (*PROMPT_NAMES, *CHAT_NAMES) if label else CHAT_NAMES
    main = [names[name] for name in usual if names.get(name) in found] or [column.name for column in chats]
    if not main or (len(main) > 1 and main[0].lower() not in usual):
        raise ConfigError(
            "A language model reads one column of chats, or prompts with a label; got "
            f"{format_names(found) or 'none'}. Name the answers as the label, and the prompts with features= or "
            "--features."
        )
    parts = (*SYSTEM_NAMES, *(("question", *CONTEXT_NAMES) if label else ()))
    others = [c.name for c in columns if (is_text(c.type) and c.name.lower() in parts) or c.name.lower() == HISTORY]
    return list(dict.fromkeys([main[0], *others]))


def _needs_own_network(column: ColumnProfile, given: Selection) -> bool:
    """Return whether a column holds arrays that the tabular model would reject, or would misread as lists."""
    if column.lists is None:
        return column.holds == "vector" and column.kind is None
    is_wide = column.holds == "array" and column.lists.longest > SHORT_LIST
    return column.lists.depth > 1 or (is_wide and given.network != OWN_NETWORK and not given.has_columns)


def _check_features(columns: Sequence[ColumnProfile], features: Kinds, data: DataConfig, given: Selection) -> None:
    """Raise DataError if all features are keys or file names, and ConfigError if they do not suit the network."""
    source = data.train or "The data"
    used = [column for column in columns if column.name in features]
    if not used:
        raise DataError(
            f"{source} has no usable feature besides the label {data.spec.label_name!r}. Features must be numbers, "
            "strings, timestamps, lists, images or recordings."
        )
    names = [c.name for c in used if c.holds == "file names" and c.is_distinct and c.kind != "text"]
    if names and not given.has_columns and all(column.is_row_id or column.name in names for column in used):
        raise DataError(
            f"A model cannot learn from the names of files; column {names[0]!r} holds such names, and no images or "
            "recordings are found by them. Put the files in a folder beside the table, or give their full paths. "
            "Convert other files to a column of lists of numbers."
        )
    lost = [column.name for column in columns if column.name not in features and is_list(column.type)]
    if lost and all(column.is_key and column.is_distinct for column in used):
        raise DataError(
            f"The only usable columns of {source} are keys: {format_names(features)}. The lists in "
            f"{format_names(lost)} must hold numbers or lists of numbers, and nested lists must be the only feature. "
            "Convert the lists, or choose the columns with features= or --features."
        )
    reads_images = get_image_side(given.network) is not None
    if reads_images and given.task == SEGMENTATION and given.network not in PIXEL_NETWORKS:
        raise ConfigError(
            f"{given.network} predicts one class per image; got the masks {data.spec.label_name!r} as the label. For "
            'segmentation, use the network "unet".'
        )
    if reads_images and not given.shape:
        _check_image_inputs(used, features, str(given.network))


def _check_image_inputs(used: Sequence[ColumnProfile], features: Kinds, network: str) -> None:
    for column in used:
        shape = features[column.name].get("shape", ())
        if len(shape) == 1 or (is_image_shape(shape[::-1]) and not is_image_shape(shape)):
            fix = 'Pass spec={"shape": (H, W, C)}' if len(shape) == 1 else "Move the channels to the last axis"
            raise ConfigError(f"{network} takes images (H, W, C); column {column.name!r} has the shape {shape}. {fix}.")
    if all(column.holds == "values" for column in used):
        raise ConfigError(
            f"{network} takes images; got the plain columns {format_names(features)}. Pass image files, their paths, "
            "or the names of files in a folder beside the table. If each column is a pixel, set data.shape."
        )

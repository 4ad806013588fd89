"""The migration of stored files, and the only code that knows what earlier releases wrote.

docs/upgrading.md lists the formats.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal

from sparkdl._base.text import AVERAGED_METRICS
from sparkdl.errors import ModelFormatError, SparkdlError

AFFIRMATIVE = ("1", "pos", "positive", "t", "true", "y", "yes")  # the positive class, whatever its count
LAST_VERSION = 10  # releases up to 0.9.0 numbered their defaults, in `data.defaults_version`
# The keys of [data], its columns and [lake] that 0.7.0 lacked, with their defaults.
NEWER_KEYS: dict[str, Any] = {"tag_names": [], "lora_rank": 0, "joined": [], "prompt_format": "auto"}
NEWER_KEYS |= {"label_tasks": {}, "label_classes": {}, "valid_gap": None, "events": []}
# The dotted configuration key in a stored file, and today's name within the same section.
RENAMED_KEYS = {
    "evaluation.certainty": "confidence",
    "evaluation.least": "min_slice_rows",
    "evaluation.share": "holdout_fraction",
    "strategy.few_slots": "on_insufficient_slots",
    "training.master": "backend",
}
# The built-in classes that files up to 0.9.0 name by module path, and their kinds.
KINDS_BY_PATH = {
    "sparkdl.apps.anomalies.network:Denoiser": "denoiser",
    "sparkdl.apps.anomalies.network:DenoisingLoss": "denoising_loss",
    "sparkdl.apps.forecasting.loss:ForecastLoss": "forecast_loss",
    "sparkdl.tasks._denoising.network:Denoiser": "denoiser",
    "sparkdl.tasks._denoising.network:DenoisingLoss": "denoising_loss",
    "sparkdl.tasks._forecasting.loss:ForecastLoss": "forecast_loss",
}
# The first release stored custom classes under their bare kind, so in its files any kind not listed here is custom.
FIRST_KINDS = frozenset({
    "arctan", "arctanh", "avg_pool1d", "avg_pool2d", "batch_norm", "binary_cross_entropy", "binary_hinge",
    "checkpointed", "concat", "constant", "conv1d", "conv2d", "conv2d_transpose", "cosine_distance", "crop2d", "dense",
    "dropout", "elu", "embedding", "flatten", "gelu", "global_avg_pool", "glorot_normal", "glorot_uniform", "graph",
    "group_norm", "gru", "he_normal", "he_uniform", "hinge", "huber", "input", "joint", "kl_divergence", "layer_norm",
    "leaky_relu", "lecun_normal", "lecun_uniform", "locally_connected2d", "log", "log_sigmoid", "log_softmax", "lstm",
    "mae", "max_pool1d", "max_pool2d", "mse", "multi_head_attention", "node", "ones", "orthogonal", "pad_channels",
    "permute", "positional_encoding", "random_normal", "reconstruction", "relu", "reshape", "residual", "sequential",
    "sigmoid", "silu", "simplernn", "softmax", "softmax_cross_entropy", "softplus", "tanh", "transformer_block",
    "triplet", "up_sample2d", "zero_pad2d", "zeros",
})  # fmt: skip
# The tasks whose names were once free for custom tasks, and the reading options that came with them in 0.6.0 and 0.7.0.
LATER_TASKS = {"segmentation": set[str](), "tagging": {"preserves_images"}, "generation": {"preserves_images"}}
# The `ReadingOptions` that each version of the defaults switched on.
READING_SINCE = {
    2: ("adapts_encodings", "embeds_identifiers", "checks_grouped_split"),
    3: ("normalizes_images", "stratifies_split", "summarizes_labels", "transforms_targets"),
    6: ("embeds_rare_codes",),
    7: ("counts_distinct_ids", "caps_holdout"),
    8: ("reduces_jpegs", "hashes_sources", "weighs_statistics"),
    9: ("preserves_images", "skips_padding"),
    10: ("balances_tokens",),
}
# The `ReadingOptions` that no numbered version had. They are off in every record that lacks them.
LATER_READING = (
    "applies_decoder",
    "cleans_tables",
    "crops_arrays",
    "folds_units",
    "groups_copies",
    "recognizes_copies",
    "skips_unused_parameters",
    "splits_by_prompt",
)
# The options of 0.10.0 and earlier that only repeated a guess. A run now stores what it has decided.
DROPPED_OPTIONS = frozenset({
    "checks_labels", "detects_text", "finds_numbers", "follows_modules", "forgives_guesses", "guesses_features",
    "max_irregular_classes", "reads_contents", "reviews_guesses", "splits_amounts",
})  # fmt: skip
# The guesses that a search journal may skip, with the dropped option and the version that switched each on.
GUESSES_SINCE = {"text": ("detects_text", 2), "amounts": ("splits_amounts", 8), "vector numbers": ("finds_numbers", 8)}
LATER_GUESSES = ("event fields", "late values", "titles")  # which came after 0.10.0
# The guesses that the journals of 0.10.0 and earlier switched on with a setting each.
GUESS_SWITCHES = {
    "kinds": "data.infers_kinds",
    "ambiguous": "data.marks_ambiguous",
    "units": "data.reads_units",
    "statistics": "data.adds_statistics",
    "holdout": "tune.follows_fit",
}
# The keys of [data], and of its columns by kind, that the inference of the features may have set.
INFERRED_KEYS = ("mean", "pad", "standardize", "std", "valid_fraction")
INFERRED_KINDS = {
    "audio": ("encoder",),
    "categories": ("keeps_last", "length", "padding"),
    "image": ("encoder",),
    "sequence": ("length",),
    "sparse_vector": ("numbers", "size"),
}
NGRAM_WORDS = 1000  # that the numbered versions read of a text by default
METRIC_KEY = re.compile(r"(metrics|baseline|monitor|keep_best)$")  # the keys whose values name metrics
# The `LocalStepPolicy` of versions 6 and 7. Earlier ones derived nothing, and checkpoints of later ones store theirs.
LOCAL_STEPS = {"derives_options": True, "max_rate_factor": 4.0, "replicas": "hosts", "embedding_updates": "auto"}


def upgrade(
    kind: Literal["model", "data", "checkpoint", "journal", "config", "spec"], record: Mapping[str, Any]
) -> Any:
    """Convert a stored record of any age to today's form, in which explicit values replace releases and versions.

    Args:
        kind: "model" for model.json, "data" for a `DataInfo`, "checkpoint" for state.json, "journal" for the settings
            of a search, "config" for the sections of a configuration, or "spec" for the result of `DataSpec.to_dict`.
        record: The parsed JSON object, which is not modified.

    Returns:
        The upgraded copy.
    """
    steps = {
        "model": _upgrade_model,
        "data": _upgrade_data,
        "checkpoint": _upgrade_checkpoint,
        "journal": _upgrade_journal,
        "config": _upgrade_config,
        "spec": _upgrade_spec,
    }
    return steps[kind](dict(record))


def check_format_version(
    record: Mapping[str, Any],
    newest: int,
    source: str,
    *,
    key: str = "format_version",
    error: type[SparkdlError] = ModelFormatError,
) -> int:
    """Check that this release of sparkdl supports the format version of a saved file, such as a checkpoint.

    Args:
        record: Parsed JSON object or safetensors metadata. A record without `key` has version 1.
        newest: Highest version that the caller can read.
        source: Path or description of the record, for the error message.
        key: Key under which the version is stored.
        error: Exception type to raise.

    Returns:
        The record's format version.

    Raises:
        ModelFormatError: If the version is not a positive integer or is higher than `newest`.
    """
    version = record.get(key, 1)
    if isinstance(version, str) and version.isdecimal():  # safetensors metadata holds only strings
        version = int(version)
    if type(version) is not int or version < 1:
        raise error(f"{source} is corrupt: {key} must be a positive integer; got {version!r}.")
    if version > newest:
        raise error(
            f"{source} has format version {version}, but this release of sparkdl reads only versions up to {newest}. "
            "Upgrade sparkdl."
        )
    return version


def upgrade_toml(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parsed TOML configuration without the keys that only the `to_toml()` of earlier releases wrote.

    These are `data.defaults_version`, and a since renamed key of a tuned strategy in 0.2.0.
    """
    sections = {name: config[name] for name in ("data", "strategy") if isinstance(config.get(name), Mapping)}
    return {**config, **_upgrade_config(sections)}


def find_stored_target_scale(net: Mapping[str, Any]) -> tuple[tuple[float], tuple[float]] | None:
    """Return the target mean and standard deviation in the last layer of an early `tabular` network, or else None."""
    layers = {kind: key.removesuffix(".kind") for key, kind in net.items() if key.endswith(".kind")}
    if not {"affine", "members"} <= layers.keys():
        return None
    return (net[f"{layers['affine']}.shift"],), (net[f"{layers['affine']}.scale"],)


def upgrade_run_settings(before: dict[str, Any], now: Mapping[str, Any]) -> None:
    """Upgrade the settings `before` of an interrupted retraining run in place, so that it can resume with `now`.

    Release 0.9.0 named the text encoding and a metric's average differently.
    """
    metrics = before.get("training", {}).get("metrics", [])
    plain = _list_plain_macro_averages(metrics, "name", AVERAGED_METRICS)
    renamed = [metric | {"average": "auto"} if metric in plain else metric for metric in metrics]
    if plain and renamed == now["training"]["metrics"]:  # its checkpoint keeps the macro averages
        before["training"]["metrics"] = renamed
    if now["lake"].get("options", {}).get("encoding") == "cp1252":
        before["lake"].setdefault("options", {}).setdefault("encoding", "cp1252")


def upgrade_metrics(model: Mapping[str, Any], history: list[Any], classes: int) -> tuple[dict[str, Any], list[Any]]:
    """Upgrade a stored model's "f1", "precision" and "recall" metrics, which were macro averages up to 0.9.0.

    Return the model record and its history. If `classes` is 2, the metrics are renamed, as in "f1_macro", also in the
    history, the verdict and the settings.
    """
    recorded = {key.removeprefix("val_") for epoch in history for key in epoch}
    old = _list_plain_macro_averages(model["metrics"], "kind", recorded)
    average = "all_classes" if classes < 2 else "macro" if classes == 2 else "auto"
    metrics = [metric | {"average": average} if metric in old else metric for metric in model["metrics"]]
    upgraded = {**model, "metrics": metrics}
    if not old or classes != 2:
        return upgraded, history
    names = [metric["kind"] for metric in old]
    scores = {key: _mark_macro(model[key], names) for key in ("verdict", "settings") if key in model}
    return upgraded | scores, _mark_macro(history, names, is_metric=True)


def upgrade_evaluation(record: dict[str, Any]) -> dict[str, Any]:
    """Append "_macro" to "f1", "precision" or "recall" in a stored evaluation. Up to 0.9.0 they were macro averages."""
    if (record.get("evaluation") or {}).get("metric") not in AVERAGED_METRICS:
        return record
    if "config" in record:  # a version, after which the registry's configuration keeps its meaning
        record = record | {"averages_classes": True}
    return record | {"evaluation": record["evaluation"] | {"metric": f"{record['evaluation']['metric']}_macro"}}


def _list_plain_macro_averages(metrics: list[Any], tag: str, recorded: Collection[str]) -> list[Any]:
    """Select the stored metrics that are macro averages, and were recorded under a name without "_macro"."""
    plain = [{tag: name, "average": "auto"} for name in AVERAGED_METRICS if name in recorded]
    old = [each | {"average": average} for each in plain if each not in metrics for average in ("macro", "all_classes")]
    return [metric for metric in metrics if metric in old]


def _mark_macro(value: Any, names: Collection[str], is_metric: bool = False) -> Any:
    """Return a copy of a JSON value, with "_macro" appended to the metric `names` wherever they refer to a metric."""
    if isinstance(value, list):
        return [_mark_macro(item, names, is_metric) for item in value]
    if isinstance(value, dict) and "average" not in value:
        return {
            _mark_macro(key, names, is_metric): _mark_macro(item, names, is_metric or bool(METRIC_KEY.search(key)))
            for key, item in value.items()
        }
    return f"{value}_macro" if is_metric and isinstance(value, str) and value.removeprefix("val_") in names else value


def iter_unstored_identities(identity: str) -> Iterator[str]:
    """Yield the identity strings that 0.7.0 may have used for a retraining run. That release stored only their hash."""
    *data, settings = json.loads(identity)
    if "defaults_version" not in settings["data"]:  # which that release listed as omitted
        settings["data"]["defaults_version"] = settings["omitted"].setdefault("data", {})["defaults_version"] = 2
    for table in (settings["data"], settings.get("lake"), *settings["data"].get("columns", {}).values()):
        unset = [key for key in NEWER_KEYS if isinstance(table, dict) and table.get(key, ...) == NEWER_KEYS[key]]
        for key in unset:
            del table[key]
    yield json.dumps([*data, settings], sort_keys=True)
    if settings["omitted"].get("loss", {}).pop("group_size", None):  # which text pairs did not list as omitted
        settings["omitted"] = {section: keys for section, keys in settings["omitted"].items() if keys}
        yield json.dumps([*data, settings], sort_keys=True)


def _list_stored_reading(version: int | None) -> dict[str, Any]:
    """Return the non-default `ReadingOptions` fields of a record that was stored with this `data.defaults_version`."""
    later = (name for since, names in READING_SINCE.items() if since > (version or LAST_VERSION) for name in names)
    return dict.fromkeys((*later, *LATER_READING), False)


def _upgrade_config(config: dict[str, Any]) -> dict[str, Any]:
    for section, table in config.items():
        if isinstance(table, Mapping):
            config[section] = {RENAMED_KEYS.get(f"{section}.{key}", key): value for key, value in table.items()}
    if old := _list_plain_macro_averages(config.get("training", {}).get("metrics", []), "name", AVERAGED_METRICS):
        names = [metric["name"] for metric in old]  # which callbacks monitored without "_macro"
        config |= {key: _mark_macro(config[key], names) for key in config.keys() & {"training", "checkpoint", "tune"}}
    for sections in (config, config.get("omitted", {})):
        if "data" in sections:
            sections["data"] = {key: value for key, value in sections["data"].items() if key != "defaults_version"}
    return config


def _upgrade_spec(arguments: dict[str, Any]) -> dict[str, Any]:
    arguments.pop("defaults_version", None)
    if arguments.pop("target", None) == "values":
        arguments["task"] = arguments.get("task") or "regression"
    return arguments


def _upgrade_model(model: dict[str, Any]) -> dict[str, Any]:
    if "history" not in model and "inputs" not in model:  # the first release wrote neither key
        model |= {key: _mark_custom_kinds(model[key]) for key in model.keys() & {"net", "loss"}}
    if "settings" in model:
        model["settings"] = copy.deepcopy(model["settings"])
        sections = ((model["settings"] or {}).get("arguments") or {}).get("values", {}).get("spec", {})
        if "data" in sections:
            sections["data"] = _upgrade_spec(sections["data"])
    return model | {"data": _mark_text_columns(model["data"], model.get("sparkdl_version"))}


def _mark_custom_kinds(value: Any) -> Any:
    """Copy a layer or loss record of the first release, and prefix its custom kinds with ":" to match any module."""
    if isinstance(value, list):
        return [_mark_custom_kinds(item) for item in value]
    if not isinstance(value, dict):
        return value
    marked = {key: _mark_custom_kinds(item) for key, item in value.items()}
    if isinstance(kind := value.get("kind"), str) and kind not in FIRST_KINDS and ":" not in kind:
        marked["kind"] = f":{kind}"
    return marked


def _mark_text_columns(data: Any, release: str | None) -> Any:
    """Copy a stored `DataInfo`, and add the options with which its release read texts."""
    if "table" not in (data or {}).get("preprocess", ()):
        return data
    data = copy.deepcopy(data)
    kinds = [*data["spec"].get("columns", {}).values(), *(column["kind"] for column in data["preprocess"]["table"])]
    if "splits_by_prompt" not in data.get("reading", ()):
        for kind in (kind for kind in kinds if kind["kind"] == "text" and not kind.get("encoder")):
            kind["_default_words"] = NGRAM_WORDS
    if "recognizes_copies" not in data.get("reading", ()):  # up to 0.10.0
        for kind in (kind for kind in kinds if kind["kind"] == "text" and kind.get("encoder")):
            kind["_reads_one_window"] = kind.get("tune", "frozen") == "frozen"
    for kind in (kind for kind in kinds if kind["kind"] in ("chat", "tagged_text")):
        trained_by = kind.pop("_release", release)  # which 0.9.0 added when it saved such a model again
        if trained_by == "0.7.0":
            kind["_reads_whole_text"] = True
        if kind["kind"] == "chat" and trained_by in ("0.7.0", "0.8.0"):
            kind.setdefault("prompt_format", "text" if trained_by == "0.7.0" else "chat")
    return data


def _add_positive_class(data: dict[str, Any]) -> dict[str, Any]:
    """Name the positive one of two classes, which releases up to 0.10.0 derived from the counts whenever they read."""
    classes = (data.get("labels") or {}).get("classes", ())
    counts = data.get("class_counts")
    if len(classes) != 2 or "positive" in data:
        return data
    is_open = isinstance(classes[1], str) and classes[0] < classes[1] and classes[1].lower() not in AFFIRMATIVE
    return data | {"positive": 0 if is_open and counts and counts[0] < 0.4 * sum(counts) else 1}


def _upgrade_data(data: dict[str, Any]) -> dict[str, Any]:
    data = _add_positive_class(data)
    spec = dict(data["spec"])
    name = spec.get("task", "")
    was_built_in = "reading" in data and LATER_TASKS.get(name, set()) <= data["reading"].keys()
    if name in LATER_TASKS and (data.get("replaces_task") or not was_built_in):
        spec["task"] = f"custom_{name}"
    reading = _list_stored_reading(spec.pop("defaults_version", 1)) | data.get("reading", {})
    return data | {"spec": spec, "reading": _drop_options(reading)}


def _drop_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in DROPPED_OPTIONS}


def _upgrade_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade a run's flattened settings: rename old keys, and derive the `RunOptions` "run" from `data.revision`."""
    settings = {
        f"{key.partition('.')[0]}.{RENAMED_KEYS[key]}" if key in RENAMED_KEYS else key: stored[key] for key in stored
    }
    if "run" not in settings:
        # Releases before 0.6.0 stored no revision. Revision 2 came with 0.5.0, as did `training.effort`.
        revision = settings.pop("data.revision", 2 if "training.effort" in settings else 1)
        settings["run"] = {
            "learns_full_state": revision >= 2,
            "imports_training_step": revision >= 5,
            "scores_positive_class": False,
            "rate_chooses_tuning": False,
            "checks_int8": False,
        }
    return settings | {key: _drop_options(settings[key]) for key in settings.keys() & {"run", "data.reading"}}


def _upgrade_journal(settings: dict[str, Any]) -> dict[str, Any]:
    """Upgrade a journal. Up to 0.10.0 it holds no description of the columns, so a search must guess them as it did."""
    version = LAST_VERSION if "run" in settings else settings.pop("data.defaults_version", 1) or LAST_VERSION
    reading = _list_stored_reading(version) | settings.get("data.reading", {"hides_rare_values": False})
    reading.setdefault("doubts_classes", reading.get("checks_labels", version >= 3))
    lacking = [guess for guess, (option, since) in GUESSES_SINCE.items() if not reading.get(option, since <= version)]
    lacking += [guess for guess, key in GUESS_SWITCHES.items() if not settings.get(key)]
    for key in set(GUESS_SWITCHES.values()) - {"tune.follows_fit"}:
        settings.pop(key, None)
    settings = {"data.skipped_guesses": [*lacking, *LATER_GUESSES], **settings, "data.reading": reading}
    return _upgrade_settings(settings)


def _upgrade_checkpoint(state: dict[str, Any]) -> dict[str, Any]:
    if "inferred" in state.get("about", ()):
        return state
    state = _upgrade_numbered_checkpoint(state)
    about = dict(state["about"])
    if "spec" in (about.get("data") or ()):
        about["data"] = _mark_text_columns(about["data"], state.get("versions", {}).get("sparkdl"))
    if "settings" in about:
        about.setdefault("bag_settings", about["settings"])
        about |= {"settings": _upgrade_settings(about["settings"]), "inferred": _recover_inferred(about)}
    return state | {"about": about}


def _recover_inferred(about: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the `InferredConfig` that a checkpoint up to 0.10.0 implies, by its settings and its data."""
    given = (about.get("resolved") or {}).get("given")
    settings = given["settings"] if given else about["settings"]
    if not settings.get("data.features") or "spec" not in (data := about.get("data") or {}):
        return None
    spec = data["spec"]
    plain = {"kind": "other" if spec.get("image", "none") == "none" else "image"}
    vectors = {entry: name for name, entries in spec.get("entries", {}).items() for entry in entries}
    features = dict.fromkeys(vectors.get(name, name) for name in settings["data.features"])
    kinds = {}
    for name in features:
        if (kind := settings.get(f"data.columns.{name}.kind")) in INFERRED_KINDS:
            values = {key: settings.get(f"data.columns.{name}.{key}") for key in INFERRED_KINDS[kind]}
            kinds[name] = {"kind": kind} | {key: value for key, value in values.items() if value is not None}
    prefix = "data.label_tasks."
    tasks = {key.removeprefix(prefix): task for key, task in settings.items() if key.startswith(prefix)}
    options = {key: settings.get(f"data.{key}") for key in INFERRED_KEYS} | {"columns": kinds, "label_tasks": tasks}
    array_network = "lstm_classifier" if spec.get("pad") else "cnn" if len(data["shape"]) == 3 else "mlp"
    named = (settings.get("model") or {}).get("model.name")
    has_tags = bool(spec.get("tags")) or settings.get("loss.name") == "binary_cross_entropy"
    return {
        "features": [(name, kinds.get(name, plain)) for name in features],
        "skipped": {},
        "regression": spec.get("target") == "values" and not has_tags,
        "multilabel": has_tags,
        "ambiguous": [],
        "network": named or ("tabular" if "table" in data["preprocess"] else array_network),
        "task": settings.get("data.task"),
        "options": {key: value for key, value in options.items() if value},
        "asked": {"label": settings.get("data.label")},
    }


def _upgrade_numbered_checkpoint(state: dict[str, Any]) -> dict[str, Any]:
    about = copy.deepcopy(state.get("about", {}))
    if "run" in about.get("settings", ()):
        return state
    # The oldest format describes no data. Such a fit has always been resumed with version 2.
    data = about.get("data") or {}
    version = data.get("spec", {"defaults_version": 2}).get("defaults_version", 1) or LAST_VERSION
    about["reading"] = _list_stored_reading(version)
    if "settings" in about:
        about["bag_settings"] = _select_bag_settings(about["settings"])
        about["settings"] = _upgrade_settings(about["settings"])
    resolved = about.setdefault(
        "resolved", {"format_version": 1, "given": None, "values": _list_values(about, version)}
    )
    if resolved["given"] is not None:
        given = resolved["given"]["settings"]
        given["omitted"] = [name for name in given["omitted"] if name != "defaults_version"]
    if version < 9:
        resolved["values"]["finisher"] = (resolved["values"].get("finisher") or {}) | {"shrinks": False}
    return state | {"about": about}


def _list_values(about: Mapping[str, Any], version: int) -> dict[str, Any]:
    """Return the resolved values on which the tensors and the position of a checkpoint before 0.6.0 depend."""
    training = {key.removeprefix("training."): value for key, value in about.get("batches", {}).items()}
    is_large = sum((about.get("data") or {}).get("train_counts", ())) > 100_000
    return {
        "training": training | {"recipe": False},
        "suits_large_batches": version >= 6 or (version >= 4 and (is_large or "bags" in about)),
        "local_steps": LOCAL_STEPS if version >= 6 else {},
        "finisher": {} if version >= 7 else {"variants": [{}], "uses_all_rows": False},
    }


def _select_bag_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Select the settings for the checksum of a bagged fit's finished networks. Keys added after 0.5.0 are left out."""
    added = ["data.pad", "data.crop_fraction", "data.lenient", "data.label_unit", "data.valid_time", "training.recipe"]
    added += [
        "data.pixel_range",
        "data.palette",
        "data.spaced_tags",
        "data.tag_names",
        "training.int8",
        "data.revision",
        "data.valid_gap",
    ]
    kept = {key: value for key, value in settings.items() if key not in added}
    kept = {key: value for key, value in kept.items() if value or not key.endswith((".amounts", ".lora_rank"))}
    return {key: value for key, value in kept.items() if value is not None or not key.endswith(".padding")}

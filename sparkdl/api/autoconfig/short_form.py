"""The short form of `fit`: completing a call that omits the network, the features or the whole `DataSpec`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._text import format_names, match_name
from sparkdl.api.array_pairs import FEATURES, LABEL, convert_unlabeled_array, is_array_pair, name_labels
from sparkdl.api.autoconfig.columns import UNLABELED_TASKS, Selection, infer_columns
from sparkdl.api.autoconfig.config import InferredConfig
from sparkdl.api.autoconfig.images import is_image_folder
from sparkdl.api.autoconfig.stored import restore_structure
from sparkdl.api.frames import convert_frame, is_instance, is_rdd
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import _open_source, is_spark_frame, supervise
from sparkdl.api.training.column_kinds import find_sparse_kinds
from sparkdl.api.training.display import title_network
from sparkdl.api.training.function_losses import is_foreign_loss
from sparkdl.api.training.hints import NO_HINTS, ColumnHints
from sparkdl.api.training.keywords import require_agreement
from sparkdl.api.training.recipes.selection import name_network
from sparkdl.api.training.request import resolve_spec
from sparkdl.api.training.resume import SCALING
from sparkdl.api.training.settings import FitSettings, resolve_component
from sparkdl.config import DataConfig
from sparkdl.config.choices import DEFAULT, NETWORKS
from sparkdl.data import DataSpec
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.spec import TARGETS
from sparkdl.data.stats.input_profile import is_image_shape
from sparkdl.data.tabular.kinds.pretrained import select_pretrained
from sparkdl.defaults.sources import STORED_MODEL, Decision, Source
from sparkdl.errors import ConfigError
from sparkdl.nn import Loss
from sparkdl.nn.zoo import ZOO
from sparkdl.nn.zoo.families import PIXEL_NETWORKS, TABLE_NETWORKS, get_image_side
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import NETWORK_TASKS, TASKS, choose_task, find_implied_task, find_named_task, lacks_label

INFERRED = Source("inferred from the data", infer_columns.__module__)
MAX_TABLE_WIDTH = 100  # a wider matrix more likely holds pixels or embeddings than separate features
CREDITED = ("features", "label", "standardize", "valid_fraction")
SPLIT_KEYS = ("valid_fraction", "valid_column", "valid_time")


class Call(NamedTuple):
    """The arguments `data`, `net`, `spec` and `loss` of a fit, with none of the first three omitted.

    Attributes:
        hints: What the first rows suggest about the columns.
        decisions: The settings that did not come from the user.
        choices: Lines that tell the user what was chosen.
        keeps_recipe: Whether the recipe of deep networks also applies with `weights` or a key of the optimizer, such
            as its rate. In the long form, either selects plain training.
    """

    data: Any
    net: Any
    spec: DataSpec
    loss: Any
    hints: ColumnHints = NO_HINTS
    decisions: Sequence[Decision] = ()
    choices: Sequence[str] = ()
    keeps_recipe: bool = False


def complete_call(
    data: Any,
    net: Any,
    spec: DataSpec | HistorySpec | Mapping[str, Any] | None,
    columns: Mapping[str, Any],
    *,
    exclude: str | Sequence[str],
    loss: Any,
    classes: Sequence[Any] | None,
    weights: Any,
    has_validation_set: bool,
) -> Call:
    """Fill in what a call of `fit` omits, from the model in `weights` or else from the data.

    `columns` holds the keywords `label`, `features` and `task`. The other arguments are those of `fit`.

    Raises:
        ConfigError: If the label is missing, or a keyword conflicts with `spec`.
        DataError: If a named column is missing, or no column can be a feature.
    """
    if isinstance(net, DataSpec | HistorySpec) and spec is None:
        net, spec = None, net
    keywords = {name: value for name, value in columns.items() if value is not None}
    excluded = [] if exclude is None else _list_names(exclude)
    _check_network(net, has_label=spec is not None or "label" in keywords or is_array_pair(data))
    names_features = spec is not None and (not isinstance(spec, Mapping) or "features" in spec)
    if spec is not None and names_features and not keywords and not excluded:
        resolved = resolve_spec(spec)
        if net is None:
            net = getattr(find_named_task(resolved), "network", None)
            net = net and restore_structure(weights).get("net", net)
        if net is not None:
            return Call(data, net, resolved, loss)
        if resolved.task_state is not None:
            raise ConfigError(f"The task {resolved.task_name} has no default network. Pass net.")
    options = _merge_keywords(spec, keywords)
    stored = restore_structure(weights)
    if "task" in keywords:
        _check_loss(options["task"], resolve_component("loss", stored.get("loss") if loss is None else loss))
    if stored:
        return _continue_model(data, net, options, excluded, loss, stored, has_validation_set)
    has_own_task = isinstance(spec, DataSpec) and spec.label is not None
    if has_own_task or (classes is not None and loss is None):
        options.setdefault("task", "classification")
    return _infer_call(data, net, options, excluded, loss, has_validation_set)


def _check_network(net: Any, *, has_label: bool) -> None:
    """Raise ConfigError if the second argument of `fit` is a trained model, a file, or likely the label."""
    if isinstance(net, TrainedModel):
        raise ConfigError("net must be a network; got a trained model. To train it further, write weights=model.")
    if isinstance(net, str | os.PathLike) and os.fspath(net).endswith(".onnx"):
        raise ConfigError("net must be a network; got an ONNX file. Pass sparkdl.nn.onnx.from_onnx(path).")
    if isinstance(net, str) and not has_label and match_name(net, NETWORKS) not in NETWORKS:
        raise ConfigError(f"The second argument must be a network; got {net!r}. For a column, write label={net!r}.")


def _check_loss(task: str, loss: Any) -> None:
    """Raise ConfigError if a loss would overrule the task that the user has named."""
    if isinstance(loss, Loss) and task in TARGETS and (implied := find_implied_task(loss).family) != task:
        raise ConfigError(
            f"The loss must suit task={task!r}; got {type(loss).__name__}, which is for {implied}. Remove one of them."
        )


def _list_names(names: Any) -> list[str]:
    """Return column names as a list of strings. pandas also allows numbers as names."""
    is_single = isinstance(names, str) or not isinstance(names, Iterable)
    return [str(name) for name in ([names] if is_single else names)]


def _merge_keywords(spec: Any, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `DataSpec` that `spec` and the keywords set. Raise ConfigError if they disagree."""
    resolved = None if isinstance(spec, Mapping | None) else resolve_spec(spec)
    if resolved is not None and resolved.task_state is not None:  # which `to_dict` would drop
        raise ConfigError(
            f"A spec for {resolved.task_name} names its own columns. Remove label, features, exclude and task."
        )
    options = dict(spec or {}) if resolved is None else resolved.to_dict()
    if options.get("target") == "values":
        options.setdefault("task", "regression")
    for name, value in keywords.items():
        is_column = is_instance(value, "pandas", "Series") or is_instance(value, "pyspark.sql", "Column")
        if is_column or (name == "label" and isinstance(value, np.ndarray)):
            raise ConfigError(f"{name} must be a name; got a {type(value).__name__}. For arrays, write fit((x, y)).")
        names = [match_name(str(value), TASKS)] if name == "task" else _list_names(value)
        if options.get(name) is not None:
            require_agreement(name, names, "spec", _list_names(options[name]))
        options[name] = names[0] if len(names) == 1 and name != "features" else names
    return options


def _continue_model(
    data: Any,
    net: Any,
    options: dict[str, Any],
    excluded: Sequence[str],
    loss: Any,
    stored: Mapping[str, Any],
    has_validation_set: bool,
) -> Call:
    """Complete a call with the `stored` arguments of the model to fine-tune."""
    spec: DataSpec = stored["spec"]
    prefixes = tuple(f"{name.lower()}." for name in excluded)
    if used := [name for name in spec.features if f"{name.lower()}.".startswith(prefixes)]:
        raise ConfigError(f"A fine-tuned model keeps its features; exclude names {used}. Remove exclude or weights.")
    if (options or has_validation_set) and spec.task_state is None:
        replaced = SPLIT_KEYS if has_validation_set or options.keys() & {*SPLIT_KEYS} else ()
        spec = resolve_spec({key: value for key, value in spec.to_dict().items() if key not in replaced} | options)
    elif options:
        raise ConfigError(f"The model in weights names its own columns; got {', '.join(options)}. Remove them.")
    call = Call(data, stored["net"] if net is None else net, spec, stored["loss"] if loss is None else loss)
    call = call._replace(keeps_recipe=_has_recipe(name_network(FitSettings(call.net).net)))
    return _explain(call, STORED_MODEL, options, net, loss, {})


def _infer_call(
    data: Any, net: Any, options: dict[str, Any], excluded: Sequence[str], loss: Any, has_validation_set: bool
) -> Call:
    """Complete a call from the first rows and the distinct labels."""
    network = None if net is None else name_network(FitSettings(net).net)
    given = _imply_options(data, network, loss) | options
    names = {key: given[key] for key in ("features", "label", "task") if key in given}
    draft = resolve_spec({"features": [FEATURES]} | names)
    find_named_task(draft)  # which rejects an unknown name
    is_matrix = is_array_pair(data)
    if is_rdd(data) and "features" not in given:
        from sparkdl.api._rdds import convert_rdd

        data = convert_rdd(data, draft, all_except=excluded)
    data = convert_frame(convert_unlabeled_array(data, draft), draft)
    vectors = _list_ml_vectors(data)
    if FEATURES in vectors and FEATURES not in excluded:  # in Spark ML, the other columns are inputs of its stages
        given.setdefault("features", [FEATURES])
    inferred = _infer_config(data, draft, given, excluded, loss)
    if get_image_side(network) is not None:
        inferred = _select_images(inferred, str(network), given)
    sections = replace(inferred, ambiguous=()).to_dict()
    suggested = sections.get("model", {}).get("name", DEFAULT)
    if net is None:
        network = _choose_network(inferred, given, is_matrix or inferred.features.keys() <= {*vectors}) or suggested
        if network == "mlp" and (kinds := _find_word_vectors(data, inferred, given)):
            network = DEFAULT
            given["columns"] = kinds
    chosen = {key: value for key, value in sections["data"].items() if key in ("features", "task")}
    if network == suggested or network in (DEFAULT, *TABLE_NETWORKS):  # other networks take the columns as they are
        chosen["columns"] = sections["data"].get("columns", {}) | dict(given.pop("columns", {}))
    if network == suggested:
        chosen |= _select_array_options(sections["data"], given, has_validation_set)
    spec = resolve_spec(chosen | given | {"features": chosen["features"]})
    implied = None if spec.task_name else sections.get("loss", {}).get("name")
    call = Call(data, network if net is None else net, spec, implied if loss is None else loss)
    call = call._replace(
        hints=NO_HINTS if "ambiguous" in given else ColumnHints(inferred.ambiguous),
        keeps_recipe=_has_recipe(network),
    )
    return _explain(call, INFERRED, options, net, loss, inferred.skipped)


def _has_recipe(network: str | None) -> bool:
    return network in ZOO and network != DEFAULT


def _list_ml_vectors(data: Any) -> list[str]:
    return [name for name, kind in data.dtypes if kind == "vector"] if is_spark_frame(data) else []


def _choose_network(inferred: InferredConfig, given: Mapping[str, Any], is_matrix: bool) -> str | None:
    """Return the network that the user's options imply, or that a NumPy or Spark ML feature matrix does, or None."""
    if inferred.task:
        return None
    if given.get("columns"):
        return DEFAULT
    if "shape" in given or given.get("image", "none") != "none":
        return "cnn" if "image" in given or np.size(given["shape"]) == 3 else None
    shape = next(iter(inferred.features.values())).get("shape", ())
    is_table = is_matrix and len(shape) == 1 and shape[0] <= MAX_TABLE_WIDTH and not given.keys() & {*SCALING}
    return DEFAULT if is_table else None


def _find_word_vectors(data: Any, inferred: InferredConfig, given: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the kind of a frame's only feature if it holds sparse vectors, unless the user treats it as an array."""
    if isinstance(data, str | os.PathLike) or given.keys() & {"shape", "columns", *SCALING}:
        return {}
    spec = DataSpec(tuple(inferred.features))
    return find_sparse_kinds(spec, _open_source(data, None, spec, info=None, labels=None, preprocess=None))


def _select_images(inferred: InferredConfig, network: str, given: Mapping[str, Any]) -> InferredConfig:
    """Keep only the images for an image network. Raise ConfigError if an array has another shape."""
    for name, column in inferred.features.items():
        shape = () if "shape" in given else column.get("shape", ())
        has_channels_first = is_image_shape(shape[::-1]) and not is_image_shape(shape)
        if len(shape) == 1 or has_channels_first:
            fix = 'Pass spec={"shape": (H, W, C)}' if len(shape) == 1 else "Move the channels to the last axis"
            raise ConfigError(f"{network} takes images (H, W, C); column {name!r} has the shape {shape}. {fix}.")
    images = {name: column for name, column in inferred.features.items() if column["kind"] == "image"}
    if "features" in given or not images:
        return inferred
    others = {name: f"{network} reads only images" for name in inferred.features if name not in images}
    return replace(inferred, features=images, skipped=inferred.skipped | others, ambiguous=())


def _imply_options(data: Any, network: str | None, loss: Any) -> dict[str, Any]:
    """Return the label and the task, as far as the form of the data or the network implies them."""
    options: dict[str, Any] = {}
    if is_array_pair(data):
        labels = name_labels(data[1])
        options["label"] = labels[0] if len(labels) == 1 else labels
    elif isinstance(data, str | os.PathLike) and is_image_folder(os.fspath(data)):
        options = {"label": LABEL, "task": "classification"}
    if network is not None and network in NETWORK_TASKS:
        options["task"] = NETWORK_TASKS[network].name
    elif network in PIXEL_NETWORKS and loss is None:
        options["task"] = "segmentation"
    if is_rdd(data) and options.get("task") not in UNLABELED_TASKS:
        options["label"] = LABEL
    return options


def _infer_config(
    data: Any, draft: DataSpec, given: Mapping[str, Any], excluded: Sequence[str], loss: Any
) -> InferredConfig:
    """Open the rows, and infer their configuration as the command line does."""
    features = draft.features if "features" in given else ()
    path = os.fspath(data) if isinstance(data, str | os.PathLike) else ""
    task = given.get("task")
    if task is None and (loss is not None or _is_categorical(data, draft.label)):
        task = "classification"  # a loss overrules it, so that the labels need not be read
    rows = data
    if path:
        rows = open_file_dataset(data, expected_columns=draft.label_columns, text_columns=given.get("text", ()))
    elif not is_spark_frame(data):
        if is_instance(data, "pandas", "DataFrame"):  # an excluded column may be one that Arrow cannot convert
            rows = data.assign(**{name: None for name in excluded if name in data and name not in draft.label_columns})
        rows = to_arrow_table(rows, [*features, *draft.label_columns, *excluded] if features else ())
    if lacks_label(draft):
        raise ConfigError(
            f"fit needs the column to predict; got no label. Pass label=..., with one of "
            f"{format_names(rows.schema.names)}."
        )
    roles = {key: given[key] for key in ("weight", "valid_column", "text") if key in given}
    selection = Selection(features, excluded, task, takes_any_type=True, expands_structs=True)
    with supervise(rows):
        return infer_columns(rows, DataConfig(replace(draft, **roles), path), selection)


def _is_categorical(data: Any, label: object) -> bool:
    return is_instance(data, "pandas", "DataFrame") and str(data.dtypes.get(label)) == "category"


def _select_array_options(
    suggested: Mapping[str, Any], given: Mapping[str, Any], has_validation_set: bool
) -> dict[str, Any]:
    """Return the suggested scaling and validation share of an array feature, unless the user has chosen otherwise."""
    is_open = {
        "standardize": not given.keys() & {*SCALING},
        "valid_fraction": not has_validation_set and not given.keys() & {*SPLIT_KEYS},
    }
    return {key: value for key, value in suggested.items() if is_open.get(key)}


def _explain(
    call: Call, source: Source, options: Mapping[str, Any], net: Any, loss: Any, skipped: Iterable[str]
) -> Call:
    """Describe the choices of a call, and credit `source` with those that the user's arguments have left open."""
    spec = call.spec
    network = FitSettings(call.net).net
    resolved = resolve_component("loss", call.loss)
    values = {f"data.{key}": value for key, value in spec.to_dict().items() if key not in options and key in CREDITED}
    values["model.name"] = name_network(network) if net is None else None
    values["loss"] = resolved if loss is None else None
    if is_foreign_loss(resolved):
        goal = f"prediction of {spec.label!r}"
    else:
        task = choose_task(spec, resolved)
        name = task.name if loss is None or spec.task_name else task.family
        goal = f"{name} of {spec.label!r}" if task.needs_label and spec.label else task.name
    choices = [f"task: {goal}", f"features: {format_names(spec.features)}"]
    if skipped:
        choices.append(f"not used: {format_names(skipped)}")
    encoders = {kind.encoder for kind in select_pretrained(spec.columns).values()}
    choices.append(" on ".join([f"network: {title_network(network)}", *sorted(encoders)]))
    return call._replace(decisions=[Decision(source, values)], choices=choices)

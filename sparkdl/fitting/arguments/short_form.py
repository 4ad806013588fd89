"""The short form of `fit`: completing a call that omits the network, the features or the whole `DataSpec`."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl._base.credentials import redact
from sparkdl._base.logs import question
from sparkdl._base.sources import STORED_MODEL, Decision, SettingSource
from sparkdl._base.text import format_names, match_name
from sparkdl.api.model import TrainedModel
from sparkdl.api.specs import list_names, merge_keywords, resolve_spec
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.text.encoders import choose_model_task
from sparkdl.config.choices import DEFAULT, NETWORKS, PRETRAINED_HINT, names_pretrained_model
from sparkdl.config.sections import DataConfig
from sparkdl.data.schema import advise_on_header
from sparkdl.data.spec import TARGETS, DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.function_losses import is_foreign_loss
from sparkdl.fitting.arguments.settings import FitSettings, resolve_component
from sparkdl.fitting.arguments.stored import read_resumed_settings, restore_config, restore_structure
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.fitting.recipes.selection import name_network
from sparkdl.fitting.run.display import title_network
from sparkdl.guesses.choice import choose
from sparkdl.guesses.config import InferredConfig
from sparkdl.guesses.folders import open_folder, select_split
from sparkdl.guesses.inference import infer_config
from sparkdl.guesses.label_detection import request_tags
from sparkdl.guesses.selection import OWN_NETWORK, SPLIT_KEYS, UNLABELED_TASKS, Selection
from sparkdl.nn import Layer, Loss
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module
from sparkdl.nn.zoo import ZOO
from sparkdl.nn.zoo.families import PIXEL_NETWORKS
from sparkdl.read.source.array_pairs import CLASS_INDEX, FEATURES, is_one_hot
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import imply_label, is_categorical, list_spark_vectors, open_draft, open_source
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.registry import (
    NETWORK_TASKS,
    choose_task,
    find_implied_task,
    find_named_task,
    is_fallback_loss,
    lacks_label,
    takes_values,
)

log = logging.getLogger(__name__)

INFERRED = SettingSource("inferred from the data", choose.__module__)
MAX_MATRIX_WIDTH = 100  # a wider matrix more likely holds pixels or embeddings
CREDITED = ("features", "label", "standardize", "mean", "std", "pad", "valid_fraction")
WEIGHT_NAME = re.compile(r"(?i)imagenet\w*|default|pretrained")  # as Keras and torchvision take them
ROLES = ("features", "label", "task", "weight", "valid_column", "text")


class Call(NamedTuple):
    """The arguments `data`, `net`, `spec` and `loss` of a fit after inference. Only `loss` may still be None.

    Attributes:
        inferred: What was inferred from the data, if anything.
        decisions: The inferred settings, with their sources.
        choices: Lines that report the inferred settings to the user.
        keeps_recipe: Whether the default hyperparameters for deep networks still apply if `weights` or an optimizer
            option such as `lr` is given. If `fit` gets an explicit spec, either argument selects plain training.
        valid: The validation set, which may be a split of the folder in `data`.
        test: The test split of the folder in `data`, if any.
    """

    data: Source
    net: Any
    spec: DataSpec
    loss: Any
    inferred: InferredConfig | None = None
    decisions: Sequence[Decision] = ()
    choices: Sequence[str] = ()
    keeps_recipe: bool = False
    valid: Any = None
    test: Any = None


class GivenArguments(NamedTuple):
    """The arguments of `fit` that control inference.

    Attributes:
        columns: The keywords `label`, `features` and `task`, which are None if omitted.
        checkpoints: The checkpoints to resume, whose run keeps what was inferred for it.
    """

    net: Any
    spec: DataSpec | HistorySpec | Mapping[str, Any] | None
    columns: Mapping[str, Any]
    exclude: str | Sequence[str] | None
    loss: Any
    classes: Sequence[Any] | None
    weights: Any
    checkpoints: CheckpointPlan | None


def complete_call(data: Source, valid: Any, passed: GivenArguments) -> Call:
    """Fill in the omitted arguments of `fit`, from the model in `weights` or else from the data.

    Raises:
        ConfigError: If the label is missing, or a keyword conflicts with `spec`.
        DataError: If a named column is missing, or no column can be a feature.
    """
    passed = passed._replace(columns={key: value for key, value in passed.columns.items() if value is not None})
    if isinstance(passed.net, DataSpec | HistorySpec) and passed.spec is None:
        passed = passed._replace(net=None, spec=passed.net)
    net, spec = passed[:2]
    _check_network(net, has_label=spec is not None or "label" in passed.columns or data.is_matrix)
    if isinstance(passed.weights, str) and WEIGHT_NAME.fullmatch(passed.weights) and not os.path.exists(passed.weights):
        raise ConfigError(f"weights must be a model or its path; got {passed.weights!r}. Write {PRETRAINED_HINT}.")
    has_task = net is not None and name_network(FitSettings(net).net) in NETWORK_TASKS
    is_described = spec is not None or passed.columns or passed.weights is not None or has_task
    is_path = data.path is not None
    options = spec.to_dict() if is_path and isinstance(spec, DataSpec) else spec
    named = {**options, **passed.columns} if isinstance(options, Mapping) else passed.columns
    labels = list_names(named.get("label", ()))
    folder = open_folder(data.data, labels, is_required=not is_described) if is_path else None
    if folder is None:
        return _complete_arguments(data, passed, valid is not None, {})._replace(valid=valid)
    if valid is None and named.keys().isdisjoint(SPLIT_KEYS):
        valid = select_split(data.data, folder.valid)
    elif folder.valid:
        question(log, "%s is not used, because the call names other validation rows", redact(folder.valid))
    implied = {"label": folder.label, "task": folder.task, "features": folder.features} if folder.label else {}
    call = _complete_arguments(open_source(select_split(data.data, folder.train)), passed, valid is not None, implied)
    choices = [f"data: {folder.description}", *call.choices]
    return call._replace(valid=valid, test=select_split(data.data, folder.test), choices=choices)


def _complete_arguments(
    data: Source, passed: GivenArguments, has_validation_set: bool, implied: Mapping[str, Any]
) -> Call:
    """Complete the network, the spec and the loss. `implied` holds the spec options that a folder layout implies."""
    net, spec, keywords, exclude, loss, classes, weights, checkpoints = passed
    excluded = [] if exclude is None else list_names(exclude)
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
    options = merge_keywords(spec, keywords)
    stored = restore_structure(weights)
    if "task" in keywords:
        _check_loss(options["task"], resolve_component("loss", stored.get("loss") if loss is None else loss))
    if stored:
        return _continue_model(data, net, options, excluded, loss, stored, has_validation_set)
    has_label = "label" in options or "label" in _imply_options(data, None, loss, implied)
    if is_lightning_module(net) and "features" in options and not has_label and not excluded:  # nothing is left open
        return Call(data, net, resolve_spec(options), loss)
    has_row_labels = options.get("task") == "classification"
    has_own_task = isinstance(spec, DataSpec) and spec.label is not None
    if has_own_task or (classes is not None and loss is None):
        options.setdefault("task", getattr(spec, "task", "classification"))
    given = Selection(exclude=excluded, has_split=has_validation_set, has_row_labels=has_row_labels)
    if has_own_task:  # a DataSpec that names no task means classification
        given = given._replace(task="classification")
    return _infer_call(data, net, options, given, loss, implied, checkpoints)


def _check_network(net: Any, *, has_label: bool) -> None:
    """Raise ConfigError if the second argument of `fit` is a trained model, a file, or likely the label."""
    if isinstance(net, TrainedModel):
        raise ConfigError("net must be a network; got a trained model. To train it further, write weights=model.")
    if isinstance(net, str | os.PathLike) and os.fspath(net).endswith(".onnx"):
        raise ConfigError("net must be a network; got an ONNX file. Pass sparkdl.nn.onnx.from_onnx(path).")
    is_unknown = isinstance(net, str) and match_name(net, NETWORKS) not in NETWORKS
    if is_unknown and not has_label and not names_pretrained_model(net):
        raise ConfigError(f"The second argument must be a network; got {net!r}. For a column, write label={net!r}.")


def _check_loss(task: str, loss: Any) -> None:
    """Raise ConfigError if a loss would overrule the task that the user has named."""
    if isinstance(loss, Loss) and task in TARGETS and (implied := find_implied_task(loss).family) != task:
        raise ConfigError(
            f"The loss must suit task={task!r}; got {type(loss).__name__}, which is for {implied}. Remove one of them."
        )


def _continue_model(
    data: Source,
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
    data: Source,
    net: Any,
    options: dict[str, Any],
    given: Selection,
    loss: Any,
    implied: Mapping[str, Any],
    checkpoints: CheckpointPlan | None,
) -> Call:
    """Infer the omitted arguments from a sample and the distinct labels. `implied` holds a folder's spec options."""
    network = None if net is None else name_network(FitSettings(net).net) or OWN_NETWORK
    arguments = _imply_options(data, network, loss, implied) | options
    may_be_module = network == OWN_NETWORK and not isinstance(net, Layer | list)
    may_classify = loss is None and not may_be_module and arguments.get("task") in (None, "classification")
    may_classify = may_classify and data.is_matrix and read_resumed_settings(checkpoints).get("loss.name") is None
    if may_classify and is_one_hot(data.data[1]):
        arguments |= {"label": CLASS_INDEX, "task": "classification"} | options
    roles = {key: value for key, value in arguments.items() if key in ROLES}
    draft = resolve_spec({"features": [FEATURES]} | roles)
    find_named_task(draft)  # which rejects an unknown name
    task = arguments.get("task") or given.task
    if task is None and (loss is not None or is_categorical(data, draft.label)):
        task = "classification"  # a loss overrules it, so that the labels need not be read
        arguments |= {"task": task} if loss is None else {}
    features = draft.features if "features" in arguments else ()
    given = given.add_options(arguments)._replace(features=features, task=task, network=network)
    if may_be_module or takes_values(resolve_component("loss", loss)):
        given = given._replace(reads_label_lists=True)
    source = open_draft(data, draft, None if features else given.exclude)
    vectors = list_spark_vectors(source) - {*given.exclude, *draft.label_columns}
    if FEATURES in vectors and not features:  # in Spark ML, the other columns are inputs of its stages
        given = given._replace(features=[FEATURES])
    is_matrix = data.is_matrix or (vectors and vectors.issuperset(given.features))
    width = MAX_MATRIX_WIDTH if is_matrix and not given.has_scaling else 0
    given = given._replace(max_table_width=width, finds_words=source.path is None)
    open_candidates = partial(source.open_candidates, draft, given.features, given.exclude, request_tags(draft, given))
    if lacks_label(draft):
        names = open_candidates().column_names
        raise ConfigError(
            f"fit needs the column to predict; got no label. Pass label=..., with one of "
            f"{format_names(names)}.{advise_on_header((), names) if source.path else ''}"
        )
    section = DataConfig(draft, source.path or "")
    if (inferred := restore_config(checkpoints, section, given)) is None:
        candidates = open_candidates()
        with source.supervise():
            inferred = infer_config(candidates, section, given)
        resumed = read_resumed_settings(checkpoints).get("data.features", ())
        if not given.features and {*resumed} == {*inferred.features}:  # which the run has named in its own order
            inferred = replace(inferred, features={name: inferred.features[name] for name in resumed})
    chosen = inferred.spec_arguments
    if "task" in chosen and not given.has_row_labels:  # a spec or the classes only imply classification
        arguments["task"] = chosen["task"]
    columns = {"columns": {**chosen.get("columns", {}), **(arguments.get("columns") or {})}}
    spec = resolve_spec(chosen | arguments | columns | {"features": chosen["features"]})
    default_loss: Any = None if spec.task_name else inferred.loss
    if default_loss and network == OWN_NETWORK:
        default_loss = inferred.fallback_loss or default_loss
    call = Call(source, inferred.network if net is None else net, spec, default_loss if loss is None else loss)
    inferred = replace(inferred, ambiguous=()) if "ambiguous" in arguments else inferred
    call = call._replace(inferred=inferred, keeps_recipe=_has_recipe(network or inferred.network))
    call = _explain(call, INFERRED, options, net, loss, inferred.skipped)
    return call._replace(choices=[*call.choices, inferred.format_overrides(is_folder=bool(implied))])


def _has_recipe(network: str | None) -> bool:
    return network in ZOO and network != DEFAULT


def _imply_options(data: Source, network: str | None, loss: Any, implied: Mapping[str, Any]) -> dict[str, Any]:
    """Return the label and the task, as far as the form of the data or the network implies them."""
    options = dict(implied)
    if network is not None and network in NETWORK_TASKS:
        options["task"] = NETWORK_TASKS[network].name
    elif network in PIXEL_NETWORKS and loss is None:
        options["task"] = "segmentation"
    elif names_pretrained_model(network) and (
        own := choose_model_task(DataSpec((FEATURES,)), str(network), {}).task_name
    ):
        options["task"] = own
    if label := imply_label(data, options.get("task") not in UNLABELED_TASKS):
        options["label"] = label
    return options


def _explain(
    call: Call, source: SettingSource, options: Mapping[str, Any], net: Any, loss: Any, skipped: Iterable[str]
) -> Call:
    """Describe the choices of a call, and credit `source` with those that the user's arguments have left open."""
    spec = call.spec
    network = FitSettings(call.net).net
    resolved = resolve_component("loss", call.loss)
    values = {f"data.{key}": value for key, value in spec.to_dict().items() if key not in options and key in CREDITED}
    values["model.name"] = name_network(network) if net is None else None
    values["loss"] = resolved if loss is None else None
    if is_foreign_loss(resolved) or (is_fallback_loss(resolved) and is_torch_module(call.net)):
        goal = f"prediction of {spec.label!r}"
    else:
        task = choose_task(spec, resolved)
        name = task.name if loss is None or spec.task_name else task.family
        goal = f"{name} of {spec.label!r}" if task.needs_label and spec.label else task.name
    choices = [f"task: {goal}", f"features: {format_names(spec.features)}"]
    if skipped:
        choices.append(f"not used: {format_names(skipped)}")
    encoders = {kind.encoder for kind in select_pretrained(spec.columns).values() if not kind.head}
    choices.append(" on ".join([f"network: {title_network(network)}", *sorted(encoders)]))
    return call._replace(decisions=[Decision(source, values)], choices=choices)

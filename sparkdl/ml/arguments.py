"""Translate estimator params to the arguments of `sparkdl.fit`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from pyspark.ml.linalg import VectorUDT
from pyspark.ml.param import Params
from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.api.importing.column_types import scales_arrays
from sparkdl.api.model import TrainedModel, load
from sparkdl.api.sources import expand_vector_features_in_spec
from sparkdl.config import apply_overrides
from sparkdl.config.choices import DEFAULT, SCHEMA, ModelConfig
from sparkdl.config.sections import DataConfig, TrainingConfig
from sparkdl.data.ml_attributes import MAX_ENTRIES, list_string_indexer_classes
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fitting.arguments.function_losses import is_foreign_loss
from sparkdl.fitting.arguments.labels import add_detected_task, resolve_label
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.modules import import_network_and_loss
from sparkdl.fitting.arguments.torch.optimizers import convert_torch_optimization
from sparkdl.guesses.inference import infer_network
from sparkdl.guesses.selection import Selection
from sparkdl.ml._perceptron import build_perceptron
from sparkdl.ml.objects import OBJECTS, SOURCE, build_param_object
from sparkdl.ml.params import get_param_values, list_feature_columns
from sparkdl.nn import Loss
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.optim import Optimizer
from sparkdl.read.source.base import Source
from sparkdl.read.source.frames import convert_frame, is_rdd, is_spark_frame
from sparkdl.read.source.opening import open_source
from sparkdl.read.source.queries import detect_sparse_vectors
from sparkdl.read.spark.columns import match_columns
from sparkdl.storage.encryption import create_plain_temporary_folder
from sparkdl.strategies import LBFGS
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks import Classification
from sparkdl.tasks.registry import choose_loss, choose_task, match_task_and_network

IMAGE_FIELDS = {"height", "width", "nChannels", "data"}
COLUMN_PARAMS = {"label": "labelCol", "weight": "weightCol", "valid_column": "validationIndicatorCol"}
ONE_VS_REST_LABEL = "mc2b$"  # the prefix of the binary label column that OneVsRest makes
SEED_MODULUS = 2**63  # Spark allows negative seeds
TRAINING_PARAMS = {"epochs": "maxIter", "batch_size": "batchSize", "effort": "effort", "device": "device"}
LBFGS_ITERATIONS = 100  # MLlib's default for maxIter


def match_column_case_to_params(params: Params, df: DataFrame) -> DataFrame:
    """Give a DataFrame or an RDD the columns that the params name, under those names. See `match_columns`."""
    values = get_param_values(params)
    wanted = list_feature_columns(params)
    for columns in (values.get(name, ()) for name in COLUMN_PARAMS.values()):
        wanted += [columns] if isinstance(columns, str) else columns
    wanted += values.get("data", {}).get("key", ())
    return match_columns(convert_dataset(df, params), wanted)


def describe_rdd(dataset: Any, params: Params) -> DataSpec | None:
    """Return the columns that the params of a classifier or a regressor read from an RDD, or None for other data."""
    if not is_rdd(dataset):
        return None
    values = get_param_values(params)
    columns = {key: values[name] for key, name in COLUMN_PARAMS.items() if name in values}
    return DataSpec(tuple(list_feature_columns(params)), **columns)


def convert_dataset(dataset: Any, params: Params | None = None) -> DataFrame:
    """Convert the input of a stage to a Spark DataFrame. Raise TypeError if its rows are not on Spark."""
    converted = convert_frame(dataset, None if params is None else describe_rdd(dataset, params))
    if not is_spark_frame(converted):
        raise InvalidTypeError(
            f"A Spark ML stage takes a Spark DataFrame or an RDD; got a {type(dataset).__name__} that is not on Spark. "
            "Convert it with spark.createDataFrame, or use sparkdl.fit and its model."
        )
    return converted


def build_fit_arguments(params: Params, df: DataFrame, default_loss: Loss | None) -> dict[str, Any]:
    """Build the keyword arguments of `fit`. `initialModel` is handled by `initial_model_as_path`."""
    source = open_source(df)
    values = {
        name: build_param_object(name, v) if name in OBJECTS else v for name, v in get_param_values(params).items()
    }
    strategy = _choose_strategy(values)
    full_batch = get_traits(strategy).is_full_batch
    options = ({"epochs": LBFGS_ITERATIONS} if full_batch else {}) | dict(values.get("training", {}))
    options |= {key: values[name] for key, name in TRAINING_PARAMS.items() if name in values}
    if "seed" not in options or params.isSet("seed"):
        options["seed"] = values["seed"] % SEED_MODULUS
    training = SCHEMA.build_dataclass(TrainingConfig, options, ConfigLocation(SOURCE, "training"))
    spec = _build_data_spec(df, list_feature_columns(params), values)
    spec, network = _choose_network(source, spec, values, full_batch)
    name = network if isinstance(network, str) else getattr(network, "name", None)
    spec, _ = match_task_and_network(spec, name if isinstance(name, str) else None, is_default=name == "tabular")
    task = choose_task(spec, None)
    task.require_plain_estimator()
    if not task.needs_label and not params.isSet("labelCol"):
        spec = replace(spec, label=None)
    loss = values.get("loss")
    if is_foreign_loss(loss):
        declared = spec if default_loss is None else spec.with_target("values")
        settings = FitSettings(network, loss, metrics=["accuracy"] if default_loss is None else ())
        loss = import_network_and_loss(source, declared, settings, None).settings.loss
    loss = _choose_loss(spec, loss, default_loss, "task" in values.get("data", {}) or spec.task_name is not None)
    config = network if isinstance(network, ModelConfig) else ModelConfig()
    rules = {name: values.get(name) for name in ("optimizer", "schedule")}
    converted = convert_torch_optimization(network, rules | {"training": training.settings, "freeze": config.freeze})
    optimizer = converted["optimizer"]
    if "stepSize" in values and not full_batch:
        lr = {"lr": values["stepSize"]}
        optimizer = (
            apply_overrides("optimizer", optimizer, lr) if isinstance(optimizer, Optimizer) else (optimizer or {}) | lr
        )
    has_classes = isinstance(choose_task(spec, loss), Classification) and not is_torch_module(network)
    return {
        "net": network,
        "spec": replace(spec, task="classification") if has_classes and spec.shown_task is None else spec,
        "classes": _list_declared_classes(df, spec.label, values) if has_classes else None,
        "loss": loss,
        "optimizer": optimizer,
        "schedule": converted["schedule"],
        "training": converted["training"],
        "strategy": strategy,
        "metrics": training.metrics,
        "callbacks": [*training.callbacks, *values.get("callbacks", ())],
        "weights": config.weights,
        "freeze": converted["freeze"],
        "workers": values.get("numWorkers", 0),
        "scale_lr": training.scale_lr,
    }


@contextmanager
def initial_model_as_path(model: Any) -> Iterator[str | None]:
    """Yield the path of the model to warm-start from. An in-memory model is saved to a temporary folder."""
    if model is None or isinstance(model, str):
        yield model
        return
    with create_plain_temporary_folder() as folder:
        trained: TrainedModel = getattr(model, "trained", model)
        trained.save(f"file:{folder}/model")
        yield f"file:{folder}/model"


def _choose_strategy(param_values: Mapping[str, Any]) -> Any:
    """Choose the training strategy from the `solver` and `tol` params.

    As in MLlib, a network defined by `layers` uses L-BFGS by default, unless a minibatch param is set.
    """
    strategy = param_values.get("strategy")
    minibatch_params = [name for name in ("optimizer", "schedule", "batchSize") if name in param_values]
    if strategy is not None and not get_traits(strategy).is_full_batch:
        minibatch_params.append("strategy")
    if "solver" in param_values and minibatch_params:
        raise ConfigError(f'solver="l-bfgs" cannot be combined with {minibatch_params[0]}. Remove one of them.')
    if ("solver" in param_values or "layers" in param_values) and not minibatch_params:
        strategy = strategy or LBFGS()
    if "tol" not in param_values:
        return strategy
    if strategy is None or not get_traits(strategy).is_full_batch:
        raise ConfigError('tol requires solver="l-bfgs". For minibatch training, use callbacks=[EarlyStopping()].')
    return replace(strategy, tol=param_values["tol"])


def _choose_loss(spec: DataSpec, loss: Loss | None, default: Loss | None, names_task: bool) -> Loss | None:
    """Return the user's loss or the default. Raise ConfigError if the loss or the task is for the other estimator.

    `default` is None for the classifier and a regression loss for the regressor.
    """
    if loss is None and not names_task:
        return default
    task = choose_task(spec, loss)
    if task.is_classification == (default is not None):
        cause = f"{type(loss).__name__} is a {task.family} loss" if loss else f"{task.name!r} is a {task.family} task"
        estimator = "Classifier" if task.is_classification else "Regressor"
        raise ConfigError(f"{cause}. Use NeuralNetwork{estimator}, or another {'loss' if loss else 'task'}.")
    return choose_loss(spec, loss)


def _list_declared_classes(df: DataFrame, label: object, param_values: Mapping[str, Any]) -> tuple[float, ...] | None:
    """Return the classes implied by OneVsRest, `layers` or a StringIndexer, or None to learn them from the data."""
    if not isinstance(label, str):
        return None
    if label.startswith(ONE_VS_REST_LABEL):  # it fits every index up to the largest label, even one without rows
        return 0.0, 1.0
    if "layers" in param_values and label in df.columns and isinstance(df.schema[label].dataType, T.NumericType):
        return tuple(map(float, range(param_values["layers"][-1])))
    return list_string_indexer_classes(df, label)


def _build_data_spec(df: DataFrame, features: list[str], param_values: Mapping[str, Any]) -> DataSpec:
    options = {"features": features, **param_values.get("data", {})}
    options |= {key: param_values[name] for key, name in COLUMN_PARAMS.items() if name in param_values}
    dtype = df.schema[features[0]].dataType if len(features) == 1 and features[0] in df.columns else None
    if isinstance(dtype, T.StructType) and set(dtype.names) >= IMAGE_FIELDS:
        options = {"image": "spark", **options}
    return SCHEMA.build_dataclass(DataSpec, options, ConfigLocation(SOURCE, "data"))


def _choose_network(
    source: Source, spec: DataSpec, param_values: Mapping[str, Any], full_batch: bool
) -> tuple[DataSpec, Any]:
    """Return the `DataSpec` and the network to train. If the params name no network, the feature types select one."""
    if "layers" in param_values:
        if "network" in param_values:
            raise ConfigError("layers and network both define the network. Set only one of them.")
        is_new = param_values.get("initialModel") is None  # otherwise the fit takes the kinds from that model
        if is_new and len(spec.features) == 1 and not spec.columns:
            kinds = {} if spec.shape or scales_arrays(spec) else detect_sparse_vectors(source, spec.features)
            spec = replace(spec, columns={name: replace(kind, scale="none") for name, kind in kinds.items()})
        return spec, partial(build_perceptron, tuple(param_values["layers"]))
    if "network" in param_values:
        return spec, param_values["network"]
    if choose_task(spec, None).network is not None:
        return spec, "tabular"  # which stands for the task's own
    if param_values.get("initialModel") is None:
        spec = add_detected_task(source, spec, param_values.get("loss"), DEFAULT, None)
    if (network := resolve_label(source, spec, param_values.get("loss"), None).network) is not None:
        return spec, network
    if not full_batch:
        return _infer_network(source, spec, param_values.get("initialModel"))
    # The presets use dropout, which L-BFGS does not support.
    types = [field.dataType for field in source.data.schema if field.name in spec.features]
    is_array = len(spec.features) == len(types) == 1 and isinstance(types[0], VectorUDT | T.ArrayType)
    numeric = is_array or all(isinstance(dtype, T.NumericType | T.BooleanType) for dtype in types)
    scaled = scales_arrays(spec) or spec.columns or spec.numbers
    return replace(spec, standardize=True) if numeric and not scaled else spec, "mlp"


def _infer_network(source: Source, spec: DataSpec, initial_model: Any) -> tuple[DataSpec, str]:
    """Return the spec with inferred options, and the name of the default network.

    If `initial_model` is given, the inferred options are not applied, so that the model keeps its preprocessing.
    """
    model = load(initial_model) if isinstance(initial_model, str) else getattr(initial_model, "trained", initial_model)
    given = Selection(spec.features, has_split=True, max_table_width=MAX_ENTRIES, encodes_images=False)
    given = given.add_options(spec.to_dict())._replace(recognizes_pixels=False)
    is_dense = model is not None and not model.data.spec.columns
    given = given._replace(has_scaling=scales_arrays(spec) or spec.numbers is not None or is_dense)
    inferred = infer_network(source, DataConfig(spec), given)
    if model is None and inferred.options:
        spec = replace(spec, **inferred.options)
    is_table = inferred.network == DEFAULT and "columns" not in inferred.options
    return expand_vector_features_in_spec(source, spec) if is_table else spec, inferred.network

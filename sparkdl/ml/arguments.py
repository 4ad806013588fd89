"""What the params of an estimator say, as the arguments of `sparkdl.fit`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import Any

from pyspark.ml.linalg import VectorUDT
from pyspark.ml.param import Params
from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl.api import TrainedModel
from sparkdl.config import SCHEMA, ModelConfig, TrainingConfig, Where, changed
from sparkdl.data import DataSpec
from sparkdl.data.spark.vector_metadata import classes_of, with_entries
from sparkdl.errors import ConfigError
from sparkdl.ml.objects import OBJECTS, SOURCE, as_object
from sparkdl.ml.params import said
from sparkdl.nn import Loss
from sparkdl.optim import Optimizer

__all__ = ["arguments", "weights_of"]

IMAGE = {"height", "width", "nChannels", "data"}
MOST_SEED = 2**63


def arguments(params: Params, df: DataFrame, default_loss: Loss | None) -> dict[str, Any]:
    """The arguments of `fit` but for the data, and the weights to start from. Errors: ConfigError, DataError."""
    given = {name: as_object(name, value) if name in OBJECTS else value for name, value in said(params).items()}
    table = dict(given.get("training", {}))
    table |= {key: given[name] for key, name in (("epochs", "maxIter"), ("batch_size", "batchSize")) if name in given}
    if "seed" not in table or params.isSet("seed"):
        table["seed"] = given["seed"] % MOST_SEED
    training = SCHEMA.build(TrainingConfig, table, Where(SOURCE, "training"))
    loss = _loss(given.get("loss"), default_loss)
    spec, network = _network(df, _spec(df, given), given.get("network"))
    optimizer, lr = given.get("optimizer"), given.get("stepSize")
    config = network if isinstance(network, ModelConfig) else ModelConfig()
    if lr is not None:
        rate = {"lr": lr}
        optimizer = (
            changed("optimizer", optimizer, rate) if isinstance(optimizer, Optimizer) else (optimizer or {}) | rate
        )
    callbacks = [*training.callbacks, *given.get("callbacks", ())]
    return {
        "net": network,
        "spec": spec,
        "classes": classes_of(df, spec.label) if loss is None or loss.target == "classes" else None,
        "loss": loss,
        "optimizer": optimizer,
        "schedule": given.get("schedule"),
        "training": training.settings,
        "strategy": given.get("strategy"),
        "metrics": training.metrics,
        "callbacks": callbacks,
        "weights": config.weights,
        "freeze": config.freeze,
        "workers": given.get("numWorkers", 0),
        "scale_lr": training.scale_lr,
    }


@contextmanager
def weights_of(model: Any) -> Iterator[str | None]:
    """The path of the weights to start from: as given, or of a model that is written aside meanwhile."""
    if model is None or isinstance(model, str):
        yield model
        return
    with TemporaryDirectory(prefix="sparkdl-") as folder:
        trained: TrainedModel = getattr(model, "trained", model)
        trained.save(f"file:{folder}/model")
        yield f"file:{folder}/model"


def _loss(chosen: Loss | None, default: Loss | None) -> Loss | None:
    """The loss; estimators for values have a default. Errors: ConfigError for one that is not for such targets."""
    if chosen is None:
        return default
    classes = chosen.target == "classes" or chosen.from_logits
    if classes == (default is not None):
        for_what, other = ("classes", "NeuralNetworkClassifier") if classes else ("values", "NeuralNetworkRegressor")
        raise ConfigError(f"{SOURCE}: loss {type(chosen).__name__} is for {for_what}: train with {other}.")
    return chosen


def _spec(df: DataFrame, given: Mapping[str, Any]) -> DataSpec:
    """Which columns are what."""
    features = given["featuresCol"]
    names = [features] if isinstance(features, str) else features
    table = {"features": names, "label": given["labelCol"], **given.get("data", {})}
    columns = (("weight", "weightCol"), ("valid_column", "validationIndicatorCol"))
    table |= {key: given[name] for key, name in columns if name in given}
    kind = df.schema[names[0]].dataType if len(names) == 1 and names[0] in df.columns else None
    if isinstance(kind, T.StructType) and set(kind.names) >= IMAGE:
        table = {"image": "spark", **table}
    return SCHEMA.build(DataSpec, table, Where(SOURCE, "data"))


def _network(df: DataFrame, spec: DataSpec, chosen: Any) -> tuple[DataSpec, Any]:
    """The network and how it reads the features; where none was chosen, the one for such features."""
    if chosen is not None:
        return spec, chosen
    if spec.image != "none" or len(spec.shape or ()) == 3:
        return spec, "cnn"
    opened = with_entries(df, spec)
    if len(spec.features) > 1 or opened.entries or spec.columns or not _is_array(df, spec.features[0]):
        return opened, "tabular"
    scaled = spec.standardize or spec.mean is not None or spec.scale != 1.0
    return spec if scaled else replace(spec, standardize=True), "mlp"


def _is_array(df: DataFrame, name: str) -> bool:
    return name in df.columns and isinstance(df.schema[name].dataType, VectorUDT | T.ArrayType)

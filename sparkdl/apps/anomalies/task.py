"""The tasks "anomaly" and "autoencoder", which share a network, and the latter's variant for a user's own network."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl import nn
from sparkdl._base.fields import COUNT, NATURAL, Interval, check_fields
from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array, Shape
from sparkdl.apps.anomalies import defaults
from sparkdl.apps.anomalies.decoders import RowDecoder, ScoreDecoder
from sparkdl.apps.anomalies.metrics import RANKINGS, UNKNOWN, ReconstructionError, Threshold
from sparkdl.apps.anomalies.network import MAX_STATES, Denoiser, DenoisingLoss
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.numeric import AsinhFeatureEncoder
from sparkdl.columns.kinds.times import DEFAULT_PARTS, MINUTE, Time, TimeFeatureEncoder
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data import DataInfo, Number
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io.arrow import get_logical_type, is_list, is_ml_vector_type, is_number
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.tasks.analysis import MAX_MISTAKES, ErrorAnalysis
from sparkdl.tasks.base import Task
from sparkdl.tasks.decoders import Decoder, ValueDecoder
from sparkdl.tasks.lifecycle import Network, quote_names
from sparkdl.tasks.network_task import Defaults, NetworkTask
from sparkdl.train import Metric
from sparkdl.train.config import Training
from sparkdl.train.metrics import MeanSquaredError
from sparkdl.train.metrics.function import FunctionMetric

MAX_DIM = 32
MIN_BOUND = 6.0  # standard deviations
PRIOR = 0.6
PLAIN_PRIOR = 0.002  # of a network that only restores its values
YEAR = 360 * 1440 * MINUTE
LABELS = {"1": 1.0, "1.0": 1.0, "true": 1.0, "0": 0.0, "0.0": 0.0, "false": 0.0, None: UNKNOWN, "nan": UNKNOWN}


@dataclass(frozen=True, kw_only=True)
class AnomalyOptions:
    """The arguments of the network "anomaly".

    Args:
        hidden: Width of the hidden layers.
        noise: Largest standard deviation of the training noise, in standard deviations of a column.
        contamination: Share of the training rows to flag. 0 stores no threshold.
    """

    hidden: int = field(default=128, metadata=COUNT)
    noise: float = field(default=3.0, metadata={"within": Interval(0, math.inf, "()")})
    contamination: float = field(default=0.0, metadata={"within": Interval(0, 0.5, "[]")})

    def __post_init__(self) -> None:
        check_fields(self)


@dataclass(frozen=True, kw_only=True)
class AutoencoderOptions:
    """The arguments of the network "autoencoder".

    Args:
        hidden: Width of the hidden layers.
        noise: Largest standard deviation of the training noise, in standard deviations of a column.
        dim: Size of the embedding. 0 means half the number of columns, within 2 to 32.
    """

    hidden: int = field(default=128, metadata=COUNT)
    noise: float = field(default=0.5, metadata={"within": Interval(0, math.inf, "[)")})
    dim: int = field(default=0, metadata=NATURAL)

    def __post_init__(self) -> None:
        check_fields(self)


class DenoisingTask(NetworkTask):
    """Base class of the tasks that train a `Denoiser`. The network has the task's name.

    A label marks known anomalies. Only the metrics read it.

    Attributes:
        valid_fraction: The share of the rows to hold out if the user chooses no validation rows.
    """

    default_loss = DenoisingLoss()
    primary_metric = ReconstructionError()
    needs_label = False
    evaluates_label = True
    recipe_name = "denoising"
    feature_kinds = ("number", "category", "time", "array")
    corrupts_rows = True
    calibration_split = "train"

    valid_fraction: ClassVar[float]

    def accepts_loss(self, loss: nn.Loss) -> bool:
        return True  # `fit` checks it together with the network

    def check_fit(
        self, options: Mapping[str, Any], loss: object, metrics: Sequence[Metric], has_validation_set: bool
    ) -> tuple[Metric, ...]:
        if loss is not None and not isinstance(loss, DenoisingLoss):
            raise ConfigError(f"The network {self.name!r} has its own loss; got {loss!r}. Omit the loss.")
        self._parse_options(options)
        return tuple(map(self.adapt_metric, metrics))

    def _parse_options(self, options: Mapping[str, Any]) -> Any:
        with reraise_as(ConfigError, f"[model] {self.name}", ValueError):
            return self.options(**options)

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if len(spec.label_columns) > 1 or spec.tags:
            raise ConfigError(f"The task {self.name!r} takes one label that marks anomalies; got {spec.label_name}.")
        if spec.shape or spec.mean or spec.resolved_scale != 1.0 or spec.image != "none" or spec.category_dropout:
            raise ConfigError(
                f"The network {self.name!r} reads the columns of a table and adds its own scaling and noise. Remove "
                "data.shape, data.image, data.scale, data.mean and data.category_dropout."
            )
        if spec.ambiguous:
            raise ConfigError(
                f"The network {self.name!r} restores each column in one way; got data.ambiguous = "
                f"{list(spec.ambiguous)}. Set the kinds of these columns in data.columns instead."
            )
        numbers = {name: self._rescale(kind, name) for name, kind in spec.columns.items() if isinstance(kind, Number)}
        filled = defaults.fill_preprocessing(spec, has_validation_set, self.valid_fraction)
        columns = {**spec.columns, **numbers}
        rescaled = self._rescale(spec.numbers or Number(), "data.numbers")
        return replace(filled, columns=columns, numbers=rescaled, standardize=None, standardize_target=False)

    def _rescale(self, kind: Number, name: str) -> Number:
        if kind.scale not in ("standard", "asinh"):
            raise ConfigError(
                f'The network {self.name!r} needs numbers with the scale "asinh"; {name!r} has {kind.scale!r}. Omit it.'
            )
        return replace(kind, scale="asinh")

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        if spec.label is None:
            return pa.record_batch({"anomaly": np.full(rows.num_rows, UNKNOWN)})
        column = get_decoded_column(rows, spec.label_name)
        is_nested = pa.types.is_nested(column.type)
        texts = None if is_nested else trim_and_mask_missing(column.cast(pa.string()), spec.missing)
        coded = None if texts is None else pc.utf8_lower(texts).dictionary_encode("encode")
        distinct = [str(column.type)] if coded is None else coded.dictionary.to_pylist()
        if coded is None or any(value not in LABELS for value in distinct):
            wrong = next(value for value in distinct if value not in LABELS)
            raise DataError(
                f"The label of the task {self.name!r} must be true or 1 for anomalies and false or 0 otherwise; column "
                f"{spec.label!r} has {wrong!r}. Convert it, or omit it."
            )
        return pa.record_batch({"anomaly": pa.array([LABELS[v] for v in distinct], pa.float64()).take(coded.indices)})

    def list_grown_tables(self, previous: Self, *, columns: Collection[tuple[int, int]] = ()) -> set[tuple[int, int]]:
        return {(old, min(new, MAX_STATES)) for old, new in columns}

    def _build_denoiser(self, data: DataInfo, options: Any, dim: int) -> Denoiser:
        encoder = data.preprocess
        assert isinstance(encoder, TableEncoder)
        bounds = {}
        for feature, (_, at) in zip(encoder.features, encoder.shape.iter_column_slices(), strict=True):
            if isinstance(feature, AsinhFeatureEncoder):
                extremes = feature.encode(np.array([feature.low, feature.high]))[:, 0]
                bounds[at.start] = max(MIN_BOUND, float(np.ceil(np.abs(extremes).max() + 1)))
            elif isinstance(feature, TimeFeatureEncoder):
                bounds |= {at.start + i: MIN_BOUND for i in self._select_time_values(feature)}
            elif feature.index_vocabulary is None or feature.column.kind.list_length is not None:
                raise ConfigError(
                    f"The network {self.name!r} takes numbers, times and categories without hash; column "
                    f"{feature.column.name!r} is {feature.describe()}. Remove it from data.features, or change its "
                    "kind."
                )
        return Denoiser(encoder.shape.parts, tuple(bounds), tuple(bounds.values()), options.hidden, dim, options.noise)

    def _select_time_values(self, feature: TimeFeatureEncoder) -> Iterator[int]:
        """Yield the positions of the values that the network reads among those of a time."""
        yield from range(feature.input_spec.width)

    def choose_defaults(self, info: DataInfo, is_warm_start: bool, *, given: Training | None = None) -> Defaults:
        return defaults.choose_defaults(info, is_warm_start, given or Training())

    def name_rule(self) -> SettingSource:
        return defaults.SOURCE

    def build_extractor(self, net: Network, data: DataInfo) -> tuple[nn.Model, Array, DataInfo]:
        assert isinstance(net.model.net, Denoiser)
        model = replace(net.model, net=replace(net.model.net, embeds=True), loss=nn.MSE())
        return model, net.params, replace(data, spec=replace(data.spec, task=None, label=None))

    def emit_onnx_outputs(self, writer: Any, net: Network, data: DataInfo, x: Any) -> Mapping[str, Any]:
        from sparkdl.apps.anomalies.onnx import DenoiserGraph

        model, params = net
        assert isinstance(model.net, Denoiser)
        assert isinstance(model.loss, DenoisingLoss)
        assert isinstance(data.preprocess, TableEncoder)
        graph = DenoiserGraph(writer, model.net, model.layout.view_by_layer(params), x)
        return graph.emit_rows(data.preprocess) if model.net.dim else graph.emit_score(model.loss)

    def choose_metrics(self, loss: nn.Loss) -> tuple[Metric, ...]:
        return (self.primary_metric,)

    def adapt_metric(self, metric: Metric) -> Metric:
        known = {each.name: each for each in (self.primary_metric, *RANKINGS)}
        if isinstance(metric, FunctionMetric):
            raise ConfigError(f"The task {self.name!r} takes no function as a metric; got {metric.name}. Remove it.")
        if metric.name not in known:
            raise ConfigError(f'The task {self.name!r} takes no metric but "auc"; got {metric.name!r}. Remove it.')
        return known[metric.name]

    def list_evaluation_metrics(self, metrics: tuple[Metric, ...], data: DataInfo) -> tuple[Metric, ...]:
        return (self.primary_metric, *(RANKINGS if data.spec.label else ()))

    def replace_label(self, spec: DataSpec, label: str) -> DataSpec:
        return replace(spec, label=label, text=tuple(name for name in spec.text if name != spec.label))

    def drop_undefined_metrics(self, results: dict[str, Any]) -> dict[str, Any]:
        """Remove the rankings unless the data has both normal rows and anomalies."""
        undefined = [metric.name for metric in RANKINGS if math.isnan(results.get(metric.name, 0.0))]
        return {name: value for name, value in results.items() if name not in undefined}

    def analyze_errors(self, predicted: Array, y: Array, data: DataInfo) -> ErrorAnalysis:
        worst = np.argsort(-predicted, kind="stable")[:MAX_MISTAKES]
        names = {1.0: "anomaly", 0.0: "normal", UNKNOWN: "unknown"}
        rows = [{"actual": names[float(y[i, 0])], "predicted": float(predicted[i])} for i in worst]
        return ErrorAnalysis({"mistakes_title": "Strangest rows"}, worst, rows)


class Anomaly(DenoisingTask):
    """Scores a row by the noise that a denoiser without a bottleneck finds in it, and by its extreme values.

    Categories beyond the 1,022 most frequent of a column count as new. By default, a later date is not unusual.
    """

    name = "anomaly"
    network = "anomaly"
    contrast_metric = RANKINGS[0]
    options = AnomalyOptions
    valid_fraction = 0.0

    def build_model(self, data: DataInfo, options: Mapping[str, Any], loss: nn.Loss | None) -> tuple[nn.Layer, nn.Loss]:
        parsed = self._parse_options(options)
        net = self._build_denoiser(data, parsed, 0)
        return self._complete_model(net, bool(net.positions), parsed.contamination)

    def match_saved_model(self, net: nn.Layer, loss: nn.Loss, saved: Mapping[str, Any]) -> tuple[nn.Layer, nn.Loss]:
        assert isinstance(net, Denoiser)
        assert isinstance(loss, DenoisingLoss)
        return self._complete_model(net, saved.get("model.detects", False), loss.contamination)

    def _complete_model(self, net: Denoiser, detects: bool, contamination: float) -> tuple[nn.Layer, nn.Loss]:
        net = replace(net, detects=detects)
        return net, net.build_loss(prior=PRIOR if detects else PLAIN_PRIOR, contamination=contamination)

    def choose_search_metric(self, spec: DataSpec, searched_keys: Collection[str]) -> Metric | None:
        """Rank by known anomalies, or else by the error on noisy rows. Copying the input would win on clean rows."""
        if spec.label is not None:
            return self.contrast_metric
        if "model.noise" in searched_keys:
            raise ConfigError(
                "Without a label, trials are ranked by how well they remove noise, so model.noise cannot be searched. "
                "Remove that key, or set data.label to a column that marks known anomalies."
            )
        return None

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        threshold = self.get_threshold(loss, data)
        flags = "" if threshold is None else f" and flags scores above {threshold:.3g}"
        return f"scores anomalies in {quote_names(data.spec.features)}{flags}"

    def measure_contrast(self, metric: Metric, compare: Callable[[Metric], Any]) -> Any:
        """The error on normal rows cannot rank detectors, because one that finds nothing has a low error too."""
        return compare(self.contrast_metric) if metric == self.primary_metric else None

    def get_threshold(self, loss: nn.Loss, data: DataInfo) -> float | None:
        assert isinstance(loss, DenoisingLoss)
        return loss.threshold if data.threshold is None else data.threshold.value

    def takes_threshold(self, model: nn.Model, data: DataInfo) -> bool:
        return True

    def find_prediction_terms(self, loss: nn.Loss) -> Callable[[Array], Array]:
        assert isinstance(loss, DenoisingLoss)
        return loss.compute_column_errors

    def _select_time_values(self, feature: TimeFeatureEncoder) -> Iterator[int]:
        """Leave out the default parts in which every row after the training period would be new."""
        kind = feature.column.kind
        assert isinstance(kind, Time)
        has_all_seasons = bool(feature.knots) and feature.knots[-1] - feature.knots[0] >= YEAR
        for i, part in enumerate(kind.parts):
            if part != "yearday" or has_all_seasons or kind.parts not in DEFAULT_PARTS:
                yield from (2 * i, 2 * i + 1)
        if kind.trend and feature.knots:
            yield 2 * len(kind.parts)

    def calibrate(self, loss: nn.Loss, valid_rows: int, measure: Callable[[Metric], Any]) -> nn.Loss:
        assert isinstance(loss, DenoisingLoss)
        return replace(loss, threshold=measure(Threshold(loss.contamination))) if loss.contamination else loss

    def create_decoder(self, loss: nn.Loss, data: DataInfo, shape: Shape) -> Decoder:
        assert isinstance(loss, DenoisingLoss)
        return ScoreDecoder(shape, loss=replace(loss, threshold=self.get_threshold(loss, data)))


class InputRegression(Task):
    """What "autoencoder" means for a user's own network: a regression whose targets are its numeric features."""

    name = "reconstruction"
    default_loss = nn.MSE()
    primary_metric = MeanSquaredError()
    needs_label = False
    copies_features = True

    def accepts_loss(self, loss: nn.Loss) -> bool:
        return loss.target == "values" and (loss.comparable or isinstance(loss, nn.GraphLoss))

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        if spec.image != "none":  # only a network that computes its own loss trains on image files
            return super().make_targets(rows, spec)
        for name in spec.features:
            kind = get_logical_type(rows.schema.field(name).type)
            is_array = is_list(kind) or is_ml_vector_type(kind)
            if not (is_number(kind) or (is_array and len(spec.features) == 1)):
                raise DataError(
                    f"Your own network reconstructs numeric columns or one column of arrays; column {name!r} has type "
                    f'{kind}. Convert it, or train the network "autoencoder", which takes mixed columns.'
                )
        return rows.select(list(spec.features))

    def adapt_loss(self, loss: nn.Loss, net: nn.Layer, data: DataInfo) -> tuple[nn.Loss, DataInfo]:
        """Let the network restore the scaled features that it reads, and predict in the columns' own units."""
        if data.spec.image != "none" and not _is_computed_by_network(loss):
            raise ConfigError("Only a LightningModule reconstructs image files. Decode them to a column of arrays.")
        scaling = data.preprocess
        if not isinstance(scaling, Preprocess):
            return super().adapt_loss(loss, net, data)
        if (scaling.mean is None and scaling.scale == 1.0) or _is_computed_by_network(loss):
            return loss, replace(data, target_scale=None)
        if not loss.comparable:
            raise ConfigError("A loss of several outputs needs unscaled features. Scale them in the data instead.")
        mean, std = (
            tuple((np.broadcast_to(default if values is None else values, data.shape) / scaling.scale).ravel().tolist())
            for values, default in ((scaling.mean, 0.0), (scaling.std, 1.0))
        )
        return nn.Standardized(loss, mean, std), replace(data, target_scale=(mean, std))

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        return f"reconstructs {quote_names(data.spec.features)}"

    def create_decoder(self, loss: nn.Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ValueDecoder(shape)


def _is_computed_by_network(loss: nn.Loss) -> bool:
    """Return whether the loss is computed from other network outputs than the predictions, which may be embeddings."""
    return isinstance(loss, nn.GraphLoss) and loss.predicted is not None


INPUT_REGRESSION = InputRegression()


class Autoencoder(DenoisingTask):
    """Restores a row from an embedding."""

    name = "autoencoder"
    network = "autoencoder"
    for_other_networks = INPUT_REGRESSION
    options = AutoencoderOptions
    valid_fraction = 0.1

    def build_model(self, data: DataInfo, options: Mapping[str, Any], loss: nn.Loss | None) -> tuple[nn.Layer, nn.Loss]:
        parsed = self._parse_options(options)
        dim = parsed.dim or min(max(math.ceil(len(data.spec.features) / 2), 2), MAX_DIM)
        net = self._build_denoiser(data, parsed, dim)
        return net, net.build_loss()

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        return f"reconstructs {quote_names(data.spec.features)}"

    def create_decoder(self, loss: nn.Loss, data: DataInfo, shape: Shape) -> Decoder:
        assert isinstance(loss, DenoisingLoss)
        assert isinstance(data.preprocess, TableEncoder)
        return RowDecoder((len(data.spec.features),), loss=loss, encoder=data.preprocess)

    def require_reconstruction(self) -> None:
        pass

    def find_prediction_terms(self, loss: nn.Loss) -> None:
        raise ConfigError(
            'An autoencoder has no single prediction to attribute. Train the network "anomaly" to find the columns '
            "that make a row unusual."
        )


ANOMALY = Anomaly()
AUTOENCODER = Autoencoder()

"""A Spark ML estimator that forecasts many time series."""

from __future__ import annotations

from typing import Any

from pyspark.ml import Estimator, Model
from pyspark.ml.param import TypeConverters
from pyspark.ml.param.shared import HasLabelCol, HasPredictionCol
from pyspark.sql import DataFrame

from sparkdl.api.model import TrainedModel
from sparkdl.apps.forecasting.spec import TimeSeries
from sparkdl.errors import ConfigError, DataError
from sparkdl.ml._history_estimator import HistoryEstimator
from sparkdl.ml.params import add_param_getters, add_param_setters, declare_param, get_param_values
from sparkdl.ml.stages import DeviceMixin, StagePersistenceMixin
from sparkdl.ml.summary import Stopwatch, TrainingSummary


@add_param_getters
@add_param_setters
class _SharedParams(HasPredictionCol, StagePersistenceMixin):
    quantiles = declare_param("quantiles", "levels that each add a column, such as p90", TypeConverters.toListFloat)
    withMean = declare_param("withMean", 'whether to add the column "mean"', TypeConverters.toBoolean)

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(quantiles=[], withMean=False)


@add_param_getters
@add_param_setters
class NeuralNetworkForecaster(Estimator["NeuralNetworkForecastingModel"], _SharedParams, HistoryEstimator, HasLabelCol):
    """Trains a "forecaster" on a table with one row per series and time.

    Args:
        **params: `seriesCol` or `seriesCols`, `timeCol`, `labelCol`, `horizon`, `staticCols`, `futureCols`,
            `frequency`, `aggregate`, `lostDays`, `season`, `window` and `minCategoryCount` as in `sparkdl.TimeSeries`,
            and `quantiles`, `withMean`, `predictionCol`, `maxIter`, `seed`, `numWorkers`, `device` and `initialModel`.
            `explainParams` describes them. `horizon` is required.

    Raises:
        TypeError: If a param is unknown.

    Example:
        >>> rows = [(store, day, float(day % 7)) for store in "ab" for day in range(60)]
        >>> sales = spark.createDataFrame(rows, ["series", "time", "label"])
        >>> model = NeuralNetworkForecaster(horizon=7, quantiles=[0.9], maxIter=1).fit(sales)
        >>> model.transform(sales).columns
        ['series', 'time', 'prediction', 'p90']
    """

    seriesCol = declare_param(
        "seriesCol", 'column that identifies the series, or "" for one series', TypeConverters.toString
    )
    seriesCols = declare_param("seriesCols", "several such columns, instead of seriesCol", TypeConverters.toListString)
    timeCol = declare_param("timeCol", "column of timestamps, dates or integers", TypeConverters.toString)
    horizon = declare_param("horizon", "number of steps to forecast", TypeConverters.toInt)
    staticCols = declare_param("staticCols", "columns that describe a series", TypeConverters.toListString)
    futureCols = declare_param("futureCols", "columns that are known in advance", TypeConverters.toListString)
    frequency = declare_param("frequency", 'length of a step, such as "D"', TypeConverters.toString)
    aggregate = declare_param("aggregate", '"sum" or "mean" of the rows of each step', TypeConverters.toString)
    lostDays = declare_param("lostDays", "dates whose rows are missing from the sums", TypeConverters.toListString)
    season = declare_param("season", "steps per season, or 1 for none", TypeConverters.toInt)
    window = declare_param("window", "number of past steps that the network reads", TypeConverters.toInt)
    minCategoryCount = declare_param("minCategoryCount", "fewest series or rows of a category", TypeConverters.toInt)

    def __init__(self, **params: Any) -> None:
        super().__init__()
        self._setDefault(seriesCol="series", timeCol="time", staticCols=[], futureCols=[], seed=0)
        self.setParams(**params)

    def _fit(self, dataset: DataFrame) -> NeuralNetworkForecastingModel:
        values = get_param_values(self)
        if "horizon" not in values:
            raise ConfigError("A forecaster needs the number of steps to forecast. Set horizon, as in horizon=28.")
        spec = TimeSeries(
            values.get("seriesCols") or values["seriesCol"] or None,
            values["timeCol"],
            values["labelCol"],
            values["horizon"],
            static=values["staticCols"],
            future=values["futureCols"],
            lost_days=values.get("lostDays", ()),
            min_category_count=values.get("minCategoryCount", TimeSeries.min_category_count),
            **{name: values.get(name) for name in ("frequency", "aggregate", "season", "window")},
        )
        stopwatch = Stopwatch()
        model = NeuralNetworkForecastingModel()
        model.trained = self._train(dataset, "forecaster", spec, stopwatch)
        model.summary = self._summarize(model.trained, stopwatch)
        return self._copyValues(model._resetUid(self.uid))


class NeuralNetworkForecastingModel(Model, _SharedParams, DeviceMixin):
    """A fitted forecaster. `transform` takes the past rows, and returns one row per series and future step.

    Values of `futureCols` come from rows with a null label, which are appended to the past rows.

    Attributes:
        trained: The underlying `sparkdl.TrainedModel`.
        summary: Metrics and timings of the fit.
    """

    trained: TrainedModel
    summary: TrainingSummary

    def _transform(self, dataset: DataFrame) -> DataFrame:
        values = get_param_values(self)
        forecasts: DataFrame = self.trained.forecast(dataset, quantiles=values["quantiles"], mean=values["withMean"])
        output = self.getPredictionCol()
        if not output:
            return forecasts.drop("prediction")
        if output != "prediction" and output.lower() in map(str.lower, forecasts.columns):
            raise DataError(f"The forecasts already have a column {output!r}. Choose another predictionCol.")
        return forecasts.withColumnRenamed("prediction", output)

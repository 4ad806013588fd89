"""Predictions from the histories of series and users."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from sparkdl.api.inference.placement import place_model
from sparkdl.api.inference.row_cost import RowCost
from sparkdl.api.model_methods.base import ModelBase
from sparkdl.errors import ConfigError
from sparkdl.read.source.frames import convert_frame, convert_like, is_spark_frame
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import require_task

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Dataset
    from sparkdl.apps.recommendation.task import Recommendation


class HistoryPredictions(ModelBase):
    """The methods of `TrainedModel` for forecasters and recommenders."""

    def forecast(
        self, data: Dataset, *, quantiles: Sequence[float] = (), future: Dataset | None = None, mean: bool = False
    ) -> Any:
        """Forecast the steps that follow the last value of each series. The series need not have been trained on.

        Args:
            data: The past rows, with the columns of the model's `TimeSeries`: a frame or a path, as for `fit`.
            quantiles: Levels from 0.001 to 0.999. Each adds a column, such as "p10" for 0.1 and "p97_5" for 0.975.
            future: The series, the time and the `future` columns for the steps to forecast, on Spark if `data` is.
                Alternatively, append those rows to `data` with a null target.
            mean: Whether to add the column "mean". Unlike medians, means can be summed, also for rarely sold items.

        Returns:
            A row per series and step, with the median in "prediction". It is a Spark or pandas DataFrame if `data` is
                one, and otherwise a pyarrow Table.

        Raises:
            ConfigError: If the model is not a forecaster, or a quantile is out of range.
            DataError: If a series has a duplicate or irregular time, no value, or lacks a future value. On Spark, this
                surfaces when the result is computed.
        """
        data = convert_frame(data)
        future = convert_frame(future)
        if future is not None and is_spark_frame(future) != is_spark_frame(data):
            raise ConfigError("data and future must both be Spark DataFrames, or neither. Convert one of them.")
        return self._apply_task("forecasting", "forecast", data, quantiles=quantiles, future=future, mean=mean)

    def recommend(
        self,
        data: Dataset,
        k: int = 10,
        *,
        users: Any = None,
        items: Any = None,
        exclude_seen: bool | None = None,
        approximate: bool | None = None,
    ) -> Any:
        """List the best items for each user, given their events. The users need not have been trained on.

        Args:
            data: Events with the columns of the model's `Interactions`: a frame or a path, as for `fit`.
                Unknown and null items are ignored, and a user without others gets the most popular items.
            k: Length of a list.
            users: A list of ids or a frame with the user column, to serve these users instead of those in `data`.
            items: A list of ids or a frame with the item column, to list only these items.
            exclude_seen: Whether to omit the items of a user's events. Defaults to True unless the model has `repeats`.
            approximate: Whether to search a large catalog with an index, which finds about 95 % of the best items.
                Defaults to the model's `Interactions.approximate`.

        Returns:
            The user column and "recommendations", a list of (item, score) with the best first. It is a Spark or
                pandas DataFrame if `data` is one, and otherwise a pyarrow Table.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
            DataError: If a time is null, or the item ids have another type than in training.
            MissingDependencyError: If the search is approximate and `faiss-cpu` is not installed.
        """
        options = {"users": users, "items": items, "exclude_seen": exclude_seen, "approximate": approximate}
        return self._apply_task("recommendation", "recommend", convert_frame(data), k=k, **options)

    def evaluate_recommendations(self, data: Dataset, later: Dataset, k: int = 10) -> dict[str, Any]:
        """Compare the lists of `recommend` with later events, as Spark's RankingEvaluator does.

        Args:
            data: The events from which to recommend.
            later: The events to predict, on Spark if `data` is.
            k: Length of a list.

        Returns:
            "ndcg_at_K", "recall_at_K" and "hit_rate_at_K", averaged over the "users" of `later`. The same names with
                the prefix `baseline_` measure the most popular items.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
            DataError: If the events are invalid, or `later` has none.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "evaluate_recommendations")
        history = task.open_frame(convert_frame(data))
        return task.evaluate(self._network, history, task.open_frame(convert_frame(later)), k)

    def similar_items(self, items: Any = None, k: int = 10, *, approximate: bool | None = None) -> Any:
        """List the nearest items by the cosine similarity of their embeddings.

        Args:
            items: A list of ids or a frame with the item column. Defaults to the whole catalog.
            k: Length of a list.
            approximate: Whether to search with an index, as in `recommend`.

        Returns:
            The item column and "similar", a list of (item, score) that is empty for an unknown item. It is a Spark
                DataFrame if `items` is one, and otherwise a pandas DataFrame.

        Raises:
            ConfigError: If the model is not a recommender, or k is below 1.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "similar_items")
        result = task.find_similar_items(self._network, items, k, approximate)
        return result if is_spark_frame(result) else result.to_pandas()

    def item_embeddings(self, items: Any = None) -> Any:
        """Return a recommender's item embeddings as a table.

        Args:
            items: A list of ids or a frame with the item column. Defaults to the whole catalog.

        Returns:
            The item column and "embedding", for the known items. It is a Spark DataFrame if `items` is one, and
                otherwise a pandas DataFrame.

        Raises:
            ConfigError: If the model is not a recommender.
        """
        task: Recommendation = require_task(self.bound_task, "recommendation", "item_embeddings")
        result = task.embed_items(self._network, items)
        return result if is_spark_frame(result) else result.to_pandas()

    def _apply_task(self, name: str, method: str, data: Any, **options: Any) -> Any:
        """Predict from histories, and return a Spark, pandas or Arrow result to match `data`."""
        task = require_task(self.bound_task, name, method)
        cost = RowCost(self.model.net.estimate_cost(self.model.in_shape).work)
        network = Network(place_model(self.model, self.data, cost, data)[0], self.params)
        return convert_like(task.predict(network, task.open_frame(data), **options), data)

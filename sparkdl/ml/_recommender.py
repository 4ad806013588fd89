"""A Spark ML recommender with the params and methods of `pyspark.ml.recommendation.ALS`."""

from __future__ import annotations

import logging
import os
import posixpath
from functools import partial
from typing import Any, cast

import pyarrow as pa
from pyspark.ml import Estimator, Model
from pyspark.ml.param import TypeConverters
from pyspark.ml.param.shared import HasPredictionCol
from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F

from sparkdl._base.logs import question
from sparkdl._base.versions import create_dataframe
from sparkdl.api.model import TrainedModel
from sparkdl.apps.recommendation import factors
from sparkdl.apps.recommendation.recommender import Recommender
from sparkdl.apps.recommendation.spec import Interactions
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.data.spark.snapshots import hold_columns, take_snapshot
from sparkdl.errors import ConfigError, DataError
from sparkdl.ml._history_estimator import HistoryEstimator
from sparkdl.ml.arguments import convert_dataset
from sparkdl.ml.params import add_param_getters, add_param_setters, declare_param, get_param_values
from sparkdl.ml.persistence import USERS_FOLDER, StageReader, StageWriter, _resolve_path
from sparkdl.ml.stages import DeviceMixin, StagePersistenceMixin
from sparkdl.ml.summary import Stopwatch, TrainingSummary
from sparkdl.read.spark.columns import find_columns, match_columns, quote_column
from sparkdl.tasks.groups import get_schema, map_groups
from sparkdl.tasks.registry import require_task

log = logging.getLogger(__name__)

SOLVER_PARAMS = (
    "alpha",
    "blockSize",
    "checkpointInterval",
    "finalStorageLevel",
    "intermediateStorageLevel",
    "nonnegative",
    "numItemBlocks",
    "numUserBlocks",
    "regParam",
)


def _to_cold_start_strategy(value: Any) -> str:
    if (name := TypeConverters.toString(value).lower()) not in ("nan", "drop"):
        raise ConfigError(f'coldStartStrategy must be "nan" or "drop"; got {value!r}.')
    return name


@add_param_getters
@add_param_setters
class _SharedParams(HasPredictionCol, StagePersistenceMixin):
    userCol = declare_param("userCol", "column of user ids", TypeConverters.toString)
    itemCol = declare_param("itemCol", "column of item ids, which are strings or integers", TypeConverters.toString)
    coldStartStrategy = declare_param(
        "coldStartStrategy", 'what transform does for an unknown user or item: "nan" or "drop"', _to_cold_start_strategy
    )
    excludeSeen = declare_param(
        "excludeSeen", "whether lists omit known pairs; by default they do without repeats", TypeConverters.toBoolean
    )
    approximate = declare_param("approximate", "whether to search items with an index", TypeConverters.toBoolean)

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(userCol="user", itemCol="item", coldStartStrategy="nan")


@add_param_getters
@add_param_setters
class NeuralNetworkRecommender(Estimator["NeuralNetworkRecommendationModel"], _SharedParams, HistoryEstimator):
    """Trains a "recommender" on implicit feedback. It replaces `ALS(implicitPrefs=True)`.

    Args:
        **params: `userCol`, `itemCol`, `ratingCol`, `predictionCol`, `coldStartStrategy`, `rank`, `maxIter` and `seed`
            as in ALS, and `timeCol`, `repeats`, `excludeSeen`, `approximate`, `numWorkers`, `device` and
            `initialModel`.
            `explainParams` describes them. Arguments for ALS's solver, such as `regParam` and `alpha`, are ignored with
            a warning.

    Raises:
        TypeError: If a param is unknown.

    Example:
        >>> rows = [(user, f"item {(user + i) % 9}") for user in range(30) for i in range(3)]
        >>> events = spark.createDataFrame(rows, ["user", "item"])
        >>> model = NeuralNetworkRecommender(rank=8, maxIter=1).fit(events)
        >>> model.recommendForAllUsers(2).dtypes[1]
        ('recommendations', 'array<struct<item:string,rating:float>>')
    """

    ratingCol = declare_param("ratingCol", "column whose positive values mark the events", TypeConverters.toString)
    timeCol = declare_param("timeCol", "column that orders a user's events", TypeConverters.toString)
    rank = declare_param("rank", "size of an embedding", TypeConverters.toInt)
    repeats = declare_param("repeats", "whether to learn repeated events with an item", TypeConverters.toBoolean)
    implicitPrefs = declare_param("implicitPrefs", "must be true: ratings are not predicted", TypeConverters.toBoolean)

    def __init__(self, **params: Any) -> None:
        super().__init__()
        self._setDefault(ratingCol="rating", rank=Interactions.width, repeats=False, implicitPrefs=True, seed=0)
        self.setParams(**params)

    def _drop_ignored_params(self, params: dict[str, Any]) -> dict[str, Any]:
        if ignored := [name for name in SOLVER_PARAMS if params.pop(name, None) is not None]:
            question(log, "ignoring %s, which only ALS's solver uses", ", ".join(ignored))
        return params

    def _fit(self, dataset: DataFrame) -> NeuralNetworkRecommendationModel:
        values = get_param_values(self)
        if not values["implicitPrefs"]:
            raise ConfigError(
                "implicitPrefs must be True, since the model ranks items and does not predict ratings. For ratings, "
                "use NeuralNetworkRegressor with the user and the item as categorical features."
            )
        rating = values.get("ratingCol")
        dataset = match_columns(convert_dataset(dataset), [rating] if rating else [])
        if rating in dataset.columns:
            dataset = dataset.where(quote_column(rating) > 0)
        elif rating and self.isSet(self.ratingCol):
            raise DataError(f"ratingCol must name a column or be empty; got {rating!r}. Columns: {dataset.columns}.")
        columns = values["userCol"], values["itemCol"], values.get("timeCol")
        spec = Interactions(
            *columns, repeats=values["repeats"], width=values["rank"], approximate=values.get("approximate", False)
        )
        stopwatch = Stopwatch()
        model = NeuralNetworkRecommendationModel()
        with hold_columns(Recommendation(spec).open_frame(dataset)) as events:
            model.trained = self._train(events, Recommendation.network, spec, stopwatch)
            model._users = take_snapshot(model._encode_users(events))[0]
            model._users.count()  # as in ALS, later changes to the source must not change the model
        model.summary = self._summarize(model.trained, stopwatch)
        return self._copyValues(model._resetUid(self.uid))


class NeuralNetworkRecommendationModel(Model, _SharedParams, DeviceMixin):
    """A fitted recommender with the methods of `ALSModel`. It keeps the encodings of the users in the training data.

    Attributes:
        trained: The underlying `sparkdl.TrainedModel`, whose `recommend` also serves new users.
        summary: Metrics and timings of the fit.
    """

    trained: TrainedModel
    summary: TrainingSummary
    _users: DataFrame  # "id" and `factors.USER_FIELDS`
    _loaded_from = ""

    @property
    def rank(self) -> int:
        """Size of an embedding."""
        return self._task.source.width

    @property
    def userFactors(self) -> DataFrame:
        """The users' encodings, in the columns `id` and `features`."""
        return self._users.select("id", "features")

    @property
    def itemFactors(self) -> DataFrame:
        """The items' embeddings, in the columns `id` and `features`."""
        table = self._task.embed_items(self.trained._network, None).rename_columns(["id", "features"])
        return create_dataframe(self._users.sparkSession, table)

    def recommendForAllUsers(self, numItems: int) -> DataFrame:
        """List the best items of every user.

        Args:
            numItems: Length of a list.

        Returns:
            The user column, and `recommendations`: structs of the item column and `rating`, best first.
        """
        return self._recommend_items(self._users, numItems)

    def recommendForUserSubset(self, dataset: DataFrame, numItems: int) -> DataFrame:
        """List the best items of some users.

        Args:
            dataset: A DataFrame with the user column. Unknown users are dropped.
            numItems: Length of a list.

        Returns:
            One row per distinct user, as from `recommendForAllUsers`.
        """
        wanted = dataset.select(quote_column(self.getOrDefault("userCol")).alias("id"))
        return self._recommend_items(self._users.join(wanted, "id", "semi"), numItems)

    def recommendForAllItems(self, numUsers: int) -> DataFrame:
        """List the users with the highest score for every item.

        Args:
            numUsers: Length of a list.

        Returns:
            The item column, and `recommendations`: structs of the user column and `rating`, best first.
        """
        return self._recommend_users(None, numUsers)

    def recommendForItemSubset(self, dataset: DataFrame, numUsers: int) -> DataFrame:
        """List the users with the highest score for some items.

        Args:
            dataset: A DataFrame with the item column. Unknown items are dropped.
            numUsers: Length of a list.

        Returns:
            One row per distinct item, as from `recommendForAllItems`.
        """
        items = dataset.select(quote_column(self.getOrDefault("itemCol")).alias(self._task.source.item))
        return self._recommend_users(items, numUsers)

    def write(self) -> StageWriter:
        """Return a writer that saves the params, the network and the users' encodings."""
        return _ModelWriter(self)

    @classmethod
    def read(cls) -> StageReader[Any]:
        """Return a reader for saved models of this class."""
        return _ModelReader(cls)

    @property
    def _task(self) -> Recommendation:
        return cast(Recommendation, require_task(self.trained.bound_task, Recommendation.name, "recommend"))

    def _create_recommender(self, k: int = 1, items: DataFrame | None = None) -> Recommender:
        return self._task.create_recommender(self.trained._network, k, get_param_values(self).get("excludeSeen"), items)

    def _encode_users(self, events: DataFrame) -> DataFrame:
        user = self._task.source.user
        schema = pa.schema([("id", get_schema(events.select(quote_column(user)))[0].type), *factors.USER_FIELDS])
        encode = partial(factors.encode_users, self._create_recommender())
        users: DataFrame = self._task.map_users(events, encode, schema)
        return users

    def _map_stored_users(self, users: DataFrame, function: Any, *fields: tuple[str, pa.DataType]) -> DataFrame:
        schema = pa.schema([get_schema(users).field("id"), *fields])
        result: DataFrame = map_groups(users, function, schema, group="id", order=None, columns=users.columns)
        return result

    def _recommend_items(self, users: DataFrame, k: int) -> DataFrame:
        recommender = self._task.add_index(self._create_recommender(k), get_param_values(self).get("approximate"))
        function = partial(factors.recommend_items, recommender)
        lists = self._map_stored_users(users, function, ("recommendations", recommender.list_type))
        item = self.getOrDefault("itemCol")
        renamed = F.transform("recommendations", lambda e: F.struct(e["item"].alias(item), e["score"].alias("rating")))
        return lists.select(F.col("id").alias(self.getOrDefault("userCol")), renamed.alias("recommendations"))

    def _recommend_users(self, items: DataFrame | None, k: int) -> DataFrame:
        recommender = self._create_recommender(k, items)
        fields = ("item", recommender.catalog.ids.type), ("rating", pa.float32())
        pairs = self._map_stored_users(self._users, partial(factors.recommend_users, recommender), *fields)
        position = F.row_number().over(Window.partitionBy("item").orderBy(F.desc("rating"), "id"))
        best = pairs.withColumn("position", position).where(F.col("position") <= k)
        entries = F.sort_array(F.collect_list(F.struct("position", "id", "rating")))
        user = self.getOrDefault("userCol")
        lists = F.transform(entries, lambda e: F.struct(e["id"].alias(user), e["rating"].alias("rating")))
        return best.groupBy("item").agg(lists).toDF(self.getOrDefault("itemCol"), "recommendations")

    def _transform(self, dataset: DataFrame) -> DataFrame:
        dataset = convert_dataset(dataset)
        output = self.getPredictionCol()
        if output in dataset.columns:
            raise DataError(f"Output column {output!r} already exists. Drop it, or choose another predictionCol.")
        how = "inner" if self.getOrDefault("coldStartStrategy") == "drop" else "left"
        joined = dataset
        found = find_columns(dataset, [self.getOrDefault("userCol"), self.getOrDefault("itemCol")])
        for role, table in (("user", self.userFactors), ("item", self.itemFactors)):
            name = self.getOrDefault(f"{role}Col")
            ids = quote_column(own) if isinstance(own := found.get(name, name), str) else own
            is_match = ids == F.col(f"__{role}_id")
            joined = joined.join(table.toDF(f"__{role}_id", f"__{role}_features"), is_match, how)
        products = F.zip_with("__user_features", "__item_features", lambda a, b: a * b)
        score = F.coalesce(F.aggregate(products, F.lit(0.0), lambda total, term: total + term), F.lit(float("nan")))
        return joined.select(*map(quote_column, dataset.columns), score.cast("float").alias(output))


class _ModelWriter(StageWriter):
    def save(self, path: str | os.PathLike[str]) -> None:
        path = _resolve_path(os.fspath(path), self.sparkSession)
        if posixpath.normpath(path.removeprefix("file:")) == self._stage._loaded_from:
            raise ConfigError(f"The model reads its users from {path}, so it cannot replace that. Choose another path.")
        super().save(path)

    def _write_rows(self, folder: str) -> None:
        self._stage._users.write.parquet(posixpath.join(folder, USERS_FOLDER))


class _ModelReader(StageReader[NeuralNetworkRecommendationModel]):
    def load(self, path: str | os.PathLike[str]) -> NeuralNetworkRecommendationModel:
        model = super().load(path)
        path = _resolve_path(os.fspath(path), self.sparkSession)
        model._users = self.sparkSession.read.parquet(posixpath.join(path, USERS_FOLDER))
        model._loaded_from = posixpath.normpath(path.removeprefix("file:"))
        return model

"""Predictions for single rows, in this process or on Spark."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference import embeddings
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.open_columns import binds_columns
from sparkdl.api.inference.predictor import Predictor
from sparkdl.api.inspection.attributions import PERMUTATIONS, Explainer
from sparkdl.api.model_methods.base import ModelBase
from sparkdl.api.registries import EXPORTERS
from sparkdl.errors import DataError
from sparkdl.read.source.frames import convert_frame, is_spark_frame
from sparkdl.tasks import OutputColumns

if TYPE_CHECKING:
    from pyspark import RDD
    from pyspark.sql import Column, DataFrame

    from sparkdl.api.inference.inputs import Dataset, Features


class RowPredictions(ModelBase):
    """The methods of `TrainedModel` that score rows."""

    @binds_columns
    def predict(self, x: Features) -> Array:
        """Predict class probabilities or regression values in this process, without Spark.

        Args:
            x: Rows with the feature columns: a pandas, Arrow, Polars or DuckDB frame, a file or folder path, a dict of
                columns, or a list of dicts. Models trained on numeric arrays also take an array of shape
                (N, *sample_shape), or (N, D) with flattened samples. A dict of single values is one row. A model of
                texts also takes one string, a list of strings or a list of pairs.

        Returns:
            An array with one row per input row. Probabilities are in the order of `classes`. Invalid rows that the
                model skips (see `with_invalid_rows_allowed`) are NaN. An anomaly detector gives scores (N,), and an
                autoencoder the values of `reconstruct`, as objects unless all columns are numbers.

        Raises:
            DataError: If a column is missing, a type or shape is wrong, or a row is invalid (see
                `with_invalid_rows_allowed`).

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.predict([[-1.0]]).round().tolist()
            [[1.0, 0.0]]
        """
        return self._predictor.predict(x)

    @binds_columns
    def predict_labels(self, x: Features) -> Array:
        """Predict each row's most likely class, or apply the decision threshold if `with_threshold` has set one.

        Args:
            x: Input rows in any form that `predict` accepts.

        Returns:
            Labels of shape (N,), with the type they had in training. Invalid rows that the model skips are None. For a
                multi-label model, each entry is a list of the labels with a probability above 0.5, or of at least
                `threshold`. An anomaly detector gives True for the rows whose score exceeds `threshold`, and a
                segmentation model masks (N, H, W).
                A tagger gives a list of tags for a list of words or steps. For a string it gives a list of entities,
                each a dict with "label", "start", "end", "text" and "score".
                A PyTorch module with one class per position gives a list for each row.
                A language model gives the text of its answer, or None if the prompt is missing or too long.

        Raises:
            DataError: If the model is not a classifier, or the input is invalid.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.predict_labels([[1.0], [-1.0]]).tolist()
            ['right', 'left']
        """
        return self._predictor.predict_labels(x)

    @binds_columns
    def predict_top_k(self, x: Features, k: int = 5) -> tuple[Array, Array]:
        """Predict the k most probable labels of each row, best first.

        Args:
            x: Input rows in any form that `predict` accepts.
            k: Number of labels per row. A model with fewer labels returns all of them.

        Returns:
            Labels and their probabilities, each of shape (N, k). A skipped invalid row has None labels and NaN
                probabilities.

        Raises:
            ConfigError: If the model is not a classifier, or k is below 1.
            DataError: If the input is invalid.
        """
        return self._predictor.predict_top_k(x, k)

    @cached_property
    def _predictor(self) -> Predictor:
        return Predictor(self.scorer)

    @binds_columns
    def transform(
        self,
        df: DataFrame | RDD[Any],
        prediction: str = "prediction",
        probability: str = "probability",
        raw: str = "",
        *,
        unseen: str = "",
        output_types: Literal["ml", "plain"] = "ml",
        top_k: int = 0,
        attributions: str = "",
        baseline: Mapping[str, Any] | None = None,
        target: Label | None = None,
        permutations: int = PERMUTATIONS,
        flag: str = "is_anomaly",
        spans: str = "spans",
    ) -> DataFrame:
        """Add prediction columns to a Spark DataFrame or an RDD. An output with an empty name is omitted.

        The result has the rows of `df`, in any order and partitioning that its query defines. To score an expensive
        model in parallel and once, follow it with `repartition(1)` instead of `coalesce(1)`, and `cache()` the result
        before an `orderBy`.

        Args:
            df: Batch or streaming DataFrame with the feature columns. Names follow `spark.sql.caseSensitive`.
                An RDD holds bare vectors, or any elements that `fit` accepts.
            prediction: Name of the column for the predicted label or regression value.
            probability: Name of the column for the probabilities, in the order of `classes`. Classification only.
            raw: Name of the column for the centered logits. Classification only.
            unseen: Name of a column that lists each row's features with a category outside the training vocabulary.
            output_types: "ml" gives doubles and vectors, as Spark ML's evaluators require. "plain" gives labels in
                their training type and `array<double>`.
            top_k: Add the columns `top_labels` and `top_probabilities` with this many entries, best first.
            attributions: Name of a column that maps each feature to its attribution. The baseline's prediction goes
                into a second column, `<attributions>_baseline`.
            baseline: The row that attributions compare with. See `explain`.
            target: The class or target that attributions explain. See `explain`.
            permutations: Number of feature orders that attributions average. See `explain`.
            flag: Name of the column that is true above `threshold`, if the model has one. If `df` has a column of the
                default name, the name gets `prediction` as a prefix.
            spans: Name of the column for a pretrained tagger's entities, with the fields of `predict_labels`.

        Returns:
            `df` as a DataFrame with the new columns, which are null for skipped rows (see `with_invalid_rows_allowed`).

        Raises:
            DataError: If a feature is missing, has the wrong type or is encoded differently than in training, or an
                output column already exists.

        Example:
            >>> import sparkdl
            >>> df = spark.createDataFrame([(-1.0, "left"), (1.0, "right")] * 50, ["x", "side"])
            >>> sparkdl.fit(df, "mlp", label="side").transform(df).columns
            ['x', 'side', 'prediction', 'probability']
        """
        check_choice("transform", "output_types", output_types, ("ml", "plain"))
        kind = f"{type(df).__module__.partition('.')[0]}.{type(df).__name__}"
        df = convert_frame(df, self.data.spec)
        if not is_spark_frame(df):
            advice = "Call predict or predict_labels for local rows"
            raise DataError(f"transform takes a Spark DataFrame or an RDD; got a {kind}. {advice}.")
        from sparkdl.api.inference.spark import transform

        outputs = OutputColumns(prediction, probability, raw, unseen=unseen, plain_types=output_types == "plain")
        explainer = Explainer.create(self.scorer, baseline, target, permutations) if attributions else None
        outputs = replace(outputs, top_k=top_k, attributions=attributions, explainer=explainer, flag=flag, spans=spans)
        return transform(df, replace(self.scorer, outputs=outputs.avoid_flag_clash(df.columns)))

    def to_stage(self, **params: Any) -> Any:
        """Wrap the model as a stage of a Spark ML pipeline, which is saved with the pipeline.

        Args:
            **params: Params of the stage, such as `featuresCol` for other names of the features, or `predictionCol`.

        Returns:
            A `NeuralNetworkClassificationModel` if the model predicts probabilities, or else a
                `NeuralNetworkRegressionModel`.

        Raises:
            ConfigError: If the model is a forecaster or a recommender.
        """
        self.bound_task.require_single_rows()
        return EXPORTERS["spark_ml"](self, params)

    def predict_udf(self, *outputs: str) -> Callable[..., Column]:
        """Create a UDF for SQL and DataFrame expressions in the active Spark session.

        The UDF takes the features in training order, or one struct that contains them by name::

            spark.udf.register("income", model.predict_udf())
            spark.sql("SELECT id, income(age, education), income(struct(*)) FROM people")

        Args:
            *outputs: Any of "prediction" (the default), "probability", "raw", "flag", "spans" and "unseen". See
                `transform`.

        Returns:
            A UDF that gives the requested output, or a struct of several. Probabilities and logits are arrays.

        Raises:
            ConfigError: If no session is active or the model has no such output.
        """
        from sparkdl.api.inference.udf import create_sql_function

        return create_sql_function(self.scorer, outputs or ("prediction",))

    @binds_columns
    def embed(
        self,
        data: DataFrame | RDD[Any] | Features,
        column: str = "embedding",
        *,
        output_types: Literal["ml", "plain"] = "ml",
    ) -> DataFrame | Array:
        """Compute each row's embedding, which is the flattened input of the network's final dense layer.

        For an autoencoder it is the bottleneck. For "tabular" its width is bags x members x hidden units.

        `column` names the output column. The inputs are always the model's feature columns.

        Args:
            data: A Spark DataFrame, an RDD, or local rows in any form that `predict` accepts.
            column: Name of the output column that is added to a Spark DataFrame.
            output_types: "ml" gives a vector column and "plain" gives `array<double>`.

        Returns:
            The Spark DataFrame with the new column, or an array (N, D) for local rows.

        Raises:
            DataError: If a feature is missing or invalid, or `column` already exists.
        """
        scorer = self.to_layers("embed").scorer
        return embeddings.embed(scorer, convert_frame(data, self.data.spec), column, output_types)

    def chunk(self, data: Dataset, column: str, *, overlap: int = 0, max_length: int = 0, prefix: str = "") -> Any:
        """Split long texts into windows that the model reads without truncation, with one row for each window.

        A window ends after a sentence if it can, or else after a line or a word. The windows cover the whole text,
        except for any that would hold only whitespace. A null text keeps one row with nulls.

        Args:
            data: A frame, a stream, a dict of columns or a path.
            column: The column of texts. It need not be a feature, unless the model has several tokenizers.
            overlap: Maximum number of tokens that a window repeats. It starts at a sentence if it can.
            max_length: Maximum number of tokens in a window, including special tokens and any prompt. The default
                leaves room for a language model's answer, gives each text of a pair half of the tokens, and is 512
                for T5.
            prefix: Start of the names of the new columns, for data that already has such columns.

        Returns:
            The other columns, followed by "chunk", "start" and "end", the window's bounds as a Python slice. It is a
                Spark or pandas DataFrame if `data` is one, and otherwise a pyarrow Table. pandas repeats the index.

        Raises:
            ConfigError: If the model has no pretrained tokenizer, or an argument is out of range.
            DataError: If the column is missing or holds no strings, or an output column already exists.
        """
        from sparkdl.api.inference.chunks import create_model_chunker

        return create_model_chunker(self.model, self.data, column, overlap, max_length, prefix).chunk(data)

    def reconstruct(self, data: DataFrame | RDD[Any] | Features) -> Any:
        """Restore rows from their embeddings with an autoencoder. Missing values get an estimate.

        Args:
            data: A Spark DataFrame, an RDD, or local rows in any form that `predict` accepts.

        Returns:
            The feature columns in their own units and category names, as a Spark or pandas DataFrame or an array if
                `data` is one, and otherwise as a pyarrow Table. A category too rare to have been learned is null.

        Raises:
            ConfigError: If the network is not "autoencoder".
            DataError: If a feature is missing or invalid.
        """
        return embeddings.reconstruct(self.scorer, convert_frame(data, self.data.spec))

    def measure_unseen_categories(self, data: Dataset) -> dict[str, float]:
        """Measure how often categories fall outside the training vocabulary. This does not run the network.

        Args:
            data: A frame, an RDD or a path, as for `fit`. Labels are not required.

        Returns:
            For each categorical feature that is not hashed, the fraction of rows with an unseen value.
        """
        outputs = OutputColumns("", "", unseen="__sparkdl_unseen")
        scorer = replace(self.with_invalid_rows_allowed().scorer, outputs=outputs)
        if not (names := scorer.categorical_input_slices):
            return {}
        data = convert_frame(data, self.data.spec)
        if is_spark_frame(data):
            from sparkdl.api.inference.spark import count_unseen_categories

            counts, rows = count_unseen_categories(data, scorer)
        else:
            totals = Counter[str]()
            rows = 0
            for scored in scorer.score_batches(convert_prediction_input(data, self.data)):
                totals.update(scored.field("unseen").flatten().to_pylist())
                rows += len(scored)
            counts = [totals[name] for name in names]
        return {name: count / max(rows, 1) for name, count in zip(names, counts, strict=True)}

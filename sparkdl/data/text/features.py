"""Fitted encoders that convert stored text, images and sparse vectors to network inputs."""

from sparkdl.data.tabular.kinds.base import Feature, TableColumn
from sparkdl.data.tabular.stats import TableStats


def fit_variable_length_feature(column: TableColumn, stats: TableStats) -> Feature:
    """Fit the encoding of a text, image or sparse vector column."""
    return column.kind.fit(column, next(stats._split_by_column([column])))

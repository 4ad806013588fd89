"""Functions of Arrow arrays as functions of a DataFrame's columns, whichever version of Spark it is."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Union

import pyarrow as pa
from pyspark.sql import functions as F
from pyspark.sql import types as T

__all__ = ["arrow_function", "pandas_function"]


def arrow_function(function: Callable[..., pa.Array], kind: T.DataType) -> Any:
    """The function, whose results are of this type, for columns."""
    made: Any = getattr(F, "arrow_udf", None)
    return pandas_function(function, kind) if made is None else made(function, kind)


def pandas_function(function: Callable[..., pa.Array], kind: T.DataType) -> Any:
    """The same by way of pandas, without which Spark 4.0 calls no such function."""
    import pandas as pd
    from pyspark.sql.pandas.functions import pandas_udf

    def call(*columns: Any) -> Any:
        found = function(*map(_to_arrow, columns))
        if not pa.types.is_struct(found.type):
            return found.to_pandas()
        fields = zip(found.type, found.flatten(), strict=True)
        return pd.DataFrame({field.name: values.to_pandas() for field, values in fields})

    # Spark reads off the annotations what kind of function it is.
    result = pd.DataFrame if isinstance(kind, T.StructType) else pd.Series
    call.__annotations__ = {"columns": Union[pd.Series, pd.DataFrame], "return": result}  # noqa: UP007
    made: Any = pandas_udf  # its overloads know other annotations
    return made(call, kind)


def _to_arrow(column: Any) -> pa.Array:
    """A pandas Series, or the DataFrame that stands for a column of structs."""
    if column.ndim == 1:
        return pa.Array.from_pandas(column)
    return pa.StructArray.from_arrays([_to_arrow(column[name]) for name in column], names=[*column])

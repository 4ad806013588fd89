"""Former location of `with_numbers`."""

from sparkdl.data.spark.native_csv import with_numbers

__all__ = ["with_numbers"]
